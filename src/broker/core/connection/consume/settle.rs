//! Handles a client's acknowledgements, rejections and requeues.

use leveret_amqp::FieldTable;
use leveret_amqp::value::{table, table_to_bytes};
use leveret_base::{ConsumerId, SetId};
use leveret_client::{Lease, SettleOutcome, Settlement};
use leveret_queue::set::{Command, Delivery};

use crate::connection::consume::consumer::HolderKind;
use crate::connection::{Connection, Work};
use crate::rules::answers::settle_command;

impl Connection {
    /// Sends the client's settlements to the broker sets.
    pub(crate) fn settle(&mut self, settlements: Vec<Settlement>) {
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
            if let Some(tags) = &mut entry.receipts {
                tags.remove(first..=last);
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
    pub(in crate::connection) fn requeue_delivery(&mut self, set: SetId, delivery: &Delivery) {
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

impl Connection {
    pub(in crate::connection) fn annotate(&mut self, lease: Lease, headers: &FieldTable) {
        // The messages of a stream are never changed.
        let Some(entry) = self
            .consumers
            .all
            .get(&lease.consumer)
            .filter(|entry| entry.cursor.is_none())
        else {
            return;
        };
        let encoded = headers.inner().iter().filter_map(|(name, value)| {
            Some((
                name.to_string(),
                table_to_bytes(&table([("", value.clone())])).ok()?,
            ))
        });
        let command = Command::Annotate {
            consumer: lease.consumer,
            no: lease.no,
            annotations: encoded.collect(),
        };
        self.context.push(entry.set, &command);
    }
}

impl Connection {
    /// Settles messages that were filtered out or could not be read. Stream leases have no deadline, so their credit would otherwise be
    /// lost.
    pub(super) fn settle_skipped(&mut self, delivery: &Delivery, count: u32) {
        if count == 0 {
            return;
        }
        let Some(entry) = self
            .consumers
            .all
            .get(&delivery.consumer)
            .filter(|entry| entry.cursor.is_none())
        else {
            return;
        };
        if entry.no_ack {
            // Advance the window of a consumer that does not acknowledge.
            return self.record_sent(delivery.consumer, count, 0);
        }
        let leases = delivery.first_no - u64::from(count)..=delivery.first_no - 1;
        let settle = settle_command(delivery.consumer, leases, SettleOutcome::Ack);
        self.context.push(entry.set, &settle);
    }
}
