//! The controller: ends the leases of silent nodes, and changes the records as [`super::planner`] decides.
//!
//! Its tasks run on every node and act only on the topology's leader, so there is one controller at a time. Its changes
//! are ordinary commands, so a change of leader loses nothing. [`super::reconcile`] applies the records to the Raft groups.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use leveret_base::{NodeId, SetId};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{MembersCommand, NodeRecord, SetRecord, TopologyCommand};

use super::elections;
use super::planner::{self, NodeHealth};
use super::report::GroupStatus;
use super::start::Cluster;

const LOOK_EVERY: Duration = Duration::from_secs(1);
const PLAN_EVERY: Duration = Duration::from_millis(500);
/// A node that has answered no heartbeat for this long is silent.
pub(super) const SILENT_AFTER: Duration = Duration::from_secs(3);
/// Sets whose new members one log line lists.
const LISTED_MAX: usize = 6;

/// The times for which a silent node keeps its leases and its replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Patience {
    /// Time until its clients' leases end.
    pub leases: Duration,
    /// Time until other nodes take its replicas.
    pub replicas: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self {
            leases: Duration::from_secs(60),
            replicas: Duration::from_secs(600),
        }
    }
}

/// The progress of ending a silent node's leases in one set.
enum Closing {
    /// The command is on its way.
    Asked(JoinHandle<Option<Option<Reply>>>),
    /// The node has renewed its presence in the set `returns` times, and may rely on the last renewal until `until`.
    Renewed {
        returns: u64,
        until: Instant,
    },
    Done,
}

/// The controller's observations since it last started to lead or was interrupted.
#[derive(Default)]
struct Seen {
    /// The time at which each node was last heard from, or first missed.
    heard: BTreeMap<NodeId, Instant>,
    /// The last time at which more than a third of the nodes were silent.
    outage: Option<Instant>,
    /// Incarnations that were closed in the topology.
    closed: BTreeSet<(NodeId, u64)>,
    /// Incarnations that are being closed in the sets.
    closing: BTreeMap<(NodeId, u64, SetId), Closing>,
    looked: Option<Instant>,
}

impl Seen {
    /// Returns true if the observations are still valid. A controller that was paused, or lost its quorum, starts afresh.
    fn goes_on(&mut self, now: Instant, majority: Option<Duration>) -> bool {
        let before = self.looked.replace(now);
        let awake = before.is_none_or(|before| now - before <= LOOK_EVERY * 2);
        let heard = majority.is_some_and(|silence| silence <= LOOK_EVERY);
        if !(awake && heard) {
            self.heard.clear();
            self.closed.clear();
            self.closing.clear();
        }
        awake && heard
    }

    fn silent(&self, node: NodeId, now: Instant) -> Duration {
        let heard = self.heard.get(&node);
        heard.map_or(Duration::ZERO, |at| now.saturating_duration_since(*at))
    }

    fn silent_for(&self, limit: Duration, now: Instant) -> BTreeSet<NodeId> {
        let nodes = self.heard.keys().copied();
        nodes.filter(|id| self.silent(*id, now) >= limit).collect()
    }

    /// Returns the nodes to replace. After an outage each node gets the full time again, as nodes return one by one.
    fn lost(&self, replace_after: Duration, now: Instant) -> BTreeSet<NodeId> {
        match self.outage.is_some_and(|at| now - at < replace_after) {
            true => BTreeSet::new(),
            false => self.silent_for(replace_after, now),
        }
    }
}

/// Tracks silent nodes and ends their leases, until the node stops.
pub async fn watch_nodes(cluster: Arc<Cluster>, patience: Patience) {
    let mut seen = Seen::default();
    let set_answered = Arc::new(Notify::new());
    loop {
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            () = set_answered.notified() => {}
        }
        let group = cluster.topology_group();
        if !group.is_leader() {
            seen = Seen::default();
        } else if seen.goes_on(Instant::now(), group.heard().majority) {
            cluster
                .check_nodes(patience, &mut seen, &set_answered)
                .await;
        }
        *cluster.lost_nodes.lock() = seen.lost(patience.replicas, Instant::now());
    }
}

/// Changes the records as the planner decides, until the node stops.
pub async fn change_records(cluster: Arc<Cluster>) {
    let mut led_before = false;
    loop {
        let leads = cluster.topology_group().is_leader();
        // A new leader has heard from no node yet.
        if leads && led_before {
            cluster.apply_plan().await;
        }
        led_before = leads;
        tokio::time::sleep(PLAN_EVERY).await;
    }
}

