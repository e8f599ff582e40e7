//! The content of one snapshot transfer: the state, and the pages and live messages that the recipient lacks.
//!
//! Of a segment, only the live messages are sent. A block file is sent as it is if nearly all of it is wanted, and is otherwise rewritten.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{ShippingProgress, SnapshotRecipient, TransferProgress};
use crate::block_job::{BlockJob, CleanerError, SuppliedEntries};
use crate::cleaner::measure_block_file;
use crate::holdings::{Holdings, KeptSamples, TransferStart};
use crate::liveness::{LiveSlots, OpenSnapshot, QUERY_COUNT_MAX, uncovered_ranges};
use crate::shared::GroupShared;
use crate::snapshot::DurableSnapshot;
use crate::transfer::{PART_BYTES, SnapshotPacker, SnapshotPart};
use crate::types::Vote;
use crate::{BackupAppendix, PeerFrame};
use leveret_log::{BlockFileInfo, LogError, Record};

/// The rate at which a replica is copied to a peer, so that the copy leaves disk and network to the clients. Backups have no limit.
const PEER_BYTES_PER_SECOND: u64 = 100 << 20;

/// A block file is rewritten if fewer of its bytes are live, in percent.
const DENSE_PERCENT: u64 = 90;

/// The progress is measured again after this many bytes.
const PROGRESS_BYTES: u64 = 4 << 20;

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

/// The reason that a snapshot cannot be sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum ShipError {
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
    Machine(#[from] crate::MachineError),
    /// A backup would lack live messages.
    #[error("the file with the messages of log entries {0} to {1} is missing")]
    MissingFile(u64, u64),
    /// A page cannot be read.
    #[error("page: {0}")]
    Page(#[from] io::Error),
}

/// Estimates the progress from the live counts of the entries that a transfer covers.
fn progress(sent_bytes: u64, elapsed: Duration, [staged, sent, all]: [u64; 3]) -> TransferProgress {
    let (done, rest) = (sent.saturating_sub(staged), all.saturating_sub(sent));
    TransferProgress {
        sent_bytes,
        percent: (sent * 100)
            .checked_div(all)
            .map_or(0, |percent| percent.min(100) as u8),
        remaining: Duration::try_from_secs_f64(elapsed.as_secs_f64() * rest as f64 / done as f64)
            .ok(),
    }
}

pub(super) struct Shipment<'a> {
    shared: &'a Arc<GroupShared>,
    durable: &'a DurableSnapshot,
    /// The snapshot's last entry.
    last: u64,
    /// If the snapshot cannot be opened, the leader sends every entry.
    snapshot: Option<OpenSnapshot>,
    start: TransferStart,
    packer: SnapshotPacker,
    out: mpsc::Sender<PeerFrame>,
    pacer: Option<Pacer>,
    progress: &'a ShippingProgress,
    began_at: Instant,
    sent_bytes: u64,
}

impl<'a> Shipment<'a> {
    pub fn new(
        shared: &'a Arc<GroupShared>,
        durable: &'a DurableSnapshot,
        out: mpsc::Sender<PeerFrame>,
        progress: &'a ShippingProgress,
    ) -> Self {
        Self {
            shared,
            durable,
            last: durable.meta.last_log_id.map_or(0, |id| id.index),
            snapshot: None,
            start: TransferStart::default(),
            packer: SnapshotPacker::default(),
            out,
            pacer: None,
            progress,
            began_at: Instant::now(),
            sent_bytes: 0,
        }
    }

    /// Sends all frames. Blocks.
    pub fn run(mut self, vote: Vote, recipient: SnapshotRecipient) -> Result<(), ShipError> {
        // The quorum that committed the applied entries need not include this disk, so sync it first.
        self.shared.log.sync_barrier()?;
        match recipient {
            SnapshotRecipient::Replica(holdings) => self.send_to_replica(vote, holdings)?,
            SnapshotRecipient::Backup((state, appendix)) => {
                self.send_to_backup(vote, state, appendix)?
            }
        }
        let frames = std::mem::take(&mut self.packer).end();
        frames
            .into_iter()
            .try_for_each(|frame| send(&self.out, frame))
    }

