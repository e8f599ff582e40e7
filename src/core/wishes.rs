//! What a message's properties ask of the broker besides its delivery: when it is due, what it is known by, and its group.
//!
//! `x-delay` (ms) and `x-deliver-at` hold a message back, whatever exchange it goes to. A delay that was kept is turned
//! negative in the message, as RabbitMQ's plugin does, so that a consumer may publish its headers again; it shows what became of
//! one that was too long.
//! Not here: what a queue does about it.

use std::borrow::Cow;

use bytes::Bytes;
use sha2::{Digest as _, Sha256};

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::Millis;
use leveret_base::limits::DELAY_MS_MAX;
use leveret_queue::batch::PublishOptions;
use leveret_queue::set::{First, Key};

use super::routes::Route;

/// Headers by which a message is ordered in its group, and known when it comes again.
pub mod fifo {
    /// Its message group.
    pub const GROUP: &str = "x-group-id";
    /// What it is known by.
    pub const DEDUPLICATION: &str = "x-deduplication-id";
    /// Within what it is known: `messageGroup`, or its queue.
    pub const SCOPE: &str = "x-deduplication-scope";
    /// Its place in the order, as SQS and SNS tell it.
    pub const SEQUENCE: &str = "x-sequence-number";
}

/// Longest `x-delay` at an exchange of type x-delayed-message, ms (RabbitMQ's bound); elsewhere it is [`DELAY_MS_MAX`].
const PLUGIN_DELAY_MS_MAX: u64 = u32::MAX as u64;

/// What a publish asks for, and its properties as they are stored.
#[inline]
pub(super) fn wishes<'a>(
    properties: &'a RawProperties,
    ttl: Option<Millis>,
    route: &Route,
    now: impl Fn() -> Millis,
) -> (PublishOptions, Cow<'a, RawProperties>) {
    let mut stored = Cow::Borrowed(properties);
    let mut delay = None;
    let mut headers = properties.iter_headers();
    if headers.any(|(name, _)| name.starts_with(b"x-del")) {
        let longest = match route.delays {
            true => PLUGIN_DELAY_MS_MAX,
            false => DELAY_MS_MAX,
        };
        let asked = properties.header(b"x-delay");
        delay = asked.as_ref().and_then(|delay| delay_of(delay, longest));
        if let Some(kept) = delay {
            let kept = AMQPValue::LongLongInt(i64::try_from(kept.0).map_or(i64::MIN, |ms| -ms));
            stored = Cow::Owned(properties.with_headers_set(&[("x-delay", kept)]));
        }
        let due = properties.header(b"x-deliver-at");
        if let Some(wait) = due.as_ref().and_then(|due| wait_for(due, now())) {
            delay = delay.max(Some(wait));
        }
    }
    let options = PublishOptions {
        ttl,
        priority: properties.priority(),
        delay,
        key: route.once.then(|| key(properties, route.groups)).flatten(),
        group: if route.groups { group(properties) } else { 0 },
    };
    (options, stored)
}

/// What `x-delay` says, at most `longest`: a number of any width, or an integer in a string. Nothing for none, zero, or less.
#[allow(clippy::cast_possible_truncation)]
fn delay_of(value: &AMQPValue, longest: u64) -> Option<Millis> {
    let ms = match value {
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok()?.parse().ok()?,
        // Clients whose language has one kind of number send these; what is behind the dot is no millisecond.
        AMQPValue::Double(ms) => *ms as i128,
        AMQPValue::Float(ms) => *ms as i128,
        value => i128::from(as_int(value)?),
    };
    let ms = u64::try_from(ms.min(longest.into())).ok()?;
    (ms > 0).then_some(Millis(ms))
}

/// How long it is until a moment: a timestamp, or a number of seconds or milliseconds since 1970. At most 15 days.
fn wait_for(due: &AMQPValue, now: Millis) -> Option<Millis> {
    let due = match due {
        AMQPValue::Timestamp(seconds) => seconds.saturating_mul(1000),
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok()?.parse().ok()?,
        value => u64::try_from(as_int(value)?).ok()?,
    };
    let wait = Millis::named(due)
        .0
        .checked_sub(now.0)
        .filter(|wait| *wait > 0)?;
    Some(Millis(wait.min(DELAY_MS_MAX)))
}

