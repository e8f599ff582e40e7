//! Receives a snapshot from a peer, and stages all of it on disk before passing it to openraft.
//!
//! A blocking thread unpacks the frames and stages the records and pages. The result is one handle, which openraft installs if it still
//! needs the snapshot. Dropping the handle at any point removes the staged files.
//!
//! The replica's state does not change until the last frame has arrived and been verified, although it may delete old messages to
//! [make room](super::room). Only one transfer runs at a time. Memory holds one frame, one item and the state.
//! [`leveret_log::StagedLog`] replaces the log itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use tokio::sync::mpsc;

use super::machine::PageStore;
use super::room::NO_ROOM;
use super::shared::GroupShared;
use super::snapshot::{SnapshotHandle, decode};
use super::transfer::{SnapshotPart, SnapshotUnpacker, TransferError};
use super::types::{LogId, Snapshot, SnapshotMeta, Vote};
use super::wire;
use super::{BoxFuture, BoxStream, Group};
use leveret_log::{Log, LogError, StagedLog};

/// Longest wait for the next frame.
const FRAME_WAIT_MAX: Duration = Duration::from_secs(15);

/// Staged pages, which are discarded on drop unless they were committed.
struct StagedPages(Arc<dyn PageStore>);

impl Drop for StagedPages {
    fn drop(&mut self) {
        // This does nothing if the pages were committed.
        self.0.discard_staged();
    }
}

/// A complete, staged snapshot. The field order matters: the pages are dropped before `records` allows another transfer.
pub(super) struct ReceivedSnapshot {
    /// The bytes of the snapshot's file.
    pub(super) bytes: Bytes,
    pages: Option<StagedPages>,
    pub(super) records: StagedLog,
}

impl ReceivedSnapshot {
    /// Returns the store that holds the staged pages.
    pub(super) fn pages(&self) -> Option<&Arc<dyn PageStore>> {
        self.pages.as_ref().map(|staged| &staged.0)
    }
}

/// The outcome of a snapshot transfer.
enum Outcome {
    Complete(Vote, SnapshotMeta, Box<ReceivedSnapshot>),
    /// The sender is no longer the leader.
    StaleSender(Vote),
}

