# The objects that RabbitMQ's cluster operator 2.22 creates for a RabbitmqCluster named `mq` with three replicas.
# Fields that do not affect the containers are omitted, and so is the operator's delay of 30 seconds before the start.
# The grace period is short, because no operator lets the last pods skip their wait.
apiVersion: v1
kind: ConfigMap
metadata: { name: mq-server-conf }
data:
  operatorDefaults.conf: |
    queue_master_locator = min-masters
    disk_free_limit.absolute = 2GB
    cluster_partition_handling = pause_minority
    cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s
    cluster_formation.k8s.host = kubernetes.default
    cluster_formation.k8s.address_type = hostname
    cluster_formation.target_cluster_size_hint = 3
    cluster_name = mq
    auth_mechanisms.1 = PLAIN
    auth_mechanisms.2 = AMQPLAIN
  userDefinedConfiguration.conf: |
    total_memory_available_override_value = 1717986919
---
apiVersion: v1
kind: ConfigMap
metadata: { name: mq-plugins-conf }
data:
  enabled_plugins: "[rabbitmq_peer_discovery_k8s,rabbitmq_prometheus,rabbitmq_management]."
---
apiVersion: v1
kind: Secret
metadata: { name: mq-default-user }
stringData:
  default_user.conf: |
    default_user = admin
    default_pass = change-me
---
apiVersion: v1
kind: Secret
metadata: { name: mq-erlang-cookie }
stringData: { .erlang.cookie: hV2c8YbQ0sLr7NwEaK5uJd1XoP4tGz6M }
---
apiVersion: v1
kind: Service
metadata: { name: mq-nodes }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: mq }
  ports: [{ name: cluster-rpc, port: 25672 }]
---
apiVersion: v1
kind: Service
metadata: { name: mq }
spec:
  selector: { app.kubernetes.io/name: mq }
  ports: [{ name: amqp, port: 5672 }]
---
apiVersion: apps/v1
kind: StatefulSet
metadata: { name: mq-server }
spec:
  serviceName: mq-nodes
  replicas: 3
  podManagementPolicy: Parallel
  selector: { matchLabels: { app.kubernetes.io/name: mq } }
  volumeClaimTemplates:
    - metadata: { name: persistence }
      spec: { accessModes: [ReadWriteOnce], resources: { requests: { storage: 10Gi } } }
  template:
    metadata: { labels: { app.kubernetes.io/name: mq } }
    spec:
      securityContext: { runAsUser: 999, fsGroup: 0 }
      terminationGracePeriodSeconds: 20
      initContainers:
        - name: setup-container
          image: localhost/leveret:new
          command:
            - sh
            - -c
            - >-
              cp /tmp/erlang-cookie-secret/.erlang.cookie /var/lib/rabbitmq/.erlang.cookie && chmod 600 /var/lib/rabbitmq/.erlang.cookie ;
              cp /tmp/rabbitmq-plugins/enabled_plugins /operator/enabled_plugins ;
              echo '[default]' > /var/lib/rabbitmq/.rabbitmqadmin.conf &&
              sed -e 's/default_user/username/' -e 's/default_pass/password/' /tmp/default_user.conf >> /var/lib/rabbitmq/.rabbitmqadmin.conf &&
              chmod 600 /var/lib/rabbitmq/.rabbitmqadmin.conf
          volumeMounts:
            - { name: plugins-conf, mountPath: /tmp/rabbitmq-plugins/ }
            - { name: rabbitmq-erlang-cookie, mountPath: /var/lib/rabbitmq/ }
            - { name: erlang-cookie-secret, mountPath: /tmp/erlang-cookie-secret/ }
            - { name: rabbitmq-plugins, mountPath: /operator }
            - { name: persistence, mountPath: /var/lib/rabbitmq/mnesia/ }
            - { name: rabbitmq-confd, mountPath: /tmp/default_user.conf, subPath: default_user.conf }
      containers:
        - name: rabbitmq
          image: localhost/leveret:new
          env:
            - { name: MY_POD_NAME, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
            - { name: MY_POD_NAMESPACE, valueFrom: { fieldRef: { fieldPath: metadata.namespace } } }
            - { name: K8S_SERVICE_NAME, value: mq-nodes }
            - { name: RABBITMQ_ENABLED_PLUGINS_FILE, value: /operator/enabled_plugins }
            - { name: RABBITMQ_USE_LONGNAME, value: "true" }
            - { name: RABBITMQ_NODENAME, value: rabbit@$(MY_POD_NAME).$(K8S_SERVICE_NAME).$(MY_POD_NAMESPACE) }
            - { name: K8S_HOSTNAME_SUFFIX, value: .$(K8S_SERVICE_NAME).$(MY_POD_NAMESPACE) }
          ports: [{ name: amqp, containerPort: 5672 }, { name: management, containerPort: 15672 }]
          volumeMounts:
            - { name: rabbitmq-erlang-cookie, mountPath: /var/lib/rabbitmq/ }
            - { name: persistence, mountPath: /var/lib/rabbitmq/mnesia/ }
            - { name: rabbitmq-plugins, mountPath: /operator }
            - { name: rabbitmq-confd, mountPath: /etc/rabbitmq/conf.d/10-operatorDefaults.conf, subPath: operatorDefaults.conf }
            - { name: rabbitmq-confd, mountPath: /etc/rabbitmq/conf.d/11-default_user.conf, subPath: default_user.conf }
            - { name: rabbitmq-confd, mountPath: /etc/rabbitmq/conf.d/90-userDefinedConfiguration.conf, subPath: userDefinedConfiguration.conf }
            - { name: pod-info, mountPath: /etc/pod-info/ }
          startupProbe: { httpGet: { path: /api/health/checks/reached-target-cluster-size, port: management }, periodSeconds: 2, failureThreshold: 150 }
          readinessProbe: { tcpSocket: { port: amqp }, periodSeconds: 2 }
          lifecycle:
            preStop:
              exec:
                command:
                  - /bin/bash
                  - -c
                  - >-
                    if [ ! -z "$(cat /etc/pod-info/skipPreStopChecks)" ]; then exit 0; fi;
                    rabbitmq-upgrade await_online_quorum_plus_one -t 604800 &&
                    rabbitmq-upgrade await_online_synchronized_mirror -t 604800 && rabbitmq-upgrade drain -t 604800
      volumes:
        - { name: plugins-conf, configMap: { name: mq-plugins-conf } }
        - { name: rabbitmq-confd, projected: { sources: [configMap: { name: mq-server-conf }, secret: { name: mq-default-user }] } }
        - { name: rabbitmq-erlang-cookie, emptyDir: {} }
        - { name: erlang-cookie-secret, secret: { secretName: mq-erlang-cookie } }
        - { name: rabbitmq-plugins, emptyDir: {} }
        - name: pod-info
          downwardAPI: { items: [{ path: skipPreStopChecks, fieldRef: { fieldPath: "metadata.labels['skipPreStopChecks']" } }] }
