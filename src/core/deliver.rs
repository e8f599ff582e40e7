//! Processes deliveries and replies in the order that the replicas produced them. For a delivery, it reads the body, verifies it and writes
//! it out.
//!
//! Processing pauses when the output buffer is full, when a body must be read from disk, or when this node was unreachable for so long that
//! its leases may have been revoked. It resumes when there is room, the body is loaded, or the broker set has confirmed the leases. A
//! `cancel-ok` goes through the same work queue, so it follows its consumer's last delivery.

use bytes::Bytes;

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{Position, SetId};
use leveret_client::{Lease, OutgoingMessage};
use leveret_cluster::ReadError;
use leveret_queue::batch::{self, Message, MessageView};
use leveret_queue::set::Delivery;

use super::annotations::with_annotations;
use super::connection::{Connection, Loading, Work};
use super::consumer::HolderKind;
use super::links::with_sequence;
use super::receipt::Receipt;
use super::replies::DirectReply;
use super::stats::QueueType;
use super::stream::{matches_stream_filter, with_offset};
use super::traced_deliveries::TracedDelivery;

impl Connection {
    /// Processes the work queue until it is empty or has to wait.
    pub(super) fn process_work_queue(&mut self) {
        while self.frontend.has_room() {
            match self.work.pop_front() {
                None => return,
                Some(Work::Posted(posted)) => self.posted(posted),
                Some(Work::ReadStream(consumer)) => self.read_stream(consumer),
                Some(Work::Next(consumer)) => {
                    self.release_buffered(consumer);
                    self.claim_for_consumer(consumer);
                }
                Some(Work::Get {
                    channel,
                    queue,
                    no_ack,
                }) => self.get(channel, &queue, no_ack),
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
        let mut traced_deliveries = std::mem::take(&mut self.context.trace_events.delivered);
        let rest = self.deliver_each(set, delivery, body, &mut traced_deliveries);
        if !traced_deliveries.is_empty()
            && let Some(entry) = self.consumers.all.get(&consumer)
        {
            let to = (entry.channel, entry.queue, Some(consumer));
            self.record_deliveries(to, redelivered, &mut traced_deliveries);
        }
        self.context.trace_events.delivered = traced_deliveries;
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
        entry.next_no = delivery.first_no + u64::from(delivery.count);
        let (channel, no_ack) = (entry.channel, entry.no_ack);
        let counts = entry.has_delivery_counts
            || (delivery.redelivered && self.frontend.wants_delivery_counts());
        let kind = entry.queue_type();
        let (main, filter) = (entry.main, entry.filter.clone());
        let queue = entry.queue;
        let (reads, receipts) = (entry.reads_retained, entry.receipts);
        let sequence = entry.sequence.clone();
        let stream_end = entry.cursor.as_ref().map(|cursor| cursor.end);
        // Without leases, the connection applies the prefetch itself.
        let has_prefetch = stream_end.is_some() && entry.prefetch > 0;
        let mut prefetch_left = if has_prefetch {
            u64::from(entry.prefetch).saturating_sub(entry.unsettled)
        } else {
            u64::MAX
        };
        let traced = self.context.firehose_enabled();
        let has_credit = self.consumers.credit.contains_key(&main);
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
        while delivery.count > 0 {
            if !self.frontend.has_room() {
                self.settle_skipped(&delivery, skipped);
                return Some(delivery);
            }
            if prefetch_left == 0
                || (has_credit
                    && (self.consumers.credit.get(&main) == Some(&0)
                        || !self.frontend.has_credit(main)))
            {
                self.settle_skipped(&delivery, skipped);
                self.hold_for_credit(delivery, body);
                return None;
            }
            let message = self.message(set, &payload, delivery.first);
            let lost = message.is_none() && delivery.offset.is_some();
            let message = message.filter(|message| {
                filter
                    .as_ref()
                    .is_none_or(|filter| matches_stream_filter(filter, &message.to_message()))
            });
            let message = message.filter(|message| {
                !knows_offsets
                    || self
                        .frontend
                        .selects(main, outgoing(message, message.properties))
            });
            if let Some(message) = message {
                prefetch_left -= 1;
                self.settle_skipped(&delivery, std::mem::take(&mut skipped));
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
                let sent = self.frontend.deliver(
                    channel,
                    main,
                    lease,
                    delivery.redelivered,
                    outgoing(&message, rewritten.as_deref().unwrap_or(message.properties)),
                );
                if !sent {
                    if !no_ack {
                        self.requeue_delivery(set, &delivery);
                    }
                    return None;
                }
                if has_credit {
                    self.use_credit(main, lease);
                }
                if receipts {
                    self.remember_receipt_tag(channel, lease);
                }
                self.context
                    .tally
                    .delivered(channel, kind, no_ack, delivery.redelivered);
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
                self.record_sent(delivery.consumer, message.body.len());
            } else if lost || filter.is_some() {
                skipped += 1;
            }
            delivery.count -= 1;
            delivery.first_no += 1;
            if delivery.count > 0 {
                delivery.first = delivery.first.plus(1);
            }
            if let Some(offset) = &mut delivery.offset {
                *offset += 1;
            }
        }
        self.settle_skipped(&delivery, skipped);
        None
    }

    /// Returns the entry's payload if it is in memory. Otherwise starts loading it from disk.
    fn cached_payload(&mut self, set: SetId, position: Position) -> Option<Bytes> {
        let index = position.index();
        if let Some((entry_set, entry_index, cached_payload)) = &self.loaded {
            if (*entry_set, *entry_index) == (set, index) {
                return Some(cached_payload.clone());
            }
            self.loaded = None;
        }
        let handle = self.node.cluster.set(set)?;
        if let Some(cached_payload) = handle.cached(index) {
            return Some(cached_payload);
        }
        if self.loading.is_none() {
            let handle = handle.clone();
            let load = async move { handle.load(position).await };
            let read = self.node.supervisor.spawn("read bodies", load);
            self.loading = Some(Loading { set, index, read });
        }
        None
    }

    /// Handles the result of loading the entry that the head of the work queue is waiting for.
    pub(super) fn loading_done(&mut self, set: SetId, index: u64, read: Result<Bytes, ReadError>) {
        match (read, self.work.front()) {
            (Ok(payload), _) => self.loaded = Some((set, index, payload)),
            (Err(error), Some(Work::Deliver(entry_set, delivery, _)))
                if (*entry_set, delivery.first.index()) == (set, index) =>
            {
                if let Some(offset) = delivery.offset.filter(|_| {
                    self.consumers
                        .all
                        .get(&delivery.consumer)
                        .is_some_and(|entry| entry.cursor.is_some())
                }) {
                    tracing::debug!(%set, offset, %error, "messages of a stream cannot be read now");
                    return self.reread(delivery.consumer, offset);
                }
                // The lease stays active. When it ends, the messages are redelivered here or on a node with an intact copy.
                tracing::error!(%set, position = ?delivery.first, %error, "messages cannot be read");
                self.node.stats.unreadable.inc_by(u64::from(delivery.count));
                let stream_delivery = delivery.offset.is_some().then_some(*delivery);
                self.work.pop_front();
                if let Some(delivery) = stream_delivery {
                    self.requeue_delivery(set, &delivery);
                }
            }
            // The delivery that was waiting for the entry is gone.
            (Err(_), _) => {}
        }
    }

    fn message<'a>(
        &self,
        set: SetId,
        payload: &'a Bytes,
        position: Position,
    ) -> Option<MessageView<'a>> {
        match batch::view(payload, position.slot()) {
            Ok(message) => Some(message),
            Err(error) => {
                tracing::error!(%set, ?position, %error, "a message cannot be read");
                self.node.stats.unreadable.inc();
                None
            }
        }
    }

