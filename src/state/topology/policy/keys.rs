//! The table of policy keys. Each row has the queue types that support the key, its valid values, and the rule for merging an operator
//! policy's value with a user policy's.

use crate::queue::delivery_limits::{LimitValue, PLUGIN_SWITCH};
use crate::table::{Value, erlang_binary, integer, text, view};
use leveret_amqp::AMQPValue;
use leveret_base::limits::{PARTS_MAX, RECEIVE_LIMIT_MAX, RETENTION_MS_MAX, RETENTION_MS_MIN};

#[derive(Clone, Copy)]
pub(crate) enum ValueRule {
    Text,
    /// Text that is not blank.
    Name,
    Integer,
    AtLeast(i64),
    Between(i64, i64),
    OneOf(&'static [&'static str]),
    MaxAge,
    Flag,
    Any,
    /// Its own check gives the reason for a refusal.
    Explained(LimitValue),
}

/// The rule for merging an operator policy's value with a user policy's. `UserOnly` keys are invalid in operator policies.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum MergeRule {
    UserOnly,
    Min,
    Max,
    /// The larger if one is negative (no limit), else the smaller.
    Limit,
    LowerRate,
    Operator,
}

/// The key that places a non-durable queue in a broker set. The other `ha-` keys only tune RabbitMQ's mirrors.
pub(crate) const MIRRORING: &str = "ha-mode";
pub(crate) const CLASSIC: u8 = 1;
pub(crate) const QUORUM: u8 = 2;
pub(crate) const STREAM: u8 = 4;
const ALL: u8 = CLASSIC | QUORUM | STREAM;
const LOCATORS: &[&str] = &["client-local", "balanced", "random", "least-leaders"];
const OVERFLOWS: &[&str] = &["drop-head", "reject-publish", "reject-publish-dlx"];
const STRATEGIES: &[&str] = &["at-most-once", "at-least-once"];
const RETRIES: &[&str] = &["disabled", "all", "failed", "returned"];
pub(crate) const SEGMENT_BYTES_MAX: i64 = 3_000_000_000;

