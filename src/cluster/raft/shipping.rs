//! Sends a snapshot: the state, its pages, and the block files and log entries that it still needs.
//!
//! A blocking thread reads and packs frames into a short channel, from which the transport pulls. Files without live entries are skipped.
//! Of the few segments that are not purged yet, only the live entries are sent. The other files are sent in full: the cleaner keeps them
//! dense, and a query for each would cost a walk through the whole state.
//!
//! While a [`SnapshotPin`] exists, no page is deleted, and the files with the snapshot's entries stay as they are. Memory holds a copy of
//! the state, [`FRAMES_AHEAD`] frames, and one block file or one read of the log.
//!
//! The wire format is in [`super::transfer`], and the receiver in [`super::receiving`].

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::block_job::{BlockJob, CleanerError, SuppliedEntries};
use super::liveness::{LiveSlots, OpenSnapshot, uncovered_ranges};
use super::shared::GroupShared;
use super::snapshot::DurableSnapshot;
use super::transfer::{PART_BYTES, SnapshotPacker, SnapshotPart};
use super::types::Vote;
use super::{BoxStream, PeerFrame};
use leveret_log::{BlockFileInfo, LogError, Record};

/// Frames that wait for the transport.
const FRAMES_AHEAD: usize = 2;

/// A simulation has one thread, so it produces all frames before the transport takes the first.
const SIMULATED_FRAMES_AHEAD: usize = 1 << 16;

/// The rate at which a replica is copied to a peer, so that the copy leaves disk and network to the clients. Backups have no limit.
const PEER_BYTES_PER_SECOND: u64 = 100 << 20;

/// The result of [`Machine::backup`](super::Machine::backup).
pub(super) type BackupState = (Vec<u8>, super::BackupAppendix);

/// Spaces out the frames of one snapshot.
struct Pacer {
    next: Instant,
}

impl Pacer {
    /// Returns the time to wait before `bytes` are sent at `now`. Time during which nothing was sent does not allow a later burst.
    fn delay(&mut self, bytes: usize, now: Instant) -> Duration {
        let start = self.next.max(now);
        self.next = start + Duration::from_micros(bytes as u64 * 1_000_000 / PEER_BYTES_PER_SECOND);
        start - now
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
    failure: Mutex<Option<String>>,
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
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }
}

/// Returns the frames of `durable`. If a read fails, they end early and `progress` has the error. Nothing is read or pinned until the first
/// frame is polled, which never happens for most unreachable peers.
pub(super) fn frames(
    shared: &Arc<GroupShared>,
    durable: DurableSnapshot,
    vote: Vote,
    progress: &Arc<ShippingProgress>,
) -> BoxStream<PeerFrame> {
    frames_with_state(shared, durable, None, vote, progress)
}

/// Like [`frames`]. With `state`, the snapshot has no file: these are its bytes, and the caller has held a [`SnapshotPin`] since before
/// it took them.
pub(super) fn frames_with_state(
    shared: &Arc<GroupShared>,
    durable: DurableSnapshot,
    state: Option<BackupState>,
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
        let produce = move || produce(&shared, &durable, state, vote, tx, &producer_progress);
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
    state: Option<BackupState>,
    vote: Vote,
    out: mpsc::Sender<PeerFrame>,
    progress: &ShippingProgress,
) {
    let last = durable.meta.last_log_id.map_or(0, |id| id.index);
    let is_for_replica = state.is_none();
    *progress.pin.lock() = Some(SnapshotPin::of(
        shared,
        PinnedSnapshot {
            last,
            is_for_replica,
        },
    ));
    // The frames must not end before a failure has been recorded.
    let _keeps_open = out.clone();
    let shipment = Shipment {
        shared,
        durable,
        packer: SnapshotPacker::default(),
        out,
        pacer: (state.is_none() && !leveret_base::is_simulated()).then(|| Pacer {
            next: Instant::now(),
        }),
    };
    match shipment.run(vote, state, progress) {
        Ok(()) | Err(ShipError::ReceiverClosed) => {}
        Err(error) => *progress.failure.lock() = Some(error.to_string()),
    }
}

