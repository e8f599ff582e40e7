//! Log maintenance: snapshots, purging, and the cleaning and repair of old segments.
//!
//! Each replica has one task. When enough bytes were applied, or enough time has passed, it has openraft take a snapshot and purges the log
//! up to it, except for `keep_log_bytes`. Between snapshots, it runs the [`Cleaner`] and repairs corrupt segments.

use std::sync::Arc;
use std::time::Duration;

use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::RaftError;
use super::applier::Applier;
use super::cleaner::{Cleaner, CleanerTurn, CleanerTurns};
use super::liveness::LiveCounts;
use super::members::last_contact;
use super::repair::{fetch_slots, repair_segment};
use super::shared::GroupShared;
use super::snapshot::blocking;
use super::types::RaftTypes;
use leveret_base::NodeId;
use leveret_log::SegmentInfo;

/// This many times in each snapshot interval, the task checks whether an earlier snapshot would free disk space.
const CHECKS_PER_INTERVAL: u32 = 4;
/// The multiple of `keep_log_bytes` kept for reachable members that lag. Without it, a member that received a snapshot under load would
/// immediately need another.
const CATCH_UP_FACTOR: u64 = 16;
/// The snapshot of a large replica takes longer to send, so it keeps up to its size divided by this.
const CATCH_UP_SHARE: u64 = 3;
/// Longest wait for the core to complete a snapshot or a purge.
const CORE_WAIT_MAX: Duration = Duration::from_secs(5);
/// A member that responded within this time counts as reachable.
const REACHABLE_WITHIN: Duration = Duration::from_secs(5);
/// Delay after a failed segment repair. Each attempt reads a whole segment.
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// With free space for this many segments, a snapshot's size is not checked beforehand.
const PLENTY_SEGMENTS: u64 = 4;
/// A snapshot of at most the segment size divided by this may use the end of the reserve, because only a snapshot frees space.
const SMALL_SNAPSHOT_SHARE: u64 = 32;
/// The interval between checks for due work.
const TICK: Duration = Duration::from_secs(1);

/// A request for an immediate snapshot.
pub(super) struct SnapshotRequest {
    /// Notified when the snapshot is durable and the files without live entries are deleted.
    pub(super) done: oneshot::Sender<Result<(), RaftError>>,
    /// Disk space is low, so keep no entries for unreachable members.
    pub(super) purge_all: bool,
}

/// The snapshot interval, and the amount of log to keep.
pub(super) struct MaintenancePolicy {
    pub(super) every: Duration,
    pub(super) keep_log_bytes: u64,
    pub(super) cleaner_turns: CleanerTurns,
    /// Reaches the peers, with which the replica compares its checksums.
    pub(super) transport: Arc<dyn super::Transport>,
}

/// The maintenance task of one replica.
pub(super) struct LogMaintenance {
    pub(super) shared: Arc<GroupShared>,
    pub(super) raft: Raft<RaftTypes, Applier>,
    pub(super) policy: MaintenancePolicy,
}

impl LogMaintenance {
    /// Runs until `requests` closes or the core stops.
    pub(super) async fn run(self, mut requests: mpsc::Receiver<SnapshotRequest>) {
        let cleaner = Arc::new(Mutex::new(Cleaner::new(
            Arc::<GroupShared>::clone(&self.shared),
            self.policy.every,
        )));
        let mut clock = interval(TICK);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let check_interval = self.policy.every / CHECKS_PER_INTERVAL;
        let mut last = Instant::now();
        let (mut next_repair, mut next_check) = (last, last + check_interval);
        let mut next_step: Option<Instant> = None;
        // After a failure, the next attempt waits for the next check.
        let mut has_failed = false;
        let (mut next_comparison, mut compared) = (next_check, None);
        loop {
            let (mut request, mut purge_all) = (None, false);
            tokio::select! {
                received = requests.recv() => match received {
                    Some(received) => request = Some(received),
                    None => return,
                },
                () = self.shared.snapshot_due.notified(), if !has_failed => {}
                () = self.shared.room.wanted.notified(), if !has_failed => purge_all = true,
                () = self.shared.damage_found.notified() => {
                    clock.reset_immediately();
                    continue;
                }
                turn = self.policy.cleaner_turns.take(next_step.unwrap_or(last)), if next_step.is_some() => {
                    next_step = self.clean(&cleaner, turn).await;
                    continue;
                }
                _ = clock.tick() => {
                    if self.pass_on_damaged_blocks(&cleaner) {
                        next_step = Some(Instant::now());
                    }
                    if next_repair <= Instant::now() && !self.repair_next().await {
                        next_repair = Instant::now() + REPAIR_RETRY_INTERVAL;
                    }
                    if next_comparison <= Instant::now() {
                        next_comparison = Instant::now() + check_interval;
                        self.shared.compare_checksum(&self.policy.transport, &mut compared).await;
                    }
                    if Instant::now() < next_check {
                        if self.is_idle() {
                            clock.reset_at(next_check);
                        }
                        continue;
                    }
                    next_check = Instant::now() + check_interval;
                    if !has_failed && last.elapsed() < self.policy.every && !self.would_snapshot_free_space() {
                        continue;
                    }
                }
            }
            purge_all |= request
                .as_ref()
                .is_some_and(|request: &SnapshotRequest| request.purge_all);
            let result = self.snapshot_and_purge(&cleaner, purge_all).await;
            last = Instant::now();
            (next_step, next_check) = (Some(last), last + check_interval);
            clock.reset_immediately();
            has_failed = result.is_err();
            if let Err(error) = &result {
                tracing::warn!(set = %self.shared.set, %error, "failed to take a snapshot");
            }
            if let Some(request) = request {
                // The requester may have stopped waiting.
                drop(request.done.send(result));
            }
        }
    }

    /// Whether there is nothing to repair before the next check.
    fn is_idle(&self) -> bool {
        self.shared.quiet.is_quiet() && self.shared.damaged.lock().is_empty()
    }

    /// Whether a file is new, or has lost live entries, since the last snapshot.
    fn would_snapshot_free_space(&self) -> bool {
        let shared = &self.shared;
        let applied = shared.applied_index();
        let Some(applied) = applied.filter(|_| shared.snapshot_index() < applied) else {
            return false;
        };
        let ranges = LiveCounts::ranges(&shared.log, applied);
        let counts = LiveCounts::of(&*shared.machine.lock(), ranges);
        counts.differs_from(&shared.live_counts())
    }

