//! Decides what a follower keeps when it gets a snapshot, so that the leader sends only the live messages that it lacks.
//!
//! A committed message has the same position on every replica, although the files differ. The follower therefore keeps the entries that it
//! knows to be committed, the pages of its own snapshot, and whatever an interrupted transfer has staged. It keeps nothing from before a
//! recovery, which may have reused the indexes.
//!
//! The leader sends [`KeptSamples`] of what the follower keeps. If they differ, the follower has another history, and keeps nothing.
//!
//! A transfer leaves out the messages that its snapshot does not need. It can only be continued with that snapshot or a later one.

use std::io;

use super::applier::log_contains;
use super::block_job::{BlockJob, SuppliedEntries};
use super::liveness::OpenSnapshot;
use super::rescue::epoch_of;
use super::shared::GroupShared;
use super::snapshot::blocking;
use super::types::LogId;
use leveret_base::{PositionRun, fields};
use leveret_log::Checkpoint;

/// The entries for which a transfer carries no messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct TransferStart {
    /// The follower has the entries before this one in its log.
    pub kept_end: u64,
    /// It has staged those from `kept_end` up to this one.
    pub next: u64,
}

fields!(TransferStart { kept_end, next });

/// The checksums of the newest live message and of the newest page that a follower keeps. Two histories differ from some entry on, so the
/// newest items show whether any of them differs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct KeptSamples {
    message: Option<(PositionRun, u64)>,
    page: Option<(u64, u64)>,
}

fields!(KeptSamples { message, page });

impl KeptSamples {
    /// Takes the samples on the leader. It leaves out an item that it cannot read. Blocks.
    pub fn take(
        shared: &GroupShared,
        snapshot: &mut OpenSnapshot,
        kept_end: u64,
        page: Option<u64>,
    ) -> Self {
        let message = snapshot.last_live_before(kept_end);
        Self {
            message: message.and_then(|run| Some((run, message_checksum(shared, run)?))),
            page: page.and_then(|id| Some((id, page_checksum(shared, id)?))),
        }
    }

    /// Returns whether this replica has the same items. Blocks.
    pub fn are_held_by(self, shared: &GroupShared) -> bool {
        self.message
            .is_none_or(|(run, checksum)| message_checksum(shared, run) == Some(checksum))
            && self
                .page
                .is_none_or(|(id, checksum)| page_checksum(shared, id) == Some(checksum))
    }
}

fn message_checksum(shared: &GroupShared, run: PositionRun) -> Option<u64> {
    let payload = BlockJob::new(shared, &SuppliedEntries::new())
        .read(run)
        .ok()?;
    Some(crc32fast::hash(&payload).into())
}

fn page_checksum(shared: &GroupShared, id: u64) -> Option<u64> {
    let store = shared.machine.lock().page_store()?;
    Some(crc32fast::hash(&store.read(id).ok()?).into())
}

/// The part of a snapshot that a follower has already.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Holdings {
    pub start: TransferStart,
    /// The follower may lack messages of a snapshot that ends before this entry.
    pub oldest_usable_snapshot: u64,
    /// The IDs of its pages, in ascending order.
    pub pages: Vec<u64>,
}

fields!(Holdings {
    start,
    oldest_usable_snapshot,
    pages
});

impl GroupShared {
    /// Returns what this replica has of a snapshot whose last entry is of `term`.
    pub(super) async fn holdings(&self, term: u64) -> io::Result<Holdings> {
        let committed = self.last_known_commit().await?;
        let may_keep = self.may_keep_messages();
        let committed =
            committed.filter(|id| may_keep && epoch_of(id.leader_id.term) == epoch_of(term));
        let committed_end = committed.map_or(0, |id| id.index + 1);
        let log = self.log.clone();
        let checkpoint = blocking(move || Ok(log.checkpoint())).await?;
        let checkpoint = checkpoint.filter(|staged| {
            epoch_of(staged.snapshot.0) == epoch_of(term)
                && staged.next > committed_end
                && (may_keep || staged.kept_end == 0)
        });
        let (kept_end, next) = checkpoint.map_or((committed_end, committed_end), |staged| {
            (staged.kept_end, staged.next)
        });
        let mut holdings = Holdings {
            start: TransferStart { kept_end, next },
            oldest_usable_snapshot: checkpoint.map_or(0, |staged| staged.snapshot.1),
            pages: Vec::new(),
        };
        if kept_end > 0 {
            holdings.oldest_usable_snapshot = holdings
                .oldest_usable_snapshot
                .max(self.room.given_up_for());
            holdings.pages = self
                .snapshot
                .lock()
                .as_ref()
                .map_or_else(Vec::new, |own| own.pages.to_vec());
            holdings.pages.sort_unstable();
        }
        Ok(holdings)
    }

    /// Returns the last entry of this replica's log that it knows to be committed.
    async fn last_known_commit(&self) -> io::Result<Option<LogId>> {
        let of_snapshot = self
            .snapshot
            .lock()
            .as_ref()
            .and_then(|own| own.meta.last_log_id);
        let known = of_snapshot.max(*self.committed.lock());
        let stored = *self.stored_commit.lock();
        Ok(match stored.filter(|stored| Some(*stored) > known) {
            Some(stored) if log_contains(self, stored).await? => Some(stored),
            _ => known,
        })
    }

    /// Deletes the files of an interrupted transfer once the replica has caught up without them. Blocks.
    pub(super) fn discard_obsolete_transfer(&self) -> Result<(), leveret_log::LogError> {
        let epoch = self.epoch.load(std::sync::atomic::Ordering::Acquire);
        let applied_end = self.applied_end();
        self.log.discard_staged_unless(|staged: Checkpoint| {
            (epoch_of(staged.snapshot.0), staged.next) > (epoch, applied_end)
        })
    }
}
