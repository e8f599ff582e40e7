//! Encoding of a broker set's replies and deliveries inside a [watch](super::events).

use bytes::BufMut;

use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ConsumerId, Millis, Position, QueueId};
use leveret_queue::batch::{
    get_part_status, get_part_survey, get_window, put_part_status, put_part_survey, put_window,
};
use leveret_queue::set::{Delivery, EndedLease, ExportedKeys, ReceivedRun, Reply, Rewound};

pub(super) fn put_delivery(out: &mut Vec<u8>, delivery: &Delivery) {
    out.put_varint(delivery.consumer.0);
    out.put_varint(delivery.first_no);
    out.put_u64_le(delivery.first.0);
    out.put_varint(u64::from(delivery.count));
    out.put_u32_le(delivery.size);
    out.put_u8(u8::from(delivery.redelivered) | u8::from(delivery.read_ahead) << 1);
    out.put_u32_le(delivery.acquired);
    out.put_u32_le(delivery.failed);
    out.put_varint(delivery.offset.map_or(0, |offset| offset.saturating_add(1)));
}

pub(super) fn get_delivery(reader: &mut Reader<'_>) -> Result<Delivery, Truncated> {
    let consumer = ConsumerId(reader.varint()?);
    let first_no = reader.varint()?;
    let first = Position(reader.u64()?);
    let count = u32::try_from(reader.varint()?).map_err(|_| Truncated)?;
    let (size, flags) = (reader.u32()?, reader.u8()?);
    Ok(Delivery {
        consumer,
        first_no,
        first,
        count,
        size,
        redelivered: flags & 1 != 0,
        read_ahead: flags & 2 != 0,
        acquired: reader.u32()?,
        failed: reader.u32()?,
        offset: reader.varint()?.checked_sub(1),
    })
}

pub(super) fn put_reply(out: &mut Vec<u8>, reply: &Reply) {
    match reply {
        Reply::Done => out.put_u8(1),
        Reply::Count(count) => {
            out.put_u8(2);
            out.put_varint(*count);
        }
        Reply::Counts {
            ready,
            unsettled,
            consumers,
        } => {
            out.put_u8(3);
            out.put_varint(*ready);
            out.put_varint(*unsettled);
            out.put_u32_le(*consumers);
        }
        Reply::Rewound(rewound) => {
            out.put_u8(14);
            out.put_varint(rewound.messages);
            out.put_varint(rewound.bytes);
            for at in [rewound.first, rewound.last] {
                out.put_varint(at.map_or(0, |at| at.0.saturating_add(1)));
            }
        }
        Reply::InUse => out.put_u8(4),
        Reply::NotEmpty => out.put_u8(5),
        Reply::NoQueue => out.put_u8(6),
        Reply::Subscribed => out.put_u8(7),
        Reply::ExclusiveUse => out.put_u8(8),
        Reply::Unsubscribed { deleted } => {
            out.put_u8(9);
            out.put_varint(deleted.map_or(0, |queue| queue.0));
        }
        Reply::Closed { deleted } => {
            out.put_u8(10);
            out.put_varint(deleted.len() as u64);
            for queue in deleted {
                out.put_varint(queue.0);
            }
        }
        Reply::Got { delivery, ready } => {
            out.put_u8(11);
            put_delivery(out, delivery);
            out.put_varint(*ready);
        }
        Reply::GotNothing => out.put_u8(12),
        Reply::Late => out.put_u8(15),
        Reply::Received { runs, at, ready } => {
            out.put_u8(16);
            out.put_varint(runs.len() as u64);
            for run in runs {
                put_delivery(out, &run.delivery);
                out.put_varint(u64::from(run.receives));
                out.put_varint(run.first.0);
            }
            out.put_varint(at.0);
            out.put_varint(*ready);
        }
        Reply::Picked(picked) => {
            out.put_u8(18);
            out.put_varint(picked.len() as u64);
            picked
                .iter()
                .for_each(|delivery| put_delivery(out, delivery));
        }
        Reply::Full => out.put_u8(19),
        Reply::PartlyChanged { count, next } => {
            out.put_u8(24);
            out.put_varint(*count);
            out.put_varint(next.0);
        }
        Reply::Keys(keys) => {
            out.put_u8(23);
            keys.encode(out);
        }
        Reply::Survey(survey) => {
            out.put_u8(22);
            put_part_survey(out, survey);
        }
        Reply::Part(status) => {
            out.put_u8(20);
            put_part_status(out, status);
        }
        Reply::Window(entries) => {
            out.put_u8(21);
            put_window(out, entries);
        }
        Reply::EndedLease(ended) => {
            out.put_u8(17);
            out.put_u8(match ended {
                EndedLease::Requeued => 0,
                EndedLease::Redelivered => 1,
                EndedLease::Removed => 2,
            });
        }
        Reply::Returned(times) => {
            out.put_u8(13);
            out.put_varint(*times);
        }
    }
}

pub(super) fn get_reply(reader: &mut Reader<'_>) -> Result<Reply, Truncated> {
    Ok(match reader.u8()? {
        1 => Reply::Done,
        2 => Reply::Count(reader.varint()?),
        3 => Reply::Counts {
            ready: reader.varint()?,
            unsettled: reader.varint()?,
            consumers: reader.u32()?,
        },
        4 => Reply::InUse,
        5 => Reply::NotEmpty,
        6 => Reply::NoQueue,
        7 => Reply::Subscribed,
        8 => Reply::ExclusiveUse,
        9 => {
            let queue = QueueId(reader.varint()?);
            Reply::Unsubscribed {
                deleted: (queue.0 != 0).then_some(queue),
            }
        }
        10 => {
            let mut deleted = Vec::new();
            for _ in 0..reader.varint()? {
                deleted.push(QueueId(reader.varint()?));
            }
            Reply::Closed { deleted }
        }
        11 => Reply::Got {
            delivery: get_delivery(reader)?,
            ready: reader.varint()?,
        },
        12 => Reply::GotNothing,
        13 => Reply::Returned(reader.varint()?),
        14 => {
            let (messages, bytes) = (reader.varint()?, reader.varint()?);
            let mut at = || reader.varint().map(|at| at.checked_sub(1).map(Millis));
            Reply::Rewound(Rewound {
                messages,
                bytes,
                first: at()?,
                last: at()?,
            })
        }
        15 => Reply::Late,
        16 => {
            let mut runs = Vec::new();
            for _ in 0..reader.varint()? {
                runs.push(ReceivedRun {
                    delivery: get_delivery(reader)?,
                    receives: u32::try_from(reader.varint()?).map_err(|_| Truncated)?,
                    first: Millis(reader.varint()?),
                });
            }
            Reply::Received {
                runs,
                at: Millis(reader.varint()?),
                ready: reader.varint()?,
            }
        }
        17 => Reply::EndedLease(match reader.u8()? {
            0 => EndedLease::Requeued,
            1 => EndedLease::Redelivered,
            2 => EndedLease::Removed,
            _ => return Err(Truncated),
        }),
        18 => {
            let mut picked = Vec::new();
            for _ in 0..reader.varint()? {
                picked.push(get_delivery(reader)?);
            }
            Reply::Picked(picked)
        }
        19 => Reply::Full,
        24 => Reply::PartlyChanged {
            count: reader.varint()?,
            next: Position(reader.varint()?),
        },
        23 => Reply::Keys(Box::new(ExportedKeys::decode(reader)?)),
        22 => Reply::Survey(Box::new(get_part_survey(reader)?)),
        20 => Reply::Part(get_part_status(reader)?),
        21 => Reply::Window(get_window(reader)?),
        _ => return Err(Truncated),
    })
}