impl Cluster {
    /// Returns copies of the node records and the set records.
    pub(super) fn records(&self) -> (Vec<NodeRecord>, Vec<SetRecord>) {
        self.topology.read(|topology| {
            let nodes = topology.nodes().cloned().collect();
            (nodes, topology.sets().cloned().collect())
        })
    }

    /// Returns the nodes that miss the topology's heartbeats. Only the topology's leader knows them.
    pub(super) fn node_health(&self, nodes: &[NodeRecord]) -> NodeHealth {
        let ages = self.topology_group.heard().members;
        let answers = |node: &NodeId| {
            let age = ages.get(node).copied().flatten();
            *node == self.pipe.node || age.is_some_and(|age| age < SILENT_AFTER)
        };
        let ids = nodes.iter().map(|node| node.id);
        let silent: BTreeSet<NodeId> = ids.filter(|node| !answers(node)).collect();
        let lost = &*self.lost_nodes.lock() & &silent;
        NodeHealth { silent, lost }
    }

    async fn apply_plan(&self) {
        let (nodes, sets) = self.records();
        let health = self.node_health(&nodes);
        let per_node = self.options.sets_per_node;
        // The other nodes are asked for the state of their groups only if there may be something to do.
        let recorded = sets
            .iter()
            .map(|set| (set.id, GroupStatus::as_recorded(set)));
        let due = planner::plan(&nodes, &sets, &recorded.collect(), &health, per_node);
        if due.is_empty() && health.lost.is_empty() {
            return;
        }
        let groups = self.group_statuses().await;
        let (nodes, sets) = self.records();
        let health = self.node_health(&nodes);
        let changes = planner::plan(&nodes, &sets, &groups, &health, per_node);
        if changes.is_empty() || !self.topology_group.is_leader() {
            return;
        }
        let described = self.describe(&changes);
        tracing::info!("the controller changes the cluster: {described}");
        for change in changes {
            let change = TopologyCommand::Members(change);
            if self.ask_topology(&change).await.is_err() {
                return;
            }
        }
    }

    /// Describes changes in one line of bounded length.
    fn describe(&self, changes: &[MembersCommand]) -> String {
        let (mut parts, mut other_sets, mut other_new) = (Vec::new(), Vec::new(), 0);
        for change in changes {
            match change {
                MembersCommand::PutSet(set) if parts.len() < LISTED_MAX => {
                    let subject = match set.id {
                        SetId::TOPOLOGY => "a new set".to_owned(),
                        id => format!("set {id}"),
                    };
                    let (members, leader) = (self.names_of(&set.members), self.name_of(set.leader));
                    parts.push(format!(
                        "{subject} is assigned to {members} with leader {leader}"
                    ));
                }
                MembersCommand::PutSet(set) if set.id == SetId::TOPOLOGY => other_new += 1,
                MembersCommand::PutSet(set) => other_sets.push(set.id),
                MembersCommand::RemoveNode { node } => {
                    let name = self.name_of(*node);
                    parts.push(format!("{name} holds no replicas and is removed"));
                }
                _ => {}
            }
        }
        if !other_sets.is_empty() {
            let sets = elections::shown(&other_sets);
            parts.push(format!("sets {sets} are also reassigned"));
        }
        if other_new > 0 {
            parts.push(format!("{other_new} more sets are created"));
        }
        parts.join("; ")
    }

    async fn check_nodes(&self, patience: Patience, seen: &mut Seen, set_answered: &Arc<Notify>) {
        let (nodes, sets) = self.records();
        let now = Instant::now();
        let ages = self.topology_group().heard().members;
        for node in &nodes {
            let age = ages.get(&node.id).copied().flatten();
            let at = match node.id == self.pipe.node {
                true => Some(now),
                false => age.and_then(|age| now.checked_sub(age)),
            };
            let at = at.max(self.presence.noted(node.id));
            let known = seen.heard.entry(node.id).or_insert(now);
            *known = at.unwrap_or(*known).max(*known);
        }
        if self.node_health(&nodes).is_outage(&nodes) {
            seen.outage = Some(now);
        }
        let expired = seen.silent_for(patience.leases, now);
        for node in &nodes {
            if node.incarnation > 0 && expired.contains(&node.id) {
                self.close_node(node, &sets, seen, set_answered).await;
            }
        }
        seen.closed.retain(|(id, _)| expired.contains(id));
        seen.closing.retain(|(id, ..), _| expired.contains(id));
    }

