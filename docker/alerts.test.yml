# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - series: up{job="leveret", instance="a"}
        values: "1x80 0x20"
      - series: up{job="leveret", instance="b"}
        values: "1x10 0x90"
      - series: leveret_node_unreachable_seconds{job="leveret", instance="a", peer="rabbit@b"}
        values: "0x10 0+15x90"
      - series: leveret_node_starting{job="leveret", instance="c", waiting_for="quorum"}
        values: "1x100"
      - series: leveret_node_disk_stalled{job="leveret", instance="a"}
        values: "0x10 1x90"
      - series: leveret_set_lag_seconds{job="leveret", instance="a", set="1"}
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
      - { eval_time: 3m, alertname: LeveretNodeUnreachable }
      - eval_time: 4m
        alertname: LeveretNodeUnreachable
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, peer: "rabbit@b" }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretnodeunreachable
              summary: "rabbit@b is unreachable from another node; do not stop a further one"
      - { eval_time: 4m, alertname: LeveretNodeStillStarting }
      - eval_time: 6m
        alertname: LeveretNodeStillStarting
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, instance: c, waiting_for: quorum }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretnodestillstarting
              summary: "c has not finished its start, and is waiting for: quorum"
      - { eval_time: 2m, alertname: LeveretDiskStalled }
      - eval_time: 4m
        alertname: LeveretDiskStalled
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, instance: a }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretdiskstalled
              summary: "The disk of a has stalled, so the node takes part in no broker set"
      - { eval_time: 3m, alertname: LeveretReplicaLags }
      - eval_time: 4m
        alertname: LeveretReplicaLags
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, instance: a }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretreplicalags
              summary: "A replica on a is catching up; do not stop another node"
      - { eval_time: 20m, alertname: LeveretClusterDown }
      - eval_time: 22m
        alertname: LeveretClusterDown
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretclusterdown
              summary: "No node is responding to scrapes"
      # A reboot of nine minutes raises no critical alert.
      - { eval_time: 12m, alertname: LeveretNodeDown }
      - eval_time: 15m
        alertname: LeveretNodeDown
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, instance: b }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretnodedown
              summary: "b is not responding to scrapes"
              description: "Its broker sets continue on the other nodes. If another node fails, some may lose their quorum."
      - { eval_time: 12m, alertname: LeveretNodeAway }
      - eval_time: 15m
        alertname: LeveretNodeAway
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, peer: "rabbit@b" }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretnodeaway
              summary: "rabbit@b has been unreachable from another node for 12m 15s"
              description: "Check that its process is running and that the other nodes can reach its inter-node port."
      - { eval_time: 2m, alertname: LeveretNoMajority }
      - eval_time: 5m
        alertname: LeveretNoMajority
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, set: "2" }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretnomajority
              summary: "Broker set 2 has no leader, so its messages are unavailable (set 0 is the topology)"
              description: "Start the unreachable nodes or repair the network. Restarting the healthy nodes does not help."
      - { eval_time: 2m, alertname: LeveretSetUnavailable }
      - eval_time: 5m
        alertname: LeveretSetUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: leveret, set: "2" }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretsetunavailable
              summary: "The controller has marked broker set 2 as unavailable"
              description: "Queues that can fail over take new messages in other sets. Restore the quorum to deliver the messages in this set."
      - { eval_time: 5m, alertname: LeveretLeasesExpire }
      - eval_time: 20m
        alertname: LeveretLeasesExpire
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, set: "1" }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretleasesexpire
              summary: "Leases are expiring in broker set 1: consumers do not acknowledge in time, so messages are redelivered"
      - { eval_time: 4m, alertname: LeveretSubscriptionFails }
      - eval_time: 6m
        alertname: LeveretSubscriptionFails
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, vhost: /, topic: news, subscription: web }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretsubscriptionfails
              summary: "Deliveries to subscription web of topic news in vhost / keep failing"
              description: "The Subscriptions page of the web UI shows the last error. Repair the endpoint, or delete the subscription."
      - { eval_time: 11m, alertname: LeveretSubscriptionFails }
      - { eval_time: 5m, alertname: LeveretMessagesWait }
      - eval_time: 8m
        alertname: LeveretMessagesWait
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretmessageswait
              summary: "A message has been waiting for 1h 6m 20s"
              description: "The dashboard 'Alerts and queues' shows which queue it is in."
      # The test starts at Unix time 0, and 1,210,000 s is 14 days plus 400 s.
      - { eval_time: 5m, alertname: LeveretCertificateEnds }
      - eval_time: 10m
        alertname: LeveretCertificateEnds
        exp_alerts:
          - exp_labels: { severity: warning, job: leveret, instance: a, protocol: amqp/ssl }
            exp_annotations:
              runbook_url: docs/operations/alerts.md#leveretcertificateends
              summary: "The certificate for amqp/ssl on a expires within two weeks or has expired"
