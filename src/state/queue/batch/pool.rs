//! The encoding of the commands for lease pools.

use bytes::BufMut;

use super::fields::get_varint_u32;
use super::opcodes::{CLAIM, CLAIM_RUN, OPEN_POOL, RESIZE_POOL};
use crate::set::Command;
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ConsumerId, QueueId};

pub(super) fn put(out: &mut impl BufMut, command: &Command) {
    let (opcode, queue, id, number) = match *command {
        Command::OpenPool { queue, pool, size } => (OPEN_POOL, queue, pool, size.into()),
        Command::ResizePool { queue, pool, size } => (RESIZE_POOL, queue, pool, size.into()),
        Command::Claim {
            queue,
            consumer,
            no,
            count,
            ..
        } => (
            if count == 1 { CLAIM } else { CLAIM_RUN },
            queue,
            consumer,
            no,
        ),
        _ => return,
    };
    out.put_u8(opcode);
    [queue.0, id.0, number]
        .into_iter()
        .for_each(|value| out.put_varint(value));
    if let Command::Claim { count, no_ack, .. } = *command {
        out.put_flag(no_ack);
        if opcode == CLAIM_RUN {
            out.put_varint(count.into());
        }
    }
}

pub(super) fn get(opcode: u8, reader: &mut Reader<'_>) -> Result<Command, Truncated> {
    let (queue, id) = (QueueId(reader.varint()?), ConsumerId(reader.varint()?));
    Ok(match opcode {
        OPEN_POOL => Command::OpenPool {
            queue,
            pool: id,
            size: get_varint_u32(reader)?,
        },
        RESIZE_POOL => Command::ResizePool {
            queue,
            pool: id,
            size: get_varint_u32(reader)?,
        },
        _ => Command::Claim {
            queue,
            consumer: id,
            no: reader.varint()?,
            no_ack: reader.flag()?,
            count: if opcode == CLAIM {
                1
            } else {
                get_varint_u32(reader)?
            },
        },
    })
}
