//! The `Log` handle and its tail cache.
//!
//! Appended records are readable from the tail cache immediately. The writer thread makes them durable and then calls back. Truncation and
//! purging take effect in memory immediately, and on disk with the next commit.
//!
//! A record leaves the tail cache only after it is on disk. The cache holds `cache_bytes` of durable records, plus those queued for the
//! writer, which the caller must limit.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard, RwLock};

use super::appender::Appender;
use super::blocks::BlockStore;
use super::cache::ReadCache;
use super::disk::{Disk, OpenMode};
use super::hosted_writer::{HostedWriter, WakeWriter};
use super::options::LogOptions;
use super::read_buffers::ReadBuffers;
use super::record::{META_SIZE_MAX, Record};
use super::recovery::{Recovered, recover};
use super::segment::{SegmentInfo, Segments, segment_path};
use super::segment_file::RECORDS_START;
use super::spare::{PreallocationThread, SpareSegments};
use super::stats::{Counters, LogStats};
use super::tail_cache::TailCache;
use super::writer::{LogWriter, WriterJob};
use super::writer_thread::{OnStall, WriterThread};
use super::{LogError, snapshot_file};

/// Called by the writer when a write has become durable or failed. Must not block.
pub type WriteCallback = Box<dyn FnOnce(Result<(), LogError>) + Send>;

/// Longest payload, bytes.
pub(super) const PAYLOAD_SIZE_MAX: usize = 1 << 30;

pub(super) struct LogShared {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) dir: PathBuf,
    pub(super) options: LogOptions,
    pub(super) tail: RwLock<TailCache>,
    pub(super) segments: Mutex<Segments>,
    pub(super) cache: Mutex<ReadCache>,
    pub(super) blocks: BlockStore,
    pub(super) buffers: ReadBuffers,
    pub(super) counters: Counters,
    pub(super) poisoned: Arc<AtomicBool>,
    pub(super) spare: Arc<SpareSegments>,
    /// Serialises deletion, compaction and other operations that change sealed files.
    pub(super) maintenance: Mutex<()>,
}

struct Handle {
    shared: Arc<LogShared>,
    jobs: Mutex<Option<Sender<WriterJob>>>,
    writer: Mutex<Option<JoinHandle<()>>>,
    runner: Arc<HostedWriter>,
    thread: Arc<WriterThread>,
    /// Wakes the writer's host, if it has no thread.
    host: Option<WakeWriter>,
    /// See [`Log::staged_from`].
    staging: Mutex<Option<u64>>,
}

/// A broker set's log. Clones refer to the same log, and dropping the last one closes it.
#[derive(Clone)]
pub struct Log(Arc<Handle>);

impl Drop for Handle {
    fn drop(&mut self) {
        // The writer ends after its queued jobs. Join it so that the log can be reopened immediately, unless this is the writer thread
        // itself: one of its callbacks may hold the last handle.
        self.jobs.lock().take();
        self.thread.wake();
        if let Some(writer) = self.writer.lock().take()
            && writer.thread().id() != std::thread::current().id()
        {
            drop(writer.join());
        }
    }
}

impl Log {
    /// Opens or creates the log in `dir`.
    ///
    /// # Errors
    /// [`LogError::Damaged`] if a record that Raft may need is lost; [`LogError::NewestSegmentMissing`]; [`LogError::Io`].
    pub fn open(
        disk: Arc<dyn Disk>,
        dir: impl Into<PathBuf>,
        options: LogOptions,
    ) -> Result<(Self, Recovered), LogError> {
        let dir = dir.into();
        let failed = |error| LogError::io(&dir, error);
        disk.create_dir(&dir).map_err(failed)?;
        super::install::recover_install(&*disk, &dir)?;
        let found = recover(&*disk, &dir)?;
        // Check before anything is written, so that the next start detects the loss too.
        if let Some((number, first)) = found
            .recovered
            .missing_segment
            .filter(|_| options.require_newest_segment)
        {
            let path = segment_path(&dir, number);
            return Err(LogError::NewestSegmentMissing { path, first });
        }
        let spare = SpareSegments::open(
            Arc::clone(&disk),
            dir.clone(),
            options.segment_size_bytes,
            options.spare_segments,
        );
        let spare = spare.map_err(failed)?;
        super::compaction::open(found, spare, disk, dir, options).and_then(Self::start)
    }

