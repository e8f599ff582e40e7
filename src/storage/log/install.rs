//! Atomically replaces the log with one received from a peer.
//!
//! A replica that is too far behind receives a snapshot and the message bodies that it refers to, and needs both or neither. [`StagedLog`]
//! writes compacted segments and block files whose names end in `.staged`. [`Log::install`] adds the snapshot and an active segment with
//! the hard state and purge mark, then writes `install.commit`. After that, the old files are deleted and the staged ones renamed, either
//! immediately or when the log is next opened.
//!
//! | Found on opening | Meaning | Action |
//! | --- | --- | --- |
//! | Staged files without `install.commit` | The transfer or installation was interrupted | Remove them and keep the old log |
//! | A valid `install.commit` | All staged files are durable | Switch to the new log |
//! | An invalid `install.commit` | Corruption | Fail |
//!
//! `install.commit` is framed like a snapshot, with magic "LVRTINS" and version 1. It holds the number of the first staged segment (8
//! bytes) and the name of the snapshot (8 bytes). That number is also the generation of the new block files, and earlier files are deleted.
//!
//! Only one installation runs at a time, and both logs are on disk meanwhile. It uses one write buffer, and four bytes per index of the
//! segment being written. The `raft` layer decides what is sent and whether it may be installed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

use bytes::Bytes;

use super::LogError;
use super::appender::Appender;
use super::blocks::{BlockFileInfo, BlockFiles, parse_name};
use super::disk::{Disk, DiskFile, OpenMode, or_poison, write_atomically};
use super::record::{HEADER_SIZE, META_SIZE_MAX, Record, RecordHeader, RecordKind};
use super::segment::{Segment, index_path, segment_path};
use super::segment_file::{GONE, IndexHeader, RECORDS_START, SegmentHeader};
use super::snapshot_file::{self, add_checksum, read_checked};
use super::wal::{Log, LogShared, WriteCallback};
use super::writer::{LogWriter, WriterJob};

const MAGIC: &[u8; 8] = b"LVRTINS\x01";
const SUFFIX: &str = ".staged";
/// Maximum number of indexes that one staged segment spans, which bounds its offset table.
const RANGE_MAX: u64 = 1 << 20;
/// The bytes that are staged between two checks of the free space.
const ROOM_CHECK_BYTES: u64 = 1 << 20;
/// Segment numbers reserved for the current log to use while the staged segments are written.
const NUMBERS_AHEAD: u64 = 4096;

fn staged_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(SUFFIX);
    name.into()
}

/// Writes and syncs the staged form of the file at `path`.
fn write_staged(shared: &LogShared, path: &Path, bytes: &[u8]) -> Result<(), LogError> {
    let path = staged_path(path);
    let written = shared.disk.open(&path, OpenMode::Write).and_then(|file| {
        file.write_at(bytes, 0)?;
        or_poison(file.sync(), &shared.poisoned)
    });
    written.map_err(|error| LogError::io(&path, error))
}

fn commit_path(dir: &Path) -> PathBuf {
    dir.join("install.commit")
}

/// A segment being written.
struct StagedSegment {
    head: SegmentHeader,
    nonce: u32,
    offsets: Vec<u32>,
    file: Arc<dyn DiskFile>,
    out: Appender,
}

/// A log that is being received from a peer, in ascending index order. Dropping it before [`Log::install`] removes its files.
pub struct StagedLog {
    log: Log,
    base: u64,
    open: Option<StagedSegment>,
    sealed: Vec<IndexHeader>,
    next: u64,
    /// The entry after the range of the last block file.
    next_in_blocks: u64,
    /// The bytes that may be added before the free space is checked again.
    room: u64,
    /// The installation was passed to the writer. From then on, `install.commit` decides whether the staged files are kept.
    submitted: bool,
}

/// The information that the writer needs to switch to the staged log.
pub(super) struct InstallPlan {
    base: u64,
    sealed: Vec<IndexHeader>,
    upto: u64,
    meta: Bytes,
    snapshot: u64,
}

