//! Publish options taken from a message's properties: delay, deduplication key and message group.
//!
//! `x-delay` (ms) and `x-deliver-at` delay a message on any exchange. As in RabbitMQ's plugin, an applied `x-delay` is stored negated, so
//! that a consumer can republish the headers without a second delay. The queue's state machine acts on these options.

use std::borrow::Cow;
use std::num::IntErrorKind;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::limits::MESSAGE_DELAY_MS_MAX;
use leveret_base::{BrokerError, ErrorCode, Millis, Timestamp};
use leveret_client::SourceSequence;
use leveret_client::admission::read_stored;
use leveret_queue::batch::PublishOptions;
use leveret_queue::set::{DeduplicationKey, OriginalPublish, PublishIdentity};
use leveret_topology::GroupUsage;

use crate::publish::routes::Route;

/// The headers for message groups (FIFO and fair queuing) and deduplication.
pub mod fifo {
    pub use leveret_amqp::headers::GROUP;

    /// If true, the message is scheduled fairly even in a queue without fair queuing. SQS and SNS set it along with [`GROUP`].
    pub const FAIR: &str = "x-fair-queuing";
    /// The deduplication ID.
    pub const DEDUPLICATION: &str = "x-deduplication-id";
    /// The scope of the deduplication ID: `messageGroup`, or otherwise the whole queue.
    pub const SCOPE: &str = "x-deduplication-scope";
    /// The sequence number that SQS and SNS report.
    pub const SEQUENCE: &str = "x-sequence-number";
}

/// Returns whether a message's headers delay it.
///
/// # Errors
/// 406 if the delay is longer than [`MESSAGE_DELAY_MS_MAX`].
#[inline]
pub(super) fn check_delay(
    properties: &RawProperties,
    now: impl Fn() -> Timestamp,
) -> Result<bool, BrokerError> {
    let mut headers = properties.iter_headers();
    if !headers.any(|(name, _)| name.starts_with(b"x-del")) {
        return Ok(false);
    }
    let (after, until) = requested_delays(properties, now);
    for (header, delay) in [("x-delay", after), ("x-deliver-at", until)] {
        if delay.is_some_and(|delay| delay.0 > MESSAGE_DELAY_MS_MAX) {
            let text = format!(
                "invalid {header}: the delay is longer than the maximum of {MESSAGE_DELAY_MS_MAX} ms (ten years)"
            );
            return Err(BrokerError::new(ErrorCode::PreconditionFailed, text));
        }
    }
    Ok(after.or(until).is_some())
}

/// Returns the delays that `x-delay` and `x-deliver-at` request. The longer one applies.
fn requested_delays(
    properties: &RawProperties,
    now: impl Fn() -> Timestamp,
) -> (Option<Millis>, Option<Millis>) {
    let (delay, due) = (
        properties.header(b"x-delay"),
        properties.header(b"x-deliver-at"),
    );
    (
        delay.and_then(|delay| parse_delay(&delay)),
        due.and_then(|due| delay_until(&due, now())),
    )
}

/// Returns the delay with which a client reschedules a message, which may be 0.
///
/// # Errors
/// 406 unless `x-delay` or `x-deliver-at` is valid.
pub(crate) fn new_delay(properties: &RawProperties, now: Timestamp) -> Result<Millis, BrokerError> {
    check_delay(properties, || now)?;
    let (after, until) = requested_delays(properties, || now);
    let is_valid = |name: &str| {
        properties.header(name.as_bytes()).is_some_and(|value| {
            matches!(value, AMQPValue::Timestamp(_)) || parse_unsigned(&value).is_some()
        })
    };
    let text = || {
        format!("rescheduling needs x-deliver-at, or x-delay from 0 to {MESSAGE_DELAY_MS_MAX} ms")
    };
    after
        .max(until)
        .or_else(|| (is_valid("x-delay") || is_valid("x-deliver-at")).then_some(Millis(0)))
        .ok_or_else(|| BrokerError::new(ErrorCode::PreconditionFailed, text()))
}

