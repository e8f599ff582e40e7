//! At-most-once delivery to consumers without acknowledgements.
//!
//! A delivery from a replicated queue is held until its broker set has applied [`Command::AnnounceSend`] for it. The message then cannot
//! return to the queue after a crash of this node. Deliveries are announced only while the client's socket takes more, so a crash loses
//! little more than the socket holds. A message is read before it is announced, because the read may fail.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use leveret_base::{ConsumerId, Limit, SetId};
use leveret_client::CreditReport;
use leveret_queue::set::{Command, Delivery, Reply};

use crate::consume::leases::HeldLeases;
use crate::work::{ClientIo, ConsumerResult, CreditReply, Posted};

/// The size of one announcement. It also takes the rest of the last run.
pub(super) const ANNOUNCED_BYTES_MAX: Limit<u64> = Limit::new(2 * 1024 * 1024, 1);

/// A message counts with this many bytes besides its body, so that an announcement of empty messages has a limit too.
const ANNOUNCED_OVERHEAD_BYTES: u64 = 256;

/// The pause before a failed announcement or read is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The longest time that a cancellation waits to learn whether the queue was deleted.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(5);

/// Counts the runs of one announcement.
#[derive(Default)]
pub(super) struct AnnouncementRoom {
    used_bytes: u64,
}

impl AnnouncementRoom {
    /// Returns whether the announcement takes this run too.
    pub fn take(&mut self, run: &Delivery) -> bool {
        let has_room = self.used_bytes < ANNOUNCED_BYTES_MAX.get();
        self.used_bytes += u64::from(run.count) * (u64::from(run.size) + ANNOUNCED_OVERHEAD_BYTES);
        has_room
    }
}

/// A no-ack consumer's progress in announcing its deliveries.
#[derive(Debug, Default)]
pub(super) struct Announcements {
    /// The highest delivery number that may be sent.
    until: u64,
    /// Whether a [`ConsumerResult::Announced`] or a [`ConsumerResult::RetryDue`] will release its held deliveries.
    is_waiting: bool,
    /// The answer to its client's link credit, which must follow those deliveries.
    report: Option<CreditReply>,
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

    pub fn epoch_in(io: &ClientIo, set: SetId) -> u64 {
        io.node
            .cluster
            .set(set)
            .map_or(0, |handle| handle.outbox().epoch())
    }

    pub fn set_epoch(&mut self, epoch: u64) {
        self.epoch = epoch;
    }

    pub fn covers(&self, delivery: &Delivery) -> bool {
        delivery.last_no() <= self.until
    }

    /// Requires a new announcement for this delivery and the later ones.
    pub fn withdraw(&mut self, delivery: &Delivery) {
        self.until = self.until.min(delivery.first_no.saturating_sub(1));
    }

    /// Notes that a delivery is held. Returns whether an announcement must be made, because none is under way.
    pub fn begin_wait(&mut self) -> bool {
        !std::mem::replace(&mut self.is_waiting, true)
    }

    /// Releases the held deliveries after a pause, without announcing more.
    pub fn retry_later(&mut self, io: &mut ClientIo, consumer: ConsumerId) {
        self.is_waiting = true;
        io.tasks.wait_for(retry(consumer));
    }

    /// Announces the deliveries up to this number.
    pub fn announce(io: &mut ClientIo, leases: &HeldLeases, until: u64) {
        let consumer = leases.id();
        let Some(reply) = io.send_request(leases.set(), &Command::AnnounceSend { consumer, until })
        else {
            return;
        };
        // Even a late reply counts, because the broker set does not requeue the messages of a committed announcement.
        io.tasks.wait_for(async move {
            match reply.reply().await {
                Ok(Reply::Done) => {
                    Some(Posted::Consumer(consumer, ConsumerResult::Announced(until)))
                }
                _ => retry(consumer).await,
            }
        });
    }

    /// Ends the wait, and returns the report that was postponed during it.
    pub fn end_wait(&mut self, until: u64) -> Option<CreditReply> {
        self.until = self.until.max(until);
        self.is_waiting = false;
        self.report.take()
    }

    /// Postpones the answer to link credit while deliveries that could use it are held. Returns whether it did.
    pub fn postpone_report(&mut self, reply: CreditReply) -> bool {
        // The answer to a drain also answers an echo.
        if self.is_waiting
            && self
                .report
                .is_none_or(|earlier| earlier.report != CreditReport::Drain)
        {
            self.report = Some(reply);
        }
        self.is_waiting
    }

    /// Finds out why the broker set has cancelled the consumer. Returns `false` if this node does not know that set.
    pub fn inspect_cancellation(&self, io: &mut ClientIo, leases: &HeldLeases) -> bool {
        let Some(handle) = io.node.cluster.set(leases.set()) else {
            return false;
        };
        let reply = handle.send_request(&Command::InspectPart {
            queue: leases.queue(),
        });
        let (node, outbox) = (Arc::clone(&io.node), Arc::clone(handle.outbox()));
        let (consumer, epoch) = (leases.id(), self.epoch);
        io.tasks.wait_for(async move {
            let result = match timeout(INSPECTION_TIMEOUT, node.unless_unavailable(reply)).await {
                // If the set has given up this node, other consumers may have had the messages before the queue was deleted.
                Ok(Some(Reply::NoQueue)) if outbox.epoch() == epoch => ConsumerResult::QueueDeleted,
                _ => ConsumerResult::Cancelled,
            };
            Some(Posted::Consumer(consumer, result))
        });
        true
    }
}

async fn retry(consumer: ConsumerId) -> Option<Posted> {
    tokio::time::sleep(RETRY_DELAY).await;
    Some(Posted::Consumer(consumer, ConsumerResult::RetryDue))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::work::test::delivery;

    #[test]
    fn announcement_ends_with_the_run_that_fills_it() {
        let size = 1024 * 1024;
        let held = [1, 2, 3].map(|no| Delivery {
            size,
            ..delivery(1, no, 1)
        });
        let mut announcements = Announcements::default();
        assert!(announcements.begin_wait() && !announcements.begin_wait());
        let mut room = AnnouncementRoom::default();
        let count = held.iter().take_while(|run| room.take(run)).count();
        announcements.end_wait(held[count - 1].last_no());
        assert_eq!(
            held.map(|run| announcements.covers(&run)),
            [true, true, false]
        );
        announcements.withdraw(&held[1]);
        assert!(announcements.covers(&held[0]) && !announcements.covers(&held[1]));
    }

    #[test]
    fn postponed_drain_is_not_replaced_by_an_echo() {
        let mut announcements = Announcements::default();
        let reply = |report, ready| CreditReply {
            report,
            ready,
            handovers: 0,
        };
        assert!(!announcements.postpone_report(reply(CreditReport::Echo, 1)));
        announcements.begin_wait();
        assert!(announcements.postpone_report(reply(CreditReport::Drain, 2)));
        assert!(announcements.postpone_report(reply(CreditReport::Echo, 3)));
        assert_eq!(
            announcements.end_wait(0),
            Some(reply(CreditReport::Drain, 2))
        );
    }
}
