//! Spare segments: files of full size, filled with zeros ahead of need, so that the writer neither grows a file nor
//! waits.
//!
//! A thread makes them, slowly, while the writer says that it has many small writes: a fresh or an idle log
//! costs nothing. A segment that was deleted becomes a spare as it is, with its old bytes: its next life has another
//! salt. Segments die several at a time, when a snapshot is done, and one is kept for each that was begun: a log that is
//! written evenly fills none with zeros and frees none. The others are freed bit by bit while writes are small: a disk that
//! discards takes no write for as long as it frees a file, 40 ms for a segment.
//! Invariants: at most `wanted` spares are kept, or [`KEPT_MAX`] while they are used, and for [`REST`] after that; a spare
//! that could not be made is only missing, never an error. A dead segment is overwritten or shortened only after its rename is
//! durable: otherwise a power cut could bring the changed file back under the segment's name.
//! Not here: when the writer leaves one segment for the next.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use super::disk::{Disk, OpenMode, temp_path};

/// Written at once: the disk is shared with the writer, which waits behind it.
const CHUNK: usize = 256 * 1024;
/// After each chunk the disk is left to the writer for so many times as long as the chunk took.
const PAUSE_FACTOR: u32 = 4;
const ALIGN: usize = 4096;
/// Dead segments that are kept to be used again.
const KEPT_MAX: usize = 6;
/// How long they are kept while none is used.
const REST: Duration = Duration::from_secs(60);
/// Freed at once.
const FREED_BYTES: u64 = 1024 * 1024;
/// Files that wait to be freed; more go at once.
const LEAVING_MAX: usize = 32;

#[derive(Debug, Default)]
struct Ready {
    files: Vec<PathBuf>,
    /// Segments that were begun, and for which no dead one was kept yet.
    begun: usize,
}

#[derive(Debug, Default)]
struct Wish {
    hurry: bool,
    needless: bool,
    stop: bool,
    /// There is a thread.
    served: bool,
    /// Files that it is to free. Their names are those of unfinished spares.
    leaving: Vec<PathBuf>,
}

pub(super) struct Spares {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    size: u64,
    wanted: usize,
    ready: Mutex<Ready>,
    ready_count: AtomicUsize,
    minted: Mutex<u64>,
    wish: Mutex<Wish>,
    wished: Condvar,
}

