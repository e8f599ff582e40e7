global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files: [alerts.yml]

scrape_configs:
  - job_name: leveret
    static_configs:
      - targets: [leveret:15692]

  # Per-queue metrics, with a few series for each queue.
  - job_name: leveret-queues
    scrape_interval: 30s
    metrics_path: /metrics/detailed
    params:
      family: [queue_coarse_metrics, queue_consumer_count, queue_age_metrics]
    static_configs:
      - targets: [leveret:15692]
    metric_relabel_configs:
      - source_labels: [__name__]
        regex: rabbitmq_build_info
        action: drop
