//! Moves the live messages of old segments to block files, and frees the space of those that the newest durable snapshot does not need.
//!
//! The cleaner deletes each old file without live messages, and rewrites those that [`plan`] selects. It works in short steps, and needs no
//! new entries or snapshots to finish. The cleaners of a node take turns, and pause after each step for as long as it took.
//!
//! A replica holds [`publishing`](crate::shared::GroupShared::publishing) during a step, so that the snapshot, its pages and the log stay
//! as they are. The cleaner skips the files of a snapshot that is being sent.

mod host;
mod plan;
mod steps;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until};

use super::block_job::{CleanerError, SuppliedEntries};
use super::liveness::{LiveSlots, OpenSnapshot, uncovered_ranges};
use super::machine::MachineError;
pub(super) use host::{CleanerHost, NewestSnapshot, if_unpinned, last_cleanable};
use leveret_log::{BlockFileInfo, Log, LogError};
use plan::{CleanerPlan, CleanerStep, Conditions, FileKind, OldFile};
pub(super) use steps::{FILE_COUNT_MAX, file_bytes_max, measure_block_file};
use steps::{Steps, delete_file};

/// The delay before a file on which a step has failed is tried again.
const FAILURE_RETRY: Duration = Duration::from_secs(10);
/// The interval at which the cleaner checks whether a snapshot is still being sent.
const PINNED_RETRY: Duration = Duration::from_secs(1);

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

/// The time of the cleaner's next step, and the messages that it lacks.
#[derive(Debug, Default)]
pub(super) struct NextStep {
    /// The time for it, unless there is nothing left to do.
    pub at: Option<Instant>,
    /// Live messages that this replica cannot read. The caller passes the peers' copies to [`Cleaner::supply`].
    pub wanted: LiveSlots,
}

/// The cleaner's measurements of a log's oldest files. The sizes are those on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MeasuredFiles {
    /// The first entry after these files.
    pub end: u64,
    /// Their size.
    pub bytes: u64,
    /// The part of it that live messages take.
    pub live_bytes: u64,
}

/// The cleaner of one log.
pub(super) struct Cleaner {
    host: Arc<dyn CleanerHost>,
    plan: CleanerPlan,
    /// The newest durable snapshot, and its name.
    snapshot: Option<(u64, OpenSnapshot)>,
    /// The time after which an old segment moves to blocks although it is dense.
    move_after: Duration,
    /// The time at which the files on which a step has failed are tried again.
    retry_at: Option<Instant>,
    /// The last step that could not read some messages, and the peers' copies once they have arrived.
    unreadable: Option<(CleanerStep, SuppliedEntries)>,
    is_disk_short: bool,
    /// The [`CleanerHost::files_version`] when the cleaner last looked for missing files.
    gaps_checked_after: Option<u64>,
}

impl Cleaner {
    pub(super) fn new(host: Arc<dyn CleanerHost>, move_after: Duration) -> Self {
        Self {
            host,
            plan: CleanerPlan::default(),
            snapshot: None,
            move_after,
            retry_at: None,
            unreadable: None,
            is_disk_short: false,
            gaps_checked_after: None,
        }
    }

    /// Makes the cleaner free more space, without pauses, until it has finished.
    pub(super) fn hurry(&mut self) {
        self.is_disk_short = true;
    }

    /// Has a corrupt block file rewritten.
    pub(super) fn repair(&mut self, file: BlockFileInfo) {
        self.plan.hasten(block_file(file));
    }

    /// Lets the next step repeat the one that wanted these entries.
    pub(super) fn supply(&mut self, entries: SuppliedEntries) {
        if let Some((_, supplied)) = &mut self.unreadable {
            *supplied = entries;
        }
    }

    /// Deletes the files whose live count is 0. Blocks.
    pub(super) fn delete_dead_files(&self) -> Result<(), LogError> {
        let Some(newest) = self.host.newest_snapshot() else {
            return Ok(());
        };
        let files = self.old_files(&newest).into_iter();
        let mut dead = files.filter(|file| newest.counts.get(file.first, file.last) == Some(0));
        dead.try_for_each(|file| delete_file(&*self.host, file))
    }

