//! Decides which old file the cleaner works on next. This module does no I/O.
//!
//! A file is rewritten if less than a quarter of it is live. While the old files together take more than 1.5 times their live bytes, or the
//! disk is short of space, less than two thirds suffice. The front of a long backlog that is being consumed is therefore not rewritten just
//! before it is deleted. For the same reason, a dense segment moves to blocks only after it has been old for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// A rewrite must free at least this much, because files take whole blocks of the disk.
const GAIN_BYTES_MIN: u64 = 8192;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileKind {
    Segment,
    Blocks,
    /// Entries that no file covers. If they have live messages, a file is missing.
    Gap,
}

/// A sealed and purged segment, a block file, or a gap between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct OldFile {
    pub first: u64,
    pub kind: FileKind,
    pub last: u64,
}

/// A file's sizes, as a step has measured them. The sizes of a block file are those before compression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub bytes: u64,
    /// For a segment, this is a lower bound until it has been compacted.
    pub live_bytes: u64,
    /// The size of its largest live message.
    pub message_bytes_max: u64,
}

/// One step of the cleaner.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CleanerStep {
    /// Find out how much of a file is live, and delete it if nothing is.
    Survey(OldFile),
    /// Copy the live messages of a segment, or of adjacent block files.
    Rewrite(Vec<OldFile>),
}

impl CleanerStep {
    pub(super) fn files(&self) -> &[OldFile] {
        match self {
            Self::Survey(file) => std::slice::from_ref(file),
            Self::Rewrite(files) => files,
        }
    }
}

/// The circumstances of a decision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Conditions {
    pub now: Instant,
    pub is_disk_short: bool,
    /// The time after which an old segment moves to blocks although it is dense, unless none may.
    pub move_after: Option<Duration>,
    /// The limits for merging small block files: their live bytes, and their live counts.
    pub merged_max: (u64, u64),
}

#[derive(Debug)]
struct KnownFile {
    /// Its live count in the newest snapshot.
    count: u64,
    listed_at: Instant,
    /// The last finding, the live count at that time, and a number by which the oldest finding is renewed first.
    found: Option<(Finding, u64, u64)>,
    /// Whether it is corrupt, or has been moved in part.
    is_urgent: bool,
    /// Whether a step on it has failed.
    is_set_aside: bool,
}

impl KnownFile {
    /// Returns the finding, reduced by the most that may have been released since, unless that is too much to rely on it.
    fn estimate(&self) -> Option<Finding> {
        let (found, count, _) = self.found?;
        let released = count
            .checked_sub(self.count)?
            .saturating_mul(found.message_bytes_max);
        let live_bytes = found.live_bytes.saturating_sub(released);
        (released <= found.live_bytes / 16).then_some(Finding {
            live_bytes,
            ..found
        })
    }

    fn best_known(&self) -> Option<Finding> {
        self.estimate().or(Some(self.found?.0))
    }
}

/// The old files, with their live counts and last measurements.
#[derive(Debug, Default)]
pub(super) struct CleanerPlan {
    files: BTreeMap<OldFile, KnownFile>,
    last_number: u64,
    /// The files that begin at or before this entry are being sent, and must stay as they are.
    pub pinned: Option<u64>,
    /// Surveys and moves take turns, because either can keep the cleaner busy for hours.
    is_surveys_turn: bool,
}

impl CleanerPlan {
    /// Replaces the list of files and their live counts. Gaps stay until they are forgotten.
    pub(super) fn list(&mut self, files: &[(OldFile, u64)], now: Instant) {
        let all = std::mem::take(&mut self.files).into_iter();
        let (gaps, mut before): (_, BTreeMap<_, _>) =
            all.partition(|(file, _)| file.kind == FileKind::Gap);
        self.files = gaps;
        for (file, count) in files {
            if let Some(known) = before.remove(file) {
                self.files.insert(*file, known);
            }
            self.entry(*file, now).count = *count;
        }
    }

    /// Has a gap surveyed.
    pub(super) fn add_gap(&mut self, gap: OldFile, count: u64) {
        self.entry(gap, Instant::now()).count = count;
    }

    pub(super) fn forget(&mut self, file: OldFile) {
        self.files.remove(&file);
    }

    pub(super) fn finding(&self, file: &OldFile) -> Option<Finding> {
        self.files.get(file)?.best_known()
    }

    pub(super) fn contains(&self, file: &OldFile) -> bool {
        self.files.contains_key(file)
    }

    fn entry(&mut self, file: OldFile, now: Instant) -> &mut KnownFile {
        self.files.entry(file).or_insert(KnownFile {
            count: 0,
            listed_at: now,
            found: None,
            is_urgent: false,
            is_set_aside: false,
        })
    }