impl StagedLog {
    /// Adds a record. Durable with [`Log::install`]. Blocks.
    ///
    /// # Errors
    /// [`LogError::NotContiguous`] if it does not come after the last one; [`LogError::TooLarge`]; [`LogError::DiskFull`],
    /// [`LogError::Io`].
    pub fn push(&mut self, record: &Record) -> Result<(), LogError> {
        let index = record.index;
        if index < self.next {
            return Err(LogError::NotContiguous {
                index,
                expected: self.next,
            });
        }
        if record.meta.len() > META_SIZE_MAX || u32::try_from(record.payload.len()).is_err() {
            return Err(LogError::TooLarge { index });
        }
        let size = (HEADER_SIZE + record.meta.len() + record.payload.len()) as u64;
        if self.room < size {
            self.log.check_room(size + ROOM_CHECK_BYTES)?;
            self.room = size + ROOM_CHECK_BYTES;
        }
        self.room -= size;
        let limit = self.log.shared().options.segment_size_bytes;
        let full = |open: &StagedSegment| {
            open.out.end() + size > limit || index - open.head.first >= RANGE_MAX
        };
        if self.open.as_ref().is_some_and(full) {
            self.seal()?;
        }
        let mut open = match self.open.take() {
            Some(open) => open,
            None => self.begin(index)?,
        };
        let put = open.put(record);
        let number = open.head.number;
        self.open = Some(open);
        put.map_err(|error| LogError::io(&self.path(number), error))?;
        self.next = index + 1;
        Ok(())
    }

    /// Adds a whole block file. Blocks.
    ///
    /// # Errors
    /// [`LogError::Format`] if it is corrupt; [`LogError::NotContiguous`] if it does not come after the last one; [`LogError::DiskFull`],
    /// [`LogError::Io`].
    pub fn push_block_file(&mut self, bytes: &[u8]) -> Result<(), LogError> {
        let shared = self.log.shared();
        let info = BlockFileInfo::of_verified(bytes).ok_or_else(|| LogError::Format {
            path: shared.dir.clone(),
        })?;
        let (index, expected) = (info.first, self.next_in_blocks);
        if index < expected {
            return Err(LogError::NotContiguous { index, expected });
        }
        self.log.check_room(info.bytes)?;
        write_staged(shared, &info.path(&shared.dir, self.base), bytes)?;
        self.next_in_blocks = info.last.saturating_add(1);
        Ok(())
    }

    fn path(&self, number: u64) -> PathBuf {
        staged_path(&segment_path(&self.log.shared().dir, number))
    }

    fn begin(&self, first: u64) -> Result<StagedSegment, LogError> {
        let number = self.base + self.sealed.len() as u64;
        let head = SegmentHeader {
            number,
            salt: rand::random(),
            compacted: true,
            previous_end: self.sealed.last().map_or(RECORDS_START, |last| last.end),
            first,
            count: 0,
            end: 0,
        };
        let path = self.path(number);
        let failed = |error| LogError::io(&path, error);
        let disk = &self.log.shared().disk;
        let file = disk.open(&path, OpenMode::Write).map_err(failed)?;
        let nonce = rand::random();
        Ok(StagedSegment {
            head,
            nonce,
            offsets: Vec::new(),
            out: Appender::begin(Arc::clone(&file), &head, nonce).map_err(failed)?,
            file,
        })
    }

    /// Makes the open segment durable.
    fn seal(&mut self) -> Result<(), LogError> {
        let Some(mut open) = self.open.take() else {
            return Ok(());
        };
        let shared = self.log.shared();
        let path = self.path(open.head.number);
        let failed = |error| LogError::io(&path, error);
        or_poison(open.finish(), &shared.poisoned).map_err(failed)?;
        let head = IndexHeader {
            number: open.head.number,
            salt: open.head.salt,
            first: open.head.first,
            count: open.head.count,
            end: open.head.end,
            cut: None,
        };
        // The index file is not synced, because it can be rebuilt.
        let index_file = staged_path(&index_path(&shared.dir, head.number));
        let file = shared.disk.open(&index_file, OpenMode::Write);
        file.and_then(|file| file.write_at(&head.encode(&open.offsets), 0))
            .map_err(|error| LogError::io(&index_file, error))?;
        self.sealed.push(head);
        Ok(())
    }
}

