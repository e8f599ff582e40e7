//! What policies may say: one row per key, with the queue types that know it, what its value may be, and how an operator's
//! value joins a user's.

use super::table::{Value, binary, integer, text, view};
use leveret_amqp::AMQPValue;
use leveret_base::ClusterLevel;
use leveret_base::limits::{RECEIVE_LIMIT_MAX, RETENTION_MS_MAX, RETENTION_MS_MIN};

#[derive(Clone, Copy)]
pub(super) enum Rule {
    Text,
    Integer,
    AtLeast(i64),
    Between(i64, i64),
    Words(&'static [&'static str]),
    MaxAge,
    Flag,
    Any,
}

/// How an operator's value joins a user's; `None` where operators may not say it.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Merge {
    Refused,
    Least,
    Most,
    /// The larger if one is negative (no limit), else the smaller.
    Limit,
    Operator,
}

pub(super) const C: u8 = 1;
pub(super) const Q: u8 = 2;
pub(super) const S: u8 = 4;
const ALL: u8 = C | Q | S;
const LOCATORS: &[&str] = &["client-local", "balanced", "random", "least-leaders"];
const OVERFLOWS: &[&str] = &["drop-head", "reject-publish", "reject-publish-dlx"];
const STRATEGIES: &[&str] = &["at-most-once", "at-least-once"];
const RETRIES: &[&str] = &["disabled", "all", "failed", "returned"];
pub(super) const SEGMENT_BYTES_MAX: i64 = 3_000_000_000;

/// From which level on a key is known. Those of later ones keep a policy from no queue, as they do not where they are unknown.
pub(super) fn since(key: &str) -> ClusterLevel {
    match key {
        "retention" | "rewind" | "deduplication" => ClusterLevel::SECOND,
        "trace" => ClusterLevel::THIRD,
        "receive-limit" => ClusterLevel::FOURTH,
        _ => ClusterLevel::FIRST,
    }
}

/// Known keys; keys that concern exchanges only do not keep a policy from queues.
const KEYS: &[(&str, u8, Rule, Merge, &str)] = {
    use Merge::{Least, Limit, Most, Operator, Refused};
    use Rule::{Any, AtLeast, Between, Flag, Integer, MaxAge, Text, Words};
    &[
        (
            "alternate-exchange",
            ALL,
            Text,
            Refused,
            "alternate exchange name",
        ),
        (
            "dead-letter-exchange",
            C | Q,
            Text,
            Refused,
            "dead letter exchange name",
        ),
        (
            "dead-letter-routing-key",
            C | Q,
            Text,
            Refused,
            "dead letter routing key",
        ),
        (
            "dead-letter-strategy",
            Q,
            Words(STRATEGIES),
            Refused,
            "dead letter strategy",
        ),
        ("message-ttl", C | Q, AtLeast(0), Least, "message TTL"),
        ("expires", C | Q, AtLeast(1), Least, "queue expiry"),
        ("max-length", C | Q, AtLeast(0), Least, "maximum length"),
        (
            "max-length-bytes",
            ALL,
            AtLeast(0),
            Least,
            "maximum length in bytes",
        ),
        (
            "max-in-memory-length",
            Q,
            AtLeast(0),
            Least,
            "maximum memory in bytes",
        ),
        (
            "max-in-memory-bytes",
            Q,
            AtLeast(0),
            Least,
            "maximum memory in bytes",
        ),
        (
            "overflow",
            C | Q,
            Words(OVERFLOWS),
            Operator,
            "overflow value",
        ),
        ("delivery-limit", Q, Integer, Limit, "delivery limit"),
        (
            "consumer-timeout",
            C | Q,
            AtLeast(0),
            Refused,
            "consumer timeout",
        ),
        (
            "consumer-disconnected-timeout",
            Q,
            AtLeast(0),
            Refused,
            "consumer disconnected timeout",
        ),
        (
            "delayed-retry-type",
            Q,
            Words(RETRIES),
            Operator,
            "delayed retry type",
        ),
        (
            "delayed-retry-min",
            Q,
            AtLeast(1),
            Most,
            "delayed retry min",
        ),
        (
            "delayed-retry-max",
            Q,
            AtLeast(1),
            Least,
            "delayed retry max",
        ),
        (
            "queue-mode",
            C,
            Words(&["default", "lazy"]),
            Refused,
            "queue-mode value",
        ),
        (
            "queue-version",
            C,
            Between(1, 2),
            Operator,
            "queue version value",
        ),
        (
            "queue-leader-locator",
            ALL,
            Words(LOCATORS),
            Refused,
            "queue leader locator value",
        ),
        (
            "queue-master-locator",
            ALL,
            Text,
            Refused,
            "queue master locator value",
        ),
        (
            "target-group-size",
            Q,
            AtLeast(1),
            Most,
            "target quorum group size",
        ),
        (
            "member-placement-tag",
            Q,
            Text,
            Operator,
            "member placement tag",
        ),
        (
            "initial-cluster-size",
            S,
            AtLeast(0),
            Refused,
            "cluster size",
        ),
        ("max-age", S, MaxAge, Refused, "max age"),
        (
            "stream-max-segment-size-bytes",
            S,
            Between(0, SEGMENT_BYTES_MAX),
            Refused,
            "segment size",
        ),
        (
            "stream-filter-size-bytes",
            S,
            Between(16, 255),
            Refused,
            "filter size. Valid range is 16-255",
        ),
        (
            "retention",
            ALL,
            Between(RETENTION_MS_MIN as i64, RETENTION_MS_MAX as i64),
            Least,
            "retention",
        ),
        (
            "rewind",
            ALL,
            Between(0, RETENTION_MS_MAX as i64),
            Least,
            "rewind",
        ),
        (
            "deduplication",
            ALL,
            Between(1, RETENTION_MS_MAX as i64),
            Least,
            "deduplication window",
        ),
        (
            "receive-limit",
            C | Q,
            Between(1, RECEIVE_LIMIT_MAX as i64),
            Least,
            "receive limit",
        ),
        ("trace", ALL, Flag, Refused, "trace value"),
        (
            "federation-upstream",
            ALL,
            Text,
            Refused,
            "federation upstream name",
        ),
        (
            "federation-upstream-set",
            ALL,
            Text,
            Refused,
            "federation upstream set name",
        ),
        (
            "federation-upstream-pattern",
            ALL,
            Any,
            Refused,
            "federation upstream pattern",
        ),
    ]
};