/// The known keys. Keys that only affect exchanges list all queue types, so that they do not stop a policy from matching a queue.
const KEYS: &[(&str, u8, ValueRule, MergeRule, &str)] = {
    use MergeRule::{Limit, LowerRate, Max, Min, Operator, UserOnly};
    use ValueRule::{Any, AtLeast, Between, Explained, Flag, Integer, MaxAge, Name, OneOf, Text};
    &[
        (
            MIRRORING,
            ALL,
            OneOf(&["all", "exactly", "nodes"]),
            Operator,
            "ha-mode value",
        ),
        ("ha-params", ALL, Any, Operator, "ha-params value"),
        ("ha-sync-mode", ALL, Any, Operator, "ha-sync-mode value"),
        (
            "ha-sync-batch-size",
            ALL,
            Any,
            UserOnly,
            "ha-sync-batch-size value",
        ),
        (
            "ha-promote-on-failure",
            ALL,
            Any,
            UserOnly,
            "ha-promote-on-failure value",
        ),
        (
            "ha-promote-on-shutdown",
            ALL,
            Any,
            UserOnly,
            "ha-promote-on-shutdown value",
        ),
        (
            "alternate-exchange",
            ALL,
            Text,
            UserOnly,
            "alternate exchange name",
        ),
        (
            "dead-letter-exchange",
            CLASSIC | QUORUM,
            Text,
            UserOnly,
            "dead letter exchange name",
        ),
        (
            "dead-letter-routing-key",
            CLASSIC | QUORUM,
            Text,
            UserOnly,
            "dead letter routing key",
        ),
        (
            "dead-letter-strategy",
            QUORUM,
            OneOf(STRATEGIES),
            UserOnly,
            "dead letter strategy",
        ),
        (
            "message-ttl",
            CLASSIC | QUORUM,
            AtLeast(0),
            Min,
            "message TTL",
        ),
        ("expires", CLASSIC | QUORUM, AtLeast(1), Min, "queue expiry"),
        (
            "max-length",
            CLASSIC | QUORUM,
            AtLeast(0),
            Min,
            "maximum length",
        ),
        (
            "max-length-bytes",
            ALL,
            AtLeast(0),
            Min,
            "maximum length in bytes",
        ),
        (
            "max-in-memory-length",
            QUORUM,
            AtLeast(0),
            Min,
            "maximum memory in bytes",
        ),
        (
            "max-in-memory-bytes",
            QUORUM,
            AtLeast(0),
            Min,
            "maximum memory in bytes",
        ),
        (
            "overflow",
            CLASSIC | QUORUM,
            OneOf(OVERFLOWS),
            Operator,
            "overflow value",
        ),
        ("delivery-limit", QUORUM, Integer, Limit, "delivery limit"),
        (
            "consumer-timeout",
            CLASSIC | QUORUM,
            AtLeast(0),
            UserOnly,
            "consumer timeout",
        ),
        (
            "consumer-disconnected-timeout",
            QUORUM,
            AtLeast(0),
            UserOnly,
            "consumer disconnected timeout",
        ),
        (
            "delayed-retry-type",
            QUORUM,
            OneOf(RETRIES),
            Operator,
            "delayed retry type",
        ),
        (
            "delayed-retry-min",
            QUORUM,
            AtLeast(1),
            Max,
            "delayed retry min",
        ),
        (
            "delayed-retry-max",
            QUORUM,
            AtLeast(1),
            Min,
            "delayed retry max",
        ),
        (
            "queue-mode",
            CLASSIC,
            OneOf(&["default", "lazy"]),
            UserOnly,
            "queue-mode value",
        ),
        (
            "queue-version",
            CLASSIC,
            Between(1, 2),
            Operator,
            "queue version value",
        ),
        (
            "queue-leader-locator",
            ALL,
            OneOf(LOCATORS),
            UserOnly,
            "queue leader locator value",
        ),
        (
            "queue-master-locator",
            ALL,
            Text,
            UserOnly,
            "queue master locator value",
        ),
        (
            "target-group-size",
            QUORUM,
            AtLeast(1),
            Max,
            "target quorum group size",
        ),
        (
            "member-placement-tag",
            QUORUM,
            Text,
            Operator,
            "member placement tag",
        ),
        (
            "initial-cluster-size",
            STREAM,
            AtLeast(0),
            UserOnly,
            "cluster size",
        ),
        ("max-age", STREAM, MaxAge, UserOnly, "max age"),
        (
            "stream-max-segment-size-bytes",
            STREAM,
            Between(0, SEGMENT_BYTES_MAX),
            UserOnly,
            "segment size",
        ),
        (
            "stream-filter-size-bytes",
            STREAM,
            Between(16, 255),
            UserOnly,
            "filter size. Valid range is 16-255",
        ),
        (
            "retention",
            ALL,
            Between(RETENTION_MS_MIN as i64, RETENTION_MS_MAX as i64),
            Min,
            "retention",
        ),
        (
            "rewind",
            ALL,
            Between(0, RETENTION_MS_MAX as i64),
            Min,
            "rewind",
        ),
        (
            "deduplication",
            ALL,
            Between(1, RETENTION_MS_MAX as i64),
            Min,
            "deduplication window",
        ),
        (
            "receive-limit",
            CLASSIC | QUORUM,
            Between(1, RECEIVE_LIMIT_MAX as i64),
            Min,
            "receive limit",
        ),
        (
            "fair-queuing",
            CLASSIC | QUORUM,
            Flag,
            UserOnly,
            "fair queuing value",
        ),
        (
            "max-in-flight",
            CLASSIC | QUORUM,
            Explained(LimitValue::Count),
            Min,
            "max-in-flight",
        ),
        (
            "max-delivery-rate",
            CLASSIC | QUORUM,
            Explained(LimitValue::Rate),
            LowerRate,
            "max-delivery-rate",
        ),
        (
            "delivery-burst",
            CLASSIC | QUORUM,
            Explained(LimitValue::Burst),
            Min,
            "delivery-burst",
        ),
        (
            "max-in-flight-per-group",
            CLASSIC | QUORUM,
            Explained(LimitValue::Count),
            Min,
            "max-in-flight-per-group",
        ),
        (
            "max-delivery-rate-per-group",
            CLASSIC | QUORUM,
            Explained(LimitValue::Rate),
            LowerRate,
            "max-delivery-rate-per-group",
        ),
        (
            "delivery-burst-per-group",
            CLASSIC | QUORUM,
            Explained(LimitValue::Burst),
            Min,
            "delivery-burst-per-group",
        ),
        (
            "message-keys",
            CLASSIC | QUORUM,
            Explained(LimitValue::KeyMode),
            UserOnly,
            "message-keys",
        ),
        (
            PLUGIN_SWITCH,
            CLASSIC | QUORUM,
            Explained(LimitValue::Switch),
            UserOnly,
            PLUGIN_SWITCH,
        ),
        ("x-cache-size", ALL, AtLeast(1), UserOnly, "cache size"),
        ("x-cache-ttl", ALL, AtLeast(1), UserOnly, "cache TTL"),
        (
            "x-cache-persistence",
            ALL,
            OneOf(&["disk", "memory"]),
            UserOnly,
            "cache persistence",
        ),
        (
            "max-parts",
            ALL,
            Between(1, PARTS_MAX as i64),
            Min,
            "maximum number of partitions",
        ),
        (
            "failover",
            ALL,
            OneOf(&["ordered", "available", "wait"]),
            Operator,
            "failover value",
        ),
        (crate::HOME_ZONE, ALL, Name, Operator, "zone name"),
        ("trace", ALL, Flag, UserOnly, "trace value"),
        (
            "federation-upstream",
            ALL,
            Text,
            UserOnly,
            "federation upstream name",
        ),
        (
            "federation-upstream-set",
            ALL,
            Text,
            UserOnly,
            "federation upstream set name",
        ),
        (
            "federation-upstream-pattern",
            ALL,
            Any,
            UserOnly,
            "federation upstream pattern",
        ),
    ]
};