/// Returns the options of a publish, and the properties to store.
#[inline]
pub(crate) fn publish_options<'a>(
    properties: &'a RawProperties,
    ttl: Option<Millis>,
    route: &Route,
    now: impl Fn() -> Timestamp,
) -> (PublishOptions, Cow<'a, RawProperties>) {
    let mut stored = Cow::Borrowed(properties);
    let mut delay = None;
    let mut headers = properties.iter_headers();
    let (mut group, mut fair) = (0, false);
    if headers.any(|(name, _)| name.starts_with(b"x-del") || name == fifo::GROUP.as_bytes()) {
        (group, fair) = message_group(properties, route.groups);
        let (after, until) = requested_delays(properties, now);
        if let Some(applied) = after {
            let applied =
                AMQPValue::LongLongInt(i64::try_from(applied.0).map_or(i64::MIN, |ms| -ms));
            stored = Cow::Owned(properties.with_headers_set(&[("x-delay", applied)]));
        }
        delay = after.max(until);
    }
    let options = PublishOptions {
        ttl,
        priority: properties.priority(),
        delay,
        identity: PublishIdentity {
            key: route
                .deduplicates
                .then(|| deduplication_key(properties, route.groups.ordered))
                .flatten(),
            ..PublishIdentity::default()
        },
        group,
        fair,
    };
    (options, stored)
}

/// Returns the options with which a message enters its queues after it has waited in a delayed exchange. Its TTL starts now.
pub(crate) fn options_after_delay(
    properties: &RawProperties,
    deduplicates: bool,
    groups: GroupUsage,
) -> PublishOptions {
    let (group, fair) = message_group(properties, groups);
    let ttl_ms = read_stored(properties).ok().and_then(|read| read.ttl_ms);
    PublishOptions {
        ttl: ttl_ms.map(Millis),
        priority: properties.priority(),
        delay: None,
        identity: PublishIdentity {
            key: deduplicates
                .then(|| deduplication_key(properties, false))
                .flatten()
                .map(without_order),
            ..PublishIdentity::default()
        },
        group,
        fair,
    }
}

/// Turns a publisher's sequence number into an ID. Delays reorder messages, and a queue would drop each one with a lower number.
fn without_order(key: DeduplicationKey) -> DeduplicationKey {
    if key.number == 0 {
        return key;
    }
    let name = [&key.name.to_le_bytes()[..], &key.number.to_le_bytes()].concat();
    DeduplicationKey {
        name: digest(b"delayed", &name),
        number: 0,
        ..key
    }
}

/// Parses `x-delay`, which is a number of any width or an integer in a string. Returns `None` unless it is positive.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
fn parse_delay(value: &AMQPValue) -> Option<Millis> {
    let ms = match value {
        // Clients in languages with a single number type send floats. Fractions of a millisecond are dropped.
        AMQPValue::Double(ms) => *ms as u64,
        AMQPValue::Float(ms) => *ms as u64,
        value => parse_unsigned(value)?,
    };
    (ms > 0).then_some(Millis(ms))
}

/// Parses an integer, or an integer in a string. Returns `None` if it is negative, and saturates if it is too large.
fn parse_unsigned(value: &AMQPValue) -> Option<u64> {
    let AMQPValue::LongString(text) = value else {
        return u64::try_from(as_int(value)?).ok();
    };
    match std::str::from_utf8(text.as_bytes()).ok()?.parse::<u64>() {
        Ok(number) => Some(number),
        Err(error) => (*error.kind() == IntErrorKind::PosOverflow).then_some(u64::MAX),
    }
}

/// Returns the time until `due`, which is a timestamp, or a number of seconds or milliseconds since the Unix epoch.
fn delay_until(due: &AMQPValue, now: Timestamp) -> Option<Millis> {
    let due = match due {
        AMQPValue::Timestamp(seconds) => seconds.saturating_mul(1000),
        value => parse_unsigned(value)?,
    };
    Some(Timestamp::from_unix(due).since(now)).filter(|wait| wait.0 > 0)
}

