//! Switches a queue's publishers from its active partition to its incoming one. Publishers wait during the switch, which takes a few
//! commits.
//!
//! Invariant: every publish in the old partition precedes every publish in the new one. The old partition is sealed only after all nodes
//! have stopped publishing to it, so it rejects only the publishes of nodes that are presumed lost. If a step fails, the queue stays where
//! it was and the incoming partition is retired.

use super::place::with_active;
use super::{MoveError, QueueSnapshot};
use crate::run::moves::Mover;
use leveret_base::{QueueId, SetId};
use leveret_queue::set::{Command, PartChange, Reply};

impl Mover {
    /// Completes or aborts the switch of a queue, if one is in progress. The caller holds the queue's lock.
    pub(super) async fn switch(&self, queue: QueueId) -> Result<(), MoveError> {
        let queue = self.queue_snapshot(queue)?;
        let record = &queue.record;
        let (source, Some(target)) = (record.set(), record.incoming()) else {
            return Ok(());
        };
        let (name, from, to) = (record.title(), source, target);
        let Err(error) = self.hand_over(&queue, source, target).await else {
            self.replace_parts(record, with_active(record, &[target]))
                .await?;
            tracing::info!(queue = name, %from, %to, "queue moved; the new broker set delivers after the old one's backlog");
            return Ok(());
        };
        if error != MoveError::Superseded {
            tracing::warn!(queue = name, %from, %to, %error, "queue move aborted; the queue stays in its broker set");
            if error != MoveError::SetUnavailable(source) {
                // If this fails too, the broker set's leader opens the partition later.
                drop(self.change_part(&queue, source, PartChange::Open).await);
            }
            let mut parts = with_active(record, &[source]);
            // The abandoned partition is empty, so it goes first and does not wait for the others.
            parts.sort_by_key(|part| part.set != target);
            self.replace_parts(record, parts).await?;
        }
        Err(error)
    }

    async fn hand_over(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        target: SetId,
    ) -> Result<(), MoveError> {
        let record = &queue.record;
        self.change_part(queue, target, PartChange::Hold).await?;
        self.cluster.flush_all(source).await?;
        self.check_backlog(record).await?;
        let old = self.change_part(queue, source, PartChange::Seal).await?;
        self.share_length_limit(queue, self.available_sets(record))
            .await?;
        self.copy_window(queue, source, target).await?;
        self.copy_forwarded(queue, source, target).await?;
        if record.parts.len() == 2 && old.undelivered + old.leased == 0 {
            let active = old.active;
            self.change_part(queue, target, PartChange::Release { active })
                .await?;
        }
        Ok(())
    }

    async fn copy_window(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        target: SetId,
    ) -> Result<(), MoveError> {
        let (id, mut after) = (queue.record.id, None);
        loop {
            let export = Command::ExportWindow { queue: id, after };
            let Reply::Window(entries) = self.command_set(source, &export).await? else {
                return Err(MoveError::Deleted);
            };
            let Some(last) = entries.last() else {
                return Ok(());
            };
            after = Some(last.name);
            self.change_part(queue, target, PartChange::Import(entries))
                .await?;
        }
    }

    /// Lets the new partition recognise the repeats of MQTT publishers and federation links.
    async fn copy_forwarded(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        target: SetId,
    ) -> Result<(), MoveError> {
        let export = Command::ExportForwarded {
            queue: queue.record.id,
        };
        let Reply::Window(entries) = self.command_set(source, &export).await? else {
            return Err(MoveError::Deleted);
        };
        if !entries.is_empty() {
            self.change_part(queue, target, PartChange::ImportForwarded(entries))
                .await?;
        }
        Ok(())
    }
}
