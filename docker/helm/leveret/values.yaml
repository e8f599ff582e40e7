image:
  repository: leveret
  # Default: the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of the Secrets for pulling the image.
  pullSecrets: []

# Before you lower this number, remove the highest pods from the cluster with `leveret cluster forget`.
replicas: 3

# The first user and the cluster secret. The user is created only at the cluster's first start.
auth:
  # The name of a Secret with the keys `username`, `password` and `cookie`. It replaces the three values below.
  existingSecret: ""
  username: admin
  password: ""
  # The cluster secret. Use a long random string, such as the output of `openssl rand -hex 32`.
  cookie: ""

tls:
  # The name of a Secret with the keys `tls.crt` and `tls.key`. It enables AMQP on port 5671, the HTTP API on 15671 and SQS on 9325.
  secretName: ""
  # Whether those services also listen without TLS. Metrics are always served without TLS.
  plainListeners: true
  # Encrypts the traffic between nodes. The Secret also needs `ca.crt`, and the certificate must be valid for *.NAME-nodes.NAMESPACE.
  betweenNodes: false

# The endpoint for SQS, SNS and CMQ.
sqs:
  enabled: true
  port: 9324

# Further protocols. Each gets its usual port, and with `tls.secretName` also its port with TLS.
protocols:
  mqtt: false
  webMqtt: false
  stomp: false
  webStomp: false
  stream: false
  webAmqp: false

# A ServiceMonitor for the Prometheus operator.
serviceMonitor:
  enabled: false
  labels: {}
  interval: 30s

service:
  type: ClusterIP
  annotations: {}

# Each pod's volume. Kubernetes does not allow changing these values in an existing StatefulSet.
persistence:
  size: 10Gi
  # Default: the cluster's default storage class.
  storageClass: ""

resources:
  requests: { cpu: 500m, memory: 512Mi }
  limits: { memory: 2Gi }

# Spreads the pods evenly. Each value is `ScheduleAnyway` (a preference) or `DoNotSchedule` (a requirement).
spread:
  zones: ScheduleAnyway
  hosts: ScheduleAnyway

# Allows the voluntary disruption of only one pod at a time.
disruptionBudget:
  enabled: true

# The longest time that a stopping pod waits until the other nodes have a quorum without it. An upgrade waits as long for a pod that is down.
preStopWaitSeconds: 604800

# Runs the pods without the broker, for commands that need a stopped node, such as `leveret restore`.
maintenance: false

# Lines of rabbitmq.conf. They override the chart's own settings.
config: ""
# Additional environment variables, as in a container's `env`.
env: []

# Additional volumes, as in a pod's `volumes`, and their places, as in a container's `volumeMounts`.
extraVolumes: []
extraVolumeMounts: []

# The broker's user and group. Set it to `null` on a platform that assigns them, such as OpenShift.
user: 999

podAnnotations: {}
affinity: {}
nodeSelector: {}
tolerations: []
