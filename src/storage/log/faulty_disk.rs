//! An in-memory disk that fails as real disks do, for tests and the simulation.
//!
//! Data that is written but not synced is kept in sectors of 512 bytes. A power cut keeps any subset of these sectors. Creating, renaming
//! or removing a file is durable only after a sync of that file's own directory. A power cut keeps none of the unsynced directory changes,
//! a prefix of them (as a journalling file system does), or any subset (as POSIX allows). Only changes that involve the same name stay in
//! order. File contents are independent of names: a file whose rename is lost comes back under its old name with its new contents.
//!
//! A test can also make syncs or reads fail, fill the disk, cut the power during a write, and flip a bit in a read of a segment. To
//! corrupt durable data, tests change real files instead. The host of a log's writer simulates stalls.
//!
//! Reads of index pages never fail, because that aborts the process, and with it all simulated nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::disk::{Disk, DiskFile, DiskSpace, OpenMode};

const SECTOR: usize = 512;
/// The extension of segment files.
const SEGMENT: &str = "seg";
/// The extension of index pages.
const PAGE: &str = "page";

#[derive(Debug, Default)]
struct Content {
    current: Vec<u8>,
    durable: Vec<u8>,
    /// Sectors of `current` that are not durable.
    dirty: BTreeSet<usize>,
}

impl Content {
    fn write(&mut self, bytes: &[u8], at: usize) {
        let end = at + bytes.len();
        if self.current.len() < end {
            self.current.resize(end, 0);
        }
        self.current[at..end].copy_from_slice(bytes);
        self.dirty.extend(at / SECTOR..end.div_ceil(SECTOR));
    }

    fn sync(&mut self) {
        for sector in std::mem::take(&mut self.dirty) {
            self.persist_sector(sector);
        }
        self.durable.resize(self.current.len(), 0);
    }

    fn persist_sector(&mut self, sector: usize) {
        let from = sector * SECTOR;
        let to = (from + SECTOR).min(self.current.len());
        if self.durable.len() < to {
            self.durable.resize(to, 0);
        }
        self.durable[from..to].copy_from_slice(&self.current[from..to]);
    }
}

type Inode = Arc<Mutex<Content>>;
type Names = BTreeMap<PathBuf, Inode>;

#[derive(Debug)]
enum Change {
    Link(PathBuf, Inode),
    Rename(PathBuf, PathBuf),
    Unlink(PathBuf),
}

impl Change {
    /// The names that the change involves.
    fn paths(&self) -> [&Path; 2] {
        match self {
            Self::Link(path, _) | Self::Unlink(path) => [path, path],
            Self::Rename(from, to) => [from, to],
        }
    }

    fn apply(&self, names: &mut Names) {
        match self {
            Self::Link(path, inode) => {
                names.insert(path.clone(), Arc::clone(inode));
            }
            Self::Rename(from, to) => {
                if let Some(inode) = names.remove(from) {
                    names.insert(to.clone(), inode);
                }
            }
            Self::Unlink(path) => {
                names.remove(path);
            }
        }
    }
}

#[derive(Debug)]
struct State {
    names: Names,
    durable: Names,
    pending: Vec<Change>,
    rng: StdRng,
    syncs_until_error: Option<u64>,
    writes_until_full: Option<u64>,
    operations_until_off: Option<u64>,
    dir_syncs_until_off: Option<u64>,
    reads_until_flip: Option<u64>,
    fails_reads: bool,
    /// The most bytes that all files together may have.
    capacity: Option<usize>,
    off: bool,
    writes: u64,
}

impl State {
    fn check_power(&self) -> io::Result<()> {
        match self.off {
            true => Err(io::Error::other("the power is off")),
            false => Ok(()),
        }
    }

    fn used_bytes(&self) -> usize {
        let sizes = self.names.values().map(|file| file.lock().current.len());
        sizes.sum()
    }

    fn change(&mut self, change: Change) {
        change.apply(&mut self.names);
        self.pending.push(change);
    }

    /// Returns the names that survive a power cut.
    fn surviving_names(&mut self) -> Names {
        let pending = std::mem::take(&mut self.pending);
        let (prefix, chance) = match self.rng.random_range(0..3_u32) {
            0 => (0, 0.0),
            1 => (self.rng.random_range(0..=pending.len()), 0.0),
            _ => (0, 0.5),
        };
        let mut names = std::mem::take(&mut self.durable);
        let mut lost = BTreeSet::new();
        for (at, change) in pending.iter().enumerate() {
            let follows_a_lost_one = change.paths().iter().any(|path| lost.contains(path));
            if !follows_a_lost_one && (at < prefix || self.rng.random_bool(chance)) {
                change.apply(&mut names);
            } else {
                lost.extend(change.paths());
            }
        }
        names
    }

