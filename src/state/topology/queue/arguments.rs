//! Queue arguments: which ones each queue type supports, their valid values, and the equivalence of two declarations.
//!
//! Invalid arguments are refused as RabbitMQ refuses them, with the same texts. One table lists each argument with its queue types and its
//! rule, in the order of the checks. Where RabbitMQ uses another order, that is listed separately. Arguments that RabbitMQ 4.3 removed are
//! still accepted.

use std::sync::LazyLock;

use crate::policy::keys::{SEGMENT_BYTES_MAX, max_age_s};
use crate::precondition;
use crate::queue::delivery_limits::{LimitValue, PLUGIN_SWITCH};
use crate::queue::groups::check_fair_queuing;
use crate::queue::record::{QueueKind, QueueRecord, queue_title};
use crate::table::{format_value, integer, lookup, text, view};
use leveret_amqp::value::type_name;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::limits::{
    PARTS_MAX, RECEIVE_LIMIT_MAX, RETENTION_MS_MAX, RETENTION_MS_MIN, TTL_MS_MAX,
    VISIBILITY_TIMEOUT_MS_MAX, VISIBILITY_TIMEOUT_MS_MIN,
};
use leveret_base::{BrokerError, ClusterLevel, Feature, Millis};

#[derive(Clone, Copy)]
enum ArgumentRule {
    Any,
    Text,
    Bool,
    AtLeast0,
    AtLeast1,
    AtMost(u64),
    Between1(u64),
    Priority,
    Version,
    Visibility,
    Between(u64, u64),
    Rewind,
    Groups,
    Fair,
    DeadLetterKey,
    Limit(LimitValue),
    Word(&'static [&'static [u8]], &'static str),
    MaxAge,
}

const TYPE: &str = "x-queue-type";
const CLASSIC: u8 = 1;
const QUORUM: u8 = 2;
const STREAM: u8 = 4;
const LOCATORS: &[&[u8]] = &[b"client-local", b"balanced", b"random", b"least-leaders"];
const OVERFLOWS: &[&[u8]] = &[b"drop-head", b"reject-publish", b"reject-publish-dlx"];
const STRATEGIES: &[&[u8]] = &[b"at-most-once", b"at-least-once"];
const TEN_YEARS: u64 = TTL_MS_MAX;

