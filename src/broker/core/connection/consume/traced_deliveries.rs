//! Records message trace events for deliveries and settlements, and tracks traced messages in between.
//!
//! Each consumer has a map of its unsettled runs, keyed by the last delivery number of each, so that settling the start of a run moves
//! nothing. There are never more runs than unsettled messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp::RawProperties;
use leveret_base::{ChannelId, Clock, ConsumerId, HashMap, Millis, QueueId, SystemClock};
use leveret_queue::set::Outcome;
use leveret_topology::QueueRecord;
use leveret_trace::{Field, Kind, MessageSequence, Span, SpanKind, fields};

use crate::connection::Connection;
use crate::publish::trace::message_trace::{span_attributes, trace_id_of, traceparent};

/// Consecutive traced messages delivered to one consumer.
#[derive(Debug)]
struct TracedRun {
    row: MessageSequence,
    /// The span started at delivery. A run with a span has exactly one message.
    span: Option<Box<Span>>,
}

/// A run of traced messages that is being delivered to a consumer.
#[derive(Debug)]
pub(crate) struct TracedDelivery {
    held: TracedRun,
    /// The offset of the first message's trace ID within its encoded properties.
    uid_at: usize,
}

impl TracedDelivery {
    /// Appends the next message if its properties have the next trace ID at the same offset. An accidental match is so unlikely that the
    /// headers need not be parsed.
    fn try_append(&mut self, number: Option<u64>, properties: &RawProperties) -> bool {
        let row = &mut self.held.row;
        row.next().is_some_and(|next| {
            let text = next.as_bytes();
            let found = properties.0.get(self.uid_at..self.uid_at + text.len());
            found == Some(text) && row.try_push(&next, number)
        })
    }
}

/// The unsettled traced messages of one consumer.
#[derive(Debug, Default)]
struct UnsettledRuns(BTreeMap<u64, TracedRun>);

impl UnsettledRuns {
    /// Adds a delivered run. Delivery numbers only increase.
    fn push(&mut self, first: u64, held: TracedRun) {
        self.0.insert(first + held.row.times - 1, held);
    }

    /// Returns the runs, or parts of runs, within this range of delivery numbers.
    fn range(&self, (first, last): (u64, u64)) -> impl Iterator<Item = MessageSequence> {
        let runs = self.0.range(first..);
        runs.map_while(move |(end, held)| {
            let start = end + 1 - held.row.times;
            let (from, to) = (first.max(start), last.min(*end));
            (start <= last).then(|| held.row.slice(from - start, to + 1 - from))
        })
    }

    /// Removes the messages within this range of delivery numbers, and passes them to `taken`.
    fn take(
        &mut self,
        (first, last): (u64, u64),
        mut taken: impl FnMut(MessageSequence, Option<Box<Span>>),
    ) {
        while let Some((end, held)) = self.0.range_mut(first..).next() {
            let (end, row) = (*end, held.row);
            let start = end + 1 - row.times;
            if start > last {
                return;
            }
            let (from, to) = (first.max(start), last.min(end));
            let mut span = None;
            if to < end {
                held.row = row.slice(to + 1 - start, end - to);
            } else {
                span = self.0.remove(&end).and_then(|held| held.span);
            }
            if from > start {
                let (row, span) = (row.slice(0, from - start), None);
                self.0.insert(from - 1, TracedRun { row, span });
            }
            taken(row.slice(from - start, to + 1 - from), span);
        }
    }
}

/// The trace state of one consumer of a queue.
#[derive(Debug)]
pub(crate) struct TracedConsumer {
    /// All encoded fields that describe the consumer, for delivery events.
    delivery_fields: Arc<[u8]>,
    /// The encoded vhost, queue and consumer, for later events.
    settlement_fields: Arc<[u8]>,
    held: UnsettledRuns,
    /// The consumer reads retained copies (`x-rewind-to`), so its acknowledgements settle nothing in the queue.
    reads: bool,
}

/// A connection's state for the traces of its deliveries.
#[derive(Debug, Default)]
pub(crate) struct DeliveryTraces {
    consumers: HashMap<ConsumerId, TracedConsumer>,
    /// A reusable buffer for deliveries that are yet to be recorded. It is empty between runs.
    pub unrecorded: Vec<TracedDelivery>,
}

