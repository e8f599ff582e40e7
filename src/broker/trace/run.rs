//! Collects trace events at their source, and merges similar ones before they are recorded.
//!
//! This keeps tracing cheap, because most messages differ from the previous one only by their position in a sequence. An event with the
//! next UID, the next delivery number and otherwise equal fields only increments the count of the previous event ([`Field::Times`]). Only
//! UIDs that the broker generated are merged, since only they have a known successor. The caller must record a run once it [is
//! full](EventRun::is_full).

use std::sync::Arc;

use leveret_base::Timestamp;
use leveret_base::coding::Writer as _;

use super::record::{Field, FieldWriter, Kind, TIMES_MAX};
use super::{Trace, Uid};

/// Size at which a run must be recorded.
const BYTES_MAX: usize = 64 << 10;
/// Encoded size of [`Field::Times`] with its value.
const TIMES_BYTES: usize = 4;

/// Consecutive events of one kind and one timestamp.
#[derive(Debug, Default)]
pub struct EventRun {
    /// The events, in the format of [`super::record`].
    pub(super) bytes: Vec<u8>,
    /// Number of messages that the events represent.
    pub(super) count: u64,
    last: Option<LastEvent>,
}

/// The last event of a run, into which further messages may be merged.
#[derive(Debug)]
struct LastEvent {
    row: MessageSequence,
    /// Offset of its count. All its own fields except the delivery number follow the count.
    times_at: usize,
}

/// Encodes the count field with a fixed width, so that it can be updated in place.
fn times(times: u64) -> [u8; TIMES_BYTES] {
    let more = |bits: u64| bits as u8 | 0x80;
    [
        Field::Times as u8,
        more(times),
        more(times >> 7),
        (times >> 14) as u8,
    ]
}

/// Messages with consecutive UIDs and, if leased, consecutive delivery numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MessageSequence {
    /// UID of the first message.
    pub uid: Uid,
    /// Delivery number of the first message.
    pub number: Option<u64>,
    /// Number of messages.
    pub times: u64,
    /// The UID that would continue the sequence, if known.
    next: Option<Uid>,
}

impl MessageSequence {
    /// Creates a sequence of one message.
    #[must_use]
    pub fn new(uid: Uid, number: Option<u64>) -> Self {
        Self {
            uid,
            number,
            times: 1,
            next: uid.is_generated().then(|| uid.next()),
        }
    }

    /// The UID that would continue the sequence, if known.
    #[must_use]
    pub const fn next(&self) -> Option<Uid> {
        self.next
    }

    /// Appends a message if it continues the sequence.
    #[inline]
    pub fn try_push(&mut self, uid: &Uid, number: Option<u64>) -> bool {
        let accepted = self.next.as_ref() == Some(uid) && self.can_extend(number, 1);
        if accepted {
            self.times += 1;
            self.next = Some(uid.next());
        }
        accepted
    }

    /// Appends another sequence if it continues this one.
    fn try_join(&mut self, other: &Self) -> bool {
        let accepted = self.next == Some(other.uid) && self.can_extend(other.number, other.times);
        if accepted {
            self.times += other.times;
            self.next = other.next;
        }
        accepted
    }

    fn can_extend(&self, number: Option<u64>, times: u64) -> bool {
        number == self.number.map(|first| first + self.times) && self.times + times <= TIMES_MAX
    }

    /// Returns `times` messages, after skipping the first `skip`.
    #[must_use]
    pub fn slice(&self, skip: u64, times: u64) -> Self {
        Self {
            uid: self.uid.plus(skip),
            number: self.number.map(|first| first + skip),
            times,
            next: match skip + times == self.times {
                true => self.next,
                false => Some(self.uid.plus(skip + times)),
            },
        }
    }
}

