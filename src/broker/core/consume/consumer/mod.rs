//! The connection's side of one consumer in one partition: its unsettled messages, and the flow control that limits them.
//!
//! Invariant: deliveries reach the client in the order of their numbers. While one is held, the later ones are held behind it.

mod announcements;
mod handover;
mod link_progress;
mod prefetch;
mod reading;
mod send;
mod send_window;
mod settings;
mod stream_cursor;
mod unreadable;
mod unsent;

use std::sync::Arc;

use bytes::Bytes;

use leveret_base::{ConsumerId, Limit};
use leveret_client::{CreditReport, Settlement};
use leveret_control::{PendingReply, SetHandle};
use leveret_queue::set::{Command, Delivery, StreamStart, StreamView};

use crate::consume::leases::HeldLeases;
use crate::observe::stats::QueueType;
use crate::rules::answers::requeues;
use crate::work::{ClientIo, ConsumerResult, CreditReply, PendingWork, Posted, Work};
use announcements::{AnnouncementRoom, Announcements};
use link_progress::LinkProgress;
use prefetch::PrefetchFlow;
use reading::ConsumerReads;
use send_window::SendWindow;
use settings::FlowKind;
use stream_cursor::StreamCursor;
use unsent::UnsentDeliveries;

pub(super) use settings::ConsumerSettings;

/// A delivery from this node's local set keeps its entry only while the list is this short, and the entry this small. A stalled client
/// would otherwise keep the set from freeing it.
const HOLDING_RUNS_MAX: Limit<usize> = Limit::new(64, 1);
const HELD_ENTRY_BYTES_MAX: Limit<usize> = Limit::new(64 * 1024, 1);

/// A backlog with a limit keeps at least this many bytes, so that a burst of small messages reaches a client that is only a little slower.
const KEPT_BYTES_MIN: Limit<usize> = Limit::new(8 * 1024 * 1024, 1);
/// The estimated size of a message, apart from its body.
const MESSAGE_OVERHEAD_BYTES: usize = 100;

/// The stages of a consumer's life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ConsumerStage {
    /// Its `basic.consume` is pending. Deliveries wait for consume-ok.
    Opening,
    Open,
    /// It is detached. Its unsettled messages may still be settled.
    Cancelled,
}

/// The state of a [`FlowKind`].
#[derive(Debug)]
enum Flow {
    Prefetch(Box<PrefetchFlow>),
    Window(SendWindow),
    Link(LinkProgress),
    Cursor(Box<StreamCursor>),
}

/// One consumer in one partition of its queue.
#[derive(Debug)]
pub(super) struct LocalConsumer {
    leases: HeldLeases,
    settings: Arc<ConsumerSettings>,
    /// The consumer whose tag its deliveries carry: the one in the partition that the client subscribed to first.
    main: ConsumerId,
    stage: ConsumerStage,
    /// Whether its client is cancelling it.
    is_cancelling: bool,
    /// Whether its broker set has ended it and its leases. A main consumer then stays for the sake of the other partitions.
    is_revoked: bool,
    /// The sequence number of the command that attaches it.
    attach_seq: u64,
    /// That of the command which repeats its deliveries after a transfer, until that is applied.
    resume_seq: Option<u64>,
    flow: Flow,
    /// The number of messages that were sent and not settled.
    unsettled: u64,
    unsent: UnsentDeliveries,
    reads: Option<Box<ConsumerReads>>,
    /// Whether its last read has failed, and is to be repeated.
    awaits_retry: bool,
    announcements: Announcements,
}

impl LocalConsumer {
    /// Creates the consumer in a queue's first partition, or with `main` in a further one.
    pub fn new(
        io: &ClientIo,
        leases: HeldLeases,
        settings: Arc<ConsumerSettings>,
        main: Option<ConsumerId>,
    ) -> Self {
        let config = &settings.config;
        let flow = match settings.flow {
            FlowKind::Prefetch(limit) => {
                // Leases that outlive their connection are excluded, because unsent messages would stay leased.
                let is_eligible = !(config.keep_leases || config.read_only || settings.has_credit)
                    && leases.queue_type() != QueueType::Stream
                    && !leases.set().is_local();
                Flow::Prefetch(Box::new(PrefetchFlow::new(limit, is_eligible)))
            }
            FlowKind::Window => Flow::Window(SendWindow::default()),
            FlowKind::Link => Flow::Link(LinkProgress::default()),
            FlowKind::Cursor => Flow::Cursor(Box::new(StreamCursor::new(leases.id()))),
        };
        Self {
            main: main.unwrap_or(leases.id()),
            stage: main.map_or(ConsumerStage::Opening, |_| ConsumerStage::Open),
            announcements: Announcements::new(Announcements::epoch_in(io, leases.set())),
            leases,
            settings,
            is_cancelling: false,
            is_revoked: false,
            attach_seq: 0,
            resume_seq: None,
            flow,
            unsettled: 0,
            unsent: UnsentDeliveries::default(),
            reads: None,
            awaits_retry: false,
        }
    }

