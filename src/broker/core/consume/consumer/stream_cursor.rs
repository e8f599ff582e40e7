//! A stream consumer that reads a replica by its own cursor. Only attaching and cancelling it write to the log.
//!
//! The broker set knows the consumer, but gives it no credit. The connection reads runs of positions and queues them as deliveries,
//! followed by [`Work::ReadStream`], which starts the next read. A delivery's number is its offset plus one, and settling it is local.

use std::sync::Arc;
use std::time::Duration;

use leveret_base::{ConsumerId, QueueId, SetId};
use leveret_client::CreditReport;
use leveret_queue::set::{Delivery, ReadFrom, StreamQuery, StreamStart, StreamView};

use super::unsent::UnsentDeliveries;
use crate::work::{ClientIo, ConsumerResult, PendingWork, Posted, Work};

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The pause before messages that could not be loaded are read again.
const RELOAD_DELAY: Duration = Duration::from_millis(500);

/// A consumer's position in a stream.
#[derive(Debug)]
pub(super) struct StreamCursor {
    consumer: ConsumerId,
    from: ReadFrom,
    /// The consumer's group, whose turns it observes.
    group: Option<String>,
    /// The stream's end at the last read.
    end: u64,
    /// Counts the times that the cursor was moved, so that the result of an earlier read is ignored.
    generation: u32,
    /// Selects the replica on a node that has none. It changes when a read brings nothing.
    attempt: usize,
    is_at_end: bool,
    is_reading: bool,
    /// Whether the pending work has its [`Work::ReadStream`].
    is_queued: bool,
    delay: Duration,
    /// The report that is due once the credit is used up or the end is reached.
    report: Option<CreditReport>,
}

impl StreamCursor {
    pub fn new(consumer: ConsumerId) -> Self {
        Self {
            consumer,
            from: ReadFrom::Subscription(consumer),
            group: None,
            end: 0,
            generation: 0,
            attempt: consumer.0 as usize,
            is_at_end: false,
            is_reading: false,
            is_queued: false,
            delay: Duration::ZERO,
            report: None,
        }
    }

    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn expect_report(&mut self, report: Option<CreditReport>) {
        self.report = report;
    }

    /// Queues the next read behind the deliveries that are waiting.
    pub fn schedule(&mut self, work: &mut PendingWork) {
        if !std::mem::replace(&mut self.is_queued, true) {
            work.push(Work::ReadStream(self.consumer));
        }
    }

    pub fn seek(&mut self, start: StreamStart, group: Option<String>) {
        self.group = group;
        self.move_to(ReadFrom::Start(start), Duration::ZERO);
    }

    /// Goes back to a message that could not be loaded. If retention has removed it, the read begins at the oldest message.
    pub fn reread(&mut self, offset: u64) {
        self.move_to(ReadFrom::Offset(offset), RELOAD_DELAY);
    }

    /// Ignores the read in progress, and goes back to the first unsent message if there is one.
    pub fn restart(&mut self, unsent: Option<u64>) {
        self.move_to(unsent.map_or(self.from, ReadFrom::Offset), Duration::ZERO);
    }

    fn move_to(&mut self, from: ReadFrom, delay: Duration) {
        self.from = from;
        self.delay = delay;
        self.is_at_end = false;
        self.is_reading = false;
        self.generation += 1;
    }

    /// Handles [`Work::ReadStream`]. Returns the report that is due, with the number of available messages. `first_held` is the first
    /// delivery that waits for credit.
    pub fn take_report(
        &mut self,
        first_held: Option<&Delivery>,
        is_stalled: bool,
    ) -> Option<(CreditReport, u64)> {
        self.is_queued = false;
        let is_due = is_stalled || self.is_at_end;
        let report = self
            .report
            .take_if(|report| *report == CreditReport::Echo || is_due)?;
        let next = match (first_held, self.from) {
            (Some(delivery), _) => delivery.first_no - 1,
            (None, ReadFrom::Offset(next)) => next,
            _ => self.end,
        };
        Some((report, self.end.saturating_sub(next)))
    }

    /// Starts a read, unless one is running.
    pub fn read(&mut self, io: &mut ClientIo, set: SetId, queue: QueueId) {
        if std::mem::replace(&mut self.is_reading, true) {
            return;
        }
        let (node, consumer) = (Arc::clone(&io.node), self.consumer);
        let query = StreamQuery {
            from: Some(self.from),
            member: self.group.clone().map(|group| (group, consumer)),
            ..StreamQuery::new(queue)
        };
        let (waits, attempt, generation) = (self.is_at_end, self.attempt, self.generation);
        let delay = std::mem::take(&mut self.delay);
        io.tasks.wait_for(async move {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            let view = node.try_view_stream(set, &query, waits, attempt).await;
            let result = ConsumerResult::StreamRead(generation, view.map(Box::new));
            Some(Posted::Consumer(consumer, result))
        });
    }

    /// Appends the messages of a read to `unsent`. Returns `false` if the cursor has moved since the read began.
    pub fn on_read(
        &mut self,
        unsent: &mut UnsentDeliveries,
        generation: u32,
        view: Option<Box<StreamView>>,
    ) -> bool {
        if generation != self.generation {
            return false;
        }
        self.is_reading = false;
        if view.as_ref().is_none_or(|view| view.runs.is_empty()) {
            self.attempt = self.attempt.wrapping_add(1);
        }
        let Some(view) = view.filter(|view| view.is_chosen || self.group.is_none()) else {
            self.delay = RETRY_DELAY;
            return true;
        };
        self.from = ReadFrom::Offset(view.next);
        self.end = view.end;
        self.is_at_end = view.next >= view.end || view.runs.is_empty();
        for run in &view.runs {
            let delivery = Delivery {
                consumer: self.consumer,
                first_no: run.offset + 1,
                first: run.first,
                count: run.count,
                size: 0,
                redelivered: false,
                acquired: 0,
                failed: 0,
                read_ahead: false,
                offset: Some(run.offset),
            };
            unsent.push(delivery, None);
        }
        true
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn read_that_began_before_a_seek_is_ignored() {
        let (mut cursor, mut unsent) = (
            StreamCursor::new(ConsumerId(1)),
            UnsentDeliveries::default(),
        );
        let before = cursor.generation;
        cursor.seek(StreamStart::Next, None);
        assert!(!cursor.on_read(&mut unsent, before, None));
        assert!(cursor.on_read(&mut unsent, cursor.generation, None));
    }

    #[test]
    fn drain_is_answered_only_when_nothing_more_can_be_sent() {
        let mut cursor = StreamCursor {
            end: 10,
            ..StreamCursor::new(ConsumerId(1))
        };
        cursor.reread(4);
        cursor.expect_report(Some(CreditReport::Drain));
        assert_eq!(cursor.take_report(None, false), None);
        assert_eq!(
            cursor.take_report(None, true),
            Some((CreditReport::Drain, 6))
        );
    }
}
