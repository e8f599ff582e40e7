//! Turns a backup into the data directory of a single-node cluster, which other nodes may then join.
//!
//! The backup may be restored on other machines, under other names, and while the original cluster still runs. The new node therefore
//! gets an id that no node has had, and the new cluster gets an id of its own.
//!
//! A directory that is in use is not changed. A node refuses to start from an unfinished restore, because the caller
//! writes the node's identity last.
//!
//! The backup format is in [`crate::backup`].

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::backup::uploads::RestoreUploads;
use crate::backup::{BEGIN, END, FRAME, HEAD_BYTES, MAGIC, RESTART, VERSION};
use crate::membership::formation::{Candidate, Membership, single_node_cluster};
use crate::sets::tier::record_location;
use leveret_base::{ClusterLevel, NodeId, SetId};
use leveret_log::{self as log, OsDisk, PageFiles};
use leveret_queue::batch;
use leveret_queue::set::{MemoryPages, SetMachine};
use leveret_raft::{
    self as raft, ExtractSlots, GroupOptions, Liveness, MachineError, PageStore, RestoredMessages,
    RestoredState,
};
use leveret_replication::pages::SetPages;
use leveret_replication::topology_replica::snapshot_for_new_cluster;

/// No backup contains a longer frame.
const FRAME_BYTES_MAX: u32 = 4 << 20;

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    /// The node, and its cluster.
    pub membership: Membership,
    /// The feature level that a release needs to open the directory.
    pub level: ClusterLevel,
    /// Each set, and its last entry.
    pub sets: Vec<(SetId, u64)>,
}

/// The reason why a backup cannot be restored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RestoreError {
    /// The input does not start like a backup.
    #[error("the file is not a Leveret backup")]
    NotABackup,
    /// Its format version or feature level is unknown.
    #[error("a newer release wrote this backup: restore it with that release")]
    NewerRelease,
    /// It is truncated or damaged.
    #[error("the backup file is truncated or damaged: {0}")]
    Incomplete(String),
    /// One set cannot be restored.
    #[error("set {set}: {reason}")]
    Set {
        /// The set.
        set: SetId,
        /// The cause.
        reason: String,
    },
    /// The files of a set that the backup repeats cannot be removed.
    #[error("{0}")]
    Erase(String),
}

struct SectionHeader {
    kind: u8,
    set: SetId,
    length: u32,
}

/// Reads the sections of a backup, with one header of lookahead.
struct BackupReader<R> {
    input: R,
    next: Option<SectionHeader>,
    failure: Option<io::Error>,
}

impl<R: Read> BackupReader<R> {
    fn advance(&mut self) -> io::Result<()> {
        let mut head = [0; HEAD_BYTES];
        self.input.read_exact(&mut head)?;
        let [kind, a, b, c, d, e, f, g, h] = head;
        self.next = Some(SectionHeader {
            kind,
            set: SetId(u32::from_le_bytes([a, b, c, d])),
            length: u32::from_le_bytes([e, f, g, h]),
        });
        Ok(())
    }

    /// Reads the next frame of `set`. Returns `None` if something else comes next.
    fn frame(&mut self, set: SetId) -> Option<Bytes> {
        let next = self.next.as_ref()?;
        if next.kind != FRAME || next.set != set || next.length > FRAME_BYTES_MAX {
            return None;
        }
        let mut bytes = vec![0; next.length as usize];
        let read = self.input.read_exact(&mut bytes);
        match read.and_then(|()| self.advance()) {
            Ok(()) => Some(bytes.into()),
            Err(error) => {
                self.failure = Some(error);
                None
            }
        }
    }

    /// Skips the remaining frames of a set.
    fn skip(&mut self, set: SetId) {
        while self.frame(set).is_some() {}
    }
}

/// Fills `sets`, a directory that does not exist yet, for the node that `founder` describes. The new cluster's ID is derived from
/// `random`. Blocks.
///
/// # Errors
/// The input is not a backup, is incomplete, or comes from a newer release; or the directory cannot be written.
pub fn restore(
    input: impl Read,
    sets: &Path,
    founder: &Candidate,
    random: u32,
) -> Result<Restored, RestoreError> {
    restore_with(input, sets, founder, random, &default_options)
}

fn default_options(set: SetId, dir: PathBuf) -> GroupOptions {
    GroupOptions::new(set, NodeId(0), dir, Arc::new(OsDisk))
}