    pub fn leases(&self) -> &HeldLeases {
        &self.leases
    }

    pub fn settings(&self) -> &Arc<ConsumerSettings> {
        &self.settings
    }

    pub fn main(&self) -> ConsumerId {
        self.main
    }

    pub fn stage(&self) -> ConsumerStage {
        self.stage
    }

    pub fn is_cancelling(&self) -> bool {
        self.is_cancelling
    }

    /// Notes that its broker set has ended it.
    pub fn revoke(&mut self) {
        self.is_revoked = true;
    }

    pub fn is_revoked(&self) -> bool {
        self.is_revoked
    }

    /// Returns whether other consumers may have received these messages, because the broker set has taken them back. It does not take back
    /// those that count as consumed before they are sent.
    fn has_lost(&self, io: &ClientIo, delivery: &Delivery) -> bool {
        self.is_revoked
            && if self.must_announce(io) {
                !self.announcements.covers(delivery)
            } else {
                !self.settings.config.no_ack
            }
    }

    pub fn has_cursor(&self) -> bool {
        matches!(self.flow, Flow::Cursor(_))
    }

    /// Returns whether it is detached, and has no unsettled messages.
    pub fn is_finished(&self) -> bool {
        self.stage == ConsumerStage::Cancelled && self.unsettled == 0
    }

    /// Returns whether the broker set has applied its subscription, if the pipe is applied up to this number.
    pub fn is_attached_at(&self, applied: u64) -> bool {
        self.stage == ConsumerStage::Open && self.attach_seq <= applied
    }

    fn subscribe_command(&self) -> Command {
        Command::Subscribe {
            consumer: self.leases.id(),
            queue: self.leases.queue(),
            config: self.settings.config,
        }
    }

    /// Subscribes. The consumer may be opened before the reply, if its queue has failed over.
    pub fn subscribe(&mut self, handle: &SetHandle) -> PendingReply {
        let reply = handle.send_request(&self.subscribe_command());
        self.attach_seq = reply.seq();
        reply
    }

    /// Subscribes without waiting for a reply, and forgets the deliveries of an earlier subscription.
    pub fn attach(&mut self, io: &mut ClientIo) {
        self.unsent.take_all();
        self.is_revoked = false;
        self.attach_seq = io
            .context
            .push(self.leases.set(), &self.subscribe_command());
    }

    /// Starts the deliveries after consume-ok.
    pub fn open(&mut self, work: &mut PendingWork) {
        self.stage = ConsumerStage::Open;
        self.resume(work);
    }

    /// Appends a delivery to its list, and gives it its place in the pending work.
    #[inline]
    pub fn add_delivery(&mut self, io: &mut ClientIo, delivery: Delivery, entry: Option<Bytes>) {
        let (count, set) = (self.unsent.len(), self.leases.set());
        let entry = entry.filter(|entry| {
            count == 0
                || (count < HOLDING_RUNS_MAX.get() && entry.len() <= HELD_ENTRY_BYTES_MAX.get())
                || set.local_node() != Some(io.node.cluster.pipe().node)
        });
        let place = self.unsent.push(delivery, entry);
        io.work.push(Work::Send(self.leases.id(), place));
    }

    #[inline]
    pub fn has_unsent(&self) -> bool {
        self.unsent.len() > 0
    }

    /// Returns whether it has deliveries that are not held.
    pub fn has_queued(&self) -> bool {
        self.unsent.len() > self.unsent.held_count()
    }

