//! Gathers the observations for the [view of health](crate::health), and tests this node's own disk.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

use crate::health::{Absences, ClusterHealth, STALL_MIN, is_disk_stalled, is_disk_still_slow};
use crate::planner::NodeHealth;
use crate::sets::Cluster;
use crate::sets::services::HealthMonitor;
use leveret_base::{NodeId, SetId};
use leveret_raft::Group;
use leveret_replication::peer::NodeCondition;
use leveret_topology::NodeState;

const TEST_WRITE_INTERVAL: Duration = Duration::from_secs(1);
const HUNG_AFTER: Duration = Duration::from_secs(10);
const FAST_WRITES_MIN: u32 = 3;
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A replica lags if it is further behind than this, and than this many of the leader's heartbeats.
const LAG_MAX: Duration = Duration::from_secs(2);
const LAG_HEARTBEATS: u32 = 20;

/// Returns the lag above which a replica no longer serves clients.
pub(super) fn lag_max(heartbeat: Duration) -> Duration {
    LAG_MAX.max(heartbeat * LAG_HEARTBEATS)
}

/// The reason why a running node cannot serve its clients, or is not ready for the next node to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServiceProblem {
    /// Its disk has stalled.
    #[error("the node's disk has stalled")]
    StalledDisk,
    /// Its replica of this set lags, and no other member serves its clients instead.
    #[error("the node's replica of {} is catching up", .0.title())]
    LaggingReplica(SetId),
    /// It has started with an empty disk, and a set lacks a voter until its replicas have been filled.
    #[error("the node is new or its disk was replaced, and its replicas are still being filled")]
    Rebuilding,
}