/// Like [`restore`], but the old messages go to a bucket.
///
/// # Errors
/// As for [`restore`], or the bucket fails for long. It then deletes its uploads.
pub fn restore_to_bucket(
    input: impl Read,
    sets: &Path,
    founder: &Candidate,
    random: u32,
    mut uploads: RestoreUploads<'_>,
) -> Result<Restored, RestoreError> {
    let (options, set) = (&default_options, SetId::TOPOLOGY);
    let restored = restore_sets(input, sets, (founder, random), options, Some(&mut uploads));
    let recorded = restored.and_then(|restored| {
        let files = options(set, sets.join(set.to_string()));
        let location = uploads.location();
        let recorded = location.map_or(Ok(()), |_| record_location(&files, location));
        let failed = |error: log::LogError| RestoreError::Set {
            set,
            reason: error.to_string(),
        };
        recorded.map(|()| restored).map_err(failed)
    });
    recorded.inspect_err(|_| uploads.discard(None))
}

/// Like [`restore`], but `options` chooses the disk and the log options for each set and its directory.
///
/// # Errors
/// As for [`restore`].
pub fn restore_with(
    input: impl Read,
    sets: &Path,
    founder: &Candidate,
    random: u32,
    options: &dyn Fn(SetId, PathBuf) -> GroupOptions,
) -> Result<Restored, RestoreError> {
    restore_sets(input, sets, (founder, random), options, None)
}

fn restore_sets(
    mut input: impl Read,
    sets: &Path,
    (founder, random): (&Candidate, u32),
    options: &dyn Fn(SetId, PathBuf) -> GroupOptions,
    mut uploads: Option<&mut RestoreUploads<'_>>,
) -> Result<Restored, RestoreError> {
    let options = |set: SetId| options(set, sets.join(set.to_string()));
    let erase = |set, uploads: &mut Option<&mut RestoreUploads<'_>>| {
        if let Some(uploads) = uploads {
            uploads.discard(Some(set));
        }
        let options = options(set);
        log::erase(&*options.disk, &options.dir, "")
            .map_err(|error| RestoreError::Erase(error.to_string()))
    };
    let mut start = [0; 13];
    let read = input.read_exact(&mut start);
    if read.is_err() || !start.starts_with(MAGIC) {
        return Err(RestoreError::NotABackup);
    }
    let [.., v0, v1, v2, v3, level] = start;
    let (version, level) = (u32::from_le_bytes([v0, v1, v2, v3]), ClusterLevel(level));
    if version > VERSION || level > ClusterLevel::NEWEST {
        return Err(RestoreError::NewerRelease);
    }
    let mut parts = BackupReader {
        input,
        next: None,
        failure: None,
    };
    let incomplete = |error: &dyn std::fmt::Display| RestoreError::Incomplete(error.to_string());
    parts.advance().map_err(|error| incomplete(&error))?;
    let mut founded = None;
    let mut done: Vec<(SetId, u64)> = Vec::new();
    loop {
        let next = parts.next.as_ref().map(|part| (part.kind, part.set));
        let set = match next {
            Some((BEGIN, set)) => set,
            Some((END, _)) if !done.is_empty() => break,
            Some((RESTART, _)) => {
                done.drain(..)
                    .try_for_each(|(set, _)| erase(set, &mut uploads))?;
                founded = None;
                parts.advance().map_err(|error| incomplete(&error))?;
                continue;
            }
            _ => return Err(incomplete(&"it contains an unexpected part")),
        };
        parts.advance().map_err(|error| incomplete(&error))?;
        let restored = match (set, founded) {
            (SetId::TOPOLOGY, _) => {
                let mut topology = RestoredTopology {
                    founder,
                    random,
                    state: Vec::new(),
                    node: NodeId(0),
                    cluster: 0,
                };
                let restored =
                    restore_set(&mut parts, (&options(set), None), founder, &mut topology);
                restored.inspect(|_| founded = Some((topology.node, topology.cluster)))
            }
            (_, Some((node, cluster))) => open_pages(&options(set)).and_then(|pages| {
                let machine = SetMachine::new(Box::new(MemoryPages::default()));
                let mut state = RestoredSet {
                    set,
                    node,
                    cluster,
                    machine,
                    pages: pages.clone(),
                    uploads: uploads.as_deref_mut(),
                };
                restore_set(
                    &mut parts,
                    (&options(set), Some(pages)),
                    founder,
                    &mut state,
                )
            }),
            (_, None) => Err("the topology did not come first".to_owned()),
        };
        parts.skip(set);
        if let Some(error) = parts.failure.take() {
            return Err(incomplete(&error));
        }
        match restored {
            Ok(last) => done.push((set, last)),
            // The set could not be sent completely, and follows again.
            Err(_) if is_resent(&parts, set) => erase(set, &mut uploads)?,
            Err(reason) => return Err(RestoreError::Set { set, reason }),
        }
    }
    let (node, cluster) = founded.ok_or_else(|| incomplete(&"the topology is missing"))?;
    let mut membership = single_node_cluster(founder, cluster);
    membership.node = node;
    for record in &mut membership.formation.nodes {
        record.id = node;
    }
    Ok(Restored {
        membership,
        level: ClusterLevel::NEWEST,
        sets: done,
    })
}

