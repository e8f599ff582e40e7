//! Reconciles the consumers with a broker set whose results this connection has missed.

use leveret_base::{ConsumerId, SetId};
use leveret_client::SettleOutcome;
use leveret_control::SkippedEntries;
use leveret_queue::set::Command;

use crate::consume::consumer::ConsumerStage;
use crate::consume::consumers::Consumers;
use crate::consume::leases::HeldLeases;
use crate::observe::stats::QueueType;
use crate::rules::answers::settle_command;
use crate::work::ClientIo;

impl Consumers {
    /// Returns the consumers in a set whose subscription has been answered.
    pub(in crate::consume) fn subscribed_in(&self, set: SetId) -> Vec<ConsumerId> {
        let subscribed = self
            .all
            .iter()
            .filter(|(_, one)| one.leases().set() == set && one.stage() != ConsumerStage::Opening);
        subscribed.map(|(id, _)| *id).collect()
    }

    /// Delivers the messages that were leased in the skipped entries, and cancels the consumers that were cancelled in them.
    pub(in crate::consume) fn on_skipped(
        &mut self,
        io: &mut ClientIo,
        set: SetId,
        skipped: &SkippedEntries,
    ) {
        let in_set = self.leases().filter(|leases| leases.set() == set);
        for id in in_set.map(HeldLeases::id).collect::<Vec<_>>() {
            let Some(consumer) = self.all.get_mut(&id) else {
                continue;
            };
            consumer.end_resumption(skipped.applied);
            let Some(held) = skipped.held(io.context.caller.session, id) else {
                if consumer.is_attached_at(skipped.applied) {
                    self.on_cancelled(io, id);
                }
                continue;
            };
            let next_no = consumer.first_unseen(&io.work);
            let missed = held
                .deliveries
                .iter()
                .filter_map(|run| run.from_no(next_no));
            let is_live = consumer.stage() != ConsumerStage::Cancelled;
            let reads = consumer.leases().queue_type() == QueueType::Stream
                || consumer.settings().config.read_only;
            if !(is_live && held.attached) {
                // The consumer was detached, either by its client, which gets a reply, or by a timeout.
                missed.for_each(|delivery| io.requeue(set, &delivery));
                if is_live && !consumer.is_cancelling() {
                    self.stop(io, id);
                }
            } else if consumer.ignores_deliveries_from(set) {
                // Its queue has moved here, and the broker set has yet to repeat all unsent deliveries.
            } else if !reads {
                missed.for_each(|delivery| consumer.add_delivery(io, delivery, None));
            } else if !consumer.has_cursor() {
                self.resubscribe_or_cancel(io, set, id, held.next_no);
            }
        }
    }

    /// Handles a consumer of a stream or of retained messages, for which the delivered offsets are not recorded. It restarts at the
    /// requested offset if consume-ok has not been sent yet, and is cancelled otherwise.
    fn resubscribe_or_cancel(
        &mut self,
        io: &mut ClientIo,
        set: SetId,
        id: ConsumerId,
        next_no: u64,
    ) {
        io.context.push(set, &Command::Unsubscribe { consumer: id });
        // Deliveries since the snapshot are bounded by the consumer's credit.
        let last = next_no + u64::from(u16::MAX);
        io.context
            .push(set, &settle_command(id, 1..=last, SettleOutcome::Requeue));
        match self.all.get_mut(&id) {
            Some(consumer) if consumer.stage() == ConsumerStage::Opening => consumer.attach(io),
            _ => self.on_cancelled(io, id),
        }
    }
}
