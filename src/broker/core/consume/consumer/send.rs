//! Sends a consumer's due messages to the client: reads each from its log entry, filters it, adds the broker's headers, and writes it out.

use std::collections::BTreeMap;

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::{Limit, Position};
use leveret_client::{Lease, OutgoingMessage, SettleOutcome, StreamRunOrigin};
use leveret_queue::batch;
use leveret_queue::batch::MessageView;
use leveret_queue::set::{Annotations, Delivery};

use crate::consume::consumer::{ConsumerStage, Flow, LocalConsumer};
use crate::consume::leases::{TraceSubject, TracedDeliveries};
use crate::observe::stats::QueueType;
use crate::rules::answers::settle_command;
use crate::rules::headers::{
    first_location, needs_count_headers, with_annotations, with_count_headers, with_publish_time,
    with_sequence,
};
use crate::rules::stream::matches_stream_filter;
use crate::work::{ClientIo, Work};

/// The most bytes of unwanted messages that fill a gap, which cost less than a round trip. Each message counts 64 more.
const FILLED_GAP_BYTES_MAX: Limit<usize> = Limit::new(16 * 1024, 1);

/// The result of an attempt to send.
#[derive(Default)]
pub(in crate::consume) struct SentMessages {
    pub count: u32,
    /// Whether the broker set must be allowed more leases for the client's link credit.
    pub needs_leases: bool,
}

/// The reason why no more messages of a run are sent now.
enum RunEnd {
    Complete,
    NoRoom,
    NoCredit,
    ConsumerGone,
}

/// The headers that the messages of one run get.
struct RunHeaders {
    annotations: BTreeMap<Position, Annotations>,
    has_counts: bool,
    /// Whether the messages carry their source and position.
    has_sequence: bool,
}

impl LocalConsumer {
    /// Handles [`Work::Send`]: sends as much as the output buffer and the client's link `credit` allow.
    #[inline]
    pub(in crate::consume) fn send(
        &mut self,
        io: &mut ClientIo,
        until: u64,
        credit: Option<u32>,
    ) -> SentMessages {
        self.unsent.make_due(until);
        let mut sent = SentMessages::default();
        while let Some((mut delivery, loaded)) = self.unsent.next() {
            if self.has_lost(io, &delivery) {
                self.unsent.pop();
                io.requeue(self.leases.set(), &delivery);
                continue;
            }
            if self.stage == ConsumerStage::Opening || io.is_client_gone {
                self.unsent.hold();
                break;
            }
            self.leases.set_next_no(delivery.last_no() + 1);
            let loaded = loaded.cloned();
            let payload =
                (io.frontend.has_room()).then(|| self.next_payload(io, &delivery, loaded));
            let Some(Some(payload)) = payload else {
                io.work.push_front(Work::Send(self.leases.id(), until));
                return sent;
            };
            if self.awaits_retry {
                self.end_retries(io, &delivery);
            }
            if !self.announcements.covers(&delivery) && self.must_announce(io) {
                self.announce(io, &payload);
                break;
            }
            let (credit, mut run) = (credit.map(|all| all - sent.count), SentMessages::default());
            match self.send_messages(io, &mut delivery, &payload, credit, &mut run) {
                RunEnd::NoRoom => self.unsent.set_rest(delivery),
                RunEnd::NoCredit => {
                    self.unsent.set_rest(delivery);
                    self.unsent.hold();
                }
                RunEnd::ConsumerGone if !self.settings.config.no_ack => {
                    self.unsent.pop();
                    self.requeue(io, &delivery);
                }
                RunEnd::ConsumerGone | RunEnd::Complete => _ = self.unsent.pop(),
            }
            sent.count += run.count;
            sent.needs_leases |= run.needs_leases;
        }
        self.end_read_turn();
        sent
    }

