//! Trace files: `trace/TIME.trace`, each with 8 magic bytes followed by records ([`super::record`]) in time order.
//!
//! Events survive a restart, and the files never exceed their size limit. A file's name is the time of its first record in ms, so order and
//! age are known without opening it. The newest file grows to a fixed fraction of the limit. The oldest is deleted when space is needed, or
//! when all its records have expired.
//!
//! A new file starts only when the time has advanced, so all records of one millisecond are in one file. Nothing is synced, so a crash may
//! lose the last seconds. Reading stops at a torn record, and later records go to a new file.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use leveret_base::{Millis, Timestamp};
use leveret_log::{Disk, DiskFile, OpenMode};

use super::record;

/// Seven letters and the format version.
const MAGIC: &[u8; 8] = b"LVTRACE\x01";
const EXTENSION: &str = ".trace";
/// Number of files that the size limit is divided into.
const FILES_WHEN_FULL: u64 = 16;
/// Maximum file size, regardless of the size limit, because a file is read into memory in one piece.
const FILE_BYTES_MAX: u64 = 16 << 20;

struct OpenFile {
    file: Arc<dyn DiskFile>,
    name: Timestamp,
    size: u64,
}

/// The trace files of this node.
pub(super) struct TraceFiles {
    dir: PathBuf,
    disk: Arc<dyn Disk>,
    bytes_max: u64,
    age_max: Millis,
    /// The files that are no longer written, with their sizes.
    closed: BTreeMap<Timestamp, u64>,
    open: Option<OpenFile>,
    /// Time of the newest record.
    pub last: Timestamp,
}

fn path(dir: &Path, name: Timestamp) -> PathBuf {
    dir.join(format!("{:016}{EXTENSION}", name.0))
}

/// Iterates over the valid records of a file, yielding each body and its end offset.
fn valid_records(content: &[u8]) -> impl Iterator<Item = (&[u8], usize)> {
    let mut rest = content.strip_prefix(MAGIC).unwrap_or_default();
    std::iter::from_fn(move || {
        let (body, after) = record::split_record(rest)?;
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

impl TraceFiles {
    /// Opens the trace files in `dir`, creating the directory if needed.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn open(
        dir: PathBuf,
        disk: Arc<dyn Disk>,
        (bytes_max, age_max): (u64, Millis),
    ) -> io::Result<Self> {
        disk.create_dir(&dir)?;
        let mut closed = BTreeMap::new();
        for name in disk.list(&dir)? {
            let time = name
                .strip_suffix(EXTENSION)
                .and_then(|time| time.parse().ok());
            if let Some(time) = time {
                let size = disk.open(&dir.join(&name), OpenMode::Read)?.size()?;
                closed.insert(Timestamp(time), size);
            }
        }
        let mut files = Self {
            dir,
            disk,
            bytes_max,
            age_max,
            closed,
            open: None,
            last: Timestamp(0),
        };
        files.reopen_newest()?;
        Ok(files)
    }

    /// Reopens the newest file for appending, if it ends with a complete record.
    fn reopen_newest(&mut self) -> io::Result<()> {
        let Some((name, size)) = self
            .closed
            .last_key_value()
            .map(|(name, size)| (*name, *size))
        else {
            return Ok(());
        };
        self.last = name;
        let path = path(&self.dir, name);
        let content = read(&*self.disk, &path)?;
        if let Some((body, end)) = valid_records(&content).last() {
            self.last = record::time(body).unwrap_or_default().max(name);
            if end as u64 == size {
                self.closed.remove(&name);
                let file = self.disk.open(&path, OpenMode::Write)?;
                self.open = Some(OpenFile { file, name, size });
            }
        }
        Ok(())
    }

    /// Bytes on disk.
    pub fn bytes(&self) -> u64 {
        let open = self.open.as_ref().map_or(0, |open| open.size);
        self.closed.values().sum::<u64>() + open
    }

    fn file_max(&self) -> u64 {
        (self.bytes_max / FILES_WHEN_FULL).min(FILE_BYTES_MAX)
    }

    /// Fills in the CRCs of the records in `batch` and appends them.
    ///
    /// # Errors
    /// Any I/O error. The records that were not written are lost.
    pub fn append(&mut self, batch: &mut [u8]) -> io::Result<()> {
        let (mut begin, mut at) = (0, 0);
        while let Some((length, time)) = record::seal(&mut batch[at..]) {
            let size = self
                .open
                .as_ref()
                .map(|open| open.size + (at - begin) as u64);
            let fits = size.is_some_and(|size| size + length as u64 <= self.file_max());
            if !fits && (size.is_none() || time > self.last) {
                self.write(&batch[begin..at])?;
                self.start_file(time)?;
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
            // The write may be partial, so later records go to a new file.
            self.close();
            return Err(error);
        }
        open.size += bytes.len() as u64;
        Ok(())
    }

    fn close(&mut self) {
        if let Some(open) = self.open.take() {
            self.closed.insert(open.name, open.size);
        }
    }

    fn start_file(&mut self, time: Timestamp) -> io::Result<()> {
        self.close();
        let newest = self
            .closed
            .last_key_value()
            .map_or(0, |(name, _)| name.0 + 1);
        let name = Timestamp(time.0.max(newest));
        self.make_room(time, self.file_max())?;
        let file = self.disk.open(&path(&self.dir, name), OpenMode::Write)?;
        self.open = Some(OpenFile {
            file,
            name,
            size: 0,
        });
        self.write(MAGIC)
    }

    /// Deletes expired files, and then the oldest files until `needed` more bytes fit.
    ///
    /// # Errors
    /// Any I/O error.
    pub fn make_room(&mut self, now: Timestamp, needed: u64) -> io::Result<()> {
        let oldest = now.minus(self.age_max);
        if self.last < oldest {
            self.close();
        }
        while let Some(name) = self.closed.keys().next().copied() {
            // All records in a file are older than the name of the next file.
            let open = self.open.as_ref().map(|open| open.name);
            let next = self.closed.keys().nth(1).copied().or(open);
            let expired = next.unwrap_or(self.last.max(name)) < oldest;
            if !expired && self.bytes() + needed <= self.bytes_max {
                break;
            }
            match self.disk.remove(&path(&self.dir, name)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => self.closed.remove(&name),
            };
        }
        Ok(())
    }

    /// Returns the files with records from `since` on, oldest first: the start time of each, and a reader that works without the lock.
    pub fn since(&self, since: Timestamp) -> Vec<(Timestamp, TraceFileReader)> {
        let open = self.open.as_ref().map(|open| open.name);
        let names: Vec<Timestamp> = self.closed.keys().copied().chain(open).collect();
        let first = names.partition_point(|name| *name <= since).max(1) - 1;
        let names = names.into_iter().skip(first);
        let content = |name| TraceFileReader {
            disk: Arc::clone(&self.disk),
            path: path(&self.dir, name),
        };
        names.map(|name| (name, content(name))).collect()
    }
}

/// A handle for reading one trace file.
pub(super) struct TraceFileReader {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl TraceFileReader {
    /// Returns the bodies of the valid records, and the file size. The result is empty if the file was deleted or cannot be read.
    pub fn bodies(&self) -> (Vec<Bytes>, usize) {
        match read(&*self.disk, &self.path) {
            Ok(content) => {
                let bodies = valid_records(&content).map(|(body, _)| content.slice_ref(body));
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
