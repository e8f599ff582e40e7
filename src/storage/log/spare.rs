//! Spare segments: preallocated, zero-filled files, so that the writer need not grow a file or wait for one.
//!
//! A background thread creates them slowly, and only while the writer reports many small writes, so a new or idle log costs nothing. A
//! deleted segment becomes a spare with its old contents, which is safe because its next use has a different salt.
//!
//! Segments are deleted several at a time, after a snapshot. One is kept for each segment that was started, so a steadily written log
//! neither zero-fills nor frees any files. While writes are small, the surplus is freed gradually, because a disk that discards blocks
//! accepts no writes while it frees a file (40 ms for a segment).
//!
//! Invariants:
//! - At most `wanted` spares are kept, or [`RECYCLED_MAX`] while they are in use. The surplus is freed after [`UNUSED_TIMEOUT`], or after
//!   [`IDLE_TIMEOUT`] if the log is hardly written.
//! - A spare is created only if as much space stays free. A deleted segment is freed at once while the disk is short of space.
//! - Failing to create a spare is never an error for the log.
//! - A deleted segment is overwritten or shortened only after its rename is durable. Otherwise a power cut could restore the changed file
//!   under the segment's name.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::disk::{Disk, OpenMode, temp_path};

/// Bytes of zeros per write. Kept small, because the log writer shares the disk and waits for each write.
const CHUNK: usize = 256 * 1024;
/// After each chunk, the thread pauses for this multiple of the time that the chunk took.
const PAUSE_FACTOR: u32 = 4;
const ALIGN: usize = 4096;
/// Maximum number of deleted segments kept for reuse.
const RECYCLED_MAX: usize = 6;
/// How long surplus spares are kept while none is used.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(60);
/// How long surplus spares are kept while the writer reports nothing.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes freed in one step.
const FREE_STEP_BYTES: u64 = 1024 * 1024;
/// Maximum number of files waiting to be freed gradually. Any more are removed immediately.
const TO_FREE_MAX: usize = 32;

#[derive(Debug, Default)]
struct ReadySpares {
    files: Vec<PathBuf>,
    /// The number of started segments for which no deleted segment has been kept yet.
    begun: usize,
}

#[derive(Debug, Default)]
struct Control {
    fill_requested: bool,
    large_writes: bool,
    /// Whether the writer has reported its writes since the thread last looked.
    was_written: bool,
    stop: bool,
    /// Whether the background thread is running.
    has_thread: bool,
    /// Files for the thread to free. They have the temporary names of unfinished spares.
    to_free: Vec<PathBuf>,
}

pub(super) struct SpareSegments {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    size: u64,
    wanted: usize,
    ready: Mutex<ReadySpares>,
    ready_count: AtomicUsize,
    last_number: Mutex<u64>,
    control: Mutex<Control>,
    control_changed: Condvar,
}