    /// Runs `work` on a blocking thread, while no snapshot is published or installed.
    async fn with_cleaner<T: Send + 'static>(
        &self,
        cleaner: &Arc<Mutex<Cleaner>>,
        work: impl FnOnce(&mut Cleaner) -> std::io::Result<T> + Send + 'static,
    ) -> std::io::Result<T> {
        let (_guard, cleaner) = (self.shared.publishing.lock().await, Arc::clone(cleaner));
        blocking(move || work(&mut cleaner.lock())).await
    }

    /// Lets the cleaner take a step, and fetches the messages that it could not read. Returns the time for its next step.
    async fn clean(&self, cleaner: &Arc<Mutex<Cleaner>>, mut turn: CleanerTurn) -> Option<Instant> {
        let stepped = self.with_cleaner(cleaner, move |cleaner| Ok(cleaner.step(&mut turn)));
        let next = stepped.await.unwrap_or_default();
        if !next.wanted.is_empty() {
            let entries = fetch_slots(&self.shared, next.wanted).await;
            cleaner.lock().supply(entries);
        }
        next.at
    }

    /// Leaves the corrupt entries that are in block files to the cleaner. Returns whether there were any.
    fn pass_on_damaged_blocks(&self, cleaner: &Mutex<Cleaner>) -> bool {
        let mut damaged = self.shared.damaged.lock();
        let before = damaged.len();
        damaged.retain(|index| {
            let file = self.shared.log.block_file_of(*index);
            file.inspect(|file| cleaner.lock().repair(*file)).is_none()
        });
        damaged.len() < before
    }

    /// Repairs one corrupt segment, if there is any. Returns false if the repair failed and must be retried.
    async fn repair_next(&self) -> bool {
        let Some(index) = self.shared.damaged.lock().pop() else {
            return true;
        };
        match repair_segment(&self.shared, index).await {
            Ok(()) => true,
            Err(error) => {
                tracing::warn!(set = %self.shared.set, index, %error, "cannot repair a damaged segment yet");
                self.shared.note_damage(index);
                false
            }
        }
    }

    async fn snapshot_and_purge(
        &self,
        cleaner: &Arc<Mutex<Cleaner>>,
        purge_all: bool,
    ) -> Result<(), RaftError> {
        let Some(applied) = self.shared.applied_index() else {
            return Ok(());
        };
        let snapshot_index = self.shared.snapshot_index();
        if snapshot_index.is_none_or(|index| index < applied) {
            self.check_room_for_snapshot()?;
            self.raft.trigger().snapshot().await.map_err(stopped)?;
        }
        let index = self.wait_for_snapshot(applied).await?;
        self.purge(index, purge_all).await?;
        let shared = Arc::clone(&self.shared);
        let cleaned = self.with_cleaner(cleaner, move |cleaner| {
            let mut freed = cleaner
                .delete_dead_files()
                .and(shared.discard_obsolete_transfer());
            if purge_all {
                cleaner.hurry();
                freed = freed.and(shared.log.free_spares());
            }
            freed.map_err(std::io::Error::other)
        });
        cleaned
            .await
            .map_err(|error| RaftError::Log(error.to_string()))
    }

    /// Refuses a snapshot that the disk has no room for, because its failure would stop the node. Consumers then make it smaller.
    fn check_room_for_snapshot(&self) -> Result<(), RaftError> {
        let log = &self.shared.log;
        if log.free_bytes() / PLENTY_SEGMENTS >= log.segment_size() {
            return Ok(());
        }
        let mut machine = self.shared.machine.lock();
        let bytes = machine.snapshot().len() as u64 + machine.unwritten_page_bytes();
        drop(machine);
        match bytes > (log.segment_size() / SMALL_SNAPSHOT_SHARE).min(log.writable_bytes()) {
            true => log
                .check_room(bytes)
                .map_err(|error| RaftError::Snapshot(error.to_string())),
            false => Ok(()),
        }
    }

    /// Returns the lowest index from which a reachable member can continue with the log, also after a snapshot that it is receiving.
    fn slowest_position(&self) -> Option<u64> {
        let sent = self
            .shared
            .pins
            .lock()
            .iter()
            .filter(|pin| pin.is_for_replica)
            .map(|pin| pin.last)
            .min();
        let purged = self.shared.log.purged().map_or(0, |(index, _)| index);
        let stuck = std::mem::take(&mut *self.shared.room.stuck_members.lock());
        let mut contact = last_contact(&self.shared, &self.raft).members;
        contact.retain(|node, _| !stuck.contains(node));
        let metrics = self.raft.data_metrics();
        let current = metrics.borrow_watched();
        let reachable = |id: &u64| {
            let silence = (*contact.get(&NodeId(*id))?)?;
            (silence < REACHABLE_WITHIN).then_some(())
        };
        let members = current.replication.iter().flatten();
        let matched = members.filter_map(|(id, matched)| {
            reachable(id)?;
            matched.as_ref().map(|id| id.index)
        });
        matched.chain(sent).filter(|index| *index >= purged).min()
    }

    /// Waits until openraft has a snapshot at or after `index`, and returns its last index.
    async fn wait_for_snapshot(&self, index: u64) -> Result<u64, RaftError> {
        let mut metrics = self.raft.metrics();
        let mut requested_at = Instant::now();
        loop {
            let (found, running) = {
                let current = metrics.borrow_watched();
                (
                    current.snapshot.map(|id| id.index),
                    current.running_state.clone(),
                )
            };
            running.map_err(stopped)?;
            if let Some(found) = found.filter(|found| *found >= index) {
                return Ok(found);
            }
            if requested_at.elapsed() > CORE_WAIT_MAX {
                // The core may have been busy with another snapshot, which ends before `index`.
                self.check_room_for_snapshot()?;
                self.raft.trigger().snapshot().await.map_err(stopped)?;
                requested_at = Instant::now();
            }
            if let Ok(Err(_)) = timeout(CORE_WAIT_MAX, metrics.changed()).await {
                return Err(RaftError::Stopped("while a snapshot was taken".into()));
            }
        }
    }

    /// Purges up to the snapshot, but keeps the newest `keep_log_bytes`, and more for members that are catching up. With `purge_all`, keeps
    /// entries only for such members, and at most `keep_log_bytes`.
    async fn purge(&self, snapshot: u64, purge_all: bool) -> Result<(), RaftError> {
        let segments = self.shared.log.segments();
        let keep = self.policy.keep_log_bytes;
        let factor =
            CATCH_UP_FACTOR.max(self.shared.log.stored_bytes() / CATCH_UP_SHARE / keep.max(1));
        let keeps = match purge_all {
            true => (0, keep),
            false => (keep, keep.saturating_mul(factor)),
        };
        let Some(upto) = purge_upto(&segments, snapshot, keeps, self.slowest_position()) else {
            return Ok(());
        };
        if self
            .shared
            .log
            .purged()
            .is_some_and(|(purged, _)| purged >= upto)
        {
            return Ok(());
        }
        self.raft.trigger().purge_log(upto).await.map_err(stopped)?;
        let begin = Instant::now();
        let mut metrics = self.raft.metrics();
        loop {
            let running = {
                let current = metrics.borrow_watched();
                if current.purged.is_some_and(|id| id.index >= upto) {
                    return Ok(());
                }
                current.running_state.clone()
            };
            running.map_err(stopped)?;
            if begin.elapsed() > CORE_WAIT_MAX {
                // A lagging member is delaying the purge. The next round retries it.
                return Ok(());
            }
            if let Ok(Err(_)) = timeout(CORE_WAIT_MAX, metrics.changed()).await {
                return Err(RaftError::Stopped("while the log was purged".into()));
            }
        }
    }
}

