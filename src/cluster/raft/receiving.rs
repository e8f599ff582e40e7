//! Receives a snapshot from a peer, and stages all of it on disk before passing it to openraft.
//!
//! A blocking thread unpacks the frames and stages the records and pages. The result is one handle, which openraft installs if it still
//! needs the snapshot. A transfer that is interrupted keeps its staged messages for the next one: see [`super::holdings`].
//!
//! The replica's state does not change until the last frame has arrived and been verified, although it may delete old messages to
//! [make room](super::room). Only one transfer runs at a time. Memory holds one frame, one item and the state.
//! [`leveret_log::StagedLog`] replaces the log itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use tokio::sync::mpsc;

use super::holdings::{KeptSamples, TransferStart};
use super::machine::{MachineError, PageStore};
use super::room::SnapshotRoom;
use super::shared::GroupShared;
use super::snapshot::{SnapshotHandle, decode};
use super::transfer::{SnapshotPart, SnapshotUnpacker, TransferError};
use super::types::{LogId, Snapshot, SnapshotMeta, Vote};
use super::wire;
use super::wire::NO_ROOM;
use super::{BoxFuture, BoxStream, Group};
use leveret_log::{Checkpoint, Log, LogError, StagedLog};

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

    fn add(
        &mut self,
        item: SnapshotPart,
        room: Option<&mut SnapshotRoom>,
    ) -> Result<(), ReceiveError> {
        let keeps_messages = self.records.kept_end() > 0;
        // The pages come before the messages, and tell which of the kept messages are live.
        let has_needed_pages = !(keeps_messages && matches!(item, SnapshotPart::Page(..)));
        if let Some(room) = room.filter(|room| has_needed_pages && room.is_wanted()) {
            if let Some(pages) = self.pages().filter(|_| keeps_messages) {
                pages.commit_staged()?;
            }
            room.free_space();
        }
        match item {
            SnapshotPart::Page(id, bytes) => self
                .pages()
                .ok_or(ReceiveError::NoPages)?
                .stage(id, &bytes)?,
            SnapshotPart::Record(record) => self.records.push(&record)?,
            SnapshotPart::BlockFile(bytes) => self.records.push_block_file(&bytes)?,
            _ => return Err(TransferError::UnexpectedItem.into()),
        }
        Ok(())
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
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error("{NO_ROOM}")]
    NoRoom,
    #[error(
        "this replica's messages differ from the leader's or cannot be read, so it will fetch all of them"
    )]
    OtherHistory,
    #[error("page: {0}")]
    Page(#[from] std::io::Error),
    #[error("received index pages for a state machine that has none")]
    NoPages,
    #[error("snapshot: {0}")]
    Snapshot(#[from] super::snapshot::SnapshotFileError),
    #[error("the snapshot is invalid or differs from the announced one")]
    Meta,
    #[error("{0}")]
    Other(String),
}

impl ReceiveError {
    fn other(error: impl ToString) -> Self {
        Self::Other(error.to_string())
    }
}

impl Group {
    /// Handles a peer's snapshot: see [`super::Transport::snapshot`]. The response is sent once the snapshot is durable and installed.
    pub fn handle_snapshot(&self, frames: BoxStream<Bytes>) -> BoxFuture<Bytes> {
        let group = self.clone();
        Box::pin(async move {
            match group.receive(frames).await {
                Ok(bytes) => bytes,
                Err(error) => {
                    let (shared, reason) = (group.shared(), error.to_string());
                    if shared.log.poisoned() {
                        // Staging also syncs, and a replica must stop after a failed sync.
                        shared.fail(&reason);
                    }
                    // A restart of either node, or a change of leader, causes these.
                    match matches!(
                        error,
                        ReceiveError::Transfer(TransferError::Interrupted)
                            | ReceiveError::Log(LogError::Installing)
                    ) {
                        true => {
                            tracing::info!(set = %shared.set, reason, "the leader must send its snapshot again")
                        }
                        false => {
                            tracing::warn!(set = %shared.set, reason, "failed to receive a snapshot from the leader")
                        }
                    }
                    match error {
                        ReceiveError::NoRoom => wire::put_no_room(),
                        _ => wire::put_failure(&reason),
                    }
                }
            }
        })
    }

    async fn receive(&self, frames: BoxStream<Bytes>) -> Result<Bytes, ReceiveError> {
        let (vote, meta, received) = match collect(self.shared(), frames).await? {
            Outcome::Complete(vote, meta, received) => (vote, meta, received),
            Outcome::StaleSender(vote) => return Ok(wire::put_snapshot_response(&vote)),
        };
        let committed = self
            .raft()
            .with_raft_state(|state| state.local_committed().copied());
        let committed = committed.await.map_err(ReceiveError::other)?;
        check_snapshot_meta(&vote, meta.last_log_id, committed).map_err(ReceiveError::other)?;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotHandle::received(received),
        };
        let installed = self.raft().install_full_snapshot(vote, snapshot).await;
        let response = installed.map_err(ReceiveError::other)?;
        Ok(wire::put_snapshot_response(&response.vote))
    }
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
) -> Result<Outcome, ReceiveError> {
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
                return outcome.map_err(ReceiveError::other)?;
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
) -> Result<Outcome, ReceiveError> {
    let (tx, rx) = mpsc::unbounded_channel();
    while let Ok(Some(frame)) = tokio::time::timeout(FRAME_WAIT_MAX, frames.next()).await {
        drop(tx.send(frame));
    }
    drop(tx);
    let mut rx = rx;
    receive_frames(shared, || rx.try_recv().ok())
}

