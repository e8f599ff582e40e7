//! Decides which queues to move, spread or gather.
//!
//! The planner is pure: it takes a [`View`] of the load, the [`Damping`] of earlier steps and the time, and returns steps. Disk space comes
//! first, then home zones, then load. A set takes part in one step at a time, and then sits out one window, until its average shows the
//! step's effect.

use std::collections::BTreeSet;

use tokio::time::Instant;

use super::damping::Damping;
use super::view::{Bottleneck, PlacedQueue, SetView, View};
use crate::rules::{DISK_ALARM, DISK_FULL, has_room_at_home};
use leveret_base::{QueueId, SetId};
use leveret_replication::load_report::QueueLoad;

/// A resource is hot above this utilisation, if that is also 1.25 times the mean.
pub(super) const HOT: u64 = 70;
/// A move must lower the utilisation of the busier of its two sets by this many points, if its source causes all of that.
const GAIN_MIN: u64 = 10;
/// If other sets cause a part of it, a smaller gain is enough, down to this.
const SHARED_GAIN_MIN: u64 = 3;
/// Queues leave a full set for one below this disk use.
const DISK_TARGET: u8 = 70;
const STEPS_MAX: usize = 4;
/// The number of queues that one step takes out of a set.
pub const QUEUES_PER_STEP: usize = 64;

/// The remedy that a step applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Takes queues out of a set that is full or retiring.
    Evacuate,
    /// Takes queues to their home zone.
    Return,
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
    sets.sort_by_key(|set| {
        std::cmp::Reverse((
            set.disk_used == DISK_ALARM,
            view.peak(set),
            set.average.load.rate,
        ))
    });
    for set in &sets {
        planner.add(planner.evacuate(set));
    }
    for set in &sets {
        planner.add(planner.return_home(set));
    }
    if view.knows_load {
        for set in &sets {
            planner.add(
                Bottleneck::ALL
                    .into_iter()
                    .find_map(|of| planner.relieve(set, of)),
            );
        }
        for (id, queue) in &view.queues {
            planner.add(planner.gather(*id, queue));
        }
    }
    planner.steps
}

