//! The environment variables: those that work, those that have no effect, and those that are refused. docs/configuration.md is generated
//! from these tables.

/// The supported variables and their descriptions.
pub static VARIABLES: &[(&str, &str)] = &[
    (
        "RABBITMQ_CONFIG_FILE",
        "configuration file, with or without its extension; default `/etc/rabbitmq/rabbitmq`",
    ),
    (
        "RABBITMQ_CONFIG_FILES",
        "directory of additional configuration files; default `/etc/rabbitmq/conf.d`",
    ),
    (
        "RABBITMQ_CONF_ENV_FILE",
        "shell assignments of these variables, with or without the `RABBITMQ_` prefix; default `/etc/rabbitmq/rabbitmq-env.conf`",
    ),
    (
        "RABBITMQ_ADVANCED_CONFIG_FILE",
        "settings in Erlang terms, default `/etc/rabbitmq/advanced.config`; they override the other files",
    ),
    (
        "RABBITMQ_ENABLED_PLUGINS",
        "comma-separated list of plugins, instead of the enabled plugins file",
    ),
    (
        "RABBITMQ_ENABLED_PLUGINS_FILE",
        "list of plugins, default `/etc/rabbitmq/enabled_plugins`; if it exists, the listeners for management, Prometheus, MQTT, \
         STOMP, streams and WebSocket open only if their plugins are listed, or required by a listed plugin",
    ),
    (
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS",
        "`-rabbit key value …` arguments are read as settings, which files override; likewise `_SERVER_ERL_ARGS`, `_SERVER_START_ARGS`",
    ),
    (
        "RABBITMQ_NODENAME",
        "node name; default `rabbit@` followed by the host name",
    ),
    (
        "RABBITMQ_USE_LONGNAME",
        "if `true`, the node name contains the fully qualified host name",
    ),
    (
        "RABBITMQ_NODE_IP_ADDRESS",
        "IP address of the listeners that specify only a port",
    ),
    (
        "RABBITMQ_NODE_PORT",
        "AMQP port if no listener is configured",
    ),
    (
        "RABBITMQ_DIST_PORT",
        "inter-node port; default the AMQP port plus 20000",
    ),
    (
        "RABBITMQ_ERLANG_COOKIE",
        "shared secret of the cluster, like `leveret.cluster.secret`; if neither is set, it is read from `$HOME/.erlang.cookie`",
    ),
    ("RABBITMQ_DEFAULT_USER", "as `default_user`"),
    ("RABBITMQ_DEFAULT_PASS", "as `default_pass`"),
    ("RABBITMQ_DEFAULT_VHOST", "as `default_vhost`"),
    (
        "LEVERET_DEFAULT_ACCESS_KEY_ID",
        "ID of an access key for the default user, with which SQS, SNS and CMQ clients sign their requests",
    ),
    (
        "LEVERET_DEFAULT_SECRET_ACCESS_KEY",
        "secret of that access key",
    ),
    (
        "LEVERET_DEFAULT_QUEUES",
        "SQS queues to create at startup, separated by commas",
    ),
    (
        "LEVERET_DEFAULT_TOPICS",
        "SNS topics to create at startup, each with its subscribed queues: `news:orders+audit,alerts`",
    ),
    ("RABBITMQ_MNESIA_DIR", "data directory"),
    (
        "RABBITMQ_MNESIA_BASE",
        "parent of the data directory, which is then named `leveret`",
    ),
    (
        "RABBITMQ_LOG",
        "log levels and format: `debug`, `connection=debug`, `+json`, `-json`",
    ),
    ("RABBITMQ_LOG_BASE", "as `log.dir`"),
    (
        "RABBITMQ_LOGS",
        "log file, like `log.file`; `-` logs to standard output only",
    ),
    (
        "RABBITMQ_PID_FILE",
        "file that holds the process ID; as `rabbitmq-server`, the default is `NODENAME.pid` in `RABBITMQ_MNESIA_BASE`, or else the data \
         directory's path followed by `.pid`",
    ),
    (
        "RABBITMQ_KEEP_PID_FILE_ON_EXIT",
        "if `true`, the PID file is not deleted when the process exits",
    ),
    (
        "RABBITMQ_MAX_OPEN_FILES",
        "limit on open files, like `ulimit -n`; default the hard limit",
    ),
    (
        "OTEL_EXPORTER_OTLP_ENDPOINT",
        "as `leveret.otlp.endpoint`, which overrides it",
    ),
    (
        "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
        "complete URL to which spans are posted; the other OTLP variables have a `_TRACES_` form too",
    ),
    (
        "OTEL_EXPORTER_OTLP_HEADERS",
        "headers for the OpenTelemetry collector, as `name=value,…` with percent-encoded values",
    ),
    (
        "OTEL_EXPORTER_OTLP_CERTIFICATE",
        "as `leveret.otlp.ssl.cacertfile`",
    ),
    (
        "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
        "as `leveret.otlp.ssl.certfile`",
    ),
    (
        "OTEL_EXPORTER_OTLP_CLIENT_KEY",
        "as `leveret.otlp.ssl.keyfile`",
    ),
    (
        "NOTIFY_SOCKET, WATCHDOG_USEC",
        "set by systemd; enables readiness and watchdog notifications",
    ),
];

