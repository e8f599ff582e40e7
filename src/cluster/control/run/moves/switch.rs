//! Switches a queue's publishers from its active partitions to its next ones. Publishers wait during the switch, which takes a few commits.
//! Only a queue with message groups has several of either.
//!
//! Invariant: every publish in the old partition precedes every publish in the new one. The old partition is sealed only after all nodes
//! have stopped publishing to it, so it rejects only the publishes of nodes that are presumed lost. If a step fails, the queue stays where
//! it was and the incoming partition is retired.

use futures_util::future::try_join_all;

use super::place::{list_sets, with_active};
use super::{MoveError, QueueSnapshot};
use crate::run::moves::Mover;
use leveret_base::{QueueId, SetId};
use leveret_queue::set::{Command, PartChange, Reply};
use leveret_topology::QueueRecord;

impl Mover {
    /// Completes or aborts the switch of a queue, if one is in progress. The caller holds the queue's lock.
    pub(super) async fn switch(&self, queue: QueueId) -> Result<(), MoveError> {
        let queue = self.queue_snapshot(queue)?;
        let record = &queue.record;
        if !record.is_switching() {
            return Ok(());
        }
        let (sources, targets): (Vec<SetId>, Vec<SetId>) =
            (record.active_sets().collect(), record.next_sets().collect());
        let (name, from, to) = (record.title(), list_sets(&sources), list_sets(&targets));
        let Err(error) = self.hand_over(&queue, &sources, &targets).await else {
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
                let undo = if targets.contains(&source) {
                    PartChange::Release { active: None }
                } else {
                    PartChange::Open
                };
                // If this fails too, a later check repeats it.
                drop(self.change_part(&queue, source, undo).await);
            }
            let mut parts = with_active(record, &sources);
            // An abandoned partition has no newer messages than the others.
            parts.sort_by_key(|part| !targets.contains(&part.set));
            self.replace_parts(record, parts).await?;
        }
        Err(error)
    }

    async fn hand_over(
        &self,
        queue: &QueueSnapshot,
        sources: &[SetId],
        targets: &[SetId],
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
        for &source in sources {
            self.copy_window(queue, source, targets).await?;
            self.copy_forwarded(queue, source, targets).await?;
        }
        if let (2, [old], [new]) = (record.parts.len(), &sealed[..], &held[..])
            && [old, new]
                .iter()
                .all(|part| part.undelivered + part.leased == 0)
            && (old.delayed == 0 || !record.has_groups())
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
        try_join_all(record.active_sets().map(|set| self.cluster.flush_all(set))).await?;
        if record.active_sets().any(|set| targets.contains(&set)) {
            self.check_no_node_is_silent()?;
        }
        self.check_backlog(record).await
    }

    async fn change_parts(
        &self,
        queue: &QueueSnapshot,
        sets: &[SetId],
        change: PartChange,
    ) -> Result<(), MoveError> {
        try_join_all(
            sets.iter()
                .map(|set| self.change_part(queue, *set, change.clone())),
        )
        .await
        .map(drop)
    }

    async fn copy_window(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        targets: &[SetId],
    ) -> Result<(), MoveError> {
        let (id, mut after) = (queue.record.id, None);
        loop {
            let export = Command::ExportWindow { queue: id, after };
            let Reply::Window(mut entries) = self.command_set(source, &export).await? else {
                return Err(MoveError::Deleted);
            };
            let Some(last) = entries.last() else {
                return Ok(());
            };
            after = Some(last.name);
            if queue.record.active_sets().count() > 1 {
                // Another partition may have refused a publisher's lower numbers, so none of them counts as stored.
                entries
                    .iter_mut()
                    .filter(|entry| entry.last > 0)
                    .for_each(|entry| entry.gaps = vec![(0, entry.last)]);
            }
            self.change_parts(queue, targets, PartChange::Import(entries))
                .await?;
        }
    }

    /// Lets the new partition recognise the repeats of MQTT publishers and federation links.
    async fn copy_forwarded(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        targets: &[SetId],
    ) -> Result<(), MoveError> {
        let export = Command::ExportForwarded {
            queue: queue.record.id,
        };
        let Reply::Window(entries) = self.command_set(source, &export).await? else {
            return Err(MoveError::Deleted);
        };
        if !entries.is_empty() {
            self.change_parts(queue, targets, PartChange::ImportForwarded(entries))
                .await?;
        }
        Ok(())
    }
}
