//! Events that gather where they happen before they are noted, and what is alike among them written once.
//!
//! Need: a message that is traced costs little more than one that is not, and most messages differ from the one before by their
//! place in a row only. Shape: an event whose message has the next uid, whose lease has the next number, and which is otherwise
//! as the last one is counted there ([`Field::Times`]). Only uids that the broker made are counted, since only of them it is
//! known how far apart they are. Bound: whoever gathers notes a run that [is full](Run::is_full).

use std::sync::Arc;

use leveret_base::Millis;
use leveret_base::coding::Writer as _;

use super::record::{Field, Kind, Recorder, TIMES_MAX};
use super::{Trace, Uid};

/// From so many bytes on it is to be noted.
const BYTES_MAX: usize = 64 << 10;
/// [`Field::Times`] with its number.
const TIMES_BYTES: usize = 4;

/// Neighbours of one kind and moment.
#[derive(Debug, Default)]
pub struct Run {
    /// As [`super::record`] has them.
    pub(super) bytes: Vec<u8>,
    /// For how many messages they stand.
    pub(super) count: u64,
    last: Option<Last>,
}

/// The last event, which may stand for more.
#[derive(Debug)]
struct Last {
    row: Row,
    /// Where its count stands; what it has besides its number is behind it.
    times_at: usize,
}

/// The field, as wide for one as for the most.
fn times(times: u64) -> [u8; TIMES_BYTES] {
    let more = |bits: u64| bits as u8 | 0x80;
    [
        Field::Times as u8,
        more(times),
        more(times >> 7),
        (times >> 14) as u8,
    ]
}

/// Messages in a row: each has the uid, and of a lease the number, that comes after the one before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row {
    /// Of the first.
    pub uid: Uid,
    /// Of the first one's lease.
    pub number: Option<u64>,
    /// How many they are.
    pub times: u64,
    /// Of the one that would come next, if that is known.
    next: Option<Uid>,
}

impl Row {
    /// One message.
    #[must_use]
    pub fn new(uid: Uid, number: Option<u64>) -> Self {
        Self {
            uid,
            number,
            times: 1,
            next: uid.is_made().then(|| uid.next()),
        }
    }

    /// Which message would come next, if that is known.
    #[must_use]
    pub const fn next(&self) -> Option<Uid> {
        self.next
    }

    /// Takes one more message if it comes next.
    #[inline]
    pub fn take(&mut self, uid: &Uid, number: Option<u64>) -> bool {
        let takes = self.next.as_ref() == Some(uid) && self.takes(number, 1);
        if takes {
            self.times += 1;
            self.next = Some(uid.next());
        }
        takes
    }

    /// Takes those of another row if they come next.
    fn join(&mut self, other: &Self) -> bool {
        let takes = self.next == Some(other.uid) && self.takes(other.number, other.times);
        if takes {
            self.times += other.times;
            self.next = other.next;
        }
        takes
    }

    fn takes(&self, number: Option<u64>, times: u64) -> bool {
        number == self.number.map(|first| first + self.times) && self.times + times <= TIMES_MAX
    }