/// RabbitMQ's Docker images refuse to start if one of these is set. So does Leveret, so that a secret is never silently ignored.
pub(super) const REMOVED: [&str; 15] = [
    "RABBITMQ_DEFAULT_USER_FILE",
    "RABBITMQ_DEFAULT_PASS_FILE",
    "RABBITMQ_VM_MEMORY_HIGH_WATERMARK",
    "RABBITMQ_SSL_CACERTFILE",
    "RABBITMQ_SSL_CERTFILE",
    "RABBITMQ_SSL_KEYFILE",
    "RABBITMQ_SSL_DEPTH",
    "RABBITMQ_SSL_FAIL_IF_NO_PEER_CERT",
    "RABBITMQ_SSL_VERIFY",
    "RABBITMQ_MANAGEMENT_SSL_CACERTFILE",
    "RABBITMQ_MANAGEMENT_SSL_CERTFILE",
    "RABBITMQ_MANAGEMENT_SSL_KEYFILE",
    "RABBITMQ_MANAGEMENT_SSL_DEPTH",
    "RABBITMQ_MANAGEMENT_SSL_FAIL_IF_NO_PEER_CERT",
    "RABBITMQ_MANAGEMENT_SSL_VERIFY",
];

/// The reason for a variable that is in none of the tables.
pub(super) const UNKNOWN: &str = "Leveret does not read this variable";

/// RabbitMQ's variables that have no effect. Each row has a reason, and space-separated names without the `RABBITMQ_` prefix.
pub static NO_EFFECT: &[(&str, &str)] = &[
    (
        "Leveret has no Erlang runtime",
        "ALLOW_INPUT BOOT_MODULE DBG DISTRIBUTION_BUFFER_SIZE IO_THREAD_POOL_SIZE MAX_NUMBER_OF_ATOMS MAX_NUMBER_OF_PROCESSES \
         SCHEDULER_BIND_TYPE SCHEDULER_BUSY_WAIT_THRESHOLD SERVER_CODE_PATH",
    ),
    (
        "the command-line tools use the control socket in the data directory",
        "CTL_DIST_PORT_MAX CTL_DIST_PORT_MIN CTL_ERL_ARGS CTL_UNIQUE_NODE_NAME",
    ),
    ("command aliases are not supported", "CLI_ALIASES_FILE"),
    (
        "Leveret is one binary, and its plugins are built in",
        "BASE HOME PLUGINS_DIR PLUGINS_EXPAND_DIR SCRIPTS_DIR",
    ),
    (
        "all queues and streams are stored in the data directory",
        "QUORUM_DIR STREAM_DIR",
    ),
    (
        "the cluster enables a feature level when all nodes support it",
        "FEATURE_FLAGS FEATURE_FLAGS_FILE",
    ),
    (
        "the configuration is not converted to Erlang terms",
        "GENERATED_CONFIG_DIR SCHEMA_DIR",
    ),
    (
        "use `leveret.product` and `leveret.version` instead",
        "PRODUCT_NAME PRODUCT_VERSION",
    ),
    ("there is no message of the day", "MOTD_FILE"),
    ("the node has one log", "SASL_LOGS UPGRADE_LOG"),
    ("SIGINT always stops the node cleanly", "IGNORE_SIGINT"),
    (
        "the broker always starts with its process; use `leveret ctl stop_app`",
        "NODE_ONLY",
    ),
];

/// Returns why one of RabbitMQ's variables has no effect.
pub(super) fn no_effect_reason(name: &str) -> Option<&'static str> {
    let name = name.strip_prefix("RABBITMQ_")?;
    let mut rows = NO_EFFECT.iter();
    rows.find(|(_, names)| names.split(' ').any(|known| known == name))
        .map(|(why, _)| *why)
}

/// Whether Kubernetes or Docker set this variable to describe a service whose name starts with `rabbitmq`.
pub(super) fn is_service_link(name: &str, value: &str) -> bool {
    let has_port_number = name
        .split("_PORT_")
        .skip(1)
        .any(|rest| rest.starts_with(|c: char| c.is_ascii_digit()));
    has_port_number
        || name.ends_with("_SERVICE_HOST")
        || name.contains("_SERVICE_PORT")
        || value.starts_with("tcp://")
}
