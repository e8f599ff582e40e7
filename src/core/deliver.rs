//! Deliveries and answers, in the order the replicas gave them: read the body, check it, write it out.
//!
//! Stops when the output is high, when a body must come from the disk, or when this node was silent for so long that its
//! leases may be over; goes on when there is room, the body is there, or the set has been asked. A cancel-ok stands in the
//! same line, so it follows the last delivery of its consumer.

use bytes::Bytes;

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{Position, SetId};
use leveret_cluster::ReadError;
use leveret_queue::batch::{self, Message, MessageView};
use leveret_queue::set::Delivery;
use leveret_session::Lease;

use super::connection::{Connection, Loading, Work};
use super::consumer::HolderKind;
use super::held::Delivered;
use super::receipt::Receipt;
use super::replies::DirectReply;
use super::stats::QueueType;
use super::stream::{wanted, with_offset};

impl Connection {
    /// Works off the line as far as it goes.
    pub(super) fn do_work(&mut self) {
        while self.output_low() {
            match self.work.pop_front() {
                None => return,
                Some(Work::Posted(posted)) => self.posted(posted),
                Some(Work::Next(consumer)) => self.next_ahead(consumer),
                Some(Work::Deliver(set, delivery, body)) => {
                    // Woken when the set has been asked whether the lease still runs.
                    if !self.node.cluster.is_sure(set) {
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
    }

    /// Delivers a run; what is left of it if it must wait.
    fn deliver(
        &mut self,
        set: SetId,
        delivery: Delivery,
        body: Option<&Bytes>,
    ) -> Option<Delivery> {
        let (consumer, redelivered) = (delivery.consumer, delivery.redelivered);
        let mut noted = std::mem::take(&mut self.story.delivered);
        let rest = self.deliver_each(set, delivery, body, &mut noted);
        if !noted.is_empty()
            && let Some(entry) = self.consumers.all.get(&consumer)
        {
            let to = (entry.channel, entry.queue, Some(consumer));
            self.note_deliveries(to, redelivered, &mut noted);
        }
        self.story.delivered = noted;
        rest
    }

    fn deliver_each(
        &mut self,
        set: SetId,
        mut delivery: Delivery,
        body: Option<&Bytes>,
        noted: &mut Vec<Delivered>,
    ) -> Option<Delivery> {
        let Some(entry) = self.consumers.all.get_mut(&delivery.consumer) else {
            self.hand_back(set, &delivery);
            return None;
        };
        if entry.kind == HolderKind::Opening {
            entry.early.push((delivery, body.cloned()));
            return None;
        }
        entry.next_no = delivery.first_no + u64::from(delivery.count);
        let (channel, no_ack, counts) = (entry.channel, entry.no_ack, entry.counts);
        let kind = entry.queue_type();
        let (main, filter) = (entry.main, entry.filter.clone());
        let queue = entry.queue;
        let (reads, receipts) = (entry.reads, entry.receipts);
        let rewrites = reads || receipts || is_counted(counts, &delivery);
        let traced = self.is_traced();
        let mut unwanted = 0;
        let known = body.cloned();
        let Some(payload) = known.or_else(|| self.payload(set, delivery.first)) else {
            return Some(delivery);
        };
        while delivery.count > 0 {
            if !self.output_low() {
                self.skip(&delivery, unwanted);
                return Some(delivery);
            }
            let message = self.message(set, &payload, delivery.first);
            let lost = message.is_none() && delivery.offset.is_some();
            let message = message.filter(|message| {
                filter
                    .as_ref()
                    .is_none_or(|filter| wanted(filter, &message.shared()))
            });
            if let Some(message) = message {
                self.skip(&delivery, std::mem::take(&mut unwanted));
                let lease = Lease {
                    consumer: delivery.consumer,
                    no: delivery.first_no,
                };
                let rewritten = rewrites.then(|| {
                    let properties = match reads {
                        true => with_moment(&message.shared(), &payload),
                        false => with_counts(&message.shared(), counts, &delivery),
                    };
                    match receipts {
                        true => {
                            Receipt::new(set, queue, lease).add_to(&self.node.cluster, properties)
                        }
                        false => properties,
                    }
                });
                let sent = self.session.deliver(
                    channel,
                    main,
                    lease,
                    delivery.redelivered,
                    message.exchange,
                    message.routing_key,
                    rewritten.as_deref().unwrap_or(message.properties),
                    message.body,
                );
                if !sent {
                    if !no_ack {
                        self.hand_back(set, &delivery);
                    }
                    return None;
                }
                if receipts {
                    self.receipted(channel, lease);
                }
                self.tally
                    .delivered(channel, kind, no_ack, delivery.redelivered);
                if traced {
                    self.trace_delivery(channel, queue, delivery.redelivered, &message.shared());
                }
                if message.flags.traced {
                    let number = (!no_ack).then_some(lease.no);
                    let properties = RawProperties(payload.slice_ref(message.properties));
                    self.delivered(queue, number, &properties, noted);
                }
                self.sent(delivery.consumer, message.body.len());
            } else if lost || filter.is_some() {
                unwanted += 1;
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
        self.skip(&delivery, unwanted);
        None
    }

    /// The entry, if it is in memory; otherwise it is sent for.
    fn payload(&mut self, set: SetId, position: Position) -> Option<Bytes> {
        let index = position.index();
        if let Some((of, at, payload)) = &self.loaded {
            if (*of, *at) == (set, index) {
                return Some(payload.clone());
            }
            self.loaded = None;
        }
        let handle = self.node.cluster.set(set)?;
        if let Some(payload) = handle.cached(index) {
            return Some(payload);
        }
        if self.loading.is_none() {
            let handle = handle.clone();
            let load = async move { handle.load(position).await };
            let read = self.node.supervisor.spawn("read bodies", load);
            self.loading = Some(Loading { set, index, read });
        }
        None
    }

    /// The entry the head of the line waits for has come, or cannot be had.
    pub(super) fn loading_done(&mut self, set: SetId, index: u64, read: Result<Bytes, ReadError>) {
        match (read, self.work.front()) {
            (Ok(payload), _) => self.loaded = Some((set, index, payload)),
            (Err(error), Some(Work::Deliver(of, delivery, _)))
                if (*of, delivery.first.index()) == (set, index) =>
            {
                // The lease runs: the messages come again when it ends, here or where the bytes are whole.
                tracing::error!(%set, position = ?delivery.first, %error, "messages cannot be read");
                self.node.stats.unreadable.inc_by(u64::from(delivery.count));
                let of_stream = delivery.offset.is_some().then_some(*delivery);
                self.work.pop_front();
                if let Some(delivery) = of_stream {
                    self.hand_back(set, &delivery);
                }
            }
            // Whoever waited for it is gone.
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

    pub(super) fn reply(&mut self, reply: &DirectReply) {
        self.replied(reply.body.len());
        let sent = self.session.deliver(
            reply.channel,
            reply.consumer,
            Lease {
                consumer: reply.consumer,
                no: 0,
            },
            false,
            &reply.exchange,
            &reply.routing_key,
            &reply.properties,
            &reply.body,
        );
        if sent {
            self.tally
                .delivered(reply.channel, QueueType::Classic, true, false);
        }
    }
}

/// The properties, with when the message was published: a reader of the past can go on from there.
fn with_moment(message: &Message, payload: &Bytes) -> Bytes {
    let published = batch::stamp(payload).unwrap_or_default().0;
    let published = AMQPValue::LongLongInt(i64::try_from(published).unwrap_or(i64::MAX));
    RawProperties(message.properties.clone())
        .with_headers_set(&[("x-published-at", published)])
        .0
}

/// Whether [`with_counts`] adds anything.
fn is_counted(counts: bool, delivery: &Delivery) -> bool {
    delivery.offset.is_some() || (counts && delivery.acquired > 0)
}

/// The properties, with the counts a quorum queue's consumer sees on a message that came back, or a stream's offset.
pub(super) fn with_counts(message: &Message, counts: bool, delivery: &Delivery) -> Bytes {
    if !is_counted(counts, delivery) {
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
