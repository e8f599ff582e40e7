//! Wire format of a watch, which streams a broker set's results for one node, with the bodies of delivered messages.
//!
//! | Message | Fields |
//! | --- | --- |
//! | request | pipe, last entry seen (if any), known owner incarnation |
//! | header | owner incarnation, resumed flag, entry index, applied sequence number, leader |
//! | events | last entry index, leader, events; the bodies follow in the same order |

use bytes::{BufMut, Bytes};

use crate::ring::PipeEvent;
use leveret_base::coding::DefaultIsNone;
use leveret_base::coding::{CodecError, Fixed, Format, Plain, Reader, Stored, Trailing, Writer};
use leveret_base::{Millis, NodeId, PipeId};
use leveret_base::{fields, variants};
use leveret_queue::set::{AnnotationsFormat, Refusal, TimedOut};
use leveret_raft::PeerFrame;

/// The request that opens a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    /// The watcher's pipe.
    pub pipe: PipeId,
    /// The last entry whose events the watcher has received in full. `None` starts a new watch at the current entry.
    pub after: Option<u64>,
    /// For a node's local set, the owner's incarnation as the watcher knows it, where 0 matches any. For a replicated set, the epoch of
    /// `after`.
    pub owner: u64,
    /// Always true. Without it, a node of release 0.5.0 reports a misrouted publish as refused by its queue.
    pub knows_misrouted: bool,
}

/// The first message of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchHeader {
    /// For a local set, the incarnation of the node that owns it. For a replicated set, its epoch, which is 0 until it is recovered.
    pub owner: u64,
    /// Whether the watch continues from the requested entry without missing events.
    pub resumed: bool,
    /// The entry after which events follow.
    pub index: u64,
    /// The sequence number up to which the watcher's pipe is applied.
    pub applied: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
}

/// A group of events. Every message of a watch after the header is one of these.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PipeEvents {
    /// The index of the last entry that the events cover.
    pub index: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The events. Each delivery comes with the slice of its entry that holds its messages, which is empty if the sender could not read
    /// them.
    pub events: Vec<(PipeEvent, Bytes)>,
}

impl WatchRequest {}

fields!(WatchRequest { pipe as Fixed, after as WatchField, owner as Fixed, knows_misrouted as Trailing });
fields!(WatchHeader { owner as Fixed, resumed, index as Fixed, applied as Fixed, leader as LeaderFormat });

type LeaderFormat = DefaultIsNone<Fixed>;

/// The fields of a watch that have an encoding of their own.
struct WatchField;

