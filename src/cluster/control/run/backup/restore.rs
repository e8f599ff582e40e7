//! Turns a backup into the data directory of a single-node cluster, which other nodes may then join.
//!
//! The backup may be restored on other machines, under other names, and while the original cluster still runs. The new node therefore
//! gets an id that no node has had, and the new cluster gets an id of its own.
//!
//! A directory that is in use is not changed. A node refuses to start from an unfinished restore, because the caller
//! writes the node's identity last.
//!
//! The backup format is in [`crate::run::backup`].

use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::run::backup::{BEGIN, END, FRAME, HEAD_BYTES, MAGIC, RESTART, VERSION};
use crate::run::membership::formation::{Candidate, Membership, single_node_cluster};
use leveret_base::{ClusterLevel, NodeId, SetId};
use leveret_log::{self as log, OsDisk, PageFiles};
use leveret_queue::set::{MemoryPages, SetMachine};
use leveret_raft::{self as raft, GroupOptions, MachineError, PageStore};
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
    let options = |set, dir| GroupOptions::new(set, NodeId(0), dir, Arc::new(OsDisk));
    restore_with(input, sets, founder, random, &options)
}

/// Like [`restore`], but `options` chooses the disk and the log options for each set and its directory.
///
/// # Errors
/// As for [`restore`].
pub fn restore_with(
    mut input: impl Read,
    sets: &Path,
    founder: &Candidate,
    random: u32,
    options: &dyn Fn(SetId, PathBuf) -> GroupOptions,
) -> Result<Restored, RestoreError> {
    let options = |set: SetId| options(set, sets.join(set.to_string()));
    let erase = |set| {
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
                done.drain(..).try_for_each(|(set, _)| erase(set))?;
                founded = None;
                parts.advance().map_err(|error| incomplete(&error))?;
                continue;
            }
            _ => return Err(incomplete(&"it contains an unexpected part")),
        };
        parts.advance().map_err(|error| incomplete(&error))?;
        let restored = restore_set(&mut parts, &options(set), founder, random, &mut founded);
        parts.skip(set);
        if let Some(error) = parts.failure.take() {
            return Err(incomplete(&error));
        }
        match restored {
            Ok(last) => done.push((set, last)),
            // The set could not be sent completely, and follows again.
            Err(_) if is_resent(&parts, set) => erase(set)?,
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
    options: &GroupOptions,
    founder: &Candidate,
    random: u32,
    founded: &mut Option<(NodeId, u64)>,
) -> Result<u64, String> {
    let (set, disk, dir) = (options.set, &options.disk, &options.dir);
    let topology = set == SetId::TOPOLOGY;
    let pages = match topology {
        true => None,
        false => {
            let files = PageFiles::open(Arc::clone(disk), dir.join(PageFiles::DIRECTORY));
            let files = files.map_err(|error| error.to_string())?;
            Some(Arc::new(SetPages::new(files)) as Arc<dyn PageStore>)
        }
    };
    let convert_state = |state: &[u8]| match (topology, *founded) {
        (true, _) => {
            let identity = (&*founder.name, &*founder.address, founder.token);
            let (state, node, cluster) = snapshot_for_new_cluster(state, random, identity)?;
            *founded = Some((node, cluster));
            Ok((state, node))
        }
        (false, Some((node, _))) => Ok((at_newest_level(state)?, node)),
        (false, None) => Err(MachineError::new("the topology did not come first")),
    };
    let frames = || parts.frame(set);
    let last = raft::restore(options, &founder.address, pages, frames, convert_state);
    last.map_err(|error| error.to_string())
}

/// Raises a broker set's snapshot to the feature level of the restored topology, before any entry can expire a queue by an older rule.
fn at_newest_level(state: &[u8]) -> Result<Vec<u8>, MachineError> {
    let machine = SetMachine::restore(state, Box::new(MemoryPages::default()));
    let mut machine = machine.map_err(|error| MachineError::new(error.to_string()))?;
    machine.enable_level(ClusterLevel::NEWEST);
    Ok(machine.snapshot())
}
