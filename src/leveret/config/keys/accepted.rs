//! RabbitMQ keys that have no effect in Leveret. Most are accepted, because images, operators and tutorials set them. The few that are not
//! safe to ignore are refused.

use super::http::REST;
use super::{ConfigKey, ignored, refused};

const ERLANG: &str =
    "it tunes the Erlang runtime or RabbitMQ's storage, which Leveret does not use";
const NO_PLUGIN: &str = "it configures a plugin that Leveret does not support";
const REPLICATED: &str = "every durable queue is replicated the same way";
const NO_PARTITIONS: &str =
    "the minority side of a network partition is always unavailable, as with quorum queues";
const ALL_TYPES: &str =
    "all supported types can be declared; use permissions and policies to restrict them";

pub(super) static KEYS: &[ConfigKey] = &[
    ignored(
        "nodename",
        "the node is named by RABBITMQ_NODENAME, as in RabbitMQ",
    ),
    ignored(
        "distributed_cookie",
        "the shared secret is RABBITMQ_ERLANG_COOKIE or the file .erlang.cookie, as in RabbitMQ",
    ),
    ignored("vm_memory_high_watermark_paging_ratio", ERLANG),
    ignored("queue_master_locator", "use queue_leader_locator"),
    ignored("quorum_queue.*", REPLICATED).named(&[
        "cluster_size commands_soft_limit compute_checksums initial_cluster_size",
        "continuous_membership_reconciliation.auto_remove continuous_membership_reconciliation.enabled",
        "continuous_membership_reconciliation.interval continuous_membership_reconciliation.target_group_size",
        "continuous_membership_reconciliation.trigger_interval",
    ]),
    ignored(
        "raft.*",
        "use leveret.segment_size to configure the Raft log",
    )
    .named(&[
        "adaptive_failure_detector.poll_interval data_dir segment_max_entries snapshot_chunk_size",
        "wal_hibernate_after wal_max_batch_size wal_max_entries wal_max_size_bytes",
    ]),
    ignored("classic_queue.default_version", ERLANG),
    ignored("queue_types.*", ALL_TYPES).named(&["classic.enabled quorum.enabled stream.enabled"]),
    ignored("exchange_types.local_random.enabled", ALL_TYPES),
    ignored("queue_index_embed_msgs_below", ERLANG),
    ignored("queue_index_max_journal_entries", ERLANG),
    ignored("msg_store_file_size_limit", ERLANG),
    ignored("msg_store_credit_disc_bound.*", ERLANG),
    ignored("credit_flow_default_credit.*", ERLANG),
    ignored("mirroring_sync_batch_size", ERLANG),
    ignored("mirroring_sync_max_throughput", ERLANG),
    ignored("mirroring_flow_control", ERLANG),
    ignored("delegate_count", ERLANG),
    ignored("background_gc_enabled", ERLANG),
    ignored("background_gc_target_interval", ERLANG),
    ignored("hipe_compile", ERLANG),
    ignored("mnesia_table_loading_retry_timeout", ERLANG),
    ignored("mnesia_table_loading_retry_limit", ERLANG),
    ignored("metadata_store.khepri.default_timeout", ERLANG),
    ignored("net_ticktime", ERLANG),
    ignored("distribution.listener.port_range.*", "the inter-node port is that of leveret.cluster.listener").named(&["max min"]),
    ignored("sysmon_handler.*", ERLANG).named(&[
        "thresholds.busy_ports thresholds.busy_processes triggers.distribution_port triggers.port",
        "triggers.process.garbage_collection triggers.process.heap_size triggers.process.long_scheduled_execution",
    ]),
    ignored("erlang.*", ERLANG),
    ignored("collect_statistics", ERLANG),
    ignored("collect_statistics_interval", ERLANG),
    ignored("cluster_keepalive_interval", ERLANG),
    ignored("default_worker_pool_size", ERLANG),
    ignored("message_store_shutdown_timeout", ERLANG),
    ignored("msg_store_shutdown_timeout", ERLANG),
    ignored("socket_writer.gc_threshold", ERLANG),
    ignored("ranch_connection_max", ERLANG),
    ignored("credentials_obfuscation.enabled", ERLANG),
    ignored(
        "channel_tx_message_max",
        "transactions are limited by size, to 256 MiB",
    ),
    ignored(
        "channel_interceptor.priorities.*",
        "the supported interceptors do not depend on their order",
    ),
    ignored(
        "vhost_restart_strategy",
        "vhosts have no processes that could fail",
    ),
    ignored("motd_file", "Leveret prints no startup banner"),
    ignored("product.*", "use `leveret.product` instead").named(&["name version"]),
    ignored("ssl_allow_poodle_attack", "SSL 3 is not supported"),
    ignored("ssl_options", "TLS is configured by each listener's own keys"),
    ignored("runtime_parameters.limits.*", "the number of runtime parameters is not limited"),
    ignored(
        "aws.*",
        crate::config::cluster::UNSUPPORTED_DISCOVERY,
    ),
    ignored("event_exchange.*", "events are published only in AMQP 0-9-1 form"),
    ignored("tracing.*", NO_PLUGIN),
    ignored("federation.*", "federation links are configured by their upstream parameters"),
    ignored(
        "shovel.*",
        "all shovels work the same way, with the prefetch count of their definition",
    )
    .named(&["local.max_credit operating_mode"]),
    ignored("amqp10_client.*", "only its `ssl_options` apply to AMQP 1.0 shovels"),
    refused("ssl_options.verify_fun", "certificates cannot be verified by an Erlang function, in any TLS options"),
    refused(
        "message_interceptors.*",
        "only the timestamp and routing node interceptors are supported",
    ),
    ignored("cluster_partition_handling", NO_PARTITIONS),
    ignored(
        "cluster_partition_handling.pause_if_all_down.*",
        NO_PARTITIONS,
    )
    .named(&["recover nodes.$n"]),
    ignored(
        "deprecated_features.permit.*",
        "Leveret always permits the deprecated features that it has",
    ),
    REST[0],
    REST[1],
    REST[2],
    REST[3],
    REST[4],
];