    /// Sends the first messages of `delivery`, and leaves the others in it.
    fn send_messages(
        &mut self,
        io: &mut ClientIo,
        delivery: &mut Delivery,
        payload: &Bytes,
        credit: Option<u32>,
        run: &mut SentMessages,
    ) -> RunEnd {
        let (channel, queue, main) = (self.leases.channel(), self.leases.queue(), self.main);
        if credit.is_none() && !io.frontend.has_credit(main) {
            return RunEnd::NoCredit;
        }
        let (no_ack, redelivered) = (self.settings.config.no_ack, delivery.redelivered);
        let (mut allowed, mut knows_offsets) = (credit.map_or(u64::MAX, u64::from), false);
        if let Flow::Cursor(cursor) = &self.flow {
            let stored_at = batch::published_at(payload, delivery.first.slot()).unwrap_or_default();
            knows_offsets = io.frontend.begin_stream_run(
                main,
                StreamRunOrigin {
                    entry: delivery.first.index(),
                    stored_at,
                    stream_end: cursor.end(),
                    end: delivery.last_no(),
                },
            );
            // Without leases, the connection applies the prefetch itself.
            if self.settings.prefetch > 0 {
                allowed =
                    allowed.min(u64::from(self.settings.prefetch).saturating_sub(self.unsettled));
            }
        }
        let headers = self.headers_for(io, delivery, knows_offsets);
        let has_firehose = io.context.firehose_enabled();
        let mut traced = TracedDeliveries::new(redelivered);
        let (mut skipped, mut bytes, mut last_sent) = (0, 0, 0);
        let mut gap_end = 0;
        let end = loop {
            if delivery.count == 0 {
                break RunEnd::Complete;
            }
            if !io.frontend.has_room() {
                break RunEnd::NoRoom;
            }
            if u64::from(run.count) == allowed
                || (credit.is_some() && !io.frontend.has_credit(main))
            {
                break RunEnd::NoCredit;
            }
            match &batch::view(payload, delivery.first.slot()) {
                Ok(message)
                    if delivery.first_no < gap_end || self.selects(io, message, knows_offsets) =>
                {
                    self.settle_skipped(io, delivery, std::mem::take(&mut skipped));
                    let lease = Lease {
                        consumer: delivery.consumer,
                        no: delivery.first_no,
                    };
                    let rewritten = headers
                        .as_ref()
                        .map(|headers| self.rewrite(io, headers, message, delivery));
                    let properties = rewritten.as_deref().unwrap_or(message.properties);
                    if !io.frontend.deliver(
                        channel,
                        main,
                        lease,
                        redelivered,
                        outgoing(message, properties),
                    ) {
                        break RunEnd::ConsumerGone;
                    }
                    run.count += 1;
                    bytes += message.body.len();
                    last_sent = lease.no;
                    self.leases.remember_tag(io, lease.no);
                    if has_firehose {
                        io.context.firehose_delivery(
                            channel,
                            queue,
                            redelivered,
                            &message.to_message(),
                        );
                    }
                    if message.flags.traced {
                        let properties = RawProperties(payload.slice_ref(message.properties));
                        traced.add(&io.node, queue, (!no_ack).then_some(lease.no), &properties);
                    }
                }
                Ok(_) => {
                    if skipped == 0
                        && let Some(end) = self.end_of_short_gap(io, delivery, payload)
                    {
                        gap_end = end;
                        continue;
                    }
                    skipped += 1;
                }
                Err(error) => {
                    tracing::error!(set = %self.leases.set(), position = ?delivery.first, %error, "a message cannot be read");
                    io.node.stats.unreadable.inc();
                    if delivery.offset.is_some() {
                        skipped += 1;
                    } else {
                        run.needs_leases = self.link().is_some();
                        self.skip_unreadable(
                            io,
                            Delivery {
                                count: 1,
                                ..*delivery
                            },
                        );
                    }
                }
            }
            advance(delivery);
        };
        if run.count > 0 {
            run.needs_leases |= self.link().is_some_and(|link| link.pass(last_sent));
            io.context.tally.delivered(
                channel,
                self.leases.queue_type(),
                (no_ack, redelivered),
                run.count.into(),
            );
            self.record_sent(io, run.count, bytes);
        }
        self.settle_skipped(io, delivery, skipped);
        if !traced.is_empty() {
            self.leases
                .trace_deliveries(io, &self.trace_subject(), traced);
        }
        end
    }

    /// Returns the number of the run's next selected message, if the front end wants the messages before it too.
    fn end_of_short_gap(
        &self,
        io: &mut ClientIo,
        delivery: &Delivery,
        payload: &Bytes,
    ) -> Option<u64> {
        let mut room = io
            .frontend
            .fills_filter_gaps()
            .then_some(FILLED_GAP_BYTES_MAX.get())?;
        for at in 0..delivery.count {
            let message = batch::view(payload, delivery.first.slot() + at).ok()?;
            if self.selects(io, &message, false) {
                return Some(delivery.first_no + u64::from(at));
            }
            room = room.checked_sub(message.properties.len() + message.body.len() + 64)?;
        }
        None
    }

