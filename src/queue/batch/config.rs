//! The bytes of how a queue and a consumer are set up, inside a command.

use bytes::{BufMut, BytesMut};

use crate::set::{
    ConsumerConfig, Credit, DelayedRetry, Keeps, Overdue, Overflow, QueueConfig, StreamRules,
    StreamStart,
};
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{Millis, SessionId};

use super::command::{option, put_option, small};

/// Version of a queue's configuration inside a command; a later one, if it says what earlier levels do not know.
const CONFIG_VERSION: u8 = 2;
const CONFIG_VERSION_SECOND: u8 = 3;
const CONFIG_VERSION_FOURTH: u8 = 4;
const CONFIG_VERSION_FIFTH: u8 = 5;

fn overdue(byte: u8) -> Result<Overdue, Truncated> {
    match byte {
        0 => Ok(Overdue::Nothing),
        1 => Ok(Overdue::Cancel),
        2 => Ok(Overdue::Close),
        _ => Err(Truncated),
    }
}

pub(super) fn encode_config(out: &mut BytesMut, config: &QueueConfig) {
    let second = config.keeps.is_some() || config.once.is_some();
    let version = match config.receive_limit.is_some() {
        _ if config.groups => CONFIG_VERSION_FIFTH,
        true => CONFIG_VERSION_FOURTH,
        false if second => CONFIG_VERSION_SECOND,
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
    out.put_u8(config.overdue as u8);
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
        put_option(out, config.keeps.map(|keeps| keeps.rewind.0));
        let retention = config.keeps.and_then(|keeps| keeps.retention);
        put_option(out, retention.map(|retention| retention.0));
        put_option(out, config.once.map(|window| window.0));
    }
    if version >= CONFIG_VERSION_FOURTH {
        put_option(out, config.receive_limit.map(u64::from));
    }
    if version >= CONFIG_VERSION_FIFTH {
        out.put_flag(config.groups);
    }
}

pub(super) fn decode_config(reader: &mut Reader<'_>) -> Result<Box<QueueConfig>, Truncated> {
    let version = reader.u8()?;
    if !(CONFIG_VERSION..=CONFIG_VERSION_FIFTH).contains(&version) {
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
        message_ttl: option(reader)?.map(Millis),
        expires: option(reader)?.map(Millis),
        max_length: option(reader)?,
        max_length_bytes: option(reader)?,
        max_priority: option(reader)?.map(|p| u8::try_from(p).unwrap_or(u8::MAX)),
        default_priority: reader.u8()?,
        delivery_limit: option(reader)?.map(|l| u32::try_from(l).unwrap_or(u32::MAX)),
        visibility: Millis(reader.varint()?),
        overdue: overdue(reader.u8()?)?,
        delayed_retry: None,
        keeps: None,
        once: None,
        receive_limit: None,
        groups: false,
        stream: None,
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
            max_age: option(reader)?.map(Millis),
            max_bytes: option(reader)?,
        });
    }
    if version >= CONFIG_VERSION_SECOND {
        let (rewind, retention) = (option(reader)?, option(reader)?.map(Millis));
        config.keeps = rewind.map(|rewind| Keeps {
            rewind: Millis(rewind),
            retention,
        });
        config.once = option(reader)?.map(Millis);
    }
    if version >= CONFIG_VERSION_FOURTH {
        config.receive_limit = option(reader)?.map(|l| u32::try_from(l).unwrap_or(u32::MAX));
    }
    if version >= CONFIG_VERSION_FIFTH {
        config.groups = reader.flag()?;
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
    let (until_sent, outlived) = (u8::from(config.until_sent), u8::from(config.outlived));
    let reads = u8::from(config.reads);
    out.put_u8(
        no_ack | exclusive << 1 | window << 2 | until_sent << 3 | outlived << 4 | reads << 5,
    );
    out.put_varint(u64::from(credit));
    out.put_i64_le(i64::from(config.priority));
    put_option(out, config.visibility.map(|visibility| visibility.0));
    out.put_u8(config.overdue.map_or(0xFF, |overdue| overdue as u8));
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
    let credit = small(reader)?;
    Ok(ConsumerConfig {
        session,
        channel,
        no_ack: flags & 1 != 0,
        exclusive: flags & 2 != 0,
        until_sent: flags & 8 != 0,
        outlived: flags & 16 != 0,
        reads: flags & 32 != 0,
        credit: if flags & 4 == 0 {
            Credit::Prefetch(credit)
        } else {
            Credit::Window(credit)
        },
        priority: i32::try_from(reader.i64()?).map_err(|_| Truncated)?,
        visibility: option(reader)?.map(Millis),
        overdue: match reader.u8()? {
            0xFF => None,
            byte => Some(overdue(byte)?),
        },
        start: decode_start(reader)?,
    })
}
