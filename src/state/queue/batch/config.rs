//! Encoding of queue and consumer configurations inside a command.

use bytes::{BufMut, BytesMut};

use crate::set::{
    ConsumerConfig, Credit, DelayedRetry, Overflow, PauseState, QueueConfig, RetainConfig,
    StreamRules, StreamStart, TimeoutAction, get_stored, put_stored,
};
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{Millis, SessionId};

use super::fields::{get_option, get_varint_u32, put_option};

/// Base version of an encoded queue configuration. A later version is written only for settings that need a higher feature level.
const CONFIG_VERSION: u8 = 2;
const CONFIG_VERSION_SECOND: u8 = 3;
const CONFIG_VERSION_FOURTH: u8 = 4;
const CONFIG_VERSION_FIFTH: u8 = 5;
const CONFIG_VERSION_SIXTH: u8 = 6;
const CONFIG_VERSION_SEVENTH: u8 = 7;

fn decode_timeout_action(byte: u8) -> Result<TimeoutAction, Truncated> {
    match byte {
        0 => Ok(TimeoutAction::Nothing),
        1 => Ok(TimeoutAction::Cancel),
        2 => Ok(TimeoutAction::Close),
        _ => Err(Truncated),
    }
}

/// Encodes the start of a command that creates or configures a queue.
pub(super) fn put_configuration(
    out: &mut BytesMut,
    opcode: u8,
    queue: leveret_base::QueueId,
    config: &QueueConfig,
) {
    out.put_u8(opcode);
    out.put_varint(queue.0);
    encode_config(out, config);
}

pub(super) fn encode_config(out: &mut BytesMut, config: &QueueConfig) {
    let needs_second_level = config.retain.is_some() || config.deduplication.is_some();
    let version = match config.receive_limit.is_some() {
        _ if config.limits.is_set() || config.keys.is_some() => CONFIG_VERSION_SEVENTH,
        _ if config.pause != PauseState::INITIAL || config.fair => CONFIG_VERSION_SIXTH,
        _ if config.groups => CONFIG_VERSION_FIFTH,
        true => CONFIG_VERSION_FOURTH,
        false if needs_second_level => CONFIG_VERSION_SECOND,
        false => CONFIG_VERSION,
    };
    out.put_u8(version);
    out.put_u8(
        u8::from(config.dead_letters)
            | u8::from(config.single_active) << 1
            | u8::from(config.count_every_return) << 2
            | u8::from(config.auto_delete) << 3
            | u8::from(config.at_least_once) << 4
            | u8::from(config.active_by_priority) << 5,
    );
    out.put_u8(match config.overflow {
        Overflow::DropHead => 0,
        Overflow::RejectPublish => 1,
        Overflow::RejectPublishDlx => 2,
    });
    put_option(out, config.message_ttl.map(|ttl| ttl.0));
    put_option(out, config.expires.map(|expires| expires.0));
    put_option(out, config.max_length);
    put_option(out, config.max_length_bytes);
    put_option(out, config.max_priority.map(u64::from));
    out.put_u8(config.default_priority);
    put_option(out, config.delivery_limit.map(u64::from));
    out.put_varint(config.visibility.0);
    out.put_u8(config.timeout_action as u8);
    match config.delayed_retry {
        None => out.put_u8(0),
        Some(retry) => {
            out.put_u8(1 | u8::from(retry.failed) << 1 | u8::from(retry.returned) << 2);
            out.put_varint(retry.min.0);
            out.put_varint(retry.max.0);
        }
    }
    out.put_flag(config.stream.is_some());
    if let Some(rules) = config.stream {
        put_option(out, rules.max_age.map(|age| age.0));
        put_option(out, rules.max_bytes);
    }
    if version >= CONFIG_VERSION_SECOND {
        put_option(out, config.retain.map(|retain| retain.rewind.0));
        let retention = config.retain.and_then(|retain| retain.retention);
        put_option(out, retention.map(|retention| retention.0));
        put_option(out, config.deduplication.map(|window| window.0));
    }
    if version >= CONFIG_VERSION_FOURTH {
        put_option(out, config.receive_limit.map(u64::from));
    }
    if version >= CONFIG_VERSION_FIFTH {
        out.put_flag(config.groups);
    }
    if version >= CONFIG_VERSION_SIXTH {
        out.put_varint(config.pause.0);
        out.put_flag(config.fair);
    }
    if version >= CONFIG_VERSION_SEVENTH {
        put_stored(out, &(config.limits, config.keys));
    }
}

