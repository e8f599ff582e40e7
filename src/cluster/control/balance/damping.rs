//! The waiting periods that keep the planner from oscillating. All are multiples of the averaging window. A new controller starts
//! without any.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::planner::{Remedy, Step};
use leveret_base::{QueueId, SetId};

/// A queue that was moved for its load is not moved for load again for this many windows.
const REST_WINDOWS: u32 = 30;
/// A queue whose step failed is left alone for this many windows.
const PAUSE_WINDOWS: u32 = 5;
/// A queue gains or loses one partition in this many windows.
const PARTS_WINDOWS: u32 = 2;
/// A spread queue is gathered after its load has been low for this many windows.
const COOL_WINDOWS: u32 = 30;
/// Queues return to a set of their home zone after it has been healthy for this many windows.
const HEALTHY_WINDOWS: u32 = 5;

/// The times at which waiting periods end.
#[derive(Debug)]
pub struct Damping {
    window: Duration,
    settling: BTreeMap<SetId, Instant>,
    resting: BTreeMap<QueueId, Instant>,
    paused: BTreeMap<QueueId, Instant>,
    changing_parts: BTreeMap<QueueId, Instant>,
    cooling: BTreeMap<QueueId, Instant>,
    /// A queue that has left a full disk does not return at once, because it could fill that disk again.
    evacuated: BTreeMap<QueueId, Instant>,
    recovering: BTreeMap<SetId, Instant>,
}

fn waits<K: Ord>(ends: &BTreeMap<K, Instant>, key: &K, now: Instant) -> bool {
    ends.get(key).is_some_and(|end| now < *end)
}

impl Damping {
    pub fn new(window: Duration) -> Self {
        Self {
            window,
            settling: BTreeMap::new(),
            resting: BTreeMap::new(),
            paused: BTreeMap::new(),
            changing_parts: BTreeMap::new(),
            cooling: BTreeMap::new(),
            evacuated: BTreeMap::new(),
            recovering: BTreeMap::new(),
        }
    }

    /// Notes which spread queues have a low load now, and forgets the periods that have ended.
    pub fn observe(&mut self, cool: &BTreeSet<QueueId>, now: Instant) {
        self.settling.retain(|_, end| now < *end);
        for ends in [
            &mut self.resting,
            &mut self.paused,
            &mut self.changing_parts,
            &mut self.evacuated,
        ] {
            ends.retain(|_, end| now < *end);
        }
        self.cooling.retain(|queue, _| cool.contains(queue));
        for queue in cool {
            self.cooling
                .entry(*queue)
                .or_insert(now + self.window * COOL_WINDOWS);
        }
    }

    /// Notes which sets are healthy in their home zone now.
    pub fn observe_homes(&mut self, healthy: &BTreeSet<SetId>, now: Instant) {
        self.recovering.retain(|set, _| healthy.contains(set));
        for set in healthy {
            self.recovering
                .entry(*set)
                .or_insert(now + self.window * HEALTHY_WINDOWS);
        }
    }

    /// Notes the end of a step. The queues in `unchanged` stayed where they were.
    pub fn finish(&mut self, step: &Step, unchanged: &[QueueId], now: Instant) {
        let after = |windows| now + self.window * windows;
        for (queue, sets) in &step.changes {
            let (ends, windows) = match step.remedy {
                _ if unchanged.contains(queue) => (&mut self.paused, PAUSE_WINDOWS),
                Remedy::Move | Remedy::Evacuate => (&mut self.resting, REST_WINDOWS),
                Remedy::Spread | Remedy::Gather | Remedy::Return => {
                    (&mut self.changing_parts, PARTS_WINDOWS)
                }
            };
            ends.insert(*queue, after(windows));
            if step.remedy == Remedy::Evacuate {
                self.evacuated.insert(*queue, after(REST_WINDOWS));
            }
            for set in sets.iter().chain([&step.from]) {
                self.settling.insert(*set, after(1));
            }
        }
    }

    /// Returns whether a set's average shows the effect of its last step.
    pub fn is_settled(&self, set: SetId, now: Instant) -> bool {
        !waits(&self.settling, &set, now)
    }

    pub fn is_resting(&self, queue: QueueId, now: Instant) -> bool {
        waits(&self.resting, &queue, now)
    }

    pub fn is_paused(&self, queue: QueueId, now: Instant) -> bool {
        waits(&self.paused, &queue, now)
    }

    pub fn may_change_parts(&self, queue: QueueId, now: Instant) -> bool {
        !waits(&self.changing_parts, &queue, now)
    }

    pub fn has_stayed_healthy(&self, set: SetId, now: Instant) -> bool {
        self.recovering.get(&set).is_some_and(|end| *end <= now)
    }

    pub fn may_return(&self, queue: QueueId, now: Instant) -> bool {
        !self.is_paused(queue, now) && !waits(&self.evacuated, &queue, now)
    }

    pub fn has_stayed_cool(&self, queue: QueueId, now: Instant) -> bool {
        self.cooling.get(&queue).is_some_and(|end| *end <= now)
    }
}
