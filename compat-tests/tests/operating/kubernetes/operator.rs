//! The objects that RabbitMQ's cluster operator 2.22 creates for a `RabbitmqCluster` named `mq` in the namespace `apps`.
//!
//! Fields that do not affect the containers are omitted. The operator's delay of 30 seconds before the start is left out too.

use serde_json::{Value, json};

pub const USER: &str = "default_user_Zk3q";
pub const PASSWORD: &str = "x9Tq-4mB_w";

const DEFAULTS: &str = "\
queue_master_locator = min-masters
disk_free_limit.absolute = 2GB
cluster_partition_handling = pause_minority
cluster_formation.peer_discovery_backend = rabbit_peer_discovery_k8s
cluster_formation.k8s.host = kubernetes.default
cluster_formation.k8s.address_type = hostname
cluster_name = mq
auth_mechanisms.1 = PLAIN
auth_mechanisms.2 = AMQPLAIN
";

/// The memory limit comes from the operator. The disk limit lets the tests run on a host with little free space.
const USER_DEFINED: &str =
    "total_memory_available_override_value = 1717986919\ndisk_free_limit.absolute = 1MB\n";

const SETUP: &str = "cp /tmp/erlang-cookie-secret/.erlang.cookie /var/lib/rabbitmq/.erlang.cookie \
    && chmod 600 /var/lib/rabbitmq/.erlang.cookie ; \
    cp /tmp/rabbitmq-plugins/enabled_plugins /operator/enabled_plugins ; \
    echo '[default]' > /var/lib/rabbitmq/.rabbitmqadmin.conf \
    && sed -e 's/default_user/username/' -e 's/default_pass/password/' /tmp/default_user.conf >> /var/lib/rabbitmq/.rabbitmqadmin.conf \
    && chmod 600 /var/lib/rabbitmq/.rabbitmqadmin.conf";

const PRE_STOP: &str = "if [ ! -z \"$(cat /etc/pod-info/skipPreStopChecks)\" ]; then exit 0; fi; \
    rabbitmq-upgrade await_online_quorum_plus_one -t 604800 \
    && rabbitmq-upgrade await_online_synchronized_mirror -t 604800 \
    && rabbitmq-upgrade drain -t 604800";

/// The objects for `spec.replicas` and `spec.rabbitmq.additionalConfig`.
pub fn objects(replicas: usize, additional_config: &str) -> Vec<Value> {
    let object = |kind: &str, name: &str, field: &str, content: Value| {
        let metadata = json!({"name": name, "namespace": "apps"});
        json!({"kind": kind, "metadata": metadata, field: content})
    };
    let configuration = json!({
        "operatorDefaults.conf": format!("{DEFAULTS}cluster_formation.target_cluster_size_hint = {replicas}\n"),
        "userDefinedConfiguration.conf": format!("{USER_DEFINED}{additional_config}\n"),
    });
    let plugins = json!({"enabled_plugins": "[rabbitmq_peer_discovery_k8s,rabbitmq_prometheus,rabbitmq_management]."});
    let user =
        json!({"default_user.conf": format!("default_user = {USER}\ndefault_pass = {PASSWORD}\n")});
    let stateful_set = json!({
        "serviceName": "mq-nodes",
        "volumeClaimTemplates": [{"metadata": {"name": "persistence"}}],
        "template": {"spec": {
            "securityContext": {"runAsUser": 999, "fsGroup": 0},
            "initContainers": [setup_container()],
            "containers": [main_container()],
            "volumes": volumes(),
        }},
    });
    vec![
        object("ConfigMap", "mq-server-conf", "data", configuration),
        object("ConfigMap", "mq-plugins-conf", "data", plugins),
        object("Secret", "mq-default-user", "stringData", user),
        object(
            "Secret",
            "mq-erlang-cookie",
            "stringData",
            json!({".erlang.cookie": "hV2c8YbQ0sLr7NwEaK5uJd1XoP4tGz6M"}),
        ),
        object("StatefulSet", "mq-server", "spec", stateful_set),
    ]
}

