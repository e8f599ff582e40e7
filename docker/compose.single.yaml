# A single node. Set RABBITMQ_DEFAULT_PASS, then run: docker compose -f compose.single.yaml up -d
# Add --profile monitoring to start Prometheus and Grafana too.

services:
  leveret:
    image: ${LEVERET_IMAGE:-leveret}
    build:
      context: ..
      dockerfile: docker/Dockerfile
    hostname: leveret
    environment:
      RABBITMQ_DEFAULT_USER: ${RABBITMQ_DEFAULT_USER:-leveret}
      RABBITMQ_DEFAULT_PASS: ${RABBITMQ_DEFAULT_PASS:?set it to the password of the first user}
      RABBITMQ_DEFAULT_VHOST: ${RABBITMQ_DEFAULT_VHOST:-/}
    restart: unless-stopped
    stop_grace_period: 60s
    user: rabbitmq
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    ports:
      - "${AMQP_PORT:-5672}:5672"
      - "${SQS_PORT:-9324}:9324"
      - "127.0.0.1:${API_PORT:-15672}:15672"
      - "127.0.0.1:15692:15692"
    volumes:
      - data:/var/lib/rabbitmq

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    restart: unless-stopped
    profiles: [monitoring]
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.single.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro

  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    restart: unless-stopped
    profiles: [monitoring]
    environment:
      # Grafana allows anonymous read access, so its port is bound to localhost.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_ANONYMOUS_ORG_ROLE: Viewer
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /var/lib/grafana/dashboards/overview.json
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    ports: ["127.0.0.1:3000:3000"]
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/dashboards:/var/lib/grafana/dashboards:ro

volumes:
  data:
