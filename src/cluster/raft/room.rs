//! Keeps what a leader sends from filling a follower's disk.
//!
//! The disk alarm blocks publishers, but a follower that was down has to catch up with what was published meanwhile. It refuses the entries
//! that do not fit, and frees the space of those that it has applied. The leader sends the others again. If that does not help, it
//! sends a snapshot, which leaves out the messages that have been consumed since.
//!
//! A snapshot is staged beside the old log. If the disk cannot hold both, the follower cleans its files of the messages that the snapshot
//! has released, or that the leader sends again. That is safe if its log ends before the snapshot: a quorum without this replica has
//! committed the snapshot's entries, so this replica cannot be elected. If it later catches up without that snapshot, its cleaner fetches
//! any missing messages from the other members.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cleaner::{Cleaner, CleanerHost, NewestSnapshot, last_cleanable};
use super::liveness::{ExtractSlots, NothingLive, OpenSnapshot};
use super::shared::GroupShared;
use super::shipping::PinnedSnapshot;
use super::{GroupOptions, MachineError, RaftError};
use leveret_base::{NodeId, SetId};
use leveret_log::{self as log, Log, LogError};

const FREEING_SPACE: &str = "the follower is freeing disk space";
const REFUSALS_MAX: u32 = 10;

/// The note that holds [`FollowerRoom::given_up_for`] and, from 0.5.0, [`FollowerRoom::keeps_nothing_before`].
const MARKER_FILE: &str = "given-up";
/// The entries that one stream has admitted and not yet written take at most the usable space divided by this.
const UNWRITTEN_SHARE: u64 = 32;

/// The time that a follower has to free space before it refuses entries. Meanwhile, they hold up the connection of all broker sets.
const RECLAIM_WAIT: Duration = Duration::from_secs(1);
/// Entries must leave this multiple of their size free, up to a quarter of a segment. Publishes are therefore refused long before
/// acknowledgements are, and leave room for a compaction.
const MARGIN_FACTOR: u64 = 256;

/// The state of a follower that is short of disk space, and a leader's list of such followers.
#[derive(Default)]
pub(super) struct FollowerRoom {
    /// Notified when the maintenance task should free as much space as it can.
    pub wanted: Notify,
    /// The last entry of the newest snapshot for which old files were deleted.
    given_up_for: AtomicU64,
    /// Until the replica has applied this entry, it lacks live messages or has those of another history.
    keeps_nothing_before: AtomicU64,
    /// The number of appends in a row that were refused.
    pub refusals: AtomicU32,
    /// On a leader, the members that have answered that they have no room since the last purge. It keeps no entries for them.
    pub stuck_members: Mutex<BTreeSet<NodeId>>,
}

/// Returns the two numbers of the marker. Release 0.4.0 wrote only the first, and always deleted live messages.
fn read_marker(disk: &dyn log::Disk, dir: &std::path::Path) -> Result<[u64; 2], LogError> {
    let note = log::read_note(disk, dir, MARKER_FILE)?.unwrap_or_default();
    let words = note.as_chunks().0;
    Ok([words.first(), words.last()].map(|word| word.map_or(0, |word| u64::from_le_bytes(*word))))
}

/// Returns whether a rescued replica, whose log ended with entry `last`, had deleted messages for a snapshot that it never got. It no
/// longer waits for that snapshot. Blocks.
///
/// # Errors
/// [`RaftError::Log`].
pub fn accept_deleted_messages(options: &GroupOptions, last: u64) -> Result<bool, RaftError> {
    let failed = |error: LogError| RaftError::Log(error.to_string());
    let has_deleted = read_marker(&*options.disk, &options.dir).map_err(failed)?[0] > last;
    if has_deleted {
        log::remove_note(&*options.disk, &options.dir, MARKER_FILE).map_err(failed)?;
    }
    Ok(has_deleted)
}

impl FollowerRoom {
    /// Blocks. If the marker is unreadable, the deleted files count as lost ones, which the cleaner looks for after each start.
    pub fn open(log: &Log) -> Self {
        let (disk, dir) = log.location();
        let [given_up_for, keeps_nothing_before] = read_marker(&*disk, &dir)
            .unwrap_or_default()
            .map(AtomicU64::new);
        Self {
            given_up_for,
            keeps_nothing_before,
            ..Self::default()
        }
    }

