//! Wire format of a watch, which streams a broker set's results for one node, with the bodies of delivered messages.
//!
//! | Message | Fields |
//! | --- | --- |
//! | request | pipe, last entry seen (if any), known owner incarnation |
//! | header | owner incarnation, resumed flag, entry index, applied sequence number, leader |
//! | events | last entry index, leader, events; the bodies follow in the same order |

use bytes::{BufMut, Bytes};

use crate::ring::PipeEvent;
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_base::{ConsumerId, Millis, NodeId, PipeId, Position, QueueId};
use leveret_queue::batch::{get_annotations, put_annotations};
use leveret_queue::set::{OriginalPublish, Refusal, TimedOut};
use leveret_raft::PeerFrame;

use super::replies::{get_delivery, get_reply, put_delivery, put_reply};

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
    /// Whether the watcher can decode the refusal of a misrouted publish. Releases before 0.4.0 cannot, and neither send nor read this.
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

impl WatchRequest {
    /// Encodes the request.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(40);
        out.put_u64_le(self.pipe.node.0);
        out.put_u64_le(self.pipe.incarnation);
        out.put_flag(self.after.is_some());
        out.put_u64_le(self.after.unwrap_or(0));
        out.put_u64_le(self.owner);
        out.put_flag(self.knows_misrouted);
        out.into()
    }

    /// Returns an event in the form that the watcher can decode.
    pub(super) fn adapt(&self, event: PipeEvent) -> PipeEvent {
        match event {
            PipeEvent::Refused(seq, _) if !self.knows_misrouted => {
                PipeEvent::Refused(seq, Refusal::ByQueue)
            }
            event => event,
        }
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// Fails if the bytes are truncated or invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Truncated> {
        let mut reader = Reader::new(bytes);
        let pipe = PipeId {
            node: NodeId(reader.u64()?),
            incarnation: reader.u64()?,
        };
        let (seen, after) = (reader.flag()?, reader.u64()?);
        Ok(Self {
            pipe,
            after: seen.then_some(after),
            owner: reader.u64()?,
            knows_misrouted: !reader.is_empty() && reader.flag()?,
        })
    }
}

fn put_leader(out: &mut Vec<u8>, leader: Option<NodeId>) {
    out.put_u64_le(leader.map_or(0, |leader| leader.0));
}

fn get_leader(reader: &mut Reader<'_>) -> Result<Option<NodeId>, Truncated> {
    let leader = NodeId(reader.u64()?);
    Ok((leader.0 != 0).then_some(leader))
}

impl WatchHeader {
    /// Encodes the header.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(40);
        out.put_u64_le(self.owner);
        out.put_flag(self.resumed);
        out.put_u64_le(self.index);
        out.put_u64_le(self.applied);
        put_leader(&mut out, self.leader);
        out.into()
    }

    /// Decodes a header.
    ///
    /// # Errors
    /// Fails if the bytes are truncated or invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Truncated> {
        let mut reader = Reader::new(bytes);
        Ok(Self {
            owner: reader.u64()?,
            resumed: reader.flag()?,
            index: reader.u64()?,
            applied: reader.u64()?,
            leader: get_leader(&mut reader)?,
        })
    }
}

/// Each part of a frame costs an HTTP/2 frame of its own, which is more than a copy of this many bytes.
const COPIED_BODY_BYTES_MAX: usize = 16 * 1024;

const APPLIED: u8 = 1;
const REFUSED: u8 = 2;
const REPLY: u8 = 3;
const DELIVER: u8 = 4;
const CANCELLED: u8 = 5;
const GAP: u8 = 6;
const TIMED_OUT: u8 = 7;
const SETTLED_BY_RECEIPT: u8 = 8;
const AVAILABLE: u8 = 9;
const DUPLICATE: u8 = 10;
const RECALLED: u8 = 11;
const FENCED: u8 = 12;
const ANNOTATIONS: u8 = 13;
const MISROUTED: u8 = 14;
const DELETED: u8 = 15;
const FULL: u8 = 16;
const REFUSED_DUPLICATE: u8 = 17;

