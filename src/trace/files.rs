//! The files of the trace: `trace/TIME.trace`, each with a magic of 8 bytes and then records ([`super::record`]) in their order.
//!
//! Need: what was noted is found after a restart, and never takes more of the disk than it may. Shape: the name is the time of
//! the first record in ms, so neither order nor age needs a look inside; the newest file grows until it is a part of the whole,
//! and the oldest goes when there is no room, or when all in it is too old. Invariants: a file begins only where the time has
//! moved on, so that a millisecond is in one file. Nothing is synced: a crash may take the last seconds, and what it leaves torn
//! is where reading ends; the next records go to a new file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use leveret_base::Millis;
use leveret_log::{Disk, DiskFile, OpenMode};

use super::record;

/// Behind seven letters the version.
const MAGIC: &[u8; 8] = b"LVTRACE\x01";
const ENDING: &str = ".trace";
/// Parts that the whole consists of when it is full.
const PARTS: u64 = 16;
/// A file is no larger, however much there may be: one is read at once.
const FILE_BYTES_MAX: u64 = 16 << 20;

struct Open {
    file: Arc<dyn DiskFile>,
    name: Millis,
    size: u64,
}

/// See the module's head.
pub(super) struct Files {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
    bytes_max: u64,
    age_max: Millis,
    /// Those that are full, and their sizes.
    full: BTreeMap<Millis, u64>,
    open: Option<Open>,
    /// Time of the newest record.
    pub last: Millis,
}

fn path(dir: &Path, name: Millis) -> PathBuf {
    dir.join(format!("{:016}{ENDING}", name.0))
}

/// The records of a file, and where the last whole one ends.
fn sound(content: &[u8]) -> impl Iterator<Item = (&[u8], usize)> {
    let mut rest = content.strip_prefix(MAGIC).unwrap_or_default();
    std::iter::from_fn(move || {
        let (body, after) = record::next(rest)?;
        rest = after;
        Some((body, content.len() - after.len()))
    })
}

fn read(disk: &dyn Disk, path: &Path) -> io::Result<Bytes> {
    let file = disk.open(path, OpenMode::Read)?;
    let size = usize::try_from(file.size()?).unwrap_or(usize::MAX);
    let mut content = vec![0; size];
    let mut done = 0;
    while done < size {
        match file.read_at(&mut content[done..], done as u64)? {
            0 => break,
            read => done += read,
        }
    }
    content.truncate(done);
    Ok(content.into())
}

impl Files {
    /// Those in `dir`, if there are any.
    ///
    /// # Errors
    /// What the disk says.
    pub fn open(
        dir: PathBuf,
        disk: Arc<dyn Disk>,
        (bytes_max, age_max): (u64, Millis),
    ) -> io::Result<Self> {
        disk.create_dir(&dir)?;
        let mut full = BTreeMap::new();
        for name in disk.list(&dir)? {
            let time = name.strip_suffix(ENDING).and_then(|time| time.parse().ok());
            if let Some(time) = time {
                let size = disk.open(&dir.join(&name), OpenMode::Read)?.size()?;
                full.insert(Millis(time), size);
            }
        }
        let mut files = Self {
            dir,
            disk,
            bytes_max,
            age_max,
            full,
            open: None,
            last: Millis(0),
        };
        files.go_on()?;
        Ok(files)
    }

    /// Writes on in the newest file, if it ends with a whole record.
    fn go_on(&mut self) -> io::Result<()> {
        let Some((name, size)) = self
            .full
            .last_key_value()
            .map(|(name, size)| (*name, *size))
        else {
            return Ok(());
        };
        self.last = name;
        let path = path(&self.dir, name);
        let content = read(&*self.disk, &path)?;
        if let Some((body, end)) = sound(&content).last() {
            self.last = record::time(body).unwrap_or_default().max(name);
            if end as u64 == size {
                self.full.remove(&name);
                let file = self.disk.open(&path, OpenMode::Write)?;
                self.open = Some(Open { file, name, size });
            }
        }
        Ok(())
    }

