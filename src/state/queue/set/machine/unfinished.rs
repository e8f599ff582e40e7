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

use super::work_queue_mut;
use crate::set::consumers::{PurgedMessages, RemainingLeases, TakenLeases};
use crate::set::index::Timer;
use crate::set::machine::parts::{Deliveries, QueueView};
use crate::set::model::{Command, Effects, OldRule, Outcome, Overflow, QueueConfig};
use leveret_base::{ConsumerId, QueueId};

/// Each consumer may end this fraction of a step even if others have used the step up. A few leases therefore never wait.
const STEP_SHARE: usize = 256;

impl Deliveries<'_> {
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
        self.context.unfinished.push_back(
            (consumer.queue, id),
            RemainingLeases {
                first,
                last,
                outcome,
                purged: PurgedMessages::None,
            },
        );
        self.context.arm_garbage_timer();
        true
    }

    /// Takes one step for the settlements of a queue, or of any queue.
    pub(super) fn continue_settlements(&mut self, queue: Option<QueueId>, effects: &mut Effects) {
        let mut budget = self.context.step_runs();
        while budget > 0
            && let Some(((queue, id), remaining)) = self.context.unfinished.pop_front(queue)
        {
            let Some(consumer) = self.context.consumers.get_mut(&id) else {
                self.context.unfinished.remove((queue, id));
                self.dispatch(queue, effects);
                continue;
            };
            let mut taken = TakenLeases::new();
            if let Some(first) =
                consumer
                    .leases
                    .take_some(remaining.first, remaining.last, budget, &mut taken)
            {
                self.context
                    .unfinished
                    .push_front((queue, id), RemainingLeases { first, ..remaining });
            }
            budget -= taken.len().max(1);
            if !self.context.unfinished.has_consumer(queue, id)
                && let Some(at) = consumer.leases.earliest()
            {
                self.context
                    .deadlines
                    .arm(&mut consumer.armed, at, Timer::Leases(id));
            }
            match (remaining.outcome, remaining.purged) {
                (Outcome::Requeue { failed }, PurgedMessages::Ready) => {
                    self.end_leases(id, &taken, effects, |queue, piece, context, effects| {
                        match queue.as_work_mut() {
                            Some(queue) => {
                                queue.requeue_unless_purged(piece, failed, true, context, effects)
                            }
                            None => queue.discard(&piece, context),
                        }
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
        if let Some(queue) = work_queue_mut(self.queues, id) {
            queue.drop_whole_overflow(self.context, effects);
        }
    }

    /// Forgets the settlements of a queue that is being deleted, because the deletion ends their leases. If they may produce dead
    /// letters, it completes them.
    pub(super) fn end_settlements_for_deletion(&mut self, queue: QueueId, effects: &mut Effects) {
        let Some((config, holders)) = self
            .queues
            .get(&queue)
            .map(|one| (one.config(), one.header().holders()))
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
        let is_get_holder = |id| {
            self.context
                .consumers
                .get(&id)
                .is_some_and(|one| one.is_get_holder())
        };
        // The settlement of a `basic.get` holder may include the leases of other queues.
        if (config.dead_letters && unfinished.of_queue(queue).any(may_dead_letter))
            || unfinished.consumers_of(queue).any(is_get_holder)
        {
            self.complete_settlements(queue, effects);
        } else {
            holders
                .iter()
                .for_each(|id| unfinished.remove((queue, *id)));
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
        let count = self.view().requeuing(queue);
        self.context.unfinished.purge(queue, purged);
        count
    }
}

impl QueueView<'_> {
    /// Returns the first lease of a consumer that has unfinished settlements, apart from the leases that these end.
    pub(super) fn first_beyond_settlements(self, id: ConsumerId) -> Option<u64> {
        let consumer = self.context.consumers.get(&id)?;
        let (unfinished, mut no) = (&self.context.unfinished, 0);
        if !unfinished.has_consumer(consumer.queue, id) {
            return None;
        }
        loop {
            no = consumer.leases.first_from(no)?;
            match unfinished
                .of_consumer((consumer.queue, id))
                .find(|remaining| (remaining.first..=remaining.last).contains(&no))
            {
                Some(remaining) => no = remaining.last + 1,
                None => return Some(no),
            }
        }
    }

    /// Returns the number of a queue's leased messages that are about to be requeued.
    pub(super) fn requeuing(self, queue: QueueId) -> u64 {
        let mut count = 0;
        for id in self.context.unfinished.consumers_of(queue) {
            let mut unsettled = self
                .context
                .consumers
                .get(&id)
                .map_or(0, |one| one.unsettled);
            for remaining in self.context.unfinished.of_consumer((queue, id)) {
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
