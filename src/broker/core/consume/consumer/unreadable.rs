//! Continues a consumer after messages that cannot be read.

use std::time::Duration;

use leveret_base::Millis;
use leveret_control::ReadError;
use leveret_queue::set::{Command, Delivery, Outcome, SendState};

use super::{ConsumerStage, Flow, LocalConsumer};
use crate::observe::stats::QueueType;
use crate::work::{ClientIo, ConsumerResult, Posted};

/// The time after which messages that could not be read are requeued.
const UNREADABLE_LEASE: Duration = Duration::from_secs(60);
/// The shortest lease of a message that waits for the bucket or for another node. It outlasts an attempt to read it.
const WAITING_LEASE_MIN: Millis = Millis(15_000);

impl LocalConsumer {
    /// Handles the first unsent delivery, whose messages could not be read.
    pub(super) fn on_unreadable(
        &mut self,
        io: &mut ClientIo,
        delivery: Delivery,
        error: &ReadError,
    ) {
        let set = self.leases.set();
        if let (Flow::Cursor(cursor), Some(offset)) = (&mut self.flow, delivery.offset) {
            tracing::debug!(%set, offset, %error, "messages of a stream cannot be read now");
            cursor.reread(if matches!(error, ReadError::Discarded) {
                offset + u64::from(delivery.count)
            } else {
                offset
            });
            return self.restart_cursor(&mut io.work);
        }
        if matches!(error, ReadError::Gone) && set.is_local() {
            // Their lease has ended while they waited, and their queue no longer has them.
            self.unsent.pop();
            return self.pass_over(io, &delivery);
        }
        if error.must_wait() {
            if self.stage == ConsumerStage::Cancelled {
                self.unsent.pop();
                return self.requeue(io, &delivery);
            }
            self.extend_unsent(io, &delivery);
            self.mark_from(io, delivery.first_no, SendState::Uncertain);
            self.announcements.withdraw(&delivery);
            return self.retry_read(io);
        }
        tracing::error!(%set, position = ?delivery.first, %error, "messages cannot be read");
        io.node.stats.unreadable.inc_by(u64::from(delivery.count));
        if delivery.offset.is_some() {
            self.unsent.pop();
            io.requeue(set, &delivery);
        } else if error.may_pass()
            && (self.settings.config.no_ack || self.settings.is_settled_on_send)
        {
            self.retry_read(io);
        } else {
            self.unsent.pop();
            self.skip_unreadable(io, delivery);
        }
    }

    /// Restarts the leases from this delivery on, because the client is not the cause of the delay.
    fn extend_unsent(&self, io: &mut ClientIo, delivery: &Delivery) {
        let Some(record) = io
            .node
            .record_of(self.leases.queue())
            .filter(|_| !self.settings.config.no_ack && delivery.offset.is_none())
        else {
            return;
        };
        let visibility = self
            .settings
            .config
            .visibility
            .unwrap_or(io.node.queue_config(&record).visibility)
            .max(WAITING_LEASE_MIN);
        let (first, last) = (
            delivery.first_no,
            delivery.last_no().max(self.first_unseen(&io.work) - 1),
        );
        io.context.push(
            self.leases.set(),
            &Command::Settle {
                consumer: delivery.consumer,
                first,
                last,
                outcome: Outcome::Extend { visibility },
            },
        );
    }

    /// Keeps the deliveries that wait for a read from counting, when the consumer ends.
    pub(super) fn mark_unread(&self, io: &mut ClientIo) {
        if (self.awaits_retry || io.work.is_parked(self.leases.id()))
            && let Some(first) = self.unsent.all().map(|run| run.first_no).min()
        {
            self.mark_from(io, first, SendState::Unsent);
        }
    }

    /// Lets the deliveries count again, once a repeated read has succeeded.
    #[cold]
    pub(super) fn end_retries(&mut self, io: &mut ClientIo, first: &Delivery) {
        self.awaits_retry = false;
        self.mark_from(io, first.first_no, SendState::Sent);
    }

    fn mark_from(&self, io: &mut ClientIo, first: u64, state: SendState) {
        if self.leases.queue_type() != QueueType::Stream {
            let command = Command::Settle {
                consumer: self.leases.id(),
                first,
                last: u64::MAX,
                outcome: Outcome::Mark(state),
            };
            io.context.push(self.leases.set(), &command);
        }
    }

    /// Holds the deliveries, and reads the first again after a pause.
    fn retry_read(&mut self, io: &mut ClientIo) {
        self.unsent.hold();
        self.awaits_retry = true;
        self.announcements.retry_later(io, self.leases.id());
    }

    /// Continues after messages that cannot be read. Their lease may have no deadline, so it is given back after a while. They are then
    /// redelivered here, or on a node with an intact copy.
    pub(super) fn skip_unreadable(&mut self, io: &mut ClientIo, delivery: Delivery) {
        self.pass_over(io, &delivery);
        if self.settings.config.no_ack {
            return;
        }
        let result = ConsumerResult::Unreadable(self.leases.set(), delivery);
        if let Some(link) = self.link() {
            link.unreadable += u64::from(delivery.count);
        }
        let has_left = io.tasks.finishing();
        io.tasks.wait_for(async move {
            // The end of the connection requeues them too.
            tokio::time::timeout(UNREADABLE_LEASE, has_left)
                .await
                .err()?;
            Some(Posted::Consumer(delivery.consumer, result))
        });
    }

    /// Counts messages that will not be sent as used credit, so that the credit is renewed.
    fn pass_over(&mut self, io: &mut ClientIo, delivery: &Delivery) {
        match &mut self.flow {
            Flow::Window(window) => {
                if window.record(delivery.count, 0, self.settings.config.no_ack) {
                    self.renew_window(io);
                }
            }
            Flow::Link(link) => drop(link.pass(delivery.last_no())),
            Flow::Prefetch(_) | Flow::Cursor(_) => {}
        }
    }
}
