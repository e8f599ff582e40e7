//! Link credit, for protocols in which the consumer says how many more messages it wants.
//!
//! With a prefetch, the broker set leases up to that. Without one, it leases as many messages as the consumer has credit, from each of its
//! partitions. Messages for which the consumer has no credit stay leased to it, in order, and are requeued if it is cancelled or drained.

use std::sync::Arc;

use bytes::Bytes;

use leveret_base::{ChannelId, ConsumerId};
use leveret_client::{CreditReport, Lease};
use leveret_queue::set::{Command, Delivery, Reply};

use crate::connection::{Connection, Posted};

/// The most messages that one partition leases ahead of the socket, however high the credit is.
const LEASES_MAX: u64 = 8192;

/// The delivery numbers of one partition's consumer.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LinkProgress {
    /// The last one that was sent or requeued.
    passed: u64,
    /// The last one that the broker set may lease.
    until: u64,
    /// Whether the consumer has credit beyond `until`.
    is_capped: bool,
}

impl LinkProgress {
    pub fn is_new(self) -> bool {
        self.until == 0
    }
}

impl Connection {
    pub(crate) fn grant_credit(&mut self, consumer: ConsumerId, count: u32) {
        if let Some(credit) = self.consumers.credit.get(&consumer) {
            self.set_credit(consumer, credit.saturating_add(count), None);
        }
    }

    pub(in crate::connection) fn set_credit(
        &mut self,
        consumer: ConsumerId,
        credit: u32,
        report: Option<CreditReport>,
    ) {
        let Some(known) = self.consumers.credit.get_mut(&consumer) else {
            return;
        };
        *known = credit;
        if let Some(cursor) = self.cursor(consumer) {
            cursor.report = report;
            return self.resume_cursor(consumer);
        }
        self.release_held(consumer);
        self.request_leases(consumer, report);
    }

    pub(crate) fn release_held(&mut self, consumer: ConsumerId) {
        for part in self.part_consumers(consumer) {
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.resume_deliveries(&mut self.work);
            }
        }
    }

    /// Tells the broker sets how many messages they may lease to a consumer.
    pub(super) fn request_leases(&mut self, main: ConsumerId, report: Option<CreditReport>) {
        let (credit, mut replies) = (
            self.consumers
                .credit
                .get(&main)
                .map_or(0, |credit| u64::from(*credit)),
            Vec::new(),
        );
        for (set, consumer) in self
            .consumers
            .all
            .get(&main)
            .map(|entry| entry.parts.clone())
            .unwrap_or_default()
        {
            let Some(link) = self
                .consumers
                .all
                .get_mut(&consumer)
                .and_then(|entry| entry.link.as_mut())
            else {
                continue;
            };
            (link.until, link.is_capped) =
                (link.passed + credit.min(LEASES_MAX), credit > LEASES_MAX);
            let command = Command::SetCredit {
                consumer,
                until: link.until,
                drain: report == Some(CreditReport::Drain),
            };
            match report {
                Some(_) => replies.extend(
                    self.node
                        .cluster
                        .set(set)
                        .map(|handle| handle.send_request(&command)),
                ),
                None => _ = self.context.push(set, &command),
            }
            link.is_capped &= report != Some(CreditReport::Drain);
        }
        let Some(report) = report else { return };
        let node = Arc::clone(&self.node);
        self.wait_for(async move {
            let mut total = 0;
            for reply in replies {
                if let Some(Reply::Counts { ready, .. }) = node.unless_unavailable(reply).await {
                    total += ready;
                }
            }
            Some(Posted::CreditSet(main, report, total))
        });
    }

    /// Handles the answer to [`Self::request_leases`]. Every message that was leased before it has been sent, or is held.
    pub(in crate::connection) fn on_credit_set(
        &mut self,
        main: ConsumerId,
        report: CreditReport,
        mut ready: u64,
    ) {
        let (Some(channel), Some(&credit)) = (
            self.consumers.all.get(&main).map(|entry| entry.channel),
            self.consumers.credit.get(&main),
        ) else {
            return;
        };
        if credit > 0 && self.postpone_credit_report(main, report, ready) {
            return;
        }
        let parts = self.part_consumers(main);
        let is_used_up = |part| {
            self.consumers
                .all
                .get(part)
                .and_then(|entry| entry.link)
                .is_some_and(|link| link.passed >= link.until)
        };
        if report == CreditReport::Drain && credit > 0 && ready > 0 && parts.iter().any(is_used_up)
        {
            return self.request_leases(main, Some(report));
        }
        // A consumer that has stopped must not keep messages from the others.
        for part in parts.into_iter().filter(|_| credit == 0) {
            // A no-ack consumer has no leases to give back, and its broker set counts its messages as sent in their order.
            let Some(entry) = self.consumers.all.get_mut(&part).filter(|one| !one.no_ack) else {
                continue;
            };
            let (set, held) = (entry.set, std::mem::take(&mut entry.early));
            if let Some((link, (last, _))) = entry.link.as_mut().zip(held.last()) {
                link.passed = last.first_no + u64::from(last.count) - 1;
            }
            for (delivery, _) in held {
                ready += u64::from(delivery.count);
                self.requeue_delivery(set, &delivery);
            }
        }
        self.report_credit(channel, main, report, ready);
    }

    pub(super) fn report_credit(
        &mut self,
        channel: ChannelId,
        consumer: ConsumerId,
        report: CreditReport,
        available: u64,
    ) {
        if let Some(credit) = self
            .consumers
            .credit
            .get_mut(&consumer)
            .filter(|_| report == CreditReport::Drain)
        {
            *credit = 0;
        }
        self.frontend
            .credit_reported(channel, consumer, report, available);
    }

    /// Counts `count` deliveries, of which `lease` is the last.
    pub(super) fn use_credit(&mut self, main: ConsumerId, count: u32, lease: Lease) {
        if let Some(credit) = self.consumers.credit.get_mut(&main) {
            *credit = credit.saturating_sub(count);
        }
        if let Some(link) = self
            .consumers
            .all
            .get_mut(&lease.consumer)
            .and_then(|entry| entry.link.as_mut())
        {
            link.passed = lease.no;
            if link.is_capped && link.until.saturating_sub(link.passed) < LEASES_MAX / 2 {
                self.request_leases(main, None);
            }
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
