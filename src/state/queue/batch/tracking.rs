//! The encoding of a [`TrackingAction`]: a tag and two numbers.

use bytes::{BufMut, BytesMut};

use crate::set::TrackingAction;
use leveret_base::ConsumerId;
use leveret_base::coding::{Reader, Truncated, Writer};

pub(super) fn put_action(out: &mut BytesMut, action: TrackingAction) {
    let (tag, number, partition) = match action {
        TrackingAction::StoreOffset(offset) => (0, offset, 0),
        TrackingAction::QueryOffset => (1, 0, 0),
        TrackingAction::DeleteOffset => (2, 0, 0),
        TrackingAction::NamePublisher => (3, 0, 0),
        TrackingAction::QuerySequence => (4, 0, 0),
        TrackingAction::Join(member, partition) => (5, member.0, partition),
        TrackingAction::Activate(member) => (6, member.0, 0),
        TrackingAction::Resign(member) => (7, member.0, 0),
    };
    out.put_u8(tag);
    out.put_varint(number);
    out.put_varint(partition.into());
}

pub(super) fn get_action(reader: &mut Reader<'_>) -> Result<TrackingAction, Truncated> {
    let (tag, number, partition) = (
        reader.u8()?,
        reader.varint()?,
        u32::try_from(reader.varint()?).map_err(|_| Truncated)?,
    );
    Ok(match tag {
        0 => TrackingAction::StoreOffset(number),
        1 => TrackingAction::QueryOffset,
        2 => TrackingAction::DeleteOffset,
        3 => TrackingAction::NamePublisher,
        4 => TrackingAction::QuerySequence,
        5 => TrackingAction::Join(ConsumerId(number), partition),
        6 => TrackingAction::Activate(ConsumerId(number)),
        7 => TrackingAction::Resign(ConsumerId(number)),
        _ => return Err(Truncated),
    })
}
