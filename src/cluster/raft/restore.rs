//! Restores a broker set with a single member from the frames of a [backup](super::backup).
//!
//! The state machine may take block files elsewhere, so that they need no room on the disk. Entries are then packed into block files too.

use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::Bytes;

use super::block_job::{BlockJob, SuppliedEntries};
use super::cleaner::file_bytes_max;
use super::codec;
use super::liveness::{ExtractSlots, Liveness, OpenSnapshot};
use super::receiving::stage_snapshot;
use super::rescue::single_member;
use super::snapshot::{DurableSnapshot, decode, encode};
use super::store::encode_vote;
use super::transfer::SnapshotPart;
use super::types::{SnapshotMeta, StoredMembers, Vote};
use super::{GroupOptions, MachineError, PageStore, RaftError};
use leveret_base::NodeId;
use leveret_log::{Log, Record};

/// The state machine's part in a [`restore`].
pub trait RestoredState {
    /// Receives the state of the backup, before any message.
    ///
    /// # Errors
    /// The state is invalid.
    fn begin(&mut self, state: &[u8]) -> Result<(), MachineError>;

    /// Returns whether the replica must store these messages, because the state has not taken them elsewhere.
    ///
    /// # Errors
    /// They could not be stored elsewhere.
    fn needs(&mut self, _messages: RestoredMessages<'_>) -> Result<bool, MachineError> {
        Ok(true)
    }

    /// Returns whether the state would take a block file for these entries elsewhere.
    fn takes_entries(&mut self, _first: u64, _last: u64) -> bool {
        false
    }

    /// Opens the state of the backup for queries, once its pages are in place. Only a state that takes entries needs this.
    ///
    /// # Errors
    /// The state is invalid.
    fn open(&self, _state: &[u8]) -> Result<(Box<dyn Liveness>, ExtractSlots), MachineError> {
        Err(MachineError::new("the state has no messages"))
    }

    /// Returns the state to store, and the ID of the only member.
    fn finish(&mut self) -> (Vec<u8>, NodeId);
}

/// A part of a backup that has messages.
#[derive(Clone, Copy, Debug)]
pub enum RestoredMessages<'a> {
    /// A whole block file.
    BlockFile(&'a Bytes),
    /// The index and the payload of an entry.
    Entry(u64, &'a Bytes),
}

/// Decides for each item of a backup whether the replica stores it.
struct RestoreFilter<'a> {
    log: &'a Log,
    pages: Option<Arc<dyn PageStore>>,
    state: &'a mut dyn RestoredState,
    /// The bytes of the backup's state and its last entry, and the same for queries.
    snapshot: (Bytes, u64),
    opened: Option<(OpenSnapshot, ExtractSlots)>,
    /// The size of the entries that the replica stores. A small backlog stays there entirely.
    stored_bytes: u64,
    /// The entries for the next block file, and their size.
    entries: SuppliedEntries,
    entry_bytes: u64,
}

