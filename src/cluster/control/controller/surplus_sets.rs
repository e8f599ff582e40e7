//! Retires the broker sets that exceed the number that the cluster should have.
//!
//! The topology's leader marks a surplus set as retiring, so that it takes no new queues. It removes the set once that has had no queue for
//! a while, and each node then deletes its replica ([`crate::reconcile::release`]). If the cluster grows again first, the set takes
//! queues again.
//!
//! Nodes that are unreachable, draining or being removed still count. The surplus must last for `leveret.cluster.replace_after`, so that
//! replacing a node, or growing a restored cluster, retires nothing.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use leveret_base::SetId;
use leveret_topology::{
    Layout, MembersCommand, NodeRecord, NodeRole, RetireSet, RetirementStep, TopologyCommand,
    TopologyReply,
};

use crate::controller::Controller;
use crate::leading::{LeaderRounds, NextRound};
use crate::sets::Cluster;
use leveret_queue::set::{Command, Reply};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A retiring set is removed after it has had no queue for this long, so that the deletion of its last queue can complete.
const EMPTY_MIN: Duration = Duration::from_secs(10);

/// A set that does not respond within this time is asked again at the next check.
const COUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// A broker set, as the decision sees it.
#[derive(Clone, Copy, Debug)]
struct SetUsage {
    set: SetId,
    queues: u64,
    is_retiring: bool,
    /// Whether its home zone has enough sets without it.
    exceeds_share: bool,
}

impl SetUsage {
    /// The sets with the fewest queues retire first and return last.
    fn order(&self) -> impl Ord + use<> {
        (self.is_retiring, Reverse(self.queues), self.set)
    }
}

/// The times since which the conditions for the next steps have held.
#[derive(Debug, Default)]
struct Waiting {
    surplus_since: Option<Instant>,
    empty_since: BTreeMap<SetId, Instant>,
}

/// Returns the number of sets to keep, or `None` while a node's settings are unknown. This is never less than the planner creates.
fn sets_to_keep(nodes: &[NodeRecord], layout: &Layout) -> Option<usize> {
    let has_profile =
        |node: &NodeRecord| node.is_leaving() || layout.profiles.contains_key(&node.id);
    let leaving = nodes
        .iter()
        .filter(|node| node.is_leaving() && layout.role(node.id) == NodeRole::Storage);
    let storage = layout.storage_nodes(nodes).len() + leaving.count();
    nodes
        .iter()
        .all(has_profile)
        .then(|| (storage * layout.sets_per_node()).max(1))
}

/// Returns the steps to take at `now`. `delay` is the time for which a surplus must last.
fn plan(
    sets: &[SetUsage],
    keep: usize,
    waiting: &mut Waiting,
    now: Instant,
    delay: Duration,
) -> Vec<RetireSet> {
    let mut sets = sets.to_vec();
    sets.sort_by_key(|one| (one.exceeds_share, one.order()));
    let (kept, surplus) = sets.split_at(keep.min(sets.len()));
    let step = |one: &SetUsage, step| RetireSet { set: one.set, step };
    let needed_again = kept.iter().filter(|one| one.is_retiring);
    let mut steps: Vec<RetireSet> = needed_again
        .map(|one| step(one, RetirementStep::Cancel))
        .collect();
    let before = std::mem::take(waiting);
    for one in surplus {
        if !one.is_retiring {
            let since = *waiting
                .surplus_since
                .insert(before.surplus_since.unwrap_or(now));
            steps.extend((now - since >= delay).then(|| step(one, RetirementStep::Begin)));
        } else if one.queues == 0 {
            let since = before.empty_since.get(&one.set).copied().unwrap_or(now);
            waiting.empty_since.insert(one.set, since);
            steps.extend(
                (now - since >= EMPTY_MIN.min(delay)).then(|| step(one, RetirementStep::Remove)),
            );
        }
    }
    steps
}

/// Returns whether a set is known to have no outgoing messages. Those of a transaction stay when its queues move away.
async fn has_forwarded_all(cluster: &Cluster, set: SetId) -> bool {
    let Some(handle) = cluster.set(set) else {
        return false;
    };
    let count = tokio::time::timeout(COUNT_TIMEOUT, handle.request(&Command::CountOutgoing)).await;
    matches!(count, Ok(Ok(Reply::Count(0))))
}

/// Runs until the node stops.
pub async fn run(controller: Arc<Controller>) {
    let cluster = &controller.cluster;
    let mut waiting = Waiting::default();
    let mut rounds = LeaderRounds::new(cluster, CHECK_INTERVAL);
    let mut next = NextRound::OnChange;
    loop {
        let is_new_leader = rounds.wait_for(next).await;
        let usage = controller.set_usage();
        if is_new_leader || usage.is_none() {
            waiting = Waiting::default();
        }
        next = NextRound::OnChangeOr(CHECK_INTERVAL);
        let Some((sets, keep)) = usage else { continue };
        if sets.len() <= keep && !sets.iter().any(|set| set.is_retiring) {
            next = NextRound::OnChange;
        }
        let delay = cluster.options().timeouts.replicas;
        for request in plan(&sets, keep, &mut waiting, Instant::now(), delay) {
            if request.step == RetirementStep::Remove
                && !(cluster.tiering().has_left_bucket(request.set).await
                    && has_forwarded_all(cluster, request.set).await)
            {
                continue;
            }
            let command = TopologyCommand::Members(MembersCommand::RetireSet(request));
            // A removal fails if a queue was declared in the set just now.
            if !matches!(
                cluster.submit_topology_command(&command).await,
                Ok(TopologyReply::Done)
            ) {
                break;
            }
            let (set, count) = (request.set, sets.len());
            match request.step {
                RetirementStep::Begin => tracing::info!(
                    %set,
                    "a set is retiring and takes no new queues, because the cluster has {count} sets and needs {keep}"
                ),
                RetirementStep::Cancel => {
                    tracing::info!(%set, "a retiring set takes queues again, because the cluster needs {keep} sets")
                }
                RetirementStep::Remove => {
                    tracing::info!(%set, "removed a retiring set that has no queues")
                }
            }
        }
    }
}