/// An entry's index follows even if there is none.
impl Format<Option<u64>> for WatchField {
    fn put(index: &Option<u64>, out: &mut Vec<u8>) {
        <(Plain, Fixed)>::put(&(index.is_some(), index.unwrap_or(0)), out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Option<u64>, CodecError> {
        Ok(from.flag()?.then_some(from.u64()?))
    }
}

/// The largest number stands for no timeout.
impl Format<Option<Millis>> for WatchField {
    fn put(timeout: &Option<Millis>, out: &mut Vec<u8>) {
        timeout.unwrap_or(Millis(u64::MAX)).put(out);
    }

    fn get(from: &mut Reader<'_>) -> Result<Option<Millis>, CodecError> {
        Ok(Some(Millis::get(from)?).filter(|timeout| timeout.0 != u64::MAX))
    }
}

/// Each part of a frame costs an HTTP/2 frame of its own, which is more than a copy of this many bytes.
const COPIED_BODY_BYTES_MAX: usize = 16 * 1024;

impl PipeEvents {
    /// Encodes the events as a frame: the fields, followed by the bodies. Only small bodies are copied.
    #[must_use]
    pub fn encode(self) -> PeerFrame {
        let mut out = Vec::with_capacity(32 + self.events.len() * 32);
        out.put_u64_le(self.index);
        LeaderFormat::put(&self.leader, &mut out);
        out.put_varint(self.events.len() as u64);
        let mut bodies = Vec::new();
        for (event, body) in self.events {
            event.put(&mut out);
            out.put_varint(body.len() as u64);
            bodies.push(body);
        }
        let mut frame = Vec::new();
        for body in bodies {
            if body.len() <= COPIED_BODY_BYTES_MAX {
                out.put_slice(&body);
            } else {
                frame.extend([std::mem::take(&mut out).into(), body]);
            }
        }
        frame.push(out.into());
        frame
    }

    /// Decodes a message. The bodies are slices of it.
    ///
    /// # Errors
    /// Fails if the message is truncated or invalid.
    pub fn decode(message: &Bytes) -> Result<Self, CodecError> {
        let mut reader = Reader::new(message);
        let index = reader.u64()?;
        let leader = LeaderFormat::get(&mut reader)?;
        let found: Vec<(PipeEvent, usize)> = Stored::get(&mut reader)?;
        let mut events = Vec::with_capacity(found.len());
        for (event, length) in found {
            let body = message.slice_ref(reader.bytes(length)?);
            events.push((event, body));
        }
        Ok(Self {
            index,
            leader,
            events,
        })
    }
}

/// The messages of several runs in one buffer, each run prefixed with its length.
pub struct RunBodies(pub Bytes);

impl RunBodies {
    /// Returns the buffer for the messages of these runs.
    pub fn join(bodies: impl IntoIterator<Item = Bytes>) -> Bytes {
        let mut out = Vec::new();
        for body in bodies {
            out.put_u32_le(u32::try_from(body.len()).unwrap_or(u32::MAX));
            out.put_slice(&body);
        }
        out.into()
    }
}

impl Iterator for RunBodies {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        let length = self.0.first_chunk().map(|word| u32::from_le_bytes(*word))?;
        let end = usize::try_from(length).ok()?.checked_add(4)?;
        let body = (end <= self.0.len()).then(|| self.0.slice(4..end))?;
        self.0 = self.0.slice(end..);
        Some(body)
    }
}

variants!(PipeEvent {
    1 => Applied(seq),
    3 => Reply(seq, reply),
    4 => Deliver(delivery),
    5 => Cancelled(consumer),
    6 => Gap(seq),
    7 => TimedOut(timed_out as WatchField),
    8 => SettledByReceipt(consumer, no),
    9 => Available(queue),
    10 => Duplicate(seq, first),
    11 => Recalled(consumer),
    12 => Fenced(epoch),
    13 => Annotations(queue, position, annotations as AnnotationsFormat),
} + {
    2 => [Refused(seq, Refusal::ByQueue)] (seq),
    14 => [Refused(seq, Refusal::Misrouted)] (seq),
    15 => [Refused(seq, Refusal::Deleted)] (seq),
    16 => [Refused(seq, Refusal::Full(queue))] (seq, queue),
    17 => [Refused(seq, Refusal::Duplicate)] (seq),
});
fields!(WatchField for TimedOut { consumer, close, timeout as WatchField });

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::Position;
    use leveret_base::Timestamp;
    use leveret_base::{ConsumerId, QueueId};
    use leveret_queue::set::{Delivery, EndedLease, OriginalPublish, ReceivedRun, Reply, Rewound};