    /// Counts one operation, and returns whether the power is cut during it.
    fn count_operation(&mut self) -> bool {
        match &mut self.operations_until_off {
            Some(0) => {
                self.off = true;
                true
            }
            Some(left) => {
                *left -= 1;
                false
            }
            None => false,
        }
    }

    fn before_sync(&mut self) -> io::Result<()> {
        self.check_power()?;
        if self.count_operation() {
            return self.check_power();
        }
        count_down(&mut self.syncs_until_error, libc::EIO)
    }
}

/// Decrements the counter. Always fails once it has reached 0.
fn count_down(left: &mut Option<u64>, errno: i32) -> io::Result<()> {
    match left {
        Some(0) => Err(io::Error::from_raw_os_error(errno)),
        Some(left) => {
            *left -= 1;
            Ok(())
        }
        None => Ok(()),
    }
}

/// The disk. Clones are the same disk.
#[derive(Clone, Debug)]
pub struct FaultyDisk(Arc<Mutex<State>>);

impl FaultyDisk {
    /// Creates an empty disk with no faults. `seed` decides which data survives a power cut.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self::with(Names::new(), StdRng::seed_from_u64(seed))
    }

    fn with(names: Names, rng: StdRng) -> Self {
        Self(Arc::new(Mutex::new(State {
            durable: names.clone(),
            names,
            pending: Vec::new(),
            rng,
            syncs_until_error: None,
            writes_until_full: None,
            operations_until_off: None,
            dir_syncs_until_off: None,
            reads_until_flip: None,
            fails_reads: false,
            capacity: None,
            off: false,
            writes: 0,
        })))
    }

    /// Cuts the power, and returns a new disk with the surviving data. All later operations on this disk fail.
    #[must_use]
    pub fn crash(&self) -> Self {
        let mut state = self.0.lock();
        state.off = true;
        let names = state.surviving_names();
        let mut left = Names::new();
        for (path, inode) in names {
            let mut content = inode.lock();
            let survives = [0.0, 0.5, 0.9][state.rng.random_range(0..3_usize)];
            for sector in std::mem::take(&mut content.dirty) {
                if state.rng.random_bool(survives) {
                    content.persist_sector(sector);
                }
            }
            let bytes = content.durable.clone();
            let fresh = Content {
                current: bytes.clone(),
                durable: bytes,
                ..Content::default()
            };
            left.insert(path, Arc::new(Mutex::new(fresh)));
        }
        let seed = state.rng.random();
        Self::with(left, StdRng::seed_from_u64(seed))
    }

    /// Lets this many syncs succeed, and then none.
    pub fn fail_syncs_after(&self, count: u64) {
        self.0.lock().syncs_until_error = Some(count);
    }

    /// Lets this many writes succeed, and then none: the disk is full.
    pub fn fill_after(&self, count: u64) {
        self.0.lock().writes_until_full = Some(count);
    }

    /// Lets the files grow by this many bytes. A full disk still allows overwriting, and removing a file makes room.
    pub fn leave_free(&self, bytes: usize) {
        let mut state = self.0.lock();
        state.capacity = Some(state.used_bytes() + bytes);
    }

    /// Lets every read fail until the faults are cleared. The data stays intact.
    pub fn fail_reads(&self) {
        self.0.lock().fails_reads = true;
    }

    /// Clears all injected faults.
    pub fn clear_faults(&self) {
        let mut state = self.0.lock();
        state.writes_until_full = None;
        state.syncs_until_error = None;
        state.operations_until_off = None;
        state.dir_syncs_until_off = None;
        state.reads_until_flip = None;
        state.fails_reads = false;
        state.capacity = None;
    }

    /// Lets this many writes and syncs happen; the power goes in the middle of the next.
    pub fn power_off_after(&self, operations: u64) {
        self.0.lock().operations_until_off = Some(operations);
    }

    /// Lets this many directory syncs succeed, and cuts the power just before the next one takes effect.
    pub fn power_off_after_dir_syncs(&self, count: u64) {
        self.0.lock().dir_syncs_until_off = Some(count);
    }

    /// Flips a bit in one segment read, after this many correct ones.
    pub fn flip_read_after(&self, reads: u64) {
        self.0.lock().reads_until_flip = Some(reads);
    }

    /// Whether the power is off.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.0.lock().off
    }

    /// Returns the number of writes so far.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.0.lock().writes
    }
}

