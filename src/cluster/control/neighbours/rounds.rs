//! Starts the probes of each round, and records their results. A round does not wait for the probe of a silent member.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout};

use super::{Neighbours, ProbeResult, StatusChange, schedule};
use crate::rules::UNREACHABLE_AFTER;
use leveret_base::NodeId;
use leveret_topology::NodeRecord;

pub(super) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before probing a node again that did not respond.
const REPROBE_DELAY: Duration = Duration::from_millis(200);

impl Neighbours {
    pub(super) async fn probe_periodically(&self) {
        let (mut checks, mut running) = (FuturesUnordered::new(), BTreeSet::new());
        let mut is_suspected = false;
        for round in 0.. {
            let mut due = self.others();
            self.forget_former_members(&due);
            let watched = self.retain_due(&mut due, round, is_suspected);
            for node in due.into_iter().filter(|node| running.insert(node.id)) {
                let is_watched = watched.contains(&node.id);
                checks.push(self.check(node, is_watched));
            }
            let mut next_round = pin!(self.await_round());
            is_suspected = loop {
                tokio::select! {
                    biased;
                    Some(node) = checks.next() => running.retain(|id| *id != node),
                    is_suspected = &mut next_round => break is_suspected,
                }
            };
        }
    }

    /// Returns whether the round begins early, because a member is suspected.
    async fn await_round(&self) -> bool {
        // The short delay limits the rate of rounds, and lets several reports about one failure share a round.
        sleep(REPROBE_DELAY).await;
        timeout(
            PROBE_INTERVAL - REPROBE_DELAY,
            self.hub.node_suspected.notified(),
        )
        .await
        .is_ok()
    }

    pub(super) fn healthy_ids(&self) -> BTreeSet<NodeId> {
        let known = self.known.lock();
        let healthy = known.iter().filter(|(_, neighbour)| neighbour.is_healthy());
        healthy.map(|(node, _)| *node).collect()
    }

    /// Keeps the members that are due in `round`, or all if one is suspected. Returns those whose failure this node reports to the others.
    fn retain_due(
        &self,
        members: &mut Vec<NodeRecord>,
        round: usize,
        is_suspected: bool,
    ) -> BTreeSet<NodeId> {
        if members.len() <= schedule::PROBE_ALL_MAX {
            return BTreeSet::new();
        }
        let (healthy, failed) = (self.healthy_ids(), self.links.take_failed_addresses());
        let views = self.views();
        let ids: Vec<NodeId> = members.iter().map(|node| node.id).collect();
        let watched = schedule::watched(self.own.node, &healthy);
        let in_turn = schedule::in_turn(self.own.node, &ids, round);
        members.retain(|node| {
            let in_doubt = is_suspected
                || !healthy.contains(&node.id)
                || views
                    .get(&node.id)
                    .and_then(|view| view.condition)
                    .is_some_and(|condition| !condition.is_serving)
                || failed.contains(&node.address)
                || self.links.relay_to(&node.address).is_some();
            in_doubt || watched.contains(&node.id) || in_turn == Some(node.id)
        });
        watched
    }

    /// Probes a member, and a second time to confirm a new failure. Returns its ID.
    async fn check(&self, node: NodeRecord, is_watched: bool) -> NodeId {
        let needs_reprobe = self.probe_and_record(&node).await;
        let reprobe_delay = sleep(REPROBE_DELAY);
        if is_watched && !self.healthy_ids().contains(&node.id) {
            self.hub.node_suspected.notify_one();
            // A member that misses this report gets one from another watcher, or finds the failure in its own turn.
            let reports = self
                .healthy_ids()
                .into_iter()
                .map(|node| self.links.report_suspected_node(node));
            drop(timeout(REPROBE_DELAY, join_all(reports)).await);
        }
        if needs_reprobe {
            reprobe_delay.await;
            if let Some(member) = self.others().iter().find(|member| member.id == node.id) {
                self.probe_and_record(member).await;
            }
        }
        node.id
    }

    /// Probes every other member.
    pub(crate) async fn probe_all(&self) {
        join_all(self.others().iter().map(|node| self.probe_and_record(node))).await;
    }

    fn forget_former_members(&self, others: &[NodeRecord]) {
        self.known.lock().retain(|id, neighbour| {
            let stays = others.iter().any(|node| node.id == *id);
            // A node that lost its data rejoins with a new ID and the same name.
            let named = others.iter().any(|node| node.name == neighbour.name);
            if !stays && !named && !neighbour.name.is_empty() {
                tracing::info!(node = neighbour.name, "a node has left the cluster");
            }
            stays
        });
    }

    /// Returns whether a second probe must confirm the result.
    async fn probe_and_record(&self, node: &NodeRecord) -> bool {
        self.known
            .lock()
            .entry(node.id)
            .or_default()
            .name
            .clone_from(&node.name);
        let sent_at = Instant::now();
        let (result, error) = self.probe(node, false).await;
        let (cause, reason) = error.map(|error| (error.cause, error.text)).unzip();
        let mut known = self.known.lock();
        let neighbour = known.entry(node.id).or_default();
        neighbour.record_silence(&result, sent_at);
        neighbour.refused_incarnation = (cause
            == Some(leveret_raft::TransportCause::ConnectionRefused))
        .then_some(node.incarnation);
        let advice = match result {
            ProbeResult::Unreachable(advice) => advice,
            _ => None,
        };
        if let Some(change) = neighbour.record_probe(result) {
            log_status_change(&node.name, &change, &reason.unwrap_or_default(), advice);
        }
        let is_absent = neighbour
            .silent_since
            .is_some_and(|since| since.elapsed() >= UNREACHABLE_AFTER);
        self.links
            .set_absent(node.id, is_absent && neighbour.condition.is_none());
        neighbour.needs_reprobe()
    }
}

fn log_status_change(node: &str, change: &StatusChange, reason: &str, advice: Option<&str>) {
    match (change, advice) {
        (StatusChange::Recovered, _) => tracing::info!(node, "a node is reachable again"),
        (StatusChange::Missing, None) => {
            tracing::info!(node, reason, "a node is not reachable yet")
        }
        (StatusChange::Missing, Some(advice)) => {
            tracing::warn!(node, reason, "a node cannot be reached: {advice}");
        }
        (StatusChange::Lost, _) => {
            let advice = advice.map_or_else(String::new, |advice| format!(": {advice}"));
            tracing::warn!(node, reason, "a node has become unreachable{advice}");
        }
        (StatusChange::Rejected(problem), _) => {
            tracing::error!(by = node, "this node cannot rejoin the cluster: {problem}");
        }
    }
}
