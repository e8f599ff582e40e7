//! Traced messages that went to a client: noted when they go and when they are settled, and remembered in between.
//!
//! Shape: for each consumer the rows of what it has, by their last numbers, so that the first of a row is settled without moving
//! anything. Bound: no more rows than messages that are out.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_amqp::RawProperties;
use leveret_base::{ChannelId, Clock, ConsumerId, Millis, QueueId, SystemClock};
use leveret_queue::set::Outcome;
use leveret_topology::QueueRecord;
use leveret_trace::{Field, Kind, Row, Span, SpanKind, fields};

use super::connection::Connection;
use super::story::{about, traceparent, uid_of};

/// Traced messages in a row, of one consumer.
#[derive(Debug)]
struct TracedRun {
    row: Row,
    /// Begun when it was delivered; then the row is one message.
    span: Option<Box<Span>>,
}

/// What goes to a consumer.
#[derive(Debug)]
pub(super) struct Delivered {
    held: TracedRun,
    /// Where in its properties the uid of the first stood.
    uid_at: usize,
}

impl Delivered {
    /// Takes the next message if these properties have its uid where the last one's had theirs: what is so unlikely to stand there
    /// need not be looked for.
    fn take(&mut self, number: Option<u64>, properties: &RawProperties) -> bool {
        let row = &mut self.held.row;
        row.next().is_some_and(|next| {
            let text = next.as_bytes();
            let there = properties.0.get(self.uid_at..self.uid_at + text.len());
            there == Some(text) && row.take(&next, number)
        })
    }
}

/// What a consumer has and did not settle.
#[derive(Debug, Default)]
struct AllHeld(BTreeMap<u64, TracedRun>);

impl AllHeld {
    /// These went out; numbers only rise.
    fn push(&mut self, first: u64, held: TracedRun) {
        self.0.insert(first + held.row.times - 1, held);
    }

    /// The rows, or parts of them, with these numbers.
    fn range(&self, (first, last): (u64, u64)) -> impl Iterator<Item = Row> {
        let some = self.0.range(first..);
        some.map_while(move |(end, held)| {
            let start = end + 1 - held.row.times;
            let (from, to) = (first.max(start), last.min(*end));
            (start <= last).then(|| held.row.part(from - start, to + 1 - from))
        })
    }

    /// Takes those of these numbers.
    fn take(&mut self, (first, last): (u64, u64), mut taken: impl FnMut(Row, Option<Box<Span>>)) {
        while let Some((end, held)) = self.0.range_mut(first..).next() {
            let (end, row) = (*end, held.row);
            let start = end + 1 - row.times;
            if start > last {
                return;
            }
            let (from, to) = (first.max(start), last.min(end));
            let mut span = None;
            if to < end {
                held.row = row.part(to + 1 - start, end - to);
            } else {
                span = self.0.remove(&end).and_then(|held| held.span);
            }
            if from > start {
                let (row, span) = (row.part(0, from - start), None);
                self.0.insert(from - 1, TracedRun { row, span });
            }
            taken(row.part(from - start, to + 1 - from), span);
        }
    }
}

/// Who gets messages of a queue.
#[derive(Debug)]
pub(super) struct Holder {
    /// All of it.
    whole: Arc<[u8]>,
    /// Vhost, queue and consumer.
    place: Arc<[u8]>,
    held: AllHeld,
    /// The consumer reads retained copies (`x-rewind-to`), so its acknowledgements settle nothing in the queue.
    reads: bool,
}

impl Connection {
    fn who_holds(
        &mut self,
        (channel, queue, consumer): (ChannelId, QueueId, Option<ConsumerId>),
    ) -> Option<Holder> {
        let topology = &self.node.cluster.topology;
        let record = topology.read(|topology| topology.queue_by_id(queue).cloned())?;
        let entry = consumer.and_then(|consumer| self.consumers.all.get(&consumer));
        let own = entry.and_then(|entry| entry.config?.visibility);
        let lease = own.unwrap_or_else(|| self.node.cluster.config_of(&record).visibility);
        let reads = entry.is_some_and(|entry| entry.reads && !entry.stream);
        let leases = entry.is_some_and(|entry| !entry.stream && !entry.no_ack) && !reads;
        let tag = entry.and_then(|entry| self.session.tag_of(channel, entry.main));
        let who = self.who();
        Some(Holder {
            whole: fields(|fields| {
                fields.ready(&who).number(Field::Channel, channel.0.into());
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
            place: fields(|fields| {
                fields.text(Field::Vhost, &*record.vhost);
                fields.text(Field::Queue, &record.name);
                if let Some(consumer) = consumer {
                    fields.number(Field::Consumer, consumer.0);
                }
            })
            .into(),
            held: AllHeld::default(),
            reads,
        })
    }

    /// A traced message that went to the client, to be [noted](Self::note_deliveries) with its neighbours.
    pub(super) fn delivered(
        &self,
        queue: QueueId,
        number: Option<u64>,
        properties: &RawProperties,
        all: &mut Vec<Delivered>,
    ) {
        if self.node.trace.spans.is_none()
            && let Some(last) = all.last_mut()
            && last.take(number, properties)
        {
            return;
        }
        let Some(uid) = uid_of(properties) else {
            return;
        };
        let span = self.node.trace.spans.as_ref().and_then(|_| {
            let (parent, about) = (traceparent(properties), about(&uid, properties));
            let topology = &self.node.cluster.topology;
            let name = |queue: &QueueRecord| queue.name.clone();
            let place = topology.read(|topology| topology.queue_by_id(queue).map(name))?;
            let (kind, now) = (SpanKind::Consumer, SystemClock.now());
            Span::begin(kind, &uid, parent.as_deref(), now, place, about)
        });
        let text = uid.as_bytes();
        let uid_at = properties.0.windows(text.len()).position(|at| at == text);
        all.push(Delivered {
            held: TracedRun {
                row: Row::new(uid, number),
                span: span.map(Box::new),
            },
            uid_at: uid_at.unwrap_or_default(),
        });
    }

    /// Traced messages of a queue went to the client: on leases, or for good.
    pub(super) fn note_deliveries(
        &mut self,
        to: (ChannelId, QueueId, Option<ConsumerId>),
        redelivered: bool,
        all: &mut Vec<Delivered>,
    ) {
        let known =
            to.2.and_then(|consumer| self.story.holders.remove(&consumer));
        let Some(mut holder) = known.or_else(|| self.who_holds(to)) else {
            return all.clear();
        };
        let (trace, now) = (&self.node.trace, SystemClock.now());
        let gathered = &mut self.story.gathered;
        let kind = if holder.reads {
            Kind::Read
        } else {
            Kind::Delivered
        };
        for Delivered { held, .. } in &*all {
            let run = gathered.run(trace, kind, now, &holder.whole);
            run.add(&held.row, |fields| {
                if redelivered {
                    fields.number(Field::Redelivered, 1);
                }
            });
        }
        for Delivered { held, .. } in all.drain(..) {
            match (held.row.number, held.span, &trace.spans) {
                (Some(number), span, _) => {
                    let row = held.row;
                    holder.held.push(number, TracedRun { row, span });
                }
                (None, Some(span), Some(spans)) => spans.tell(*span),
                _ => {}
            }
        }
        if let Some(consumer) = to.2 {
            self.story.holders.insert(consumer, holder);
        }
    }

    /// The client settled these leases of a consumer.
    pub(super) fn note_settled(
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
                return self.note_extended(consumer, range, *visibility);
            }
        };
        self.note_over(consumer, range, kind);
    }

