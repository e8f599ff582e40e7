# A three-node cluster with Prometheus and Grafana. Create cluster.env first; see README.md.

x-node: &node
  image: ${LEVERET_IMAGE:-leveret}
  build:
    context: ..
    dockerfile: docker/Dockerfile
  env_file: [cluster.env]
  restart: unless-stopped
  # A node transfers its leaderships and syncs its logs before it exits.
  stop_grace_period: 60s
  user: rabbitmq
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  node1:
    <<: *node
    hostname: node1
    environment:
      RABBITMQ_NODENAME: rabbit@node1
    ports:
      - "${AMQP_PORT_1:-5672}:5672"
      - "${SQS_PORT_1:-9324}:9324"
      - "127.0.0.1:${API_PORT_1:-15672}:15672"
    volumes:
      - ./cluster.conf:/etc/rabbitmq/conf.d/20-cluster.conf:ro
      - node1:/var/lib/rabbitmq

  node2:
    <<: *node
    hostname: node2
    environment:
      RABBITMQ_NODENAME: rabbit@node2
    ports:
      - "${AMQP_PORT_2:-5673}:5672"
      - "${SQS_PORT_2:-9334}:9324"
      - "127.0.0.1:${API_PORT_2:-15673}:15672"
    volumes:
      - ./cluster.conf:/etc/rabbitmq/conf.d/20-cluster.conf:ro
      - node2:/var/lib/rabbitmq

  node3:
    <<: *node
    hostname: node3
    environment:
      RABBITMQ_NODENAME: rabbit@node3
    ports:
      - "${AMQP_PORT_3:-5674}:5672"
      - "${SQS_PORT_3:-9344}:9324"
      - "127.0.0.1:${API_PORT_3:-15674}:15672"
    volumes:
      - ./cluster.conf:/etc/rabbitmq/conf.d/20-cluster.conf:ro
      - node3:/var/lib/rabbitmq

  prometheus:
    image: ${PROMETHEUS_IMAGE:-prom/prometheus:v3.5.0}
    restart: unless-stopped
    # Prometheus has no authentication, so its port is bound to localhost.
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus

  grafana:
    image: ${GRAFANA_IMAGE:-grafana/grafana:12.1.0}
    restart: unless-stopped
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
    depends_on: [prometheus]

volumes:
  node1:
  node2:
  node3:
  prometheus:
