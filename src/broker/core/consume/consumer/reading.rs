//! Loads the payloads of a consumer's unsent deliveries. It has one read at a time, which runs while the result of the last one is sent.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::task::AbortOnDropHandle;

use leveret_base::{Limit, PositionRun};
use leveret_queue::set::Delivery;

use super::LocalConsumer;
use super::announcements::ANNOUNCED_BYTES_MAX;
use crate::node::limits::memory::STALLED_AFTER;
use crate::work::{ClientIo, FinishedRead, LoadedRuns, MessageRead, Posted};

/// The number of runs that one read may include.
const READ_RUNS_MAX: Limit<usize> = Limit::new(256, 1);
/// The runs of the last read and of the next one are among this many at the front of the list.
const LOOKAHEAD_MAX: usize = 2 * READ_RUNS_MAX.usual();

/// The state of a consumer's reads. Only a consumer that has had one keeps it.
#[derive(Debug, Default)]
pub(super) struct ConsumerReads {
    running: Option<AbortOnDropHandle<()>>,
    /// The place of the first run of the last read. The next read begins when that run is sent.
    last_began_at: Option<u64>,
    /// Whether the first run waits for the running read.
    is_awaited: bool,
    /// Whether the result of an awaited read is being sent. The consumer keeps its turn meanwhile.
    is_sending: bool,
    turn: Option<OwnedSemaphorePermit>,
    /// Whether such a result had to be dropped. The connection then waits for the next read, so that its result finds room in the output.
    has_lost_result: bool,
    /// The last result, if it may have messages that the consumer has yet to claim from a lease pool.
    pooled: LoadedRuns,
    /// The size of the last payload, because the runs of a stream do not state theirs.
    last_payload_bytes: usize,
}

impl ConsumerReads {
    #[inline]
    pub fn end_turn(&mut self) {
        (self.is_sending, self.turn) = (false, None);
    }
}

impl LocalConsumer {
    /// Returns the size of the payloads that it keeps in memory.
    #[inline]
    pub(in crate::consume) fn payload_bytes(&self) -> usize {
        self.unsent.payload_bytes() + self.reads.as_ref().map_or(0, |reads| reads.pooled.bytes())
    }

    /// Frees its payloads. They are read again when the client has room for them.
    pub(in crate::consume) fn drop_payloads(&mut self) {
        if self.payload_bytes() > 0 {
            self.unsent.drop_payloads();
        }
        if let Some(reads) = &mut self.reads {
            reads.has_lost_result |= reads.is_sending;
            (reads.pooled, reads.last_began_at) = (LoadedRuns::default(), None);
            reads.end_turn();
        }
    }

    /// Frees the messages that it has read in case it would claim them.
    pub(in crate::consume) fn drop_pooled_payloads(&mut self) {
        if let Some(reads) = &mut self.reads {
            reads.pooled = LoadedRuns::default();
        }
    }

    /// Lets the connection's other consumers read, although its last result has not been sent.
    pub(in crate::consume) fn end_read_turn(&mut self) {
        if let Some(reads) = &mut self.reads {
            reads.end_turn();
        }
    }

    /// Returns a payload with these messages from the last read or from a cache.
    #[inline]
    pub(super) fn find_payload(
        reads: Option<&ConsumerReads>,
        io: &ClientIo,
        (set, run): (leveret_base::SetId, PositionRun),
    ) -> Option<Bytes> {
        let pooled = reads.and_then(|reads| reads.pooled.get(run)).cloned();
        pooled.or_else(|| io.node.cluster.set(set)?.cached(run))
    }

    /// Returns the payload of the first unsent run, if it is in memory. Otherwise parks the consumer until it has been read.
    #[inline]
    pub(super) fn next_payload(
        &mut self,
        io: &mut ClientIo,
        delivery: &Delivery,
        loaded: Option<Bytes>,
    ) -> Option<Bytes> {
        let run = (self.leases.set(), delivery.run());
        let payload = loaded.or_else(|| Self::find_payload(self.reads.as_deref(), io, run));
        let message_bytes = match (delivery.size, &payload, &self.reads) {
            (0, Some(payload), _) => payload.len() / delivery.count.max(1) as usize,
            (0, None, Some(reads)) => reads.last_payload_bytes / delivery.count.max(1) as usize,
            (size, ..) => size as usize,
        };
        // Sending copies the message, so even one from a cache must wait its turn while the budget is overdrawn.
        let must_wait = io.node.memory.transit(message_bytes).is_overdrawn()
            && !self.reads.as_ref().is_some_and(|reads| reads.is_sending);
        if payload.is_none() || must_wait {
            self.await_read(io, delivery, message_bytes);
            return None;
        }
        let start = self.unsent.start();
        if let Some(reads) = &mut self.reads
            && reads.running.is_none()
            && reads.last_began_at.take_if(|at| *at <= start + 1).is_some()
        {
            self.read_ahead(io, message_bytes);
        }
        payload
    }