    /// Records the result of a step on a file that has this live count.
    pub(super) fn record(&mut self, file: OldFile, count: u64, finding: Finding) {
        self.last_number += 1;
        let found = Some((finding, count, self.last_number));
        let known = self.entry(file, Instant::now());
        (known.count, known.found, known.is_urgent) = (count, found, false);
    }

    /// Has a file rewritten before any other.
    pub(super) fn hasten(&mut self, file: OldFile) {
        self.entry(file, Instant::now()).is_urgent = true;
    }

    /// Keeps a file from holding up the others until [`Self::retry`].
    pub(super) fn set_aside(&mut self, file: OldFile) {
        self.entry(file, Instant::now()).is_set_aside = true;
    }

    /// Takes back the files that were set aside.
    pub(super) fn retry(&mut self) {
        self.files
            .values_mut()
            .for_each(|known| known.is_set_aside = false);
    }

    fn is_available(&self, file: &OldFile, known: &KnownFile) -> bool {
        !known.is_set_aside && self.pinned < Some(file.first)
    }

    fn available(&self) -> impl Iterator<Item = (OldFile, &KnownFile)> + Clone {
        let available = self
            .files
            .iter()
            .filter(|(file, known)| self.is_available(file, known));
        available.map(|(file, known)| (*file, known))
    }

    pub(super) fn next(&mut self, conditions: Conditions) -> Option<CleanerStep> {
        let find = |is_match: fn(&KnownFile) -> bool| {
            Some(self.available().find(|(_, known)| is_match(known))?.0)
        };
        if let Some(dead) = find(|known| known.count == 0) {
            return Some(CleanerStep::Survey(dead));
        }
        let urgent =
            find(|known| known.is_urgent).or_else(|| self.sparsest(conditions.is_disk_short));
        if let Some(files) = urgent
            .map(|file| vec![file])
            .or_else(|| self.small_neighbours(conditions.merged_max))
        {
            return Some(CleanerStep::Rewrite(files));
        }
        let outdated = self
            .available()
            .filter(|(_, known)| known.estimate().is_none());
        let survey = outdated.min_by_key(|(_, known)| known.found.map(|(.., number)| number));
        let survey = survey.map(|(file, _)| CleanerStep::Survey(file));
        let due = self
            .next_move(conditions)
            .filter(|(at, _)| *at <= conditions.now);
        let due = due.map(|(_, file)| CleanerStep::Rewrite(vec![file]));
        self.is_surveys_turn = !self.is_surveys_turn;
        if self.is_surveys_turn {
            survey.or(due)
        } else {
            due.or(survey)
        }
    }

    /// Returns the next dense segment to move to blocks, and the time for that.
    pub(super) fn next_move(&self, conditions: Conditions) -> Option<(Instant, OldFile)> {
        let after = conditions.move_after?;
        let segments = self
            .available()
            .filter(|(file, _)| file.kind == FileKind::Segment);
        segments
            .map(|(file, known)| (known.listed_at + after, file))
            .min()
    }

    fn sparsest(&self, is_disk_short: bool) -> Option<OldFile> {
        let found = self
            .available()
            .filter_map(|(file, known)| Some((file, known.best_known()?)));
        let total: u64 = found.clone().map(|(_, one)| one.bytes).sum();
        let total_live: u64 = found.clone().map(|(_, one)| one.live_bytes).sum();
        let (part, whole) = match is_disk_short || total * 2 > total_live * 3 {
            true => (2, 3),
            false => (1, 4),
        };
        let sparse = found.filter(|(_, one)| {
            one.live_bytes * whole < one.bytes * part
                && one.live_bytes + GAIN_BYTES_MIN <= one.bytes
        });
        Some(
            sparse
                .min_by_key(|(_, one)| (one.live_bytes << 16) / one.bytes)?
                .0,
        )
    }