impl PipeEvents {
    /// Encodes the events as a frame: the fields, followed by the bodies. Only small bodies are copied.
    #[must_use]
    pub fn encode(self) -> PeerFrame {
        let mut out = Vec::with_capacity(32 + self.events.len() * 32);
        out.put_u64_le(self.index);
        put_leader(&mut out, self.leader);
        out.put_varint(self.events.len() as u64);
        let mut bodies = Vec::new();
        for (event, body) in self.events {
            put_event(&mut out, &event);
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
    pub fn decode(message: &Bytes) -> Result<Self, Truncated> {
        let mut reader = Reader::new(message);
        let index = reader.u64()?;
        let leader = get_leader(&mut reader)?;
        let mut found = Vec::new();
        for _ in 0..reader.varint()? {
            let event = get_event(&mut reader)?;
            let length = usize::try_from(reader.varint()?).map_err(|_| Truncated)?;
            found.push((event, length));
        }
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

fn put_event(out: &mut Vec<u8>, event: &PipeEvent) {
    match event {
        PipeEvent::Applied(seq) => {
            out.put_u8(APPLIED);
            out.put_varint(*seq);
        }
        PipeEvent::Gap(seq) => {
            out.put_u8(GAP);
            out.put_varint(*seq);
        }
        PipeEvent::Fenced(epoch) => {
            out.put_u8(FENCED);
            out.put_varint(*epoch);
        }
        PipeEvent::Refused(seq, why) => {
            out.put_u8(match why {
                Refusal::ByQueue => REFUSED,
                Refusal::Misrouted => MISROUTED,
                Refusal::Deleted => DELETED,
                Refusal::Duplicate => REFUSED_DUPLICATE,
                Refusal::Full(_) => FULL,
            });
            out.put_varint(*seq);
            if let Refusal::Full(queue) = why {
                out.put_varint(queue.0);
            }
        }
        PipeEvent::Duplicate(seq, first) => {
            out.put_u8(DUPLICATE);
            out.put_varint(*seq);
            out.put_u128_le(first.id);
            out.put_varint(first.number);
        }
        PipeEvent::Reply(seq, reply) => {
            out.put_u8(REPLY);
            out.put_varint(*seq);
            put_reply(out, reply);
        }
        PipeEvent::Deliver(delivery) => {
            out.put_u8(DELIVER);
            put_delivery(out, delivery);
        }
        PipeEvent::Annotations(queue, position, annotations) => {
            out.put_u8(ANNOTATIONS);
            out.put_varint(queue.0);
            out.put_varint(position.0);
            put_annotations(out, annotations);
        }
        PipeEvent::Cancelled(consumer) => {
            out.put_u8(CANCELLED);
            out.put_varint(consumer.0);
        }
        PipeEvent::TimedOut(timed_out) => {
            out.put_u8(TIMED_OUT);
            out.put_varint(timed_out.consumer.0);
            out.put_flag(timed_out.close);
            out.put_varint(timed_out.timeout.map_or(u64::MAX, |timeout| timeout.0));
        }
        PipeEvent::SettledByReceipt(consumer, no) => {
            out.put_u8(SETTLED_BY_RECEIPT);
            out.put_varint(consumer.0);
            out.put_varint(*no);
        }
        PipeEvent::Recalled(consumer) => {
            out.put_u8(RECALLED);
            out.put_varint(consumer.0);
        }
        PipeEvent::Available(queue) => {
            out.put_u8(AVAILABLE);
            out.put_varint(queue.0);
        }
    }
}

fn get_event(reader: &mut Reader<'_>) -> Result<PipeEvent, Truncated> {
    Ok(match reader.u8()? {
        APPLIED => PipeEvent::Applied(reader.varint()?),
        GAP => PipeEvent::Gap(reader.varint()?),
        FENCED => PipeEvent::Fenced(reader.varint()?),
        FULL => PipeEvent::Refused(reader.varint()?, Refusal::Full(QueueId(reader.varint()?))),
        REFUSED => PipeEvent::Refused(reader.varint()?, Refusal::ByQueue),
        REFUSED_DUPLICATE => PipeEvent::Refused(reader.varint()?, Refusal::Duplicate),
        DELETED => PipeEvent::Refused(reader.varint()?, Refusal::Deleted),
        MISROUTED => PipeEvent::Refused(reader.varint()?, Refusal::Misrouted),
        DUPLICATE => {
            let seq = reader.varint()?;
            let (low, high) = (reader.u64()?, reader.u64()?);
            let id = u128::from(high) << 64 | u128::from(low);
            let number = reader.varint()?;
            PipeEvent::Duplicate(seq, OriginalPublish { id, number })
        }
        REPLY => PipeEvent::Reply(reader.varint()?, get_reply(reader)?),
        DELIVER => PipeEvent::Deliver(get_delivery(reader)?),
        ANNOTATIONS => PipeEvent::Annotations(
            QueueId(reader.varint()?),
            Position(reader.varint()?),
            get_annotations(reader)?,
        ),
        CANCELLED => PipeEvent::Cancelled(ConsumerId(reader.varint()?)),
        TIMED_OUT => PipeEvent::TimedOut(TimedOut {
            consumer: ConsumerId(reader.varint()?),
            close: reader.flag()?,
            timeout: Some(Millis(reader.varint()?)).filter(|timeout| timeout.0 != u64::MAX),
        }),
        SETTLED_BY_RECEIPT => {
            PipeEvent::SettledByReceipt(ConsumerId(reader.varint()?), reader.varint()?)
        }
        RECALLED => PipeEvent::Recalled(ConsumerId(reader.varint()?)),
        AVAILABLE => PipeEvent::Available(QueueId(reader.varint()?)),
        _ => return Err(Truncated),
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::Position;
    use leveret_queue::set::{Delivery, EndedLease, ReceivedRun, Reply, Rewound};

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
                first: Some(Millis(0)),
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
            Reply::Late,
            Reply::Received {
                runs: vec![
                    ReceivedRun {
                        delivery,
                        receives: 2,
                        first: Millis(1 << 40),
                    };
                    2
                ],
                at: Millis(1 << 41),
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
                next: (leveret_base::Millis(2), 3),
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
        assert_eq!(WatchHeader::decode(&head.encode()), Ok(head));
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
            let bytes = request.encode();
            assert_eq!(WatchRequest::decode(&bytes), Ok(request));

            let of_earlier_release = WatchRequest::decode(&bytes[..33]).unwrap();
            let misrouted = || PipeEvent::Refused(9, Refusal::Misrouted);
            assert_eq!(request.adapt(misrouted()), misrouted());
            assert_eq!(
                of_earlier_release.adapt(misrouted()),
                PipeEvent::Refused(9, Refusal::ByQueue)
            );
        }
    }
}