    /// Drops its oldest deliveries, as far as they exceed both `limit` messages and [`KEPT_BYTES_MIN`]. Credit bounds only their number.
    #[cold]
    pub fn drop_excess(&mut self, io: &mut ClientIo, limit: u32) {
        let (mut messages, mut bytes) = (0, 0);
        let kept = self.unsent.all().rev().take_while(|run| {
            let is_kept = messages < limit || bytes < KEPT_BYTES_MIN.get();
            messages += run.count;
            bytes += run.count as usize * (run.size as usize + MESSAGE_OVERHEAD_BYTES);
            is_kept
        });
        let excess = self.unsent.len() - kept.count();
        for run in self.unsent.take(excess) {
            io.node.stats.dead_lettered[0].inc_by(run.count.into());
            self.record_sent(io, run.count, run.count as usize * run.size as usize);
        }
        if excess > 0 {
            io.work.remove_sends(self.leases.id(), self.unsent.start());
        }
    }

    /// Lets its held deliveries go on before all other work, and its cursor after that.
    pub fn resume(&mut self, work: &mut PendingWork) {
        if let Flow::Cursor(cursor) = &mut self.flow {
            cursor.schedule(work);
        }
        if let Some(until) = self.unsent.release() {
            work.push_front(Work::Send(self.leases.id(), until));
        }
    }

    /// Notes that its client has sent `basic.cancel`. Closes the pool, so that the client's next request finds its messages in the queue.
    pub fn begin_cancel(&mut self, io: &mut ClientIo) {
        self.leases.close_pool(&io.node);
        self.is_cancelling = true;
    }

    /// Like [`Self::begin_cancel`], when its channel closes. Also returns the unsent deliveries if its leases outlive it, because nothing
    /// else would end those.
    pub fn begin_close(&mut self, io: &mut ClientIo) {
        self.begin_cancel(io);
        self.mark_unread(io);

        if self.settings.config.keep_leases {
            for delivery in self.unsent.all() {
                self.requeue(io, delivery);
            }
        }
    }

    /// Ends the subscription after the cancellation was sent to the broker set. Requeues the messages that were not sent.
    pub fn detach(&mut self, io: &mut ClientIo) {
        self.report_sent(io);
        self.mark_unread(io);
        // The broker set itself takes back what a no-ack consumer was not sent.
        if self.settings.config.until_sent {
            let consumer = self.leases.id();
            io.context
                .push(self.leases.set(), &Command::Detach { consumer });
        }
        self.requeue_held(io);
        self.unsent.take(self.unsent.held_count());
        self.stage = ConsumerStage::Cancelled;
    }

    /// Requeues the held deliveries, and returns the number of their messages. A no-ack consumer has no leases to give back, and its broker
    /// set counts its messages as sent in their order.
    pub fn requeue_held(&mut self, io: &mut ClientIo) -> u64 {
        if self.settings.config.no_ack {
            return 0;
        }
        let held = self.unsent.take(self.unsent.held_count());
        if let (Flow::Link(link), Some(last)) = (&mut self.flow, held.last()) {
            link.pass(last.last_no());
        }
        for delivery in &held {
            self.requeue(io, delivery);
        }
        held.iter().map(|run| u64::from(run.count)).sum()
    }

    fn requeue(&self, io: &mut ClientIo, delivery: &Delivery) {
        if !self.has_cursor() {
            io.requeue(self.leases.set(), delivery);
        }
    }

    /// Ends it, and requeues the deliveries that are still on their way, unless the broker set has closed its channel.
    pub fn unregister(self, io: &mut ClientIo, is_closed: bool) {
        if !is_closed {
            for delivery in self.unsent.all().skip(self.unsent.held_count()) {
                self.requeue(io, delivery);
            }
        }
        self.leases.unregister(io, self.settings.config.keep_leases);
    }

    /// Returns the first delivery number that this connection has not received.
    pub fn first_unseen(&self, work: &PendingWork) -> u64 {
        let last = self.unsent.all().map(Delivery::last_no).max();
        self.leases.first_unseen(work).max(last.unwrap_or(0) + 1)
    }

