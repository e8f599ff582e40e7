//! The log writer. It takes all queued jobs, writes them under one frame, syncs once, and then calls their callbacks.
//!
//! The durable data is always a prefix of the queue. After a failure, nothing more is written and every job gets an error. A group is at
//! most [`GROUP_BYTES`] plus one job.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::Receiver;
use std::time::Instant;

use bytes::Bytes;

use super::LogError;
use super::appender::Appender;
use super::disk::{Disk, OpenMode, poison};
use super::install::InstallPlan;
use super::record::{FRAME_SIZE, HEADER_SIZE, Record, RecordHeader, RecordKind, WriteFrame};
use super::segment::{Segment, segment_path};
use super::segment_file::{RECORDS_START, SegmentHeader};
use super::spare::SpareSegments;
use super::wal::{LogShared, WriteCallback};
use leveret_base::Limit;

/// Size at which a group is committed without taking more jobs.
const GROUP_BYTES: Limit<usize> = Limit::new(4 * 1024 * 1024, 1);

/// Bytes written between checks of whether a spare segment is worth creating.
const SPARE_CHECK_BYTES: u64 = 1024 * 1024;

/// At this average write size, growing the file costs little extra, and less than zero-filling it first.
const LARGE_WRITE_BYTES: u64 = 48 * 1024;

/// Size of an idle log's tail cache. A node has many logs, and few are busy.
const IDLE_CACHE_BYTES: usize = 1024 * 1024;

/// The file that [`Log::probe_disk`](super::Log::probe_disk) writes. Its content has no meaning.
const PROBE_FILE: &str = "probe";

/// A job for the writer. Jobs run in the order in which they were queued.
pub(super) enum WriterJob {
    Append {
        records: Vec<Record>,
        epoch: u64,
        done: WriteCallback,
    },
    HardState(Bytes, WriteCallback),
    /// The first index to remove, and the new epoch.
    Truncate(u64, u64),
    Purge(u64, Bytes),
    Install(Box<InstallPlan>, WriteCallback),
    Barrier(WriteCallback),
    Probe(WriteCallback),
    Close,
}

impl WriterJob {
    pub(super) fn weight(&self) -> usize {
        match self {
            Self::Append { records, .. } => records.iter().map(Record::weight).sum(),
            _ => HEADER_SIZE,
        }
    }
}

enum Step {
    Entry(u64, u32),
    Cut(u64),
}

pub(super) struct LogWriter {
    pub(super) shared: Arc<LogShared>,
    pub(super) appender: Appender,
    pub(super) nonce: u32,
    pub(super) durable: u64,
    pub(super) next: Option<u64>,
    pub(super) hard_state: Option<Bytes>,
    pub(super) purged: Option<(u64, Bytes)>,
    steps: Vec<Step>,
    written: Option<(u64, u64)>,
    framed: bool,
    /// Whether the last item on disk is a frame that marks everything before it as durable.
    durability_marked: bool,
    pub(super) number: u64,
    pub(super) salt: u32,
    /// The file's size when it became the active segment. Writes beyond it grow the file.
    preallocated: u64,
    /// The appender's write count and end offset at the last check of whether a spare is worth creating.
    last_spare_check: (u64, u64),
}

impl LogWriter {
    pub(super) fn new(shared: Arc<LogShared>, appender: Appender) -> Self {
        let durable = appender.end();
        let (number, salt) = {
            let segments = shared.segments.lock();
            (segments.active.number, segments.active.salt)
        };
        Self {
            shared,
            appender,
            nonce: rand::random(),
            durable,
            next: None,
            hard_state: None,
            purged: None,
            steps: Vec::new(),
            written: None,
            framed: false,
            durability_marked: false,
            number,
            salt,
            preallocated: 0,
            last_spare_check: (0, 0),
        }
    }

    /// Resets the per-file state after the appender has switched files.
    pub(super) fn on_new_file(&mut self) {
        self.preallocated = self.appender.file_size();
        self.last_spare_check = (self.appender.writes, self.appender.end());
    }