    pub fn keep_nothing_before(&self, index: u64) {
        self.keeps_nothing_before.fetch_max(index, Ordering::AcqRel);
    }

    pub fn given_up_for(&self) -> u64 {
        self.given_up_for.load(Ordering::Acquire)
    }
}

#[derive(Default)]
struct AdmissionState {
    /// The payload bytes of each admitted request that has no response yet.
    unwritten: VecDeque<u64>,
    /// The bytes that may be admitted before the free space is checked again.
    unchecked_bytes: u64,
    refusal: Option<bytes::Bytes>,
}

/// Admits the requests of one stream of appends.
pub(super) struct AppendAdmission {
    shared: Arc<GroupShared>,
    state: Mutex<AdmissionState>,
    answered: Notify,
}

impl AppendAdmission {
    pub fn new(shared: &Arc<GroupShared>) -> Arc<Self> {
        Arc::new(Self {
            shared: Arc::clone(shared),
            state: Mutex::default(),
            answered: Notify::new(),
        })
    }

    fn take_room(&self, bytes: u64) -> bool {
        let (mut state, log) = (self.state.lock(), &self.shared.log);
        state.unchecked_bytes = match state.unchecked_bytes.checked_sub(bytes) {
            Some(rest) => rest,
            None => {
                let (left, segment) =
                    (log.usable_bytes().saturating_sub(bytes), log.segment_size());
                if left < (bytes * MARGIN_FACTOR).min(segment / 4)
                    || state.unwritten.iter().sum::<u64>() > left / UNWRITTEN_SHARE
                {
                    return false;
                }
                left.min(segment) / MARGIN_FACTOR
            }
        };
        state.unwritten.push_back(bytes);
        true
    }

    /// Returns whether a request with this many payload bytes may be appended. If it does not fit, this first waits for the earlier
    /// requests, and then tries to free space.
    pub async fn admit(self: Arc<Self>, bytes: u64) -> bool {
        let (room, mut has_reclaimed) = (&self.shared.room, false);
        loop {
            let is_writing = !self.state.lock().unwritten.is_empty();
            if self.take_room(bytes) {
                if bytes > 0 {
                    room.refusals.store(0, Ordering::Relaxed);
                }
                return true;
            }
            if is_writing {
                // No response comes if the leader has closed the stream.
                if tokio::time::timeout(RECLAIM_WAIT * REFUSALS_MAX, self.answered.notified())
                    .await
                    .is_err()
                {
                    break;
                }
            } else if std::mem::replace(&mut has_reclaimed, true) {
                if room.refusals.fetch_add(1, Ordering::Relaxed) == 0 {
                    let set = self.shared.set;
                    tracing::warn!(%set, "this replica has too little disk space to catch up; free some space or enlarge the disk");
                }
                break;
            } else {
                room.wanted.notify_one();
                tokio::time::sleep(RECLAIM_WAIT).await;
            }
        }
        let is_stuck = room.refusals.load(Ordering::Relaxed) >= REFUSALS_MAX;
        self.state.lock().refusal = Some(if is_stuck {
            crate::wire::put_no_room()
        } else {
            crate::wire::put_failure(FREEING_SPACE)
        });
        false
    }

    /// Notes that the oldest admitted request has its response.
    pub fn on_response(&self) {
        self.state.lock().unwritten.pop_front();
        self.answered.notify_one();
    }

    /// Returns the response if a request was refused.
    pub fn refusal(&self) -> Option<bytes::Bytes> {
        self.state.lock().refusal.clone()
    }
}

/// Presents a snapshot that is being received to a cleaner, in place of the replica's own.
struct IncomingSnapshot {
    shared: Arc<GroupShared>,
    /// The snapshot's file, unless the replica keeps none of its messages.
    file: Option<Bytes>,
}

impl CleanerHost for IncomingSnapshot {
    fn set(&self) -> SetId {
        self.shared.set
    }

    fn log(&self) -> &Log {
        &self.shared.log
    }