/// Returns whether the queues of a set's home zone may return to it from a set in another zone.
pub fn accepts_returns(set: &SetView, from: &SetView, damping: &Damping, now: Instant) -> bool {
    !set.is_retiring
        && has_room_at_home(set.disk_used, from.disk_used)
        && damping.has_stayed_healthy(set.id, now)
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
    fn queue(&self, id: QueueId, set: SetId) -> Option<&'a PlacedQueue> {
        let queue = self.view.queues.get(&id)?;
        let is_free = !self.damping.is_paused(id, self.now)
            && !queue.active.iter().any(|set| self.busy.contains(set));
        (is_free && queue.active.contains(&set)).then_some(queue)
    }

    /// Returns the sets that may take queues from `from`. A queue never loses replicas by moving.
    fn targets(&self, from: &SetView) -> impl Iterator<Item = &'a SetView> {
        let (id, replicas) = (from.id, from.members.len());
        let sets = self
            .view
            .sets
            .iter()
            .filter(|set| !self.busy.contains(&set.id));
        sets.filter(move |set| set.id != id && !set.is_retiring && set.members.len() >= replicas)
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
        targets.sort_by_key(|set| {
            (
                set.disk_used / 10,
                self.view.peak(set) / 10,
                set.queue_count,
            )
        });
        let step = |to: &SetView, may_leave_home: bool| {
            let changes = self.moves(&ids, from, to, |queue| {
                may_leave_home || queue.is_at_home_in(to)
            })?;
            Some(Step {
                remedy: Remedy::Evacuate,
                from: from.id,
                to: to.id,
                changes,
                reason: format!(
                    "set {} {reason}; the fullest disk of set {} is {} % full",
                    from.id, to.id, to.disk_used
                ),
            })
        };
        [false, true]
            .into_iter()
            .find_map(|may_leave_home| targets.iter().find_map(|to| step(to, may_leave_home)))
    }

    /// Returns the changes that take some of these queues from one set to another, unless none can go.
    fn moves(
        &self,
        ids: &[QueueId],
        from: &SetView,
        to: &SetView,
        suits: impl Fn(&PlacedQueue) -> bool,
    ) -> Option<Vec<(QueueId, Vec<SetId>)>> {
        let change = |id: &QueueId| {
            let queue = self.queue(*id, from.id)?;
            let may_return = queue.draining.contains(&to.id);
            let fits =
                queue.can_move(from.load_of(*id)) && (may_return || !queue.has_part_in(to.id));
            (fits && suits(queue)).then(|| (*id, queue.replaced(from.id, to.id)))
        };
        let changes: Vec<_> = ids
            .iter()
            .filter_map(change)
            .take(QUEUES_PER_STEP)
            .collect();
        (!changes.is_empty()).then_some(changes)
    }

    /// Moves queues of another home zone to a set of that zone.
    fn return_home(&self, from: &SetView) -> Option<Step> {
        from.guests.first()?;
        let mut targets: Vec<&SetView> = self
            .targets(from)
            .filter(|to| accepts_returns(to, from, self.damping, self.now))
            .collect();
        targets.sort_by_key(|set| (set.is_spare, set.queue_count));
        targets.into_iter().find_map(|to| {
            let suits = |queue: &PlacedQueue| {
                queue.home_zone.is_some()
                    && queue.is_at_home_in(to)
                    && (!to.is_spare || queue.active.len() > 1)
            };
            Some(Step {
                remedy: Remedy::Return,
                from: from.id,
                to: to.id,
                changes: self.moves(&from.guests, from, to, suits)?,
                reason: format!("the home zone is {}", to.home_zone.as_ref()?),
            })
        })
    }

    /// Returns whether the utilisation of a set's resource shows the effect of all steps so far.
    fn is_settled(&self, set: &SetView, of: Bottleneck) -> bool {
        let is_quiet = |set: &SetView| {
            self.damping.is_settled(set.id, self.now) && !self.busy.contains(&set.id)
        };
        match of {
            Bottleneck::StateMachine => is_quiet(set),
            Bottleneck::Nodes => self
                .view
                .sets
                .iter()
                .filter(|other| other.shares_a_node_with(set))
                .all(is_quiet),
        }
    }

    /// Returns whether relieving one resource of `from` would add load to a hot resource of the other kind.
    fn adds_to_hot_resource(&self, from: &SetView, to: &SetView, relieved: Bottleneck) -> bool {
        match relieved {
            Bottleneck::Nodes => self.view.utilisation(to, Bottleneck::StateMachine).peak() > HOT,
            Bottleneck::StateMachine => {
                let added = to
                    .members
                    .iter()
                    .filter(|node| !from.members.contains(node));
                added
                    .filter_map(|node| self.view.nodes.get(node))
                    .any(|busy| {
                        busy.peak() > HOT.max(self.view.utilisation(from, Bottleneck::Nodes).peak())
                    })
            }
        }
    }

    /// Moves queues out of a set with a hot resource. If no move helps enough, spreads its busiest queue.
    fn relieve(&self, from: &SetView, of: Bottleneck) -> Option<Step> {
        let (utilisation, mean) = (self.view.utilisation(from, of), self.view.mean(of));
        let sustained = utilisation.sustained();
        if sustained <= HOT || sustained * 4 <= mean * 5 || !self.is_settled(from, of) {
            return None;
        }
        let peak = |set: &SetView| self.view.utilisation(set, of).peak();
        let mut targets: Vec<&SetView> = self.targets(from).collect();
        targets.retain(|to| {
            let has_room =
                to.disk_used <= DISK_FULL && peak(to) + 2 * GAIN_MIN <= utilisation.average;
            has_room && !self.adds_to_hot_resource(from, to, of) && self.is_settled(to, of)
        });
        targets.sort_by_key(|set| (peak(set), set.queue_count));
        let mut zones = BTreeSet::new();
        let mut best_of_each_zone = targets.iter().filter(|to| zones.insert(&to.home_zone));
        let moved = best_of_each_zone.find_map(|to| self.move_queues(from, to, of));
        let mut step = moved.or_else(|| self.spread(from, &targets, of))?;
        let resource = match of {
            Bottleneck::StateMachine => "set",
            Bottleneck::Nodes => "a disk or CPU of set",
        };
        step.reason = format!(
            "{resource} {} is {} % utilised, against a mean of {mean} %; {}",
            from.id, utilisation.average, step.reason
        );
        Some(step)
    }

    /// Chooses queues one by one, each time the one that lowers the busier set most, until that set is no longer hot.
    fn move_queues(&self, from: &SetView, to: &SetView, of: Bottleneck) -> Option<Step> {
        let is_candidate = |load: &&QueueLoad| {
            self.queue(load.queue, from.id).is_some_and(|queue| {
                // A spread queue first gets all the partitions that it may have.
                let parts = queue.active.len();
                (parts == 1 || (parts == queue.max_parts.max(queue.min_parts)))
                    && queue.draining.is_empty()
                    && !queue.has_part_in(to.id)
                    && queue.is_at_home_in(to)
                    && queue.can_move(Some(load))
                    && !self.damping.is_resting(load.queue, self.now)
            })
        };
        let mut candidates: Vec<&QueueLoad> =
            from.average.queues.iter().filter(is_candidate).collect();
        let (before, target) = (
            self.view.utilisation(from, of).average,
            self.view.utilisation(to, of),
        );
        // These figures are points multiplied by the set's rate, because a queue may cause less than one point.
        let (caused, scale) = (self.view.caused_by(from, of), from.average.load.rate.max(1));
        let busier = |moved: u64| {
            (before * scale)
                .saturating_sub(caused * moved)
                .max(target.peak() * scale + caused * moved)
        };
        let enough = (before - (GAIN_MIN * caused / before).max(SHARED_GAIN_MIN)) * scale;
        let (mut moved, mut changes) = (0, Vec::new());
        while busier(moved) > enough.min(HOT * scale) {
            let with = |at: &usize| busier(moved + candidates[*at].rate);
            let Some(at) = (0..candidates.len())
                .min_by_key(with)
                .filter(|at| with(at) < busier(moved))
            else {
                break;
            };
            let load = candidates.remove(at);
            moved += load.rate;
            changes.push((
                load.queue,
                self.queue(load.queue, from.id)?.replaced(from.id, to.id),
            ));
        }
        (busier(moved) <= enough).then(|| Step {
            remedy: Remedy::Move,
            from: from.id,
            to: to.id,
            changes,
            reason: format!(
                "the move shifts {} points to set {}, which is {} % utilised",
                self.view.share(from, moved, of),
                to.id,
                target.average
            ),
        })
    }

    fn spread(&self, from: &SetView, targets: &[&SetView], of: Bottleneck) -> Option<Step> {
        let load = from.average.queues.first()?;
        let queue = self.queue(load.queue, from.id)?;
        let before = self.view.utilisation(from, of).average;
        let (share, parts) = (self.view.share(from, load.rate, of), queue.active.len());
        let is_allowed =
            parts < queue.max_parts && queue.draining.is_empty() && !load.has_exclusive_consumer;
        if share * 2 <= before
            || !is_allowed
            || !self.damping.may_change_parts(load.queue, self.now)
        {
            return None;
        }
        let to = targets
            .iter()
            .find(|set| !queue.has_part_in(set.id) && queue.is_at_home_in(set))?;
        let target = self.view.utilisation(to, of);
        let new_share = self.view.total_share(load.queue, queue, of) / (parts as u64 + 1);
        (target.peak() + new_share < before).then(|| Step {
            remedy: Remedy::Spread,
            from: from.id,
            to: to.id,
            changes: vec![(
                load.queue,
                queue.active.iter().copied().chain([to.id]).collect(),
            )],
            reason: format!(
                "this queue causes {share} points of that, and set {} is {} % utilised",
                to.id, target.average
            ),
        })
    }

    /// Removes one partition of a queue that has more than it may have, or more than it needs.
    fn gather(&self, id: QueueId, queue: &PlacedQueue) -> Option<Step> {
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
        let from = *sets.iter().max_by_key(|set| {
            (
                set.disk_used > DISK_FULL,
                !queue.is_at_home_in(set),
                self.view.peak(set),
            )
        })?;
        self.queue(id, from.id)?;
        let (total, staying) = (
            self.view.largest_share(id, queue),
            sets.iter().filter(|set| set.id != from.id),
        );
        let added = total / (parts * (parts - 1)) as u64;
        let reason = if parts > queue.max_parts {
            format!(
                "it has {parts} partitions, and may have {}",
                queue.max_parts
            )
        } else if self.damping.has_stayed_cool(id, self.now)
            && staying.clone().all(|set| {
                let applying = self.view.utilisation(set, Bottleneck::StateMachine).peak();
                applying + added + GAIN_MIN <= HOT
                    && !self.adds_to_hot_resource(from, set, Bottleneck::StateMachine)
            })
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
