//! The encoding of a settlement's [`Outcome`].

use bytes::BufMut;

use crate::set::{Outcome, SendState};
use leveret_base::Millis;
use leveret_base::coding::{Reader, Truncated, Writer};

pub(crate) fn encode_outcome(out: &mut impl BufMut, outcome: Outcome) {
    match outcome {
        Outcome::Ack => out.put_u8(0),
        Outcome::Requeue { failed: false } => out.put_u8(1),
        Outcome::Requeue { failed: true } => out.put_u8(2),
        Outcome::Reject => out.put_u8(3),
        Outcome::Extend { visibility } => {
            out.put_u8(4);
            out.put_varint(visibility.0);
        }
        Outcome::Delete => out.put_u8(5),
        Outcome::Mark(SendState::Unsent) => out.put_u8(6),
        Outcome::Mark(SendState::Uncertain) => out.put_u8(7),
        Outcome::Mark(SendState::Sent) => out.put_u8(8),
    }
}

pub(crate) fn decode_outcome(reader: &mut Reader<'_>) -> Result<Outcome, Truncated> {
    Ok(match reader.u8()? {
        0 => Outcome::Ack,
        1 => Outcome::Requeue { failed: false },
        2 => Outcome::Requeue { failed: true },
        3 => Outcome::Reject,
        4 => Outcome::Extend {
            visibility: Millis(reader.varint()?),
        },
        5 => Outcome::Delete,
        6 => Outcome::Mark(SendState::Unsent),
        7 => Outcome::Mark(SendState::Uncertain),
        8 => Outcome::Mark(SendState::Sent),
        _ => return Err(Truncated),
    })
}
