//! A set as frames that can be kept, and a set of one member made of them.
//!
//! Need: an operator wants a copy of all there is, of a cluster that goes on working, and another cluster from that copy.
//! Shape: a backup is what a new member would be sent ([`super::transfer`]): a fresh snapshot, its pages, and the entries it
//! leans on. [`restore`] stages them beside an empty log as that member would, and installs them with other members.
//! Invariants: what was committed when the backup was asked for is in it; a folder becomes a replica whole or not at all.
//! Not here: where the frames are kept.

use std::sync::Arc;
use std::sync::mpsc::channel;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use openraft::async_runtime::watch::WatchReceiver;

use super::codec;
use super::receiving::stage;
use super::rescue::alone;
use super::shipping::{ShippingProgress, frames};
use super::snapshot::{DurableSnapshot, decode, encode};
use super::store::encode_vote;
use super::types::{SnapshotMeta, StoredMembers, Vote};
use super::{BoxStream, Group, GroupOptions, MachineError, PageStore, PeerFrame, RaftError};
use crate::base::NodeId;
use crate::log::Log;

impl Group {
    /// All that is committed by now. The frames end early, with the reason, if something cannot be read.
    ///
    /// # Errors
    /// [`RaftError::NotLeader`]: another replica may know of more; [`RaftError::Stopped`]; no snapshot can be taken.
    pub async fn backup(&self) -> Result<BoxStream<Result<PeerFrame, String>>, RaftError> {
        if !self.is_leader() {
            let leader = self.leader();
            return Err(RaftError::NotLeader { leader });
        }
        let gone = |error: String| RaftError::Stopped(error);
        let committed = self
            .raft()
            .with_raft_state(|state| state.local_committed().copied());
        let committed = committed.await.map_err(|error| gone(error.to_string()))?;
        let mut seen = self.raft().metrics();
        while seen.borrow_watched().last_applied < committed {
            let changed = seen.changed().await;
            changed.map_err(|_| gone("before all was applied".to_owned()))?;
        }
        self.snapshot_now().await?;
        let shared = self.shared();
        let (held, vote) = (shared.snapshot.lock().clone(), *shared.vote.lock());
        let (Some(held), Some(vote)) = (held, vote) else {
            return Err(RaftError::Snapshot("nothing was ever applied".into()));
        };
        let progress = Arc::<ShippingProgress>::default();
        let frames = frames(shared, held, vote, &progress);
        let failure = stream::once(async move { progress.failure() });
        let failure = failure.filter_map(|failure| std::future::ready(failure.map(Err)));
        Ok(Box::pin(frames.map(Ok).chain(failure)))
    }
}

/// Makes the empty folder of `options` the only replica of a set, out of a backup's frames; the last entry it holds.
/// `found` is given the machine's state, and says what it is to be and which node, at `address`, is the member. Blocks.
///
/// # Errors
/// [`RaftError`]: the frames are no whole backup, or cannot be written.
pub fn restore(
    options: &GroupOptions,
    address: &str,
    pages: Option<Arc<dyn PageStore>>,
    frame: impl FnMut() -> Option<Bytes>,
    found: impl FnOnce(&[u8]) -> Result<(Vec<u8>, NodeId), MachineError>,
) -> Result<u64, RaftError> {
    let failed = |error: &dyn std::fmt::Display| RaftError::Log(error.to_string());
    let (disk, dir) = (Arc::clone(&options.disk), options.dir.clone());
    let opened = Log::open(disk, dir, options.log.clone());
    let (log, _) = opened.map_err(|error| failed(&error))?;
    let (vote, meta, arrived) = stage(&log, pages, frame).map_err(RaftError::Snapshot)?;
    let last = meta.last_log_id;
    let last = last.ok_or_else(|| RaftError::Snapshot("a backup of nothing".into()))?;
    let read = decode(&arrived.bytes).map_err(|error| RaftError::Snapshot(error.to_string()));
    let (_, state) = read?;
    let (state, node) = found(&state)?;
    let held = DurableSnapshot::new(SnapshotMeta {
        last_log_id: Some(last),
        last_membership: StoredMembers::new(Some(last), alone(node, address)?),
    });
    if let Some(pages) = arrived.pages() {
        pages.adopt().map_err(|error| failed(&error))?;
    }
    let snapshot = encode(&held.meta, &state);
    let mark = codec::id_meta(&last);
    let installed = log.install(arrived.records, last.index, mark, held.name(), &snapshot);
    installed.map_err(|error| failed(&error))?;
    let (done, saved) = channel();
    let vote = Vote::new_committed(vote.leader_id.term + 1, node.0);
    log.save_hard_state(
        encode_vote(&vote),
        Box::new(move |result| drop(done.send(result))),
    );
    for saved in saved {
        saved.map_err(|error| failed(&error))?;
    }
    log.close().map_err(|error| failed(&error))?;
    Ok(last.index)
}