impl SpareSegments {
    /// Opens the spares in `dir`, and removes unfinished and surplus ones.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        size: u64,
        wanted: usize,
    ) -> io::Result<Self> {
        let mut ready = Vec::new();
        let mut last_number = 0;
        for name in disk.list(&dir)? {
            let path = dir.join(&name);
            if name.ends_with(".aside") {
                disk.remove(&path)?;
            } else if let Some(stem) = name.strip_suffix(".spare") {
                last_number = last_number.max(stem.parse().unwrap_or(0));
                if ready.len() < wanted {
                    ready.push(path);
                } else {
                    disk.remove(&path)?;
                }
            }
        }
        Ok(Self {
            disk,
            dir,
            size,
            wanted,
            ready_count: AtomicUsize::new(ready.len()),
            ready: Mutex::new(ReadySpares {
                files: ready,
                ..ReadySpares::default()
            }),
            last_number: Mutex::new(last_number),
            control: Mutex::default(),
            control_changed: Condvar::new(),
        })
    }

    fn next_path(&self) -> PathBuf {
        let mut last_number = self.last_number.lock();
        *last_number += 1;
        self.dir.join(format!("{:020}.spare", *last_number))
    }

    /// Whether there is a spare.
    pub(super) fn has_spare(&self) -> bool {
        self.ready_count.load(Relaxed) > 0
    }

    /// Renames a spare to `path`, if there is one.
    pub(super) fn take(&self, path: &Path) -> io::Result<()> {
        let mut ready = self.ready.lock();
        ready.begun = RECYCLED_MAX.min(ready.begun + 1);
        let spare = ready.files.pop();
        self.ready_count.store(ready.files.len(), Relaxed);
        drop(ready);
        spare.map_or(Ok(()), |spare| self.disk.rename(&spare, path))
    }

    /// Renames a deleted segment to the temporary name of an unfinished spare, which the next start would remove. The caller syncs the
    /// directory and then passes the returned path to [`Self::recycle`].
    pub(super) fn retire(&self, path: &Path) -> io::Result<PathBuf> {
        let temp_file = temp_path(&self.next_path());
        self.disk.rename(path, &temp_file).map(|()| temp_file)
    }

    /// Returns whether less than two segments are free.
    pub(super) fn is_disk_short(&self) -> bool {
        self.disk.space(&self.dir).free / 2 <= self.size
    }

    /// Turns a durably retired segment into a spare, or frees it if there are enough spares.
    pub(super) fn recycle(&self, path: PathBuf) -> io::Result<()> {
        let mut ready = self.ready.lock();
        let wanted = match self.wanted > 0 && ready.begun > 0 {
            true => self.wanted.max(RECYCLED_MAX),
            false => self.wanted,
        };
        if ready.files.len() >= wanted || self.is_disk_short() {
            drop(ready);
            return self.free(path);
        }
        // This rename needs no sync: recovery reads the file under neither name.
        let spare = self.next_path();
        self.disk.rename(&path, &spare)?;
        ready.files.push(spare);
        ready.begun = ready.begun.saturating_sub(1);
        let count = ready.files.len();
        self.ready_count.store(count, Relaxed);
        drop(ready);
        if count > self.wanted {
            // Wake the thread, so that it starts the idle timeout now.
            drop(self.control.lock());
            self.control_changed.notify_one();
        }
        Ok(())
    }

    /// Removes a retired file, or queues it for the thread to free gradually.
    fn free(&self, path: PathBuf) -> io::Result<()> {
        let mut control = self.control.lock();
        if control.has_thread
            && !control.large_writes
            && self.size > FREE_STEP_BYTES
            && control.to_free.len() < TO_FREE_MAX
            && !self.is_disk_short()
        {
            control.to_free.push(path);
            self.control_changed.notify_one();
            return Ok(());
        }
        drop(control);
        self.disk.remove(&path)
    }

    /// Frees one step of a queued file, then pauses to leave the disk to the writer.
    fn free_some(&self) -> io::Result<()> {
        let Some(path) = self.control.lock().to_free.pop() else {
            return Ok(());
        };
        let started = Instant::now();
        if !matches!(self.disk.shorten(&path, FREE_STEP_BYTES), Ok(1..)) {
            return self.disk.remove(&path);
        }
        let mut control = self.control.lock();
        control.to_free.push(path);
        let pause = started.elapsed() * PAUSE_FACTOR;
        self.control_changed.wait_while_for(
            &mut control,
            |control| !control.stop && !control.large_writes,
            pause,
        );
        Ok(())
    }

    /// Frees the oldest spares in excess of `wanted`, or all of them if the disk is short of space.
    pub(super) fn shrink(&self) -> io::Result<()> {
        let mut ready = self.ready.lock();
        ready.begun = 0;
        let kept = if self.is_disk_short() { 0 } else { self.wanted };
        let surplus = ready.files.len().saturating_sub(kept);
        let surplus: Vec<_> = ready.files.drain(..surplus).collect();
        self.ready_count.store(ready.files.len(), Relaxed);
        drop(ready);
        surplus
            .iter()
            .try_for_each(|spare| self.free(self.retire(spare)?))
    }

    /// Makes one spare, if one is missing.
    pub(super) fn fill(&self) -> io::Result<()> {
        if self.ready.lock().files.len() >= self.wanted {
            return Ok(());
        }
        let spare = self.next_path();
        let temp_file = temp_path(&spare);
        let written = self.write_zeros(&temp_file);
        if !matches!(written, Ok(true)) {
            self.disk.remove(&temp_file)?;
            return written.map(drop);
        }
        let mut ready = self.ready.lock();
        if ready.files.len() >= self.wanted {
            return self.disk.remove(&temp_file);
        }
        self.disk.rename(&temp_file, &spare)?;
        ready.files.push(spare);
        self.ready_count.store(ready.files.len(), Relaxed);
        Ok(())
    }

    /// Fills a file with zeros. Returns false if the log was closed before it finished.
    fn write_zeros(&self, path: &Path) -> io::Result<bool> {
        let file = self.disk.open(path, OpenMode::DirectUnsynced)?;
        let memory = vec![0; CHUNK + ALIGN];
        let write_zeros = &memory[memory.as_ptr().align_offset(ALIGN)..][..CHUNK];
        let mut at = 0;
        while at < self.size {
            if self.disk.space(&self.dir).free < 2 * self.size - at {
                return Err(io::ErrorKind::StorageFull.into());
            }
            let (started, len) = (Instant::now(), (self.size - at).min(CHUNK as u64));
            file.write_at(&write_zeros[..len as usize], at)?;
            // Sync each chunk, or the writer's next sync would wait for all the zeros so far.
            file.sync()?;
            at += len;
            if at < self.size && !self.pause(started.elapsed() * PAUSE_FACTOR) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Pauses for `time`, and up to 100 times longer while the writer needs no spares. Returns false if the thread must stop.
    fn pause(&self, time: Duration) -> bool {
        self.control_changed.wait_while_for(
            &mut self.control.lock(),
            |control| !control.stop,
            time,
        );
        self.wait_while(|control| control.large_writes, time * 100)
    }

    /// Waits while `waits` holds, for at most `time`. Still frees queued files meanwhile, because the disk may be full. Returns false if
    /// the thread must stop.
    fn wait_while(&self, waits: impl Fn(&Control) -> bool, time: Duration) -> bool {
        let end = Instant::now() + time;
        loop {
            let mut control = self.control.lock();
            self.control_changed.wait_while_until(
                &mut control,
                |control| waits(control) && !control.stop && control.to_free.is_empty(),
                end,
            );
            if control.stop || control.to_free.is_empty() {
                return !control.stop;
            }
            drop(control);
            if let Err(error) = self.free_some() {
                tracing::warn!(dir = %self.dir.display(), %error, "cannot delete an unused segment file");
            }
        }
    }

    /// Sets whether spares are worth creating now. If so, the thread creates the missing ones.
    pub(super) fn set_worthwhile(&self, worthwhile: bool) {
        let mut control = self.control.lock();
        control.large_writes = !worthwhile;
        control.was_written = true;
        if worthwhile && self.ready_count.load(Relaxed) < self.wanted {
            control.fill_requested = true;
            self.control_changed.notify_one();
        }
    }

    fn work(&self) {
        while self.wait_while(|_| false, Duration::ZERO) {
            let (mut control, mut idle_expired) = (self.control.lock(), false);
            let mut unused_for = Duration::ZERO;
            while !control.fill_requested
                && !control.stop
                && !idle_expired
                && control.to_free.is_empty()
            {
                if self.ready_count.load(Relaxed) <= self.wanted {
                    self.control_changed.wait(&mut control);
                } else {
                    let waited = self.control_changed.wait_for(&mut control, IDLE_TIMEOUT);
                    unused_for = match waited.timed_out() {
                        true => unused_for + IDLE_TIMEOUT,
                        false => Duration::ZERO,
                    };
                    let is_idle = waited.timed_out() && !std::mem::take(&mut control.was_written);
                    idle_expired = is_idle || unused_for >= UNUSED_TIMEOUT;
                }
            }
            if control.stop || !(std::mem::take(&mut control.fill_requested) || idle_expired) {
                continue;
            }
            drop(control);
            if idle_expired && let Err(error) = self.shrink() {
                tracing::warn!(dir = %self.dir.display(), %error, "cannot delete a spare segment file");
            }
            while self.ready.lock().files.len() < self.wanted && !self.control.lock().stop {
                if let Err(error) = self.fill() {
                    tracing::warn!(dir = %self.dir.display(), %error, "cannot preallocate a segment file; check the free disk space");
                    // Back off: the disk is probably full, and the writer will keep requesting spares.
                    self.wait_while(|_| true, UNUSED_TIMEOUT);
                    break;
                }
            }
        }
    }
}

/// The thread that creates spares. Dropping this stops it.
pub(super) struct PreallocationThread {
    spares: Arc<SpareSegments>,
    thread: Option<JoinHandle<()>>,
}

impl PreallocationThread {
    /// Starts it, if any spares are wanted.
    pub(super) fn start(spares: &Arc<SpareSegments>) -> io::Result<Self> {
        let mut thread = None;
        if spares.wanted > 0 {
            spares.control.lock().has_thread = true;
            let spares = Arc::clone(spares);
            let builder = std::thread::Builder::new().name("log-spare".into());
            thread = Some(builder.spawn(move || spares.work())?);
        }
        Ok(Self {
            spares: Arc::clone(spares),
            thread,
        })
    }
}

impl Drop for PreallocationThread {
    fn drop(&mut self) {
        self.spares.control.lock().stop = true;
        self.spares.control_changed.notify_one();
        if let Some(thread) = self.thread.take() {
            drop(thread.join());
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::OsDisk;
    use crate::faulty_disk::FaultyDisk;

    fn retire_and_recycle(spares: &SpareSegments, path: &Path) {
        spares.recycle(spares.retire(path).unwrap()).unwrap();
    }

    /// Opens a pool that keeps one spare, with segments that take three steps to free.
    fn spares_in(dir: &Path) -> Arc<SpareSegments> {
        Arc::new(
            SpareSegments::open(Arc::new(OsDisk), dir.to_owned(), 3 * FREE_STEP_BYTES, 1).unwrap(),
        )
    }

    fn delete_segments(spares: &SpareSegments, count: usize) {
        let path = spares.dir.join("1.seg");
        for _ in 0..count {
            std::fs::File::create(&path)
                .unwrap()
                .set_len(spares.size)
                .unwrap();
            retire_and_recycle(spares, &path);
        }
    }

    fn sizes(dir: &Path) -> Vec<u64> {
        let size = |name: String| Some(dir.join(name).metadata().ok()?.len() / FREE_STEP_BYTES);
        OsDisk
            .list(dir)
            .unwrap()
            .into_iter()
            .filter_map(size)
            .collect()
    }

    #[test]
    fn during_small_writes_deleted_segments_are_freed_gradually_or_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, spares) = (dir.path(), spares_in(dir.path()));
        spares.control.lock().has_thread = true;
        delete_segments(&spares, 2);
        for expected in [&[3, 3][..], &[3, 2], &[3, 1], &[3]] {
            assert_eq!(sizes(dir), expected);
            spares.free_some().unwrap();
        }
        spares.set_worthwhile(false);
        delete_segments(&spares, 2);
        assert_eq!(sizes(dir), [3], "large writes");
        spares.set_worthwhile(true);
        delete_segments(&spares, 2 * TO_FREE_MAX);
        assert_eq!(sizes(dir).len(), 1 + TO_FREE_MAX);
        spares.free_some().unwrap();
        assert!(spares_in(dir).has_spare());
        assert_eq!(sizes(dir), [3]);
    }

    #[test]
    fn the_thread_frees_every_submitted_value() {
        let dir = tempfile::tempdir().unwrap();
        let spares = spares_in(dir.path());
        let _thread = PreallocationThread::start(&spares).unwrap();
        let end = Instant::now() + Duration::from_secs(120);
        for _ in 0..3 {
            delete_segments(&spares, 5);
            while sizes(dir.path()) != [3] {
                assert!(Instant::now() < end, "{:?}", sizes(dir.path()));
                std::thread::yield_now();
            }
        }
    }

    #[test]
    fn one_deleted_segment_is_kept_per_started_segment_until_the_log_is_idle() {
        let disk = Arc::new(FaultyDisk::new(1));
        let spares = SpareSegments::open(disk.clone(), PathBuf::from("/log"), 8192, 1).unwrap();
        let path = |number: usize| PathBuf::from(format!("/log/{number}.seg"));
        let count = || disk.list(Path::new("/log")).unwrap().len();
        let begin = |number| {
            spares.take(&path(number)).unwrap();
            disk.open(&path(number), OpenMode::Write).unwrap();
        };
        let delete = |number| retire_and_recycle(&spares, &path(number));
        (0..4).for_each(begin);
        // A writer whose file is growing takes the first spare immediately.
        delete(0);
        begin(4);
        (1..5).for_each(delete);
        assert_eq!((count(), spares.ready_count.load(Relaxed)), (4, 4));
        disk.open(&path(5), OpenMode::Write).unwrap();
        delete(5);
        assert_eq!(count(), 4, "none was begun for it");
        (6..20).for_each(begin);
        (6..20).for_each(delete);
        assert_eq!(count(), RECYCLED_MAX);
        spares.shrink().unwrap();
        assert_eq!((count(), spares.has_spare()), (1, true));
    }
}