    pub(super) fn start(
        (shared, mut recovered): (Arc<LogShared>, Recovered),
    ) -> Result<(Self, Recovered), LogError> {
        let (number, end) = {
            let segments = shared.segments.lock();
            (segments.active.number, segments.active.end)
        };
        let path = segment_path(&shared.dir, number);
        let failed = |error| LogError::io(&path, error);
        let mode = if shared.options.direct {
            OpenMode::Direct
        } else {
            OpenMode::Write
        };
        let file = shared.disk.open(&path, mode).map_err(failed)?;
        let reader = Arc::clone(&shared.segments.lock().active.file);
        let mut appender = Appender::new(Arc::clone(&file));
        appender
            .resume(file, &*reader, end.max(RECORDS_START))
            .map_err(failed)?;
        let mut writer = LogWriter::new(Arc::clone(&shared), appender);
        {
            let active = &shared.segments.lock().active;
            writer.next = (active.count > 0).then(|| active.first + active.count);
        }
        writer.hard_state.clone_from(&recovered.hard_state);
        writer.purged.clone_from(&recovered.purged);
        // A torn first write may have lost the active segment's hard state and purge mark, so write them before anything new.
        writer.write_state_records()?;
        let (jobs, queue) = channel();
        let runner = Arc::new(HostedWriter::new(writer, queue));
        let host = shared
            .options
            .host
            .as_ref()
            .map(|host| host.host(Arc::clone(&runner)));
        let (thread, mut running) = (Arc::new(WriterThread::default()), None);
        if host.is_none() {
            let filler = PreallocationThread::start(&shared.spare).map_err(failed)?;
            let (state, runner, shared) = (
                Arc::clone(&thread),
                Arc::clone(&runner),
                Arc::clone(&shared),
            );
            let work = move || {
                state.run(&runner, &shared);
                drop(filler);
            };
            let started = std::thread::Builder::new()
                .name("log".into())
                .spawn(work)
                .map_err(failed)?;
            thread.thread.get_or_init(|| started.thread().clone());
            running = Some(started);
        }
        let log = Self(Arc::new(Handle {
            shared,
            jobs: Mutex::new(Some(jobs)),
            writer: Mutex::new(running),
            runner,
            thread,
            host,
            staging: Mutex::default(),
        }));
        log.find_last()?;
        recovered.last = log.last_index();
        recovered.first = log.first_index();
        Ok((log, recovered))
    }

    /// Loads the last record's meta from disk.
    fn find_last(&self) -> Result<(), LogError> {
        let Some(last) = self
            .shared()
            .segments
            .lock()
            .infos()
            .last()
            .map(|one| one.last)
        else {
            return Ok(());
        };
        self.shared().tail.write().written = last + 1;
        if self.purged().is_none_or(|(purged, _)| purged < last) {
            let meta = self.load(last)?.meta;
            let mut tail = self.shared().tail.write();
            tail.next = last + 1;
            tail.last_meta = Some(meta);
        }
        Ok(())
    }

    pub(super) fn shared(&self) -> &LogShared {
        &self.0.shared
    }

    pub(super) fn staging(&self) -> &Mutex<Option<u64>> {
        &self.0.staging
    }

