//! Handles a client's acknowledgements, rejections and requeues.

use std::ops::RangeInclusive;

use leveret_base::{ConsumerId, SetId};
use leveret_client::{SettleOutcome, Settlement};
use leveret_queue::set::{Command, Delivery, Outcome};

use super::connection::{Connection, Work};
use super::consumer::HolderKind;

/// Returns the command that ends a range of a consumer's leases. Every settlement without a receipt is built here.
pub(super) fn settle_command(
    consumer: ConsumerId,
    leases: RangeInclusive<u64>,
    outcome: SettleOutcome,
) -> Command {
    let (first, last) = leases.into_inner();
    let outcome = match outcome {
        SettleOutcome::Ack => Outcome::Ack,
        SettleOutcome::Requeue => Outcome::Requeue { failed: false },
        SettleOutcome::RequeueFailed => Outcome::Requeue { failed: true },
        SettleOutcome::Reject => Outcome::Reject,
    };
    Command::Settle {
        consumer,
        first,
        last,
        outcome,
    }
}

impl Connection {
    /// Sends the client's settlements to the broker sets.
    pub(super) fn settle(&mut self, settlements: Vec<Settlement>) {
        for settlement in settlements {
            let Settlement {
                consumer,
                first,
                last,
                outcome,
            } = settlement;
            let requeues = !matches!(outcome, SettleOutcome::Ack | SettleOutcome::Reject);
            if self.cursor(consumer).is_some() {
                if let Command::Settle { outcome, .. } =
                    &settle_command(consumer, first..=last, outcome)
                {
                    self.record_settled(consumer, (first, last), outcome);
                }
                self.settle_by_cursor(consumer, last - first + 1, outcome);
                continue;
            }
            if requeues {
                // A requeued message must be delivered next, before any that were leased ahead.
                self.recall(consumer);
                if let Some(entry) = self.consumers.all.get(&consumer) {
                    self.close_pool(entry.set, entry.queue);
                }
            }
            let Some(entry) = self.consumers.all.get_mut(&consumer) else {
                continue;
            };
            let count = last - first + 1;
            entry.unsettled = entry.unsettled.saturating_sub(count);
            while let Some((&no, _)) = entry.tags.range(first..=last).next() {
                entry.tags.remove(&no);
            }
            let set = entry.set;
            if matches!(outcome, SettleOutcome::Reject) {
                self.consumers
                    .rejected
                    .record(entry.channel, set, entry.queue);
            }
            if entry.unflushed_settlements > 0 && !self.context.has_deferred(set) {
                // Another client's commands have taken the earlier settlements along.
                entry.unflushed_settlements = 0;
            }
            let mut urgent =
                self.consumers.has_channel_limit || requeues || entry.needs_flush(count);
            if !requeues && entry.current_pool(&self.node.pools).is_some() {
                // Nothing waits for this settlement if the client's next message comes from the pool.
                entry.pool.needs_flush |= std::mem::take(&mut urgent);
                if entry.kind != HolderKind::Holder {
                    self.work.push_back(Work::Next(consumer));
                }
            }
            let (channel, kind) = (entry.channel, entry.queue_type());
            self.context.tally.touch(channel);
            let done = entry.kind == HolderKind::Cancelled && entry.unsettled == 0;
            if outcome == SettleOutcome::Ack {
                self.context.tally.acked(channel, kind, count);
            }
            let settle = settle_command(consumer, first..=last, outcome);
            if let Command::Settle { outcome, .. } = &settle {
                self.record_settled(consumer, (first, last), outcome);
            }
            match urgent {
                true => self.context.push(set, &settle),
                false => self.context.push_deferred(set, &settle),
            };
            if done {
                self.forget_consumer(consumer);
            } else if !requeues {
                self.update_lease_ahead(consumer, count);
            }
        }
    }

    /// Settles messages from a stream, which only frees the consumer's prefetch.
    fn settle_by_cursor(&mut self, consumer: ConsumerId, count: u64, outcome: SettleOutcome) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        entry.unsettled = entry.unsettled.saturating_sub(count);
        self.context.tally.touch(entry.channel);
        if outcome == SettleOutcome::Ack {
            self.context
                .tally
                .acked(entry.channel, entry.queue_type(), count);
        }
        if entry.kind == HolderKind::Cancelled && entry.unsettled == 0 {
            self.forget_consumer(consumer);
        } else if entry.prefetch > 0 && !entry.early.is_empty() {
            self.resume_cursor(consumer);
        }
    }

    /// Requeues messages that were leased to a consumer that no longer exists.
    pub(super) fn requeue_delivery(&mut self, set: SetId, delivery: &Delivery) {
        if self.cursor(delivery.consumer).is_some() {
            return;
        }
        let last = delivery.first_no + u64::from(delivery.count) - 1;
        let requeue = settle_command(
            delivery.consumer,
            delivery.first_no..=last,
            SettleOutcome::Requeue,
        );
        self.context.push(set, &requeue);
    }
}