/// What a publish is known by: its publisher and its number there, the id it has for this, or its message id; and with `told` what
/// who repeats it is told. What died comes back from a dead-letter queue, and is no repeat.
fn key(properties: &RawProperties, told: bool) -> Option<Key> {
    if properties.header(b"x-death").is_some() {
        return None;
    }
    let publisher = properties.header(b"x-publisher-id");
    let number = properties.header(b"x-publisher-sequence");
    if let (Some(AMQPValue::LongString(id)), Some(number)) = (publisher, number) {
        return Some(Key {
            name: digest(b"publisher", id.as_bytes()),
            number: u64::try_from(as_int(&number)?).ok()?,
            first: None,
        });
    }
    if let Some(AMQPValue::LongString(id)) = properties.header(fifo::DEDUPLICATION.as_bytes()) {
        let mut name = id.as_bytes().to_vec();
        let scope = properties.header(fifo::SCOPE.as_bytes());
        if scope == Some(AMQPValue::LongString("messageGroup".into())) {
            // Two bytes that no id has.
            name.extend([0, 0xff]);
            name.extend(group_id(properties));
        }
        return Some(Key {
            name: digest(b"deduplication", &name),
            number: 0,
            first: told.then(|| first(properties)).flatten(),
        });
    }
    let id: Bytes = properties.message_id().filter(|id| !id.is_empty())?;
    Some(Key {
        name: digest(b"message", &id),
        number: 0,
        first: None,
    })
}

/// The key of a message's group: a digest of the header `x-group-id`, 0 without one.
pub(super) fn group(properties: &RawProperties) -> u32 {
    let id = group_id(properties);
    match id.is_empty() {
        true => 0,
        false => crc32fast::hash(&id).max(1),
    }
}

fn group_id(properties: &RawProperties) -> Vec<u8> {
    match properties.header(fifo::GROUP.as_bytes()) {
        Some(AMQPValue::LongString(id)) => id.as_bytes().to_vec(),
        Some(id) => as_int(&id).map_or_else(Vec::new, |id| id.to_string().into_bytes()),
        None => Vec::new(),
    }
}

/// How a message is called, if its id is a UUID and it has a sequence number.
fn first(properties: &RawProperties) -> Option<First> {
    let id = properties.message_id()?;
    let id = std::str::from_utf8(&id).ok()?.replace('-', "");
    let number = properties.header(fifo::SEQUENCE.as_bytes())?;
    let AMQPValue::LongString(number) = number else {
        return None;
    };
    Some(First {
        id: u128::from_str_radix(&id, 16)
            .ok()
            .filter(|_| id.len() == 32)?,
        number: std::str::from_utf8(number.as_bytes()).ok()?.parse().ok()?,
    })
}