    /// Returns whether a message passes the consumer's stream filter, and that of its front end.
    #[inline]
    fn selects(&self, io: &mut ClientIo, message: &MessageView<'_>, asks_frontend: bool) -> bool {
        let filter = self.settings.filter.as_ref();
        filter.is_none_or(|filter| matches_stream_filter(filter, &message.to_message()))
            && (!asks_frontend
                || io
                    .frontend
                    .selects(self.main, outgoing(message, message.properties)))
    }

    /// Returns `None` if the messages of a run are sent as they are stored.
    #[inline]
    fn headers_for(
        &self,
        io: &ClientIo,
        delivery: &Delivery,
        knows_offsets: bool,
    ) -> Option<RunHeaders> {
        let (set, queue) = (self.leases.set(), self.leases.queue());
        let has_counts = self.leases.queue_type() == QueueType::Quorum
            || (delivery.redelivered && io.frontend.wants_delivery_counts());
        let handle = delivery
            .redelivered
            .then(|| io.node.cluster.set(set))
            .flatten();
        let annotations =
            handle.map(|handle| handle.annotations(queue, delivery.first, delivery.count));
        // A rewind delivers a position again on purpose.
        let has_sequence = self.settings.sequence_header.is_some() && !io.node.can_rewind(queue);
        let rewrites = has_sequence
            || annotations.as_ref().is_some_and(|all| !all.is_empty())
            || self.settings.config.read_only
            || self.leases.has_receipts()
            || (!knows_offsets && needs_count_headers(has_counts, delivery));
        rewrites.then(|| RunHeaders {
            annotations: annotations.unwrap_or_default(),
            has_counts,
            has_sequence,
        })
    }

    /// Returns the properties of the first message of `delivery`.
    fn rewrite(
        &self,
        io: &ClientIo,
        headers: &RunHeaders,
        view: &MessageView<'_>,
        delivery: &Delivery,
    ) -> Bytes {
        let mut message = view.to_message();
        message.properties =
            with_annotations(message.properties, headers.annotations.get(&delivery.first));
        let mut properties = if self.settings.config.read_only {
            with_publish_time(&message, view.payload, delivery.first.slot())
        } else {
            with_count_headers(&message, headers.has_counts, delivery)
        };
        if let Some(header) = self
            .settings
            .sequence_header
            .as_ref()
            .filter(|_| headers.has_sequence)
        {
            let (set, position) = first_location(view.payload, self.leases.set(), delivery.first);
            let source = io.node.source_id(self.leases.queue(), set);
            properties = with_sequence(RawProperties(properties), header, source, position).0;
        }
        self.leases
            .with_receipt(&io.node, delivery.first_no, properties)
    }

    /// Settles the `count` messages before `delivery`, which were filtered out or could not be read. Stream leases have no deadline, so
    /// their credit would otherwise be lost.
    #[inline]
    fn settle_skipped(&mut self, io: &mut ClientIo, delivery: &Delivery, count: u32) {
        if count == 0 || self.has_cursor() {
            return;
        }
        if self.settings.config.no_ack {
            return self.record_sent(io, count, 0);
        }
        let leases = delivery.first_no - u64::from(count)..=delivery.first_no - 1;
        let settle = settle_command(delivery.consumer, leases, SettleOutcome::Ack);
        io.context.push(self.leases.set(), &settle);
    }

    fn trace_subject(&self) -> TraceSubject {
        let (config, is_stream) = (
            &self.settings.config,
            self.leases.queue_type() == QueueType::Stream,
        );
        TraceSubject {
            tag_of: Some(self.main),
            leases: !(is_stream || config.no_ack || config.read_only),
            visibility: config.visibility,
            reads: config.read_only && !is_stream,
        }
    }
}

/// Removes the first message from a run.
#[inline]
fn advance(delivery: &mut Delivery) {
    delivery.count -= 1;
    delivery.first_no += 1;
    if delivery.count > 0 {
        delivery.first = delivery.first.plus(1);
    }
    if let Some(offset) = &mut delivery.offset {
        *offset += 1;
    }
}

fn outgoing<'a>(message: &MessageView<'a>, properties: &'a [u8]) -> OutgoingMessage<'a> {
    OutgoingMessage {
        exchange: message.exchange,
        routing_key: message.routing_key,
        properties,
        body: message.body,
        source: Some(message.payload),
    }
}
