//! The table of a connection's consumers. It passes each delivery, settlement and result to the consumer that it concerns.
//!
//! [`lifecycle`] attaches and detaches consumers, and [`credit`] shares a client's link credit among the partitions.

mod channel_limits;
mod credit;
mod handover;
mod lifecycle;
mod payloads;
mod recovery;
mod subscriber;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_base::{ChannelId, ConsumerId, QueueId, SetId};
use leveret_client::{ChannelAnswer, ChannelState, Frontend, Settlement};
use leveret_queue::set::{Delivery, StreamStart};

use crate::consume::ChannelScope;
use crate::consume::consumer::{ConsumerStage, LocalConsumer};
use crate::consume::leases::HeldLeases;
use crate::node::access::clients::ConsumerView;
use crate::work::{ClientIo, ConsumerResult, HandoverCount, PendingWork, Posted, Work};
use channel_limits::ChannelLimits;
use payloads::PayloadAccount;
use subscriber::Subscriber;

/// Messages sent to a no-ack consumer are reported to its broker set within this time, however few they are. Until then, the broker set
/// keeps them.
const REPORT_SENT_WITHIN: Duration = Duration::from_secs(1);

/// The number of deliveries after which the backlogs are compared with their limits again.
const BACKLOG_CHECK_EVERY: u32 = 16;

/// The consumers of a connection.
#[derive(Default)]
pub(crate) struct Consumers {
    /// Each partition's consumers, including cancelled ones with unsettled messages. They are boxed, because a tree node has room for 11.
    all: BTreeMap<ConsumerId, Box<LocalConsumer>>,
    /// The consumers that are not cancelled, by their main IDs.
    subscribers: BTreeMap<ConsumerId, Box<Subscriber>>,
    /// The placement version at which the consumers were last attached to their queues' partitions.
    parts_version: u64,
    /// Whether any consumer is a no-ack consumer of an exclusive or non-durable queue, whose front end may drop messages.
    may_drop: bool,
    deliveries_since_check: u32,
    payloads: PayloadAccount,
    channel_limits: ChannelLimits,
    /// Whether any consumer has followed a transfer.
    has_followed_transfer: bool,
    handovers: HandoverCount,
    /// The deadline for reporting messages that were sent to no-ack consumers.
    report_sent_at: Option<Instant>,
    /// The consumers that wait for the lease pool of a queue.
    pool_waiters: Vec<(QueueId, ConsumerId)>,
    /// The partitions of the last consumers that a broker set has cancelled. A transaction may still settle their deliveries, and succeeds
    /// if the queue was deleted.
    cancelled: BTreeMap<ConsumerId, (SetId, QueueId)>,
}

impl Consumers {
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    pub(super) fn new(parts_version: u64) -> Self {
        Self {
            parts_version,
            ..Self::default()
        }
    }