impl Connection {
    fn traced_consumer(
        &mut self,
        (channel, queue, consumer): (ChannelId, QueueId, Option<ConsumerId>),
    ) -> Option<TracedConsumer> {
        let topology = &self.node.cluster.topology;
        let record = topology.read(|topology| topology.queue_by_id(queue).cloned())?;
        let entry = consumer.and_then(|consumer| self.consumers.all.get(&consumer));
        let consumer_visibility = entry.and_then(|entry| entry.config?.visibility);
        let lease =
            consumer_visibility.unwrap_or_else(|| self.node.cluster.config_of(&record).visibility);
        let reads = entry.is_some_and(|entry| entry.reads_retained && !entry.stream);
        let leases = entry.is_some_and(|entry| !entry.stream && !entry.no_ack) && !reads;
        let tag = entry.and_then(|entry| self.frontend.consumer_tag(channel, entry.main));
        let client_fields = self.context.client_fields();
        Some(TracedConsumer {
            delivery_fields: fields(|fields| {
                fields
                    .append_encoded(&client_fields)
                    .number(Field::Channel, channel.0.into());
                fields.text(Field::Queue, &record.name);
                if let Some(tag) = tag {
                    fields.text(Field::ConsumerTag, tag);
                }
                if let Some(consumer) = consumer {
                    fields.number(Field::Consumer, consumer.0);
                }
                if leases {
                    fields.number(Field::LeasedFor, lease.0);
                }
            })
            .into(),
            settlement_fields: fields(|fields| {
                fields.text(Field::Vhost, &*record.vhost);
                fields.text(Field::Queue, &record.name);
                if let Some(consumer) = consumer {
                    fields.number(Field::Consumer, consumer.0);
                }
            })
            .into(),
            held: UnsettledRuns::default(),
            reads,
        })
    }

    /// Collects a delivered traced message, to be [recorded](Self::record_deliveries) together with its neighbours.
    pub(in crate::connection) fn collect_traced_delivery(
        &self,
        queue: QueueId,
        number: Option<u64>,
        properties: &RawProperties,
        deliveries: &mut Vec<TracedDelivery>,
    ) {
        if self.node.trace.spans.is_none()
            && let Some(last) = deliveries.last_mut()
            && last.try_append(number, properties)
        {
            return;
        }
        let Some(uid) = trace_id_of(properties) else {
            return;
        };
        let span = self.node.trace.spans.as_ref().and_then(|_| {
            let (parent, about) = (traceparent(properties), span_attributes(&uid, properties));
            let topology = &self.node.cluster.topology;
            let name = |queue: &QueueRecord| queue.name.clone();
            let queue_name = topology.read(|topology| topology.queue_by_id(queue).map(name))?;
            let (kind, now) = (SpanKind::Consumer, SystemClock.now());
            Span::begin(kind, &uid, parent.as_deref(), now, queue_name, about)
        });
        let text = uid.as_bytes();
        let uid_at = properties.0.windows(text.len()).position(|at| at == text);
        deliveries.push(TracedDelivery {
            held: TracedRun {
                row: MessageSequence::new(uid, number),
                span: span.map(Box::new),
            },
            uid_at: uid_at.unwrap_or_default(),
        });
    }

    /// Records that traced messages of a queue were delivered to the client, with or without a lease.
    pub(in crate::connection) fn record_deliveries(
        &mut self,
        to: (ChannelId, QueueId, Option<ConsumerId>),
        redelivered: bool,
        deliveries: &mut Vec<TracedDelivery>,
    ) {
        let known =
            to.2.and_then(|consumer| self.delivery_traces.consumers.remove(&consumer));
        let Some(mut holder) = known.or_else(|| self.traced_consumer(to)) else {
            return deliveries.clear();
        };
        let (trace, now) = (&self.node.trace, SystemClock.now());
        let gathered = &mut self.context.trace_events.buffered;
        let kind = if holder.reads {
            Kind::Read
        } else {
            Kind::Delivered
        };
        for TracedDelivery { held, .. } in &*deliveries {
            let run = gathered.run(trace, kind, now, &holder.delivery_fields);
            run.add(&held.row, |fields| {
                if redelivered {
                    fields.number(Field::Redelivered, 1);
                }
            });
        }
        for TracedDelivery { held, .. } in deliveries.drain(..) {
            match (held.row.number, held.span, &trace.spans) {
                (Some(number), span, _) => {
                    let row = held.row;
                    holder.held.push(number, TracedRun { row, span });
                }
                (None, Some(span), Some(spans)) => spans.submit(*span),
                _ => {}
            }
        }
        if let Some(consumer) = to.2 {
            self.delivery_traces.consumers.insert(consumer, holder);
        }
    }

    /// Records that the client settled this range of a consumer's leases.
    pub(super) fn record_settled(
        &mut self,
        consumer: ConsumerId,
        range: (u64, u64),
        outcome: &Outcome,
    ) {
        let kind = match outcome {
            Outcome::Ack | Outcome::Delete => Kind::Acked,
            Outcome::Reject => Kind::Rejected,
            Outcome::Requeue { .. } => Kind::Requeued,
            Outcome::Extend { visibility } => {
                return self.record_extended(consumer, range, *visibility);
            }
        };
        self.record_leases_ended(consumer, range, kind);
    }

