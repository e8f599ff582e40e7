//! The [planner's](super::planner) input: the broker sets, their queues, and the load that each queue puts on a [`Bottleneck`].

use std::collections::{BTreeMap, BTreeSet};

use super::planner::HOT;
use crate::load::history::{SetAverage, Utilisation};
use crate::rules::Movable;
use leveret_base::{NodeId, QueueId, SetId};
use leveret_replication::load_report::QueueLoad;

/// A spread queue whose partitions together stay below this utilisation is gathered.
const COOL: u64 = 30;

/// A resource that can limit a broker set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bottleneck {
    /// The set applies one entry at a time, and replicates only a few at a time. Any other set can relieve it.
    StateMachine,
    /// All sets on a node share its disk and its cores. Only a set on other nodes can relieve them.
    Nodes,
}

impl Bottleneck {
    pub const ALL: [Self; 2] = [Self::Nodes, Self::StateMachine];
}

/// A broker set that has a leader.
#[derive(Clone, Debug, Default)]
pub struct SetView {
    pub id: SetId,
    pub members: Vec<NodeId>,
    /// The disk time of its replicas, in percent.
    pub disk_times: BTreeMap<NodeId, u64>,
    /// The share of time in which it blocks the publishers of a node.
    pub blocking: Utilisation,
    pub queue_count: u64,
    /// The used share of its fullest member's disk.
    pub disk_used: u8,
    pub is_retiring: bool,
    pub is_spare: bool,
    pub home_zone: Option<String>,
    pub average: SetAverage,
    /// Some of the queues that are active in it, if it is retiring or has a disk alarm.
    pub residents: Vec<QueueId>,
    /// Some of the queues that are active in it, and could be in a set of their home zone instead.
    pub guests: Vec<QueueId>,
}

/// A queue that the controller may place.
#[derive(Clone, Debug)]
pub struct PlacedQueue {
    pub active: Vec<SetId>,
    pub draining: Vec<SetId>,
    pub movable: Movable,
    pub min_parts: usize,
    /// 1 if the queue must not be spread.
    pub max_parts: usize,
    /// Its home zone, unless that has no sets.
    pub home_zone: Option<String>,
}

/// The planner's input.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub sets: Vec<SetView>,
    pub nodes: BTreeMap<NodeId, Utilisation>,
    /// The busiest queues, the residents, the guests and the spread queues, except those that an operator has placed.
    pub queues: BTreeMap<QueueId, PlacedQueue>,
    /// Whether the reports are complete enough for decisions by load. Decisions by disk space do not need them all.
    pub knows_load: bool,
}

impl SetView {
    pub fn shares_a_node_with(&self, other: &Self) -> bool {
        self.members.iter().any(|node| other.members.contains(node))
    }

    pub fn load_of(&self, queue: QueueId) -> Option<&QueueLoad> {
        self.average.queues.iter().find(|load| load.queue == queue)
    }
}

impl PlacedQueue {
    pub fn has_part_in(&self, set: SetId) -> bool {
        self.active.contains(&set) || self.draining.contains(&set)
    }

    /// Returns whether a set is in the queue's home zone. Any set suits a queue without one.
    pub fn is_at_home_in(&self, set: &SetView) -> bool {
        self.home_zone.is_none() || self.home_zone == set.home_zone
    }

    /// Returns the active sets with `to` in place of `from`.
    pub fn replaced(&self, from: SetId, to: SetId) -> Vec<SetId> {
        let others = self.active.iter().copied().filter(|set| *set != from);
        others.chain([to]).collect()
    }

    pub fn can_move(&self, load: Option<&QueueLoad>) -> bool {
        match self.movable {
            Movable::Always => true,
            Movable::WhenEmpty => load.is_none_or(|load| load.is_empty),
            Movable::Never => false,
        }
    }
}

impl View {
    pub fn set(&self, id: SetId) -> Option<&SetView> {
        self.sets.iter().find(|set| set.id == id)
    }

    fn busiest_member(&self, set: &SetView) -> Option<(Utilisation, NodeId)> {
        let members = set
            .members
            .iter()
            .filter_map(|node| Some((*self.nodes.get(node)?, *node)));
        members.max_by_key(|(busy, _)| (busy.peak(), busy.sustained()))
    }

    pub fn utilisation(&self, set: &SetView, of: Bottleneck) -> Utilisation {
        match of {
            Bottleneck::StateMachine => {
                let applying = Utilisation {
                    average: set.average.load.utilisation,
                    recent: set.average.recent,
                };
                // If a disk or a CPU explains why publishers wait, another set on the same nodes would not help them.
                match self.utilisation(set, Bottleneck::Nodes).peak() > HOT || self.nodes.is_empty()
                {
                    true => applying,
                    false => applying.max(set.blocking),
                }
            }
            Bottleneck::Nodes => self.busiest_member(set).unwrap_or_default().0,
        }
    }

    /// Returns the utilisation of a set's busiest resource.
    pub fn peak(&self, set: &SetView) -> u64 {
        Bottleneck::ALL
            .into_iter()
            .map(|of| self.utilisation(set, of).peak())
            .fold(0, u64::max)
    }

    /// Returns the mean utilisation of all resources of one kind.
    pub fn mean(&self, of: Bottleneck) -> u64 {
        let all: Vec<u64> = match of {
            Bottleneck::StateMachine => self
                .sets
                .iter()
                .map(|set| self.utilisation(set, of).average)
                .collect(),
            Bottleneck::Nodes => self.nodes.values().map(|node| node.average).collect(),
        };
        all.iter().sum::<u64>() / all.len().max(1) as u64
    }

    /// Returns the points of a resource's utilisation that a set causes. The sets of a node share its points by their disk time.
    pub fn caused_by(&self, set: &SetView, of: Bottleneck) -> u64 {
        match of {
            Bottleneck::StateMachine => self.utilisation(set, of).average,
            Bottleneck::Nodes => self.busiest_member(set).map_or(0, |(busy, node)| {
                let time_of = |set: &SetView| set.disk_times.get(&node).copied().unwrap_or(0);
                busy.average * time_of(set) / self.sets.iter().map(time_of).sum::<u64>().max(1)
            }),
        }
    }

    /// Returns the points of a resource's utilisation that this part of a set's message rate causes.
    pub fn share(&self, set: &SetView, rate: u64, of: Bottleneck) -> u64 {
        self.caused_by(set, of) * rate / set.average.load.rate.max(1)
    }

    /// Returns the utilisation that a queue causes in all its active sets together.
    pub fn total_share(&self, id: QueueId, queue: &PlacedQueue, of: Bottleneck) -> u64 {
        let sets = queue.active.iter().filter_map(|set| self.set(*set));
        sets.filter_map(|set| Some(self.share(set, set.load_of(id)?.rate, of)))
            .sum()
    }

    /// Like [`Self::total_share`], for the resource that the queue uses most.
    pub fn largest_share(&self, id: QueueId, queue: &PlacedQueue) -> u64 {
        Bottleneck::ALL
            .into_iter()
            .map(|of| self.total_share(id, queue, of))
            .fold(0, u64::max)
    }

    /// Returns the spread queues whose load is low enough for gathering.
    pub fn cool_queues(&self) -> BTreeSet<QueueId> {
        let is_cool = |id, queue: &PlacedQueue| {
            queue.active.len() > queue.min_parts && self.largest_share(id, queue) < COOL
        };
        let cool = self
            .queues
            .iter()
            .filter(|(id, queue)| self.knows_load && is_cool(**id, queue));
        cool.map(|(id, _)| *id).collect()
    }
}