    pub(super) fn direct_reply(&mut self, direct_reply: &DirectReply) {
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
            },
        );
        if sent {
            self.context
                .tally
                .delivered(direct_reply.channel, QueueType::Classic, true, false);
        }
    }
}

fn outgoing<'a>(message: &MessageView<'a>, properties: &'a [u8]) -> OutgoingMessage<'a> {
    OutgoingMessage {
        exchange: message.exchange,
        routing_key: message.routing_key,
        properties,
        body: message.body,
    }
}

/// Returns the properties with `x-published-at` added, so that a consumer of retained messages can resume from that time.
fn with_publish_time(message: &Message, payload: &Bytes) -> Bytes {
    let published = batch::stamp(payload).unwrap_or_default().0;
    let published = AMQPValue::LongLongInt(i64::try_from(published).unwrap_or(i64::MAX));
    RawProperties(message.properties.clone())
        .with_headers_set(&[("x-published-at", published)])
        .0
}

/// Returns whether [`with_count_headers`] adds any header.
fn needs_count_headers(counts: bool, delivery: &Delivery) -> bool {
    delivery.offset.is_some() || (counts && delivery.acquired > 0)
}

/// Returns the properties with the delivery counts of a redelivered quorum queue message, or with the offset of a stream message.
pub(super) fn with_count_headers(message: &Message, counts: bool, delivery: &Delivery) -> Bytes {
    if !needs_count_headers(counts, delivery) {
        return message.properties.clone();
    }
    if let Some(offset) = delivery.offset {
        return with_offset(message, offset);
    }
    let mut headers = vec![(
        "x-acquired-count",
        AMQPValue::LongLongInt(i64::from(delivery.acquired)),
    )];
    if delivery.failed > 0 {
        headers.push((
            "x-delivery-count",
            AMQPValue::LongLongInt(i64::from(delivery.failed)),
        ));
    }
    RawProperties(message.properties.clone())
        .with_headers_set(&headers)
        .0
}
