//! Processes deliveries and replies in the order that the replicas produced them. For a delivery, it reads the body, verifies it and writes
//! it out.
//!
//! Processing pauses when the output buffer is full, when a body must be read from disk, or when this node was unreachable for so long that
//! its leases may have been revoked. It resumes when there is room, the body is loaded, or the broker set has confirmed the leases. A
//! `cancel-ok` goes through the same work queue, so it follows its consumer's last delivery.

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::SetId;
use leveret_client::{Lease, OutgoingMessage};
use leveret_queue::batch;
use leveret_queue::batch::MessageView;
use leveret_queue::set::Delivery;

use crate::connection::consume::consumer::HolderKind;
use crate::connection::consume::traced_deliveries::TracedDelivery;
use crate::connection::{Connection, Work};
use crate::node::receipt::Receipt;
use crate::node::replies::DirectReply;
use crate::observe::stats::QueueType;
use crate::rules::headers::{
    needs_count_headers, with_annotations, with_count_headers, with_publish_time, with_sequence,
};
use crate::rules::stream::matches_stream_filter;

/// The reason why no more messages of a run are delivered now.
enum RunEnd {
    Complete,
    NoRoom,
    NoCredit,
    ConsumerGone,
}

impl Connection {
    /// Processes the work queue until it is empty or has to wait.
    pub(in crate::connection) fn process_work_queue(&mut self) {
        while self.frontend.has_room() {
            match self.work.pop_front() {
                None => return,
                Some(Work::Posted(posted)) => self.posted(posted),
                Some(Work::Announce(consumer)) => self.announce(consumer),
                Some(Work::ReadStream(consumer)) => self.read_stream(consumer),
                Some(Work::Next(consumer)) => {
                    self.release_buffered(consumer);
                    self.claim_for_consumer(consumer);
                }
                Some(Work::Get { channel, queue }) => self.get(channel, &queue, false),
                Some(Work::Deliver(set, delivery, body)) => {
                    // The connection is woken once the broker set has confirmed whether the lease is still valid.
                    if !self.node.cluster.leases_valid(set) {
                        self.work.push_front(Work::Deliver(set, delivery, body));
                        return;
                    }
                    if let Some(rest) = self.deliver(set, delivery, body.as_ref()) {
                        self.work.push_front(Work::Deliver(set, rest, body));
                        return;
                    }
                }
            }
        }
        if self.consumers.may_drop {
            self.drop_excess_backlog();
        }
    }

    /// Delivers a run. Returns the undelivered remainder if it has to wait.
    fn deliver(
        &mut self,
        set: SetId,
        delivery: Delivery,
        body: Option<&Bytes>,
    ) -> Option<Delivery> {
        let (consumer, redelivered) = (delivery.consumer, delivery.redelivered);
        let mut traced_deliveries = std::mem::take(&mut self.delivery_traces.unrecorded);
        let rest = self.deliver_each(set, delivery, body, &mut traced_deliveries);
        if !traced_deliveries.is_empty()
            && let Some(entry) = self.consumers.all.get(&consumer)
        {
            let to = (entry.channel, entry.queue, Some(consumer));
            self.record_deliveries(to, redelivered, &mut traced_deliveries);
        }
        self.delivery_traces.unrecorded = traced_deliveries;
        rest
    }

