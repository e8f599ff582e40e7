//! Settlements that are too large for one log entry (from feature level 7 on).
//!
//! One nack, a closed channel or a lost node can end millions of leases. A command ends only
//! [some of them](crate::set::IndexBudget::step_runs), and each later entry continues, so that the other queues of the broker set are not
//! held up. Clients see the same result as if the command had ended all:
//!
//! - The remaining leases do not time out, and a later settlement that includes some of them waits.
//! - During a requeue, their queue delivers nothing and drops nothing at its length limit, so no message is overtaken. Gets and long polls
//!   are repeated by their nodes, and so is the drain of a link.
//! - A purge marks the remaining leases, whose messages are then removed instead of requeued.
//! - A deletion ends the leases of consumers in the same steps. It ends those of gets and HTTP receives at once.
//! - A rewind, a purge of delayed messages or an action on selected messages completes the settlements. So does a purge or a deletion that
//!   would otherwise discard dead letters. That does hold up the broker set.

use super::SetMachine;
use crate::set::consumers::{PurgedMessages, RemainingLeases, TakenLeases, keys_of};
use crate::set::index::Timer;
use crate::set::model::{Command, Effects, OldRule, Outcome, Overflow, QueueConfig};
use leveret_base::{ConsumerId, QueueId};

/// Each consumer may end this fraction of a step even if others have used the step up. A few leases therefore never wait.
const STEP_SHARE: usize = 256;