/// A queue argument, the queue types that support it, and the rule for its value.
type KnownArgument = (&'static str, u8, ArgumentRule);

/// Known queue arguments, in the order in which RabbitMQ checks their values.
const TABLE: &[KnownArgument] = &[
    (
        "x-expires",
        CLASSIC | QUORUM,
        ArgumentRule::Between1(TEN_YEARS),
    ),
    (
        "x-message-ttl",
        CLASSIC | QUORUM,
        ArgumentRule::AtMost(TEN_YEARS),
    ),
    (
        "x-dead-letter-exchange",
        CLASSIC | QUORUM,
        ArgumentRule::Text,
    ),
    (
        "x-dead-letter-routing-key",
        CLASSIC | QUORUM,
        ArgumentRule::DeadLetterKey,
    ),
    (
        "x-dead-letter-strategy",
        QUORUM,
        ArgumentRule::Word(STRATEGIES, "invalid_dlx_strategy"),
    ),
    ("x-max-length", CLASSIC | QUORUM, ArgumentRule::AtLeast0),
    (
        "x-max-length-bytes",
        CLASSIC | QUORUM | STREAM,
        ArgumentRule::AtLeast0,
    ),
    ("x-max-in-memory-length", QUORUM, ArgumentRule::AtLeast0),
    ("x-max-in-memory-bytes", QUORUM, ArgumentRule::AtLeast0),
    ("x-max-priority", CLASSIC, ArgumentRule::Priority),
    (
        "x-overflow",
        CLASSIC | QUORUM,
        ArgumentRule::Word(OVERFLOWS, "invalid_overflow"),
    ),
    ("x-queue-mode", CLASSIC, ArgumentRule::Any),
    ("x-queue-version", CLASSIC, ArgumentRule::Version),
    (
        "x-single-active-consumer",
        CLASSIC | QUORUM,
        ArgumentRule::Bool,
    ),
    (TYPE, CLASSIC | QUORUM | STREAM, ArgumentRule::Text),
    (
        "x-queue-leader-locator",
        CLASSIC | QUORUM | STREAM,
        ArgumentRule::Word(LOCATORS, "invalid_queue_locator_arg"),
    ),
    (
        "x-quorum-initial-group-size",
        QUORUM,
        ArgumentRule::AtLeast1,
    ),
    ("x-delivery-limit", QUORUM, ArgumentRule::Any),
    (
        "x-consumer-timeout",
        CLASSIC | QUORUM,
        ArgumentRule::AtLeast0,
    ),
    (
        "x-consumer-disconnected-timeout",
        QUORUM,
        ArgumentRule::AtLeast0,
    ),
    (
        "x-visibility-timeout",
        CLASSIC | QUORUM,
        ArgumentRule::Visibility,
    ),
    ("x-strict-lease", CLASSIC | QUORUM, ArgumentRule::Bool),
    (
        "x-retention",
        CLASSIC | QUORUM,
        ArgumentRule::Between(RETENTION_MS_MIN, RETENTION_MS_MAX),
    ),
    ("x-rewind", CLASSIC | QUORUM, ArgumentRule::Rewind),
    (
        "x-deduplication",
        CLASSIC | QUORUM,
        ArgumentRule::Between1(RETENTION_MS_MAX),
    ),
    (
        "x-receive-limit",
        CLASSIC | QUORUM,
        ArgumentRule::Between(1, RECEIVE_LIMIT_MAX),
    ),
    ("x-message-groups", CLASSIC | QUORUM, ArgumentRule::Groups),
    ("x-fair-queuing", CLASSIC | QUORUM, ArgumentRule::Fair),
    (
        "x-max-in-flight",
        CLASSIC | QUORUM,
        ArgumentRule::Limit(LimitValue::Count),
    ),
    (
        "x-max-delivery-rate",
        CLASSIC | QUORUM,
        ArgumentRule::Limit(LimitValue::Rate),
    ),
    (
        "x-delivery-burst",
        CLASSIC | QUORUM,
        ArgumentRule::Limit(LimitValue::Burst),
    ),
    (
        "x-max-in-flight-per-group",
        CLASSIC | QUORUM,
        ArgumentRule::Limit(LimitValue::Count),
    ),
    (
        "x-max-delivery-rate-per-group",
        CLASSIC | QUORUM,
        ArgumentRule::Limit(LimitValue::Rate),
    ),
    (
        "x-delivery-burst-per-group",
        CLASSIC | QUORUM,
        ArgumentRule::Limit(LimitValue::Burst),
    ),
    (
        "x-message-keys",
        CLASSIC | QUORUM,
        ArgumentRule::Limit(LimitValue::KeyMode),
    ),
    (
        PLUGIN_SWITCH,
        CLASSIC | QUORUM | STREAM,
        ArgumentRule::Limit(LimitValue::Switch),
    ),
    ("x-trace", CLASSIC | QUORUM | STREAM, ArgumentRule::Bool),
    ("x-receipt-handle", CLASSIC | QUORUM, ArgumentRule::Bool),
    (
        "x-parts",
        CLASSIC | QUORUM,
        ArgumentRule::Between1(PARTS_MAX),
    ),
    ("x-delayed-retry-type", QUORUM, ArgumentRule::Text),
    ("x-delayed-retry-min", QUORUM, ArgumentRule::AtLeast1),
    ("x-delayed-retry-max", QUORUM, ArgumentRule::AtLeast1),
    ("x-initial-cluster-size", STREAM, ArgumentRule::AtLeast1),
    ("x-max-age", STREAM, ArgumentRule::MaxAge),
    (
        "x-stream-max-segment-size-bytes",
        STREAM,
        ArgumentRule::AtLeast0,
    ),
    ("x-stream-filter-size-bytes", STREAM, ArgumentRule::AtLeast0),
];

/// The arguments of a quorum queue that RabbitMQ compares before the rest of the table.
const QUORUM_COMPARED_FIRST: &[&str] = &[
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-dead-letter-strategy",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-max-in-memory-length",
    "x-max-in-memory-bytes",
    "x-overflow",
    "x-single-active-consumer",
    TYPE,
    "x-quorum-initial-group-size",
    "x-delivery-limit",
];

/// The table by name, the order in which RabbitMQ looks for arguments of other types.
static BY_NAME: LazyLock<Vec<KnownArgument>> = LazyLock::new(|| {
    let mut known = TABLE.to_vec();
    known.sort_unstable_by_key(|(key, ..)| *key);
    known
});

pub(crate) fn is_known(name: &str) -> bool {
    name == crate::mqtt::CLIENT_ID_ARGUMENT || TABLE.iter().any(|(known, ..)| *known == name)
}

fn bit(kind: QueueKind) -> u8 {
    match kind {
        QueueKind::Classic => CLASSIC,
        QueueKind::Quorum => QUORUM,
        QueueKind::Stream => STREAM,
    }
}

pub(crate) fn invalid(key: &str, title: &str, reason: &str) -> BrokerError {
    precondition(format!("invalid arg '{key}' for {title}: {reason}"))
}

/// Checks the arguments of a new queue.
pub(crate) fn validate(
    vhost: &str,
    name: &str,
    kind: QueueKind,
    arguments: &FieldTable,
    level: ClusterLevel,
) -> Result<(), BrokerError> {
    let title = queue_title(vhost, name);
    if let Some(value) = lookup(arguments, TYPE) {
        expect_text(value).map_err(|reason| invalid(TYPE, &title, &reason))?;
    }
    let known = |(key, ..): &&KnownArgument| level >= crate::legacy::argument_level(key);
    for (key, kinds, rule) in TABLE.iter().filter(known) {
        if kinds & bit(kind) != 0
            && let Some(value) = lookup(arguments, key)
        {
            check((key, *rule), value, arguments, level)
                .map_err(|reason| invalid(key, &title, &reason))?;
        }
    }
    for (key, kinds, _) in BY_NAME.iter().filter(known) {
        if kinds & bit(kind) == 0 && lookup(arguments, key).is_some() {
            return Err(invalid_for_type(key, &title, kind));
        }
    }
    Ok(())
}

fn invalid_for_type(key: &str, title: &str, kind: QueueKind) -> BrokerError {
    let module = kind.module();
    precondition(format!(
        "invalid arg '{key}' for {title} of queue type {module}"
    ))
}

/// Removes the arguments for delivery limits and message keys that [`validate`] refuses, and returns its error for each.
pub(crate) fn remove_unusable_limits(
    title: &str,
    kind: QueueKind,
    arguments: &mut FieldTable,
) -> Vec<BrokerError> {
    let mut errors = Vec::new();
    // The table lists each rate before its burst, so a burst is removed with the rate that it needs.
    for (key, kinds, rule) in TABLE {
        let (ArgumentRule::Limit(_), Some(value)) = (rule, lookup(arguments, key)) else {
            continue;
        };
        if kinds & bit(kind) == 0 {
            errors.push(invalid_for_type(key, title, kind));
        } else if let Err(reason) = check((key, *rule), value, arguments, ClusterLevel::NEWEST) {
            errors.push(invalid(key, title, &reason));
        } else {
            continue;
        }
        let mut rest = arguments.inner().clone();
        rest.retain(|name, _| name.as_str() != *key);
        *arguments = rest.into();
    }
    errors
}

/// The error for an unknown queue type.
pub(crate) fn unsupported_type(
    vhost: &str,
    name: &str,
    arguments: &FieldTable,
    type_name: &str,
) -> BrokerError {
    let declared_type = lookup(arguments, TYPE).filter(|value| text(value).is_none());
    let reason = declared_type.map_or_else(
        || format!("\"unsupported queue type '{type_name}'\""),
        unacceptable,
    );
    invalid(TYPE, &queue_title(vhost, name), &reason)
}

fn check(
    (key, rule): (&str, ArgumentRule),
    value: &AMQPValue,
    arguments: &FieldTable,
    level: ClusterLevel,
) -> Result<(), String> {
    match rule {
        ArgumentRule::Any => Ok(()),
        ArgumentRule::Text => expect_text(value).map(|_| ()),
        ArgumentRule::Bool if matches!(value, AMQPValue::Boolean(_)) => Ok(()),
        ArgumentRule::Bool => Err(unacceptable(value)),
        ArgumentRule::AtLeast0 => range(value, 0, u64::MAX, "value_too_large"),
        ArgumentRule::AtLeast1 => range(value, 1, u64::MAX, "value_too_large"),
        ArgumentRule::AtMost(max) => range(value, 0, max, "value_too_large"),
        ArgumentRule::Between1(max) => range(value, 1, max, "value_too_large"),
        ArgumentRule::Priority => range(value, 0, 255, "max_value_exceeded"),
        ArgumentRule::Version => match integer_of(value)? {
            1 | 2 => Ok(()),
            other => Err(format!("\"unsupported queue version '{other}'\"")),
        },
        ArgumentRule::Visibility => visibility(value).map(|_| ()),
        ArgumentRule::Between(min, max) => between(value, min, max).map(|_| ()),
        ArgumentRule::Rewind => {
            let rewind = between(value, 0, RETENTION_MS_MAX)?;
            let retention = lookup(arguments, "x-retention").and_then(integer);
            let longer = retention.is_some_and(|kept| i128::from(kept) < i128::from(rewind));
            match longer {
                true => Err("\"longer than x-retention\"".to_owned()),
                false => Ok(()),
            }
        }
        ArgumentRule::Groups if *value == AMQPValue::Boolean(true) => {
            let others = ["x-max-priority", "x-rewind"].into_iter();
            let mut others = others.filter(|other| lookup(arguments, other).is_some());
            let parts =
                QueueRecord::requested_parts(arguments) > 1 && !level.has(Feature::GroupsSpread);
            let other = others.next().or(parts.then_some("x-parts"));
            other.map_or(Ok(()), |other| {
                Err(format!("\"not together with {other}\""))
            })
        }
        ArgumentRule::Fair if *value == AMQPValue::Boolean(true) => check_fair_queuing(arguments),
        ArgumentRule::Groups | ArgumentRule::Fair => {
            check((key, ArgumentRule::Bool), value, arguments, level)
        }
        ArgumentRule::Limit(LimitValue::Count | LimitValue::Rate)
            if QueueRecord::requested_parts(arguments) > 1
                && !(key.ends_with("-per-group") && QueueRecord::requests_groups(arguments)) =>
        {
            Err("\"not together with x-parts\"".to_owned())
        }
        ArgumentRule::Limit(kind) => kind
            .check(key, value, arguments)
            .map_err(|allowed| format!("\"{allowed}\"")),
        ArgumentRule::DeadLetterKey => {
            expect_text(value)?;
            let paired = lookup(arguments, "x-dead-letter-exchange").is_some();
            paired
                .then_some(())
                .ok_or_else(|| "routing_key_but_no_dlx_defined".to_owned())
        }
        ArgumentRule::MaxAge => max_age(value).map(|_| ()),
        ArgumentRule::Word(words, reason) => {
            let known = words.contains(&expect_text(value)?);
            known.then_some(()).ok_or_else(|| reason.to_owned())
        }
    }
}

pub(crate) fn unacceptable(value: &AMQPValue) -> String {
    format!("{{unacceptable_type,{}}}", type_name(value))
}

fn expect_text(value: &AMQPValue) -> Result<&[u8], String> {
    text(value).ok_or_else(|| unacceptable(value))
}

pub(crate) fn integer_of(value: &AMQPValue) -> Result<i64, String> {
    integer(value).ok_or_else(|| format!("\"expected integer, got {}\"", type_name(value)))
}

pub(crate) fn range(value: &AMQPValue, min: u64, max: u64, above: &str) -> Result<(), String> {
    let signed = integer_of(value)?;
    let number = u64::try_from(signed).map_err(|_| format!("{{value_negative,{signed}}}"))?;
    if number < min {
        return Err(format!("{{value_zero,{number}}}"));
    }
    if number > max {
        return Err(format!("{{{above},{number}}}"));
    }
    Ok(())
}

pub(crate) fn visibility(value: &AMQPValue) -> Result<Millis, String> {
    between(value, VISIBILITY_TIMEOUT_MS_MIN, VISIBILITY_TIMEOUT_MS_MAX).map(Millis)
}

fn between(value: &AMQPValue, min: u64, max: u64) -> Result<u64, String> {
    let signed = integer_of(value)?;
    let number = u64::try_from(signed).map_err(|_| format!("{{value_negative,{signed}}}"))?;
    if number < min {
        return Err(format!("{{value_too_small,{number}}}"));
    }
    if number > max {
        return Err(format!("{{value_too_large,{number}}}"));
    }
    Ok(number)
}

/// Parses a duration such as `7D`.
pub(crate) fn max_age(value: &AMQPValue) -> Result<Millis, String> {
    let span = std::str::from_utf8(expect_text(value)?).ok();
    let span = span
        .and_then(max_age_s)
        .and_then(|seconds| seconds.checked_mul(1_000));
    span.map(Millis).ok_or_else(|| "invalid_max_age".to_owned())
}

/// Returns whether a queue argument has an effect only in Leveret, and none in RabbitMQ or its plugins.
#[must_use]
pub fn is_extension_argument(name: &str) -> bool {
    let is_later = crate::legacy::argument_level(name) > ClusterLevel::FIRST;
    (is_later && name != PLUGIN_SWITCH && is_known(name))
        || ["x-visibility-timeout", "x-strict-lease", "x-parts"].contains(&name)
}

/// The final checks that RabbitMQ makes when a stream is declared.
pub(crate) fn check_stream(arguments: &FieldTable) -> Result<(), BrokerError> {
    let value = |key| lookup(arguments, key).and_then(integer);
    let key = "x-stream-max-segment-size-bytes";
    if value(key).is_some_and(|bytes| bytes > SEGMENT_BYTES_MAX) {
        return Err(precondition(format!("Exceeded max value for {key}")));
    }
    let key = "x-stream-filter-size-bytes";
    if value(key).is_some_and(|bytes| !(16..=255).contains(&bytes)) {
        return Err(precondition(format!("Invalid value for {key}")));
    }
    Ok(())
}

/// Checks that a redeclaration's arguments are equivalent to the queue's. Unknown arguments are ignored.
pub(crate) fn check_equivalent(
    queue: &QueueRecord,
    arguments: &FieldTable,
    level: ClusterLevel,
) -> Result<(), BrokerError> {
    let first = match queue.kind {
        QueueKind::Quorum => QUORUM_COMPARED_FIRST,
        QueueKind::Classic | QueueKind::Stream => &[],
    };
    let known = |(key, kinds, _): &&KnownArgument| {
        level >= crate::legacy::argument_level(key) && kinds & bit(queue.kind) != 0
    };
    // RabbitMQ does not compare the arguments of plugins.
    let known = TABLE
        .iter()
        .filter(known)
        .filter(|(key, ..)| *key != PLUGIN_SWITCH);
    // An import omits an unusable limit, which the queue's clients go on declaring.
    let was_omitted = |&&(key, _, rule): &&KnownArgument| {
        let is_unusable = |value| {
            matches!(rule, ArgumentRule::Limit(_))
                && check((key, rule), value, arguments, level).is_err()
        };
        level.has(Feature::UnusableLimitsAreNotCompared)
            && lookup(&queue.arguments, key).is_none()
            && lookup(arguments, key).is_some_and(is_unusable)
    };
    let keys = first
        .iter()
        .chain(known.filter(|row| !was_omitted(row)).map(|(key, ..)| key));
    for key in keys {
        let current = lookup(&queue.arguments, key);
        equivalent_value(key, &queue.title(), lookup(arguments, key), current)?;
    }
    Ok(())
}

/// The arguments that must match when a quorum queue is redeclared as classic with relaxed checks (rabbit_queue_type_util in RabbitMQ).
const RELAXED_COMPARED: &[&str] = &[
    "x-dead-letter-exchange",
    "x-dead-letter-routing-key",
    "x-expires",
    "x-max-length",
    "x-max-length-bytes",
    "x-single-active-consumer",
    "x-message-ttl",
];

/// Checks that a classic declaration is equivalent to this queue of another type, under relaxed checks.
pub(crate) fn check_relaxed_equivalent(
    queue: &QueueRecord,
    arguments: &FieldTable,
) -> Result<(), BrokerError> {
    for key in RELAXED_COMPARED {
        let current = lookup(&queue.arguments, key);
        equivalent_value(key, &queue.title(), lookup(arguments, key), current)?;
    }
    Ok(())
}

/// Checks that two optional values of an argument are equivalent.
pub(crate) fn equivalent_value(
    key: &str,
    title: &str,
    received: Option<&AMQPValue>,
    current: Option<&AMQPValue>,
) -> Result<(), BrokerError> {
    if received.map(view) == current.map(view) {
        return Ok(());
    }
    let (received, current) = match (received, current) {
        (Some(received), Some(current)) => (quoted(received), quoted(current)),
        (received, current) => (described(received), described(current)),
    };
    Err(inequivalent(key, title, &received, &current))
}

/// Formats a value for an error text. A void value is shown like a missing one.
fn quoted(value: &AMQPValue) -> String {
    match value {
        AMQPValue::Void => "none".to_owned(),
        value => format!("'{}'", format_value(value)),
    }
}

fn described(value: Option<&AMQPValue>) -> String {
    value.map_or_else(
        || "none".to_owned(),
        |value| {
            format!(
                "the value '{}' of type '{}'",
                format_value(value),
                type_name(value)
            )
        },
    )
}

/// The error for an inequivalent redeclaration.
pub(crate) fn inequivalent(key: &str, title: &str, received: &str, current: &str) -> BrokerError {
    precondition(format!(
        "inequivalent arg '{key}' for {title}: received {received} but current is {current}"
    ))
}
