//! Keeps queues writable while their broker set has no quorum. A minority is never made to lead, so nothing that was confirmed is lost.
//!
//! 1. The controller marks a set as unavailable when no node has led it for `leveret.cluster.failover_after`, if another set
//!    could have a quorum meanwhile.
//! 2. Each of its queues that the [rules](crate::rules) allow gets a new active partition in a healthy set. The old one becomes
//!    draining.
//!    To keep the order, the new partition is held, and [`super::release`] releases it after the old one has returned and drained.
//! 3. Every node sends the publishes that had not left it yet to the new partitions ([`crate::Cluster::reroute_publishes`]).
//! 4. The mark is removed when the set has a leader again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, MissedTickBehavior};

use super::place::with_active;
use crate::leading::{LeaderRounds, NextRound};
use crate::moves::Mover;
use crate::rules::UNREACHABLE_AFTER;
use crate::rules::{MoveError, QueueRules, STEP_TIMEOUT};
use leveret_base::{Limit, NodeId, QueueId, SetId};
use leveret_topology::{FailoverMode, QueueRecord, SchedulingCommand, Topology, TopologyCommand};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The number of queues of one batch that fail over at a time. Their commands share log entries.
const CONCURRENT_MAX: Limit<usize> = Limit::new(512, 1);

/// Handles the sets without a quorum while this node is the controller, until the node stops.
pub(super) async fn run(mover: &Mover) {
    let mark_sets = async {
        let mut rounds = LeaderRounds::new(&mover.cluster, Duration::ZERO);
        loop {
            // A new leader has heard from no node yet.
            if !rounds.wait_for(NextRound::After(CHECK_INTERVAL)).await {
                mover.mark_sets().await;
                mover.unmark_removed_sets().await;
            }
        }
    };
    tokio::join!(biased; mark_sets, start_failovers(mover));
}

/// A failover can wait for a set that has just lost its quorum too. The queues of further sets therefore do not wait for earlier ones.
async fn start_failovers(mover: &Mover) {
    let (cluster, mut changes) = (&mover.cluster, mover.cluster.topology().changes());
    let (mut batches, mut running) = (FuturesUnordered::new(), BTreeSet::new());
    let (mut reported_waiting, mut may_have_work) = (0, true);
    let mut checks = tokio::time::interval(CHECK_INTERVAL);
    checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            Some(ended) = batches.next() => running = &running - &ended,
            Ok(()) = changes.changed(), if !may_have_work => may_have_work = true,
            _ = checks.tick(), if may_have_work => {
                let due = mover.queues_to_fail_over(&mut reported_waiting);
                may_have_work = !due.is_empty();
                let new = &due - &running;
                if !new.is_empty() && cluster.topology_group().is_leader() {
                    running.extend(&new);
                    batches.push(mover.fail_over_queues(new));
                }
            }
            else => return,
        }
    }
}

/// Reroutes this node's waiting publishes after each change of placement, even if its clients publish nothing more.
pub(super) async fn reroute(mover: &Arc<Mover>) {
    let cluster = &mover.cluster;
    let mut changes = cluster.topology().changes();
    while changes.changed().await.is_ok() {
        // A publish that was routed with the old placement may not be in its outbox yet.
        if cluster
            .topology()
            .read(|topology| !topology.scheduling().unavailable_sets().is_empty())
        {
            cluster.topology().publishers_flushed().await;
            cluster.reroute_publishes();
        }
    }
}

/// Returns whether clients wait for a draining partition in an unavailable set, because it could still expire or auto-delete their queue.
fn has_lost_old_home(topology: &Topology, record: &QueueRecord) -> bool {
    topology.scheduling().is_unavailable(record.home)
        && !record.is_active_in(record.home)
        && record.ends_with_home()
}

/// Returns whether a set of the members `other` can have a quorum while a set of the members `failed` has none. If it cannot, `failed`
/// lacks only a leader, and the wait for one is safer than a failover, which can duplicate messages.
fn can_outlast(other: &[NodeId], failed: &[NodeId]) -> bool {
    let shared = other.iter().filter(|node| failed.contains(node)).count();
    let running = other.len() - shared + shared.min(failed.len() / 2);
    running > other.len() / 2
}

