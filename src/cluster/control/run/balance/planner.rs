//! Decides which queues to move, spread or gather.
//!
//! The planner is pure: it takes a [`View`] of the load, the [`Damping`] of earlier steps and the time, and returns steps. Disk space comes
//! before load. A set takes part in one step at a time, and then sits out one window, until its average shows the step's effect.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;

use super::damping::Damping;
use crate::run::load::history::SetAverage;
use crate::run::moves::Movable;
use leveret_base::{QueueId, SetId};
use leveret_replication::load_report::QueueLoad;

/// A set is hot above this utilisation, if that is also 1.25 times the mean.
const HOT: u64 = 70;
/// A move must lower the utilisation of the busier of its two sets by this many points.
const GAIN_MIN: u64 = 10;
/// A spread queue whose partitions together stay below this utilisation is gathered.
const COOL: u64 = 30;
/// Above this disk use, a set's queues take their new messages elsewhere.
pub const DISK_FULL: u8 = 80;
/// They go to a set below this disk use.
const DISK_TARGET: u8 = 70;
/// The disk use of a set in which a member has a disk alarm.
pub const DISK_ALARM: u8 = 100;
const STEPS_MAX: usize = 4;
/// The number of queues that one step takes out of a set.
pub const QUEUES_PER_STEP: usize = 64;

/// A broker set that has a leader.
#[derive(Clone, Debug, Default)]
pub struct SetView {
    pub id: SetId,
    pub replicas: usize,
    pub queue_count: u64,
    /// The used share of its fullest member's disk.
    pub disk_used: u8,
    pub is_retiring: bool,
    pub average: SetAverage,
    /// Some of the queues that are active in it, if it is retiring or has a disk alarm.
    pub residents: Vec<QueueId>,
}

/// A queue that the controller may place.
#[derive(Clone, Debug)]
pub struct QueueView {
    pub active: Vec<SetId>,
    pub draining: Vec<SetId>,
    pub movable: Movable,
    pub min_parts: usize,
    /// 1 if the queue must not be spread.
    pub max_parts: usize,
}

/// The planner's input.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub sets: Vec<SetView>,
    /// The busiest queues, the residents and the spread queues, except those that an operator has placed.
    pub queues: BTreeMap<QueueId, QueueView>,
    /// Whether the reports are complete enough for decisions by load. Decisions by disk space do not need them all.
    pub knows_load: bool,
}

/// The remedy that a step applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Takes queues out of a set that is full or retiring.
    Evacuate,
    Move,
    Spread,
    Gather,
}

/// A change to the placement of queues that are active in the set `from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub remedy: Remedy,
    pub from: SetId,
    /// The set that gets new partitions. For [`Remedy::Gather`], it is `from`.
    pub to: SetId,
    /// Each queue with its new active sets.
    pub changes: Vec<(QueueId, Vec<SetId>)>,
    /// The figures that led to the step.
    pub reason: String,
}

impl SetView {
    fn utilisation(&self) -> u64 {
        self.average.load.utilisation
    }

    /// Returns the points of this set's utilisation that a queue causes.
    fn share(&self, queue: &QueueLoad) -> u64 {
        self.utilisation() * queue.rate / self.average.load.rate.max(1)
    }

    fn load_of(&self, queue: QueueId) -> Option<&QueueLoad> {
        self.average.queues.iter().find(|load| load.queue == queue)
    }
}

impl QueueView {
    fn has_part_in(&self, set: SetId) -> bool {
        self.active.contains(&set) || self.draining.contains(&set)
    }

    /// Returns the active sets with `to` in place of `from`.
    fn replaced(&self, from: SetId, to: SetId) -> Vec<SetId> {
        let others = self.active.iter().copied().filter(|set| *set != from);
        others.chain([to]).collect()
    }

    fn can_move(&self, load: Option<&QueueLoad>) -> bool {
        match self.movable {
            Movable::Always => true,
            Movable::WhenEmpty => load.is_none_or(|load| load.is_empty),
            Movable::Never => false,
        }
    }
}

impl View {
    fn set(&self, id: SetId) -> Option<&SetView> {
        self.sets.iter().find(|set| set.id == id)
    }

    /// Returns the utilisation that a queue causes in all its active sets together.
    fn total_share(&self, id: QueueId, queue: &QueueView) -> u64 {
        let sets = queue.active.iter().filter_map(|set| self.set(*set));
        sets.filter_map(|set| Some(set.share(set.load_of(id)?)))
            .sum()
    }

    /// Returns the spread queues whose load is low enough for gathering.
    pub fn cool_queues(&self) -> BTreeSet<QueueId> {
        let is_cool = |id, queue: &QueueView| {
            queue.active.len() > queue.min_parts && self.total_share(id, queue) < COOL
        };
        let cool = self
            .queues
            .iter()
            .filter(|(id, queue)| self.knows_load && is_cool(**id, queue));
        cool.map(|(id, _)| *id).collect()
    }
}