    /// Ends the leases of a silent node: first in the topology, and on later calls in each set that has a leader.
    ///
    /// The command carries the number of times that the node has renewed its presence in the set ([`super::presence`]).
    /// If the node has renewed it since, the set changes nothing and replies with the new number. The controller then
    /// waits until that renewal has expired and tries again.
    async fn close_node(
        &self,
        record: &NodeRecord,
        sets: &[SetRecord],
        seen: &mut Seen,
        set_answered: &Arc<Notify>,
    ) {
        let (node, incarnation) = (record.id, record.incarnation);
        if seen.closed.insert((node, incarnation)) {
            tracing::info!(%node, incarnation, name = record.name, "a node is silent; its leases end");
            let close = MembersCommand::CloseNode { node, incarnation };
            // This fails only when the node stops.
            drop(self.ask_topology(&TopologyCommand::Members(close)).await);
            return;
        }
        for set in sets.iter().map(|set| set.id) {
            let Some(handle) = self.set(set) else {
                continue;
            };
            let key = (node, incarnation, set);
            let now = Instant::now();
            let progress = match seen.closing.remove(&key) {
                Some(Closing::Asked(answer)) if answer.is_finished() => match answer.await {
                    Ok(Some(Some(Reply::Returned(returns)))) => Some(Closing::Renewed {
                        returns,
                        until: now + self.presence.validity(),
                    }),
                    Ok(Some(Some(_))) => Some(Closing::Done),
                    // The outcome is unknown, so the command is sent again.
                    _ => None,
                },
                progress => progress,
            };
            let returns = match progress {
                None => 0,
                Some(Closing::Renewed { returns, until }) if until <= now => returns,
                Some(waiting) => {
                    seen.closing.insert(key, waiting);
                    continue;
                }
            };
            let leaderless = handle.group().is_some_and(|group| group.leader().is_none());
            if leaderless || self.is_below(handle) {
                continue;
            }
            let asked = handle.asking(&Command::CloseNode {
                node,
                incarnation,
                returns,
            });
            let set_answered = Arc::clone(set_answered);
            let answer = self.supervisor.spawn_chore("close node", async move {
                let answer = asked.answer_once().await.ok();
                set_answered.notify_one();
                answer
            });
            seen.closing.insert(key, Closing::Asked(answer));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_controller_that_was_paused_or_lost_its_quorum_counts_no_node_as_silent() {
        let begin = Instant::now();
        let fresh = Some(Duration::from_millis(100));
        let mut seen = Seen::default();
        assert!(seen.goes_on(begin, fresh));
        seen.heard.insert(NodeId(2), begin);
        assert!(seen.goes_on(begin + LOOK_EVERY, fresh));
        assert_eq!(seen.silent(NodeId(2), begin + LOOK_EVERY), LOOK_EVERY);
        let after_pause = begin + LOOK_EVERY * 5;
        assert!(!seen.goes_on(after_pause, fresh));
        assert_eq!(seen.silent(NodeId(2), after_pause), Duration::ZERO);
        assert!(seen.goes_on(begin + LOOK_EVERY * 6, fresh));
        seen.heard.insert(NodeId(2), begin);
        let cut_off = Some(LOOK_EVERY * 2);
        assert!(!seen.goes_on(begin + LOOK_EVERY * 7, cut_off));
        assert!(seen.heard.is_empty());
        assert!(!seen.goes_on(begin + LOOK_EVERY * 8, None));
    }

    #[test]
    fn after_an_outage_a_node_has_the_full_time_to_return() {
        let (begin, limit) = (Instant::now(), Duration::from_secs(10));
        let mut seen = Seen::default();
        seen.heard.insert(NodeId(2), begin);
        let lost = BTreeSet::from([NodeId(2)]);
        assert_eq!(seen.lost(limit, begin + limit), lost);
        seen.outage = Some(begin + limit * 5);
        assert!(seen.lost(limit, begin + limit * 5 + LOOK_EVERY).is_empty());
        assert_eq!(seen.lost(limit, begin + limit * 6), lost);
    }
}