    fn note_extended(&mut self, consumer: ConsumerId, range: (u64, u64), by: Millis) {
        let Some(holder) = self
            .story
            .holders
            .get(&consumer)
            .filter(|holder| !holder.reads)
        else {
            return;
        };
        let (trace, now) = (&self.node.trace, SystemClock.now());
        let gathered = &mut self.story.gathered;
        for row in holder.held.range(range) {
            let run = gathered.run(trace, Kind::Extended, now, &holder.place);
            run.add(&row, |fields| {
                fields.number(Field::LeasedFor, by.0);
            });
        }
    }

    /// Somebody with its receipt ended this lease.
    pub(super) fn note_redeemed(&mut self, consumer: ConsumerId, no: u64) {
        self.note_over(consumer, (no, no), Kind::Settled);
    }

    /// A consumer is gone, with all that it had; or its leases outlive it.
    pub(super) fn note_released(&mut self, consumer: ConsumerId) {
        let config = self.consumers.all.get(&consumer).and_then(|one| one.config);
        if config.is_none_or(|config| !config.outlived) {
            self.note_over(consumer, (0, u64::MAX), Kind::Released);
        }
        self.story.holders.remove(&consumer);
    }

    fn note_over(&mut self, consumer: ConsumerId, range: (u64, u64), kind: Kind) {
        if self.story.holders.is_empty() {
            return;
        }
        let Some(Holder {
            place, held, reads, ..
        }) = self.story.holders.get_mut(&consumer)
        else {
            return;
        };
        let (trace, now) = (&self.node.trace, SystemClock.now());
        let gathered = &mut self.story.gathered;
        held.take(range, |row, span| {
            if !*reads {
                gathered.run(trace, kind, now, place).add(&row, |_| {});
            }
            if let (Some(spans), Some(span)) = (&trace.spans, span) {
                let failed = (kind != Kind::Acked).then(|| kind.name());
                spans.tell(span.end(SystemClock.now(), failed));
            }
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_trace::Uid;

    #[test]
    fn what_is_settled_in_any_order_comes_once_and_leaves_no_more_rows_than_messages() {
        let first = Uid::new();
        let uid = |number: u64| first.plus(number);
        let mut all = AllHeld::default();
        let mut taken = Vec::new();
        let mut take = |all: &mut AllHeld, range| {
            all.take(range, |row, _| {
                let number = row.number.unwrap();
                taken.extend((0..row.times).map(|nth| (number + nth, row.part(nth, 1).uid)));
            });
        };
        // In rows of a hundred, of which every third message is settled last.
        for number in (0..10_000).step_by(100) {
            let mut row = Row::new(uid(number), Some(number));
            for next in number + 1..number + 100 {
                assert!(row.take(&uid(next), Some(next)));
            }
            all.push(number, TracedRun { row, span: None });
        }
        for number in 0..10_000 {
            if number % 3 != 0 {
                take(&mut all, (number, number));
            }
        }
        let left: Vec<Row> = all.range((1, 9_000)).collect();
        let want = (3..=9_000).step_by(3);
        assert!(
            left.iter()
                .map(|row| (row.number, row.uid, row.times))
                .eq(want.map(|number| (Some(number), uid(number), 1)))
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
    fn a_row_is_settled_from_its_begin_its_end_and_its_middle() {
        let uid = Uid::new();
        let mut row = Row::new(uid, Some(10));
        for nth in 1..10 {
            assert!(row.take(&uid.plus(nth), Some(10 + nth)));
        }
        let mut all = AllHeld::default();
        all.push(10, TracedRun { row, span: None });
        let mut taken = Vec::new();
        for range in [(0, 11), (18, 30), (14, 15), (0, 100)] {
            all.take(range, |row, _| taken.push((row.number.unwrap(), row.times)));
        }
        assert_eq!(taken, [(10, 2), (18, 2), (14, 2), (12, 2), (16, 2)]);
    }
}