    /// Takes steps without waiting for turns while the disk is short of space. Returns whether more steps could follow. Blocks.
    pub(super) fn free_space(&mut self) -> bool {
        self.hurry();
        while self.host.log().is_disk_short() {
            if self.step(&mut None).at.is_none_or(|at| at > Instant::now()) {
                return false;
            }
        }
        true
    }

    /// Takes one step, and sets the time of the next `turn`. Blocks.
    pub(super) fn step(&mut self, turn: &mut Option<Instant>) -> NextStep {
        let begin = Instant::now();
        let at = |at| NextStep {
            at,
            ..NextStep::default()
        };
        let Some(newest) = self.host.newest_snapshot() else {
            return at(None);
        };
        self.plan.pinned = self
            .host
            .pins()
            .and_then(|pins| pins.lock().iter().map(|pin| pin.last).max());
        if self
            .retry_at
            .take_if(|retry_at| *retry_at <= begin)
            .is_some()
        {
            self.plan.retry();
        }
        let (step, supplied) = match self.choose_step(&newest, begin) {
            Ok(Some(chosen)) => chosen,
            Ok(None) if self.plan.pinned.is_some() => return at(Some(begin + PINNED_RETRY)),
            Ok(None) => {
                (self.snapshot, self.is_disk_short) = (None, false);
                let next_move = self
                    .plan
                    .next_move(self.conditions(&newest, begin))
                    .map(|(at, _)| at);
                return at(next_move.into_iter().chain(self.retry_at).min());
            }
            Err(error) => {
                self.note_failure(&[], &error.into());
                return at(self.retry_at);
            }
        };
        let mut wanted = LiveSlots::new();
        if let Err(error) = self.take_step(&newest, &step, &supplied) {
            self.note_failure(step.files(), &error);
            if let CleanerError::Unreadable(slots, _) = error
                && supplied.is_empty()
            {
                (wanted, self.unreadable) = (slots, Some((step, supplied)));
            }
        }
        let end = Instant::now();
        *turn = (!self.is_disk_short).then_some(end + (end - begin));
        NextStep {
            at: Some(end),
            wanted,
        }
    }

    /// Returns the next step, with the peers' entries for it.
    fn choose_step(
        &mut self,
        newest: &NewestSnapshot,
        now: Instant,
    ) -> Result<Option<(CleanerStep, SuppliedEntries)>, MachineError> {
        let mut files = Vec::new();
        for file @ OldFile { first, last, .. } in self.old_files(newest) {
            let count = match newest.counts.get(first, last) {
                Some(count) => count,
                None => open(&*self.host, newest, &mut self.snapshot)?.live_count(first, last),
            };
            files.push((file, count));
        }
        self.plan.list(&files, now);
        self.host.note_measurements(self.measured_files());
        let version = Some(self.host.files_version());
        if newest.counts.allows_blocks && self.gaps_checked_after != version {
            self.add_gaps(newest)?;
            self.gaps_checked_after = version;
        }
        let is_listed = |file: &OldFile| self.plan.contains(file);
        let repeated = self
            .unreadable
            .take()
            .filter(|(step, supplied)| !supplied.is_empty() && step.files().iter().all(is_listed));
        let conditions = self.conditions(newest, now);
        Ok(repeated.or_else(|| Some((self.plan.next(conditions)?, SuppliedEntries::new()))))
    }

    /// Sums up the findings, as far as the first file that has none.
    fn measured_files(&self) -> MeasuredFiles {
        let mut files = sealed_files(self.host.log());
        files.sort_unstable();
        let mut sum = MeasuredFiles::default();
        for (file, bytes) in files {
            let Some(found) = self.plan.finding(&file) else {
                break;
            };
            let live_share = (found.live_bytes as f64 / found.bytes.max(1) as f64).min(1.0);
            sum.end = sum.end.max(file.last + 1);
            sum.bytes += bytes;
            sum.live_bytes += (bytes as f64 * live_share) as u64;
        }
        sum
    }

    /// Has the entries examined that no file covers, because one may have been lost while the node was down.
    fn add_gaps(&mut self, newest: &NewestSnapshot) -> Result<(), MachineError> {
        let snapshot = open(&*self.host, newest, &mut self.snapshot)?;
        for (first, last) in uncovered_ranges(self.host.log(), newest.last) {
            let (kind, count) = (FileKind::Gap, snapshot.live_count(first, last));
            if count > 0 {
                self.plan.add_gap(OldFile { first, kind, last }, count);
            }
        }
        Ok(())
    }