impl Mover {
    /// Marks the sets that have lost their quorum, and unmarks those that have a leader again.
    async fn mark_sets(&self) {
        let (sets, now) = (self.cluster.records().1, Instant::now());
        let marked = self
            .cluster
            .topology()
            .read(|topology| topology.scheduling().unavailable_sets().clone());
        let limit = self.cluster.options().balance.failover_after;
        let due = self.cluster.load().with_history(|history| {
            let due = sets.iter().filter(|set| {
                let leaderless = history.leaderless_for(set.id, now);
                match marked.contains(&set.id) {
                    true => leaderless < UNREACHABLE_AFTER,
                    false => {
                        limit.is_some_and(|limit| leaderless >= limit)
                            && sets
                                .iter()
                                .any(|other| can_outlast(&other.members, &set.members))
                    }
                }
            });
            due.collect::<Vec<_>>()
        });
        let Some(due) = due.filter(|due| !due.is_empty()) else {
            return;
        };
        let (groups, unreachable) = (
            self.cluster.reports().group_statuses().await,
            self.cluster.monitor().health().unreachable(),
        );
        for record in due {
            let (set, unavailable) = (record.id, !marked.contains(&record.id));
            if groups.get(&set).is_some_and(|group| group.has_leader) == unavailable {
                continue;
            }
            if !self.submit_mark(set, unavailable).await {
                return;
            }
            let text = if unavailable {
                let missing: Vec<_> = record
                    .members
                    .iter()
                    .filter(|node| unreachable.contains(node))
                    .collect();
                let seconds = limit.unwrap_or_default().as_secs();
                let cause = match self.cluster.reports().names_of(missing.iter().copied()) {
                    names if names.is_empty() => {
                        "although all its members are reachable".to_owned()
                    }
                    names => format!(
                        "and {} of its {} members are unreachable ({names})",
                        missing.len(),
                        record.members.len()
                    ),
                };
                format!(
                    "marked set {set} as unavailable: it has had no leader for {seconds} s, {cause}"
                )
            } else {
                format!("marked set {set} as available: it has a leader again")
            };
            self.cluster.load().log_decision(text);
        }
    }

    /// Unmarks the sets that were retired or given up while they were marked.
    async fn unmark_removed_sets(&self) {
        let removed = self.cluster.topology().read(|topology| {
            let mut marked = topology.scheduling().unavailable_sets().iter().copied();
            marked.find(|set| topology.members().is_removed(*set))
        });
        if let Some(set) = removed {
            self.submit_mark(set, false).await;
        }
    }

    /// Returns whether the topology's leader responded in time.
    async fn submit_mark(&self, set: SetId, unavailable: bool) -> bool {
        let command =
            TopologyCommand::Scheduling(SchedulingCommand::MarkUnavailable { set, unavailable });
        let reply = self.cluster.submit_topology_command(&command);
        tokio::time::timeout(STEP_TIMEOUT, reply).await.is_ok()
    }

    /// Returns the queues of unavailable sets that can fail over. The controller logs the others.
    fn queues_to_fail_over(&self, reported_waiting: &mut usize) -> BTreeSet<QueueId> {
        let (mut queues, mut waiting) = (Vec::new(), Vec::new());
        self.cluster.topology().read(|topology| {
            if topology.scheduling().unavailable_sets().is_empty() {
                return;
            }
            queues.extend(
                topology
                    .queue_table()
                    .draining()
                    .filter(|record| has_lost_old_home(topology, record))
                    .map(|record| record.id),
            );
            for record in topology.queues().filter(|record| {
                record
                    .active_sets()
                    .any(|set| topology.scheduling().is_unavailable(set))
            }) {
                match self.failover_mode(topology, record) {
                    FailoverMode::Wait => waiting.push(record.id),
                    _ => queues.push(record.id),
                }
            }
        });
        if self.cluster.topology_group().is_leader()
            && waiting.len() > std::mem::replace(reported_waiting, waiting.len())
        {
            self.cluster.load().log_decision(format!(
                "cannot fail over {}; publishers wait until the set returns",
                self.cluster.load().describe_queues(&waiting)
            ));
        }
        queues.into_iter().collect()
    }

    /// Tries to give each of these queues a new partition, and then returns them.
    async fn fail_over_queues(&self, queues: BTreeSet<QueueId>) -> BTreeSet<QueueId> {
        let healthy = self.healthy_sets();
        let turns = queues.clone().into_iter().enumerate();
        let attempts = turns.map(|(turn, queue)| {
            let healthy = &healthy;
            async move { (queue, self.fail_over(queue, healthy, turn).await) }
        });
        let results: Vec<_> = futures_util::stream::iter(attempts)
            .buffer_unordered(CONCURRENT_MAX.get())
            .collect()
            .await;
        let mut moved: BTreeMap<SetId, Vec<QueueId>> = BTreeMap::new();
        for (queue, result) in &results {
            match result {
                Ok(set) => moved.entry(*set).or_default().push(*queue),
                Err(error) => tracing::debug!(%queue, %error, "a queue could not fail over yet"),
            }
        }
        for (set, queues) in &moved {
            self.cluster.load().log_decision(format!(
                "failed over {} to set {set}",
                self.cluster.load().describe_queues(queues)
            ));
        }
        queues
    }