    /// Locks the writer's job queue, or returns `None` if the log is closed. Holding the guard keeps jobs in the same order as the caller's
    /// changes in memory.
    pub(super) fn queue(&self) -> Option<MappedMutexGuard<'_, Sender<WriterJob>>> {
        MutexGuard::try_map(self.0.jobs.lock(), Option::as_mut).ok()
    }

    pub(super) fn send(&self, queue: &Sender<WriterJob>, job: WriterJob) {
        self.enqueue(queue, job);
        self.wake_writer();
    }

    fn enqueue(&self, queue: &Sender<WriterJob>, job: WriterJob) {
        let weight = job.weight() as u64;
        let queued = &self.shared().counters.queued_bytes;
        queued.fetch_add(weight, Relaxed);
        if queue.send(job).is_err() {
            // The writer ended without being closed, so it panicked.
            self.shared().poisoned.store(true, Relaxed);
        }
    }

    fn wake_writer(&self) {
        match &self.0.host {
            Some(wake) => wake(),
            None => self.0.thread.wake(),
        }
    }

    /// Waits for a job's result. Runs the writer first if it has no thread.
    pub(super) fn wait_for_writer(
        &self,
        wait_for_writer: &Receiver<Result<(), LogError>>,
    ) -> Result<(), LogError> {
        if self.0.host.is_some() {
            self.0.runner.run_all();
        }
        wait_for_writer.recv().unwrap_or(Err(LogError::Closed))
    }

    /// Fails if the log is poisoned.
    fn check_not_poisoned(&self) -> Result<(), LogError> {
        if self.poisoned() {
            return Err(LogError::Poisoned);
        }
        Ok(())
    }

    /// Appends records. They are readable when this returns, and durable when `done` reports success. The first must follow the last
    /// record, or the purge mark if that is later.
    pub fn append(&self, records: Vec<Record>, done: WriteCallback) {
        match self.try_append(records, done) {
            Ok(()) => self.wake_writer(),
            Err((error, done)) => done(Err(error)),
        }
    }

    /// Like [`Self::append`], for a caller that is about to call [`Self::write_now`]. If it does not, the records are written a few
    /// milliseconds late.
    pub fn append_unwritten(&self, records: Vec<Record>, done: WriteCallback) {
        match self.try_append(records, done) {
            Ok(()) => self.0.thread.keep_job(),
            Err((error, done)) => done(Err(error)),
        }
    }

    /// Commits the queued jobs and calls their callbacks on this thread, unless the log's thread is doing so. Blocks.
    pub fn write_now(&self) {
        self.0.runner.try_step();
        if self.shared().counters.queued_bytes.load(Relaxed) > 0 {
            self.wake_writer();
        }
    }

    /// Sets the function that is called while [`Self::write_now`] is blocked for long, unless one is set.
    pub fn on_stall(&self, create: impl FnOnce() -> OnStall) {
        self.0.thread.on_stall.get_or_init(create);
    }

    /// Whether the writer has its own thread and no job, and its recent commits took less than `limit` on average.
    #[must_use]
    pub fn is_idle_and_quicker_than(&self, limit: Duration) -> bool {
        let counters = &self.shared().counters;
        let recent = Duration::from_micros(counters.recent_sync_micros.load(Relaxed));
        self.0.host.is_none() && counters.queued_bytes.load(Relaxed) == 0 && recent < limit
    }

    /// Returns `done` on failure, so that the caller can invoke it with no lock held.
    fn try_append(
        &self,
        records: Vec<Record>,
        done: WriteCallback,
    ) -> Result<(), (LogError, WriteCallback)> {
        let mut tail = self.shared().tail.write();
        let checked = self
            .check_not_poisoned()
            .and_then(|()| tail.check(&records));
        let queue = match checked.and_then(|()| self.queue().ok_or(LogError::Closed)) {
            Ok(queue) => queue,
            Err(error) => return Err((error, done)),
        };
        for record in &records {
            tail.push(record.clone());
        }
        let epoch = tail.epoch;
        // Send under the lock, so that the queue has the same order as memory.
        let job = WriterJob::Append {
            records,
            epoch,
            done,
        };
        self.enqueue(&queue, job);
        Ok(())
    }

    /// Stores a small state (a vote) in the order of the appends; the latest wins.
    pub fn save_hard_state(&self, state: Bytes, done: WriteCallback) {
        if let Err((error, done)) = self.try_save(state, done) {
            done(Err(error));
        }
    }

    fn try_save(&self, state: Bytes, done: WriteCallback) -> Result<(), (LogError, WriteCallback)> {
        let mut tail = self.shared().tail.write();
        let queue = match self
            .check_not_poisoned()
            .and_then(|()| self.queue().ok_or(LogError::Closed))
        {
            Ok(queue) => queue,
            Err(error) => return Err((error, done)),
        };
        tail.hard_state = Some(state.clone());
        self.send(&queue, WriterJob::HardState(state, done));
        Ok(())
    }

    /// The latest hard state.
    #[must_use]
    pub fn hard_state(&self) -> Option<Bytes> {
        self.shared().tail.read().hard_state.clone()
    }

    /// Removes all records after `index`, or all unpurged records if it is `None`. Durable with the next commit.
    ///
    /// # Errors
    /// [`LogError::Poisoned`], [`LogError::Closed`], or an error from reading the new last record.
    pub fn truncate_after(&self, index: Option<u64>) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        let first_unpurged = self.purged().map_or(0, |(purged, _)| purged + 1);
        let next = index.map_or(0, |index| index + 1).max(first_unpurged);
        if next >= self.shared().tail.read().next {
            return Ok(());
        }
        let has_remaining =
            next > first_unpurged && self.first_index().is_some_and(|first| first < next);
        let meta = if has_remaining {
            Some(self.get(next - 1)?.meta)
        } else {
            None
        };
        let mut tail = self.shared().tail.write();
        let queue = self.queue().ok_or(LogError::Closed)?;
        while tail.records.back().is_some_and(|last| last.index >= next) {
            let weight = tail.records.pop_back().map_or(0, |last| last.weight());
            tail.bytes -= weight;
        }
        tail.next = next;
        tail.last_meta = meta;
        tail.epoch += 1;
        let truncation_epoch = tail.epoch;
        tail.pending_truncations.push_back((truncation_epoch, next));
        tail.written = tail.written.min(next);
        self.shared().cache.lock().clear();
        let epoch = tail.epoch;
        self.send(&queue, WriterJob::Truncate(next, epoch));
        Ok(())
    }

    /// Marks records up to `upto` as no longer Raft's; `meta` is kept with the mark. Durable with the next commit.
    ///
    /// # Errors
    /// [`LogError::Poisoned`], [`LogError::Closed`], [`LogError::TooLarge`] for a meta of more than 255 bytes.
    pub fn purge(&self, upto: u64, meta: Bytes) -> Result<(), LogError> {
        self.check_not_poisoned()?;
        if meta.len() > META_SIZE_MAX {
            return Err(LogError::TooLarge { index: upto });
        }
        let mut tail = self.shared().tail.write();
        let queue = self.queue().ok_or(LogError::Closed)?;
        if tail
            .purged
            .as_ref()
            .is_none_or(|(purged, _)| *purged < upto)
        {
            tail.purged = Some((upto, meta.clone()));
            self.send(&queue, WriterJob::Purge(upto, meta));
        }
        Ok(())
    }

    /// The last record of Raft's log and its meta.
    #[must_use]
    pub fn last(&self) -> Option<(u64, Bytes)> {
        self.shared().tail.read().last()
    }

    /// Index of the last record of Raft's log, unless it is purged.
    #[must_use]
    pub fn last_index(&self) -> Option<u64> {
        self.last().map(|(index, _)| index)
    }

    /// Like [`Self::last_index`], but a purged record counts too.
    #[must_use]
    pub fn highest_index(&self) -> Option<u64> {
        self.last_index().max(self.purged().map(|(index, _)| index))
    }

    /// Index of the first record of Raft's log that is not purged.
    #[must_use]
    pub fn first_index(&self) -> Option<u64> {
        let tail = self.shared().tail.read();
        let last = tail.last()?.0;
        let after = tail.purged.as_ref().map(|(purged, _)| purged + 1);
        let oldest = tail.records.front().map(|one| one.index);
        drop(tail);
        let on_disk = self
            .shared()
            .segments
            .lock()
            .infos()
            .first()
            .map(|one| one.first);
        after.or(on_disk).or(oldest).map(|first| first.min(last))
    }

    /// The purge mark.
    #[must_use]
    pub fn purged(&self) -> Option<(u64, Bytes)> {
        self.shared().tail.read().purged.clone()
    }

    /// All segments that hold records, oldest first.
    #[must_use]
    pub fn segments(&self) -> Vec<SegmentInfo> {
        // Exclude truncated records even if the writer has not processed the truncation: their indexes may be reused by the time the
        // segment is deleted. Hold both locks, so that no segment is sealed in between.
        let tail = self.shared().tail.read();
        let mut infos = self.shared().segments.lock().infos();
        let cuts = tail.pending_truncations.iter().map(|(_, next)| *next);
        let cut = cuts.min().unwrap_or(u64::MAX);
        drop(tail);
        infos.retain(|one| one.first < cut);
        for one in &mut infos {
            one.last = one.last.min(cut - 1);
        }
        infos
    }

    /// Blocks until all earlier writes are durable.
    ///
    /// # Errors
    /// [`LogError::Poisoned`], [`LogError::Closed`], or the write error itself.
    pub fn sync_barrier(&self) -> Result<(), LogError> {
        let (tx, rx) = channel();
        let done: WriteCallback = Box::new(move |result| drop(tx.send(result)));
        let queue = self.queue().ok_or(LogError::Closed)?;
        self.send(&queue, WriterJob::Barrier(done));
        drop(queue);
        self.wait_for_writer(&rx)
    }

    /// Writes and syncs a small file, to find out whether the disk still does that.
    pub fn probe_disk(&self, done: WriteCallback) {
        match self.queue() {
            Some(queue) => self.send(&queue, WriterJob::Probe(done)),
            None => done(Err(LogError::Closed)),
        }
    }

    /// Returns the time that the writer has spent on its last group.
    #[must_use]
    pub fn last_write_time(&self) -> Duration {
        Duration::from_micros(self.shared().counters.last_group_micros.load(Relaxed))
    }

    /// Returns statistics since the log was opened.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.shared().counters.read()
    }

    /// Returns how long the writer has been working on its current group, if any. More than a few sync times means that the disk is
    /// stalled.
    #[must_use]
    pub fn busy_for(&self) -> Option<Duration> {
        let since = *self.shared().counters.busy_since.lock();
        since.map(|since| since.elapsed())
    }

    /// Whether the writer has its own thread, no job is waiting for it, and `last` is the index of the last record.
    #[must_use]
    pub fn is_idle_after(&self, last: Option<u64>) -> bool {
        let shared = self.shared();
        self.0.host.is_none()
            && shared.counters.queued_bytes.load(Relaxed) == 0
            && shared.tail.read().next.checked_sub(1) == last
    }

    /// Whether a write or sync has failed, after which nothing is written.
    #[must_use]
    pub fn poisoned(&self) -> bool {
        self.shared().poisoned.load(Relaxed)
    }

    /// Makes everything durable and stops the writer. Blocks. Idempotent.
    ///
    /// # Errors
    /// The error of the last commit.
    pub fn close(&self) -> Result<(), LogError> {
        // A running compaction must not change any file after the log is closed.
        let _guard = self.shared().maintenance.lock();
        let writer = self.0.writer.lock().take();
        if writer.is_none() && self.0.host.is_none() || self.0.jobs.lock().is_none() {
            return Ok(());
        }
        let result = self.sync_barrier();
        // Do both under one lock, so that no job is queued after `Close`.
        let mut jobs = self.0.jobs.lock();
        if let Some(queue) = jobs.take() {
            self.send(&queue, WriterJob::Close);
        }
        drop(jobs);
        if self.0.host.is_some() {
            self.0.runner.run_all();
        }
        if let Some(writer) = writer {
            writer.join().map_err(|_| LogError::Poisoned)?;
        }
        result
    }

    /// Writes a snapshot durably under `name`, which must increase. The previous snapshot is kept.
    ///
    /// # Errors
    /// [`LogError::Io`], [`LogError::DiskFull`], [`LogError::Poisoned`].
    pub fn write_snapshot(&self, name: u64, bytes: &[u8]) -> Result<(), LogError> {
        let shared = self.shared();
        snapshot_file::write(&*shared.disk, &shared.dir, name, bytes, &shared.poisoned)
    }

    /// Returns the newest valid snapshot.
    ///
    /// # Errors
    /// [`LogError::Damaged`] if snapshots exist but none is valid.
    pub fn newest_snapshot(&self) -> Result<Option<(u64, Bytes)>, LogError> {
        snapshot_file::newest(&*self.shared().disk, &self.shared().dir)
    }

    /// One snapshot.
    ///
    /// # Errors
    /// [`LogError::Damaged`], [`LogError::Io`].
    pub fn read_snapshot(&self, name: u64) -> Result<Bytes, LogError> {
        snapshot_file::read(&*self.shared().disk, &self.shared().dir, name)
    }
}