pub(super) fn row(key: &str) -> Option<&'static (&'static str, u8, Rule, Merge, &'static str)> {
    KEYS.iter().find(|row| row.0 == key)
}

pub(super) fn allows(rule: Rule, value: &AMQPValue) -> bool {
    let word = text(value).map(String::from_utf8_lossy);
    let number = integer(value);
    match rule {
        Rule::Any => true,
        Rule::Text => word.is_some(),
        Rule::Integer => number.is_some(),
        Rule::AtLeast(min) => number.is_some_and(|number| number >= min),
        Rule::Between(min, max) => number.is_some_and(|number| (min..=max).contains(&number)),
        Rule::Words(words) => word.is_some_and(|word| words.contains(&&*word)),
        Rule::MaxAge => word.is_some_and(|word| max_age_s(&word).is_some()),
        Rule::Flag => matches!(value, AMQPValue::Boolean(_)),
    }
}

/// `7D` as seconds, more than none; units Y, M, D, h, m, s.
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

/// A value as RabbitMQ prints it.
pub(super) fn erlang(value: &AMQPValue) -> String {
    match value {
        AMQPValue::FieldTable(table) => {
            let entries: Vec<_> = table
                .into_iter()
                .map(|(key, value)| format!("<<\"{}\">> => {}", key.as_str(), erlang(value)))
                .collect();
            format!("#{{{}}}", entries.join(","))
        }
        AMQPValue::FieldArray(items) => {
            let items: Vec<_> = items.as_slice().iter().map(erlang).collect();
            format!("[{}]", items.join(","))
        }
        other => match view(other) {
            Value::Int(number) => number.to_string(),
            Value::Float(number) => format!("{number:?}"),
            Value::Text(bytes) => binary(bytes),
            Value::Bool(flag) => flag.to_string(),
            Value::Time(time) => time.to_string(),
            Value::Void | Value::Wire(_) | Value::Other(_) => "null".to_owned(),
        },
    }
}