pub(super) fn decode_config(reader: &mut Reader<'_>) -> Result<Box<QueueConfig>, Truncated> {
    let version = reader.u8()?;
    if !(CONFIG_VERSION..=CONFIG_VERSION_SEVENTH).contains(&version) {
        return Err(Truncated);
    }
    let flags = reader.u8()?;
    let overflow = match reader.u8()? {
        0 => Overflow::DropHead,
        1 => Overflow::RejectPublish,
        2 => Overflow::RejectPublishDlx,
        _ => return Err(Truncated),
    };
    let mut config = QueueConfig {
        dead_letters: flags & 1 != 0,
        single_active: flags & 2 != 0,
        count_every_return: flags & 4 != 0,
        auto_delete: flags & 8 != 0,
        at_least_once: flags & 16 != 0,
        active_by_priority: flags & 32 != 0,
        overflow,
        message_ttl: get_option(reader)?.map(Millis),
        expires: get_option(reader)?.map(Millis),
        max_length: get_option(reader)?,
        max_length_bytes: get_option(reader)?,
        max_priority: get_option(reader)?.map(|p| u8::try_from(p).unwrap_or(u8::MAX)),
        default_priority: reader.u8()?,
        delivery_limit: get_option(reader)?.map(|l| u32::try_from(l).unwrap_or(u32::MAX)),
        visibility: Millis(reader.varint()?),
        timeout_action: decode_timeout_action(reader.u8()?)?,
        ..QueueConfig::default()
    };
    let retry = reader.u8()?;
    if retry != 0 {
        config.delayed_retry = Some(DelayedRetry {
            failed: retry & 2 != 0,
            returned: retry & 4 != 0,
            min: Millis(reader.varint()?),
            max: Millis(reader.varint()?),
        });
    }
    if reader.flag()? {
        config.stream = Some(StreamRules {
            max_age: get_option(reader)?.map(Millis),
            max_bytes: get_option(reader)?,
        });
    }
    if version >= CONFIG_VERSION_SECOND {
        let (rewind, retention) = (get_option(reader)?, get_option(reader)?.map(Millis));
        config.retain = rewind.map(|rewind| RetainConfig {
            rewind: Millis(rewind),
            retention,
        });
        config.deduplication = get_option(reader)?.map(Millis);
    }
    if version >= CONFIG_VERSION_FOURTH {
        config.receive_limit = get_option(reader)?.map(|l| u32::try_from(l).unwrap_or(u32::MAX));
    }
    if version >= CONFIG_VERSION_FIFTH {
        config.groups = reader.flag()?;
    }
    if version >= CONFIG_VERSION_SIXTH {
        config.pause = PauseState(reader.varint()?);
        config.fair = reader.flag()?;
    }
    if version >= CONFIG_VERSION_SEVENTH {
        (config.limits, config.keys) = get_stored(reader)?;
    }
    Ok(Box::new(config))
}

pub(super) fn encode_consumer(out: &mut BytesMut, config: &ConsumerConfig) {
    out.put_varint(config.session.0);
    out.put_u16_le(config.channel);
    let (window, credit) = match config.credit {
        Credit::Prefetch(credit) => (0, credit),
        Credit::Window(credit) => (1, credit),
    };
    let (no_ack, exclusive) = (u8::from(config.no_ack), u8::from(config.exclusive));
    let (until_sent, outlived) = (u8::from(config.until_sent), u8::from(config.keep_leases));
    let (reads, moves) = (u8::from(config.read_only), u8::from(config.is_mover));
    out.put_u8(
        no_ack
            | exclusive << 1
            | window << 2
            | until_sent << 3
            | outlived << 4
            | reads << 5
            | moves << 6,
    );
    out.put_varint(u64::from(credit));
    out.put_i64_le(i64::from(config.priority));
    put_option(out, config.visibility.map(|visibility| visibility.0));
    out.put_u8(config.timeout_action.map_or(0xFF, |overdue| overdue as u8));
    let (start, value) = match config.start {
        StreamStart::Next => (0, 0),
        StreamStart::First => (1, 0),
        StreamStart::Last => (2, 0),
        StreamStart::Offset(offset) => (3, offset),
        StreamStart::Time(time) => (4, time.0),
        StreamStart::Ago(span) => (5, span.0),
    };
    out.put_u8(start);
    out.put_varint(value);
}

fn decode_start(reader: &mut Reader<'_>) -> Result<StreamStart, Truncated> {
    let (start, value) = (reader.u8()?, reader.varint()?);
    Ok(match start {
        0 => StreamStart::Next,
        1 => StreamStart::First,
        2 => StreamStart::Last,
        3 => StreamStart::Offset(value),
        4 => StreamStart::Time(Millis(value)),
        5 => StreamStart::Ago(Millis(value)),
        _ => return Err(Truncated),
    })
}

pub(super) fn decode_consumer(reader: &mut Reader<'_>) -> Result<ConsumerConfig, Truncated> {
    let session = SessionId(reader.varint()?);
    let channel = reader.u16()?;
    let flags = reader.u8()?;
    let credit = get_varint_u32(reader)?;
    Ok(ConsumerConfig {
        session,
        channel,
        no_ack: flags & 1 != 0,
        exclusive: flags & 2 != 0,
        until_sent: flags & 8 != 0,
        keep_leases: flags & 16 != 0,
        read_only: flags & 32 != 0,
        is_mover: flags & 64 != 0,
        credit: if flags & 4 == 0 {
            Credit::Prefetch(credit)
        } else {
            Credit::Window(credit)
        },
        priority: i32::try_from(reader.i64()?).map_err(|_| Truncated)?,
        visibility: get_option(reader)?.map(Millis),
        timeout_action: match reader.u8()? {
            0xFF => None,
            byte => Some(decode_timeout_action(byte)?),
        },
        start: decode_start(reader)?,
    })
}
