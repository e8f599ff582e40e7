//! Keeps what a leader sends from filling a follower's disk.
//!
//! The disk alarm blocks publishers, but a follower that was down has to catch up with what was published meanwhile. It refuses the entries
//! that do not fit, and frees the space of those that it has applied. The leader sends the others again.
//!
//! A snapshot is staged beside the old log. If the disk cannot hold both, the follower deletes its old messages. That is safe if its log
//! ends before the snapshot: a quorum without this replica has committed the snapshot's entries, so this replica cannot be elected. If it
//! later catches up without a snapshot, its cleaner fetches the missing messages from the other members.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::cleaner::delete_oldest_file;
use super::shared::GroupShared;

/// The reason that a follower gives when it refuses entries or a snapshot.
pub(super) const NO_ROOM: &str = "the follower has too little disk space";

/// The time that a follower has to free space before it refuses entries. Meanwhile, they hold up the connection of all broker sets.
const RECLAIM_WAIT: Duration = Duration::from_secs(1);
/// Entries must leave this multiple of their size free, up to a quarter of a segment. Publishes are therefore refused long before
/// acknowledgements are, and leave room for a compaction.
const MARGIN_FACTOR: u64 = 256;

/// The state of a replica that is short of disk space.
#[derive(Default)]
pub(super) struct FollowerRoom {
    /// Notified when the maintenance task should free as much space as it can.
    pub wanted: Notify,
    /// The last entry of the newest snapshot for which old files were deleted.
    given_up_for: AtomicU64,
    /// The bytes that may be appended before the free space is checked again.
    unchecked_bytes: AtomicU64,
    /// Whether the last entries were refused. Only the first refusal in a row is logged.
    pub is_refusing: AtomicBool,
}

impl FollowerRoom {
    pub fn given_up_for(&self) -> u64 {
        self.given_up_for.load(Ordering::Acquire)
    }
}

impl GroupShared {
    fn take_room(&self, bytes: u64) -> bool {
        let (unchecked, segment) = (&self.room.unchecked_bytes, self.log.segment_size());
        if let Some(rest) = unchecked.load(Ordering::Relaxed).checked_sub(bytes) {
            unchecked.store(rest, Ordering::Relaxed);
            return true;
        }
        let left = self.log.usable_bytes().saturating_sub(bytes);
        unchecked.store(left.min(segment) / MARGIN_FACTOR, Ordering::Relaxed);
        left >= (bytes * MARGIN_FACTOR).min(segment / 4)
    }

    /// Returns whether this follower may append payloads of this size. If they do not fit, it first tries to free space.
    pub(super) async fn admit_entries(&self, bytes: u64) -> bool {
        if bytes == 0 {
            return true;
        }
        let fits = self.take_room(bytes) || {
            self.room.wanted.notify_one();
            tokio::time::sleep(RECLAIM_WAIT).await;
            self.take_room(bytes)
        };
        if !self.room.is_refusing.swap(!fits, Ordering::Relaxed) && !fits {
            tracing::warn!(set = %self.set, "this replica has too little disk space to catch up; free some space or enlarge the disk");
        }
        fits
    }

    /// Deletes old files while the disk is short of space for a snapshot that ends with entry `last`. Blocks.
    pub(super) fn make_room_for_snapshot(&self, last: u64) {
        let own_last = self.log.last().or_else(|| self.log.purged());
        let is_behind = own_last.is_some_and(|(own, _)| own < last);
        // Missing messages can only be fetched into block files.
        if !(is_behind && self.log.is_disk_short() && self.machine.lock().allows_blocks()) {
            return;
        }
        if self.room.given_up_for.fetch_max(last, Ordering::AcqRel) < last {
            tracing::warn!(set = %self.set, "deleting this replica's outdated files to make room for the leader's snapshot");
            // Only purged segments can be deleted.
            self.room.wanted.notify_one();
        }
        while self.log.is_disk_short() && delete_oldest_file(self) {}
    }

    /// Returns whether the replica has deleted messages for a snapshot, and is still behind that snapshot.
    pub(super) fn has_given_up_files(&self) -> bool {
        self.applied_index().unwrap_or(0) < self.room.given_up_for()
    }
}