impl Spares {
    /// Takes over the spares in `dir`, and removes what was begun and not finished.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        dir: PathBuf,
        size: u64,
        wanted: usize,
    ) -> io::Result<Self> {
        let mut ready = Vec::new();
        let mut minted = 0;
        for name in disk.list(&dir)? {
            let path = dir.join(&name);
            if name.ends_with(".aside") {
                disk.remove(&path)?;
            } else if let Some(stem) = name.strip_suffix(".spare") {
                minted = minted.max(stem.parse().unwrap_or(0));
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
            ready: Mutex::new(Ready {
                files: ready,
                ..Ready::default()
            }),
            minted: Mutex::new(minted),
            wish: Mutex::default(),
            wished: Condvar::new(),
        })
    }

    fn name(&self) -> PathBuf {
        let mut minted = self.minted.lock();
        *minted += 1;
        self.dir.join(format!("{:020}.spare", *minted))
    }

    /// Whether there is a spare.
    pub(super) fn any(&self) -> bool {
        self.ready_count.load(Relaxed) > 0
    }

    /// Renames a spare to `path`, if there is one.
    pub(super) fn take(&self, path: &Path) -> io::Result<()> {
        let mut ready = self.ready.lock();
        ready.begun = KEPT_MAX.min(ready.begun + 1);
        let spare = ready.files.pop();
        self.ready_count.store(ready.files.len(), Relaxed);
        drop(ready);
        spare.map_or(Ok(()), |spare| self.disk.rename(&spare, path))
    }

    /// Gives a dead segment the name of an unfinished spare, which the next start removes. The caller syncs the directory, and
    /// then passes the returned path to [`Self::recycle`].
    pub(super) fn put_aside(&self, path: &Path) -> io::Result<PathBuf> {
        let aside = temp_path(&self.name());
        self.disk.rename(path, &aside).map(|()| aside)
    }

    /// Turns a dead segment that was durably put aside into a spare, or frees it if there are enough spares.
    pub(super) fn recycle(&self, path: PathBuf) -> io::Result<()> {
        let mut ready = self.ready.lock();
        let wanted = match self.wanted > 0 && ready.begun > 0 {
            true => self.wanted.max(KEPT_MAX),
            false => self.wanted,
        };
        if ready.files.len() >= wanted {
            drop(ready);
            return self.free(path);
        }
        // This rename needs no sync: recovery reads the file under neither name.
        let spare = self.name();
        self.disk.rename(&path, &spare)?;
        ready.files.push(spare);
        ready.begun = ready.begun.saturating_sub(1);
        let count = ready.files.len();
        self.ready_count.store(count, Relaxed);
        drop(ready);
        if count > self.wanted {
            // Its thread counts the time from here.
            drop(self.wish.lock());
            self.wished.notify_one();
        }
        Ok(())
    }

    /// Removes a file that was put aside, or has the thread do it.
    fn free(&self, path: PathBuf) -> io::Result<()> {
        let mut wish = self.wish.lock();
        if wish.served
            && !wish.needless
            && self.size > FREED_BYTES
            && wish.leaving.len() < LEAVING_MAX
        {
            wish.leaving.push(path);
            self.wished.notify_one();
            return Ok(());
        }
        drop(wish);
        self.disk.remove(&path)
    }

    /// Frees a part of a file that waits for it, and then leaves the disk to the writer for a while.
    fn free_some(&self) -> io::Result<()> {
        let Some(path) = self.wish.lock().leaving.pop() else {
            return Ok(());
        };
        let begun = Instant::now();
        if !matches!(self.disk.shorten(&path, FREED_BYTES), Ok(1..)) {
            return self.disk.remove(&path);
        }
        let mut wish = self.wish.lock();
        wish.leaving.push(path);
        let pause = begun.elapsed() * PAUSE_FACTOR;
        self.wished
            .wait_while_for(&mut wish, |wish| !wish.stop && !wish.needless, pause);
        Ok(())
    }

    /// Frees what is kept beyond `wanted`, the oldest.
    fn shrink(&self) -> io::Result<()> {
        let mut ready = self.ready.lock();
        ready.begun = 0;
        let surplus = ready.files.len().saturating_sub(self.wanted);
        let surplus: Vec<_> = ready.files.drain(..surplus).collect();
        self.ready_count.store(ready.files.len(), Relaxed);
        drop(ready);
        surplus
            .iter()
            .try_for_each(|spare| self.free(self.put_aside(spare)?))
    }

    /// Makes one spare, if one is missing.
    pub(super) fn fill(&self) -> io::Result<()> {
        if self.ready.lock().files.len() >= self.wanted {
            return Ok(());
        }
        let spare = self.name();
        let aside = temp_path(&spare);
        let made = self.zeros(&aside);
        if !matches!(made, Ok(true)) {
            self.disk.remove(&aside)?;
            return made.map(drop);
        }
        let mut ready = self.ready.lock();
        if ready.files.len() >= self.wanted {
            return self.disk.remove(&aside);
        }
        self.disk.rename(&aside, &spare)?;
        ready.files.push(spare);
        self.ready_count.store(ready.files.len(), Relaxed);
        Ok(())
    }

    /// Says whether the file was finished; not if the log is closed meanwhile.
    fn zeros(&self, path: &Path) -> io::Result<bool> {
        let file = self.disk.open(path, OpenMode::DirectUnsynced)?;
        let memory = vec![0; CHUNK + ALIGN];
        let zeros = &memory[memory.as_ptr().align_offset(ALIGN)..][..CHUNK];
        let mut at = 0;
        while at < self.size {
            let (begun, len) = (Instant::now(), (self.size - at).min(CHUNK as u64));
            file.write_at(&zeros[..len as usize], at)?;
            // Or the writer's next sync would wait for all the zeros so far.
            file.sync()?;
            at += len;
            if at < self.size && !self.pause(begun.elapsed() * PAUSE_FACTOR) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Waits so long, or a hundred times as long while the writer can do without spares; whether to go on.
    fn pause(&self, time: Duration) -> bool {
        self.wished
            .wait_while_for(&mut self.wish.lock(), |wish| !wish.stop, time);
        self.wait_while(|wish| wish.needless, time * 100)
    }

    /// The thread waits, at most so long, but frees what is to be freed: the disk may be full. Whether to go on.
    fn wait_while(&self, waits: impl Fn(&Wish) -> bool, time: Duration) -> bool {
        let end = Instant::now() + time;
        loop {
            let mut wish = self.wish.lock();
            self.wished.wait_while_until(
                &mut wish,
                |wish| waits(wish) && !wish.stop && wish.leaving.is_empty(),
                end,
            );
            if wish.stop || wish.leaving.is_empty() {
                return !wish.stop;
            }
            drop(wish);
            if let Err(error) = self.free_some() {
                tracing::warn!(dir = %self.dir.display(), %error, "cannot delete an unused segment file");
            }
        }
    }

    /// Says whether spares are worth making now; if so, the thread makes what is missing.
    pub(super) fn want(&self, worth: bool) {
        let mut wish = self.wish.lock();
        wish.needless = !worth;
        if worth && self.ready_count.load(Relaxed) < self.wanted {
            wish.hurry = true;
            self.wished.notify_one();
        }
    }

    fn work(&self) {
        while self.wait_while(|_| false, Duration::ZERO) {
            let (mut wish, mut rested) = (self.wish.lock(), false);
            while !wish.hurry && !wish.stop && !rested && wish.leaving.is_empty() {
                if self.ready_count.load(Relaxed) <= self.wanted {
                    self.wished.wait(&mut wish);
                } else {
                    rested = self.wished.wait_for(&mut wish, REST).timed_out();
                }
            }
            if wish.stop || !(std::mem::take(&mut wish.hurry) || rested) {
                continue;
            }
            drop(wish);
            if rested && let Err(error) = self.shrink() {
                tracing::warn!(dir = %self.dir.display(), %error, "cannot delete a spare segment file");
            }
            while self.ready.lock().files.len() < self.wanted && !self.wish.lock().stop {
                if let Err(error) = self.fill() {
                    tracing::warn!(dir = %self.dir.display(), %error, "cannot preallocate a segment file; check the free disk space");
                    // The writer asks again and again, and the disk is probably full.
                    self.wait_while(|_| true, REST);
                    break;
                }
            }
        }
    }
}

/// The thread that makes spares; ends with this.
pub(super) struct Filler {
    spares: Arc<Spares>,
    thread: Option<JoinHandle<()>>,
}

impl Filler {
    /// Starts it, if any spares are wanted.
    pub(super) fn start(spares: &Arc<Spares>) -> io::Result<Self> {
        let mut thread = None;
        if spares.wanted > 0 {
            spares.wish.lock().served = true;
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

impl Drop for Filler {
    fn drop(&mut self) {
        self.spares.wish.lock().stop = true;
        self.spares.wished.notify_one();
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

    fn give(spares: &Spares, path: &Path) {
        spares.recycle(spares.put_aside(path).unwrap()).unwrap();
    }

    /// Of segments that take three steps to free, of which one is kept.
    fn spares_in(dir: &Path) -> Arc<Spares> {
        Arc::new(Spares::open(Arc::new(OsDisk), dir.to_owned(), 3 * FREED_BYTES, 1).unwrap())
    }

    fn let_die(spares: &Spares, count: usize) {
        let path = spares.dir.join("1.seg");
        for _ in 0..count {
            std::fs::File::create(&path)
                .unwrap()
                .set_len(spares.size)
                .unwrap();
            give(spares, &path);
        }
    }

    fn sizes(dir: &Path) -> Vec<u64> {
        let size = |name: String| Some(dir.join(name).metadata().ok()?.len() / FREED_BYTES);
        OsDisk
            .list(dir)
            .unwrap()
            .into_iter()
            .filter_map(size)
            .collect()
    }

    #[test]
    fn beside_small_writes_some_dead_segments_are_freed_bit_by_bit_or_at_the_next_start() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, spares) = (dir.path(), spares_in(dir.path()));
        spares.wish.lock().served = true;
        let_die(&spares, 2);
        for want in [&[3, 3][..], &[3, 2], &[3, 1], &[3]] {
            assert_eq!(sizes(dir), want);
            spares.free_some().unwrap();
        }
        spares.want(false);
        let_die(&spares, 2);
        assert_eq!(sizes(dir), [3], "large writes");
        spares.want(true);
        let_die(&spares, 2 * LEAVING_MAX);
        assert_eq!(sizes(dir).len(), 1 + LEAVING_MAX);
        spares.free_some().unwrap();
        assert!(spares_in(dir).any());
        assert_eq!(sizes(dir), [3]);
    }

    #[test]
    fn the_thread_frees_all_that_it_is_given() {
        let dir = tempfile::tempdir().unwrap();
        let spares = spares_in(dir.path());
        let _thread = Filler::start(&spares).unwrap();
        let end = Instant::now() + Duration::from_secs(120);
        for _ in 0..3 {
            let_die(&spares, 5);
            while sizes(dir.path()) != [3] {
                assert!(Instant::now() < end, "{:?}", sizes(dir.path()));
                std::thread::yield_now();
            }
        }
    }

    #[test]
    fn a_dead_segment_is_kept_for_each_that_was_begun_until_the_log_rests() {
        let disk = Arc::new(FaultyDisk::new(1));
        let spares = Spares::open(disk.clone(), PathBuf::from("/log"), 8192, 1).unwrap();
        let path = |number: usize| PathBuf::from(format!("/log/{number}.seg"));
        let count = || disk.list(Path::new("/log")).unwrap().len();
        let begin = |number| {
            spares.take(&path(number)).unwrap();
            disk.open(&path(number), OpenMode::Write).unwrap();
        };
        let die = |number| give(&spares, &path(number));
        (0..4).for_each(begin);
        // A writer in a file that grows takes the first spare at once.
        die(0);
        begin(4);
        (1..5).for_each(die);
        assert_eq!((count(), spares.ready_count.load(Relaxed)), (4, 4));
        disk.open(&path(5), OpenMode::Write).unwrap();
        die(5);
        assert_eq!(count(), 4, "none was begun for it");
        (6..20).for_each(begin);
        (6..20).for_each(die);
        assert_eq!(count(), KEPT_MAX);
        spares.shrink().unwrap();
        assert_eq!((count(), spares.any()), (1, true));
    }
}