/// Returns the steps to start now. `running` has the sets `(from, to)` of the steps in progress.
pub fn plan(view: &View, damping: &Damping, running: &[(SetId, SetId)], now: Instant) -> Vec<Step> {
    let mut planner = Planner {
        view,
        damping,
        now,
        busy: running.iter().flat_map(|(from, to)| [*from, *to]).collect(),
        steps: Vec::new(),
        room: STEPS_MAX.saturating_sub(running.len()),
    };
    let mut sets: Vec<&SetView> = view.sets.iter().collect();
    sets.sort_by_key(|set| std::cmp::Reverse((set.disk_used == DISK_ALARM, set.utilisation())));
    for set in &sets {
        planner.add(planner.evacuate(set));
    }
    if view.knows_load {
        for set in &sets {
            planner.add(planner.relieve(set));
        }
        for (id, queue) in &view.queues {
            planner.add(planner.gather(*id, queue));
        }
    }
    planner.steps
}

struct Planner<'a> {
    view: &'a View,
    damping: &'a Damping,
    now: Instant,
    busy: BTreeSet<SetId>,
    steps: Vec<Step>,
    room: usize,
}

impl<'a> Planner<'a> {
    fn add(&mut self, step: Option<Step>) {
        if let Some(step) =
            step.filter(|step| self.steps.len() < self.room && !self.busy.contains(&step.from))
        {
            self.busy.extend([step.from, step.to]);
            self.steps.push(step);
        }
    }

