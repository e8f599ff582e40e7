# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - series: up{job="leveret", instance="a"}
        values: "1x100"
      - series: up{job="leveret", instance="b"}
        values: "1x10 0x90"
      - series: leveret_node_unreachable_seconds{job="leveret", instance="a", peer="rabbit@b"}
        values: "0x10 0+15x90"
      # One replica of broker set 1 knows a leader. Broker set 2 loses its leader.
      - series: leveret_set_leader{job="leveret", instance="a", set="1"}
        values: "3x100"
      - series: leveret_set_leader{job="leveret", instance="b", set="1"}
        values: "0x100"
      - series: leveret_set_leader{job="leveret", instance="a", set="2"}
        values: "1x10 0x90"
      - series: leveret_set_unavailable{job="leveret", instance="a", set="1"}
        values: "0x100"
      - series: leveret_set_unavailable{job="leveret", instance="a", set="2"}
        values: "0x11 1x89"
      - series: leveret_set_leases_expired_total{job="leveret", instance="a", set="1"}
        values: "0+1x200"
      - series: leveret_set_consumer_timeouts_total{job="leveret", instance="a", set="1"}
        values: "0+1x200"
      # In broker set 2, only the leases of push retries expire.
      - series: leveret_set_leases_expired_total{job="leveret", instance="a", set="2"}
        values: "0+1x200"
      - series: leveret_set_consumer_timeouts_total{job="leveret", instance="a", set="2"}
        values: "0x200"
      # One endpoint fails for 10 minutes and recovers. The other fails only briefly.
      - series: leveret_subscription_failing_seconds{job="leveret", instance="a", vhost="/", topic="news", subscription="web"}
        values: "0+15x40 stale"
      - series: leveret_subscription_failing_seconds{job="leveret", instance="a", vhost="/", topic="news", subscription="brief"}
        values: "0 15 30 60x100"
      - series: leveret_oldest_message_age_seconds{job="leveret", instance="a"}
        values: "3500+15x200"
      - series: leveret_certificate_end_time_seconds{job="leveret", instance="a", protocol="amqp/ssl"}
        values: "1210000x200"
    alert_rule_test:
      - { eval_time: 2m, alertname: LeveretNodeDown }
      - eval_time: 5m
        alertname: LeveretNodeDown
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, instance: b }
            exp_annotations:
              summary: "b is not responding to scrapes"
              description: "Its broker sets continue on the other nodes. If another node fails, some may lose their quorum."
      - { eval_time: 3m, alertname: LeveretNodeAway }
      - eval_time: 5m
        alertname: LeveretNodeAway
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, peer: "rabbit@b" }
            exp_annotations:
              summary: "rabbit@b has been unreachable from another node for 2m 15s"
              description: "Check that its process is running and that the other nodes can reach its inter-node port."
      - { eval_time: 2m, alertname: LeveretNoMajority }
      - eval_time: 5m
        alertname: LeveretNoMajority
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, set: "2" }
            exp_annotations:
              summary: "Broker set 2 has no leader, so its messages are unavailable (set 0 is the topology)"
              description: "Start the unreachable nodes or repair the network. Restarting the healthy nodes does not help."
      - { eval_time: 2m, alertname: LeveretSetUnavailable }
      - eval_time: 5m
        alertname: LeveretSetUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, set: "2" }
            exp_annotations:
              summary: "The controller has marked broker set 2 as unavailable"
              description: "Queues that can fail over take new messages in other sets. Restore the quorum to deliver the messages in this set."
      - { eval_time: 5m, alertname: LeveretLeasesExpire }
      - eval_time: 20m
        alertname: LeveretLeasesExpire
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, set: "1" }
            exp_annotations:
              summary: "Leases are expiring in broker set 1: consumers do not acknowledge in time, so messages are redelivered"
      - { eval_time: 4m, alertname: LeveretSubscriptionFails }
      - eval_time: 6m
        alertname: LeveretSubscriptionFails
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, vhost: /, topic: news, subscription: web }
            exp_annotations:
              summary: "Deliveries to subscription web of topic news in vhost / keep failing"
              description: "The Subscriptions page of the web UI shows the last error. Repair the endpoint, or delete the subscription."
      - { eval_time: 11m, alertname: LeveretSubscriptionFails }
      - { eval_time: 5m, alertname: LeveretMessagesWait }
      - eval_time: 8m
        alertname: LeveretMessagesWait
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret }
            exp_annotations:
              summary: "A message has been waiting for 1h 6m 20s"
              description: "The dashboard 'Alerts and queues' shows which queue it is in."
      # The test starts at Unix time 0, and 1,210,000 s is 14 days plus 400 s.
      - { eval_time: 5m, alertname: LeveretCertificateEnds }
      - eval_time: 10m
        alertname: LeveretCertificateEnds
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, instance: a, protocol: amqp/ssl }
            exp_annotations:
              summary: "The certificate for amqp/ssl on a expires within two weeks or has expired"
