//! Switches a queue's publishers from its active partitions to its next ones. Publishers wait during the switch, which takes a few commits.
//! Only a queue with message groups has several of either.
//!
//! Invariant: every publish in the old partition precedes every publish in the new one. The old partition is sealed only after all nodes
//! have stopped publishing to it, so it rejects only the publishes of nodes that are presumed lost. If a step fails, the queue stays where
//! it was and the incoming partition is retired.

use futures_util::future::try_join_all;

use super::QueueSnapshot;
use super::deduplication::KeyCursors;
use super::place::{list_sets, with_active};
use crate::moves::Mover;
use crate::rules::MoveError;
use leveret_base::{QueueId, SetId};
use leveret_queue::set::PartChange;
use leveret_topology::{PartState, QueueRecord};

impl Mover {
    /// Completes or aborts the switch of a queue, if one is in progress. The caller holds the queue's lock.
    pub(super) async fn switch(&self, queue: QueueId) -> Result<(), MoveError> {
        self.switch_after_copy(queue, KeyCursors::new()).await
    }

    /// Like [`Self::switch`], when the targets have most of the deduplication window already.
    pub(super) async fn switch_after_copy(
        &self,
        queue: QueueId,
        copied: KeyCursors,
    ) -> Result<(), MoveError> {
        let queue = self.queue_snapshot(queue)?;
        let record = &queue.record;
        if !record.is_switching() {
            return Ok(());
        }
        let (sources, targets): (Vec<SetId>, Vec<SetId>) =
            (record.active_sets().collect(), record.next_sets().collect());
        let (name, from, to) = (record.title(), list_sets(&sources), list_sets(&targets));
        let Err(error) = self.hand_over(&queue, &sources, &targets, copied).await else {
            self.replace_parts(record, with_active(record, &targets))
                .await?;
            tracing::info!(queue = name, %from, %to, "queue moved; the new broker set delivers after the old one's backlog");
            return Ok(());
        };
        if error != MoveError::Superseded {
            tracing::warn!(queue = name, %from, %to, %error, "queue move aborted; the queue stays in its broker set");
            for &source in sources
                .iter()
                .filter(|source| error != MoveError::SetUnavailable(**source))
            {
                // If this fails too, a later check opens or releases the partition.
                drop(self.restore_source(&queue, source).await);
            }
            let mut parts = with_active(record, &sources);
            // An abandoned partition has no newer messages than the others.
            parts.sort_by_key(|part| !targets.contains(&part.set));
            self.replace_parts(record, parts).await?;
        }
        Err(error)
    }

    /// Undoes an aborted switch in an active partition.
    async fn restore_source(&self, queue: &QueueSnapshot, set: SetId) -> Result<(), MoveError> {
        let record = &queue.record;
        if !self.change_part(queue, set, PartChange::Open).await?.held
            || record
                .parts
                .iter()
                .all(|part| part.state != PartState::Staying)
        {
            return Ok(());
        }
        // A hold behind an older one stays, and is released in its turn.
        if self
            .survey_part(queue, set)
            .await?
            .and_then(|part| part.first_hold)
            == Some(queue.epoch)
        {
            self.change_part(queue, set, PartChange::Release { active: None })
                .await?;
        }
        Ok(())
    }

    async fn hand_over(
        &self,
        queue: &QueueSnapshot,
        sources: &[SetId],
        targets: &[SetId],
        copied: KeyCursors,
    ) -> Result<(), MoveError> {
        let record = &queue.record;
        self.flush_publishers(record, targets).await?;
        let held = try_join_all(targets.iter().map(|set| self.hold_part(queue, *set))).await?;
        let leaving = sources.iter().filter(|set| !targets.contains(set));
        let sealed =
            try_join_all(leaving.map(|set| self.change_part(queue, *set, PartChange::Seal)))
                .await?;
        self.share_length_limit(queue, self.available_sets(record))
            .await?;
        self.copy_duplicate_checks(queue, targets, copied).await?;
        if let (2, [old], [new]) = (record.parts.len(), &sealed[..], &held[..])
            && [old, new]
                .iter()
                .all(|part| part.undelivered + part.leased == 0)
            && (old.delayed + new.delayed == 0 || !record.has_groups())
        {
            self.change_part(
                queue,
                targets[0],
                PartChange::Release { active: old.active },
            )
            .await?;
        }
        Ok(())
    }

    /// Waits until the active partitions have stored all earlier publishes, and checks that the queue may then switch to `targets`.
    pub(super) async fn flush_publishers(
        &self,
        record: &QueueRecord,
        targets: &[SetId],
    ) -> Result<(), MoveError> {
        try_join_all(
            record
                .active_sets()
                .map(|set| self.cluster.flusher().flush_all(set)),
        )
        .await?;
        if record.active_sets().any(|set| targets.contains(&set)) {
            self.check_no_node_is_silent()?;
        }
        self.check_backlog(record).await
    }
}
