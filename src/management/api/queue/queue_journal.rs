//! The past statistics of all queues on this node, from which a queue's history is filled when it is first requested.
//!
//! A history for each queue would take gigabytes with 100,000 queues, although most of them are idle. The journal instead has one frame per
//! sample time, with the values of only those queues that changed before the next frame. A queue's value at some time is in the first frame
//! from then on that lists it, or else it is the current value. So an idle queue costs nothing.
//!
//! Frames are merged as they age, to the resolutions of [`BASIC`]. Beyond [`BYTES_MAX`] the oldest are dropped, so the history gets
//! shorter as more queues are busy.

use std::collections::VecDeque;

use crate::api::message::history::{BASIC, SampleHistory};
use leveret_base::coding::{Reader, Writer};
use leveret_base::{QueueId, SetId};

const BYTES_MAX: usize = 16 << 20;

/// A queue, or one of its partitions.
pub type JournalKey = (QueueId, Option<SetId>);

/// The values at one sample time of the queues that changed afterwards.
#[derive(Debug, Default)]
struct Frame {
    /// Milliseconds since the epoch.
    at: u64,
    /// The offset in `values` of each queue. Sorted once the frame is complete.
    index: Vec<(JournalKey, u32)>,
    /// For each queue, a count and that many varints. The count is 0 if the queue was not on this node yet.
    values: Vec<u8>,
}

impl Frame {
    fn push(&mut self, key: JournalKey, values: &[u64]) {
        self.index.push((key, self.values.len() as u32));
        self.values.put_varint(values.len() as u64);
        values
            .iter()
            .for_each(|value| self.values.put_varint(*value));
    }

    fn complete(&mut self) {
        self.index.sort_unstable();
        self.index.shrink_to_fit();
        self.values.shrink_to_fit();
    }

    fn find(&self, key: JournalKey) -> Option<u32> {
        let at = self
            .index
            .binary_search_by_key(&key, |(key, _)| *key)
            .ok()?;
        Some(self.index[at].1)
    }

    fn read(&self, offset: u32) -> Vec<u64> {
        let mut reader = Reader::new(&self.values[offset as usize..]);
        let count = reader.varint().unwrap_or(0);
        (0..count).map_while(|_| reader.varint().ok()).collect()
    }

    /// Takes over the queues that only the following frame lists. They had the same values at this frame's time.
    fn absorb(&mut self, next: &Self) {
        let missing = next
            .index
            .iter()
            .filter(|(key, _)| self.find(*key).is_none());
        let missing: Vec<_> = missing.collect();
        if missing.is_empty() {
            return;
        }
        for (key, offset) in missing {
            self.push(*key, &next.read(*offset));
        }
        self.complete();
    }

    fn bytes(&self) -> usize {
        self.index.capacity() * size_of::<(JournalKey, u32)>() + self.values.capacity()
    }
}

/// The changes of all queues' statistics.
#[derive(Debug, Default)]
pub struct QueueJournal {
    /// Oldest first.
    frames: VecDeque<Frame>,
    /// The frame of the last complete sample. It receives the old values while the next sample is taken.
    open: Option<Frame>,
}

impl QueueJournal {
    /// Records the values that a queue had before they changed. `previous` is empty if the queue is new.
    pub fn record(&mut self, key: JournalKey, previous: &[u64]) {
        if let Some(open) = &mut self.open {
            open.push(key, previous);
        }
    }

    /// Completes the sample taken at `at`, in milliseconds.
    pub fn finish_sample(&mut self, at: u64) {
        let next = Frame {
            at,
            ..Frame::default()
        };
        if let Some(mut frame) = self.open.replace(next) {
            frame.complete();
            self.frames.push_back(frame);
        }
        for frame in std::mem::take(&mut self.frames) {
            // Frames that are not older than `at` remain if the clock was set back.
            if frame.at < at && BASIC.iter().any(|tier| tier.retains(frame.at, at)) {
                self.frames.push_back(frame);
            } else if let Some(previous) = self.frames.back_mut() {
                previous.absorb(&frame);
            }
        }
        let mut bytes = self.bytes();
        while bytes > BYTES_MAX
            && let Some(oldest) = self.frames.pop_front()
        {
            bytes -= oldest.bytes();
        }
    }

