# Prometheus alert rules. Page an operator only for the severity `critical`; a restart or a reboot raises at most a warning.
# Each `runbook_url` is a path in Leveret's repository. docs/operations/alerts.md shows how to make them URLs.
# Job names match prometheus.yml. The tests are in alerts.test.yml.
groups:
  - name: leveret
    rules:
      - alert: LeveretNodeUnreachable
        expr: max by (job, peer) (leveret_node_unreachable_seconds) > 30
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.peer }} is unreachable from another node; do not stop a further one"
          runbook_url: docs/operations/alerts.md#leveretnodeunreachable

      - alert: LeveretClusterDown
        expr: max by (job) (up{job="leveret"}) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No node is responding to scrapes"
          runbook_url: docs/operations/alerts.md#leveretclusterdown

      - alert: LeveretNodeDown
        expr: up{job="leveret"} == 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not responding to scrapes"
          description: "Its broker sets continue on the other nodes. If another node fails, some may lose their quorum."
          runbook_url: docs/operations/alerts.md#leveretnodedown

      - alert: LeveretNodeAway
        expr: max by (job, peer) (leveret_node_unreachable_seconds) > 600
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.peer }} has been unreachable from another node for {{ $value | humanizeDuration }}"
          description: "Check that its process is running and that the other nodes can reach its inter-node port."
          runbook_url: docs/operations/alerts.md#leveretnodeaway

      - alert: LeveretNodeStillStarting
        expr: leveret_node_starting == 1
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has not finished its start, and is waiting for: {{ $labels.waiting_for }}"
          runbook_url: docs/operations/alerts.md#leveretnodestillstarting

      - alert: LeveretDiskStalled
        expr: leveret_node_disk_stalled == 1
        for: 15s
        labels: { severity: critical }
        annotations:
          summary: "The disk of {{ $labels.instance }} has stalled, so the node takes part in no broker set"
          runbook_url: docs/operations/alerts.md#leveretdiskstalled

      - alert: LeveretReplicaLags
        expr: max by (job, instance) (leveret_set_lag_seconds) > 30
        labels: { severity: warning }
        annotations:
          summary: "A replica on {{ $labels.instance }} is catching up; do not stop another node"
          runbook_url: docs/operations/alerts.md#leveretreplicalags

      - alert: LeveretNoMajority
        expr: max by (job, set) (leveret_set_leader) == 0
        for: 30s
        labels: { severity: critical }
        annotations:
          summary: "Broker set {{ $labels.set }} has no leader, so its messages are unavailable (set 0 is the topology)"
          description: "Start the unreachable nodes or repair the network. Restarting the healthy nodes does not help."
          runbook_url: docs/operations/alerts.md#leveretnomajority

      - alert: LeveretSetUnavailable
        expr: max by (job, set) (leveret_set_unavailable) == 1
        labels: { severity: critical }
        annotations:
          summary: "The controller has marked broker set {{ $labels.set }} as unavailable"
          description: "Queues that can fail over take new messages in other sets. Restore the quorum to deliver the messages in this set."
          runbook_url: docs/operations/alerts.md#leveretsetunavailable

      - alert: LeveretPublishersBlocked
        expr: rabbitmq_alarms_memory_used_watermark == 1 or rabbitmq_alarms_free_disk_space_watermark == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a memory or disk alarm, which blocks publishers"
          description: "A memory alarm blocks all publishers. A disk alarm blocks those to the broker sets of its node."
          runbook_url: docs/operations/alerts.md#leveretpublishersblocked

      - alert: LeveretDiskFills
        expr: predict_linear(rabbitmq_disk_space_available_bytes[1h], 4 * 3600) < rabbitmq_disk_space_available_limit_bytes
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is predicted to reach its free disk space limit within 4 hours"
          runbook_url: docs/operations/alerts.md#leveretdiskfills

      - alert: LeveretMessagesWait
        expr: max by (job) (leveret_oldest_message_age_seconds) > 3600
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "A message has been waiting for {{ $value | humanizeDuration }}"
          description: "The dashboard 'Alerts and queues' shows which queue it is in."
          runbook_url: docs/operations/alerts.md#leveretmessageswait

      - alert: LeveretLeasesExpire
        expr: max by (job, set) (increase(leveret_set_consumer_timeouts_total[15m])) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "Leases are expiring in broker set {{ $labels.set }}: consumers do not acknowledge in time, so messages are redelivered"
          runbook_url: docs/operations/alerts.md#leveretleasesexpire

      - alert: LeveretSubscriptionFails
        expr: max by (job, vhost, topic, subscription) (leveret_subscription_failing_seconds) >= 300
        labels: { severity: warning }
        annotations:
          summary: "Deliveries to subscription {{ $labels.subscription }} of topic {{ $labels.topic }} in vhost {{ $labels.vhost }} keep failing"
          description: "The Subscriptions page of the web UI shows the last error. Repair the endpoint, or delete the subscription."
          runbook_url: docs/operations/alerts.md#leveretsubscriptionfails

      - alert: LeveretCertificateEnds
        expr: leveret_certificate_end_time_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations:
          summary: "The certificate for {{ $labels.protocol }} on {{ $labels.instance }} expires within two weeks or has expired"
          runbook_url: docs/operations/alerts.md#leveretcertificateends

      - alert: LeveretFinding
        expr: max by (job, severity, kind) (leveret_doctor_findings) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "leveret doctor reports a problem of kind '{{ $labels.kind }}'; run it on any node for details"
          runbook_url: docs/operations/alerts.md#leveretfinding