impl StagedSegment {
    fn put(&mut self, record: &Record) -> std::io::Result<()> {
        let at = u32::try_from(self.out.end()).map_err(std::io::Error::other)?;
        let (index, salt) = (record.index, self.head.salt);
        let (meta, payload) = (&record.meta, &record.payload);
        let header =
            RecordHeader::encode(RecordKind::Entry, index, meta, payload, self.nonce, salt);
        for part in [&header[..], meta, payload] {
            self.out.put(part)?;
        }
        // The range of a segment is bounded by `RANGE_MAX`.
        self.offsets
            .resize((index - self.head.first) as usize, GONE);
        self.offsets.push(at);
        Ok(())
    }

    fn finish(&mut self) -> std::io::Result<()> {
        self.out.commit()?;
        self.head.end = self.out.end();
        self.head.count = self.offsets.len() as u64;
        self.file.write_at(&self.head.encode(), 0)?;
        self.file.sync()
    }
}

impl Drop for StagedLog {
    fn drop(&mut self) {
        let shared = self.log.shared();
        if !self.submitted
            && let Err(error) = remove_staged(&*shared.disk, &shared.dir)
        {
            tracing::warn!(dir = %shared.dir.display(), %error, "cannot delete the files of an interrupted snapshot transfer");
        }
        self.log.installing().store(false, Ordering::Release);
    }
}

impl Log {
    /// Starts staging a peer's log next to this one. Blocks.
    ///
    /// # Errors
    /// [`LogError::Installing`] if another installation is in progress; [`LogError::Poisoned`]; [`LogError::Io`].
    pub fn begin_install(&self) -> Result<StagedLog, LogError> {
        if self.poisoned() {
            return Err(LogError::Poisoned);
        }
        if self.installing().swap(true, Ordering::AcqRel) {
            return Err(LogError::Installing);
        }
        let number = self.shared().segments.lock().active.number;
        let generation = self.shared().blocks.files.lock().generation;
        let install = StagedLog {
            log: self.clone(),
            base: (number + NUMBERS_AHEAD).max(generation + 1),
            open: None,
            sealed: Vec::new(),
            next: 0,
            next_in_blocks: 0,
            room: 0,
            submitted: false,
        };
        let shared = self.shared();
        remove_staged(&*shared.disk, &shared.dir)?;
        Ok(install)
    }

    /// Atomically replaces the log's contents with the staged records and the snapshot `name`. The purge mark becomes (`upto`, `meta`), the
    /// next index becomes `upto + 1`, and the hard state is kept. Blocks until this is durable.
    ///
    /// # Errors
    /// [`LogError::NotContiguous`] if a staged record is after `upto`. A failed write or sync poisons the log, and reopening it gives
    /// either the old or the new contents.
    pub fn install(
        &self,
        mut staged: StagedLog,
        upto: u64,
        meta: Bytes,
        name: u64,
        snapshot: &[u8],
    ) -> Result<(), LogError> {
        let shared = self.shared();
        let _guard = shared.maintenance.lock();
        let next = staged.next.max(staged.next_in_blocks);
        if next > upto + 1 {
            return Err(LogError::NotContiguous {
                index: next - 1,
                expected: upto + 1,
            });
        }
        if meta.len() > META_SIZE_MAX {
            return Err(LogError::TooLarge { index: upto });
        }
        staged.seal()?;
        let snapshot = add_checksum(snapshot_file::MAGIC, snapshot);
        write_staged(shared, &snapshot_file::path(&shared.dir, name), &snapshot)?;
        let plan = InstallPlan {
            base: staged.base,
            sealed: std::mem::take(&mut staged.sealed),
            upto,
            meta,
            snapshot: name,
        };
        let (tx, rx) = channel();
        let done: WriteCallback = Box::new(move |result| drop(tx.send(result)));
        staged.submitted = true;
        self.submit_install(plan, done)?;
        self.wait_for_writer(&rx)
    }