    fn send_to_replica(&mut self, vote: Vote, holdings: Option<Holdings>) -> Result<(), ShipError> {
        let current = self
            .shared
            .snapshot
            .lock()
            .as_ref()
            .map(DurableSnapshot::name);
        if current != Some(self.durable.name()) {
            return Err(ShipError::Superseded);
        }
        self.pacer = (!leveret_base::is_simulated()).then_some(Pacer {
            next: self.began_at,
        });
        let state = self.shared.log.read_snapshot(self.durable.name())?;
        self.snapshot = OpenSnapshot::of_file(self.shared, &state).ok();
        let holdings = holdings.filter(|_| self.snapshot.is_some());
        let meta = self.durable.meta.clone();
        self.put(&SnapshotPart::Head { vote, meta })?;
        if let Some((holdings, snapshot)) = holdings.as_ref().zip(self.snapshot.as_mut()) {
            self.start = holdings.start;
            let kept_pages = self
                .durable
                .pages
                .iter()
                .filter(|id| holdings.pages.binary_search(id).is_ok());
            let samples = KeptSamples::take(
                self.shared,
                snapshot,
                self.start.kept_end,
                kept_pages.copied().max(),
            );
            self.put(&SnapshotPart::Start(self.start, samples))?;
        }
        self.report_progress(self.start.next);
        self.put(&SnapshotPart::State(state))?;
        self.send_pages(&holdings.unwrap_or_default().pages)?;
        self.send_messages()
    }

    fn send_to_backup(
        &mut self,
        vote: Vote,
        state: Vec<u8>,
        appendix: BackupAppendix,
    ) -> Result<(), ShipError> {
        let mut meta = self.durable.meta.clone();
        if let Some(id) = &mut meta.last_log_id {
            id.index += appendix.len() as u64;
        }
        let term = meta.last_log_id.map_or(0, |id| id.leader_id.term);
        let file = crate::snapshot::encode(&meta, &state);
        drop(state);
        // A replica fetches what is missing from the other members, but a backup cannot.
        self.snapshot = Some(self.check_files(OpenSnapshot::of_file(self.shared, &file)?)?);
        self.put(&SnapshotPart::Head { vote, meta })?;
        self.put(&SnapshotPart::State(file))?;
        self.send_pages(&[])?;
        self.send_messages()?;
        // The appendix may be far larger than the disk, which would fill up meanwhile.
        self.progress.unpin();
        for (payload, index) in appendix.zip(self.last + 1..) {
            self.put(&SnapshotPart::Record(Record {
                index,
                meta: crate::codec::payload_meta(term),
                payload: payload?,
            }))?;
        }
        Ok(())
    }

    fn put(&mut self, item: &SnapshotPart) -> Result<(), ShipError> {
        self.packer.put(item, &mut |frame: PeerFrame| {
            let bytes = frame.iter().map(Bytes::len).sum();
            self.sent_bytes += bytes as u64;
            if let Some(pacer) = &mut self.pacer {
                std::thread::sleep(pacer.delay(bytes, Instant::now()));
            }
            send(&self.out, frame)
        })
    }

    /// Publishes that the entries before `next` have been sent, unless little has been sent since the last time.
    fn report_progress(&self, next: u64) {
        let mut reported = self.progress.reported.lock();
        if reported.is_some_and(|last| self.sent_bytes < last.sent_bytes + PROGRESS_BYTES) {
            return;
        }
        let first = self.start.kept_end;
        let count_before = |end: u64| match &self.snapshot {
            Some(snapshot) if first < end => snapshot.live_count(first, end - 1),
            _ => end.saturating_sub(first),
        };
        let counts = [self.start.next, next, self.last + 1].map(count_before);
        *reported = Some(progress(self.sent_bytes, self.began_at.elapsed(), counts));
    }

    /// Sends the pages that are not among the ascending IDs of `held`.
    fn send_pages(&mut self, held: &[u64]) -> Result<(), ShipError> {
        let Some(store) = self.shared.machine.lock().page_store() else {
            return Ok(());
        };
        for id in self
            .durable
            .pages
            .iter()
            .filter(|id| held.binary_search(id).is_err())
        {
            self.put(&SnapshotPart::Page(*id, store.read(*id)?))?;
        }
        Ok(())
    }