impl SetMachine {
    /// Moves the leases of a settlement to `taken`, as far as `budget` allows. Returns whether it has left some to later entries.
    pub(super) fn begin_settlement(
        &mut self,
        id: ConsumerId,
        (first, last): (u64, u64),
        outcome: Outcome,
        budget: &mut usize,
        taken: &mut TakenLeases,
    ) -> bool {
        let share = self.context.step_runs().div_ceil(STEP_SHARE);
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return false;
        };
        let runs_max = if matches!(outcome, Outcome::Extend { .. }) {
            usize::MAX
        } else if self
            .context
            .unfinished
            .overlaps((consumer.queue, id), first, last)
        {
            0
        } else if consumer.read_only || consumer.cursor.is_some() {
            // These move no message.
            usize::MAX
        } else {
            share.max(*budget)
        };
        let next = consumer.leases.take_some(first, last, runs_max, taken);
        *budget = budget.saturating_sub(taken.len());
        let Some(first) = next else {
            return false;
        };
        // The settlement does not apply to later deliveries.
        let last = last.min(consumer.next_no - 1);
        let waiting = self
            .context
            .unfinished
            .by_consumer
            .entry((consumer.queue, id));
        waiting.or_default().push_back(RemainingLeases {
            first,
            last,
            outcome,
            purged: PurgedMessages::None,
        });
        self.context.arm_garbage_timer();
        true
    }

    /// Returns the first lease of a consumer that has unfinished settlements, apart from the leases that these end.
    pub(super) fn first_beyond_settlements(&self, id: ConsumerId) -> Option<u64> {
        let consumer = self.context.consumers.get(&id)?;
        let (waiting, mut no) = (
            self.context
                .unfinished
                .by_consumer
                .get(&(consumer.queue, id))?,
            0,
        );
        loop {
            no = consumer.leases.first_from(no)?;
            match waiting
                .iter()
                .find(|remaining| (remaining.first..=remaining.last).contains(&no))
            {
                Some(remaining) => no = remaining.last + 1,
                None => return Some(no),
            }
        }
    }

    /// Takes one step for the settlements of a queue, or of any queue.
    pub(super) fn continue_settlements(&mut self, queue: Option<QueueId>, effects: &mut Effects) {
        let keys = queue.map_or(
            (QueueId(0), ConsumerId(0))..=(QueueId(u64::MAX), ConsumerId(u64::MAX)),
            keys_of,
        );
        let mut budget = self.context.step_runs();
        while budget > 0
            && let Some((&(queue, id), waiting)) = self
                .context
                .unfinished
                .by_consumer
                .range_mut(keys.clone())
                .next()
        {
            let Some((remaining, consumer)) =
                waiting.pop_front().zip(self.context.consumers.get_mut(&id))
            else {
                self.context.unfinished.by_consumer.remove(&(queue, id));
                self.dispatch(queue, effects);
                continue;
            };
            let mut taken = TakenLeases::new();
            if let Some(first) =
                consumer
                    .leases
                    .take_some(remaining.first, remaining.last, budget, &mut taken)
            {
                waiting.push_front(RemainingLeases { first, ..remaining });
            }
            budget -= taken.len().max(1);
            if waiting.is_empty() {
                self.context.unfinished.by_consumer.remove(&(queue, id));
                if let Some(at) = consumer.leases.earliest() {
                    self.context
                        .deadlines
                        .arm(&mut consumer.armed, at, Timer::Leases(id));
                }
            }
            match (remaining.outcome, remaining.purged) {
                (Outcome::Requeue { failed }, PurgedMessages::Ready) => {
                    self.end_leases(id, &taken, effects, |queue, piece, context, effects| {
                        queue.requeue_unless_purged(piece, failed, true, context, effects);
                    })
                }
                (Outcome::Requeue { .. }, PurgedMessages::All) => {
                    self.discard_leases(id, &taken, effects)
                }
                (outcome, _) => self.apply_outcome(id, &taken, outcome, effects),
            }
            self.dispatch(queue, effects);
        }
        if !self.context.unfinished.is_empty() {
            self.context.arm_garbage_timer();
        }
    }

    pub(super) fn complete_settlements(&mut self, queue: QueueId, effects: &mut Effects) {
        while self.context.unfinished.has_queue(queue) {
            self.continue_settlements(Some(queue), effects);
        }
    }

    /// Dead-letters the messages that exceed a queue's length limit, including those of an unfinished requeue. A purge or a deletion
    /// would otherwise discard them.
    pub(super) fn dead_letter_overflow(&mut self, id: QueueId, effects: &mut Effects) {
        let dead_letters_overflow = |config: &QueueConfig| {
            config.dead_letters
                && config.overflow == Overflow::DropHead
                && config.has_length_limit()
        };
        if self.context.rules.include(OldRule::StepsAreUnlimited)
            || !self
                .queues
                .get(&id)
                .is_some_and(|queue| dead_letters_overflow(queue.config()))
        {
            return;
        }
        if self.context.unfinished.requeues_to(id) {
            self.complete_settlements(id, effects);
        }
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.drop_whole_overflow(&mut self.context, effects);
        }
    }

    /// Forgets the settlements of a queue that is being deleted, because the deletion ends their leases. If they may produce dead
    /// letters, it completes them.
    pub(super) fn end_settlements_for_deletion(&mut self, queue: QueueId, effects: &mut Effects) {
        let Some((config, holders)) = self
            .queues
            .get(&queue)
            .map(|one| (one.config(), one.holders()))
        else {
            return;
        };
        let may_dead_letter = |remaining: &RemainingLeases| match remaining.outcome {
            Outcome::Reject => true,
            Outcome::Requeue { failed } => {
                (failed || config.count_every_return) && config.delivery_limit.is_some()
            }
            Outcome::Ack | Outcome::Delete | Outcome::Extend { .. } | Outcome::Mark(_) => false,
        };
        let unfinished = &mut self.context.unfinished;
        let is_get_holder = |((_, id), _): (&(QueueId, ConsumerId), _)| {
            self.context
                .consumers
                .get(id)
                .is_some_and(|one| one.is_get_holder())
        };
        // The settlement of a `basic.get` holder may include the leases of other queues.
        if (config.dead_letters && unfinished.of_queue(queue).any(may_dead_letter))
            || unfinished
                .by_consumer
                .range(keys_of(queue))
                .any(is_get_holder)
        {
            self.complete_settlements(queue, effects);
        } else {
            unfinished
                .by_consumer
                .retain(|(of, id), _| *of != queue || !holders.contains(id));
        }
    }

    /// Completes the settlements whose results a command depends on.
    pub(super) fn settle_before(&mut self, command: &Command, effects: &mut Effects) {
        if let Command::Pick { queue, .. } | Command::Rewind { queue, .. } = *command {
            self.complete_settlements(queue, effects);
        }
    }

    /// Keeps the messages that are about to be requeued from returning, and returns their number.
    pub(super) fn purge_requeues(&mut self, queue: QueueId, purged: PurgedMessages) -> u64 {
        let count = self.requeuing(queue);
        for (_, waiting) in self
            .context
            .unfinished
            .by_consumer
            .range_mut(keys_of(queue))
        {
            waiting
                .iter_mut()
                .for_each(|remaining| remaining.purged = purged.max(remaining.purged));
        }
        count
    }

    /// Returns the number of a queue's leased messages that are about to be requeued.
    pub(super) fn requeuing(&self, queue: QueueId) -> u64 {
        let mut count = 0;
        for ((_, id), waiting) in self.context.unfinished.by_consumer.range(keys_of(queue)) {
            let mut unsettled = self
                .context
                .consumers
                .get(id)
                .map_or(0, |one| one.unsettled);
            for remaining in waiting {
                let ending = unsettled.min((remaining.last + 1).saturating_sub(remaining.first));
                unsettled -= ending;
                if remaining.is_requeue() {
                    count += ending;
                }
            }
        }
        count
    }
}