    pub(super) fn contains(&self, consumer: ConsumerId) -> bool {
        self.all.contains_key(&consumer)
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = &HeldLeases> {
        self.all.values().map(|consumer| consumer.leases())
    }

    pub(super) fn partition_of_cancelled(&self, consumer: ConsumerId) -> Option<(SetId, QueueId)> {
        self.cancelled.get(&consumer).copied()
    }

    /// Returns `None` for a consumer that reads a stream by its cursor.
    pub(super) fn leases_of(&self, consumer: ConsumerId) -> Option<&HeldLeases> {
        let consumer = self.all.get(&consumer).filter(|one| !one.has_cursor())?;
        Some(consumer.leases())
    }

    /// Returns the main part of each consumer whose `basic.consume` has been answered.
    fn open(&self) -> impl Iterator<Item = &LocalConsumer> {
        let mains = self
            .subscribers
            .keys()
            .filter_map(|main| self.all.get(main));
        mains
            .map(|main| &**main)
            .filter(|main| main.stage() == ConsumerStage::Open)
    }

    /// Returns the open consumers with their queues.
    pub fn queues(&self) -> impl Iterator<Item = (ConsumerId, QueueId)> {
        self.open()
            .map(|main| (main.leases().id(), main.leases().queue()))
    }

    /// Describes a channel's consumers for the management API.
    pub fn describe(&self, frontend: &dyn Frontend, channel: &ChannelState) -> Vec<ConsumerView> {
        let view = |(id, tag): &(ConsumerId, String)| {
            let consumer = self.all.get(id)?;
            let (leases, settings) = (consumer.leases(), consumer.settings());
            (consumer.stage() == ConsumerStage::Open && leases.channel().0 == channel.number).then(
                || ConsumerView {
                    is_active_member: frontend.is_active_member(*id),
                    id: *id,
                    tag: tag.clone(),
                    queue: leases.queue(),
                    no_ack: settings.config.no_ack,
                    exclusive: settings.config.exclusive,
                    prefetch: settings.prefetch.into(),
                    arguments: settings.arguments.clone(),
                    visibility: settings.config.visibility,
                },
            )
        };
        channel.consumers.iter().filter_map(view).collect()
    }

    /// Passes a delivery from a broker set to its consumer.
    #[inline]
    pub fn on_delivery(
        &mut self,
        io: &mut ClientIo,
        set: SetId,
        delivery: Delivery,
        entry: Option<Bytes>,
    ) {
        let Some(consumer) = self.all.get_mut(&delivery.consumer) else {
            return io.requeue(set, &delivery);
        };
        if !(self.has_followed_transfer && consumer.ignores_deliveries_from(set)) {
            self.payloads
                .track(consumer, |one| one.add_delivery(io, delivery, entry));
            self.deliveries_since_check = self.deliveries_since_check.saturating_add(1);
        }
    }

    /// Handles [`Work::Send`]. Returns `false` if the broker set must first confirm the leases, because this node was unreachable for so
    /// long that they may have been revoked.
    #[inline]
    pub fn send(&mut self, io: &mut ClientIo, id: ConsumerId, until: u64) -> bool {
        let Some(consumer) = self.all.get_mut(&id) else {
            return true;
        };
        if consumer.has_unsent()
            && !io
                .node
                .cluster
                .check_ins()
                .leases_valid(consumer.leases().set())
        {
            return false;
        }
        let main = consumer.main();
        let subscriber = consumer
            .settings()
            .has_credit
            .then(|| self.subscribers.get_mut(&main));
        let credit = subscriber.flatten().and_then(|one| one.credit.as_mut());
        let sent = self.payloads.track(consumer, |one| {
            one.send(io, until, credit.as_deref().copied())
        });
        if let Some(credit) = credit {
            *credit = credit.saturating_sub(sent.count);
        }
        self.payloads.has_sent |= sent.count > 0;
        expect_report(&mut self.report_sent_at, consumer);
        if sent.needs_leases {
            self.request_leases(io, main, None);
        }
        true
    }

    /// Drops the oldest waiting deliveries of each consumer of a local set that is beyond [`Frontend::backlog_limit`].
    #[inline]
    pub fn drop_excess_backlog(&mut self, io: &mut ClientIo) {
        if !self.may_drop || self.deliveries_since_check < BACKLOG_CHECK_EVERY {
            return;
        }
        self.deliveries_since_check = 0;
        for (id, consumer) in &mut self.all {
            if let Some(limit) = io.frontend.backlog_limit(*id)
                && consumer.leases().set().is_local()
            {
                self.payloads
                    .track(consumer, |one| one.drop_excess(io, limit));
            }
        }
    }

    /// Returns whether the settlement was for one of these consumers.
    #[inline]
    pub(super) fn settle(
        &mut self,
        io: &mut ClientIo,
        settlement: &Settlement,
        is_applied: bool,
    ) -> bool {
        let Some(consumer) = self.all.get_mut(&settlement.consumer) else {
            return false;
        };
        consumer.settle(io, settlement, !self.channel_limits.is_empty(), is_applied);
        if consumer.is_finished() {
            self.forget(io, settlement.consumer);
        }
        true
    }

    pub(super) fn on_settled_by_receipt(
        &mut self,
        io: &mut ClientIo,
        consumer: ConsumerId,
        no: u64,
    ) {
        if let Some(consumer) = self.all.get_mut(&consumer) {
            consumer.on_settled_by_receipt(io, no);
        }
    }

    /// Sets a channel-wide prefetch limit.
    pub fn limit_channel(&mut self, io: &mut ClientIo, channel: ChannelId, prefetch: u16) {
        let leases = self.all.values().map(|one| one.leases());
        let sets = leases
            .filter(|leases| leases.channel() == channel)
            .map(HeldLeases::set);
        self.channel_limits.set(io, channel, prefetch, sets);
    }

    /// Returns the sets that store a prefetch limit of these channels.
    pub(in crate::consume) fn limited_sets(
        &self,
        scope: ChannelScope,
    ) -> impl Iterator<Item = SetId> {
        self.channel_limits.sets(scope)
    }

    /// Begins [`Work::Next`]. If this returns the end of a lease pool, the connection takes its events and calls [`Self::claim`].
    pub fn pool_end(&self, consumer: ConsumerId) -> Option<u64> {
        self.all.get(&consumer)?.pool_end()
    }

    /// Fills a consumer's prefetch with pooled messages before `end`, once it has no other deliveries.
    pub fn claim(&mut self, io: &mut ClientIo, id: ConsumerId, end: u64) {
        let Some(consumer) = self.all.get_mut(&id) else {
            return;
        };
        if consumer.has_queued() {
            return io.work.push(Work::Next(id));
        }
        let may_claim = self.channel_limits.is_empty();
        if self
            .payloads
            .track(consumer, |one| one.claim(io, end, may_claim))
        {
            self.pool_waiters.push((consumer.leases().queue(), id));
        }
    }

    pub(super) fn on_pool_available(&mut self, work: &mut PendingWork, queue: QueueId) {
        for (_, id) in self.pool_waiters.extract_if(.., |(of, _)| *of == queue) {
            if let Some(consumer) = self.all.get_mut(&id) {
                consumer.on_pool_available();
                work.push(Work::Next(id));
            }
        }
    }

    pub fn on_recalled(&mut self, consumer: ConsumerId) {
        if let Some(consumer) = self.all.get_mut(&consumer) {
            consumer.end_resumption(u64::MAX);
        }
    }

    pub fn seek(
        &mut self,
        work: &mut PendingWork,
        consumer: ConsumerId,
        start: StreamStart,
        group: Option<String>,
    ) {
        if let Some(consumer) = self.all.get_mut(&consumer) {
            consumer.seek(work, start, group);
        }
    }

    pub fn on_result(&mut self, io: &mut ClientIo, id: ConsumerId, result: ConsumerResult) {
        match (result, self.all.get_mut(&id)) {
            (ConsumerResult::Subscribed(channel, answer), _) => {
                self.on_subscribed(io, channel, id, answer)
            }
            (ConsumerResult::HomeGone(channel), _) => self.subscribe_again(io, channel, id),
            (ConsumerResult::Unsubscribed(channel, handovers), _) => {
                if handovers == self.handovers || !self.cancel(io, channel, id) {
                    io.frontend.answer_channel(channel, ChannelAnswer::Done);
                    self.detach(io, id);
                }
            }
            (ConsumerResult::CreditSet(reply), _) => self.on_credit_set(io, id, reply),
            (ConsumerResult::DrainPostponed, _) => {
                self.request_leases(io, id, Some(leveret_client::CreditReport::Drain))
            }
            (ConsumerResult::Cancelled, _) => self.on_cancelled(io, id),
            (ConsumerResult::Unreadable(set, delivery), consumer) => {
                io.requeue(
                    consumer.as_ref().map_or(set, |one| one.leases().set()),
                    &delivery,
                );
                if let Some((main, link)) = consumer.and_then(|one| Some((one.main(), one.link()?)))
                {
                    link.unreadable -= u64::from(delivery.count);
                    self.request_leases(io, main, None);
                }
            }
            (ConsumerResult::StreamRead(generation, view), Some(consumer)) => {
                consumer.on_stream_read(&mut io.work, generation, view)
            }
            (ConsumerResult::Announced(until), Some(consumer)) => {
                consumer.end_wait(&mut io.work, until)
            }
            (ConsumerResult::RetryDue, Some(consumer)) => consumer.end_wait(&mut io.work, 0),
            (ConsumerResult::QueueDeleted, Some(consumer)) => {
                // The held deliveries are sent before the cancellation.
                let cancelled = Posted::Consumer(id, ConsumerResult::Cancelled);
                io.work.push_front(Work::Posted(cancelled));
                consumer.end_wait(&mut io.work, u64::MAX);
            }
            (_, None) => {}
        }
    }

    /// Returns the time at which [`Self::on_deadline`] has something to do.
    #[inline]
    pub fn deadline(&self) -> Option<Instant> {
        let deadlines = [self.report_sent_at, self.payloads.check_at()];
        deadlines.into_iter().flatten().min()
    }

    /// Reports sent no-ack messages, and checks the payloads that wait.
    pub fn on_deadline(&mut self, io: &mut ClientIo, now: Instant) {
        self.check_payloads(io, now);
        if self.report_sent_at.take_if(|at| *at <= now).is_some() {
            self.all.values_mut().for_each(|one| one.report_sent(io));
        }
    }
}

/// Makes sure that the no-ack messages which were sent to a consumer are reported soon.
#[inline]
fn expect_report(deadline: &mut Option<Instant>, consumer: &LocalConsumer) {
    if consumer.has_unreported() {
        deadline.get_or_insert_with(|| Instant::now() + REPORT_SENT_WITHIN);
    }
}