impl HealthMonitor<'_> {
    /// Returns this node's present view of the other members.
    #[must_use]
    pub fn health(self) -> ClusterHealth {
        let (mut nodes, now) = (self.cluster.neighbours.views(), Instant::now());
        let (ages, led_for) = (
            self.cluster.topology_group.last_contact().members,
            self.cluster
                .load
                .with_history(|history| history.since.elapsed()),
        );
        let (excluded, absences) = (self.cluster.excluded_nodes(), self.absences.lock());
        for (node, view) in &mut nodes {
            view.is_excluded = excluded.contains(node);
            view.heartbeat_age = ages.get(node).copied().flatten();
            view.absence =
                absences.absence(*node, self.last_heard(*node, view.heartbeat_age, now), now);
        }
        let since_outage = absences.outage.map(|at| now - at);
        drop(absences);

        ClusterHealth {
            nodes,
            timeouts: self.cluster.options.timeouts,
            led_for,
            since_outage,
        }
    }

    fn last_heard(
        self,
        node: NodeId,
        heartbeat_age: Option<Duration>,
        now: Instant,
    ) -> Option<Instant> {
        heartbeat_age
            .and_then(|age| now.checked_sub(age))
            .max(self.cluster.presence.last_check_in(node))
    }

    /// Updates the [`Absences`]. Returns whether this node leads the topology, and its earlier observations are still valid.
    pub(crate) fn observe_absences(self) -> bool {
        if !self.cluster.topology_group.is_leader() {
            *self.absences.lock() = Absences::default();
            return false;
        }
        let (nodes, contact, now) = (
            self.cluster.records().0,
            self.cluster.topology_group.last_contact(),
            Instant::now(),
        );
        let is_outage = self.node_health().is_outage(&nodes);
        let heard = nodes.iter().map(|node| {
            (
                node.id,
                self.last_heard(
                    node.id,
                    contact.members.get(&node.id).copied().flatten(),
                    now,
                ),
            )
        });
        let mut absences = self.absences.lock();
        let is_valid = absences.observe(heard, contact.majority, now);
        if is_valid && is_outage {
            absences.outage = Some(now);
        }
        is_valid
    }

    /// Returns the part of the view that the planner needs. Only the topology's leader knows it.
    pub(crate) fn node_health(self) -> NodeHealth {
        let health = self.health();
        NodeHealth {
            unreachable: health.without_heartbeat(),
            lost: health.replaceable(),
        }
    }

    /// Returns whether this node's disk has stalled while those of a quorum work. The node then takes part in no set.
    #[must_use]
    pub fn is_stalled(self) -> bool {
        self.cluster.options.links.is_stalled()
    }

    /// Returns whether a replica here is too far behind its leader to serve clients.
    pub(crate) fn lags(self, group: &Group) -> bool {
        group.lag() > self.lag_max
    }

    /// Returns whether a replica here has caught up so well that it will not lag again at once.
    pub(crate) fn has_caught_up(self, group: &Group) -> bool {
        group.lag() < self.lag_max / 4
    }

    /// Returns what this node has still to catch up on, unless it has caught up once since the start. The next node of a rolling restart
    /// must wait for that. A later lag does not count, because an overload would then make every node unready.
    #[must_use]
    pub fn problem_since_start(self) -> Option<ServiceProblem> {
        if self.has_caught_up_once.load(Ordering::Relaxed) {
            return None;
        }

        let behind = self
            .cluster
            .all_groups()
            .find(|(_, group)| !(group.has_caught_up_once() && self.has_caught_up(group)));
        let problem = self
            .is_needed_as_voter()
            .then_some(ServiceProblem::Rebuilding);
        let problem = problem.or(behind.map(|(set, _)| ServiceProblem::LaggingReplica(set)));
        self.has_caught_up_once.store(
            problem.is_none() && self.cluster.lifecycle.is_serving(),
            Ordering::Relaxed,
        );
        problem
    }

    /// Returns whether a former member of this node's name remains, or a set has too few voters and this node could be one.
    fn is_needed_as_voter(self) -> bool {
        let ((nodes, sets), own) = (self.cluster.records(), self.cluster.pipe.node);
        let layout = self
            .cluster
            .topology
            .read(|topology| topology.members().layout().clone());
        let mut storage = layout.storage_nodes(&nodes);
        // As in the planner, another node that is just joining does not change the size of a set yet.
        storage.retain(|node| *node == own || !layout.awaits_profile(*node));
        let may_vote = storage.contains(&own)
            && nodes
                .iter()
                .any(|node| node.id == own && node.state == NodeState::Active);
        // A set's record names a new member before it votes.
        let recorded = sets.iter().map(|set| {
            (
                set.id,
                Vec::from_iter(set.members.iter().copied().filter(|node| *node != own)),
            )
        });
        let mut voters = BTreeMap::from_iter(recorded);
        voters.extend(
            self.cluster
                .all_groups()
                .map(|(set, group)| (set, group.members().voters.into_keys().collect())),
        );
        let lacks_voter = |(set, voters): (&SetId, &Vec<NodeId>)| {
            !voters.contains(&own) && voters.len() < layout.voters_needed(*set, &storage)
        };
        nodes
            .iter()
            .any(|node| node.name == self.cluster.options.name && node.id < own)
            || (may_vote && voters.iter().any(lacks_voter))
    }

    /// Returns the broker sets whose replica here serves this node's clients and does not lag.
    pub fn current_replicas(self) -> impl Iterator<Item = SetId> {
        let is_current = move |group: Group| !self.is_stalled() && !self.lags(&group);
        self.cluster
            .sets()
            .filter_map(move |(set, handle)| handle.group().is_some_and(is_current).then_some(set))
    }

    /// Returns the reason why this node cannot serve its clients, if there is one apart from a lost quorum.
    #[must_use]
    pub fn service_problem(self) -> Option<ServiceProblem> {
        if self.is_stalled() {
            return Some(ServiceProblem::StalledDisk);
        }
        let is_watched = |set| {
            self.cluster
                .table
                .remote(set)
                .is_some_and(|remote| remote.is_watching())
        };
        let lagging = self
            .cluster
            .all_groups()
            .find(|(set, group)| self.lags(group) && !is_watched(*set));
        lagging.map(|(set, _)| ServiceProblem::LaggingReplica(set))
    }

    /// Returns this node's response to a probe.
    pub(crate) fn condition(self) -> NodeCondition {
        let millis = |span: Duration| leveret_base::Millis(span.as_millis() as u64);
        let last_write = *self.last_test_write.lock();
        NodeCondition {
            is_serving: self.cluster.lifecycle.is_serving(),
            is_stalled: self.is_stalled(),
            bucket: self.cluster.tier().access(),
            last_write: last_write
                .map(|(began_at, took)| (millis(began_at.elapsed()), millis(took))),
        }
    }

    /// Returns whether `is_slow` is true for the last test writes of a group's other voters, and the number of its voters.
    fn is_slow_in(
        self,
        group: &Group,
        is_slow: impl Fn(std::vec::IntoIter<(Duration, Duration)>, usize) -> bool,
    ) -> bool {
        let voters = group.members().voters;
        let writes = Vec::from_iter(
            voters
                .keys()
                .filter_map(|node| self.cluster.neighbours.last_write_of(*node)),
        );
        is_slow(writes.into_iter(), voters.len())
    }

    /// Completes when several test writes in a row show that a stalled disk may return.
    async fn await_fast_disk(self) {
        let mut fast_writes = 0;
        while fast_writes < FAST_WRITES_MIN {
            self.cluster.options.hub.node_suspected.notify_one();
            let began_at = Instant::now();
            self.cluster.topology_group.probe_disk().await;
            let took = began_at.elapsed();
            let is_slow = |writes, voters| is_disk_still_slow(took, writes, voters);
            fast_writes = if self
                .cluster
                .all_groups()
                .all(|(_, group)| self.is_slow_in(&group, is_slow))
            {
                0
            } else {
                fast_writes + 1
            };
            sleep(STALL_CHECK_INTERVAL).await;
        }
    }

    /// Completes when the pending test write has stalled.
    async fn await_stall(self) {
        // The checks are counted, because a pause of this process is no stall of its disk.
        let mut pending_for = Duration::ZERO;
        loop {
            sleep(STALL_CHECK_INTERVAL).await;
            pending_for += STALL_CHECK_INTERVAL;
            if pending_for > STALL_MIN / 2 {
                // A node of a large cluster seldom probes most members.
                self.cluster.options.hub.node_suspected.notify_one();
            }
            let is_slow = |writes, voters| is_disk_stalled(pending_for, writes, voters);
            // A set may need a slow disk for its quorum. A hung one is of no use to it.
            let mut groups = self
                .cluster
                .all_groups()
                .filter(|(set, _)| *set == SetId::TOPOLOGY || pending_for < HUNG_AFTER);
            if groups.all(|(_, group)| self.is_slow_in(&group, is_slow)) {
                return;
            }
        }
    }
}

/// Tests the disk at intervals, and takes this node out of all sets while it has stalled. Runs until the node stops.
pub async fn watch_disk(cluster: Arc<Cluster>) {
    let links = &cluster.options.links;
    loop {
        sleep(TEST_WRITE_INTERVAL).await;
        _ = cluster.monitor().problem_since_start();
        if cluster
            .topology
            .read(|topology| topology.members().nodes().count())
            < 3
        {
            continue;
        }
        let (began_at, mut write) = (Instant::now(), pin!(cluster.topology_group.probe_disk()));
        tokio::select! {
            biased;
            () = &mut write => {}
            () = cluster.monitor().await_stall() => {
                tracing::error!("this node's disk has stalled; the node takes part in no broker set until the disk has recovered");
                drop(timeout(STALL_CHECK_INTERVAL, cluster.yield_leaderships()).await);
                links.set_stalled(true);
                write.await;
                cluster.monitor().await_fast_disk().await;
                links.set_stalled(false);
                tracing::warn!(seconds = began_at.elapsed().as_secs(), "this node's disk has recovered");
                continue;
            }
        }
        *cluster.monitor().last_test_write.lock() = Some((began_at, began_at.elapsed()));
    }
}
