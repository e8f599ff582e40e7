//! Frees the disk space of the old entries that the newest durable snapshot does not need.
//!
//! The cleaner deletes each purged segment without live entries, and compacts those that [`plan`] selects. It works in short steps, and
//! needs no new entries or snapshots to finish. The cleaners of a node take turns, and pause after each step for as long as it took.
//!
//! The caller holds [`GroupShared::publishing`] during a step, so that the snapshot, its pages and the log stay as they are. Nothing is
//! removed while a snapshot is being sent.

mod plan;

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until};

use super::liveness::{LiveEntries, Liveness};
use super::machine::MachineError;
use super::shared::GroupShared;
use super::snapshot::decode;
use leveret_log::{LogError, SegmentInfo};
use plan::{CleanerPlan, CleanerStep, LiveBytes, OldSegment};

/// The delay before a segment on which a step has failed is tried again.
const FAILURE_RETRY: Duration = Duration::from_secs(10);
/// The interval at which the cleaner checks whether a snapshot is still being sent.
const PINNED_RETRY: Duration = Duration::from_secs(1);

/// One query covers consecutive segments up to this live count. The limit bounds the memory of its result.
const QUERY_COUNT_MAX: u64 = 256 * 1024;
const QUERY_SEGMENTS_MAX: usize = 64;

/// Lets one cleaner work at a time, so that together they take a bounded share of the disk's time and of its free space. Clones share the
/// turns.
#[derive(Clone, Debug, Default)]
pub struct CleanerTurns(Arc<Mutex<Option<Instant>>>);

/// A cleaner's turn. The value is the time before which the next turn must not begin.
pub(super) type CleanerTurn = OwnedMutexGuard<Option<Instant>>;

impl CleanerTurns {
    /// Waits for a turn at or after `earliest`. This is cancel-safe.
    pub(super) async fn take(&self, earliest: Instant) -> CleanerTurn {
        sleep_until(earliest).await;
        let turn = Arc::clone(&self.0).lock_owned().await;
        if let Some(at) = *turn {
            sleep_until(at).await;
        }
        turn
    }
}

