//! The encoding of queue and consumer configurations inside a command.

use crate::set::{
    ConsumerConfig, Credit, DelayedRetry, PauseState, QueueConfig, RetainConfig, StreamRules,
    StreamStart, TimeoutAction,
};
use leveret_base::coding::{
    Bits, CodecError, Fixed, Format, Maybe, Nested, PlusOne, Reader, Stored,
};
use leveret_base::fields;
use leveret_base::{Millis, Timestamp};

/// Base version of an encoded queue configuration. A later version is written only for settings that need a higher feature level.
const VERSION: u8 = 2;
const VERSION_SECOND: u8 = 3;
const VERSION_FOURTH: u8 = 4;
const VERSION_FIFTH: u8 = 5;
const VERSION_SIXTH: u8 = 6;
const VERSION_SEVENTH: u8 = 7;

/// A queue's configuration in a command: a version, the [`BaseFields`], and the additions of each version up to that one.
pub(super) struct ConfigFormat;

struct BaseFields;

fields!(BaseFields for QueueConfig {
    dead_letters + single_active + count_every_return + auto_delete + at_least_once + active_by_priority + backs_off as Bits,
    overflow,
    message_ttl as PlusOne,
    expires as PlusOne,
    max_length as PlusOne,
    max_length_bytes as PlusOne,
    max_priority as PlusOne,
    default_priority as Fixed,
    delivery_limit as PlusOne,
    visibility,
    timeout_action,
    delayed_retry as BaseFields,
    stream as Maybe<BaseFields>,
} + { retain, deduplication, receive_limit, groups, pause, fair, limits, keys });
fields!(BaseFields for StreamRules { max_age as PlusOne, max_bytes as PlusOne });

impl Format<Option<DelayedRetry>> for BaseFields {
    fn put(retry: &Option<DelayedRetry>, out: &mut Vec<u8>) {
        let Some(retry) = retry else {
            return out.push(0);
        };
        Bits::put(&(true, retry.failed, retry.returned), out);
        (retry.min, retry.max).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Option<DelayedRetry>, CodecError> {
        let (true, failed, returned) = Bits::get(from)? else {
            return Ok(None);
        };
        let (min, max) = Stored::get(from)?;
        Ok(Some(DelayedRetry {
            failed,
            returned,
            min,
            max,
        }))
    }
}

impl Format<QueueConfig> for ConfigFormat {
    fn put(config: &QueueConfig, out: &mut Vec<u8>) {
        let version = match config {
            _ if config.limits.is_set() || config.keys.is_some() => VERSION_SEVENTH,
            _ if config.pause != PauseState::INITIAL || config.fair => VERSION_SIXTH,
            _ if config.groups => VERSION_FIFTH,
            _ if config.receive_limit.is_some() => VERSION_FOURTH,
            _ if config.retain.is_some() || config.deduplication.is_some() => VERSION_SECOND,
            _ => VERSION,
        };
        out.push(version);
        BaseFields::put(config, out);
        if version >= VERSION_SECOND {
            PlusOne::put(&config.retain.map(|retain| retain.rewind), out);
            PlusOne::put(&config.retain.and_then(|retain| retain.retention), out);
            PlusOne::put(&config.deduplication, out);
        }
        if version >= VERSION_FOURTH {
            PlusOne::put(&config.receive_limit, out);
        }
        if version >= VERSION_FIFTH {
            config.groups.put(out);
        }
        if version >= VERSION_SIXTH {
            (config.pause, config.fair).put(out);
        }
        if version >= VERSION_SEVENTH {
            Nested::put(&(config.limits, config.keys), out);
        }
    }