    fn bytes(&self) -> usize {
        self.frames.iter().map(Frame::bytes).sum()
    }

    /// Builds the history of a queue up to the last complete sample. `current` are its latest recorded values.
    pub fn history(&self, key: JournalKey, current: Vec<u64>) -> SampleHistory {
        let mut samples = Vec::new();
        let mut values = current;
        if let Some(open) = &self.open {
            if let Some((_, offset)) = open.index.iter().find(|(listed, _)| *listed == key) {
                values = open.read(*offset);
            }
            samples.push((open.at, values.clone()));
        }
        for frame in self.frames.iter().rev() {
            if let Some(offset) = frame.find(key) {
                values = frame.read(offset);
            }
            samples.push((frame.at, values.clone()));
        }
        let known = samples
            .iter()
            .take_while(|(_, values)| !values.is_empty())
            .count();
        let mut history = SampleHistory::new(BASIC);
        for (at, values) in samples[..known].iter().rev() {
            history.push(*at, values);
        }
        history
    }
}

#[cfg(test)]
mod test {
    use serde_json::{Value, json};

    use super::*;
    use crate::api::message::history::{SampleRanges, details};

    fn key(queue: u64) -> JournalKey {
        (QueueId(queue), None)
    }

    fn samples(history: &SampleHistory, age: u64, incr: u64) -> Value {
        let range = SampleRanges::from(json!([[age, incr]])).lengths;
        details(0.0, Some((history, 0)), range, (0, 0))["samples"].take()
    }

    #[test]
    fn a_history_from_the_journal_equals_one_that_was_sampled_all_along() {
        // Each queue's first sample, and the number of samples between its changes.
        let queues = [
            (0, 1),
            (0, 7),
            (0, 1_000),
            (0, u64::MAX),
            (17_950, 3),
            (5_001, 130),
        ];
        let value = |tick: u64, period: u64| [5 + tick / period];
        let mut journal = QueueJournal::default();
        let mut expected: Vec<_> = queues.iter().map(|_| SampleHistory::new(BASIC)).collect();
        let last = 18_007;
        for tick in 0..=last {
            for (queue, (first, period)) in
                (0..).zip(queues).filter(|(_, (first, _))| tick >= *first)
            {
                if tick == first {
                    journal.record(key(queue), &[]);
                } else if value(tick, period) != value(tick - 1, period) {
                    journal.record(key(queue), &value(tick - 1, period));
                }
                expected[queue as usize].push(tick * 5_000, &value(tick, period));
            }
            journal.finish_sample(tick * 5_000);
        }
        for ((queue, (_, period)), expected) in (0..).zip(queues).zip(&expected) {
            let history = journal.history(key(queue), value(last, period).to_vec());
            for (age, incr) in [(600, 5), (3_600, 60), (28_800, 600), (86_400, 1_800)] {
                assert_eq!(
                    samples(&history, age, incr),
                    samples(expected, age, incr),
                    "queue {queue}, {age} s"
                );
            }
        }
    }

    #[test]
    fn memory_is_bounded_with_100_000_busy_queues() {
        let mut journal = QueueJournal::default();
        for tick in 1..=8 {
            (0..100_000).for_each(|queue| journal.record(key(queue), &[tick - 1; 11]));
            journal.finish_sample(tick * 5_000);
            assert!(journal.bytes() <= BYTES_MAX);
        }
        let samples = samples(&journal.history(key(99_999), vec![8; 11]), 600, 5);
        assert_eq!(samples[2], json!({"timestamp": 30_000, "sample": 6}));
        assert!(samples[7].is_null(), "the oldest frame was dropped");
    }
}