    /// Returns a queue that is active in `set`, unless it is paused or part of another step.
    fn queue(&self, id: QueueId, set: SetId) -> Option<&'a QueueView> {
        let queue = self.view.queues.get(&id)?;
        let is_free = !self.damping.is_paused(id, self.now)
            && !queue.active.iter().any(|set| self.busy.contains(set));
        (is_free && queue.active.contains(&set)).then_some(queue)
    }

    /// Returns the sets that may take queues from `from`. A queue never loses replicas by moving.
    fn targets(&self, from: &SetView) -> impl Iterator<Item = &'a SetView> {
        let (id, replicas) = (from.id, from.replicas);
        let sets = self
            .view
            .sets
            .iter()
            .filter(|set| !self.busy.contains(&set.id));
        sets.filter(move |set| set.id != id && !set.is_retiring && set.replicas >= replicas)
    }

    /// Routes new messages away from a set whose disks are full, and empties a set that is retiring.
    fn evacuate(&self, from: &SetView) -> Option<Step> {
        let (limit, reason) = match from.disk_used {
            DISK_ALARM.. => (DISK_ALARM, "has a disk alarm".to_owned()),
            _ if from.is_retiring => (DISK_ALARM, "is retiring".to_owned()),
            used if used > DISK_FULL => (DISK_TARGET, format!("has a disk that is {used} % full")),
            _ => return None,
        };
        let growing = from.average.queues.iter().filter(|load| load.has_publishes);
        let mut ids: Vec<QueueId> = growing.map(|load| load.queue).collect();
        ids.extend(
            from.residents
                .iter()
                .filter(|id| !ids.contains(id))
                .collect::<Vec<_>>(),
        );
        let mut targets: Vec<&SetView> = self
            .targets(from)
            .filter(|set| set.disk_used < limit)
            .collect();
        targets.sort_by_key(|set| (set.disk_used / 10, set.utilisation() / 10, set.queue_count));
        targets.into_iter().find_map(|to| {
            let change = |id: &QueueId| {
                let queue = self.queue(*id, from.id)?;
                let fits = queue.can_move(from.load_of(*id)) && !queue.has_part_in(to.id);
                fits.then(|| (*id, queue.replaced(from.id, to.id)))
            };
            let changes: Vec<_> = ids
                .iter()
                .filter_map(change)
                .take(QUEUES_PER_STEP)
                .collect();
            (!changes.is_empty()).then(|| Step {
                remedy: Remedy::Evacuate,
                from: from.id,
                to: to.id,
                changes,
                reason: format!(
                    "set {} {reason}; the fullest disk of set {} is {} % full",
                    from.id, to.id, to.disk_used
                ),
            })
        })
    }

    /// Moves queues out of a hot set. If no move helps enough, spreads its busiest queue.
    fn relieve(&self, from: &SetView) -> Option<Step> {
        let sets = &self.view.sets;
        let mean = sets.iter().map(SetView::utilisation).sum::<u64>() / sets.len().max(1) as u64;
        let sustained = from.utilisation().min(from.average.recent);
        let is_settled = |set: &SetView| self.damping.is_settled(set.id, self.now);
        if sustained <= HOT || sustained * 4 <= mean * 5 || !is_settled(from) {
            return None;
        }
        let targets = self
            .targets(from)
            .filter(|set| set.disk_used <= DISK_FULL && is_settled(set));
        let mut targets: Vec<&SetView> = targets.collect();
        targets.sort_by_key(|set| (peak(set), set.queue_count));
        let moved = targets.first().and_then(|to| self.move_queues(from, to));
        let mut step = moved.or_else(|| self.spread(from, &targets))?;
        step.reason = format!(
            "set {} is {} % utilised, against a mean of {mean} %; {}",
            from.id,
            from.utilisation(),
            step.reason
        );
        Some(step)
    }

    /// Chooses queues one by one, each time the one that lowers the busier set most, until that set is no longer hot.
    fn move_queues(&self, from: &SetView, to: &SetView) -> Option<Step> {
        let is_candidate = |load: &&QueueLoad| {
            self.queue(load.queue, from.id).is_some_and(|queue| {
                let is_whole = queue.active.len() == 1 && queue.draining.is_empty();
                is_whole
                    && queue.can_move(Some(load))
                    && !self.damping.is_resting(load.queue, self.now)
            })
        };
        let mut candidates: Vec<&QueueLoad> =
            from.average.queues.iter().filter(is_candidate).collect();
        let (before, mut moved, mut changes) = (from.utilisation(), 0, Vec::new());
        let busier = |moved: u64| before.saturating_sub(moved).max(peak(to) + moved);
        while busier(moved) > HOT || busier(moved) + GAIN_MIN > before {
            let best =
                (0..candidates.len()).min_by_key(|at| busier(moved + from.share(candidates[*at])));
            let Some(at) =
                best.filter(|at| busier(moved + from.share(candidates[*at])) < busier(moved))
            else {
                break;
            };
            let load = candidates.remove(at);
            moved += from.share(load);
            changes.push((load.queue, vec![to.id]));
        }
        (busier(moved) + GAIN_MIN <= before).then(|| Step {
            remedy: Remedy::Move,
            from: from.id,
            to: to.id,
            changes,
            reason: format!(
                "the move shifts {moved} points to set {}, which is {} % utilised",
                to.id,
                to.utilisation()
            ),
        })
    }

    fn spread(&self, from: &SetView, targets: &[&SetView]) -> Option<Step> {
        let load = from.average.queues.first()?;
        let queue = self.queue(load.queue, from.id)?;
        let (share, parts) = (from.share(load), queue.active.len());
        let is_allowed =
            parts < queue.max_parts && queue.draining.is_empty() && !load.has_exclusive_consumer;
        if share * 2 <= from.utilisation()
            || !is_allowed
            || !self.damping.may_change_parts(load.queue, self.now)
        {
            return None;
        }
        let to = targets.iter().find(|set| !queue.has_part_in(set.id))?;
        let new_share = self.view.total_share(load.queue, queue) / (parts as u64 + 1);
        (peak(to) + new_share < from.utilisation()).then(|| Step {
            remedy: Remedy::Spread,
            from: from.id,
            to: to.id,
            changes: vec![(
                load.queue,
                queue.active.iter().copied().chain([to.id]).collect(),
            )],
            reason: format!(
                "this queue causes {share} points of that, and set {} is {} % utilised",
                to.id,
                to.utilisation()
            ),
        })
    }

    /// Removes one partition of a queue that has more than it may have, or more than it needs.
    fn gather(&self, id: QueueId, queue: &QueueView) -> Option<Step> {
        let parts = queue.active.len();
        if parts <= queue.min_parts.max(1)
            || !queue.draining.is_empty()
            || !self.damping.may_change_parts(id, self.now)
        {
            return None;
        }
        let sets: Vec<&SetView> = queue
            .active
            .iter()
            .map(|set| self.view.set(*set))
            .collect::<Option<_>>()?;
        let from = *sets
            .iter()
            .max_by_key(|set| (set.disk_used > DISK_FULL, set.utilisation()))?;
        self.queue(id, from.id)?;
        let (total, staying) = (
            self.view.total_share(id, queue),
            sets.iter().filter(|set| set.id != from.id),
        );
        let added = total / (parts * (parts - 1)) as u64;
        let reason = if parts > queue.max_parts {
            format!(
                "it has {parts} partitions, and may have {}",
                queue.max_parts
            )
        } else if self.damping.has_stayed_cool(id, self.now)
            && staying
                .clone()
                .all(|set| peak(set) + added + GAIN_MIN <= HOT)
        {
            format!("its {parts} partitions together cause only {total} % utilisation")
        } else {
            return None;
        };
        Some(Step {
            remedy: Remedy::Gather,
            from: from.id,
            to: from.id,
            changes: vec![(id, staying.map(|set| set.id).collect())],
            reason,
        })
    }
}

/// Returns the higher of a set's average and recent utilisation. A set whose load is rising is a poor target.
fn peak(set: &SetView) -> u64 {
    set.utilisation().max(set.average.recent)
}
