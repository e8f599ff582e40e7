//! A first-in, first-out list of runs that takes about seven bytes for each.
//!
//! Its first and last run are decoded, so a queue whose consumers keep up encodes nothing. The others are encoded as in a
//! [page](crate::set::index::pages).

use crate::set::index::{Run, get_run, put_run};
use leveret_base::coding::{CodecError, Reader, Stored};

/// An empty list keeps a buffer of at most this size.
const IDLE_BYTES_MAX: usize = 256;

/// The runs `first`, then those in `bytes[start..]`, then `last`. Only a list of at least two runs has a `last`.
#[derive(Default)]
pub(crate) struct PackedRuns {
    first: Option<Run>,
    last: Option<Run>,
    bytes: Vec<u8>,
    start: usize,
    /// The positions to which the next run to read, and the next to write, are relative.
    read_base: u64,
    write_base: u64,
    len: usize,
}

fn next_run(reader: &mut Reader<'_>, base: &mut u64) -> Option<Run> {
    (!reader.is_empty()).then(|| {
        get_run(reader, base).unwrap_or_else(|_| unreachable!("a run in memory is invalid"))
    })
}

impl PackedRuns {
    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn front(&self) -> Option<&Run> {
        self.first.as_ref()
    }

    pub fn front_mut(&mut self) -> Option<&mut Run> {
        self.first.as_mut()
    }

    pub fn back_mut(&mut self) -> Option<&mut Run> {
        self.last.as_mut().or(self.first.as_mut())
    }

    pub fn push_back(&mut self, run: Run) {
        self.len += 1;
        if self.first.is_none() {
            self.first = Some(run);
        } else if let Some(previous) = self.last.replace(run) {
            put_run(&mut self.bytes, &previous, &mut self.write_base);
        }
    }

    pub fn pop_front(&mut self) -> Option<Run> {
        let first = self.first?;
        self.len -= 1;
        let mut reader = Reader::new(&self.bytes[self.start..]);
        self.first = next_run(&mut reader, &mut self.read_base).or_else(|| self.last.take());
        self.start += reader.offset();
        if self.start == self.bytes.len() {
            self.start = 0;
            self.bytes.clear();
            self.bytes.shrink_to(IDLE_BYTES_MAX);
        }
        Some(first)
    }

    /// Removes the first `count` runs, and frees their memory.
    pub fn take_front(&mut self, count: usize) -> Vec<Run> {
        let runs = std::iter::from_fn(|| self.pop_front())
            .take(count)
            .collect();
        self.bytes = self.bytes[std::mem::take(&mut self.start)..].to_vec();
        runs
    }

    pub fn iter(&self) -> impl Iterator<Item = Run> + '_ {
        let (mut reader, mut base) = (Reader::new(&self.bytes[self.start..]), self.read_base);
        let encoded = std::iter::from_fn(move || next_run(&mut reader, &mut base));
        self.first.into_iter().chain(encoded).chain(self.last)
    }
}

impl FromIterator<Run> for PackedRuns {
    fn from_iter<I: IntoIterator<Item = Run>>(runs: I) -> Self {
        let mut list = Self::default();
        runs.into_iter().for_each(|run| list.push_back(run));
        list.bytes.shrink_to_fit();
        list
    }
}

/// Encoded as a list of [`Run`].
impl Stored for PackedRuns {
    fn put(&self, out: &mut Vec<u8>) {
        self.len.put(out);
        self.iter().for_each(|run| run.put(out));
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        (0..from.varint()?).map(|_| Run::get(from)).collect()
    }
}

#[cfg(test)]
mod test {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;
    use leveret_base::{Position, Timestamp};

    proptest! {
        #[test]
        fn behaves_and_encodes_like_a_deque(steps in prop::collection::vec((0..8u8, 0..1000u64, any::<u32>(), any::<u64>()), 0..300)) {
            let (mut packed, mut deque) = (PackedRuns::default(), VecDeque::new());
            for (action, index, size, expiry) in steps {
                match action {
                    0 | 1 => prop_assert_eq!(packed.pop_front(), deque.pop_front()),
                    2 => prop_assert_eq!(packed.take_front(2), deque.drain(..deque.len().min(2)).collect::<Vec<_>>()),
                    3 => packed.back_mut().into_iter().chain(deque.back_mut()).for_each(|run| run.count += 1),
                    _ => {
                        let first = Position::new(index, 1);
                        let run = Run { key: 0, first, count: 1, size, expires_at: Timestamp(expiry), group: size % 2 };
                        packed.push_back(run);
                        deque.push_back(run);
                    }
                }
                prop_assert!(packed.iter().eq(deque.iter().copied()));
                prop_assert_eq!((packed.len(), packed.front()), (deque.len(), deque.front()));
            }
            let (mut bytes, mut expected) = (Vec::new(), Vec::new());
            packed.put(&mut bytes);
            deque.put(&mut expected);
            prop_assert_eq!(&bytes, &expected);
            prop_assert!(PackedRuns::get(&mut Reader::new(&bytes)).unwrap().iter().eq(deque));
        }
    }
}
