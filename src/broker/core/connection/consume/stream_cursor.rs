//! A stream consumer that reads a replica by its own cursor (feature level 6). Only attaching and cancelling it write to the log.
//!
//! The broker set knows the consumer, but gives it no credit. The connection reads runs of positions and queues them as deliveries,
//! followed by [`Work::ReadStream`], which starts the next read. A delivery's number is its offset plus one, and settling it is local.

use std::sync::Arc;
use std::time::Duration;

use leveret_base::ConsumerId;
use leveret_client::CreditReport;
use leveret_queue::set::{Delivery, ReadFrom, StreamQuery, StreamStart, StreamView};

use crate::connection::consume::consumer::HolderKind;
use crate::connection::{Connection, Posted, Work};

const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The pause before messages that could not be loaded are read again.
const RELOAD_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct StreamCursor {
    from: ReadFrom,
    /// The consumer's group, whose turns it observes.
    group: Option<String>,
    /// The stream's end at the last read.
    pub end: u64,
    /// Counts the times that the cursor was moved, so that the result of an earlier read is ignored.
    generation: u32,
    /// Selects the replica on a node that has none. It changes when a read brings nothing.
    attempt: usize,
    is_at_end: bool,
    is_reading: bool,
    /// Whether the work queue has its [`Work::ReadStream`].
    is_queued: bool,
    delay: Duration,
    /// The report that is due once the credit is used up or the end is reached.
    pub report: Option<CreditReport>,
}

impl StreamCursor {
    pub fn new(consumer: ConsumerId) -> Self {
        let (from, attempt) = (ReadFrom::Subscription(consumer), consumer.0 as usize);
        Self {
            from,
            group: None,
            end: 0,
            generation: 0,
            attempt,
            is_at_end: false,
            is_reading: false,
            is_queued: false,
            delay: Duration::ZERO,
            report: None,
        }
    }
}

impl Connection {
    pub(super) fn cursor(&mut self, consumer: ConsumerId) -> Option<&mut StreamCursor> {
        self.consumers.all.get_mut(&consumer)?.cursor.as_deref_mut()
    }

    /// Lets a consumer that has a cursor go on, after it has opened or has got more credit.
    pub(in crate::connection) fn resume_cursor(&mut self, consumer: ConsumerId) {
        if let Some(cursor) = self.cursor(consumer) {
            let is_queued = std::mem::replace(&mut cursor.is_queued, true);
            self.work
                .extend((!is_queued).then_some(Work::ReadStream(consumer)));
            self.release_held(consumer);
        }
    }

    /// Moves a cursor, and drops the deliveries that it has queued.
    fn move_cursor(&mut self, consumer: ConsumerId, from: ReadFrom, delay: Duration) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let Some(cursor) = &mut entry.cursor else {
            return;
        };
        (
            cursor.from,
            cursor.delay,
            cursor.is_at_end,
            cursor.is_reading,
        ) = (from, delay, false, false);
        cursor.generation += 1;
        entry.early.clear();
        self.work.retain(
            |work| !matches!(work, Work::Deliver(_, delivery, _) if delivery.consumer == consumer),
        );
        self.resume_cursor(consumer);
    }

    pub(in crate::connection) fn seek(
        &mut self,
        consumer: ConsumerId,
        start: StreamStart,
        group: Option<String>,
    ) {
        if let Some(cursor) = self.cursor(consumer) {
            cursor.group = group;
        }
        self.move_cursor(consumer, ReadFrom::Start(start), Duration::ZERO);
    }

    /// Reads again from a message that could not be loaded. If retention has removed it, the read begins at the oldest message.
    pub(super) fn reread(&mut self, consumer: ConsumerId, offset: u64) {
        self.move_cursor(consumer, ReadFrom::Offset(offset), RELOAD_DELAY);
    }

    /// Handles [`Work::ReadStream`]: every delivery before it has been sent, or is held for credit.
    pub(super) fn read_stream(&mut self, consumer: ConsumerId) {
        let has_no_credit = self.consumers.credit.get(&consumer) == Some(&0);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let Some(cursor) = &mut entry.cursor else {
            return;
        };
        cursor.is_queued = false;
        let (is_held, set, channel) = (
            has_no_credit || !entry.early.is_empty(),
            entry.set,
            entry.channel,
        );
        let report = cursor
            .report
            .take_if(|report| *report == CreditReport::Echo || is_held || cursor.is_at_end);
        let available = match (entry.early.first(), cursor.from) {
            (Some((delivery, _)), _) => cursor.end.saturating_sub(delivery.first_no - 1),
            (None, ReadFrom::Offset(next)) => cursor.end.saturating_sub(next),
            _ => 0,
        };
        if !is_held
            && entry.kind == HolderKind::Open
            && !std::mem::replace(&mut cursor.is_reading, true)
        {
            let (node, query) = (
                Arc::clone(&self.node),
                StreamQuery {
                    from: Some(cursor.from),
                    member: cursor.group.clone().map(|group| (group, consumer)),
                    ..StreamQuery::new(entry.queue)
                },
            );
            let (waits, attempt, generation, delay) = (
                cursor.is_at_end,
                cursor.attempt,
                cursor.generation,
                std::mem::take(&mut cursor.delay),
            );
            self.wait_for(async move {
                if !delay.is_zero() {
                    tokio::time::sleep(delay).await;
                }
                let view = node.try_view_stream(set, &query, waits, attempt).await;
                Some(Posted::StreamRead(consumer, generation, view.map(Box::new)))
            });
        }
        if let Some(report) = report {
            self.report_credit(channel, consumer, report, available);
        }
    }

    pub(in crate::connection) fn on_stream_read(
        &mut self,
        consumer: ConsumerId,
        generation: u32,
        view: Option<Box<StreamView>>,
    ) {
        let Some(entry) = self
            .consumers
            .all
            .get_mut(&consumer)
            .filter(|entry| entry.kind == HolderKind::Open)
        else {
            return;
        };
        let Some(cursor) = entry
            .cursor
            .as_mut()
            .filter(|cursor| cursor.generation == generation)
        else {
            return;
        };
        cursor.is_reading = false;
        cursor.attempt = cursor.attempt.wrapping_add(usize::from(
            view.as_ref().is_none_or(|view| view.runs.is_empty()),
        ));
        match view.filter(|view| view.is_chosen || cursor.group.is_none()) {
            None => cursor.delay = RETRY_DELAY,
            Some(view) => {
                (cursor.from, cursor.end, cursor.is_at_end) = (
                    ReadFrom::Offset(view.next),
                    view.end,
                    view.next >= view.end || view.runs.is_empty(),
                );
                for run in view.runs.iter().rev() {
                    let delivery = Delivery {
                        consumer,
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
                    self.work
                        .push_front(Work::Deliver(entry.set, delivery, None));
                }
            }
        }
        self.resume_cursor(consumer);
    }
}
