//! At-most-once delivery to consumers without acknowledgements.
//!
//! A delivery from a replicated queue is held until its broker set has applied [`Command::AnnounceSend`] for it. The message then cannot
//! return to the queue after a crash of this node. Deliveries are announced only while the client's socket takes more, so a crash loses
//! little more than the socket holds.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;

use leveret_base::{ClusterLevel, ConsumerId};
use leveret_client::CreditReport;
use leveret_queue::set::{Command, Delivery, Reply};

use crate::connection::consume::consumer::{HolderKind, LocalConsumer};
use crate::connection::{Connection, Posted, Work};

/// The size of one announcement. It also takes the rest of the last run.
const ANNOUNCED_BYTES_MAX: u64 = 2 * 1024 * 1024;

/// A message counts with this many bytes besides its body.
const MESSAGE_OVERHEAD_BYTES: u64 = 256;

/// The pause before a failed announcement or read is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The longest time that a cancellation waits to learn whether the queue was deleted.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// A no-ack consumer's progress in announcing its deliveries.
#[derive(Debug, Default)]
pub(crate) struct Announcements {
    /// Whether the front end acknowledges the deliveries itself, after sending them.
    pub is_settled_on_send: bool,
    /// The highest delivery number that may be sent.
    until: u64,
    /// Whether a [`Posted::Announced`] will release its held deliveries.
    is_waiting: bool,
    /// The answer to its client's link credit, which must follow those deliveries.
    report: Option<(CreditReport, u64)>,
    /// The epoch of the node's pipe when the consumer subscribed. It advances if the broker set gives up the node.
    epoch: u64,
}

impl Announcements {
    pub fn new(epoch: u64) -> Self {
        Self {
            epoch,
            ..Self::default()
        }
    }
}

impl LocalConsumer {
    fn must_announce(&self, level: ClusterLevel) -> bool {
        let is_settled_on_send =
            self.announcements.is_settled_on_send && !self.reads_retained && !self.set.is_local();
        (self.keeps_unsent() || is_settled_on_send)
            && level >= ClusterLevel::SEVENTH
            && !self.stream
            && self.kind != HolderKind::Cancelled
    }
}

impl Connection {
    /// Holds a no-ack consumer's delivery if it has not been announced yet. Returns whether it did.
    pub(super) fn hold_unannounced(&mut self, delivery: &Delivery, body: Option<&Bytes>) -> bool {
        let Some(entry) = self.consumers.all.get_mut(&delivery.consumer) else {
            return false;
        };
        let last = delivery.first_no + u64::from(delivery.count) - 1;
        if last <= entry.announcements.until || !entry.must_announce(self.node.level()) {
            return false;
        }
        entry.early.push((*delivery, body.cloned()));
        if !std::mem::replace(&mut entry.announcements.is_waiting, true) {
            // The consumer's other deliveries in the work queue are held first, so that one command covers them too.
            self.work.push_back(Work::Announce(delivery.consumer));
        }
        true
    }

    /// Holds a no-ack consumer's delivery that could not be read, and tries again soon.
    pub(super) fn hold_unread(&mut self, delivery: Delivery) {
        let consumer = delivery.consumer;
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            entry.early.insert(0, (delivery, None));
            entry.announcements.is_waiting = true;
            self.wait_for(retry(consumer));
        }
    }

    /// Announces the first of a consumer's held deliveries.
    pub(super) fn announce(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get(&consumer) else {
            return;
        };
        let (mut until, mut bytes) = (entry.announcements.until, 0);
        for (run, _) in &entry.early {
            until = run.first_no + u64::from(run.count) - 1;
            bytes += u64::from(run.count) * (u64::from(run.size) + MESSAGE_OVERHEAD_BYTES);
            if bytes >= ANNOUNCED_BYTES_MAX {
                break;
            }
        }
        let Some(handle) = self.node.cluster.set(entry.set) else {
            return;
        };
        let reply = handle.send_request(&Command::AnnounceSend { consumer, until });
        self.wait_for(async move {
            match reply.reply().await {
                Ok(Reply::Done) => Some(Posted::Announced(consumer, until)),
                _ => retry(consumer).await,
            }
        });
    }

    /// Returns the deliveries that a cancelled consumer was not sent to their queue. Those that were sent must have been reported.
    pub(super) fn requeue_unsent(&mut self, consumer: ConsumerId) {
        let entry = self.consumers.all.get(&consumer);
        if let Some(entry) = entry.filter(|entry| entry.keeps_unsent())
            && self.node.level() >= ClusterLevel::SEVENTH
        {
            self.context.push(entry.set, &Command::Detach { consumer });
        }
    }

    /// Handles a set's cancellation of a consumer. If its queue was deleted, the held deliveries cannot return and are sent first.
    pub(in crate::connection) fn cancel_after_held(&mut self, consumer: ConsumerId) {
        let entry = self.consumers.all.get(&consumer);
        let found = entry
            .filter(|entry| entry.must_announce(self.node.level()))
            .and_then(|entry| {
                Some((
                    self.node.cluster.set(entry.set)?,
                    entry.queue,
                    entry.announcements.epoch,
                ))
            });
        let Some((handle, queue, epoch)) = found else {
            return self.cancelled(consumer);
        };
        let reply = handle.send_request(&Command::InspectPart { queue });
        let node = Arc::clone(&self.node);
        let outbox = Arc::clone(handle.outbox());
        self.wait_for(async move {
            let reply = timeout(INSPECTION_TIMEOUT, node.unless_unavailable(reply)).await;
            Some(match reply {
                // If the set has given up this node, other consumers may have had the messages before the queue was deleted.
                Ok(Some(Reply::NoQueue)) if outbox.epoch() == epoch => {
                    Posted::QueueDeleted(consumer)
                }
                _ => Posted::Cancelled(consumer),
            })
        });
    }

    /// Sends a consumer's held deliveries, and then cancels it.
    pub(in crate::connection) fn on_queue_deleted(&mut self, consumer: ConsumerId) {
        self.work
            .push_front(Work::Posted(Posted::Cancelled(consumer)));
        self.on_announced(consumer, u64::MAX);
    }

    /// Moves a consumer's held deliveries to the front of the work queue. Those after `until` are then held again.
    pub(in crate::connection) fn on_announced(&mut self, consumer: ConsumerId, until: u64) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let announcements = &mut entry.announcements;
        announcements.until = announcements.until.max(until);
        announcements.is_waiting = false;
        if let Some((report, ready)) = announcements.report.take() {
            let report = Posted::CreditSet(entry.main, report, ready);
            self.work.push_front(Work::Posted(report));
        }
        entry.resume_deliveries(&mut self.work);
    }

    /// Postpones the answer to a consumer's link credit while deliveries that could use it are held. Returns whether it did.
    pub(super) fn postpone_credit_report(
        &mut self,
        main: ConsumerId,
        report: CreditReport,
        ready: u64,
    ) -> bool {
        for part in self.part_consumers(main) {
            let entry = self.consumers.all.get_mut(&part);
            if let Some(entry) = entry.filter(|entry| entry.announcements.is_waiting) {
                let postponed = &mut entry.announcements.report;
                // The answer to a drain also answers an echo.
                if !matches!(postponed, Some((CreditReport::Drain, _))) {
                    *postponed = Some((report, ready));
                }
                return true;
            }
        }
        false
    }
}

async fn retry(consumer: ConsumerId) -> Option<Posted> {
    tokio::time::sleep(RETRY_DELAY).await;
    Some(Posted::Announced(consumer, 0))
}