impl Controller {
    /// Returns the sets and the number to keep, if this node is to decide on them.
    fn set_usage(&self) -> Option<(Vec<SetUsage>, usize)> {
        if !self.cluster.topology_group().is_leader() {
            return None;
        }
        self.cluster.topology().read(|topology| {
            let nodes: Vec<NodeRecord> = topology.members().nodes().cloned().collect();
            let keep = sets_to_keep(&nodes, topology.members().layout())?;
            let sets = topology.members().sets().map(|record| SetUsage {
                set: record.id,
                queues: topology.queue_table().partitions_in(record.id),
                is_retiring: topology.members().is_retiring(record.id),
                exceeds_share: false,
            });
            let (mut sets, layout) = (Vec::from_iter(sets), topology.members().layout());
            sets.sort_by_key(SetUsage::order);
            let (storage, mut counts) = (layout.storage_nodes(&nodes), BTreeMap::new());
            for one in &mut sets {
                let zone = topology.members().set(one.set)?.home_zone.as_deref();
                let count = counts.entry(zone).or_insert(0);
                *count += 1;
                one.exceeds_share =
                    *count > layout.count_in(zone, &storage) * layout.sets_per_node();
            }
            Some((sets, keep))
        })
    }
}

#[cfg(test)]
mod test {
    use super::RetirementStep::{Begin, Cancel, Remove};
    use super::*;
    use leveret_base::NodeId;
    use leveret_topology::{NodeProfile, NodeState};

    /// Returns a function that plans for sets 1, 2, … at a time in seconds. Each set is given as its queues, and whether it is retiring.
    fn planner() -> impl FnMut(u64, &[(u64, bool)], usize) -> Vec<(u32, RetirementStep)> {
        let (begin, mut waiting) = (Instant::now(), Waiting::default());
        move |seconds, sets, keep| {
            let usage = |(id, &(queues, is_retiring))| SetUsage {
                set: SetId(id),
                queues,
                is_retiring,
                exceeds_share: false,
            };
            let sets: Vec<SetUsage> = (1..).zip(sets).map(usage).collect();
            let now = begin + Duration::from_secs(seconds);
            let steps = plan(&sets, keep, &mut waiting, now, Duration::from_secs(600));
            steps.iter().map(|one| (one.set.0, one.step)).collect()
        }
    }

    #[test]
    fn the_sets_with_the_fewest_queues_retire_after_a_lasting_surplus() {
        let (mut plan, sets) = (planner(), [(1, false), (5, false), (2, false), (2, false)]);
        assert_eq!(plan(0, &sets, 2), []);
        assert_eq!(plan(500, &sets, 4), []);
        assert_eq!(plan(700, &sets, 2), [], "the surplus was interrupted");
        assert_eq!(plan(1300, &sets, 2), [(4, Begin), (1, Begin)]);
    }

    #[test]
    fn a_retiring_set_is_removed_when_it_stays_empty_and_returns_when_it_is_needed() {
        let mut plan = planner();
        assert_eq!(plan(0, &[(0, false), (0, true), (0, true)], 1), []);
        assert_eq!(plan(5, &[(0, false), (1, true), (0, true)], 1), []);
        assert_eq!(
            plan(10, &[(0, false), (0, true), (0, true)], 1),
            [(3, Remove)]
        );
        assert_eq!(plan(30, &[(0, false), (0, true)], 2), [(2, Cancel)]);
    }

    #[test]
    fn every_storage_node_counts_until_it_is_removed() {
        let node = |(id, state)| NodeRecord {
            id: NodeId(id),
            name: format!("rabbit@{id}"),
            address: String::new(),
            token: id,
            incarnation: 1,
            state,
        };
        let states = [
            NodeState::Active,
            NodeState::Draining,
            NodeState::Leaving,
            NodeState::Active,
        ];
        let nodes: Vec<NodeRecord> = (1..).zip(states).map(node).collect();
        let mut layout = Layout::default();
        let profile = |role| NodeProfile {
            role,
            sets_per_node: Some(2),
            ..NodeProfile::default()
        };
        layout
            .profiles
            .extend((1..=3).map(|id| (NodeId(id), profile(NodeRole::Storage))));
        assert_eq!(sets_to_keep(&nodes, &layout), None);
        layout.profiles.insert(NodeId(4), profile(NodeRole::Access));
        assert_eq!(sets_to_keep(&nodes, &layout), Some(6));
        assert_eq!(sets_to_keep(&nodes[..2], &layout), Some(4));
    }
}
