//! Records message trace events for deliveries and settlements, and tracks traced messages in between.
//!
//! Each consumer has a map of its unsettled runs, keyed by the last delivery number of each, so that settling the start of a run moves
//! nothing. There are never more runs than unsettled messages.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp::RawProperties;
use leveret_base::{ChannelId, Clock, ConsumerId, Millis, QueueId, SystemClock};
use leveret_trace::{Field, Kind, MessageSequence, Span, SpanKind, fields};

use crate::node::Broker;
use crate::publish::trace::message_trace::{span_attributes, trace_id_of, traceparent};
use crate::work::ClientIo;

/// Consecutive traced messages delivered to one consumer.
#[derive(Debug)]
struct TracedRun {
    row: MessageSequence,
    /// The span started at delivery. A run with a span has exactly one message.
    span: Option<Box<Span>>,
}

/// A run of traced messages that is being delivered to a consumer.
#[derive(Debug)]
struct TracedDelivery {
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

/// Traced messages that were sent together, and are yet to be recorded.
#[derive(Debug)]
pub(in crate::consume) struct TracedDeliveries {
    runs: Vec<TracedDelivery>,
    are_redelivered: bool,
}

impl TracedDeliveries {
    pub fn new(are_redelivered: bool) -> Self {
        Self {
            runs: Vec::new(),
            are_redelivered,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Adds a message. `number` is its delivery number, if the client must settle it.
    pub fn add(
        &mut self,
        node: &Broker,
        queue: QueueId,
        number: Option<u64>,
        properties: &RawProperties,
    ) {
        if node.trace.spans.is_none()
            && let Some(last) = self.runs.last_mut()
            && last.try_append(number, properties)
        {
            return;
        }
        let Some(uid) = trace_id_of(properties) else {
            return;
        };
        let span = node.trace.spans.as_ref().and_then(|_| {
            let (parent, about) = (traceparent(properties), span_attributes(&uid, properties));
            let queue_name = node
                .topology()
                .read(|topology| Some(topology.queue_by_id(queue)?.name.clone()))?;
            let (kind, now) = (SpanKind::Consumer, SystemClock.now());
            Span::begin(kind, &uid, parent.as_deref(), now, queue_name, about)
        });
        let text = uid.as_bytes();
        let uid_at = properties.0.windows(text.len()).position(|at| at == text);
        self.runs.push(TracedDelivery {
            held: TracedRun {
                row: MessageSequence::new(uid, number),
                span: span.map(Box::new),
            },
            uid_at: uid_at.unwrap_or_default(),
        });
    }
}

/// The fields of a trace event that describe a message's receiver.
#[derive(Default)]
pub(in crate::consume) struct TraceSubject {
    /// The consumer whose tag the deliveries carry.
    pub tag_of: Option<ConsumerId>,
    /// Whether the messages are leased.
    pub leases: bool,
    /// The length of a lease, if it is not the queue's.
    pub visibility: Option<Millis>,
    /// Whether the consumer reads retained copies (`x-rewind-to`), so that its acknowledgements settle nothing in the queue.
    pub reads: bool,
}

/// The trace state of one consumer or get holder.
#[derive(Debug)]
pub(in crate::consume) struct DeliveryTrace {
    /// All encoded fields that describe the consumer, for delivery events.
    delivery_fields: Arc<[u8]>,
    /// The encoded vhost, queue and consumer, for later events.
    settlement_fields: Arc<[u8]>,
    held: UnsettledRuns,
    reads: bool,
}

impl DeliveryTrace {
    /// Returns `None` if the queue no longer exists.
    pub fn new(
        io: &mut ClientIo,
        (channel, queue, consumer): (ChannelId, QueueId, Option<ConsumerId>),
        subject: &TraceSubject,
    ) -> Option<Self> {
        let record = io.node.record_of(queue)?;
        let lease = subject
            .visibility
            .unwrap_or_else(|| io.node.queue_config(&record).visibility);
        let tag = subject
            .tag_of
            .and_then(|main| io.frontend.consumer_tag(channel, main));
        let client_fields = io.context.client_fields();
        let delivery_fields = fields(|fields| {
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
            if subject.leases {
                fields.number(Field::LeasedFor, lease.0);
            }
        });
        let settlement_fields = fields(|fields| {
            fields.text(Field::Vhost, &*record.vhost);
            fields.text(Field::Queue, &record.name);
            if let Some(consumer) = consumer {
                fields.number(Field::Consumer, consumer.0);
            }
        });
        Some(Self {
            delivery_fields: delivery_fields.into(),
            settlement_fields: settlement_fields.into(),
            held: UnsettledRuns::default(),
            reads: subject.reads,
        })
    }

    pub fn record_delivered(&mut self, io: &mut ClientIo, deliveries: TracedDeliveries) {
        let (trace, now) = (&io.node.trace, SystemClock.now());
        let gathered = &mut io.context.trace_events.buffered;
        let kind = if self.reads {
            Kind::Read
        } else {
            Kind::Delivered
        };
        for TracedDelivery { held, .. } in deliveries.runs {
            let run = gathered.run(trace, kind, now, &self.delivery_fields);
            run.add(&held.row, |fields| {
                if deliveries.are_redelivered {
                    fields.number(Field::Redelivered, 1);
                }
            });
            if let Some(number) = held.row.number {
                self.held.push(number, held);
            } else if let Some((span, spans)) = held.span.zip(trace.spans.as_ref()) {
                spans.submit(*span);
            }
        }
    }

    /// Records that the leases within this range of delivery numbers have ended.
    pub fn record_ended(&mut self, io: &mut ClientIo, range: (u64, u64), kind: Kind) {
        let (trace, now) = (&io.node.trace, SystemClock.now());
        let gathered = &mut io.context.trace_events.buffered;
        self.held.take(range, |row, span| {
            if !self.reads {
                gathered
                    .run(trace, kind, now, &self.settlement_fields)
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
        let left: Vec<MessageSequence> = all.0.range(1..=9_000).map(|(_, run)| run.row).collect();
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