impl RestoreFilter<'_> {
    fn needs(&mut self, item: &SnapshotPart) -> Result<bool, MachineError> {
        match item {
            SnapshotPart::State(file) => {
                let (meta, bytes) = decode(file).map_err(machine_error)?;
                self.state.begin(&bytes)?;
                self.snapshot = (bytes, meta.last_log_id.map_or(0, |id| id.index));
                Ok(true)
            }
            SnapshotPart::BlockFile(file) => {
                self.pack_entries()?;
                self.state.needs(RestoredMessages::BlockFile(file))
            }
            SnapshotPart::Record(record) => self.needs_entry(record),
            _ => Ok(true),
        }
    }

    fn needs_entry(
        &mut self,
        Record { index, payload, .. }: &Record,
    ) -> Result<bool, MachineError> {
        let (bytes_max, first) = (
            file_bytes_max(self.log),
            self.entries.keys().next().copied(),
        );
        if first.is_some_and(|first| {
            self.entry_bytes >= bytes_max || !self.state.takes_entries(first, *index)
        }) {
            self.pack_entries()?;
        }
        if self.stored_bytes >= bytes_max && self.state.takes_entries(*index, *index) {
            self.entry_bytes += payload.len() as u64;
            self.entries.insert(*index, payload.clone());
            return Ok(false);
        }
        let is_needed = self.state.needs(RestoredMessages::Entry(*index, payload))?;
        self.stored_bytes += u64::from(is_needed) * payload.len() as u64;
        Ok(is_needed)
    }

    /// Passes the collected entries to the state as a block file.
    fn pack_entries(&mut self) -> Result<(), MachineError> {
        let entries = std::mem::take(&mut self.entries);
        self.entry_bytes = 0;
        let Some((&first, &last)) = entries.keys().next().zip(entries.keys().next_back()) else {
            return Ok(());
        };
        let (snapshot, extract) = match &mut self.opened {
            Some(opened) => opened,
            empty => {
                if let Some(pages) = &self.pages {
                    pages.commit_staged().map_err(machine_error)?;
                }
                let (liveness, extract) = self.state.open(&self.snapshot.0)?;
                empty.insert((OpenSnapshot::new(liveness, self.snapshot.1), extract))
            }
        };
        let job = BlockJob::for_log(self.log, *extract, &entries);
        let built = job.build(snapshot, (first, last), u64::MAX);
        match built
            .map_err(machine_error)?
            .map(|file| Bytes::from(file.bytes))
        {
            Some(file) if self.state.needs(RestoredMessages::BlockFile(&file))? => Err(
                machine_error(format!("entries {first} to {last} have not been stored")),
            ),
            _ => Ok(()),
        }
    }
}

fn machine_error(error: impl ToString) -> MachineError {
    MachineError::new(error.to_string())
}

/// Restores a backup's frames into the empty directory of `options`, as the only replica of a broker set, and returns the index of its last
/// entry. That member is at `address`. Blocks.
///
/// # Errors
/// [`RaftError`] if the frames are incomplete or corrupt, or cannot be written.
pub fn restore(
    options: &GroupOptions,
    address: &str,
    pages: Option<Arc<dyn PageStore>>,
    frame: impl FnMut() -> Option<Bytes>,
    state: &mut dyn RestoredState,
) -> Result<u64, RaftError> {
    let failed = |error: &dyn std::fmt::Display| RaftError::Log(error.to_string());
    let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
    let opened = Log::open(disk, dir, options.log.clone());
    let (log, _) = opened.map_err(|error| failed(&error))?;
    let mut filter = RestoreFilter {
        log: &log,
        pages: pages.clone(),
        state,
        snapshot: Default::default(),
        opened: None,
        stored_bytes: 0,
        entries: SuppliedEntries::new(),
        entry_bytes: 0,
    };
    let staged = stage_snapshot(&log, pages, frame, &mut |item| filter.needs(item));
    let (vote, meta, arrived) = staged.map_err(RaftError::Snapshot)?;
    filter.pack_entries().map_err(|error| failed(&error))?;
    drop(filter);
    let last = meta.last_log_id;
    let last = last.ok_or_else(|| RaftError::Snapshot("the backup of this set is empty".into()))?;
    let (state, node) = state.finish();
    let durable = DurableSnapshot::new(SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembers::new(Some(last), single_member(node, address)?),
    });
    if let Some(pages) = arrived.pages() {
        pages.commit_staged().map_err(|error| failed(&error))?;
    }
    let snapshot = encode(&durable.meta, &state);
    let mark = codec::purge_mark_meta(&last);
    let installed = log.install(arrived.records, last.index, mark, durable.name(), &snapshot);
    installed.map_err(|error| failed(&error))?;
    let (done, saved) = channel();
    let vote = Vote::new_committed(vote.leader_id.term + 1, node.0);
    log.save_hard_state(
        encode_vote(&vote),
        Box::new(move |result| drop(done.send(result))),
    );
    // This also runs a writer that has no thread of its own.
    log.sync_barrier().map_err(|error| failed(&error))?;
    for saved in saved {
        saved.map_err(|error| failed(&error))?;
    }
    log.close().map_err(|error| failed(&error))?;
    Ok(last.index)
}