    /// Requests a spare segment if the log is taking many small writes. Most logs are rarely written and need none.
    fn update_spare_demand(&mut self) {
        let now = (self.appender.writes, self.appender.end());
        let (writes, bytes) = (
            now.0 - self.last_spare_check.0,
            now.1 - self.last_spare_check.1,
        );
        if bytes > SPARE_CHECK_BYTES.min(self.shared.options.segment_size_bytes / 4) {
            self.last_spare_check = now;
            self.shared
                .spare
                .set_worthwhile(bytes < writes.max(1) * LARGE_WRITE_BYTES);
        }
    }

    /// Marks the writer as busy, and returns the time since which it is.
    pub(super) fn begin_group(&self) -> Instant {
        *(self.shared.counters.busy_since.lock()).get_or_insert_with(Instant::now)
    }

    /// Writes `first` and the jobs queued after it, commits once, and calls their callbacks. Returns whether the log is now closed.
    pub(super) fn commit_group(
        &mut self,
        first: WriterJob,
        jobs: &Receiver<WriterJob>,
        callbacks: &mut Vec<WriteCallback>,
    ) -> bool {
        let started = self.begin_group();
        let (mut weight, mut closing) = (0, false);
        let mut result = self.poison_check();
        let mut job = Some(first);
        while let Some(one) = job {
            weight += one.weight();
            closing |= matches!(one, WriterJob::Close);
            if let Err(error) = self.write_job(one, &result, callbacks) {
                result = Err(error);
            }
            job = if weight < GROUP_BYTES.get() && !closing {
                jobs.try_recv().ok()
            } else {
                None
            };
        }
        let micros = u64::try_from(started.elapsed().as_micros()).unwrap_or(0);
        self.shared.counters.write_micros.fetch_add(micros, Relaxed);
        if result.is_ok() {
            result = self.commit();
        }
        if result.is_ok() && closing && !self.durability_marked {
            result = self.mark_durable();
        }
        if let Err(error) = &result {
            poison(&self.shared.poisoned, error);
        }
        *self.shared.counters.busy_since.lock() = None;
        let micros = u64::try_from(started.elapsed().as_micros()).unwrap_or(0);
        self.shared
            .counters
            .last_group_micros
            .store(micros, Relaxed);
        self.shared
            .counters
            .queued_bytes
            .fetch_sub(weight as u64, Relaxed);
        for done in callbacks.drain(..) {
            done(result.clone());
        }
        closing
    }

    /// Shrinks the tail cache and marks the last write as durable. Called after a second without jobs.
    pub(super) fn idle(&mut self) {
        self.shared.tail.write().shrink(IDLE_CACHE_BYTES);
        if self.durability_marked || self.poison_check().is_err() {
            return;
        }
        if let Err(error) = self.mark_durable() {
            poison(&self.shared.poisoned, &error);
        }
    }

    fn poison_check(&self) -> Result<(), LogError> {
        if self.shared.poisoned.load(Relaxed) {
            return Err(LogError::Poisoned);
        }
        Ok(())
    }

    fn write_job(
        &mut self,
        job: WriterJob,
        so_far: &Result<(), LogError>,
        callbacks: &mut Vec<WriteCallback>,
    ) -> Result<(), LogError> {
        let healthy = so_far.is_ok();
        match job {
            WriterJob::Append {
                records,
                epoch,
                done,
            } => {
                callbacks.push(done);
                if healthy {
                    for record in &records {
                        self.write_entry(record)?;
                    }
                    if let Some(last) = records.last() {
                        self.written = Some((epoch, last.index + 1));
                    }
                }
            }
            WriterJob::HardState(state, done) => {
                callbacks.push(done);
                if healthy {
                    self.put(RecordKind::HardState, 0, &[], &state)?;
                    self.hard_state = Some(state);
                }
            }
            WriterJob::Truncate(next, epoch) if healthy => {
                self.written = Some((epoch, next));
                self.put(RecordKind::Truncate, next, &[], &[])?;
                self.steps.push(Step::Cut(next));
                self.next = Some(next);
            }
            WriterJob::Purge(upto, meta) if healthy => {
                self.put(RecordKind::Purge, upto, &meta, &[])?;
                self.purged = Some((upto, meta));
            }
            WriterJob::Install(plan, done) => {
                callbacks.push(done);
                if healthy {
                    self.install(&plan)?;
                }
            }
            WriterJob::Barrier(done) => callbacks.push(done),
            WriterJob::Probe(done) => {
                callbacks.push(done);
                if healthy {
                    self.probe_disk()?;
                }
            }
            WriterJob::Truncate(..) | WriterJob::Purge(..) | WriterJob::Close => {}
        }
        Ok(())
    }

