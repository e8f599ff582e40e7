//! The two kinds of purge.
//!
//! AMQP's `queue.purge` removes the ready messages. SQS's `PurgeQueue` and CMQ's `ClearQueue` remove every message that could be delivered
//! later: ready, delayed, leased and retained ones. A lease ends as if it had timed out, so its holder's credit returns and a late
//! settlement changes nothing. Neither kind changes a stream or forgets deduplication keys.

use super::effect::{Effects, Reply};
use super::lease::TakenLeases;
use super::machine::SetMachine;
use super::queue::QueueTimer;
use super::queue::{Queue, QueueContext};
use super::receiver_of;
use leveret_base::{ConsumerId, QueueId};

impl SetMachine {
    /// Removes the ready messages, and replies with their number.
    pub(super) fn purge_ready(&mut self, id: QueueId, effects: &mut Effects) -> Reply {
        let Some(queue) = self.queues.get_mut(&id) else {
            return Reply::NoQueue;
        };
        if queue.is_stream() {
            return Reply::Count(0);
        }
        if queue.config.at_least_once {
            queue.dead_letters.clear(&mut self.context.live);
        }
        queue.close_pool(false, &mut self.context, effects);
        let count = queue.purge(&mut self.context);
        if queue.backlog.has_groups() {
            // Otherwise the groups would stay locked for an HTTP client that may have finished.
            self.purge_leases(receiver_of(id), id, effects);
        }
        Reply::Count(count)
    }

    /// Removes all messages, and replies with the number of ready, delayed and leased ones.
    pub(super) fn purge_all(&mut self, id: QueueId, effects: &mut Effects) -> Reply {
        let queue = self.queues.get_mut(&id);
        let Some(queue) = queue.filter(|queue| !queue.is_stream()) else {
            return self.purge_ready(id, effects);
        };
        let count =
            queue.backlog.len() + queue.pooled() + queue.delayed.count() + queue.unsettled.count();
        queue.purge_delayed(&mut self.context);
        queue.discard_history(&mut self.context);
        let holders = queue.holders.clone();
        self.purge_ready(id, effects);
        for holder in holders {
            let consumer = self.context.consumers.get_mut(&holder);
            let Some(consumer) = consumer.filter(|consumer| !consumer.read_only) else {
                continue;
            };
            consumer.purged_unsent = consumer.in_flight.messages();
            if consumer.leases.all().any(|(_, lease)| lease.queue == id) {
                self.purge_leases(holder, id, effects);
            }
        }
        Reply::Count(count)
    }

    /// Deletes the messages of a queue that are leased to `holder`.
    fn purge_leases(&mut self, holder: ConsumerId, queue: QueueId, effects: &mut Effects) {
        let mut taken = TakenLeases::new();
        if let Some(holder) = self.context.consumers.get_mut(&holder) {
            holder.leases.take_queue(queue, &mut taken);
        }
        self.end_leases(holder, &taken, effects, |queue, piece, context, _| {
            queue.tracked.forget(&piece);
            context.release_entries(&piece);
        });
    }
}

impl Queue {
    /// Removes all ready messages. Reads every cold page.
    pub fn purge(&mut self, context: &mut QueueContext) -> u64 {
        let count = self.backlog.len();
        if let Some(stream) = &mut self.stream {
            let live = &mut context.live;
            stream.drain(context.store.get_mut(), |run| {
                live.remove(run.first, u64::from(run.count))
            });
        }
        for piece in self.backlog.purge(context) {
            self.tracked.forget(&piece);
        }
        count
    }

    /// Removes all delayed messages, including those that wait for a retry.
    fn purge_delayed(&mut self, context: &mut QueueContext) {
        for (_, piece) in std::mem::take(&mut self.delayed).runs().iter() {
            if piece.acquired > 0 {
                self.backlog.unlock_group(&piece);
            }
            self.tracked.forget(&piece);
            context.release_entries(&piece);
        }
        self.timers
            .disarm(&mut context.timers, self.id, QueueTimer::Delayed);
    }
}
