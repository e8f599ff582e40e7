//! Sends a snapshot to a replica or a backup, and keeps its files meanwhile.
//!
//! A blocking thread reads and packs frames into a short channel, from which the transport pulls. [`shipment`] selects the content.
//!
//! While a [`SnapshotPin`] exists, no page is deleted, and the files with the snapshot's entries stay as they are. Memory holds a copy of
//! the state, [`FRAMES_AHEAD`] frames, and one block file or one read of the log.
//!
//! The wire format is in [`super::transfer`], and the receiver in [`super::receiving`].

mod shipment;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use self::shipment::{ShipError, Shipment};
use super::holdings::Holdings;
use super::shared::GroupShared;
use super::snapshot::DurableSnapshot;
use super::types::Vote;
use super::{BoxStream, Group, PeerFrame};
use crate::{MachineError, TransportCause, TransportError};
use leveret_base::NodeId;

/// Frames that wait for the transport.
const FRAMES_AHEAD: usize = 2;

/// A simulation has one thread, so it produces all frames before the transport takes the first.
const SIMULATED_FRAMES_AHEAD: usize = 1 << 16;

/// The result of [`Machine::backup`](super::Machine::backup).
pub(super) type BackupState = (Vec<u8>, super::BackupAppendix);

/// The receiver of a snapshot.
pub(super) enum SnapshotRecipient {
    /// A replica, with what it has already, if it could tell.
    Replica(Option<Holdings>),
    /// A backup. The snapshot has no file: this is its state, and the caller has held a [`SnapshotPin`] since before it took that.
    Backup(BackupState),
}

/// The progress of a snapshot that a leader is sending to a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransferProgress {
    /// The bytes that this leader has sent.
    pub sent_bytes: u64,
    /// The share of the missing messages that have been sent, also by earlier leaders.
    pub percent: u8,
    /// An estimate of the remaining time, once there is one.
    pub remaining: Option<Duration>,
}

impl Group {
    /// Returns the members to which this replica is sending a snapshot.
    #[must_use]
    pub fn snapshot_transfers(&self) -> BTreeMap<NodeId, TransferProgress> {
        let mut transfers = self.shared().transfers.lock();
        transfers.retain(|_, transfer| transfer.strong_count() > 0);
        let reported = transfers
            .iter()
            .filter_map(|(node, transfer)| Some((*node, (*transfer.upgrade()?.reported.lock())?)));
        reported.collect()
    }
}

/// A snapshot that is being sent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct PinnedSnapshot {
    /// Its last entry.
    pub last: u64,
    /// Whether its receiver is a replica, which needs the later entries too.
    pub is_for_replica: bool,
}

/// Prevents the deletion of pages, and changes to the files with a snapshot's entries.
pub(super) struct SnapshotPin(Arc<GroupShared>, PinnedSnapshot);

impl SnapshotPin {
    /// Pins the files up to entry `last`. Blocks until any running deletion or compaction has finished.
    pub(super) fn new(shared: &Arc<GroupShared>, last: u64) -> Self {
        Self::of(
            shared,
            PinnedSnapshot {
                last,
                is_for_replica: false,
            },
        )
    }

    fn of(shared: &Arc<GroupShared>, snapshot: PinnedSnapshot) -> Self {
        shared.pins.lock().push(snapshot);
        Self(Arc::clone(shared), snapshot)
    }
}

impl Drop for SnapshotPin {
    fn drop(&mut self) {
        let mut pins = self.0.pins.lock();
        if let Some(at) = pins.iter().position(|pinned| *pinned == self.1) {
            pins.swap_remove(at);
        }
    }
}

/// The progress of sending a snapshot.
#[derive(Default)]
pub(super) struct ShippingProgress {
    taken: AtomicU64,
    reported: Mutex<Option<TransferProgress>>,
    failure: Mutex<Option<TransportError>>,
    /// Held until the response arrives, so that the entries after the snapshot are still available to the receiver.
    pin: Mutex<Option<SnapshotPin>>,
}

impl ShippingProgress {
    pub(super) fn pinned(pin: Option<SnapshotPin>) -> Self {
        Self {
            pin: Mutex::new(pin),
            ..Self::default()
        }
    }

    /// Frames the transport took so far.
    pub(super) fn taken(&self) -> u64 {
        self.taken.load(Ordering::Relaxed)
    }

    /// Releases the files of the snapshot.
    pub(super) fn unpin(&self) {
        self.pin.lock().take();
    }

    /// Returns the error with which the sender ended the stream, if any.
    pub(super) fn failure(&self) -> Option<TransportError> {
        self.failure.lock().clone()
    }
}

/// Returns the frames of `durable`. If a read fails, they end early and `progress` has the error. Nothing is read or pinned until the first
/// frame is polled, which never happens for most unreachable peers.
pub(super) fn frames(
    shared: &Arc<GroupShared>,
    durable: DurableSnapshot,
    recipient: SnapshotRecipient,
    vote: Vote,
    progress: &Arc<ShippingProgress>,
) -> BoxStream<PeerFrame> {
    let (shared, progress) = (Arc::clone(shared), Arc::clone(progress));
    let start = move || {
        let (tx, rx) = mpsc::channel(match leveret_base::is_simulated() {
            true => SIMULATED_FRAMES_AHEAD,
            false => FRAMES_AHEAD,
        });
        let producer_progress = Arc::clone(&progress);
        let produce = move || produce(&shared, &durable, recipient, vote, tx, &producer_progress);
        if leveret_base::is_simulated() {
            produce();
        } else {
            tokio::task::spawn_blocking(produce);
        }
        (rx, progress)
    };
    Box::pin(stream::unfold(
        FrameSource::Waiting(start),
        |source| async {
            let (mut rx, progress) = match source {
                FrameSource::Waiting(start) => start(),
                FrameSource::Running(rx, progress) => (rx, progress),
            };
            let frame = rx.recv().await?;
            progress.taken.fetch_add(1, Ordering::Relaxed);
            Some((frame, FrameSource::Running(rx, progress)))
        },
    ))
}

/// The state of a lazily started frame stream.
enum FrameSource<F> {
    Waiting(F),
    Running(mpsc::Receiver<PeerFrame>, Arc<ShippingProgress>),
}

fn produce(
    shared: &Arc<GroupShared>,
    durable: &DurableSnapshot,
    recipient: SnapshotRecipient,
    vote: Vote,
    out: mpsc::Sender<PeerFrame>,
    progress: &ShippingProgress,
) {
    let last = durable.meta.last_log_id.map_or(0, |id| id.index);
    let is_for_replica = matches!(recipient, SnapshotRecipient::Replica(_));
    *progress.pin.lock() = Some(SnapshotPin::of(
        shared,
        PinnedSnapshot {
            last,
            is_for_replica,
        },
    ));
    // The frames must not end before a failure has been recorded.
    let _keeps_open = out.clone();
    match Shipment::new(shared, durable, out, progress).run(vote, recipient) {
        Ok(()) | Err(ShipError::ReceiverClosed) => {}
        Err(error) => {
            let cause = match error {
                ShipError::Machine(MachineError {
                    lacks_bucket: true, ..
                }) => TransportCause::BucketUnreadable,
                _ => TransportCause::Other,
            };
            *progress.failure.lock() = Some(TransportError::new(cause, error));
        }
    }
}