    /// Only a failed sync is an error, because a full disk may have no room for the file.
    fn probe_disk(&self) -> Result<(), LogError> {
        let path = self.shared.dir.join(PROBE_FILE);
        let file = self.shared.disk.open(&path, OpenMode::Write);
        match file.and_then(|file| file.write_at(&[0], 0).map(|()| file)) {
            Ok(file) => file.sync().map_err(|error| LogError::io(&path, error)),
            Err(_) => Ok(()),
        }
    }

    fn write_entry(&mut self, record: &Record) -> Result<(), LogError> {
        let size = (HEADER_SIZE + record.meta.len() + record.payload.len() + FRAME_SIZE) as u64;
        let spare = &self.shared.spare;
        let end = self.appender.end();
        let full = end + size > self.shared.options.segment_size_bytes;
        // Growing a file costs a journal commit per sync, so switch as soon as a spare is available.
        let full = full || (end + size > self.preallocated && spare.has_spare());
        self.update_spare_demand();
        let gap = self.next.is_some_and(|next| next != record.index);
        let used = self.appender.end() > RECORDS_START + FRAME_SIZE as u64;
        if used && (full || gap) {
            self.commit()?;
            if gap || self.shared.segments.lock().active.count > 0 {
                self.roll()?;
            }
        }
        let at = self.put(
            RecordKind::Entry,
            record.index,
            &record.meta,
            &record.payload,
        )?;
        self.steps.push(Step::Entry(record.index, at));
        self.next = Some(record.index + 1);
        Ok(())
    }

    fn put(
        &mut self,
        kind: RecordKind,
        index: u64,
        meta: &[u8],
        payload: &[u8],
    ) -> Result<u32, LogError> {
        let (number, salt) = (self.number, self.salt);
        let failed = |error| LogError::io(&segment_path(&self.shared.dir, number), error);
        if !self.framed {
            let frame = WriteFrame {
                nonce: self.nonce,
                durable: self.durable,
            };
            let bytes = frame.encode(salt, self.appender.end());
            self.appender.put(&bytes).map_err(failed)?;
            self.framed = true;
            self.durability_marked = false;
        }
        let at = u32::try_from(self.appender.end()).map_err(|_| LogError::TooLarge { index })?;
        let header = RecordHeader::encode(kind, index, meta, payload, self.nonce, salt);
        for part in [&header[..], meta, payload] {
            self.appender.put(part).map_err(failed)?;
        }
        Ok(at)
    }

    /// Writes an empty frame when the log is closed or idle. It proves that everything before it was durable, so that corruption cannot be
    /// mistaken for a torn write.
    fn mark_durable(&mut self) -> Result<(), LogError> {
        let frame = WriteFrame {
            nonce: self.nonce,
            durable: self.durable,
        };
        let bytes = frame.encode(self.salt, self.appender.end());
        let path = || segment_path(&self.shared.dir, self.number);
        let put = self.appender.put(&bytes);
        put.map_err(|error| LogError::io(&path(), error))?;
        self.framed = true;
        self.commit()?;
        self.durability_marked = true;
        Ok(())
    }

