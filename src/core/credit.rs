//! Link credit, for protocols in which the consumer says how many more messages it wants.
//!
//! The broker set still leases messages up to the consumer's prefetch, which bounds what waits here. Those for which the consumer has no
//! credit yet stay leased to it, in order, and are requeued if it is cancelled.

use bytes::Bytes;

use leveret_base::ConsumerId;
use leveret_queue::set::Delivery;

use super::connection::{Connection, Work};

impl Connection {
    pub(super) fn grant_credit(&mut self, consumer: ConsumerId, count: u32) {
        let Some(credit) = self.consumers.credit.get_mut(&consumer) else {
            return;
        };
        *credit = credit.saturating_add(count);
        let entries = self.consumers.all.values_mut();
        for entry in entries.filter(|entry| entry.main == consumer) {
            for (delivery, body) in entry.early.drain(..).rev() {
                self.work
                    .push_front(Work::Deliver(entry.set, delivery, body));
            }
        }
    }

    pub(super) fn use_credit(&mut self, consumer: ConsumerId) {
        if let Some(credit) = self.consumers.credit.get_mut(&consumer) {
            *credit = credit.saturating_sub(1);
        }
    }

    pub(super) fn hold_for_credit(&mut self, delivery: Delivery, body: Option<&Bytes>) {
        if let Some(entry) = self.consumers.all.get_mut(&delivery.consumer) {
            entry.early.push((delivery, body.cloned()));
        }
    }

    /// Requeues the messages that were waiting for a cancelled consumer's credit.
    pub(super) fn requeue_held(&mut self, consumer: ConsumerId) {
        self.consumers.credit.remove(&consumer);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let (set, held) = (entry.set, std::mem::take(&mut entry.early));
        // The broker set itself takes back what a no-ack consumer was not sent.
        if !entry.no_ack {
            for (delivery, _) in held {
                self.requeue_delivery(set, &delivery);
            }
        }
    }
}