impl EventRun {
    /// Whether the run should be recorded before more is added.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.bytes.len() >= BYTES_MAX
    }

    /// Adds a queue event.
    pub fn add_queue_event(&mut self, own: impl FnOnce(&mut FieldWriter<'_>)) {
        self.last = None;
        self.count += 1;
        self.write(&[], |out| own(&mut FieldWriter(out)));
    }

    /// Adds an event for a sequence of messages. `own` writes the fields that apply to each of them.
    pub fn add(&mut self, row: &MessageSequence, own: impl FnOnce(&mut FieldWriter<'_>)) {
        self.count += row.times;
        let before = self.bytes.len();
        let mut times_at = 0;
        self.write(row.uid.as_bytes(), |out| {
            if let Some(number) = row.number {
                FieldWriter(out).number(Field::Number, number);
            }
            times_at = out.len();
            out.extend_from_slice(&times(row.times));
            own(&mut FieldWriter(out));
        });
        if let Some(last) = &mut self.last {
            let own = |at: usize, end| self.bytes.get(at + TIMES_BYTES..end);
            let alike = own(last.times_at, before) == own(times_at, self.bytes.len());
            if alike && last.row.try_join(row) {
                self.bytes.truncate(before);
                let place = last.times_at..last.times_at + TIMES_BYTES;
                self.bytes[place].copy_from_slice(&times(last.row.times));
                return;
            }
        }
        self.last = Some(LastEvent {
            row: *row,
            times_at,
        });
    }

    /// Prevents later events from being merged into the last one, which has per-message data for only its current messages.
    pub fn end_merging(&mut self) {
        self.last = None;
    }

    fn write(&mut self, uid: &[u8], own: impl FnOnce(&mut Vec<u8>)) {
        let out = &mut self.bytes;
        out.put_blob(uid);
        let at = out.len();
        out.extend_from_slice(&[0; 4]);
        own(out);
        let length = (out.len() - at - 4) as u32;
        out[at..at + 4].copy_from_slice(&length.to_le_bytes());
    }

    pub(super) fn clear(&mut self) {
        self.bytes.clear();
        self.count = 0;
        self.last = None;
    }
}

/// Buffers the events of a busy source, such as a connection.
#[derive(Debug, Default)]
pub struct EventBuffer {
    run: EventRun,
    key: Option<(Kind, Timestamp, Arc<[u8]>)>,
}

impl EventBuffer {
    /// Returns the run for events with this kind, time and `common` [`fields`](super::fields). First records the buffered run if it differs
    /// or is full.
    pub fn run(
        &mut self,
        trace: &Trace,
        kind: Kind,
        now: Timestamp,
        common: &Arc<[u8]>,
    ) -> &mut EventRun {
        let same_key = |(of, at, fields): &(Kind, Timestamp, Arc<[u8]>)| {
            (*of, *at) == (kind, now) && Arc::ptr_eq(fields, common)
        };
        if self.run.is_full() || !self.key.as_ref().is_some_and(same_key) {
            self.flush(trace);
            self.key = Some((kind, now, Arc::clone(common)));
        }
        &mut self.run
    }

    /// Records the buffered events.
    pub fn flush(&mut self, trace: &Trace) {
        if let Some((kind, now, common)) = self.key.take() {
            trace.record_run((kind, now), &common, &mut self.run);
        }
    }
}

#[cfg(test)]
mod test {
    use bytes::Bytes;

    use super::super::record::{Event, put, seal, split_record};
    use super::*;

    /// Reads a run back: the UID, delivery number and reason of each message.
    fn read(run: &EventRun) -> Vec<(String, Option<u64>, Vec<u8>)> {
        let mut out = Vec::new();
        assert!(put(&mut out, (Kind::Acked, Timestamp(1)), &[], &run.bytes));
        seal(&mut out).unwrap();
        let body = Bytes::copy_from_slice(split_record(&out).unwrap().0);
        let all = Event::parse_record(body)
            .flat_map(|event| (0..event.times).map(move |nth| event.nth_message(nth)));
        let summarize = |event: Event| {
            let number = event.fields().find_map(|(field, value)| match value {
                super::super::Value::Number(number) if field == Field::Number => Some(number),
                _ => None,
            });
            let reason = event.text(Field::Reason).unwrap_or_default().to_vec();
            let uid = String::from_utf8(event.uid().to_vec()).unwrap();
            (uid, number, reason)
        };
        all.map(summarize).collect()
    }

    #[test]
    fn merged_events_are_read_back_individually() {
        let generated = Uid::parse(b"AAAAAAAAAAAAAA9_").unwrap();
        let foreign = Uid::parse(b"order-1").unwrap();
        // Base UID, offset from it, delivery number, message count, reason.
        let rows = [
            (generated, 0, Some(5), 1, "a"),
            (generated, 1, Some(6), 1, "a"),
            (generated, 2, Some(7), 70, "a"),
            (generated, 72, Some(77), 1, "b"),
            (generated, 73, Some(79), 1, "b"),
            (generated, 75, Some(80), 1, "b"),
            (generated, 76, None, 1, "b"),
            (foreign, 0, None, 1, "b"),
            (foreign, 0, None, 1, "b"),
        ];
        let (mut run, mut want) = (EventRun::default(), Vec::new());
        for (first, offset, number, times, reason) in rows {
            let uid = first.plus(offset);
            let mut row = MessageSequence::new(uid, number);
            for nth in 1..times {
                assert!(row.try_push(&uid.plus(nth), number.map(|number| number + nth)));
            }
            run.add(&row, |fields| {
                fields.text(Field::Reason, reason);
            });
            want.extend((0..times).map(|nth| {
                let number = number.map(|number| number + nth);
                (
                    uid.plus(nth).as_str().to_owned(),
                    number,
                    reason.as_bytes().to_vec(),
                )
            }));
        }
        assert_eq!(read(&run), want);
        assert_eq!(run.count, want.len() as u64);
        // Seven events are written: the second and third are merged into the first.
        let alone = run.bytes.len();
        run.add(&MessageSequence::new(foreign, None), |_| {});
        assert!(alone < 7 * (run.bytes.len() - alone + 16));
    }

    #[test]
    fn event_never_exceeds_the_maximum_message_count() {
        let mut uid = Uid::new();
        let mut row = MessageSequence::new(uid, None);
        for _ in 1..TIMES_MAX {
            uid = uid.next();
            assert!(row.try_push(&uid, None));
        }
        assert!(!row.try_push(&uid.next(), None));
        let mut run = EventRun::default();
        for part in [row.slice(0, 10), row.slice(10, TIMES_MAX - 10)] {
            run.add(&part, |_| {});
        }
        let (one, next) = (run.bytes.len(), MessageSequence::new(uid.next(), None));
        run.add(&next, |_| {});
        assert_eq!(run.bytes.len(), 2 * one);
        assert_eq!(read(&run).len() as u64, TIMES_MAX + 1);
    }
}