fn volumes() -> Value {
    let label = json!({"fieldPath": "metadata.labels['skipPreStopChecks']"});
    let sources =
        json!([{"configMap": {"name": "mq-server-conf"}}, {"secret": {"name": "mq-default-user"}}]);
    json!([
        {"name": "plugins-conf", "configMap": {"name": "mq-plugins-conf"}},
        {"name": "rabbitmq-confd", "projected": {"sources": sources}},
        {"name": "rabbitmq-erlang-cookie", "emptyDir": {}},
        {"name": "erlang-cookie-secret", "secret": {"secretName": "mq-erlang-cookie"}},
        {"name": "rabbitmq-plugins", "emptyDir": {}},
        {"name": "pod-info", "downwardAPI": {"items": [{"path": "skipPreStopChecks", "fieldRef": label}]}},
    ])
}

fn setup_container() -> Value {
    json!({
        "name": "setup-container",
        "command": ["sh", "-c", SETUP],
        "volumeMounts": [
            {"name": "plugins-conf", "mountPath": "/tmp/rabbitmq-plugins/"},
            {"name": "rabbitmq-erlang-cookie", "mountPath": "/var/lib/rabbitmq/"},
            {"name": "erlang-cookie-secret", "mountPath": "/tmp/erlang-cookie-secret/"},
            {"name": "rabbitmq-plugins", "mountPath": "/operator"},
            {"name": "persistence", "mountPath": "/var/lib/rabbitmq/mnesia/"},
            {"name": "rabbitmq-confd", "mountPath": "/tmp/default_user.conf", "subPath": "default_user.conf"},
        ],
    })
}

fn main_container() -> Value {
    let file = |order: u8, name: &str| {
        let path = format!("/etc/rabbitmq/conf.d/{order}-{name}");
        json!({"name": "rabbitmq-confd", "mountPath": path, "subPath": name})
    };
    json!({
        "name": "rabbitmq",
        "env": [
            {"name": "MY_POD_NAME", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}},
            {"name": "MY_POD_NAMESPACE", "valueFrom": {"fieldRef": {"fieldPath": "metadata.namespace"}}},
            {"name": "K8S_SERVICE_NAME", "value": "mq-nodes"},
            {"name": "RABBITMQ_ENABLED_PLUGINS_FILE", "value": "/operator/enabled_plugins"},
            {"name": "RABBITMQ_USE_LONGNAME", "value": "true"},
            {"name": "RABBITMQ_NODENAME", "value": "rabbit@$(MY_POD_NAME).$(K8S_SERVICE_NAME).$(MY_POD_NAMESPACE)"},
            {"name": "K8S_HOSTNAME_SUFFIX", "value": ".$(K8S_SERVICE_NAME).$(MY_POD_NAMESPACE)"},
        ],
        "ports": [{"name": "amqp", "containerPort": 5672}, {"name": "management", "containerPort": 15672}],
        "volumeMounts": [
            {"name": "rabbitmq-erlang-cookie", "mountPath": "/var/lib/rabbitmq/"},
            {"name": "persistence", "mountPath": "/var/lib/rabbitmq/mnesia/"},
            {"name": "rabbitmq-plugins", "mountPath": "/operator"},
            file(10, "operatorDefaults.conf"),
            file(11, "default_user.conf"),
            file(90, "userDefinedConfiguration.conf"),
            {"name": "pod-info", "mountPath": "/etc/pod-info/"},
        ],
        "startupProbe": {"httpGet": {"path": "/api/health/checks/reached-target-cluster-size", "port": "management"}},
        "readinessProbe": {"tcpSocket": {"port": "amqp"}},
        "lifecycle": {"preStop": {"exec": {"command": ["/bin/bash", "-c", PRE_STOP]}}},
    })
}
