//! The consumers and holders of a queue, and the beginning and the end of their leases.

use super::QueueHeader;
use crate::set::consumers::LeasedRun;
use crate::set::index::{NEVER, Piece, Timer};
use crate::set::model::{ConsumerChannel, ConsumerConfig, Credit, Delivery, Effect, Effects};
use crate::set::queue::context::QueueContext;
use crate::set::queue::message_count::MessageCount;
use leveret_base::ConsumerId;

/// The way in which a consumer has received a run.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Recipient {
    pub no_ack: bool,
    /// It reads retained messages, and so removes none.
    pub read_only: bool,
    /// It had no credit left.
    pub is_ahead: bool,
}

impl QueueHeader {
    pub fn add_holder(&mut self, id: ConsumerId) {
        self.holders.insert(id);
    }

    pub fn remove_holder(&mut self, id: ConsumerId) {
        self.holders.remove(&id);
    }

    pub fn attach(&mut self, id: ConsumerId, config: &ConsumerConfig, context: &mut QueueContext) {
        context.totals.consumers += 1;
        self.abandonment = None;
        self.subscribers
            .attach(id, config.priority, config.exclusive);
        self.follow_subscribers(context);
    }

    /// Detaches a consumer. Its leases remain.
    pub fn detach(&mut self, id: ConsumerId, context: &mut QueueContext) {
        self.subscribers.detach(id);
        self.follow_subscribers(context);
        context.totals.consumers -= 1;
        self.touch(context);
    }

    fn follow_subscribers(&mut self, context: &mut QueueContext) {
        self.elect_active(context);
        if self.config.single_active {
            context.signal_turn(self.id);
        }
    }

    /// Selects the active consumer, after a consumer was added or removed.
    pub fn elect_active(&mut self, context: &QueueContext) {
        self.subscribers
            .elect(&self.config, |id| context.consumers.priority_of(id));
    }

    /// Activates the successor once the active consumer has settled its messages.
    #[inline]
    pub fn hand_over(&mut self, context: &QueueContext) {
        self.subscribers.hand_over(|id| {
            context
                .consumers
                .get(&id)
                .is_none_or(|one| one.unsettled == 0)
        });
    }

    /// Activates the consumer on this channel, which was active in the queue's previous broker set.
    pub fn activate_consumer_on(&mut self, channel: ConsumerChannel, context: &QueueContext) {
        let is_on_channel = |id: &ConsumerId| {
            context
                .consumers
                .get(id)
                .is_some_and(|one| one.channel_key() == Some(channel))
        };
        if let Some(id) = self
            .subscribers
            .attached()
            .iter()
            .copied()
            .find(is_on_channel)
        {
            self.subscribers.activate(id);
            self.elect_active(context);
        }
    }

    /// Puts a parked consumer back into the rotation.
    pub fn resume_consumer(&mut self, id: ConsumerId, priority: i32) {
        self.subscribers.resume(id, priority);
    }

    /// Leases a run to a consumer, or consumes it if the consumer does not acknowledge. Stream and retained messages stay in their index.
    /// Their lease has no deadline, and holds its own reference to the log entry.
    #[inline]
    pub fn lease(
        &mut self,
        id: ConsumerId,
        piece: Piece,
        context: &mut QueueContext,
    ) -> (Delivery, Option<Recipient>) {
        let count = u64::from(piece.run.count);
        let mut delivery = piece.delivery(id, 0);
        if piece.acquired > 0 {
            context.totals.redelivered += count;
            self.counters.redelivered += count;
        }
        let Some(consumer) = context.consumers.get_mut(&id) else {
            return (delivery, None);
        };
        let recipient = Recipient {
            no_ack: consumer.no_ack,
            read_only: consumer.read_only,
            is_ahead: consumer.available_credit() == 0,
        };
        delivery.first_no = consumer.next_no;
        consumer.next_no += count;
        if let Credit::Window(window) = &mut consumer.credit {
            *window = window.saturating_sub(piece.run.count);
        }
        let leased = (delivery, Some(recipient));
        let deadline = match (
            consumer.cursor.is_some() || consumer.read_only,
            consumer.no_ack,
        ) {
            (true, true) => return leased,
            (true, false) => {
                context.live.add(piece.run.first, count);
                NEVER
            }
            (false, true) => {
                if consumer.until_sent && matches!(consumer.credit, Credit::Window(_)) {
                    consumer.in_flight.push(piece);
                } else {
                    context.live.remove(piece.run.first, count);
                }
                return leased;
            }
            (false, false) => context
                .now
                .plus(consumer.visibility.unwrap_or(self.config.visibility)),
        };
        consumer.leases.push(
            delivery.first_no,
            LeasedRun {
                queue: self.id,
                piece,
                deadline,
            },
        );
        consumer.unsettled += count;
        if consumer.read_only {
            return leased;
        }
        context
            .deadlines
            .arm(&mut consumer.armed, deadline, Timer::Leases(id));
        if let Some(channel) = consumer.limited_channel() {
            context.consumers.count_leased(channel, count);
        }
        self.unsettled
            .add(MessageCount::of(&piece), context.totals.of_unsettled());
        if !self.holders.contains(&id) {
            self.holders.insert(id);
        }
        leased
    }

    #[inline]
    pub fn end_lease(&mut self, piece: &Piece, context: &mut QueueContext) {
        self.unsettled
            .remove(MessageCount::of(piece), context.totals.of_unsettled());
    }

    /// Releases a run whose lease has ended with an acknowledgement.
    #[inline]
    pub fn acknowledge(&mut self, piece: &Piece, context: &mut QueueContext) {
        let count = u64::from(piece.run.count);
        context
            .annotations
            .remove(self.id, piece.run.first, piece.run.count);
        context.totals.acked += count;
        self.counters.acked += count;
        context.release_entries(piece);
    }

    #[inline]
    pub fn count_deliveries(&mut self, count: u64, no_ack: bool, context: &mut QueueContext) {
        if no_ack {
            context.totals.delivered_auto += count;
            self.counters.delivered_auto += count;
        } else {
            context.totals.delivered_manual += count;
            self.counters.delivered += count;
        }
    }

    pub fn count_get(&mut self, no_ack: bool, context: &mut QueueContext) {
        if no_ack {
            context.totals.got_auto += 1;
            self.counters.got_auto += 1;
        } else {
            context.totals.got_manual += 1;
            self.counters.got += 1;
        }
    }
}

/// Adds a delivery to the effects, or extends the last one if this continues it.
#[inline]
pub(crate) fn push_delivery(delivery: Delivery, effects: &mut Effects) {
    let flags = |one: &Delivery| {
        (
            one.consumer,
            one.size,
            one.redelivered,
            one.acquired,
            one.failed,
            one.read_ahead,
        )
    };
    if let Some(Effect::Deliver(last)) = effects.last_mut()
        && flags(last) == flags(&delivery)
        && last.first_no + u64::from(last.count) == delivery.first_no
        && last.first.0 + u64::from(last.count) == delivery.first.0
        && last.offset.map(|offset| offset + u64::from(last.count)) == delivery.offset
    {
        last.count += delivery.count;
    } else {
        effects.push(Effect::Deliver(delivery));
    }
}