/// Returns the index to purge up to. That is the snapshot's, except that the newest `keep` bytes are kept, in whole segments, and so are
/// the entries after `needed` within the newest `furthest` bytes.
fn purge_upto(
    segments: &[SegmentInfo],
    snapshot: u64,
    (keep, furthest): (u64, u64),
    needed: Option<u64>,
) -> Option<u64> {
    let behind = |bytes: u64| {
        let mut kept = 0;
        let mut upto = Some(snapshot);
        for segment in segments.iter().rev() {
            if kept >= bytes {
                break;
            }
            kept += segment.bytes;
            let before = segment.first.checked_sub(1);
            upto = before.map(|before| before.min(snapshot));
        }
        upto
    };
    let upto = behind(keep)?;
    let Some(needed) = needed.filter(|needed| *needed < upto) else {
        return Some(upto);
    };
    let furthest = behind(furthest);
    Some(furthest.map_or(needed, |furthest| needed.max(furthest)))
}

fn stopped(reason: impl std::fmt::Display) -> RaftError {
    RaftError::Stopped(reason.to_string())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn purge_keeps_the_newest_entries_and_those_that_members_need() {
        let segments: Vec<_> = (0..100)
            .map(|at| SegmentInfo {
                first: at * 10 + 1,
                last: at * 10 + 10,
                bytes: 100,
                sealed: true,
            })
            .collect();
        let upto = |snapshot, keep: u64, needed| {
            let furthest = keep.saturating_mul(CATCH_UP_FACTOR);
            purge_upto(&segments, snapshot, (keep, furthest), needed)
        };
        assert_eq!(upto(1000, 0, None), Some(1000));
        assert_eq!(upto(1000, 0, Some(3)), Some(1000), "nothing is kept");
        assert_eq!(upto(1000, 200, None), Some(980));
        assert_eq!(
            upto(500, 200, None),
            Some(500),
            "no further than the snapshot"
        );
        assert_eq!(
            upto(1000, 200, Some(990)),
            Some(980),
            "needs less than is kept"
        );
        assert_eq!(upto(1000, 200, Some(900)), Some(900), "catching up");
        assert_eq!(upto(1000, 200, Some(100)), Some(680), "too far behind");
        assert_eq!(upto(1000, 1 << 60, None), Some(0), "all is kept");
        assert_eq!(upto(1000, 5000, Some(7)), Some(7));
        let purge_all = |needed| purge_upto(&segments, 1000, (0, 200), needed);
        assert_eq!(purge_all(None), Some(1000), "the disk is short");
        assert_eq!(purge_all(Some(995)), Some(995));
        assert_eq!(purge_all(Some(100)), Some(980));
    }
}