/// The reason that a snapshot could not be received.
#[derive(Debug, thiserror::Error)]
enum ReceiveError {
    #[error(transparent)]
    Transfer(#[from] TransferError),
    #[error(transparent)]
    Log(#[from] LogError),
    #[error("{NO_ROOM}")]
    NoRoom,
    #[error("page: {0}")]
    Page(#[from] std::io::Error),
    #[error("received index pages for a state machine that has none")]
    NoPages,
    #[error("snapshot: {0}")]
    Snapshot(#[from] super::snapshot::SnapshotFileError),
    #[error("the snapshot is invalid or differs from the announced one")]
    Meta,
}

impl Group {
    /// Handles a peer's snapshot: see [`super::Transport::snapshot`]. An interrupted stream changes nothing and leaves no files. The
    /// response is sent once the snapshot is durable and installed.
    #[must_use]
    pub fn handle_snapshot(&self, frames: BoxStream<Bytes>) -> BoxFuture<Bytes> {
        let group = self.clone();
        Box::pin(async move {
            match group.receive(frames).await {
                Ok(bytes) => bytes,
                Err(reason) => {
                    let shared = group.shared();
                    if shared.log.poisoned() {
                        // Staging also syncs, and a replica must stop after a failed sync.
                        shared.fail(&reason);
                    }
                    tracing::warn!(set = %shared.set, reason, "failed to receive a snapshot from the leader");
                    wire::put_failure(&reason)
                }
            }
        })
    }

    async fn receive(&self, frames: BoxStream<Bytes>) -> Result<Bytes, String> {
        let (vote, meta, received) = match collect(self.shared(), frames).await? {
            Outcome::Complete(vote, meta, received) => (vote, meta, received),
            Outcome::StaleSender(vote) => return Ok(wire::put_snapshot_response(&vote)),
        };
        let committed = self
            .raft()
            .with_raft_state(|state| state.local_committed().copied());
        let committed = committed.await.map_err(error_text)?;
        check_snapshot_meta(&vote, meta.last_log_id, committed).map_err(error_text)?;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotHandle::received(received),
        };
        let installed = self.raft().install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(error_text)?;
        Ok(wire::put_snapshot_response(&response.vote))
    }
}

fn error_text(error: impl ToString) -> String {
    error.to_string()
}

/// Checks the conditions that openraft assumes of a snapshot's vote and last log ID.
fn check_snapshot_meta(
    vote: &Vote,
    last: Option<LogId>,
    committed: Option<LogId>,
) -> Result<(), ReceiveError> {
    let last = last.ok_or(ReceiveError::Meta)?;
    let from_leader = last.leader_id.term <= vote.leader_id.term && vote.committed;
    let after =
        committed.is_none_or(|committed| (last > committed) == (last.index > committed.index));
    match from_leader && after {
        true => Ok(()),
        false => Err(ReceiveError::Meta),
    }
}

/// Forwards frames to the receiving thread until it has an outcome.
async fn collect(
    shared: &Arc<GroupShared>,
    mut frames: BoxStream<Bytes>,
) -> Result<Outcome, String> {
    if leveret_base::is_simulated() {
        return collect_buffered(shared, frames).await;
    }
    let (tx, mut rx) = mpsc::channel(1);
    let worker_shared = Arc::clone(shared);
    let mut receiver =
        tokio::task::spawn_blocking(move || receive_frames(&worker_shared, || rx.blocking_recv()));
    let mut tx = Some(tx);
    loop {
        tokio::select! {
            outcome = &mut receiver => {
                return outcome.map_err(error_text)?.map_err(error_text);
            }
            frame = tokio::time::timeout(FRAME_WAIT_MAX, frames.next()), if tx.is_some() => {
                let sent = match (frame, &tx) {
                    (Ok(Some(frame)), Some(tx)) => tx.send(frame).await.is_ok(),
                    _ => false,
                };
                if !sent {
                    // Close the channel, so that the thread decides the outcome.
                    tx = None;
                }
            }
        }
    }
}

/// Like [`collect`], but without a thread: buffers all frames first.
async fn collect_buffered(
    shared: &Arc<GroupShared>,
    mut frames: BoxStream<Bytes>,
) -> Result<Outcome, String> {
    let (tx, rx) = mpsc::unbounded_channel();
    while let Ok(Some(frame)) = tokio::time::timeout(FRAME_WAIT_MAX, frames.next()).await {
        drop(tx.send(frame));
    }
    drop(tx);
    let mut rx = rx;
    receive_frames(shared, || rx.try_recv().ok()).map_err(error_text)
}

fn receive_frames(
    shared: &GroupShared,
    frame: impl FnMut() -> Option<Bytes>,
) -> Result<Outcome, ReceiveError> {
    let store = || shared.machine.lock().page_store();
    match SnapshotReceiver::run(&shared.log, store, Some(shared), frame) {
        Err(ReceiveError::Log(LogError::DiskFull { .. })) => Err(ReceiveError::NoRoom),
        outcome => outcome,
    }
}

/// Stages a snapshot next to a log that no running replica uses.
pub(super) fn stage_snapshot(
    log: &Log,
    pages: Option<Arc<dyn PageStore>>,
    frame: impl FnMut() -> Option<Bytes>,
) -> Result<(Vote, SnapshotMeta, ReceivedSnapshot), String> {
    match SnapshotReceiver::run(log, || pages, None, frame).map_err(error_text)? {
        Outcome::Complete(vote, meta, received) => Ok((vote, meta, *received)),
        Outcome::StaleSender(_) => Err("the sender is no longer the leader".to_owned()),
    }
}

struct SnapshotReceiver {
    head: Option<(Vote, SnapshotMeta)>,
    state: Option<Bytes>,
    pages: Option<StagedPages>,
    records: StagedLog,
}

impl SnapshotReceiver {
    /// Receives and stages all frames. Stops early if the vote of the running `replica` is newer than the sender's.
    fn run(
        log: &Log,
        store: impl FnOnce() -> Option<Arc<dyn PageStore>>,
        replica: Option<&GroupShared>,
        mut frame: impl FnMut() -> Option<Bytes>,
    ) -> Result<Outcome, ReceiveError> {
        // Claim the log first, so that the pages of a concurrent transfer are not touched.
        let records = log.begin_install()?;
        let mut receiver = SnapshotReceiver {
            head: None,
            state: None,
            pages: store().map(StagedPages),
            records,
        };
        let mut unpacker = SnapshotUnpacker::default();
        while !unpacker.is_complete() {
            let frame = frame().ok_or(TransferError::Interrupted)?;
            unpacker.take(&frame)?;
            while let Some(item) = unpacker.next()? {
                receiver.add_part(item)?;
                if let Some(vote) =
                    replica.and_then(|replica| receiver.newer_vote(*replica.vote.lock()))
                {
                    return Ok(Outcome::StaleSender(vote));
                }
                if let Some((replica, (_, meta))) = replica.zip(receiver.head.as_ref()) {
                    replica.make_room_for_snapshot(meta.last_log_id.map_or(0, |id| id.index));
                }
            }
        }
        receiver.finish()
    }

    fn add_part(&mut self, item: SnapshotPart) -> Result<(), ReceiveError> {
        match item {
            SnapshotPart::Head { vote, meta } if self.head.is_none() => {
                self.head = Some((vote, meta))
            }
            SnapshotPart::State(bytes) if self.head.is_some() && self.state.is_none() => {
                self.state = Some(bytes);
            }
            SnapshotPart::Page(id, bytes) if self.state.is_some() => {
                let pages = self.pages.as_ref().ok_or(ReceiveError::NoPages)?;
                pages.0.stage(id, &bytes)?;
            }
            SnapshotPart::Record(record) if self.state.is_some() => self.records.push(&record)?,
            SnapshotPart::BlockFile(bytes) if self.state.is_some() => {
                self.records.push_block_file(&bytes)?
            }
            _ => return Err(TransferError::UnexpectedItem.into()),
        }
        Ok(())
    }

    /// Returns this replica's vote if it is newer than the sender's.
    fn newer_vote(&self, own_vote: Option<Vote>) -> Option<Vote> {
        let (vote, _) = self.head.as_ref()?;
        let own_vote = own_vote?;
        (own_vote.leader_id.term > vote.leader_id.term).then_some(own_vote)
    }

    fn finish(self) -> Result<Outcome, ReceiveError> {
        let ((vote, meta), bytes) = self
            .head
            .zip(self.state)
            .ok_or(TransferError::UnexpectedItem)?;
        let (found, _) = decode(&bytes)?;
        if found != meta {
            return Err(ReceiveError::Meta);
        }
        let received = ReceivedSnapshot {
            bytes,
            pages: self.pages,
            records: self.records,
        };
        Ok(Outcome::Complete(vote, meta, Box::new(received)))
    }
}
