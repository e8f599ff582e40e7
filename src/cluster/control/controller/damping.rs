//! The controller's memory of its recent changes, which damps the next ones. A new leader of the topology starts without any.
//!
//! All periods are multiples of `leveret.cluster.balance.window`, the time over which load is averaged.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use leveret_base::{NodeId, SetId};
use leveret_topology::SetRecord;

use crate::planner::GroupStatus;
use crate::planner::{ClusterState, Goal};

/// A set keeps a leader that was chosen for its load for this many windows. Advice for a set is repeated as rarely.
const SET_REST: u32 = 5;
/// A node is not relieved again for this many windows, so that its reports show the effect first.
const NODE_REST: u32 = 2;
/// A node that failed to catch up receives no replica for this many windows.
const FAILURE_REST: u32 = 5;
/// A new replica has this many windows to catch up, plus the time to copy the set at [`COPY_RATE_MIN`].
const MOVE_LIMIT: u32 = 10;
/// Bytes per second.
const COPY_RATE_MIN: u64 = 1 << 20;
/// A short window does not make a healthy move fail.
const MOVE_LIMIT_MIN: Duration = Duration::from_secs(120);

/// The time until which each set or node is left alone.
type Rests<K> = BTreeMap<K, Instant>;

/// Drops the rests that have ended, and returns the subjects of the others.
fn resting<K: Copy + Ord, C: FromIterator<K>>(rests: &mut Rests<K>, now: Instant) -> C {
    rests.retain(|_, until| *until > now);
    rests.keys().copied().collect()
}

pub(super) struct PlanHistory {
    window: Duration,
    leading_since: Instant,
    sets: Rests<SetId>,
    advised: Rests<SetId>,
    relieved: Rests<NodeId>,
    failed: Rests<NodeId>,
    /// The sets that wait for a new voter, each with its record's generation and the time since which it has had a leader.
    moves: BTreeMap<SetId, (u64, Instant)>,
    /// True if a record has changed since the groups were last observed.
    has_new_changes: bool,
}

impl PlanHistory {
    pub fn new(window: Duration, now: Instant) -> Self {
        Self {
            window,
            leading_since: now,
            sets: Rests::new(),
            advised: Rests::new(),
            relieved: Rests::new(),
            failed: Rests::new(),
            moves: BTreeMap::new(),
            has_new_changes: false,
        }
    }

    /// Remembers a change of a set's record.
    pub fn note(&mut self, set: SetId, goal: Goal, now: Instant) {
        self.has_new_changes = true;
        if let Goal::Cpu(_) | Goal::Traffic = goal {
            self.sets.insert(set, now + self.window * SET_REST);
        }
        match goal {
            Goal::Cpu(node) | Goal::Disk(node) => {
                self.relieved.insert(node, now + self.window * NODE_REST)
            }
            Goal::Withdrawal(node) => self.failed.insert(node, now + self.window * FAILURE_REST),
            _ => None,
        };
    }

    /// Returns true, and starts a rest, unless advice for this set was given recently.
    pub fn may_advise(&mut self, set: SetId, now: Instant) -> bool {
        self.advised.retain(|_, until| *until > now);
        let is_due = !self.advised.contains_key(&set);
        self.advised
            .entry(set)
            .or_insert(now + self.window * SET_REST);
        is_due
    }

    /// Returns true if a move may be under way, so that the groups must be observed.
    pub fn has_moves(&self) -> bool {
        self.has_new_changes || !self.moves.is_empty()
    }

    /// Notes which sets have a leader and wait for a new voter.
    pub fn observe_moves(
        &mut self,
        sets: &[SetRecord],
        groups: &BTreeMap<SetId, GroupStatus>,
        now: Instant,
    ) {
        let moves = sets.iter().filter_map(|set| {
            let group = groups.get(&set.id).filter(|group| group.has_leader)?;
            set.members
                .iter()
                .find(|node| !group.voters.contains(node))?;
            let known = self.moves.get(&set.id).copied();
            let known = known.filter(|(generation, _)| *generation == set.generation);
            Some((set.id, known.unwrap_or((set.generation, now))))
        });
        self.moves = moves.collect();
        self.has_new_changes = false;
    }

    /// Marks the sets and nodes in `state` that rest or have stalled at the time `now`.
    pub fn apply(&mut self, state: &mut ClusterState, now: Instant) {
        state.resting_sets = resting(&mut self.sets, now);
        state.resting_nodes = resting(&mut self.relieved, now);
        state.failed_nodes = resting(&mut self.failed, now);
        let stalled = self.moves.iter().filter_map(|(set, (_, since))| {
            let bytes = state.load.set_bytes.get(set).copied().unwrap_or(0);
            let copy = Duration::from_secs(bytes / COPY_RATE_MIN);
            let limit = (self.window * MOVE_LIMIT).max(MOVE_LIMIT_MIN) + copy;
            (now - *since >= limit).then_some((*set, limit))
        });
        state.stalled_sets = stalled.collect();
        // Until a new controller has learned where the traffic comes from, equal counts could take leaders away from their clients.
        let mut profiles = state.layout.profiles.values();
        if now < self.leading_since + self.window / 4 && profiles.any(|one| one.zone.is_some()) {
            let sets = state.sets.iter().map(|set| set.id);
            let used = sets.filter(|set| !state.empty_sets.contains(set));
            state.resting_sets.extend(used);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    #[test]
    fn sets_and_nodes_rest_after_a_transfer_for_load_or_a_failed_move() {
        let begin = Instant::now();
        let (mut damping, mut state) = (PlanHistory::new(MINUTE, begin), ClusterState::default());
        damping.note(SetId(1), Goal::Cpu(NodeId(2)), begin);
        damping.note(SetId(2), Goal::Counts, begin);
        damping.note(SetId(3), Goal::Withdrawal(NodeId(3)), begin);
        for (minutes, resting, advises) in [
            (0, [1, 1, 1], true),
            (2, [1, 0, 1], false),
            (5, [0; 3], true),
        ] {
            let now = begin + MINUTE * minutes;
            damping.apply(&mut state, now);
            let (sets, nodes) = (state.resting_sets.len(), state.resting_nodes.len());
            assert_eq!([sets, nodes, state.failed_nodes.len()], resting);
            assert_eq!(damping.may_advise(SetId(1), now), advises);
        }
    }

    #[test]
    fn a_move_stalls_after_a_time_that_grows_with_the_set() {
        let begin = Instant::now();
        let (mut damping, mut state) = (PlanHistory::new(MINUTE, begin), ClusterState::default());
        let mut set = SetRecord {
            id: SetId(1),
            members: vec![NodeId(1)],
            leader: NodeId(1),
            generation: 1,
            ..SetRecord::default()
        };
        let groups = BTreeMap::from([(set.id, GroupStatus::as_recorded(&set))]);
        set.members.push(NodeId(2));
        state.load.set_bytes.insert(set.id, 120 << 20);
        for (minutes, generation, stalled) in [(0, 1, 0), (11, 1, 0), (12, 1, 1), (13, 2, 0)] {
            let now = begin + MINUTE * minutes;
            set.generation = generation;
            damping.observe_moves(std::slice::from_ref(&set), &groups, now);
            damping.apply(&mut state, now);
            assert_eq!(state.stalled_sets.len(), stalled, "after {minutes} minutes");
        }
    }
}
