//! Atomically adds a peer's snapshot, and the messages that it refers to, to the log.
//!
//! A replica that is too far behind needs both or neither. It keeps its entries before [`StagedLog::kept_end`], and has
//! [staged](super::staging) the later ones. [`Log::install`] stages the snapshot and an active segment with the hard state and purge mark,
//! then writes `install.commit`. After that, the staged files are renamed and the replaced ones deleted, either immediately or when the log
//! is next opened.
//!
//! | Found on opening | Meaning | Action |
//! | --- | --- | --- |
//! | Staged files without `install.commit` | The transfer or installation was interrupted | Keep the old log, and the checkpoint's files |
//! | A valid `install.commit` | All staged files are durable | Switch to the new log |
//! | An invalid `install.commit` | Corruption | Fail |
//!
//! `install.commit` is framed like a snapshot, with magic "LVRTINS" and version 1. It holds a number (8 bytes) and the name of the snapshot
//! (8 bytes). The segments below that number, and the block files of a lower generation, are deleted. It is 0 if the log keeps any entry.
//!
//! The `raft` layer decides what is sent, what is kept and whether it may be installed.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::channel;

use bytes::Bytes;

use super::LogError;
use super::appender::Appender;
use super::blocks::{BlockFileInfo, BlockFiles, parse_name};
use super::disk::{Disk, OpenMode, or_poison, write_atomically};
use super::record::{META_SIZE_MAX, RecordHeader, RecordKind};
use super::segment::{Segment, segment_path};
use super::segment_file::{IndexHeader, RECORDS_START, SegmentHeader};
use super::snapshot_file::{self, add_checksum, read_checked};
use super::staging::{
    CHECKPOINT_FILE, SUFFIX, StagedLog, remove_uncounted, staged_names, staged_path, write_staged,
};
use super::wal::{Log, LogShared, WriteCallback};
use super::writer::{LogWriter, WriterJob};

const MAGIC: &[u8; 8] = b"LVRTINS\x01";

fn commit_path(dir: &Path) -> PathBuf {
    dir.join("install.commit")
}

/// The information that the writer needs to switch to the staged log.
pub(super) struct InstallPlan {
    kept_end: u64,
    /// The generation of the block files afterwards.
    generation: u64,
    base: u64,
    sealed: Vec<IndexHeader>,
    upto: u64,
    meta: Bytes,
    snapshot: u64,
}

impl Log {
    /// Atomically adds the staged records and the snapshot `name`. The purge mark becomes (`upto`, `meta`), the next index becomes
    /// `upto + 1`, and the hard state is kept. Blocks until this is durable.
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
        let next = staged.next();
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
        let generation = match staged.kept_end() {
            0 => staged.base,
            _ => shared.blocks.files.lock().generation,
        };
        rename_staged_block_files(shared, generation)?;
        let plan = InstallPlan {
            kept_end: staged.kept_end(),
            generation,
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
        let deleted_below = if plan.kept_end == 0 { plan.base } else { 0 };
        let mut content = deleted_below.to_le_bytes().to_vec();
        content.extend_from_slice(&plan.snapshot.to_le_bytes());
        let path = commit_path(dir);
        let committed = write_atomically(
            disk,
            &path,
            &add_checksum(MAGIC, &content),
            Some(&*shared.poisoned),
        );
        committed.map_err(|error| LogError::io(&path, error))?;
        switch_files(disk, dir, deleted_below, plan.snapshot)?;
        let mut block_files = BlockFiles::open(disk, dir)?;
        block_files.generation = plan.generation;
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
        let active = Segment {
            number: head.number,
            salt: head.salt,
            first: 0,
            count: 0,
            end,
            cut: None,
            file: reader,
        };
        if plan.kept_end == 0 {
            segments.sealed.clear();
            segments.cached_offsets.clear();
            segments.active_offsets.clear();
            segments.active = active;
        } else {
            if let Some(empty) = segments.seal_active(active)? {
                segments.remove_files(empty.number)?;
            }
            segments.truncate_sealed(plan.kept_end)?;
        }
        segments.sealed.extend(sealed);
        drop(segments);
        shared.cache.lock().clear();
        (self.number, self.salt) = (head.number, head.salt);
        self.durable = end;
        self.next = Some(plan.upto + 1);
        self.on_new_file();
        Ok(())
    }
}

/// Gives the staged block files this generation, because all block files of a log must have the same.
fn rename_staged_block_files(shared: &LogShared, generation: u64) -> Result<(), LogError> {
    for name in staged_names(&*shared.disk, &shared.dir)? {
        if let Some([_, first, last]) = parse_name(&name).filter(|[old, ..]| *old != generation) {
            let (from, file) = (
                staged_path(&shared.dir.join(name)),
                BlockFileInfo {
                    first,
                    last,
                    bytes: 0,
                },
            );
            let renamed = shared
                .disk
                .rename(&from, &staged_path(&file.path(&shared.dir, generation)));
            renamed.map_err(|error| LogError::io(&from, error))?;
        }
    }
    Ok(())
}

/// Completes or rolls back an interrupted installation. Must be called before the log is read.
pub(super) fn recover_install(disk: &dyn Disk, dir: &Path) -> Result<(), LogError> {
    let path = commit_path(dir);
    let content = match read_checked(disk, &path, MAGIC) {
        Ok(content) => content,
        Err(LogError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            return remove_uncounted(disk, dir);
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
        if let Some(stem) = name
            .strip_suffix(SUFFIX)
            .filter(|_| name != CHECKPOINT_FILE)
        {
            disk.rename(&path, &dir.join(stem)).map_err(failed)?;
        } else if name == CHECKPOINT_FILE
            || below(&name, ".seg", base)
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