    fn slot_extractor(&self) -> ExtractSlots {
        self.shared.slot_extractor()
    }

    fn newest_snapshot(&self) -> Option<NewestSnapshot> {
        let (last, counts) = (last_cleanable(self.log())?, Arc::default());
        Some(NewestSnapshot {
            name: 0,
            last,
            counts,
        })
    }

    fn open_snapshot(&self, _name: u64) -> Result<OpenSnapshot, MachineError> {
        match &self.file {
            Some(file) => OpenSnapshot::of_file(&self.shared, file),
            None => Ok(OpenSnapshot::new(Box::new(NothingLive), u64::MAX / 2)),
        }
    }

    fn pins(&self) -> Option<&Mutex<Vec<PinnedSnapshot>>> {
        self.shared.pins()
    }
}

/// Frees disk space for a snapshot that is being received.
pub(super) struct SnapshotRoom {
    shared: Arc<GroupShared>,
    /// The snapshot's last entry.
    last: u64,
    /// Whether the cleaner deletes live messages too.
    keeps_nothing: bool,
    /// Whether this transfer has written the marker.
    has_marker: bool,
    cleaner: Cleaner,
    /// The last purged entry when the cleaner found nothing more to free.
    exhausted_at: Option<Option<u64>>,
}

impl SnapshotRoom {
    /// `file` is the snapshot, unless the replica keeps none of its messages.
    pub fn new(shared: &Arc<GroupShared>, last: u64, file: Option<Bytes>) -> Self {
        let keeps_nothing = file.is_none();
        let host = IncomingSnapshot {
            shared: Arc::clone(shared),
            file,
        };
        Self {
            shared: Arc::clone(shared),
            last,
            keeps_nothing,
            has_marker: false,
            cleaner: Cleaner::new(Arc::new(host), Duration::MAX),
            exhausted_at: None,
        }
    }

    /// Returns whether [`Self::free_space`] is needed and can still free space.
    pub fn is_wanted(&self) -> bool {
        let log = &self.shared.log;
        let own_last = log.last().or_else(|| log.purged());
        own_last.is_some_and(|(own, _)| own < self.last)
            && self.exhausted_at != Some(last_cleanable(log))
            && log.is_disk_short()
            // Missing messages can only be fetched into block files.
            && self.shared.machine.lock().allows_blocks()
    }

    /// Cleans old files while the disk is short of space. The snapshot's pages must be readable. Blocks.
    pub fn free_space(&mut self) {
        let shared = &self.shared;
        let room = &shared.room;
        let recorded = [
            room.given_up_for(),
            room.keeps_nothing_before.load(Ordering::Acquire),
        ];
        let marker = [
            recorded[0].max(self.last),
            recorded[1].max(self.last * u64::from(self.keeps_nothing)),
        ];
        if !self.has_marker {
            let (disk, dir) = shared.log.location();
            match log::write_note(
                &*disk,
                &dir,
                MARKER_FILE,
                marker.map(u64::to_le_bytes).as_flattened(),
            ) {
                Ok(()) => {
                    shared.room.given_up_for.store(marker[0], Ordering::Release);
                    shared.room.keep_nothing_before(marker[1]);
                    self.has_marker = true;
                }
                Err(LogError::DiskFull { .. }) => return,
                Err(error) => return shared.fail(&error.to_string()),
            }
            tracing::warn!(set = %shared.set, "deleting this replica's outdated messages to make room for the leader's snapshot");
            // Only purged segments can be cleaned.
            shared.room.wanted.notify_one();
        }
        let cleanable = last_cleanable(&shared.log);
        self.exhausted_at = (!self.cleaner.free_space()).then_some(cleanable);
    }
}

impl GroupShared {
    /// Returns whether a transfer may leave out the messages that this replica has committed.
    pub(super) fn may_keep_messages(&self) -> bool {
        self.applied_index().unwrap_or(0) >= self.room.keeps_nothing_before.load(Ordering::Acquire)
    }

    /// Returns whether the replica has deleted messages for a snapshot, and is still behind that snapshot.
    pub(super) fn has_given_up_files(&self) -> bool {
        self.applied_index().unwrap_or(0) < self.room.given_up_for()
    }
}