struct FaultyFile {
    disk: Arc<Mutex<State>>,
    inode: Inode,
    direct: bool,
    segment: bool,
    page: bool,
}

impl DiskFile for FaultyFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut state = self.disk.lock();
        if !self.page && (state.fails_reads || state.off) {
            state.check_power()?;
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        let content = self.inode.lock();
        let rest = content.current.get(offset as usize..).unwrap_or_default();
        let len = rest.len().min(buffer.len());
        buffer[..len].copy_from_slice(&rest[..len]);
        if self.segment
            && len > 0
            && let Some(left) = state.reads_until_flip
        {
            state.reads_until_flip = left.checked_sub(1);
            if left == 0 {
                let at = state.rng.random_range(0..len);
                buffer[at] ^= 1 << state.rng.random_range(0..8_u32);
            }
        }
        Ok(len)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.check_power()?;
        count_down(&mut state.writes_until_full, libc::ENOSPC)?;
        let growth =
            (offset as usize + bytes.len()).saturating_sub(self.inode.lock().current.len());
        if growth > 0
            && state
                .capacity
                .is_some_and(|max| state.used_bytes() + growth > max)
        {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        if state.count_operation() {
            let sectors = bytes.len().div_ceil(SECTOR);
            let done = state.rng.random_range(0..=sectors) * SECTOR;
            let torn = &bytes[..done.min(bytes.len())];
            self.inode.lock().write(torn, offset as usize);
            return state.check_power();
        }
        state.writes += 1;
        self.inode.lock().write(bytes, offset as usize);
        if self.direct {
            assert!(
                offset.is_multiple_of(4096) && bytes.len().is_multiple_of(4096),
                "unaligned"
            );
            state.before_sync()?;
            self.inode.lock().sync();
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut state = self.disk.lock();
        state.before_sync()?;
        self.inode.lock().sync();
        Ok(())
    }

    fn durable_writes(&self) -> bool {
        self.direct
    }

    fn size(&self) -> io::Result<u64> {
        if !self.page {
            self.disk.lock().check_power()?;
        }
        Ok(self.inode.lock().current.len() as u64)
    }
}

impl Disk for FaultyDisk {
    fn space(&self, _: &Path) -> DiskSpace {
        let state = self.0.lock();
        let free = state.capacity.map_or(u64::MAX, |max| {
            max.saturating_sub(state.used_bytes()) as u64
        });
        DiskSpace {
            free,
            reserved: 0,
            releasable: 0,
        }
    }

    fn create_dir(&self, _: &Path) -> io::Result<()> {
        self.0.lock().check_power()
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.0.lock();
        let page = path.extension().is_some_and(|kind| kind == PAGE);
        if !page || mode != OpenMode::Read {
            state.check_power()?;
        }
        let inode = match state.names.get(path) {
            Some(inode) => Arc::clone(inode),
            None if mode == OpenMode::Read => return Err(io::ErrorKind::NotFound.into()),
            None => {
                let inode = Inode::default();
                state.change(Change::Link(path.to_owned(), Arc::clone(&inode)));
                inode
            }
        };
        Ok(Arc::new(FaultyFile {
            disk: Arc::clone(&self.0),
            inode,
            direct: mode == OpenMode::Direct,
            segment: path.extension().is_some_and(|kind| kind == SEGMENT),
            page,
        }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.check_power()?;
        if !state.names.contains_key(from) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change(Change::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        state.check_power()?;
        if !state.names.contains_key(path) {
            return Err(io::ErrorKind::NotFound.into());
        }
        state.change(Change::Unlink(path.to_owned()));
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.0.lock();
        state.check_power()?;
        let inside = state.names.keys().filter(|path| path.parent() == Some(dir));
        let names = inside.filter_map(|path| path.file_name()?.to_str());
        Ok(names.map(str::to_owned).collect())
    }

    fn list_directories(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.0.lock();
        let below = state
            .names
            .keys()
            .filter_map(|path| path.parent()?.strip_prefix(dir).ok());
        let mut names: Vec<_> = below
            .filter_map(|path| Some(path.iter().next()?.to_str()?.to_owned()))
            .collect();
        names.dedup();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.0.lock();
        if count_down(&mut state.dir_syncs_until_off, libc::EIO).is_err() {
            state.off = true;
        }
        state.before_sync()?;
        for change in std::mem::take(&mut state.pending) {
            match change.paths().iter().any(|path| path.parent() == Some(dir)) {
                true => change.apply(&mut state.durable),
                false => state.pending.push(change),
            }
        }
        Ok(())
    }
}