    /// Counts how often [`Self::install`] has replaced the log's contents since it was opened.
    #[must_use]
    pub fn installs(&self) -> u64 {
        self.shared().counters.installs.load(Ordering::SeqCst)
    }

    /// Drops the old records from memory immediately, and queues the file switch for the writer.
    fn submit_install(&self, plan: InstallPlan, done: WriteCallback) -> Result<(), LogError> {
        let mut tail = self.shared().tail.write();
        let queue = self.queue().ok_or(LogError::Closed)?;
        let installs = &self.shared().counters.installs;
        installs.fetch_add(1, Ordering::SeqCst);
        tail.reset(plan.upto, plan.meta.clone());
        self.shared().cache.lock().clear();
        self.send(&queue, WriterJob::Install(Box::new(plan), done));
        Ok(())
    }
}

impl LogWriter {
    /// Replaces the current log with the staged one.
    pub(super) fn install(&mut self, plan: &InstallPlan) -> Result<(), LogError> {
        self.commit()?;
        let shared = Arc::clone(&self.shared);
        let (disk, dir) = (&*shared.disk, &shared.dir);
        if self.number >= plan.base {
            return Err(LogError::SegmentInUse { first: plan.base });
        }
        self.purged = Some((plan.upto, plan.meta.clone()));
        let (head, end) = self.stage_active(plan)?;
        or_poison(disk.sync_dir(dir), &shared.poisoned)
            .map_err(|error| LogError::io(dir, error))?;
        let mut content = plan.base.to_le_bytes().to_vec();
        content.extend_from_slice(&plan.snapshot.to_le_bytes());
        let path = commit_path(dir);
        let committed = write_atomically(
            disk,
            &path,
            &add_checksum(MAGIC, &content),
            Some(&*shared.poisoned),
        );
        committed.map_err(|error| LogError::io(&path, error))?;
        switch_files(disk, dir, plan.base, plan.snapshot)?;
        let mut block_files = BlockFiles::open(disk, dir)?;
        block_files.generation = plan.base;
        *shared.blocks.files.lock() = block_files;
        self.open_installed_files(plan, &head, end, &shared)
    }

    /// Stages the new active segment, which begins with the hard state and the purge mark.
    fn stage_active(&self, plan: &InstallPlan) -> Result<(SegmentHeader, u64), LogError> {
        let shared = &self.shared;
        let head = SegmentHeader {
            number: plan.base + plan.sealed.len() as u64,
            salt: rand::random(),
            compacted: false,
            previous_end: plan.sealed.last().map_or(RECORDS_START, |last| last.end),
            first: 0,
            count: 0,
            end: 0,
        };
        let path = staged_path(&segment_path(&shared.dir, head.number));
        let write = || {
            let file = shared.disk.open(&path, OpenMode::Write)?;
            let mut out = Appender::begin(file, &head, self.nonce)?;
            let (nonce, salt) = (self.nonce, head.salt);
            if let Some(state) = &self.hard_state {
                out.put(&RecordHeader::encode(
                    RecordKind::HardState,
                    0,
                    &[],
                    state,
                    nonce,
                    salt,
                ))?;
                out.put(state)?;
            }
            let (upto, meta) = (plan.upto, &plan.meta);
            out.put(&RecordHeader::encode(
                RecordKind::Purge,
                upto,
                meta,
                &[],
                nonce,
                salt,
            ))?;
            out.put(meta)?;
            or_poison(out.commit(), &shared.poisoned)?;
            Ok(out.end())
        };
        let end = write().map_err(|error| LogError::io(&path, error))?;
        Ok((head, end))
    }