    fn deliver_each(
        &mut self,
        set: SetId,
        mut delivery: Delivery,
        body: Option<&Bytes>,
        traced_deliveries: &mut Vec<TracedDelivery>,
    ) -> Option<Delivery> {
        let Some(entry) = self.consumers.all.get_mut(&delivery.consumer) else {
            self.requeue_delivery(set, &delivery);
            return None;
        };
        // A delivery must not overtake those that are held.
        if entry.kind == HolderKind::Opening || !entry.early.is_empty() {
            entry.early.push((delivery, body.cloned()));
            return None;
        }
        if (entry.no_ack || entry.link.is_some()) && self.hold_unannounced(&delivery, body) {
            return None;
        }
        let entry = self.consumers.all.get_mut(&delivery.consumer)?;
        entry.next_no = delivery.first_no + u64::from(delivery.count);
        let (channel, no_ack) = (entry.channel, entry.no_ack);
        let counts = entry.has_delivery_counts
            || (delivery.redelivered && self.frontend.wants_delivery_counts());
        let kind = entry.queue_type();
        let (main, filter) = (entry.main, entry.filter.clone());
        let queue = entry.queue;
        let (reads, receipts) = (entry.reads_retained, entry.receipts.is_some());
        // A rewind delivers a position again on purpose.
        let sequence = entry
            .sequence
            .clone()
            .filter(|_| !self.node.can_rewind(queue));
        let stream_end = entry.cursor.as_ref().map(|cursor| cursor.end);
        // Without leases, the connection applies the prefetch itself.
        let has_prefetch = stream_end.is_some() && entry.prefetch > 0;
        let prefetch_left =
            has_prefetch.then(|| u64::from(entry.prefetch).saturating_sub(entry.unsettled));
        let credit = self.consumers.credit.get(&main).copied().map(u64::from);
        let allowed = prefetch_left
            .unwrap_or(u64::MAX)
            .min(credit.unwrap_or(u64::MAX));
        let traced = self.context.firehose_enabled();
        let mut skipped = 0;
        let inline_payload = body.cloned();
        let Some(payload) = inline_payload.or_else(|| self.cached_payload(set, delivery.first))
        else {
            return Some(delivery);
        };
        let knows_offsets = stream_end.is_some_and(|end| {
            self.frontend
                .begin_stream_run(main, batch::stamp(&payload).unwrap_or_default(), end)
        });
        let handle = self.node.cluster.set(set).filter(|_| delivery.redelivered);
        let annotated = handle
            .map(|handle| handle.annotations(queue, delivery.first, delivery.count))
            .unwrap_or_default();
        let rewrites = sequence.is_some()
            || !annotated.is_empty()
            || reads
            || receipts
            || (!knows_offsets && needs_count_headers(counts, &delivery));
        let (mut sent, mut sent_bytes, mut last_sent) = (0u32, 0, None);
        let end = loop {
            if delivery.count == 0 {
                break RunEnd::Complete;
            }
            if !self.frontend.has_room() {
                break RunEnd::NoRoom;
            }
            if u64::from(sent) == allowed || (credit.is_some() && !self.frontend.has_credit(main)) {
                break RunEnd::NoCredit;
            }
            let view = batch::view(&payload, delivery.first.slot());
            if let Err(error) = view {
                tracing::error!(%set, position = ?delivery.first, %error, "a message cannot be read");
                self.node.stats.unreadable.inc();
            }
            if let Ok(message) = &view
                && filter
                    .as_ref()
                    .is_none_or(|filter| matches_stream_filter(filter, &message.to_message()))
                && (!knows_offsets
                    || self
                        .frontend
                        .selects(main, outgoing(message, message.properties)))
            {
                if skipped > 0 {
                    self.settle_skipped(&delivery, std::mem::take(&mut skipped));
                }
                let lease = Lease {
                    consumer: delivery.consumer,
                    no: delivery.first_no,
                };
                let rewritten = rewrites.then(|| {
                    let mut message = message.to_message();
                    message.properties =
                        with_annotations(message.properties, annotated.get(&delivery.first));
                    let mut properties = match reads {
                        true => with_publish_time(&message, &payload),
                        false => with_count_headers(&message, counts, &delivery),
                    };
                    if let Some((header, source)) = &sequence {
                        properties = with_sequence(
                            RawProperties(properties),
                            header,
                            *source,
                            delivery.first,
                        )
                        .0;
                    }
                    match receipts {
                        true => {
                            Receipt::new(set, queue, lease).add_to(&self.node.cluster, properties)
                        }
                        false => properties,
                    }
                });
                let is_sent = self.frontend.deliver(
                    channel,
                    main,
                    lease,
                    delivery.redelivered,
                    outgoing(message, rewritten.as_deref().unwrap_or(message.properties)),
                );
                if !is_sent {
                    break RunEnd::ConsumerGone;
                }
                (sent, sent_bytes, last_sent) =
                    (sent + 1, sent_bytes + message.body.len(), Some(lease));
                if receipts {
                    self.remember_receipt_tag(channel, lease);
                }
                if traced {
                    self.context.firehose_delivery(
                        channel,
                        queue,
                        delivery.redelivered,
                        &message.to_message(),
                    );
                }
                if message.flags.traced {
                    let number = (!no_ack).then_some(lease.no);
                    let properties = RawProperties(payload.slice_ref(message.properties));
                    self.collect_traced_delivery(queue, number, &properties, traced_deliveries);
                }
            } else if (view.is_err() && delivery.offset.is_some()) || filter.is_some() {
                skipped += 1;
            } else if view.is_err() {
                let one = Delivery {
                    count: 1,
                    ..delivery
                };
                self.skip_unreadable(set, one);
            }
            delivery.count -= 1;
            delivery.first_no += 1;
            if delivery.count > 0 {
                delivery.first = delivery.first.plus(1);
            }
            if let Some(offset) = &mut delivery.offset {
                *offset += 1;
            }
        };
        if let Some(last) = last_sent {
            if credit.is_some() {
                self.use_credit(main, sent, last);
            }
            self.context.tally.delivered(
                channel,
                kind,
                (no_ack, delivery.redelivered),
                sent.into(),
            );
            self.record_sent(delivery.consumer, sent, sent_bytes);
        }
        self.settle_skipped(&delivery, skipped);
        match end {
            RunEnd::NoRoom => return Some(delivery),
            RunEnd::NoCredit => self.hold_for_credit(delivery, body),
            RunEnd::ConsumerGone if !no_ack => self.requeue_delivery(set, &delivery),
            RunEnd::ConsumerGone | RunEnd::Complete => {}
        }
        None
    }

    pub(in crate::connection) fn direct_reply(&mut self, direct_reply: &DirectReply) {
        self.release_reply_bytes(direct_reply.body.len());
        let sent = self.frontend.deliver(
            direct_reply.channel,
            direct_reply.consumer,
            Lease {
                consumer: direct_reply.consumer,
                no: 0,
            },
            false,
            OutgoingMessage {
                exchange: &direct_reply.exchange,
                routing_key: &direct_reply.routing_key,
                properties: &direct_reply.properties,
                body: &direct_reply.body,
                source: Some(&direct_reply.body),
            },
        );
        if sent {
            self.context.tally.delivered(
                direct_reply.channel,
                QueueType::Classic,
                (true, false),
                1,
            );
        }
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
