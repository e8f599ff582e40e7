# Prometheus alert rules. When one fires, run `leveret doctor` on any node for details and a suggested action.
# Job names match prometheus.yml. The tests are in alerts.test.yml.
groups:
  - name: leveret
    rules:
      - alert: LeveretNodeDown
        expr: up{job="leveret"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not responding to scrapes"
          description: "Its broker sets continue on the other nodes. If another node fails, some may lose their quorum."

      - alert: LeveretNodeAway
        expr: max by (job, peer) (leveret_node_unreachable_seconds) > 60
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.peer }} has been unreachable from another node for {{ $value | humanizeDuration }}"
          description: "Check that its process is running and that the other nodes can reach its inter-node port."

      - alert: LeveretNoMajority
        expr: max by (job, set) (leveret_set_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Broker set {{ $labels.set }} has no leader, so its messages are unavailable (set 0 is the topology)"
          description: "Start the unreachable nodes or repair the network. Restarting the healthy nodes does not help."

      - alert: LeveretSetUnavailable
        expr: max by (job, set) (leveret_set_unavailable) == 1
        labels: { severity: critical }
        annotations:
          summary: "The controller has marked broker set {{ $labels.set }} as unavailable"
          description: "Queues that can fail over take new messages in other sets. Restore the quorum to deliver the messages in this set."

      - alert: LeveretPublishersBlocked
        expr: rabbitmq_alarms_memory_used_watermark == 1 or rabbitmq_alarms_free_disk_space_watermark == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a memory or disk alarm, which blocks publishers"
          description: "A memory alarm blocks all publishers. A disk alarm blocks those to the broker sets of its node."

      - alert: LeveretDiskFills
        expr: predict_linear(rabbitmq_disk_space_available_bytes[1h], 4 * 3600) < rabbitmq_disk_space_available_limit_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is predicted to reach its free disk space limit within 4 hours"

      - alert: LeveretMessagesWait
        expr: max by (job) (leveret_oldest_message_age_seconds) > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A message has been waiting for {{ $value | humanizeDuration }}"
          description: "The dashboard 'Alerts and queues' shows which queue it is in."

      - alert: LeveretLeasesExpire
        expr: max by (job, set) (increase(leveret_set_consumer_timeouts_total[15m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Leases are expiring in broker set {{ $labels.set }}: consumers do not acknowledge in time, so messages are redelivered"

      - alert: LeveretSubscriptionFails
        expr: max by (job, vhost, topic, subscription) (leveret_subscription_failing_seconds) >= 300
        labels: { severity: warning }
        annotations:
          summary: "Deliveries to subscription {{ $labels.subscription }} of topic {{ $labels.topic }} in vhost {{ $labels.vhost }} keep failing"
          description: "The Subscriptions page of the web UI shows the last error. Repair the endpoint, or delete the subscription."

      - alert: LeveretCertificateEnds
        expr: leveret_certificate_end_time_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate for {{ $labels.protocol }} on {{ $labels.instance }} expires within two weeks or has expired"

      - alert: LeveretFinding
        expr: max by (job, severity, kind) (leveret_doctor_findings) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "leveret doctor reports a problem of kind '{{ $labels.kind }}'; run it on any node for details"