fn digest(kind: &[u8], name: &[u8]) -> u128 {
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

    fn asked(headers: &[(&str, AMQPValue)]) -> (PublishOptions, RawProperties) {
        asked_at(false, headers)
    }

    /// At an exchange of type x-delayed-message, or another.
    fn asked_at(delays: bool, headers: &[(&str, AMQPValue)]) -> (PublishOptions, RawProperties) {
        let properties = Properties {
            message_id: Some(Bytes::from_static(b"m1")),
            ..Properties::default()
        };
        let properties = properties.encode().with_headers_set(headers);
        let now = || Millis(1_700_000_000_000);
        let route = Route {
            once: true,
            delays,
            ..Route::default()
        };
        let (options, stored) = wishes(&properties, None, &route, now);
        (options, stored.into_owned())
    }

    #[test]
    fn a_delay_is_a_number_or_the_text_of_an_integer() {
        for (value, want) in [
            (AMQPValue::LongInt(1500), Some(1500)),
            (AMQPValue::Double(1500.9), Some(1500)),
            (AMQPValue::Float(250.0), Some(250)),
            (text("1500"), Some(1500)),
            (AMQPValue::LongLongInt(1 << 40), Some(9000)),
            (AMQPValue::Double(1e300), Some(9000)),
            (AMQPValue::Double(f64::NAN), None),
            (AMQPValue::Double(-5.0), None),
            (AMQPValue::LongInt(0), None),
            (text("soon"), None),
            (AMQPValue::Void, None),
        ] {
            assert_eq!(delay_of(&value, 9000), want.map(Millis), "{value:?}");
        }
    }

    #[test]
    fn a_delay_that_was_kept_is_not_asked_for_again() {
        let (options, stored) = asked(&[("x-delay", AMQPValue::LongInt(70))]);
        assert_eq!(options.delay, Some(Millis(70)));
        let kept = stored.header(b"x-delay");
        assert_eq!(kept, Some(AMQPValue::LongLongInt(-70)));
        let again = wishes(&stored, None, &Route::default(), || Millis(0));
        assert_eq!(again.0.delay, None);
    }

    #[test]
    fn a_delay_that_is_too_long_is_cut_where_the_exchange_says() {
        let delay = [("x-delay", AMQPValue::LongLongInt(1 << 40))];
        for (delays, longest) in [(false, 15 * 24 * 3_600_000), (true, (1 << 32) - 1)] {
            let (options, stored) = asked_at(delays, &delay);
            assert_eq!(options.delay, Some(Millis(longest)));
            let kept = stored.header(b"x-delay");
            assert_eq!(kept, Some(AMQPValue::LongLongInt(-(longest as i64))));
        }
    }

    #[test]
    fn a_moment_is_in_seconds_or_milliseconds_and_the_past_is_now() {
        for (due, want) in [
            (AMQPValue::Timestamp(1_700_000_060), Some(60_000)),
            (AMQPValue::LongLongInt(1_700_000_060), Some(60_000)),
            (AMQPValue::LongLongInt(1_700_000_000_250), Some(250)),
            (text("1700000000250"), Some(250)),
            (AMQPValue::Timestamp(1_600_000_000), None),
            (AMQPValue::Timestamp(1_900_000_000), Some(DELAY_MS_MAX)),
            (text("tomorrow"), None),
        ] {
            let (options, _) = asked(&[("x-deliver-at", due.clone())]);
            assert_eq!(options.delay, want.map(Millis), "{due:?}");
        }
    }

    #[test]
    fn an_id_for_this_is_known_in_its_group_or_in_the_whole_queue() {
        let named = |group, scope| {
            let headers = [
                ("x-deduplication-id", text("d")),
                ("x-deduplication-scope", text(scope)),
                ("x-group-id", text(group)),
            ];
            asked(&headers).0.key.unwrap().name
        };
        assert_eq!(named("a", "queue"), named("b", "queue"));
        assert_ne!(named("a", "messageGroup"), named("b", "messageGroup"));
        assert_ne!(named("a", "queue"), asked(&[]).0.key.unwrap().name);
    }

    #[test]
    fn who_repeats_is_told_an_id_and_a_number() {
        let number = [("x-sequence-number", text("00000000000000000017"))];
        let called = |id: &'static str| {
            let properties = Properties {
                message_id: Some(Bytes::from_static(id.as_bytes())),
                ..Properties::default()
            };
            first(&properties.encode().with_headers_set(&number))
        };
        let uuid = called("00000000-0000-4000-8000-0000000000ff").unwrap();
        assert_eq!((uuid.id, uuid.number), (0x4000_8000_0000_0000_00ff, 17));
        assert_eq!((called("m1"), called("ff")), (None, None));
    }

    #[test]
    fn a_dead_letter_that_comes_back_is_no_repeat() {
        let deaths = AMQPValue::FieldArray(Vec::new().into());
        assert_eq!(asked(&[("x-death", deaths)]).0.key, None);
    }

    #[test]
    fn a_group_is_known_by_its_name_whatever_its_type() {
        let route = Route {
            groups: true,
            ..Route::default()
        };
        let group = |id| {
            let properties = Properties::default().encode();
            let properties = properties.with_headers_set(&[("x-group-id", id)]);
            wishes(&properties, None, &route, || Millis(0)).0.group
        };
        assert_eq!(group(text("7")), group(AMQPValue::LongInt(7)));
        assert_ne!(group(text("7")), group(text("8")));
        assert_eq!((group(text("")), group(AMQPValue::Void)), (0, 0));
        assert_eq!(
            asked(&[("x-group-id", text("7"))]).0.group,
            0,
            "nobody needs it"
        );
    }

    #[test]
    fn a_publish_is_known_by_its_id_or_by_its_publisher_and_number() {
        let number = |number| {
            let publisher = ("x-publisher-id", text("m1"));
            asked(&[
                publisher,
                ("x-publisher-sequence", AMQPValue::LongInt(number)),
            ])
        };
        let by_id = asked(&[]).0.key.unwrap();
        let first = number(1).0.key.unwrap();
        let second = number(2).0.key.unwrap();
        assert_eq!((by_id.number, first.number, second.number), (0, 1, 2));
        assert_eq!(first.name, second.name);
        assert_ne!(first.name, by_id.name);
    }
}
