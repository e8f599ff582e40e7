//! Lets a queue's next partitions recognise the duplicates of messages that its active ones have stored.
//!
//! Most of the deduplication window is copied before the [switch](super::switch), so publishers wait only for the newest keys.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;

use super::{Mover, QueueSnapshot};
use crate::rules::MoveError;
use leveret_base::{Feature, SetId, limits};
use leveret_queue::set::{Command, KeyCursor, KnownSources, PartChange, Reply};

/// How far the window of each active partition has been copied.
pub(super) type KeyCursors = BTreeMap<SetId, KeyCursor>;

/// One pass ends after twice a full window, in case publishers are faster than the copy.
const EXPORTS_MAX: usize =
    2 * limits::DEDUPLICATION_KEYS_MAX / limits::DEDUPLICATION_KEYS_PER_COMMAND.usual();

/// Returns each active set with the targets that may get its messages. One that stays loses groups only to added partitions.
fn successors(queue: &QueueSnapshot, targets: &[SetId]) -> Vec<(SetId, Vec<SetId>)> {
    let active: Vec<SetId> = queue.record.active_sets().collect();
    let of = |source| {
        Vec::from_iter(
            targets
                .iter()
                .copied()
                .filter(|to| !(targets.contains(source) && active.contains(to))),
        )
    };
    active
        .iter()
        .map(|source| (*source, of(source)))
        .filter(|(_, to)| !to.is_empty())
        .collect()
}

impl Mover {
    /// Copies the window while publishers continue. The second pass takes the keys that were added during the first.
    pub(super) async fn copy_keys_ahead(
        &self,
        queue: &QueueSnapshot,
        targets: &[SetId],
    ) -> Result<KeyCursors, MoveError> {
        let mut copied = KeyCursors::new();
        for _ in 0..2 {
            self.copy_keys(queue, targets, &mut copied).await?;
        }
        Ok(copied)
    }

    /// Copies the rest, while publishers wait.
    pub(super) async fn copy_duplicate_checks(
        &self,
        queue: &QueueSnapshot,
        targets: &[SetId],
        mut copied: KeyCursors,
    ) -> Result<(), MoveError> {
        self.copy_keys(queue, targets, &mut copied).await?;
        for (source, targets) in successors(queue, targets) {
            if queue.record.active_sets().count() > 1 {
                self.change_parts(
                    queue,
                    &targets,
                    PartChange::ImportKeys {
                        keys: Vec::new(),
                        is_partial: true,
                    },
                )
                .await?;
            }
            self.copy_forwarded(queue, source, &targets).await?;
            if self.cluster.topology().has(Feature::OrderedForwarding) {
                self.copy_sources(queue, source, &targets).await?;
            }
        }
        Ok(())
    }

    async fn copy_keys(
        &self,
        queue: &QueueSnapshot,
        targets: &[SetId],
        copied: &mut KeyCursors,
    ) -> Result<(), MoveError> {
        if self
            .cluster
            .policies()
            .config_of(&queue.record)
            .deduplication
            .is_none()
        {
            return Ok(());
        }
        for (source, targets) in successors(queue, targets) {
            let cursor = copied.entry(source).or_default();
            for _ in 0..EXPORTS_MAX {
                let page = match self
                    .command_part(queue, source, PartChange::ExportKeys(*cursor))
                    .await?
                {
                    Reply::Keys(page) => page,
                    Reply::NoQueue => return Err(MoveError::Deleted),
                    _ => return Err(MoveError::Superseded),
                };
                *cursor = page.next;
                if !page.keys.is_empty() {
                    let (keys, is_partial) = (page.keys, queue.record.active_sets().count() > 1);
                    self.change_parts(queue, &targets, PartChange::ImportKeys { keys, is_partial })
                        .await?;
                }
                if !page.has_more {
                    break;
                }
            }
        }
        Ok(())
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

    /// Lets the new partition recognise the repeats of broker sets.
    async fn copy_sources(
        &self,
        queue: &QueueSnapshot,
        source: SetId,
        targets: &[SetId],
    ) -> Result<(), MoveError> {
        match self
            .command_part(queue, source, PartChange::ExportSources)
            .await?
        {
            Reply::Sources(sources) if *sources == KnownSources::default() => Ok(()),
            Reply::Sources(sources) => {
                self.change_parts(queue, targets, PartChange::ImportSources(sources))
                    .await
            }
            Reply::NoQueue => Err(MoveError::Deleted),
            _ => Err(MoveError::Superseded),
        }
    }
}