/// Returns the deduplication key of a publish: its publisher ID and sequence number, otherwise its deduplication ID, otherwise its message
/// ID. With `report_original`, the key includes the identity to report to the publisher of a duplicate.
///
/// Dead-lettered messages have no key, so that they can be redriven.
fn deduplication_key(
    properties: &RawProperties,
    report_original: bool,
) -> Option<DeduplicationKey> {
    if properties.header(b"x-death").is_some() {
        return None;
    }
    let publisher = properties.header(b"x-publisher-id");
    let number = properties.header(b"x-publisher-sequence");
    if let (Some(AMQPValue::LongString(id)), Some(number)) = (publisher, number) {
        return Some(DeduplicationKey {
            name: digest(b"publisher", id.as_bytes()),
            number: u64::try_from(as_int(&number)?).ok()?,
            first: None,
        });
    }
    if let Some(AMQPValue::LongString(id)) = properties.header(fifo::DEDUPLICATION.as_bytes()) {
        let mut name = id.as_bytes().to_vec();
        let scope = properties.header(fifo::SCOPE.as_bytes());
        if scope == Some(AMQPValue::LongString("messageGroup".into())) {
            // A separator that no valid ID contains.
            name.extend([0, 0xff]);
            name.extend_from_slice(&group_id(properties));
        }
        return Some(DeduplicationKey {
            name: digest(b"deduplication", &name),
            number: 0,
            first: report_original
                .then(|| original_identity(properties))
                .flatten(),
        });
    }
    let id: Bytes = properties.message_id().filter(|id| !id.is_empty())?;
    Some(DeduplicationKey {
        name: digest(b"message", &id),
        number: 0,
        first: None,
    })
}

/// Returns the identity of a message that a link forwards. A publisher's sequence number is left out, because a link that reconnects can
/// change the order of messages.
pub(super) fn link_identity(
    key: Option<DeduplicationKey>,
    sequence: Option<SourceSequence>,
) -> PublishIdentity {
    let key = key.filter(|key| key.number == 0);
    PublishIdentity {
        key,
        sequence,
        ..PublishIdentity::default()
    }
}

/// Returns the number that selects the partition of a message with an identity. Consecutive messages of a link share one.
#[inline]
pub(crate) fn partition_selector(identity: &PublishIdentity) -> Option<u64> {
    let of_sequence = |sequence: SourceSequence| match identity.forwarding {
        Some(_) => sequence.number,
        None => (sequence.number >> 6).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32,
    };
    let of_key = identity.key.map(|key| key.name as u64);
    of_key
        .or(identity.cached.map(|key| key.name as u64))
        .or_else(|| identity.sequence.map(of_sequence))
}

/// Returns the key of a message's group, or 0 if no target queue uses it, and whether the message requests fair queuing.
pub(crate) fn message_group(properties: &RawProperties, usage: GroupUsage) -> (u32, bool) {
    let requested = usage.fair_on_request
        && properties.header(fifo::FAIR.as_bytes()) == Some(AMQPValue::Boolean(true));
    match usage.ordered || usage.stored || requested {
        true => (group_key(properties), requested),
        false => (0, false),
    }
}

/// Returns the key of a message's group: a hash of the `x-group-id` header, or 0 without one.
fn group_key(properties: &RawProperties) -> u32 {
    let id = group_id(properties);
    match id.is_empty() {
        true => 0,
        false => crc32fast::hash(&id).max(1),
    }
}

fn group_id(properties: &RawProperties) -> Cow<'_, [u8]> {
    let header = properties
        .iter_headers()
        .find(|(name, _)| *name == fifo::GROUP.as_bytes());
    let id = header.and_then(|(_, id)| match id.tag {
        b'S' | b'x' => Some(id.bytes.into()),
        _ => Some(as_int(&id.decode()?)?.to_string().into_bytes().into()),
    });
    id.unwrap_or_default()
}