    fn record_extended(&mut self, consumer: ConsumerId, range: (u64, u64), by: Millis) {
        let Some(holder) = self
            .delivery_traces
            .consumers
            .get(&consumer)
            .filter(|holder| !holder.reads)
        else {
            return;
        };
        let (trace, now) = (&self.node.trace, SystemClock.now());
        let gathered = &mut self.context.trace_events.buffered;
        for row in holder.held.range(range) {
            let run = gathered.run(trace, Kind::Extended, now, &holder.settlement_fields);
            run.add(&row, |fields| {
                fields.number(Field::LeasedFor, by.0);
            });
        }
    }

    /// Records that this lease was settled by its receipt.
    pub(super) fn record_settled_by_receipt(&mut self, consumer: ConsumerId, no: u64) {
        self.record_leases_ended(consumer, (no, no), Kind::Settled);
    }

    /// Records that a consumer is gone. Its messages are recorded as released, unless its leases outlive it.
    pub(super) fn record_released(&mut self, consumer: ConsumerId) {
        let config = self.consumers.all.get(&consumer).and_then(|one| one.config);
        if config.is_none_or(|config| !config.keep_leases) {
            self.record_leases_ended(consumer, (0, u64::MAX), Kind::Released);
        }
        self.delivery_traces.consumers.remove(&consumer);
    }

    fn record_leases_ended(&mut self, consumer: ConsumerId, range: (u64, u64), kind: Kind) {
        if self.delivery_traces.consumers.is_empty() {
            return;
        }
        let Some(TracedConsumer {
            settlement_fields,
            held,
            reads,
            ..
        }) = self.delivery_traces.consumers.get_mut(&consumer)
        else {
            return;
        };
        let (trace, now) = (&self.node.trace, SystemClock.now());
        let gathered = &mut self.context.trace_events.buffered;
        held.take(range, |row, span| {
            if !*reads {
                gathered
                    .run(trace, kind, now, settlement_fields)
                    .add(&row, |_| {});
            }
            if let (Some(spans), Some(span)) = (&trace.spans, span) {
                let failed = (kind != Kind::Acked).then(|| kind.name());
                spans.submit(span.end(SystemClock.now(), failed));
            }
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_trace::Uid;

    #[test]
    fn messages_settled_in_any_order_are_reported_once_and_runs_stay_bounded() {
        let first = Uid::new();
        let uid = |number: u64| first.plus(number);
        let mut all = UnsettledRuns::default();
        let mut taken = Vec::new();
        let mut take = |all: &mut UnsettledRuns, range| {
            all.take(range, |row, _| {
                let number = row.number.unwrap();
                taken.extend((0..row.times).map(|nth| (number + nth, row.slice(nth, 1).uid)));
            });
        };
        // Runs of a hundred messages, in which every third message is settled last.
        for number in (0..10_000).step_by(100) {
            let mut row = MessageSequence::new(uid(number), Some(number));
            for next in number + 1..number + 100 {
                assert!(row.try_push(&uid(next), Some(next)));
            }
            all.push(number, TracedRun { row, span: None });
        }
        for number in 0..10_000 {
            if number % 3 != 0 {
                take(&mut all, (number, number));
            }
        }
        let left: Vec<MessageSequence> = all.range((1, 9_000)).collect();
        let expected = (3..=9_000).step_by(3);
        assert!(
            left.iter()
                .map(|row| (row.number, row.uid, row.times))
                .eq(expected.map(|number| (Some(number), uid(number), 1)))
        );
        assert_eq!(all.0.len(), 3_334);
        take(&mut all, (2, 9_000));
        take(&mut all, (2, 9_000));
        take(&mut all, (0, u64::MAX));
        assert!(all.0.is_empty());
        taken.sort_unstable_by_key(|(number, _)| *number);
        assert!(
            taken
                .into_iter()
                .eq((0..10_000).map(|number| (number, uid(number))))
        );
    }

    #[test]
    fn run_can_be_settled_from_start_end_and_middle() {
        let uid = Uid::new();
        let mut row = MessageSequence::new(uid, Some(10));
        for nth in 1..10 {
            assert!(row.try_push(&uid.plus(nth), Some(10 + nth)));
        }
        let mut all = UnsettledRuns::default();
        all.push(10, TracedRun { row, span: None });
        let mut taken = Vec::new();
        for range in [(0, 11), (18, 30), (14, 15), (0, 100)] {
            all.take(range, |row, _| taken.push((row.number.unwrap(), row.times)));
        }
        assert_eq!(taken, [(10, 2), (18, 2), (14, 2), (12, 2), (16, 2)]);
    }
}
