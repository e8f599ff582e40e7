//! Decides which queues have a bridge. If the source's connections cannot carry one for each, the queues take turns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::Job;
use super::connections::SourceConnections;
use super::queue::{BridgeNeed, QueueJob};
use crate::source::{CONNECTION_NAME, QueueKey, SourceQueue};
use leveret_endpoint::Endpoint;

/// A bridge that has work keeps its channel for at least this long.
const TURN: Duration = Duration::from_secs(10);
/// The prefetch is lowered for large messages, so that all bridges together hold about this many bytes.
const PREFETCH_BYTES: u64 = 64 << 20;

/// A round waits this long for the bridges whose turn is over. The slower ones keep their channels until a later round.
const YIELD_WAIT: Duration = Duration::from_secs(2);
const YIELD_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Queues with a lower rank get a bridge first.
fn rank(queue: &QueueJob) -> (u8, Option<Instant>) {
    let turn = TURN * (1 + u32::from(queue.needs_long_turn()));
    let is_in_turn = queue.has_bridge() && queue.turn_began.is_some_and(|at| at.elapsed() < turn);
    let may_expire = queue.status.source.consumers == 0
        && queue
            .expires
            .is_some_and(|time| queue.turn_began.is_none_or(|at| at.elapsed() > time / 3));
    match queue.need {
        BridgeNeed::Work if is_in_turn => (0, queue.turn_began),
        BridgeNeed::Work => (
            if may_expire && !queue.has_bridge() {
                1
            } else {
                2
            },
            queue.turn_began,
        ),
        _ => (if queue.has_bridge() { 3 } else { 4 }, None),
    }
}

impl Job<'_> {
    /// Returns the queues that get a channel, beginning with those that must keep theirs.
    fn choose(
        &self,
        connections: &SourceConnections,
        keeping: &BTreeSet<QueueKey>,
    ) -> BTreeSet<QueueKey> {
        let mut candidates: Vec<_> = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.need != BridgeNeed::None)
            .collect();
        candidates.sort_by_cached_key(|(key, queue)| (!keeping.contains(*key), rank(queue)));
        let mut used = BTreeMap::new();
        candidates
            .into_iter()
            .map(|(key, _)| key)
            .filter(|(vhost, _)| connections.admit(&mut used, vhost))
            .cloned()
            .collect()
    }

    /// Ends the turns of all other queues, and returns those whose bridges still hold messages. A requeue would count towards their
    /// delivery limit.
    async fn end_turns_except(&self, next: &BTreeSet<QueueKey>) -> BTreeSet<QueueKey> {
        let deadline = Instant::now() + YIELD_WAIT;
        loop {
            let holding = self.queues.iter().filter(|(key, queue)| {
                queue.set_yielding(!next.contains(*key)) && !next.contains(*key)
            });
            let holding: BTreeSet<_> = holding.map(|(key, _)| key.clone()).collect();
            if holding.is_empty() || Instant::now() >= deadline {
                return holding;
            }
            tokio::time::sleep(YIELD_CHECK_INTERVAL).await;
        }
    }

    /// Keeps the queues without a bridge from expiring at the source, over one further connection. Their consumers may have moved already.
    pub(super) async fn renew_waiting_queues(&mut self, connections: &SourceConnections) {
        let mut due: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for ((vhost, name), queue) in &mut self.queues {
            let is_due = queue
                .expires
                .is_some_and(|time| queue.renewed_at.is_none_or(|at| at.elapsed() > time / 4));
            if is_due && queue.need != BridgeNeed::None && !queue.has_bridge() {
                due.entry(vhost)
                    .or_default()
                    .push((name, &mut queue.renewed_at));
            }
        }
        for (vhost, queues) in due {
            let renew = async {
                let mut endpoint = Endpoint::connect(
                    self.node,
                    "source",
                    &connections.uri_of(vhost),
                    CONNECTION_NAME,
                )
                .await?;
                for (name, renewed_at) in queues {
                    endpoint.inspect_queue(name).await?;
                    *renewed_at = Some(Instant::now());
                }
                endpoint.close().await
            };
            if let Err(error) = renew.await {
                tracing::warn!(vhost, %error, "failed to keep the source's queues from expiring");
            }
        }
    }

    pub(super) async fn assign_bridges(
        &mut self,
        listed: &[SourceQueue],
        connections: &mut SourceConnections,
    ) {
        let next = self.choose(connections, &BTreeSet::new());
        let mut keeping = self.end_turns_except(&next).await;
        keeping.extend(
            next.iter()
                .filter(|key| self.queues[*key].has_bridge())
                .cloned(),
        );
        let mut chosen = self.choose(connections, &keeping);
        chosen.retain(|key| keeping.contains(key) || next.contains(key));
        let busy = chosen
            .iter()
            .filter(|key| self.queues[*key].need == BridgeNeed::Work)
            .count();
        self.stop_bridges(|key| !chosen.contains(key)).await;
        connections.keep(|vhost| chosen.iter().any(|(used, _)| used == vhost));
        let context = self.queue_context();
        for listed in listed {
            let key = listed.key();
            if let Some(queue) = self
                .queues
                .get_mut(&key)
                .filter(|queue| chosen.contains(&key) && !queue.has_bridge())
            {
                queue.turn_began = Some(Instant::now());
                queue.start_bridge(
                    &context,
                    listed,
                    connections.of(&key.0),
                    PREFETCH_BYTES / busy.max(4) as u64,
                );
            }
        }
    }

    /// Returns whether every selected bridge has closed its channels, so that it holds no more messages.
    pub(super) async fn stop_bridges(&mut self, is_selected: impl Fn(&QueueKey) -> bool) -> bool {
        let is_aborting = self.is_aborting();
        let selected = self
            .queues
            .iter_mut()
            .filter(|(key, queue)| queue.has_bridge() && is_selected(key));
        let stops: Vec<_> = selected
            .map(|(_, queue)| queue.stop_bridge(is_aborting))
            .collect();
        !futures_util::future::join_all(stops).await.contains(&false)
    }
}