/// Returns the message's ID and sequence number, if it has both and the ID is a UUID.
fn original_identity(properties: &RawProperties) -> Option<OriginalPublish> {
    let id = properties.message_id()?;
    let id = std::str::from_utf8(&id).ok()?.replace('-', "");
    let number = properties.header(fifo::SEQUENCE.as_bytes())?;
    let AMQPValue::LongString(number) = number else {
        return None;
    };
    Some(OriginalPublish {
        id: u128::from_str_radix(&id, 16)
            .ok()
            .filter(|_| id.len() == 32)?,
        number: std::str::from_utf8(number.as_bytes()).ok()?.parse().ok()?,
    })
}

pub(super) fn digest(kind: &[u8], name: &[u8]) -> u128 {
    let digest = Sha256::new().chain_update(kind).chain_update([0]);
    let digest = digest.chain_update(name).finalize();
    digest
        .first_chunk()
        .map_or(0, |first| u128::from_le_bytes(*first))
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::Properties;

    fn text(text: &str) -> AMQPValue {
        AMQPValue::LongString(text.into())
    }

    fn options_for(headers: &[(&str, AMQPValue)]) -> (PublishOptions, RawProperties) {
        let properties = Properties {
            message_id: Some(Bytes::from_static(b"m1")),
            ..Properties::default()
        };
        let properties = properties.encode().with_headers_set(headers);
        let now = || Timestamp(1_700_000_000_000);
        let route = Route {
            deduplicates: true,
            ..Route::default()
        };
        let (options, stored) = publish_options(&properties, None, &route, now);
        (options, stored.into_owned())
    }

    #[test]
    fn delay_is_a_number_or_an_integer_string() {
        for (value, expected) in [
            (AMQPValue::LongInt(1500), Some(1500)),
            (AMQPValue::Double(1500.9), Some(1500)),
            (AMQPValue::Float(250.0), Some(250)),
            (text("1500"), Some(1500)),
            (AMQPValue::LongLongInt(1 << 40), Some(1 << 40)),
            (AMQPValue::Double(1e300), Some(u64::MAX)),
            (AMQPValue::Double(f64::NAN), None),
            (AMQPValue::Double(-5.0), None),
            (AMQPValue::LongInt(0), None),
            (text("soon"), None),
            (AMQPValue::Void, None),
        ] {
            assert_eq!(parse_delay(&value), expected.map(Millis), "{value:?}");
        }
    }

    #[test]
    fn applied_delay_is_not_applied_again() {
        let (options, stored) = options_for(&[("x-delay", AMQPValue::LongInt(70))]);
        assert_eq!(options.delay, Some(Millis(70)));
        let applied = stored.header(b"x-delay");
        assert_eq!(applied, Some(AMQPValue::LongLongInt(-70)));
        let again = publish_options(&stored, None, &Route::default(), || Timestamp(0));
        assert_eq!(again.0.delay, None);
    }

    #[test]
    fn delay_of_up_to_ten_years_is_applied_and_a_longer_one_is_refused() {
        let ten_years = 3650 * 24 * 3_600_000;
        let check = |header, value| {
            let properties = Properties::default().encode();
            let properties = properties.with_headers_set(&[(header, value)]);
            check_delay(&properties, || Timestamp(1_700_000_000_000)).ok()
        };
        for (header, limit) in [
            ("x-delay", ten_years),
            ("x-deliver-at", 1_700_000_000_000 + ten_years),
        ] {
            let at_limit = AMQPValue::LongLongInt(limit);
            assert_eq!(check(header, at_limit.clone()), Some(true));
            let (options, _) = options_for(&[(header, at_limit)]);
            assert_eq!(options.delay, Some(Millis(ten_years as u64)));
            assert_eq!(check(header, AMQPValue::LongLongInt(limit + 1)), None);
            assert_eq!(check(header, text(&"9".repeat(50))), None);
            assert_eq!(check(header, AMQPValue::LongLongInt(-limit)), Some(false));
        }
    }

    #[test]
    fn deliver_at_accepts_seconds_or_milliseconds_and_ignores_earlier_times() {
        for (due, expected) in [
            (AMQPValue::Timestamp(1_700_000_060), Some(60_000)),
            (AMQPValue::LongLongInt(1_700_000_060), Some(60_000)),
            (AMQPValue::LongLongInt(1_700_000_000_250), Some(250)),
            (text("1700000000250"), Some(250)),
            (AMQPValue::Timestamp(1_600_000_000), None),
            (AMQPValue::Timestamp(1_900_000_000), Some(200_000_000_000)),
            (text("tomorrow"), None),
        ] {
            let (options, _) = options_for(&[("x-deliver-at", due.clone())]);
            assert_eq!(options.delay, expected.map(Millis), "{due:?}");
        }
    }

    #[test]
    fn deduplication_id_is_scoped_to_group_or_queue() {
        let named = |group, scope| {
            let headers = [
                ("x-deduplication-id", text("d")),
                ("x-deduplication-scope", text(scope)),
                ("x-group-id", text(group)),
            ];
            options_for(&headers).0.identity.key.unwrap().name
        };
        assert_eq!(named("a", "queue"), named("b", "queue"));
        assert_ne!(named("a", "messageGroup"), named("b", "messageGroup"));
        assert_ne!(
            named("a", "queue"),
            options_for(&[]).0.identity.key.unwrap().name
        );
    }

    #[test]
    fn original_identity_needs_a_uuid_and_a_sequence_number() {
        let number = [("x-sequence-number", text("00000000000000000017"))];
        let identity_of = |id: &'static str| {
            let properties = Properties {
                message_id: Some(Bytes::from_static(id.as_bytes())),
                ..Properties::default()
            };
            original_identity(&properties.encode().with_headers_set(&number))
        };
        let uuid = identity_of("00000000-0000-4000-8000-0000000000ff").unwrap();
        assert_eq!((uuid.id, uuid.number), (0x4000_8000_0000_0000_00ff, 17));
        assert_eq!((identity_of("m1"), identity_of("ff")), (None, None));
    }

    #[test]
    fn redriven_dead_letter_is_not_a_duplicate() {
        let deaths = AMQPValue::FieldArray(Vec::new().into());
        assert_eq!(options_for(&[("x-death", deaths)]).0.identity.key, None);
    }

    #[test]
    fn group_key_ignores_the_header_type() {
        let route = Route {
            groups: GroupUsage {
                ordered: true,
                ..GroupUsage::default()
            },
            ..Route::default()
        };
        let group = |id| {
            let properties = Properties::default().encode();
            let properties = properties.with_headers_set(&[("x-group-id", id)]);
            publish_options(&properties, None, &route, || Timestamp(0))
                .0
                .group
        };
        assert_eq!(group(text("7")), group(AMQPValue::LongInt(7)));
        assert_ne!(group(text("7")), group(text("8")));
        assert_eq!((group(text("")), group(AMQPValue::Void)), (0, 0));
        assert_eq!(
            options_for(&[("x-group-id", text("7"))]).0.group,
            0,
            "no target queue uses groups"
        );
    }

    #[test]
    fn deduplication_key_is_message_id_or_publisher_and_sequence() {
        let number = |number| {
            let publisher = ("x-publisher-id", text("m1"));
            options_for(&[
                publisher,
                ("x-publisher-sequence", AMQPValue::LongInt(number)),
            ])
        };
        let by_id = options_for(&[]).0.identity.key.unwrap();
        let first = number(1).0.identity.key.unwrap();
        let second = number(2).0.identity.key.unwrap();
        assert_eq!((by_id.number, first.number, second.number), (0, 1, 2));
        assert_eq!(first.name, second.name);
        assert_ne!(first.name, by_id.name);
    }
}