    #[test]
    fn events_round_trip_with_their_bodies() {
        let delivery = Delivery {
            consumer: ConsumerId(1 << 60),
            first_no: 3,
            first: Position::new(5, 6),
            count: 7,
            size: 8,
            redelivered: true,
            acquired: 9,
            failed: 10,
            read_ahead: true,
            offset: Some(0),
        };
        let replies = [
            Reply::Done,
            Reply::Count(1),
            Reply::Counts {
                ready: 1,
                unsettled: 2,
                consumers: 3,
            },
            Reply::Rewound(Rewound {
                messages: 300,
                bytes: 7,
                first: Some(Timestamp(0)),
                last: None,
            }),
            Reply::InUse,
            Reply::NotEmpty,
            Reply::NoQueue,
            Reply::Subscribed,
            Reply::ExclusiveUse,
            Reply::Unsubscribed { deleted: None },
            Reply::Unsubscribed {
                deleted: Some(QueueId(4)),
            },
            Reply::Closed {
                deleted: vec![QueueId(1), QueueId(2)],
            },
            Reply::Got { delivery, ready: 4 },
            Reply::GotNothing,
            Reply::Late(leveret_queue::set::LateReason::Unstated),
            Reply::Received {
                runs: vec![
                    ReceivedRun {
                        delivery,
                        receives: 2,
                        first: Timestamp(1 << 40),
                    };
                    2
                ],
                at: Timestamp(1 << 41),
                ready: 3,
            },
            Reply::Picked(vec![delivery; 2]),
            Reply::Full,
            Reply::EndedLease(EndedLease::Requeued),
            Reply::EndedLease(EndedLease::Redelivered),
            Reply::EndedLease(EndedLease::Removed),
            Reply::Returned(5),
            Reply::PartlyChanged {
                count: 1000,
                next: leveret_base::Position::new(7, 2),
            },
            Reply::Survey(Box::new(leveret_queue::set::PartSurvey {
                first_hold: Some(0),
                has_delayed: true,
                size: (1, 2),
                handover: 3,
                leaving_groups: Some(vec![4]),
                ..Default::default()
            })),
            Reply::Keys(Box::new(leveret_queue::set::ExportedKeys {
                keys: vec![1],
                next: (leveret_base::Timestamp(2), 3),
                has_more: true,
            })),
            Reply::Part(leveret_queue::set::PartStatus {
                sealed: true,
                held: false,
                undelivered: 1,
                leased: 2,
                delayed: 3,
                dead_letters: 4,
                retained: 5,
                active: Some((leveret_base::SessionId(6), 7)),
                pause: leveret_queue::set::PauseState(8),
            }),
            Reply::Window(Vec::new()),
        ];
        let mut events: Vec<(PipeEvent, Bytes)> = vec![
            (PipeEvent::Applied(9), Bytes::new()),
            (PipeEvent::Gap(7), Bytes::new()),
            (PipeEvent::Fenced(2), Bytes::new()),
            (PipeEvent::Refused(8, Refusal::ByQueue), Bytes::new()),
            (
                PipeEvent::Refused(8, Refusal::Full(QueueId(3))),
                Bytes::new(),
            ),
            (PipeEvent::Refused(9, Refusal::Misrouted), Bytes::new()),
            (PipeEvent::Refused(10, Refusal::Deleted), Bytes::new()),
            (PipeEvent::Refused(10, Refusal::Duplicate), Bytes::new()),
            (
                PipeEvent::Duplicate(
                    8,
                    OriginalPublish {
                        id: 1 << 99,
                        number: 7,
                    },
                ),
                Bytes::new(),
            ),
            (PipeEvent::Deliver(delivery), Bytes::from_static(b"body")),
            (PipeEvent::Cancelled(ConsumerId(5)), Bytes::new()),
            (
                PipeEvent::TimedOut(TimedOut {
                    consumer: ConsumerId(6),
                    close: true,
                    timeout: Some(Millis(1_800_000)),
                }),
                Bytes::new(),
            ),
        ];
        let settled = PipeEvent::SettledByReceipt(ConsumerId(7), 9);
        events.push((settled, Bytes::new()));
        events.push((PipeEvent::Recalled(ConsumerId(8)), Bytes::new()));
        events.push((PipeEvent::Available(QueueId(300)), Bytes::new()));
        for reply in replies {
            events.push((PipeEvent::Reply(1, reply), Bytes::from_static(b"x")));
        }
        let events = PipeEvents {
            index: 77,
            leader: Some(NodeId(2)),
            events,
        };
        let message = Bytes::from(events.clone().encode().concat());
        assert_eq!(PipeEvents::decode(&message), Ok(events));
        for cut in 0..message.len() {
            assert!(PipeEvents::decode(&message.slice(..cut)).is_err(), "{cut}");
        }
        let head = WatchHeader {
            owner: 1,
            resumed: true,
            index: 2,
            applied: 3,
            leader: None,
        };
        assert_eq!(WatchHeader::from_bytes(&head.to_bytes()), Ok(head));
        for after in [None, Some(4)] {
            let request = WatchRequest {
                pipe: PipeId {
                    node: NodeId(1),
                    incarnation: 2,
                },
                after,
                owner: 5,
                knows_misrouted: true,
            };
            let bytes = request.to_bytes();
            assert_eq!(WatchRequest::from_bytes(&bytes), Ok(request));
        }
    }
}
