//! Configuration keys for client limits, node limits, and the memory and disk alarms.

use super::super::draft::ConfigDraft;
use super::super::value::{self, Expected};
use super::super::{Threshold, keys};
use super::{ConfigKey, assign, ignored, set, switch};
use keys::Remark;
use leveret_base::Millis;
use leveret_topology::UNLIMITED_LEASE;

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "heartbeat",
        "s",
        "60",
        "heartbeat timeout proposed to clients; 0 disables heartbeats",
        |d, _, v| assign(&mut d.config.session.heartbeat_s, value::number_u16(v)?),
    )
    .live(),
    set(
        "frame_max",
        "bytes",
        "131072",
        "maximum frame size; 0 means no limit; 1KB is 1024",
        |d, _, v| {
            let max = u64::from(u32::MAX);
            let n = value::within(value::binary_bytes(v), 0, max)?;
            let n = u32::try_from(n).unwrap_or(u32::MAX);
            if (1..4096).contains(&n) {
                return Err("0, or bytes from 4096".to_owned());
            }
            d.config.session.frame_max = n;
            Ok(None)
        },
    )
    .live(),
    set(
        "initial_frame_max",
        "bytes",
        "8192",
        "maximum frame size before connection.tune; the credentials must fit into one frame",
        |d, _, v| {
            let n = value::within(value::binary_bytes(v), 4096, 1 << 20)?;
            d.config.session.frame_max_initial = u32::try_from(n).unwrap_or(u32::MAX);
            Ok(None)
        },
    )
    .live(),
    set(
        "channel_max",
        "count",
        "2047",
        "maximum number of channels per connection; 0 means no limit",
        channel_max,
    )
    .live(),
    set(
        "max_channels_per_connection",
        "count",
        "2047",
        "alias of `channel_max`",
        channel_max,
    )
    .live(),
    set(
        "consumer_max_per_channel",
        "count, or infinity",
        "infinity",
        "maximum number of consumers per channel",
        |d, _, v| assign(&mut d.config.session.consumer_max_per_channel, value::limit(v)?),
    )
    .live(),
    set(
        "max_connections",
        "count, or infinity",
        "infinity",
        "maximum number of AMQP connections per node",
        max_connections,
    )
    .live(),
    set(
        "connection_max",
        "count, or infinity",
        "infinity",
        "alias of `max_connections`",
        max_connections,
    )
    .live(),
    set(
        "max_message_size",
        "bytes",
        "16777216",
        "maximum size of a message body, at most 536870912",
        |d, _, v| {
            let max = leveret_base::limits::BODY_SIZE_CEILING_BYTES;
            d.config.session.max_message_size = value::size(v, 1, max)?;
            Ok(None)
        },
    )
    .live(),
    set(
        "consumer_timeout",
        "ms",
        "1800000 for quorum queues",
        "time that a consumer has to acknowledge a delivery, or `infinity`, unless the queue or consumer sets its own timeout; \
         applies to classic queues only if it is set",
        |d, _, v| {
            let timeout = match v {
                "infinity" => u64::MAX,
                _ => value::number(v, 1, u64::MAX).map_err(|rule| format!("{rule}, or infinity"))?,
            };
            d.config.queue_defaults.consumer_timeout = Millis(timeout).min(UNLIMITED_LEASE);
            d.config.queue_defaults.is_consumer_timeout_set = true;
            Ok(None)
        },
    ),
    switch(
        "leveret.silent_consumer_timeout",
        "false",
        "let `consumer_timeout` requeue the messages of every queue type without notifying the consumer",
        |d| &mut d.config.queue_defaults.silent_consumer_timeout,
    ),
    set(
        "consumer_disconnected_timeout",
        "ms",
        "60000",
        "time after which the unacknowledged deliveries of an unreachable node's clients are requeued",
        |d, _, v| assign(&mut d.config.failure_timeouts.leases, value::millis(v, 1)?),
    ),
    set(
        "vm_memory_high_watermark.relative",
        "fraction",
        "0.6",
        "fraction of the available memory at which the memory alarm blocks publishers",
        |d, _, v| assign(&mut d.config.memory_high_watermark, value::part(v, 1.0)?),
    )
    .live(),
    set(
        "vm_memory_high_watermark.absolute",
        "bytes",
        "",
        "memory use at which the memory alarm blocks publishers; of this key and `.relative`, the last one applies",
        |d, _, v| assign(&mut d.config.memory_high_watermark, Threshold::Absolute(value::bytes(v)?)),
    )
    .live(),
    set(
        "total_memory_available_override_value",
        "bytes",
        "",
        "available memory; overrides the value detected from the host or cgroup",
        |d, _, v| assign(&mut d.config.total_memory_bytes, Some(value::within(value::bytes(v), 1, u64::MAX)?)),
    )
    .live(),
    set(
        "disk_free_limit.absolute",
        "bytes",
        "50MB",
        "free disk space below which the disk alarm blocks publishers",
        |d, _, v| assign(&mut d.config.disk_free_limit, Threshold::Absolute(value::bytes(v)?)),
    )
    .live(),
    set(
        "disk_free_limit.relative",
        "factor",
        "",
        "the free disk space limit, as a multiple of the available memory",
        |d, _, v| assign(&mut d.config.disk_free_limit, value::part(v, 100.0)?),
    )
    .live(),
    set(
        "default_queue_type",
        "classic, quorum, stream",
        "classic",
        "type of queues declared without `x-queue-type`, unless the vhost has its own default",
        |d, _, v| {
            let name = v.strip_prefix("rabbit_").unwrap_or(v);
            let name = name.strip_suffix("_queue").unwrap_or(name);
            d.config.default_queue_type = value::one_of(name, &["classic", "quorum", "stream"])?;
            Ok(None)
        },
    ),
    set(
        "vhost_max",
        "count, or infinity",
        "infinity",
        "maximum number of vhosts in the cluster",
        |d, _, v| assign(&mut d.config.api.vhosts_max, value::limit(v)?),
    ),
    ignored(
        "vm_memory_calculation_strategy",
        "the resident set size is always used",
    ),
    ignored(
        "memory_monitor_interval",
        "memory and disk are measured every second",
    ),
];

fn channel_max(d: &mut ConfigDraft, _: &str, v: &str) -> Result<Remark, Expected> {
    assign(&mut d.config.session.channel_max, value::number_u16(v)?)
}

fn max_connections(d: &mut ConfigDraft, _: &str, v: &str) -> Result<Remark, Expected> {
    assign(&mut d.config.max_connections, value::limit(v)?)
}