    pub(super) fn failover_mode(&self, topology: &Topology, record: &QueueRecord) -> FailoverMode {
        let config = record.config(&self.cluster.options().queue_defaults, topology.level());
        QueueRules::of(record, &config, topology).failover
    }

    /// Returns the sets that can take new partitions, the best first.
    fn healthy_sets(&self) -> Vec<SetId> {
        let (ranked, now) = (
            self.cluster.placer().place(usize::MAX, None),
            Instant::now(),
        );
        let led = self.cluster.load().with_history(|history| {
            let led = ranked
                .iter()
                .filter(|set| history.leaderless_for(**set, now) < UNREACHABLE_AFTER);
            led.copied().collect()
        });
        led.unwrap_or_default()
    }

    /// Replaces the queue's unavailable active partitions. Returns the set that takes their messages.
    async fn fail_over(
        &self,
        id: QueueId,
        healthy: &[SetId],
        turn: usize,
    ) -> Result<SetId, MoveError> {
        let _lock = self.locks.begin(id).await;
        // An interrupted move is aborted first. That fails, because its source does not respond.
        drop(self.switch(id).await);
        let queue = self.queue_snapshot(id)?;
        let record = &queue.record;
        if self
            .cluster
            .topology()
            .read(|topology| has_lost_old_home(topology, record))
        {
            // The topology then records that the queue has failed over.
            return self
                .replace_parts(record, record.parts.clone())
                .await
                .map(|()| record.set());
        }
        let (mode, unavailable): (_, BTreeSet<SetId>) = self.cluster.topology().read(|topology| {
            (
                self.failover_mode(topology, record),
                topology.scheduling().unavailable_sets().clone(),
            )
        });
        let mut active: Vec<SetId> = record
            .active_sets()
            .filter(|set| !unavailable.contains(set))
            .collect();
        if mode == FailoverMode::Wait
            || record.is_switching()
            || self.transfer_of(id).is_some()
            || active.len() == record.active_sets().count()
        {
            return Err(MoveError::Superseded);
        }
        let mut free = healthy.to_vec();
        free.retain(|set| !active.contains(set) && !unavailable.contains(set));
        // A set that holds older messages of the queue is the last resort.
        if free.iter().any(|set| !record.has_part_in(*set)) {
            free.retain(|set| !record.has_part_in(*set));
        }
        let home_zone = self
            .cluster
            .topology()
            .read(|topology| topology.home_zone_of(record));
        let free = self
            .cluster
            .placer()
            .only_at_home(free, home_zone.as_deref());
        if let Some(target) = free.get(turn % free.len().max(1)).copied() {
            self.create_part(record, target).await?;
            if mode == FailoverMode::Ordered {
                self.hold_part(&queue, target).await?;
                self.share_length_limit(&queue, vec![target]).await?;
            } else {
                self.open_part(&queue, target).await?;
            }
            active.push(target);
        }
        let target = *active.last().ok_or(MoveError::NoHealthySet)?;
        self.replace_parts(record, with_active(record, &active))
            .await?;
        Ok(target)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the nodes whose bits are set.
    fn nodes(bits: u32) -> Vec<NodeId> {
        (0..6)
            .filter(|node| bits >> node & 1 == 1)
            .map(NodeId)
            .collect()
    }

    #[test]
    fn set_is_marked_only_if_another_can_have_a_quorum_while_it_has_none() {
        assert!(!can_outlast(&nodes(0b111), &nodes(0b111)));
        assert!(can_outlast(&nodes(0b1110), &nodes(0b111)));
        let has_quorum =
            |set: u32, running: u32| (set & running).count_ones() > set.count_ones() / 2;
        for other in 1..64 {
            for failed in 1..64 {
                let expected = (0..64)
                    .any(|running| has_quorum(other, running) && !has_quorum(failed, running));
                assert_eq!(
                    can_outlast(&nodes(other), &nodes(failed)),
                    expected,
                    "{other:b} {failed:b}"
                );
            }
        }
    }
}
