apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: leveret
spec:
  serviceName: leveret-nodes
  replicas: 3
  # Start the pods in parallel: the first start needs all nodes, and later starts need a majority.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  selector:
    matchLabels:
      app.kubernetes.io/name: leveret
  template:
    metadata:
      labels:
        app.kubernetes.io/name: leveret
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "15692"
        prometheus.io/path: /metrics
    spec:
      terminationGracePeriodSeconds: 604800
      securityContext:
        runAsNonRoot: true
        runAsUser: 999
        runAsGroup: 999
        fsGroup: 999
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: leveret
      containers:
        - name: leveret
          image: leveret:latest
          env:
            - name: POD_NAME
              valueFrom: { fieldRef: { fieldPath: metadata.name } }
            - name: RABBITMQ_NODENAME
              value: rabbit@$(POD_NAME).leveret-nodes
            - name: RABBITMQ_DEFAULT_USER
              valueFrom: { secretKeyRef: { name: leveret, key: username } }
            - name: RABBITMQ_DEFAULT_PASS
              valueFrom: { secretKeyRef: { name: leveret, key: password } }
            - name: RABBITMQ_ERLANG_COOKIE
              valueFrom: { secretKeyRef: { name: leveret, key: cookie } }
          ports:
            - { name: amqp, containerPort: 5672 }
            - { name: sqs, containerPort: 9324 }
            - { name: management, containerPort: 15672 }
            - { name: metrics, containerPort: 15692 }
            - { name: peers, containerPort: 25672 }
          resources:
            requests: { cpu: 500m, memory: 512Mi }
            limits: { memory: 2Gi }
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          startupProbe:
            exec: { command: [rabbitmq-diagnostics, -q, ping] }
            periodSeconds: 2
            failureThreshold: 60
            timeoutSeconds: 10
          livenessProbe:
            exec: { command: [rabbitmq-diagnostics, -q, ping] }
            periodSeconds: 20
            failureThreshold: 3
            timeoutSeconds: 10
          # A node without a quorum gets no clients. The probes above do not restart it.
          readinessProbe:
            exec: { command: [leveret, check, --ready] }
            periodSeconds: 5
            timeoutSeconds: 10
          # A ready pod stops only when the others have a quorum without it, unless they never can or the service is being deleted too.
          lifecycle:
            preStop:
              exec:
                command:
                  - /bin/sh
                  - -c
                  - |
                    while leveret check --ready && getent hosts leveret-nodes &&
                        [ "$(rabbitmqctl cluster_status | sed -n '/^Disk Nodes/,/^Running Nodes/p' | grep -c @)" -gt 2 ] &&
                        ! rabbitmq-upgrade await_online_quorum_plus_one -t 10
                    do sleep 1; done
          volumeMounts:
            - { name: data, mountPath: /var/lib/rabbitmq }
            - { name: configuration, mountPath: /etc/rabbitmq/conf.d/20-cluster.conf, subPath: 20-cluster.conf, readOnly: true }
      volumes:
        - name: configuration
          configMap: { name: leveret }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: { storage: 10Gi }