#[derive(Debug, thiserror::Error)]
enum CleanerError {
    #[error(transparent)]
    Log(#[from] LogError),
    #[error(transparent)]
    Machine(#[from] MachineError),
}

/// The newest durable snapshot, opened for queries.
struct OpenSnapshot {
    name: u64,
    liveness: Box<dyn Liveness>,
    /// The range and the result of the last query. The next steps are usually within that range.
    last_query: Option<(RangeInclusive<u64>, LiveEntries)>,
}

/// The cleaner of one replica.
pub(super) struct Cleaner {
    shared: Arc<GroupShared>,
    plan: CleanerPlan,
    snapshot: Option<OpenSnapshot>,
    /// The segments on which a step has failed, and the time at which they are tried again.
    failed: Option<(BTreeSet<u64>, Instant)>,
    is_disk_short: bool,
}

impl Cleaner {
    pub(super) fn new(shared: Arc<GroupShared>) -> Self {
        Self {
            shared,
            plan: CleanerPlan::default(),
            snapshot: None,
            failed: None,
            is_disk_short: false,
        }
    }

    /// Makes the cleaner free more space, without pauses, until it has finished.
    pub(super) fn hurry(&mut self) {
        self.is_disk_short = true;
    }

    /// Deletes the segments without live entries. Blocks.
    pub(super) fn delete_dead_segments(&self) -> Result<(), LogError> {
        for (segment, count) in self.old_segments() {
            if count == 0 {
                let delete = || self.shared.log.delete_segment(segment.first);
                self.shared.if_unpinned(delete).transpose()?;
            }
        }
        Ok(())
    }

    /// Takes one step, and returns the time for the next one, unless there is nothing left to do. Blocks.
    pub(super) fn step(&mut self, mut turn: CleanerTurn) -> Option<Instant> {
        let begin = Instant::now();
        if self.shared.if_unpinned(|| ()).is_none() {
            self.snapshot = None;
            return Some(begin + PINNED_RETRY);
        }
        self.failed.take_if(|(_, retry_at)| *retry_at <= begin);
        let mut segments = self.old_segments();
        if let Some((failed, _)) = &self.failed {
            segments.retain(|(one, _)| !failed.contains(&one.first));
        }
        let Some((old, step)) = self.plan.next(&segments, self.is_disk_short) else {
            (self.snapshot, self.is_disk_short) = (None, false);
            return self.failed.as_ref().map(|(_, retry_at)| *retry_at);
        };
        if let Err(error) = self.take_step(old, step, &segments) {
            self.note_failure(old.0.first, &error);
        }
        let end = Instant::now();
        *turn = (!self.is_disk_short).then_some(end + (end - begin));
        Some(end)
    }

    /// Returns the sealed segments that are purged and older than the newest snapshot.
    fn old_segments(&self) -> Vec<OldSegment> {
        let purged = self.shared.log.purged().map(|(purged, _)| purged);
        let (counts, segments) = (self.shared.live_counts(), self.shared.log.segments());
        let purged = segments.into_iter().filter(|one| Some(one.last) <= purged);
        purged
            .filter_map(|one| Some((one, counts.get(&one)?)))
            .collect()
    }

    fn take_step(
        &mut self,
        old: OldSegment,
        step: CleanerStep,
        all: &[OldSegment],
    ) -> Result<(), CleanerError> {
        let (shared, (segment, count)) = (Arc::clone(&self.shared), old);
        let (log, first) = (&shared.log, segment.first);
        let entries = first..=segment.last;
        let live = match count {
            0 => None,
            _ => Some(self.live_entries(old, all)?),
        };
        let Some((liveness, live)) =
            live.filter(|(_, live)| live.range(entries.clone()).next().is_some())
        else {
            shared
                .if_unpinned(|| log.delete_segment(first))
                .transpose()?;
            return Ok(());
        };
        let keep: Vec<u64> = live
            .range(entries.clone())
            .map(|(index, _)| *index)
            .collect();
        let shrink = |index: u64, payload: &Bytes| match live.get(&index) {
            Some(entry) => liveness.shrink(payload, &entry.slots),
            None => payload.clone(),
        };
        let found = match step {
            CleanerStep::Survey => {
                LiveBytes::AtLeast(live.range(entries).map(|(_, entry)| entry.bytes_min).sum())
            }
            CleanerStep::Measure => LiveBytes::Exactly(log.compacted_size(&keep, &shrink)?),
            CleanerStep::Compact(size) => {
                log.check_room(size)?;
                match shared.if_unpinned(|| log.compact_segment(first, &keep, &shrink)) {
                    Some(size) => LiveBytes::Exactly(size?),
                    None => return Ok(()),
                }
            }
        };
        self.plan.record(old, found);
        Ok(())
    }

    /// Asks the newest snapshot for the live entries of a segment. The result may include those of others.
    fn live_entries(
        &mut self,
        (segment, count): OldSegment,
        all: &[OldSegment],
    ) -> Result<(&dyn Liveness, &LiveEntries), CleanerError> {
        let name = self.shared.snapshot.lock().as_ref().map(|one| one.name());
        let name = name.ok_or_else(|| MachineError::new("there is no snapshot"))?;
        let open = match self.snapshot.take().filter(|open| open.name == name) {
            Some(open) => open,
            None => {
                let bytes = self.shared.log.read_snapshot(name);
                let bytes = bytes.map_err(|error| MachineError::new(error.to_string()))?;
                OpenSnapshot {
                    name,
                    liveness: open_snapshot(&self.shared, &bytes)?,
                    last_query: None,
                }
            }
        };
        let open = self.snapshot.insert(open);
        let (first, last) = (segment.first, segment.last);
        if open.liveness.live_count(first, last) != count {
            let reason = "the snapshot's live count differs from the state machine's";
            return Err(MachineError::new(reason).into());
        }
        let live = match open.last_query.take() {
            Some((range, live)) if range.contains(&first) && range.contains(&last) => (range, live),
            _ => query(&*open.liveness, &segment, all)?,
        };
        let (_, live) = open.last_query.insert(live);
        Ok((&*open.liveness, live))
    }

    /// Sets a segment aside, so that it does not hold up the others. Only the first failure before each retry is logged.
    fn note_failure(&mut self, first: u64, error: &CleanerError) {
        if let CleanerError::Log(LogError::Damaged { first, .. }) = error {
            self.shared.note_damage(*first);
        }
        let (failed, _) = self.failed.get_or_insert_with(|| {
            tracing::warn!(set = %self.shared.set, first, %error, "postponing the compaction of a segment");
            (BTreeSet::new(), Instant::now() + FAILURE_RETRY)
        });
        failed.insert(first);
    }
}

/// Returns a range that begins with `segment`, and its live entries. It includes later segments of `all`, because that costs little more.
fn query(
    liveness: &dyn Liveness,
    segment: &SegmentInfo,
    all: &[OldSegment],
) -> Result<(RangeInclusive<u64>, LiveEntries), MachineError> {
    let (first, last) = (segment.first, segment.last);
    let later = all
        .iter()
        .map(|(one, _)| one.last)
        .filter(|end| *end > last);
    let end = later
        .take(QUERY_SEGMENTS_MAX)
        .take_while(|end| liveness.live_count(first, *end) <= QUERY_COUNT_MAX)
        .last();
    if let Some(end) = end
        && let Ok(live) = liveness.live_entries(first, end)
    {
        return Ok((first..=end, live));
    }
    // An unreadable page holds up only the segments that it refers to.
    Ok((first..=last, liveness.live_entries(first, last)?))
}

/// Opens the bytes of a snapshot file for queries.
pub(super) fn open_snapshot(
    shared: &GroupShared,
    bytes: &Bytes,
) -> Result<Box<dyn Liveness>, MachineError> {
    let (_, state) = decode(bytes).map_err(|error| MachineError::new(error.to_string()))?;
    let read = shared.machine.lock().snapshot_reader();
    read(&state)
}