    /// Returns whether the disk has room for moving a segment to blocks, which frees no space until its last step.
    fn has_room(&self) -> bool {
        self.host.wants_block_files() || !self.host.log().is_disk_short()
    }

    fn conditions(&self, newest: &NewestSnapshot, now: Instant) -> Conditions {
        let log = self.host.log();
        let may_move = newest.counts.allows_blocks && !self.is_disk_short && self.has_room();
        Conditions {
            now,
            is_disk_short: self.is_disk_short,
            move_after: may_move.then(|| {
                if self.host.wants_block_files() {
                    Duration::ZERO
                } else {
                    self.move_after
                }
            }),
            merged_max: (file_bytes_max(log) / 8, FILE_COUNT_MAX),
        }
    }

    /// Returns the sealed segments and the block files that may be cleaned.
    fn old_files(&self, newest: &NewestSnapshot) -> Vec<OldFile> {
        let files = sealed_files(self.host.log())
            .into_iter()
            .map(|(file, _)| file);
        files.filter(|file| file.last <= newest.last).collect()
    }

    fn take_step(
        &mut self,
        newest: &NewestSnapshot,
        step: &CleanerStep,
        supplied: &SuppliedEntries,
    ) -> Result<(), CleanerError> {
        let may_move = newest.counts.allows_blocks && self.has_room();
        let (host, plan, counts) = (&*self.host, &mut self.plan, &newest.counts);
        let snapshot = open(host, newest, &mut self.snapshot)?;
        for &OldFile { first, last, .. } in step.files() {
            if counts
                .get(first, last)
                .is_some_and(|count| count != snapshot.live_count(first, last))
            {
                let reason = "the snapshot's live count differs from the state machine's";
                return Err(MachineError::new(reason).into());
            }
        }
        let mut steps = Steps {
            host,
            snapshot,
            plan,
            supplied,
        };
        match (step, step.files()) {
            (CleanerStep::Survey(file), _) => steps.survey(*file),
            (_, [segment]) if segment.kind == FileKind::Segment => match may_move {
                true => steps.move_to_blocks(*segment),
                false => steps.compact(*segment),
            },
            (_, [gap]) if gap.kind == FileKind::Gap => steps.move_to_blocks(*gap),
            (_, files) => steps.rewrite_blocks(files),
        }
    }

    /// Sets files aside, so that they do not hold up the others. Only the first failure before each retry is logged.
    fn note_failure(&mut self, files: &[OldFile], error: &CleanerError) {
        self.retry_at.get_or_insert_with(|| {
            let first = files.first().map(|file| file.first);
            tracing::warn!(set = %self.host.set(), first, %error, "cannot clean an old file of the log yet; keeping it");
            Instant::now() + FAILURE_RETRY
        });
        files.iter().for_each(|file| self.plan.set_aside(*file));
    }
}

/// Returns the sealed segments and the block files, with their sizes.
fn sealed_files(log: &Log) -> Vec<(OldFile, u64)> {
    let segments = log.segments().into_iter().filter(|one| one.sealed);
    let segments = segments.map(|one| {
        (
            OldFile {
                first: one.first,
                kind: FileKind::Segment,
                last: one.last,
            },
            one.bytes,
        )
    });
    let blocks = log
        .block_files()
        .into_iter()
        .map(|file| (block_file(file), file.bytes));
    segments.chain(blocks).collect()
}

fn block_file(BlockFileInfo { first, last, .. }: BlockFileInfo) -> OldFile {
    let kind = FileKind::Blocks;
    OldFile { first, kind, last }
}

/// Opens the newest snapshot, unless `current` holds it already.
fn open<'a>(
    host: &dyn CleanerHost,
    newest: &NewestSnapshot,
    current: &'a mut Option<(u64, OpenSnapshot)>,
) -> Result<&'a mut OpenSnapshot, MachineError> {
    let opened = match current.take().filter(|(name, _)| *name == newest.name) {
        Some(opened) => opened,
        None => (newest.name, host.open_snapshot(newest.name)?),
    };
    Ok(&mut current.insert(opened).1)
}
