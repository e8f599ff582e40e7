//! Read-ahead: messages that are leased to a consumer beyond its prefetch, so that its node has the next one at hand.
//!
//! Credit returns only when a settlement is committed, and a fast client with a small prefetch would wait for that after each
//! message. So its node requests extra leases ([`Command::Ahead`](super::Command::Ahead)), and gets them while the consumer is the
//! queue's only one. The node recalls the messages that its client does not reach in time.
//!
//! When a second consumer or a basic.get arrives, the queue is *contended* (from feature level 6 on). It delivers nothing until the
//! messages leased ahead are settled or recalled, so that the newcomer gets them in order and unmarked. The wait ends after
//! [`limits::RECALL_WAIT_MS`], because the first consumer's node may be dead.
//!
//! Invariant: after `settle_down` no message is left that could be leased ahead.
//! The broker decides which consumers are fast (`leveret_core`).

use super::command::Credit;
use super::effect::{Effect, Effects};
use super::lease::{Consumer, Timer};
use super::machine::SetMachine;
use super::queue::{Ground, Queue};
use leveret_base::{ClusterLevel, ConsumerId, Millis, QueueId, limits};

impl Consumer {
    /// The number of its leases that exceed its prefetch.
    pub fn leased_ahead(&self) -> u64 {
        match self.credit {
            Credit::Prefetch(limit) if !self.getter => self.unsettled.saturating_sub(limit.into()),
            _ => 0,
        }
    }

    /// Messages it may get beyond those it may hold.
    pub fn room_ahead(&self) -> u64 {
        match self.credit {
            Credit::Prefetch(limit) if !self.no_ack && !self.limited => {
                let most = u64::from(limit) + u64::from(self.ahead);
                most.min(limits::LEASES_PER_CONSUMER_MAX)
                    .saturating_sub(self.unsettled)
            }
            _ => 0,
        }
    }
}

impl SetMachine {
    /// A consumer that takes messages from a queue, at a level that knows of this.
    fn taker(&mut self, id: ConsumerId) -> Option<&mut Consumer> {
        let consumer = self.ground.consumers.get_mut(&id)?;
        let takes = !consumer.getter && consumer.cursor.is_none() && !consumer.reads;
        (takes && self.level >= ClusterLevel::FIFTH).then_some(consumer)
    }

    pub(super) fn let_ahead(&mut self, id: ConsumerId, count: u32, effects: &mut Effects) {
        let Some(consumer) = self.taker(id) else {
            return;
        };
        consumer.ahead = count.min(limits::LEASES_AHEAD_MAX);
        let mut touched = Vec::new();
        self.unpark(id, &mut touched);
        for queue in touched {
            self.settle_down(queue, effects);
        }
    }

    pub(super) fn recall(&mut self, id: ConsumerId, first: u64, effects: &mut Effects) {
        let queue = self
            .ground
            .consumers
            .get(&id)
            .map(|consumer| consumer.queue);
        let awaited = queue
            .and_then(|queue| self.queues.get(&queue))
            .is_some_and(|queue| {
                queue.awaits_recall(&self.ground) && queue.contended.is_some_and(|(of, _)| of == id)
            });
        let Some(consumer) = self.taker(id) else {
            return;
        };
        consumer.ahead = 0;
        let mut taken = Vec::new();
        consumer.leases.take(first, u64::MAX, &mut taken);
        effects.push(Effect::Recalled(id));
        self.track(id, &taken);
        self.end_leases(id, &taken, effects, |queue, piece, ground, effects| {
            let competes = queue.attached.iter().any(|other| *other != id);
            if competes && !queue.config.single_active && !awaited {
                // Another consumer may have received later messages, so these are out of order.
                return queue.give_back(piece, false, ground, effects);
            }
            queue.unsent += u64::from(piece.run.count);
            queue.put_back(piece, ground);
        });
    }

    /// Ends the wait for messages leased ahead. A consumer that still has some gets no more until its node asks again.
    pub(super) fn end_contention(&mut self, id: QueueId, effects: &mut Effects) {
        let Some(queue) = self.queues.get_mut(&id) else {
            return;
        };
        if let Some((consumer, _)) = queue.contended.take()
            && let Some(consumer) = self.ground.consumers.get_mut(&consumer)
            && consumer.leased_ahead() > 0
        {
            consumer.ahead = 0;
        }
        queue.settle_down(&mut self.ground, effects);
    }
}

impl Queue {
    /// Starts the wait for messages leased ahead, if there are any. Called before a competitor takes messages.
    pub(super) fn contend(&mut self, ground: &mut Ground) {
        let is_ahead = |id: &ConsumerId| {
            let consumer = ground.consumers.get(id);
            consumer.is_some_and(|consumer| consumer.ahead > 0 && consumer.leased_ahead() > 0)
        };
        if self.contended.is_none()
            && let Some(id) = self.only_taker().filter(is_ahead)
        {
            let until = ground.now.plus(Millis(limits::RECALL_WAIT_MS));
            self.contended = Some((id, until));
            ground.timers.insert((until, Timer::Recall(self.id)));
        }
    }

    /// Whether the queue is contended and the messages leased ahead are still out.
    pub(super) fn awaits_recall(&self, ground: &Ground) -> bool {
        let consumer = self.contended.and_then(|(id, _)| ground.consumers.get(&id));
        consumer.is_some_and(|consumer| consumer.leased_ahead() > 0)
    }

    /// Who alone gets messages.
    pub(super) fn only_taker(&self) -> Option<ConsumerId> {
        match (self.config.single_active, &self.attached[..]) {
            (true, _) => self
                .active
                .filter(|id| self.heir.is_none_or(|heir| heir == *id)),
            (false, [id]) => Some(*id),
            (false, _) => None,
        }
    }

    /// Gives what nobody has room for to the only consumer, as far as it is let.
    pub(super) fn serve_ahead(&mut self, ground: &mut Ground, effects: &mut Effects) {
        while self.ready > 0
            && self.contended.is_none()
            && !self.part.held
            && let Some(id) = self.only_taker()
            && let room = ground.consumers.get(&id).map_or(0, Consumer::room_ahead)
            && room > 0
            && let Some(level) = self.serving(ground, effects)
            && self.config.goes_ahead(level)
            && let Some(piece) = self.take(level, room, ground)
        {
            self.hand(id, piece, None, ground, effects);
        }
    }

    /// Of `count` deliveries, those that were not counted before.
    pub(super) fn count_unsent(&mut self, count: u64) -> u64 {
        let known = self.unsent.min(count);
        self.unsent -= known;
        count - known
    }
}