fn receive_frames(
    shared: &Arc<GroupShared>,
    frame: impl FnMut() -> Option<Bytes>,
) -> Result<Outcome, ReceiveError> {
    let store = shared.machine.lock().page_store();
    match stage(&shared.log, store, Some(shared), frame, &mut |_| Ok(true)) {
        Err(ReceiveError::Log(LogError::DiskFull { .. })) => {
            // Consumers may release the staged messages, so the next transfer must begin afresh.
            shared.log.discard_staged_unless(|_| false)?;
            Err(ReceiveError::NoRoom)
        }
        outcome => outcome,
    }
}

/// Sees the state and each later item, and returns whether to stage it.
type ItemFilter<'a> = &'a mut dyn FnMut(&SnapshotPart) -> Result<bool, MachineError>;

/// Stages a snapshot next to a log that no running replica uses.
pub(super) fn stage_snapshot(
    log: &Log,
    pages: Option<Arc<dyn PageStore>>,
    frame: impl FnMut() -> Option<Bytes>,
    filter: ItemFilter<'_>,
) -> Result<(Vote, SnapshotMeta, ReceivedSnapshot), String> {
    match stage(log, pages, None, frame, filter).map_err(|error| error.to_string())? {
        Outcome::Complete(vote, meta, received) => Ok((vote, meta, *received)),
        Outcome::StaleSender(_) => Err("the sender is no longer the leader".to_owned()),
    }
}

/// The items of a stream of frames.
struct Items<F> {
    unpacker: SnapshotUnpacker,
    frame: F,
}

impl<F: FnMut() -> Option<Bytes>> Items<F> {
    /// Returns `None` after the last item of a complete stream.
    fn next(&mut self) -> Result<Option<SnapshotPart>, TransferError> {
        loop {
            let item = self.unpacker.next()?;
            if item.is_some() || self.unpacker.is_complete() {
                return Ok(item);
            }
            self.unpacker
                .take(&(self.frame)().ok_or(TransferError::Interrupted)?)?;
        }
    }
}

/// Receives and stages all frames. Stops early if the vote of the running `replica` is newer than the sender's.
fn stage(
    log: &Log,
    store: Option<Arc<dyn PageStore>>,
    replica: Option<&Arc<GroupShared>>,
    frame: impl FnMut() -> Option<Bytes>,
    filter: ItemFilter<'_>,
) -> Result<Outcome, ReceiveError> {
    let unpacker = SnapshotUnpacker::default();
    let mut items = Items { unpacker, frame };
    let Some(SnapshotPart::Head { vote, meta }) = items.next()? else {
        return Err(TransferError::UnexpectedItem.into());
    };
    let newer_vote = || {
        replica
            .and_then(|replica| *replica.vote.lock())
            .filter(|own| own.leader_id.term > vote.leader_id.term)
    };
    if let Some(vote) = newer_vote() {
        return Ok(Outcome::StaleSender(vote));
    }
    let (start, samples, state) = match items.next()? {
        Some(SnapshotPart::Start(start, samples)) => (Some(start), samples, items.next()?),
        state => (None, KeptSamples::default(), state),
    };
    let Some(SnapshotPart::State(bytes)) = state else {
        return Err(TransferError::UnexpectedItem.into());
    };
    let last = meta
        .last_log_id
        .map_or((0, 0), |id| (id.leader_id.term, id.index));
    if decode(&bytes)?.0 != meta {
        return Err(ReceiveError::Meta);
    }
    filter(&SnapshotPart::State(bytes.clone()))?;
    // A read can fail once, for example while the cleaner moves its message.
    if let Some(replica) = replica.filter(|replica| !(0..2).any(|_| samples.are_held_by(replica))) {
        replica.room.keep_nothing_before(last.1);
        return Err(ReceiveError::OtherHistory);
    }
    // Claim the log first, so that the pages of a concurrent transfer are not touched.
    let records = open_staged_log(log, start.unwrap_or_default(), last.1)?;
    let kept = (records.kept_end() > 0).then(|| bytes.clone());
    let mut room = replica.map(|replica| SnapshotRoom::new(replica, last.1, kept));
    let pages = store.map(StagedPages);
    let mut received = ReceivedSnapshot {
        bytes,
        pages,
        records,
    };
    let ended = loop {
        let item = match items.next() {
            Ok(Some(item)) => item,
            Ok(None) => return Ok(Outcome::Complete(vote, meta, Box::new(received))),
            Err(error @ TransferError::Interrupted) => break Err(error.into()),
            Err(error) => return Err(error.into()),
        };
        if filter(&item)? {
            received.add(item, room.as_mut())?;
        }
        if let Some(vote) = newer_vote() {
            break Ok(Outcome::StaleSender(vote));
        }
        if start.is_some() && received.records.bytes_since_checkpoint() >= log.segment_size() {
            received.records.save_checkpoint(last)?;
        }
    };
    if start.is_some() {
        received.records.save_checkpoint(last)?;
    }
    ended
}

/// Begins or continues the staging of a snapshot that ends with entry `last`.
fn open_staged_log(log: &Log, start: TransferStart, last: u64) -> Result<StagedLog, ReceiveError> {
    if start.next == start.kept_end {
        return Ok(log.begin_install(start.kept_end)?);
    }
    let fits = |staged: &Checkpoint| {
        (staged.kept_end, staged.next) == (start.kept_end, start.next) && staged.snapshot.1 <= last
    };
    let checkpoint = log.checkpoint().filter(fits);
    Ok(log.resume_install(checkpoint.ok_or(TransferError::Interrupted)?)?)
}