    /// Sends a settlement to the broker set. Unless `is_urgent`, it may wait for others while the consumer has enough to do.
    #[inline]
    pub fn settle(
        &mut self,
        io: &mut ClientIo,
        settlement: &Settlement,
        is_urgent: bool,
        is_applied: bool,
    ) {
        let count = settlement.last - settlement.first + 1;
        self.unsettled = self.unsettled.saturating_sub(count);
        let (set, command) = (self.leases.set(), self.leases.settle(io, settlement));
        if self.has_cursor() {
            // This only frees the prefetch.
            if self.settings.prefetch > 0 && self.unsent.held_count() > 0 {
                self.resume(&mut io.work);
            }
            return;
        }
        if requeues(settlement.outcome) {
            if is_applied {
                return;
            }
            // A requeued message must be delivered next, before the pooled ones.
            self.leases.close_pool(&io.node);
            io.context.push(set, &command);
            return;
        }
        // The next message of a group may be waiting, and a local set has no disk write to save.
        let mut is_urgent = is_urgent
            || self.settings.has_groups
            || set.is_local()
            || self.main != self.leases.id();
        if let Flow::Prefetch(flow) = &mut self.flow {
            is_urgent = flow.is_urgent(io, &self.leases, (count, self.unsettled), is_urgent);
        }
        match (is_applied, is_urgent) {
            // The commit has leased the next message too, so a pool would only add entries.
            (true, _) => return,
            (false, true) => _ = io.context.push(set, &command),
            (false, false) => _ = io.context.push_deferred(set, &command),
        }
        if let (Flow::Prefetch(flow), ConsumerStage::Open) = (&mut self.flow, self.stage) {
            flow.on_settled(io, &self.leases, count);
        }
    }

    pub fn on_settled_by_receipt(&mut self, io: &mut ClientIo, no: u64) {
        if self.leases.on_settled_by_receipt(io, no) {
            self.unsettled = self.unsettled.saturating_sub(1);
        }
    }

    /// Counts sent messages. A window is renewed each time a quarter of it has been used.
    pub fn record_sent(&mut self, io: &mut ClientIo, count: u32, bytes: usize) {
        let no_ack = self.settings.config.no_ack;
        if !no_ack {
            self.unsettled += u64::from(count);
        }
        if let Flow::Prefetch(flow) = &mut self.flow
            && self.unsettled == u64::from(count)
        {
            flow.start_processing();
        } else if let Flow::Window(window) = &mut self.flow
            && window.record(count, bytes, no_ack)
        {
            self.renew_window(io);
        }
    }

    fn renew_window(&mut self, io: &mut ClientIo) {
        if let Flow::Window(window) = &mut self.flow {
            let (consumer, add) = (self.leases.id(), window.renew());
            io.context
                .push(self.leases.set(), &Command::Grant { consumer, add });
        }
    }

    /// Returns whether its broker set still keeps no-ack messages that have been sent.
    pub fn has_unreported(&self) -> bool {
        self.settings.config.until_sent
            && matches!(self.flow, Flow::Window(window) if window.is_used())
    }

    /// Reports how many no-ack messages were actually sent. Only those count as consumed.
    pub fn report_sent(&mut self, io: &mut ClientIo) {
        if self.has_unreported() {
            self.renew_window(io);
        }
    }
}

/// At-most-once delivery.
impl LocalConsumer {
    fn must_announce(&self, io: &ClientIo) -> bool {
        let config = &self.settings.config;
        (config.until_sent || (self.settings.is_settled_on_send && !config.read_only))
            // This node's own local set does not outlast a crash.
            && self.leases.set().local_node() != Some(io.node.cluster.pipe().node)
            && self.leases.queue_type() != QueueType::Stream
            && self.stage != ConsumerStage::Cancelled
    }

    /// Holds the deliveries, and announces those at the front that are in memory. The first has this payload.
    fn announce(&mut self, io: &mut ClientIo, payload: &Bytes) {
        self.unsent.hold();
        if !self.announcements.begin_wait() {
            return;
        }
        let (mut room, set, reads) = (
            AnnouncementRoom::default(),
            self.leases.set(),
            self.reads.as_deref(),
        );
        let first_no = self.unsent.all().next().map(|run| run.first_no);
        let find = |run: &Delivery| match Some(run.first_no) == first_no {
            true => Some(payload.clone()),
            false => Self::find_payload(reads, io, (set, run.run())),
        };
        let last = self.unsent.load(|run| room.take(run), find);
        Announcements::announce(io, &self.leases, last.map_or(0, |run| run.last_no()));
    }