    /// Returns adjacent block files that are small enough to merge, so that rare messages do not keep a file each.
    fn small_neighbours(&self, (bytes_max, count_max): (u64, u64)) -> Option<Vec<OldFile>> {
        let (mut group, mut bytes, mut count, mut others_end) = (Vec::new(), 0, 0, 0);
        for (file, known) in &self.files {
            if file.kind != FileKind::Blocks {
                others_end = others_end.max(file.last + 1);
            }
            let is_eligible = file.kind == FileKind::Blocks
                && file.first >= others_end
                && self.is_available(file, known);
            let size = known.best_known().map(|found| found.live_bytes);
            let size = size.filter(|size| is_eligible && *size <= bytes_max);
            if size.is_none_or(|size| bytes + size > bytes_max || count + known.count > count_max) {
                if group.len() > 1 {
                    break;
                }
                (group, bytes, count) = (Vec::new(), 0, 0);
            }
            if let Some(size) = size {
                group.push(*file);
                (bytes, count) = (bytes + size, count + known.count);
            }
        }
        (group.len() > 1).then_some(group)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const SIZE: u64 = 1_000_000;
    const MINUTE: Duration = Duration::from_secs(60);

    /// Files with their sizes and live bytes. Each message has one byte.
    struct Store {
        files: BTreeMap<OldFile, (u64, u64)>,
        plan: CleanerPlan,
        conditions: Conditions,
        surveys: Vec<u64>,
    }

    impl Store {
        fn new(kind: FileKind, live_bytes: &[u64]) -> Self {
            let file = |(first, live): (u64, &u64)| {
                (
                    OldFile {
                        first,
                        kind,
                        last: first,
                    },
                    (SIZE, *live),
                )
            };
            Self {
                files: (0..).zip(live_bytes).map(file).collect(),
                plan: CleanerPlan::default(),
                conditions: Conditions {
                    now: Instant::now(),
                    is_disk_short: false,
                    move_after: Some(MINUTE),
                    merged_max: (SIZE / 8, u64::MAX),
                },
                surveys: Vec::new(),
            }
        }

        /// Takes all steps, and returns the first entries of the files that were written.
        fn clean(&mut self) -> Vec<u64> {
            let mut written = Vec::new();
            for _ in 0..=3 * self.files.len() {
                let counts: Vec<_> = self
                    .files
                    .iter()
                    .map(|(file, (_, live))| (*file, *live))
                    .collect();
                self.plan.list(&counts, self.conditions.now);
                let file = match self.plan.next(self.conditions) {
                    None => return written,
                    Some(CleanerStep::Survey(file)) => {
                        self.surveys.push(file.first);
                        file
                    }
                    Some(CleanerStep::Rewrite(old)) => {
                        let live = old
                            .iter()
                            .map(|file| self.files.remove(file).unwrap().1)
                            .sum();
                        let (first, kind, last) =
                            (old[0].first, FileKind::Blocks, old[old.len() - 1].last);
                        let file = OldFile { first, kind, last };
                        self.files.insert(file, (live, live));
                        written.push(first);
                        file
                    }
                };
                let ((bytes, live_bytes), message_bytes_max) = (self.files[&file], 1);
                self.plan.record(
                    file,
                    live_bytes,
                    Finding {
                        bytes,
                        live_bytes,
                        message_bytes_max,
                    },
                );
            }
            panic!("the cleaner does not finish");
        }
    }

    #[test]
    fn rare_messages_of_many_segments_end_up_in_one_file() {
        let mut store = Store::new(FileKind::Segment, &[200; 50]);
        store.clean();
        assert!(store.files.values().eq([&(10_000, 10_000)]));
    }

    #[test]
    fn files_are_not_merged_across_a_dense_segment_which_moves_only_later() {
        let mut store = Store::new(FileKind::Segment, &[200, 900_000, 200]);
        assert_eq!(store.clean(), [0, 2]);
        let (at, _) = store.plan.next_move(store.conditions).unwrap();
        assert_eq!(at, store.conditions.now + MINUTE);
        store.conditions.now = at;
        assert_eq!(store.clean(), [1]);
    }

    #[test]
    fn half_empty_file_of_a_long_backlog_is_rewritten_only_for_a_full_disk() {
        let mut store = Store::new(FileKind::Blocks, &[990_000, 990_000, 990_000, 500_000]);
        assert_eq!(store.clean(), []);
        store.conditions.is_disk_short = true;
        assert_eq!(store.clean(), [3]);
    }

    #[test]
    fn files_end_up_within_one_and_a_half_times_their_live_bytes() {
        let live: Vec<_> = (0..60).map(|at| 260_000 + at % 7 * 90_000).collect();
        let mut store = Store::new(FileKind::Blocks, &live);
        assert!(store.clean().len() < live.len() / 2);
        let total: u64 = store.files.values().map(|(bytes, _)| bytes).sum();
        assert!(total * 2 <= live.iter().sum::<u64>() * 3);
    }

    #[test]
    fn file_is_surveyed_again_only_if_much_of_it_may_have_been_released() {
        let mut store = Store::new(FileKind::Blocks, &[SIZE; 2]);
        store.clean();
        for ((_, live), released) in store.files.values_mut().zip([1000, 100_000]) {
            *live -= released;
        }
        store.clean();
        assert_eq!(store.surveys, [0, 1, 1]);
    }

    #[test]
    fn file_that_is_set_aside_holds_up_no_other_and_is_not_merged() {
        let mut store = Store::new(FileKind::Blocks, &[200; 3]);
        store.plan.set_aside(*store.files.keys().nth(1).unwrap());
        assert_eq!(store.clean(), [0, 2]);
        store.plan.retry();
        store.clean();
        assert_eq!(store.files.len(), 1);
    }
}
