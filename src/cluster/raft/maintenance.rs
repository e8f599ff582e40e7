//! Log maintenance: snapshots, purging, and the deletion, compaction and repair of old segments.
//!
//! Each replica has one task. When enough bytes were applied, or enough time has passed, it has openraft take a snapshot and purges the log
//! up to it, except for `keep_log_bytes`. It then deletes each purged, sealed segment that has no live entries, and compacts those with
//! few. Between rounds, it repairs corrupt segments.
//!
//! An entry is removed only if neither the newest durable snapshot nor the current state needs it, so a restart or a peer that receives the
//! snapshot finds every body. At most [`COMPACTIONS_PER_ROUND`] segments are compacted per snapshot. The state machine reports which
//! entries are live, and is locked for one query at a time.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::Raft;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};

use super::RaftError;
use super::applier::Applier;
use super::machine::{LiveEntry, Machine};
use super::members::last_contact;
use super::repair::repair_segment;
use super::shared::GroupShared;
use super::shipping::UnneededEntries;
use super::snapshot::blocking;
use super::types::RaftTypes;
use leveret_base::NodeId;
use leveret_log::{CompactOutcome, CompactionDecision, LogError, SegmentInfo};

/// Segments compacted per snapshot at most.
const COMPACTIONS_PER_ROUND: usize = 4;
/// A segment is compacted when its live bytes are less than its size divided by this.
const COMPACTION_RATIO: u64 = 4;
/// The multiple of `keep_log_bytes` kept for reachable members that lag. Without it, a member that received a snapshot under load would
/// immediately need another.
const CATCH_UP_FACTOR: u64 = 16;
/// Longest wait for the core to complete a snapshot or a purge.
const CORE_WAIT_MAX: Duration = Duration::from_secs(5);
/// A member that responded within this time counts as reachable.
const REACHABLE_WITHIN: Duration = Duration::from_secs(5);
/// Delay after a failed segment repair. Each attempt reads a whole segment.
const REPAIR_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The interval between checks for due work.
const TICK: Duration = Duration::from_secs(1);

/// The old segments that had little or no live data when a snapshot was taken, as index ranges.
#[derive(Debug, Default)]
pub(super) struct SegmentLiveness {
    /// Segments with no live entries.
    dead: Vec<Range<u64>>,
    /// Segments with few live entries, and those entries.
    sparse: Vec<(Range<u64>, Vec<LiveEntry>)>,
}

impl SegmentLiveness {
    /// Queries `machine` about each sealed segment that ends at or below `horizon`.
    pub(super) fn of(machine: &dyn Machine, segments: &[SegmentInfo], horizon: u64) -> Self {
        let mut live = Self::default();
        for segment in segments {
            if !segment.sealed || segment.last > horizon {
                continue;
            }
            let range = segment.first..segment.last + 1;
            let bytes = machine.live_bytes(segment.first, segment.last);
            if bytes == 0 {
                live.dead.push(range);
            } else if bytes < segment.bytes / COMPACTION_RATIO
                && live.sparse.len() < COMPACTIONS_PER_ROUND
            {
                match machine.live_entries(segment.first, segment.last) {
                    Ok(entries) => live.sparse.push((range, entries)),
                    Err(error) => {
                        tracing::warn!(first = segment.first, %error, "postponing the compaction of a segment");
                    }
                }
            }
        }
        live
    }
}

impl SegmentLiveness {
    /// Returns the entries that need not be sent with the snapshot.
    pub(super) fn unneeded_entries(&self) -> UnneededEntries {
        let sparse = self.sparse.iter();
        let sparse = sparse
            .map(|(range, at_snapshot)| (range.clone(), union(at_snapshot.clone(), Vec::new())));
        UnneededEntries::new(self.dead.clone(), sparse)
    }
}

/// A request for an immediate snapshot.
pub(super) struct SnapshotRequest {
    /// Notified when the snapshot is durable and the log is compacted.
    pub(super) done: oneshot::Sender<Result<(), RaftError>>,
    /// Disk space is low, so keep no entries for unreachable members.
    pub(super) purge_all: bool,
}