    /// Bytes on disk.
    pub fn bytes(&self) -> u64 {
        let open = self.open.as_ref().map_or(0, |open| open.size);
        self.full.values().sum::<u64>() + open
    }

    fn file_max(&self) -> u64 {
        (self.bytes_max / PARTS).min(FILE_BYTES_MAX)
    }

    /// Appends records, whose crcs are still missing.
    ///
    /// # Errors
    /// What the disk says; what was not written is lost.
    pub fn append(&mut self, batch: &mut [u8]) -> io::Result<()> {
        let (mut begin, mut at) = (0, 0);
        while let Some((length, time)) = record::seal(&mut batch[at..]) {
            let size = self
                .open
                .as_ref()
                .map(|open| open.size + (at - begin) as u64);
            let room = size.is_some_and(|size| size + length as u64 <= self.file_max());
            if !room && (size.is_none() || time > self.last) {
                self.write(&batch[begin..at])?;
                self.begin(time)?;
                begin = at;
            }
            self.last = time;
            at += length;
        }
        self.write(&batch[begin..at])
    }

    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let Some(open) = self.open.as_mut().filter(|_| !bytes.is_empty()) else {
            return Ok(());
        };
        if let Err(error) = open.file.write_at(bytes, open.size) {
            // Nobody knows how much of it is there: what comes goes elsewhere.
            self.close();
            return Err(error);
        }
        open.size += bytes.len() as u64;
        Ok(())
    }

    fn close(&mut self) {
        if let Some(open) = self.open.take() {
            self.full.insert(open.name, open.size);
        }
    }

    fn begin(&mut self, time: Millis) -> io::Result<()> {
        self.close();
        let newest = self.full.last_key_value().map_or(0, |(name, _)| name.0 + 1);
        let name = Millis(time.0.max(newest));
        self.make_room(time, self.file_max())?;
        let file = self.disk.open(&path(&self.dir, name), OpenMode::Write)?;
        self.open = Some(Open {
            file,
            name,
            size: 0,
        });
        self.write(MAGIC)
    }

    /// Removes what is too old, and the oldest until `more` bytes fit.
    ///
    /// # Errors
    /// What the disk says.
    pub fn make_room(&mut self, now: Millis, more: u64) -> io::Result<()> {
        let oldest = now.since(self.age_max);
        if self.last < oldest {
            self.close();
        }
        while let Some(name) = self.full.keys().next().copied() {
            // All in a file is older than the next one's name.
            let open = self.open.as_ref().map(|open| open.name);
            let next = self.full.keys().nth(1).copied().or(open);
            let old = next.unwrap_or(self.last.max(name)) < oldest;
            if !old && self.bytes() + more <= self.bytes_max {
                break;
            }
            match self.disk.remove(&path(&self.dir, name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.full.remove(&name),
            };
        }
        Ok(())
    }

    /// What has records of `since` and later, the oldest first: the time each begins, and a way to read it without this lock.
    pub fn since(&self, since: Millis) -> Vec<(Millis, Content)> {
        let open = self.open.as_ref().map(|open| open.name);
        let names: Vec<Millis> = self.full.keys().copied().chain(open).collect();
        let first = names.partition_point(|name| *name <= since).max(1) - 1;
        let names = names.into_iter().skip(first);
        let content = |name| Content {
            disk: Arc::clone(&self.disk),
            path: path(&self.dir, name),
        };
        names.map(|name| (name, content(name))).collect()
    }
}

/// A file that is to be read.
pub(super) struct Content {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl Content {
    /// The bodies of its whole records, and the bytes it has. Nothing if it is gone by now, or cannot be read.
    pub fn bodies(&self) -> (Vec<Bytes>, usize) {
        match read(&*self.disk, &self.path) {
            Ok(content) => {
                let bodies = sound(&content).map(|(body, _)| content.slice_ref(body));
                (bodies.collect(), content.len())
            }
            Err(error) => {
                if error.kind() != io::ErrorKind::NotFound {
                    tracing::warn!(path = %self.path.display(), %error, "failed to read a trace file");
                }
                (Vec::new(), 0)
            }
        }
    }
}