    /// Lets the held deliveries go on. Those after `until` need a further announcement.
    pub fn end_wait(&mut self, work: &mut PendingWork, until: u64) {
        if let Some(reply) = self.announcements.end_wait(until) {
            let report = Posted::Consumer(self.main, ConsumerResult::CreditSet(reply));
            work.push_front(Work::Posted(report));
        }
        self.resume(work);
    }

    /// See [`Announcements::postpone_report`].
    pub fn postpone_report(&mut self, reply: CreditReply) -> bool {
        self.announcements.postpone_report(reply)
    }

    /// Returns whether a cancellation by its broker set must wait. If its queue was deleted, the held deliveries cannot return and are sent
    /// first.
    pub fn postpones_cancellation(&self, io: &mut ClientIo) -> bool {
        self.must_announce(io) && self.announcements.inspect_cancellation(io, &self.leases)
    }
}

/// Link credit, and a stream's cursor.
impl LocalConsumer {
    pub fn link(&mut self) -> Option<&mut LinkProgress> {
        match &mut self.flow {
            Flow::Link(link) => Some(link),
            _ => None,
        }
    }

    /// Lets a cursor send this report when it has used its new credit.
    pub fn expect_report(&mut self, report: Option<CreditReport>) {
        if let Flow::Cursor(cursor) = &mut self.flow {
            cursor.expect_report(report);
        }
    }

    pub fn seek(&mut self, work: &mut PendingWork, start: StreamStart, group: Option<String>) {
        if let Flow::Cursor(cursor) = &mut self.flow {
            cursor.seek(start, group);
            self.restart_cursor(work);
        }
    }

    /// Drops the deliveries that a cursor queued before it moved.
    fn restart_cursor(&mut self, work: &mut PendingWork) {
        self.unsent.take_all();
        self.resume(work);
    }

    /// Handles [`Work::ReadStream`]: every delivery before it has been sent, or is held for credit. Returns the report that is due.
    pub fn read_stream(
        &mut self,
        io: &mut ClientIo,
        credit: Option<u32>,
    ) -> Option<(CreditReport, u64)> {
        let Flow::Cursor(cursor) = &mut self.flow else {
            return None;
        };
        let is_stalled = credit == Some(0) || self.unsent.held_count() > 0;
        if !is_stalled && self.stage == ConsumerStage::Open {
            cursor.read(io, self.leases.set(), self.leases.queue());
        }
        cursor.take_report(self.unsent.all().next(), is_stalled)
    }

    pub fn on_stream_read(
        &mut self,
        work: &mut PendingWork,
        generation: u32,
        view: Option<Box<StreamView>>,
    ) {
        if let (Flow::Cursor(cursor), ConsumerStage::Open) = (&mut self.flow, self.stage)
            && cursor.on_read(&mut self.unsent, generation, view)
        {
            work.push_front(Work::Send(self.leases.id(), self.unsent.make_all_due()));
            self.resume(work);
        }
    }
}

/// Pooled messages.
impl LocalConsumer {
    fn prefetch(&self) -> Option<&PrefetchFlow> {
        match &self.flow {
            Flow::Prefetch(flow) => Some(flow),
            _ => None,
        }
    }

    pub fn pool_end(&self) -> Option<u64> {
        self.prefetch()?.pool_end()
    }

    /// Fills its prefetch from its queue's pool, if `may_claim`. Returns whether it has begun to wait for the pool.
    pub fn claim(&mut self, io: &mut ClientIo, end: u64, may_claim: bool) -> bool {
        let Flow::Prefetch(flow) = &mut self.flow else {
            return false;
        };
        let may_claim = may_claim
            && self.stage == ConsumerStage::Open
            && self.resume_seq.is_none()
            && !(self.is_cancelling || self.is_revoked);
        let room = if may_claim {
            flow.room(self.unsettled)
        } else {
            0
        };
        let count = self.unsent.len();
        let waits = flow.claim(io, &self.leases, &mut self.unsent, (room, end));
        if self.unsent.len() > count {
            io.work
                .push_front(Work::Send(self.leases.id(), self.unsent.make_all_due()));
        }
        waits
    }

    pub fn on_pool_available(&mut self) {
        if let Flow::Prefetch(flow) = &mut self.flow {
            flow.on_pool_available();
        }
    }
}