/// The reason that a snapshot cannot be sent.
#[derive(Debug, thiserror::Error)]
enum ShipError {
    /// The transport dropped the stream of frames.
    #[error("the receiver closed the transfer")]
    ReceiverClosed,
    /// Another snapshot took its place before its files were pinned.
    #[error("a newer snapshot has replaced this one")]
    Superseded,
    /// A record or the snapshot's file cannot be read.
    #[error(transparent)]
    Log(#[from] LogError),
    /// A block file is corrupt, and its live messages cannot be read either.
    #[error(transparent)]
    Blocks(#[from] CleanerError),
    /// The live messages cannot be determined.
    #[error(transparent)]
    Machine(#[from] super::MachineError),
    /// A backup would lack live messages.
    #[error("the file with the messages of log entries {0} to {1} is missing")]
    MissingFile(u64, u64),
    /// A page cannot be read.
    #[error("page: {0}")]
    Page(#[from] io::Error),
}

struct Shipment<'a> {
    shared: &'a Arc<GroupShared>,
    durable: &'a DurableSnapshot,
    packer: SnapshotPacker,
    out: mpsc::Sender<PeerFrame>,
    pacer: Option<Pacer>,
}

impl Shipment<'_> {
    fn run(
        mut self,
        vote: Vote,
        state: Option<BackupState>,
        progress: &ShippingProgress,
    ) -> Result<(), ShipError> {
        let current = self
            .shared
            .snapshot
            .lock()
            .as_ref()
            .map(DurableSnapshot::name);
        if state.is_none() && current != Some(self.durable.name()) {
            return Err(ShipError::Superseded);
        }
        let (log, is_backup) = (&self.shared.log, state.is_some());
        // The quorum that committed the applied entries need not include this disk, so sync it first.
        log.sync_barrier()?;
        let mut meta = self.durable.meta.clone();
        let (state, appendix) = state.unzip();
        if let (Some(id), Some(appendix)) = (&mut meta.last_log_id, &appendix) {
            id.index += appendix.len() as u64;
        }
        let term = meta.last_log_id.map_or(0, |id| id.leader_id.term);
        let state = state.map_or_else(
            || log.read_snapshot(self.durable.name()),
            |state| Ok(super::snapshot::encode(&meta, &state)),
        )?;
        self.put(&SnapshotPart::Head { vote, meta })?;
        self.put(&SnapshotPart::State(state.clone()))?;
        let store = self.shared.machine.lock().page_store();
        if let Some(store) = store {
            for id in self.durable.pages.iter() {
                let page = store.read(*id)?;
                self.put(&SnapshotPart::Page(*id, page))?;
            }
        }
        // If the snapshot cannot be queried, a replica gets every entry.
        let snapshot = OpenSnapshot::of_file(self.shared, &state);
        drop(state);
        // A replica fetches what is missing from the other members, but a backup cannot.
        let mut snapshot = match is_backup {
            true => Some(self.check_files(snapshot?)?),
            false => snapshot.ok(),
        };
        let last = self.durable.meta.last_log_id.map_or(0, |id| id.index);
        for file in log
            .block_files()
            .into_iter()
            .filter(|file| file.first <= last)
        {
            self.send_block_file(file, snapshot.as_mut())?;
        }
        self.send_log(snapshot.as_mut())?;
        if let Some(appendix) = appendix {
            // The appendix may be far larger than the disk, which would fill up meanwhile.
            progress.unpin();
            for (payload, index) in appendix.zip(last + 1..) {
                self.put(&SnapshotPart::Record(Record {
                    index,
                    meta: super::codec::payload_meta(term),
                    payload: payload?,
                }))?;
            }
        }
        for frame in std::mem::take(&mut self.packer).end() {
            send(&self.out, frame)?;
        }
        Ok(())
    }

    fn put(&mut self, item: &SnapshotPart) -> Result<(), ShipError> {
        self.packer.put(item, &mut |frame: PeerFrame| {
            if let Some(pacer) = &mut self.pacer {
                std::thread::sleep(pacer.delay(frame.iter().map(Bytes::len).sum(), Instant::now()));
            }
            send(&self.out, frame)
        })
    }

    /// Returns the snapshot, unless one of its live messages is in no file.
    fn check_files(&self, mut snapshot: OpenSnapshot) -> Result<OpenSnapshot, ShipError> {
        let end = self.durable.meta.last_log_id.map_or(0, |id| id.index);
        for (first, last) in uncovered_ranges(&self.shared.log, end) {
            let mut has_live = false;
            snapshot.visit(first, last, |runs| {
                has_live = !runs.is_empty();
                !has_live
            })?;
            if has_live {
                return Err(ShipError::MissingFile(first, last));
            }
        }
        Ok(snapshot)
    }

    /// Sends a block file that may have live messages. In place of a corrupt one, it sends a new file with these messages.
    fn send_block_file(
        &mut self,
        file: BlockFileInfo,
        snapshot: Option<&mut OpenSnapshot>,
    ) -> Result<(), ShipError> {
        let BlockFileInfo { first, last, .. } = file;
        if snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.live_count(first, last) == 0)
        {
            return Ok(());
        }
        let bytes = match (self.shared.log.read_block_file(first), snapshot) {
            (Err(LogError::Damaged { .. }), Some(snapshot)) => {
                self.shared.note_damage(first);
                let built = BlockJob::new(&**self.shared, &SuppliedEntries::new()).build(
                    snapshot,
                    (first, last),
                    u64::MAX,
                )?;
                built.map(|built| built.bytes.into())
            }
            (read, _) => Some(read?),
        };
        bytes.map_or(Ok(()), |bytes| self.put(&SnapshotPart::BlockFile(bytes)))
    }

    /// Sends the entries up to the snapshot's last one.
    fn send_log(&mut self, mut snapshot: Option<&mut OpenSnapshot>) -> Result<(), ShipError> {
        let end = self.durable.meta.last_log_id.map_or(0, |id| id.index + 1);
        let purged = self.shared.log.purged().map(|(purged, _)| purged);
        let mut from = 0;
        for segment in self.shared.log.segments() {
            let (first, last) = (segment.first, segment.last);
            if !segment.sealed || last >= end {
                break;
            }
            let live = snapshot.as_deref_mut().and_then(|snapshot| {
                match snapshot.live_count(first, last) {
                    0 => Some(LiveSlots::new()),
                    _ if Some(last) <= purged => None,
                    _ => snapshot.live_slots(first, last).ok(),
                }
            });
            self.send_records(from..first, snapshot.as_deref_mut(), None)?;
            if live.as_ref().is_none_or(|live| !live.is_empty()) {
                self.send_records(first..last + 1, snapshot.as_deref_mut(), live.as_ref())?;
            }
            from = last + 1;
        }
        self.send_records(from..end, snapshot, None)
    }

    /// Sends the entries in `range`, or only their `live` parts.
    fn send_records(
        &mut self,
        range: Range<u64>,
        mut snapshot: Option<&mut OpenSnapshot>,
        live: Option<&LiveSlots>,
    ) -> Result<(), ShipError> {
        let (shared, extract) = (self.shared, self.shared.machine.lock().slot_extractor());
        // The corruption of an entry is harmless if it is not needed, or has moved to a block file.
        let mut is_dead = |index: u64| {
            let slots = snapshot
                .as_deref_mut()
                .map(|snapshot| snapshot.live_slots(index, index));
            shared.log.block_file_of(index).is_some()
                || matches!(slots, Some(Ok(slots)) if slots.is_empty())
        };
        let mut from = range.start;
        while from < range.end {
            let batch = match self.shared.log.read_surviving(from, range.end, PART_BYTES) {
                Ok(batch) => batch,
                Err(LogError::Damaged { first, .. }) if is_dead(first) => {
                    from = first + 1;
                    continue;
                }
                Err(error) => {
                    if let LogError::Damaged { first, .. } = error {
                        shared.note_damage(first);
                    }
                    return Err(error.into());
                }
            };
            from = batch.last().map_or(range.end, |last| last.index + 1);
            for mut record in batch {
                if let Some(live) = live {
                    let Some(slots) = live.get(&record.index) else {
                        continue;
                    };
                    let shrunk = extract(std::slice::from_ref(&record.payload), slots);
                    record.payload = shrunk.unwrap_or(record.payload);
                }
                self.put(&SnapshotPart::Record(record))?;
            }
        }
        Ok(())
    }
}

fn send(out: &mpsc::Sender<PeerFrame>, frame: PeerFrame) -> Result<(), ShipError> {
    if leveret_base::is_simulated() {
        return out.try_send(frame).map_err(|_| ShipError::ReceiverClosed);
    }
    out.blocking_send(frame)
        .map_err(|_| ShipError::ReceiverClosed)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn frames_are_paced_and_a_pause_earns_no_credit() {
        let now = Instant::now();
        let mut pacer = Pacer { next: now };
        let mut delay = |millis| {
            pacer
                .delay(10 << 20, now + Duration::from_millis(millis))
                .as_millis()
        };
        assert_eq!(
            [0, 0, 150, 5_000, 5_000].map(&mut delay),
            [0, 100, 50, 0, 100]
        );
    }
}