pub(crate) fn key_row(
    key: &str,
) -> Option<&'static (&'static str, u8, ValueRule, MergeRule, &'static str)> {
    KEYS.iter().find(|key_row| key_row.0 == key)
}

pub(crate) fn is_valid_value(rule: ValueRule, value: &AMQPValue) -> bool {
    let word = text(value).map(String::from_utf8_lossy);
    let number = integer(value);
    match rule {
        ValueRule::Any | ValueRule::Explained(_) => true,
        ValueRule::Text => word.is_some(),
        ValueRule::Name => word.is_some_and(|word| !word.trim().is_empty()),
        ValueRule::Integer => number.is_some(),
        ValueRule::AtLeast(min) => number.is_some_and(|number| number >= min),
        ValueRule::Between(min, max) => number.is_some_and(|number| (min..=max).contains(&number)),
        ValueRule::OneOf(choices) => word.is_some_and(|word| choices.contains(&&*word)),
        ValueRule::MaxAge => word.is_some_and(|word| max_age_s(&word).is_some()),
        ValueRule::Flag => matches!(value, AMQPValue::Boolean(_)),
    }
}

/// Parses a positive age such as `7D` into seconds. The units are Y, M, D, h, m and s.
#[must_use]
pub fn max_age_s(age: &str) -> Option<u64> {
    let (at, unit) = age.char_indices().next_back()?;
    let count: u64 = age.get(..at)?.parse().ok().filter(|count| *count > 0)?;
    let day = 86_400;
    let seconds = match unit {
        'Y' => 365 * day,
        'M' => 30 * day,
        'D' => day,
        'h' => 3_600,
        'm' => 60,
        's' => 1,
        _ => return None,
    };
    count.checked_mul(seconds)
}

/// Formats a value as RabbitMQ prints it.
#[must_use]
pub fn format_erlang_term(value: &AMQPValue) -> String {
    match value {
        AMQPValue::FieldTable(table) => {
            let entries: Vec<_> = table
                .into_iter()
                .map(|(key, value)| {
                    format!("<<\"{}\">> => {}", key.as_str(), format_erlang_term(value))
                })
                .collect();
            format!("#{{{}}}", entries.join(","))
        }
        AMQPValue::FieldArray(items) => {
            let items: Vec<_> = items.as_slice().iter().map(format_erlang_term).collect();
            format!("[{}]", items.join(","))
        }
        other => match view(other) {
            Value::Int(number) => number.to_string(),
            Value::Float(number) => format!("{number:?}"),
            Value::Text(bytes) => erlang_binary(bytes),
            Value::Bool(flag) => flag.to_string(),
            Value::Time(time) => time.to_string(),
            Value::Void | Value::Wire(_) | Value::Other(_) => "null".to_owned(),
        },
    }
}