    fn await_read(&mut self, io: &mut ClientIo, first: &Delivery, message_bytes: usize) {
        let reads = self.reads.get_or_insert_default();
        reads.end_turn();
        reads.is_awaited = true;
        let is_alone = reads.running.is_none() && std::mem::take(&mut reads.has_lost_result);
        io.work.park(self.leases.id(), is_alone);
        if reads.running.is_none() {
            let first = (self.unsent.start() + 1, first.run());
            self.start_read(io, first, message_bytes, is_alone);
        }
    }

    /// Starts to read the first later messages that are on this node's disk.
    fn read_ahead(&mut self, io: &mut ClientIo, message_bytes: usize) {
        let Some(handle) = io.node.cluster.set(self.leases.set()) else {
            return;
        };
        let first = (self.unsent.unloaded(LOOKAHEAD_MAX))
            .map(|(place, run)| (place, run.run()))
            .find(|(_, run)| handle.is_on_disk(*run));
        if let Some(first) = first {
            self.start_read(io, first, message_bytes, false);
        }
    }

    /// Starts to read the run at this place, with the later ones and those that the consumer is likely to claim.
    fn start_read(
        &mut self,
        io: &mut ClientIo,
        (place, first): (u64, PositionRun),
        message_bytes: usize,
        is_alone: bool,
    ) {
        let (consumer, set) = (self.leases.id(), self.leases.set());
        let Some(handle) = io.node.cluster.set(set).cloned() else {
            return;
        };
        let later = (self.unsent.unloaded(LOOKAHEAD_MAX)).filter(|(at, _)| *at > place);
        let pooled = self.prefetch().into_iter().flat_map(|flow| flow.upcoming());
        let later = later.map(|(_, run)| *run).chain(pooled);
        let runs = [first].into_iter().chain(later.map(|run| run.run()));
        let read = MessageRead {
            set,
            runs: runs.take(READ_RUNS_MAX.get()).collect(),
            message_bytes,
            // Each announcement costs a commit.
            wanted_bytes: usize::from(self.must_announce(io)) * ANNOUNCED_BYTES_MAX.get() as usize,
            turns: (!is_alone).then(|| io.work.read_turns()),
        };
        let (node, results) = (Arc::clone(&io.node), io.tasks.sender());
        let task = io.node.supervisor.spawn("read bodies", async move {
            let (finished, _charge) = read.run(&node, &handle).await;
            results.send(Posted::Read(consumer, Box::new(finished)));
            // The connection aborts this task when it takes the result. A handover may keep it from that for long.
            tokio::time::sleep(STALLED_AFTER).await;
        });
        let reads = self.reads.get_or_insert_default();
        reads.running = Some(AbortOnDropHandle::new(task));
        reads.last_began_at = Some(place);
    }

    /// Gives the unsent runs their payloads, and lets the consumer continue. Returns whether its next run could not be read.
    pub(in crate::consume) fn on_read(&mut self, io: &mut ClientIo, read: FinishedRead) -> bool {
        let has_pool = self.pool_end().is_some();
        let reads = self.reads.get_or_insert_default();
        let was_awaited = std::mem::take(&mut reads.is_awaited);
        reads.running = None;
        io.work.unpark(self.leases.id());
        let next = self.unsent.next().map(|(run, _)| run);
        let next = next.filter(|run| was_awaited && run.run() == read.first);
        match read.result {
            // Its queue has moved meanwhile.
            _ if read.set != self.leases.set() => {}
            Ok(loaded) => {
                let mut count = 0;
                let is_wanted = |_: &Delivery| {
                    count += 1;
                    count <= LOOKAHEAD_MAX
                };
                self.unsent
                    .load(is_wanted, |run| loaded.get(run.run()).cloned());
                reads.last_payload_bytes = loaded.get(read.first).map_or(0, Bytes::len);
                reads.pooled = if has_pool {
                    loaded
                } else {
                    LoadedRuns::default()
                };
                if next.is_some() {
                    (reads.is_sending, reads.turn) = (true, read.turn);
                }
            }
            // The failure of a read ahead is ignored, because its cause may have gone when the run is due.
            Err(error) => {
                reads.last_began_at = None;
                if let Some(delivery) = next {
                    self.on_unreadable(io, delivery, &error);
                    return true;
                }
            }
        }
        false
    }
}