fn is_resent<R>(parts: &BackupReader<R>, set: SetId) -> bool {
    let next = parts.next.as_ref();
    next.is_some_and(|part| part.kind == RESTART || (part.kind == BEGIN && part.set == set))
}

fn restore_set<R: Read>(
    parts: &mut BackupReader<R>,
    (options, pages): (&GroupOptions, Option<SetPages>),
    founder: &Candidate,
    state: &mut dyn RestoredState,
) -> Result<u64, String> {
    let (set, pages) = (
        options.set,
        pages.map(|pages| Arc::new(pages) as Arc<dyn PageStore>),
    );
    let frames = || parts.frame(set);
    let last = raft::restore(options, &founder.address, pages, frames, state);
    last.map_err(|error| error.to_string())
}

fn open_pages(options: &GroupOptions) -> Result<SetPages, String> {
    let files = PageFiles::open(
        Arc::clone(&options.disk),
        options.dir.join(PageFiles::DIRECTORY),
    );
    files.map(SetPages::new).map_err(|error| error.to_string())
}

/// The topology, which becomes that of a new cluster.
struct RestoredTopology<'a> {
    founder: &'a Candidate,
    random: u32,
    state: Vec<u8>,
    node: NodeId,
    cluster: u64,
}

impl RestoredState for RestoredTopology<'_> {
    fn begin(&mut self, state: &[u8]) -> Result<(), MachineError> {
        let identity = (
            &*self.founder.name,
            &*self.founder.address,
            self.founder.token,
        );
        (self.state, self.node, self.cluster) =
            snapshot_for_new_cluster(state, self.random, identity)?;
        Ok(())
    }

    fn finish(&mut self) -> (Vec<u8>, NodeId) {
        (std::mem::take(&mut self.state), self.node)
    }
}

/// A broker set of the new cluster.
struct RestoredSet<'a, 'b> {
    set: SetId,
    node: NodeId,
    cluster: u64,
    machine: SetMachine,
    pages: SetPages,
    uploads: Option<&'a mut RestoreUploads<'b>>,
}

impl RestoredState for RestoredSet<'_, '_> {
    fn begin(&mut self, state: &[u8]) -> Result<(), MachineError> {
        let machine = SetMachine::restore(state, Box::new(MemoryPages::default()));
        self.machine = machine.map_err(|error| MachineError::new(error.to_string()))?;
        // The set must have the level of the restored topology before any entry can expire a queue by an older rule.
        self.machine.enable_level(ClusterLevel::NEWEST);
        if let Some(uploads) = &mut self.uploads {
            uploads.begin_set(&self.machine);
        }
        Ok(())
    }

    fn needs(&mut self, messages: RestoredMessages<'_>) -> Result<bool, MachineError> {
        let Some(uploads) = &mut self.uploads else {
            return Ok(true);
        };
        let is_uploaded = uploads.take((self.cluster, self.set), &mut self.machine, messages);
        Ok(!is_uploaded.map_err(|error| MachineError::new(error.to_string()))?)
    }

    fn takes_entries(&mut self, first: u64, last: u64) -> bool {
        let uploads = self.uploads.as_mut();
        uploads.is_some_and(|uploads| uploads.takes_entries(&self.machine, first, last))
    }

    fn open(&self, state: &[u8]) -> Result<(Box<dyn Liveness>, ExtractSlots), MachineError> {
        Ok((self.pages.snapshot_reader()(state)?, batch::extract))
    }

    fn finish(&mut self) -> (Vec<u8>, NodeId) {
        (self.machine.snapshot(), self.node)
    }
}