    /// Makes all buffered records durable, and then readable from disk.
    pub(super) fn commit(&mut self) -> Result<(), LogError> {
        if self.framed {
            let started = Instant::now();
            let result = self.appender.commit();
            let path = || segment_path(&self.shared.dir, self.number);
            result.map_err(|error| LogError::io(&path(), error))?;
            let counters = &self.shared.counters;
            counters.record_commit(started.elapsed());
            counters.writes.store(self.appender.writes, Relaxed);
            counters
                .bytes_written
                .store(self.appender.bytes_written, Relaxed);
            self.durable = self.appender.end();
            self.framed = false;
        }
        let mut segments = self.shared.segments.lock();
        segments.active.end = self.durable;
        for step in self.steps.drain(..) {
            match step {
                Step::Entry(index, at) => {
                    if segments.active.count == 0 {
                        segments.active.first = index;
                    }
                    segments.active.count += 1;
                    segments.active_offsets.push(at);
                }
                Step::Cut(next) => segments.truncate(next)?,
            }
        }
        drop(segments);
        if let Some((epoch, next)) = self.written.take() {
            self.shared.tail.write().mark_written(epoch, next);
        }
        Ok(())
    }

    /// Seals the active segment and starts the next one, which repeats the hard state and purge mark. The new file is created before taking
    /// the lock that readers need.
    fn roll(&mut self) -> Result<(), LogError> {
        let shared = Arc::clone(&self.shared);
        let number = self.number + 1;
        let (segment, file) = create_segment(
            &*shared.disk,
            &shared.dir,
            shared.options.direct,
            &shared.spare,
            number,
            self.durable,
        )?;
        (self.number, self.salt) = (segment.number, segment.salt);
        let mut segments = shared.segments.lock();
        if let Some(empty) = segments.seal_active(segment)? {
            segments.active.cut = empty.cut;
        }
        let reader = Arc::clone(&segments.active.file);
        drop(segments);
        let path = segment_path(&shared.dir, number);
        let resumed = self.appender.resume(file, &*reader, RECORDS_START);
        resumed.map_err(|error| LogError::io(&path, error))?;
        self.durable = RECORDS_START;
        self.on_new_file();
        self.write_state_records()
    }

    /// Repeats hard state and purge mark in the active segment, so that older ones are not needed for them.
    pub(super) fn write_state_records(&mut self) -> Result<(), LogError> {
        if let Some(state) = self.hard_state.clone() {
            self.put(RecordKind::HardState, 0, &[], &state)?;
        }
        if let Some((upto, meta)) = self.purged.clone() {
            self.put(RecordKind::Purge, upto, &meta, &[])?;
        }
        Ok(())
    }
}

/// Creates an empty, durable segment, from a spare if there is one. Also returns its file, opened for writing.
pub(super) fn create_segment(
    disk: &dyn Disk,
    dir: &Path,
    direct: bool,
    spare: &SpareSegments,
    number: u64,
    previous_end: u64,
) -> Result<(Segment, Arc<dyn super::DiskFile>), LogError> {
    let path = segment_path(dir, number);
    let failed = |error| LogError::io(&path, error);
    spare.take(&path).map_err(failed)?;
    let mode = if direct {
        OpenMode::Direct
    } else {
        OpenMode::Write
    };
    let file = disk.open(&path, mode).map_err(failed)?;
    let salt = rand::random();
    let head = SegmentHeader {
        number,
        salt,
        compacted: false,
        previous_end,
        first: 0,
        count: 0,
        end: 0,
    };
    let mut first_block = Appender::new(Arc::clone(&file));
    first_block.put(&head.encode()).map_err(failed)?;
    first_block.commit().map_err(failed)?;
    disk.sync_dir(dir).map_err(failed)?;
    let reader = disk.open(&path, OpenMode::Read).map_err(failed)?;
    let segment = Segment {
        number,
        salt,
        first: 0,
        count: 0,
        end: RECORDS_START,
        cut: None,
        file: reader,
    };
    Ok((segment, file))
}