    /// So many of them, behind the first so many.
    #[must_use]
    pub fn part(&self, skip: u64, times: u64) -> Self {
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

impl Run {
    /// Whether it should be noted before more is added.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.bytes.len() >= BYTES_MAX
    }

    /// An event of a queue.
    pub fn add_of_queue(&mut self, own: impl FnOnce(&mut Recorder<'_>)) {
        self.last = None;
        self.count += 1;
        self.write(&[], |out| own(&mut Recorder(out)));
    }

    /// An event of messages, and what is known of each of them.
    pub fn add(&mut self, row: &Row, own: impl FnOnce(&mut Recorder<'_>)) {
        self.count += row.times;
        let before = self.bytes.len();
        let mut times_at = 0;
        self.write(row.uid.as_bytes(), |out| {
            if let Some(number) = row.number {
                Recorder(out).number(Field::Number, number);
            }
            times_at = out.len();
            out.extend_from_slice(&times(row.times));
            own(&mut Recorder(out));
        });
        if let Some(last) = &mut self.last {
            let own = |at: usize, end| self.bytes.get(at + TIMES_BYTES..end);
            let alike = own(last.times_at, before) == own(times_at, self.bytes.len());
            if alike && last.row.join(row) {
                self.bytes.truncate(before);
                let place = last.times_at..last.times_at + TIMES_BYTES;
                self.bytes[place].copy_from_slice(&times(last.row.times));
                return;
            }
        }
        self.last = Some(Last {
            row: *row,
            times_at,
        });
    }

    /// What comes next is not counted with the last event, which says more of each message than there are counts for.
    pub fn part(&mut self) {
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

/// What one who does much, as a connection does, has to note.
#[derive(Debug, Default)]
pub struct Gathered {
    run: Run,
    about: Option<(Kind, Millis, Arc<[u8]>)>,
}

impl Gathered {
    /// Where events of this kind and moment gather that have these [`fields`](super::fields) in common. What gathered and is
    /// of another kind is noted.
    pub fn run(&mut self, trace: &Trace, kind: Kind, now: Millis, common: &Arc<[u8]>) -> &mut Run {
        let is_it = |(of, at, fields): &(Kind, Millis, Arc<[u8]>)| {
            (*of, *at) == (kind, now) && Arc::ptr_eq(fields, common)
        };
        if self.run.is_full() || !self.about.as_ref().is_some_and(is_it) {
            self.note(trace);
            self.about = Some((kind, now, Arc::clone(common)));
        }
        &mut self.run
    }

    /// Notes what gathered.
    pub fn note(&mut self, trace: &Trace) {
        if let Some((kind, now, common)) = self.about.take() {
            trace.note_run((kind, now), &common, &mut self.run);
        }
    }
}

#[cfg(test)]
mod test {
    use bytes::Bytes;

    use super::super::record::{Event, next, put, seal};
    use super::*;

    /// What is read of a run: uid, number and reason of each message.
    fn read(run: &Run) -> Vec<(String, Option<u64>, Vec<u8>)> {
        let mut out = Vec::new();
        assert!(put(&mut out, (Kind::Acked, Millis(1)), &[], &run.bytes));
        seal(&mut out).unwrap();
        let body = Bytes::copy_from_slice(next(&out).unwrap().0);
        let all =
            Event::all(body).flat_map(|event| (0..event.times).map(move |nth| event.one(nth)));
        let told = |event: Event| {
            let number = event.fields().find_map(|(field, value)| match value {
                super::super::Value::Number(number) if field == Field::Number => Some(number),
                _ => None,
            });
            let reason = event.text(Field::Reason).unwrap_or_default().to_vec();
            let uid = String::from_utf8(event.uid().to_vec()).unwrap();
            (uid, number, reason)
        };
        all.map(told).collect()
    }

    #[test]
    fn neighbours_come_back_one_by_one_however_they_were_counted() {
        let made = Uid::of(b"AAAAAAAAAAAAAA9_").unwrap();
        let foreign = Uid::of(b"order-1").unwrap();
        // How far the uid is from the first, the lease's number, how many, why.
        let rows = [
            (made, 0, Some(5), 1, "a"),
            (made, 1, Some(6), 1, "a"),
            (made, 2, Some(7), 70, "a"),
            (made, 72, Some(77), 1, "b"),
            (made, 73, Some(79), 1, "b"),
            (made, 75, Some(80), 1, "b"),
            (made, 76, None, 1, "b"),
            (foreign, 0, None, 1, "b"),
            (foreign, 0, None, 1, "b"),
        ];
        let (mut run, mut want) = (Run::default(), Vec::new());
        for (first, far, number, times, reason) in rows {
            let uid = first.plus(far);
            let mut row = Row::new(uid, number);
            for nth in 1..times {
                assert!(row.take(&uid.plus(nth), number.map(|number| number + nth)));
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
        // Seven are written: the second and third are counted with the first.
        let alone = run.bytes.len();
        run.add(&Row::new(foreign, None), |_| {});
        assert!(alone < 7 * (run.bytes.len() - alone + 16));
    }

    #[test]
    fn no_event_stands_for_more_than_it_can_say() {
        let mut uid = Uid::new();
        let mut row = Row::new(uid, None);
        for _ in 1..TIMES_MAX {
            uid = uid.next();
            assert!(row.take(&uid, None));
        }
        assert!(!row.take(&uid.next(), None));
        let mut run = Run::default();
        for part in [row.part(0, 10), row.part(10, TIMES_MAX - 10)] {
            run.add(&part, |_| {});
        }
        let (one, next) = (run.bytes.len(), Row::new(uid.next(), None));
        run.add(&next, |_| {});
        assert_eq!(run.bytes.len(), 2 * one);
        assert_eq!(read(&run).len() as u64, TIMES_MAX + 1);
    }
}