    /// Switches the writer and the segment list to the new files.
    fn open_installed_files(
        &mut self,
        plan: &InstallPlan,
        head: &SegmentHeader,
        end: u64,
        shared: &Arc<LogShared>,
    ) -> Result<(), LogError> {
        let open = |number, mode| {
            let path = segment_path(&shared.dir, number);
            let file = shared.disk.open(&path, mode);
            file.map_err(|error| LogError::io(&path, error))
        };
        let mut sealed = Vec::with_capacity(plan.sealed.len());
        for one in &plan.sealed {
            sealed.push(Segment {
                number: one.number,
                salt: one.salt,
                first: one.first,
                count: one.count,
                end: one.end,
                cut: None,
                file: open(one.number, OpenMode::Read)?,
            });
        }
        let reader = open(head.number, OpenMode::Read)?;
        let mode = match shared.options.direct {
            true => OpenMode::Direct,
            false => OpenMode::Write,
        };
        let file = open(head.number, mode)?;
        let resumed = self.appender.resume(file, &*reader, end);
        resumed.map_err(|error| LogError::io(&segment_path(&shared.dir, head.number), error))?;
        let mut segments = shared.segments.lock();
        segments.sealed = sealed;
        segments.active = Segment {
            number: head.number,
            salt: head.salt,
            first: 0,
            count: 0,
            end,
            cut: None,
            file: reader,
        };
        segments.active_offsets.clear();
        segments.cached_offsets.clear();
        drop(segments);
        shared.cache.lock().clear();
        (self.number, self.salt) = (head.number, head.salt);
        self.durable = end;
        self.next = Some(plan.upto + 1);
        self.on_new_file();
        Ok(())
    }
}

/// Completes or rolls back an interrupted installation. Must be called before the log is read.
pub(super) fn recover_install(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    let path = commit_path(dir);
    let content = match read_checked(disk, &path, MAGIC) {
        Ok(content) => content,
        Err(LogError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            return remove_staged(disk, dir);
        }
        Err(error) => return Err(error),
    };
    let words = content.as_chunks::<8>();
    match words.0 {
        [base, name] if words.1.is_empty() => {
            let (base, name) = (u64::from_le_bytes(*base), u64::from_le_bytes(*name));
            // A killed process may have left the commit file unsynced. It must be durable before old files are removed.
            disk.sync_dir(dir)
                .map_err(|error| LogError::io(dir, error))?;
            switch_files(disk, dir, base, name)
        }
        _ => Err(LogError::Format { path }),
    }
}

/// Deletes the old files and renames the staged ones. Idempotent.
fn switch_files(disk: &dyn Disk, dir: &Path, base: u64, snapshot: u64) -> Result<(), LogError> {
    let failed = |error| LogError::io(dir, error);
    let below = |name: &str, kind: &str, bound: u64| {
        let number = name.strip_suffix(kind).and_then(|stem| stem.parse().ok());
        number.is_some_and(|number: u64| number < bound)
    };
    for name in disk.list(dir).map_err(failed)? {
        let path = dir.join(&name);
        if let Some(stem) = name.strip_suffix(SUFFIX) {
            disk.rename(&path, &dir.join(stem)).map_err(failed)?;
        } else if below(&name, ".seg", base)
            || below(&name, ".idx", base)
            || below(&name, ".snap", snapshot)
            || parse_name(&name).is_some_and(|[generation, ..]| generation < base)
        {
            disk.remove(&path).map_err(failed)?;
        }
    }
    disk.sync_dir(dir).map_err(failed)?;
    disk.remove(&commit_path(dir)).map_err(failed)?;
    disk.sync_dir(dir).map_err(failed)
}

fn remove_staged(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    let failed = |error| LogError::io(dir, error);
    for name in disk.list(dir).map_err(failed)? {
        if name.ends_with(SUFFIX) {
            disk.remove(&dir.join(&name)).map_err(failed)?;
        }
    }
    Ok(())
}
