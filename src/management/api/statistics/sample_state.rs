//! The sampler's state: rates for all objects, and sample histories for the objects that users request.
//!
//! Histories are kept for the node's totals and for up to [`WATCHED_MAX`] objects. An object's history starts when it is first requested,
//! and ends after [`WATCH_TICKS`] ticks without a request. At the limit, the least recently requested object is evicted. A queue's history
//! starts with its past from the [`QueueJournal`].

use tokio::time::Instant;

use super::rates::RateTracker;
use super::samples::{LENGTHS, QUEUE, SampledObject};
use crate::api::message::history::{BASIC, SampleHistory};
use crate::api::queue::queue_journal::{JournalKey, QueueJournal};
use leveret_base::{HashMap, SetId};

const WATCHED_MAX: usize = 512;
/// One day, in ticks.
const WATCH_TICKS: u32 = 17_280;

/// An object whose history was requested.
#[derive(Debug)]
pub struct WatchedHistory {
    pub history: SampleHistory,
    /// Ticks until the history is dropped.
    ticks_left: u32,
}

/// Everything that the sampler keeps between ticks.
#[derive(Debug, Default)]
pub struct SampleState {
    pub tick: u64,
    pub trackers: HashMap<SampledObject, RateTracker>,
    pub watched: HashMap<SampledObject, WatchedHistory>,
    /// The last tick in which all watched objects had been requested, so that none could be evicted.
    full_at_tick: u64,
    journal: QueueJournal,
    pub node: Option<SampleHistory>,
    /// The history of [`crate::api::web::coverage::LengthSample`]s for all virtual hosts together.
    pub lengths: Option<SampleHistory>,
    pub last: Option<Instant>,
    /// Each broker set's dead-letter counters at the last tick.
    pub dead_letters: HashMap<SetId, [u64; 4]>,
}

/// Returns the journal's key for a queue or a partition. Other objects are not in the journal.
fn journal_key(object: &SampledObject) -> Option<JournalKey> {
    match object {
        SampledObject::Queue(queue) => Some((*queue, None)),
        SampledObject::Part(queue, set) => Some((*queue, Some(*set))),
        _ => None,
    }
}

impl SampleState {
    /// Records an object's values at time `at`, which is `seconds` after the previous tick.
    pub fn record(&mut self, object: SampledObject, values: &[u64], (at, seconds): (u64, f64)) {
        if let Some(watched) = self.watched.get_mut(&object) {
            watched.history.push(at, values);
        }
        let key = journal_key(&object);
        let mut is_new = false;
        let tracker = self.trackers.entry(object).or_insert_with(|| {
            is_new = true;
            RateTracker::new(values)
        });
        if let Some(key) = key {
            if is_new {
                self.journal.record(key, &[]);
            } else if !tracker.last(values.len()).eq(values.iter().copied()) {
                let previous: Vec<u64> = tracker.last(values.len()).collect();
                self.journal.record(key, &previous);
            }
        }
        tracker.update(values, seconds, self.tick);
    }

    /// Completes the tick at time `at`. Drops the objects that it did not sample, and the histories that no client requests.
    pub fn finish_tick(&mut self, at: u64) {
        self.journal.finish_sample(at);
        self.trackers.retain(|_, tracker| tracker.tick == self.tick);
        self.watched.retain(|_, watched| {
            watched.ticks_left = watched.ticks_left.saturating_sub(1);
            watched.ticks_left > 0
        });
    }

    /// Returns what is known about the past of an object that is not watched yet.
    fn past(&self, object: &SampledObject) -> SampleHistory {
        let Some((key, tracker)) = journal_key(object).zip(self.trackers.get(object)) else {
            return SampleHistory::new(BASIC);
        };
        let current = tracker.last(QUEUE.len() + LENGTHS.len()).collect();
        self.journal.history(key, current)
    }
}

/// Starts or extends an object's history. Does nothing if the limit is reached and every watched object was requested since the last tick.
pub fn watch(state: &mut SampleState, object: &SampledObject) {
    if let Some(watched) = state.watched.get_mut(object) {
        watched.ticks_left = WATCH_TICKS;
        return;
    }
    if state.watched.len() >= WATCHED_MAX {
        if state.full_at_tick == state.tick {
            return;
        }
        let stalest = state
            .watched
            .iter()
            .min_by_key(|(_, watched)| watched.ticks_left);
        let stalest = stalest.filter(|(_, watched)| watched.ticks_left < WATCH_TICKS);
        let Some(stalest) = stalest.map(|(object, _)| object.clone()) else {
            state.full_at_tick = state.tick;
            return;
        };
        state.watched.remove(&stalest);
    }
    let watched = WatchedHistory {
        history: state.past(object),
        ticks_left: WATCH_TICKS,
    };
    state.watched.insert(object.clone(), watched);
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;
    use crate::api::message::history::{SampleRanges, details};
    use leveret_base::QueueId;

    #[test]
    fn newly_watched_object_evicts_the_least_recently_requested() {
        let mut state = SampleState {
            tick: 1,
            ..SampleState::default()
        };
        let queue = |id: usize| SampledObject::Queue(QueueId(id as u64));
        let all = 0..WATCHED_MAX;
        all.clone().for_each(|id| watch(&mut state, &queue(id)));
        // All watched objects were requested in this tick.
        watch(&mut state, &queue(WATCHED_MAX));
        assert!(!state.watched.contains_key(&queue(WATCHED_MAX)));
        state.tick += 1;
        state
            .watched
            .values_mut()
            .for_each(|one| one.ticks_left -= 1);
        all.skip(1).for_each(|id| watch(&mut state, &queue(id)));
        watch(&mut state, &queue(WATCHED_MAX));
        assert!(state.watched.contains_key(&queue(WATCHED_MAX)));
        assert!(!state.watched.contains_key(&queue(0)));
        assert_eq!(state.watched.len(), WATCHED_MAX);
    }

    #[test]
    fn a_queue_has_its_past_samples_when_it_is_first_watched() {
        let (mut state, queue) = (SampleState::default(), SampledObject::Queue(QueueId(1)));
        for (tick, value) in (1..).zip([None, Some(0), Some(4), Some(4), Some(9)]) {
            state.tick = tick;
            if let Some(value) = value {
                state.record(queue.clone(), &[value; 11], (tick * 5_000, 5.0));
            }
            state.finish_tick(tick * 5_000);
        }
        watch(&mut state, &queue);
        let range = SampleRanges::from(json!([[60, 5]])).lengths;
        let details = details(
            0.0,
            Some((&state.watched[&queue].history, 10)),
            range,
            (0, 0),
        );
        let samples = details["samples"].as_array().unwrap().iter();
        assert_eq!(
            samples.map(|sample| &sample["sample"]).collect::<Vec<_>>(),
            [9, 4, 4, 0]
        );
    }
}