    fn get(from: &mut Reader<'_>) -> Result<QueueConfig, CodecError> {
        let version = from.u8()?;
        if !(VERSION..=VERSION_SEVENTH).contains(&version) {
            return Err(CodecError::UnknownVersion(version));
        }
        let mut config: QueueConfig = BaseFields::get(from)?;
        if version >= VERSION_SECOND {
            let (rewind, retention): (Option<Millis>, _) =
                (PlusOne::get(from)?, PlusOne::get(from)?);
            config.retain = rewind.map(|rewind| RetainConfig { rewind, retention });
            config.deduplication = PlusOne::get(from)?;
        }
        if version >= VERSION_FOURTH {
            config.receive_limit = PlusOne::get(from)?;
        }
        if version >= VERSION_FIFTH {
            config.groups = Stored::get(from)?;
        }
        if version >= VERSION_SIXTH {
            (config.pause, config.fair) = Stored::get(from)?;
        }
        if version >= VERSION_SEVENTH {
            (config.limits, config.keys) = Nested::get(from)?;
        }
        Ok(config)
    }
}

fields!(ConsumerConfig {
    session,
    channel as Fixed,
    no_ack + exclusive + until_sent + keep_leases + read_only + is_mover + credit as ConsumerField,
    priority as ConsumerField,
    visibility as PlusOne,
    timeout_action as ConsumerField,
    start as ConsumerField,
});

/// The fields of a consumer's configuration that have an encoding of their own.
struct ConsumerField;

type FlagsAndCredit = (bool, bool, bool, bool, bool, bool, Credit);

/// The kind of the credit is the third bit among the flags.
impl Format<FlagsAndCredit> for ConsumerField {
    fn put(&(a, b, c, d, e, f, credit): &FlagsAndCredit, out: &mut Vec<u8>) {
        let (Credit::Prefetch(count) | Credit::Window(count)) = credit;
        Bits::put(
            &(a, b, matches!(credit, Credit::Window(_)), c, d, e, f),
            out,
        );
        count.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<FlagsAndCredit, CodecError> {
        let (a, b, is_window, c, d, e, f) = Bits::get(from)?;
        let kind = if is_window {
            Credit::Window
        } else {
            Credit::Prefetch
        };
        Ok((a, b, c, d, e, f, kind(Stored::get(from)?)))
    }
}

impl Format<i32> for ConsumerField {
    fn put(priority: &i32, out: &mut Vec<u8>) {
        Fixed::put(&i64::from(*priority), out);
    }

    fn get(from: &mut Reader<'_>) -> Result<i32, CodecError> {
        i32::try_from(from.i64()?).map_err(|_| CodecError::Inconsistent)
    }
}

const NO_TIMEOUT_ACTION: u8 = 0xFF;

impl Format<Option<TimeoutAction>> for ConsumerField {
    fn put(action: &Option<TimeoutAction>, out: &mut Vec<u8>) {
        match action {
            Some(action) => action.put(out),
            None => out.push(NO_TIMEOUT_ACTION),
        }
    }

    fn get(from: &mut Reader<'_>) -> Result<Option<TimeoutAction>, CodecError> {
        match from.u8()? {
            NO_TIMEOUT_ACTION => Ok(None),
            tag => Stored::from_bytes(&[tag]).map(Some),
        }
    }
}

/// Every start has a tag and a number.
impl Format<StreamStart> for ConsumerField {
    fn put(start: &StreamStart, out: &mut Vec<u8>) {
        let fields: (u8, u64) = match *start {
            StreamStart::Next => (0, 0),
            StreamStart::First => (1, 0),
            StreamStart::Last => (2, 0),
            StreamStart::Offset(offset) => (3, offset),
            StreamStart::Time(time) => (4, time.0),
            StreamStart::Ago(span) => (5, span.0),
        };
        fields.put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<StreamStart, CodecError> {
        Ok(match (from.u8()?, from.varint()?) {
            (0, _) => StreamStart::Next,
            (1, _) => StreamStart::First,
            (2, _) => StreamStart::Last,
            (3, offset) => StreamStart::Offset(offset),
            (4, time) => StreamStart::Time(Timestamp(time)),
            (5, span) => StreamStart::Ago(Millis(span)),
            (other, _) => return Err(CodecError::UnknownTag(other)),
        })
    }
}