    /// Returns the snapshot, unless one of its live messages is in no file.
    fn check_files(&self, mut snapshot: OpenSnapshot) -> Result<OpenSnapshot, ShipError> {
        for (first, last) in uncovered_ranges(&self.shared.log, self.last) {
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

    /// Sends the block files and the records in index order.
    fn send_messages(&mut self) -> Result<(), ShipError> {
        let mut next = self.start.next;
        while next <= self.last {
            let file = self.shared.log.block_file_from(next);
            let sent_up_to = match file {
                Some(file) if file.first <= next => {
                    self.send_block_file(file, next)?;
                    file.last
                }
                _ => self.send_records(
                    next,
                    file.map_or(self.last, |file| self.last.min(file.first - 1)),
                )?,
            };
            next = sent_up_to + 1;
            self.report_progress(next);
        }
        Ok(())
    }

    /// Sends the live messages that a block file has from entry `first` on.
    fn send_block_file(&mut self, file: BlockFileInfo, first: u64) -> Result<(), ShipError> {
        let log = &self.shared.log;
        let Some(snapshot) = &mut self.snapshot else {
            return self.put(&SnapshotPart::BlockFile(log.read_block_file(first)?));
        };
        let is_dense = first == file.first
            && match measure_block_file(log, snapshot, (first, file.last)) {
                Ok(found) => {
                    found.is_some_and(|found| found.live_bytes * 100 >= found.bytes * DENSE_PERCENT)
                }
                // Reading the file shows whether it is corrupt.
                Err(_) => true,
            };
        match is_dense.then(|| log.read_block_file(first)) {
            Some(Err(LogError::Damaged { .. })) => self.shared.note_damage(first),
            Some(read) => return self.put(&SnapshotPart::BlockFile(read?)),
            None => {}
        }
        let supplied = SuppliedEntries::new();
        let built =
            BlockJob::new(&**self.shared, &supplied).build(snapshot, (first, file.last), u64::MAX);
        match built.inspect_err(|_| self.shared.note_damage(first))? {
            Some(built) => self.put(&SnapshotPart::BlockFile(built.bytes.into())),
            None => Ok(()),
        }
    }

    /// Sends the live parts of some entries from `first` on, at most up to `last`. Returns the last of these entries.
    fn send_records(&mut self, first: u64, last: u64) -> Result<u64, ShipError> {
        let (shared, extract) = (self.shared, self.shared.machine.lock().slot_extractor());
        let last = self.snapshot.as_ref().map_or(last, |snapshot| {
            snapshot.reach(first, last, QUERY_COUNT_MAX)
        });
        let live = self
            .snapshot
            .as_mut()
            .and_then(|snapshot| snapshot.live_slots(first, last).ok());
        let next_live = |from: u64| match &live {
            Some(live) => LiveSlots::range(live, from..)
                .next()
                .map(|(index, _)| *index),
            None => (from <= last).then_some(from),
        };
        let mut next = first;
        while let Some(from) = next_live(next) {
            let batch = shared.log.read_surviving(from, last + 1, PART_BYTES.get());
            if let Err(LogError::Damaged { first, .. }) = batch {
                shared.note_damage(first);
            }
            let batch = batch?;
            next = batch.last().map_or(last, |record| record.index) + 1;
            for mut record in batch {
                if let Some(live) = &live {
                    let Some(slots) = live.get(&record.index) else {
                        continue;
                    };
                    let shrunk = extract(std::slice::from_ref(&record.payload), slots);
                    record.payload = shrunk.unwrap_or(record.payload);
                }
                self.put(&SnapshotPart::Record(record))?;
            }
            self.report_progress(next);
        }
        Ok(last)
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
    fn remaining_time_follows_from_what_this_leader_has_sent() {
        let after_10_s = |counts| progress(0, Duration::from_secs(10), counts);
        let resumed = after_10_s([500, 600, 1000]);
        assert_eq!(
            (resumed.percent, resumed.remaining),
            (60, Some(Duration::from_secs(40)))
        );
        assert_eq!(after_10_s([500, 500, 1000]).remaining, None);
        assert_eq!(after_10_s([0, 0, 0]), TransferProgress::default());
    }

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
