//! Decides which queues have a bridge. If the source's connections cannot carry one for each, the queues take turns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::Job;
use super::connections::SourceConnections;
use super::queue::BridgeNeed;
use crate::source::{QueueKey, SourceQueue};

/// A bridge that has work keeps its channel for at least this long.
const TURN: Duration = Duration::from_secs(10);
/// The prefetch is lowered for large messages, so that all bridges together hold about this many bytes.
const PREFETCH_BYTES: u64 = 256 << 20;

impl Job<'_> {
    pub(super) async fn assign_bridges(
        &mut self,
        listed: &[SourceQueue],
        connections: &mut SourceConnections,
    ) {
        let mut candidates: Vec<_> = self
            .queues
            .iter()
            .filter(|(_, queue)| queue.need != BridgeNeed::None)
            .collect();
        candidates.sort_by_key(|(_, queue)| match queue.need {
            BridgeNeed::Work => (
                0,
                !(queue.has_bridge() && queue.turn_began.is_some_and(|at| at.elapsed() < TURN)),
                queue.turn_began,
            ),
            _ => (1, !queue.has_bridge(), None),
        });
        let mut used = BTreeMap::new();
        candidates.retain(|((vhost, _), _)| connections.admit(&mut used, vhost));
        let busy = candidates
            .iter()
            .filter(|(_, queue)| queue.need == BridgeNeed::Work)
            .count();
        let chosen: BTreeSet<QueueKey> =
            candidates.into_iter().map(|(key, _)| key.clone()).collect();
        self.stop_bridges(|key| !chosen.contains(key)).await;
        connections.keep(|vhost| used.contains_key(vhost));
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