/// The snapshot interval, and the amount of log to keep.
pub(super) struct MaintenancePolicy {
    pub(super) every: Duration,
    pub(super) keep_log_bytes: u64,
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
        let mut clock = interval(TICK);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last = Instant::now();
        let mut next_repair = last;
        loop {
            let mut request = None;
            tokio::select! {
                received = requests.recv() => match received {
                    Some(received) => request = Some(received),
                    None => return,
                },
                () = self.shared.snapshot_due.notified() => {}
                () = self.shared.damage_found.notified() => {
                    clock.reset_immediately();
                    continue;
                }
                _ = clock.tick() => {
                    if next_repair <= Instant::now() && !self.repair_next().await {
                        next_repair = Instant::now() + REPAIR_RETRY_INTERVAL;
                    }
                    if last.elapsed() < self.policy.every {
                        self.resume_cleanup().await;
                        if self.is_idle() {
                            clock.reset_after(self.policy.every.saturating_sub(last.elapsed()));
                        }
                        continue;
                    }
                }
            }
            let purge_all = request
                .as_ref()
                .is_some_and(|request: &SnapshotRequest| request.purge_all);
            let result = self.snapshot_and_purge(purge_all).await;
            last = Instant::now();
            clock.reset_immediately();
            if let Err(error) = &result {
                tracing::warn!(set = %self.shared.set, %error, "failed to take a snapshot");
            }
            if let Some(request) = request {
                // The requester may have stopped waiting.
                drop(request.done.send(result));
            }
        }
    }

    /// Whether there is nothing to do before the next snapshot.
    fn is_idle(&self) -> bool {
        let shared = &self.shared;
        shared.quiet.is_quiet() && shared.damaged.lock().is_empty() && shared.live.lock().is_none()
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

    /// Finishes any cleanup that was postponed while a snapshot was being sent.
    async fn resume_cleanup(&self) {
        if self.shared.live.lock().is_none() {
            return;
        }
        let shared = Arc::clone(&self.shared);
        if let Err(error) = blocking(move || clean_up_segments(&shared)).await {
            tracing::warn!(set = %self.shared.set, %error, "failed to delete or compact old log segments");
        }
    }

    async fn snapshot_and_purge(&self, purge_all: bool) -> Result<(), RaftError> {
        let Some(applied) = self.shared.applied_index() else {
            return Ok(());
        };
        let snapshot_index = self.shared.snapshot_index();
        if snapshot_index.is_none_or(|index| index < applied) {
            self.raft.trigger().snapshot().await.map_err(stopped)?;
        }
        let index = self.wait_for_snapshot(applied).await?;
        self.purge(index, purge_all).await?;
        let shared = Arc::clone(&self.shared);
        let cleaned = blocking(move || clean_up_segments(&shared)).await;
        cleaned.map_err(|error| RaftError::Log(error.to_string()))
    }

    /// Returns the lowest index that a reachable member has replicated, or at which a snapshot that is being sent ends.
    fn slowest_position(&self) -> Option<u64> {
        let sent = self.shared.pins.lock().iter().min().copied();
        let contact = last_contact(&self.shared, &self.raft).members;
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
        matched.chain(sent).min()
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
        let keeps = match purge_all {
            true => (0, keep),
            false => (keep, keep.saturating_mul(CATCH_UP_FACTOR)),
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

/// Deletes dead segments and compacts nearly dead ones. While a snapshot is being sent, the remaining work is postponed.
fn clean_up_segments(shared: &GroupShared) -> io::Result<()> {
    let Some(mut live) = shared.live.lock().take() else {
        return Ok(());
    };
    let Some((purged, _)) = shared.log.purged() else {
        return Ok(());
    };
    live.dead.retain(|range| range.end <= purged + 1);
    live.sparse.retain(|(range, _)| range.end <= purged + 1);
    let mut done = 0;
    for range in &live.dead {
        let now = shared.machine.lock().live_bytes(range.start, range.end - 1);
        if now == 0 {
            let deleted = shared.if_unpinned(|| shared.log.delete_segment(range.start));
            let Some(deleted) = deleted else { break };
            deleted.map_err(io::Error::other)?;
        }
        done += 1;
    }
    live.dead.drain(..done);
    while live.dead.is_empty()
        && let Some((range, at_snapshot)) = live.sparse.pop()
    {
        let last = range.end - 1;
        let now = shared.machine.lock().live_entries(range.start, last);
        let survivors = union(at_snapshot.clone(), now.map_err(io::Error::other)?);
        let compacted = compact(shared, &range, &survivors);
        if let Err(LogError::Damaged { first, .. }) = &compacted {
            shared.note_damage(*first);
        }
        if compacted.map_err(io::Error::other)?.is_none() {
            live.sparse.push((range, at_snapshot));
            break;
        }
    }
    if !live.dead.is_empty() || !live.sparse.is_empty() {
        *shared.live.lock() = Some(live);
    }
    Ok(())
}

/// Compacts a segment to `survivors`, the entries that were live at the snapshot or are live now. Returns `None` if a snapshot is being
/// sent.
fn compact(
    shared: &GroupShared,
    range: &Range<u64>,
    survivors: &BTreeMap<u64, Vec<Range<u32>>>,
) -> Result<Option<CompactOutcome>, LogError> {
    let compact = shared.compact;
    let mut decide = |index: u64, payload: &Bytes| match survivors.get(&index) {
        None => CompactionDecision::Drop,
        Some(slots) => compact(index, payload, slots)
            .map_or(CompactionDecision::Drop, CompactionDecision::Replace),
    };
    shared
        .if_unpinned(|| shared.log.compact_segment(range.start, &mut decide))
        .transpose()
}

/// Merges two lists of live entries into the live slots of each index.
fn union(one: Vec<LiveEntry>, other: Vec<LiveEntry>) -> BTreeMap<u64, Vec<Range<u32>>> {
    let mut all: BTreeMap<u64, Vec<Range<u32>>> = BTreeMap::new();
    for entry in one.into_iter().chain(other) {
        all.entry(entry.index).or_default().extend(entry.slots);
    }
    for slots in all.values_mut() {
        slots.sort_unstable_by_key(|range| range.start);
        let mut merged: Vec<Range<u32>> = Vec::with_capacity(slots.len());
        for range in slots.drain(..) {
            match merged.last_mut() {
                Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
                _ => merged.push(range),
            }
        }
        *slots = merged;
    }
    all
}

#[cfg(test)]
#[allow(
    clippy::single_range_in_vec_init,
    reason = "slot lists are stored as ranges"
)]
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

    #[test]
    fn union_merges_live_slots() {
        let entry = |index, slots: &[Range<u32>]| LiveEntry {
            index,
            slots: slots.to_vec(),
        };
        let at_snapshot = vec![entry(3, &[0..2, 5..6]), entry(9, &[1..2])];
        let now = vec![entry(3, &[1..4]), entry(4, &[7..8])];
        let all: Vec<_> = union(at_snapshot, now).into_iter().collect();
        assert_eq!(
            all,
            [(3, vec![0..4, 5..6]), (4, vec![7..8]), (9, vec![1..2])]
        );
    }
}
