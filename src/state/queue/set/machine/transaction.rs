//! Decides transactions (feature level 8).
//!
//! A node stages a transaction's publishes, and then sends its commit, with no other transaction in between. The commit settles the leases
//! first, so that a retry may reuse the key of its original. It then stores the publishes in this set's queues, and adds those for other
//! sets to the [outgoing messages](crate::set::queue::work::outgoing).
//!
//! Invariant: a pipe has the staged publishes of at most one transaction, and the limit on a transaction's size bounds them.

use std::collections::BTreeMap;

use super::{SetMachine, work_queue_mut};
use crate::set::machine::parts::OutgoingChanges;
use crate::set::model::{
    Commit, CommitConditions, CommitRefusal, CommitRequest, CommittedNumbers, CommittedPart,
    DeathReason, Effect, Effects, LeaseSettlement, Outcome, OutgoingList, PublishOptions, Reply,
    Source, StagedPublish, StagedTarget,
};
use leveret_base::{NodeId, PipeId, Position, QueueId, SetId, SourceSequence, Timestamp, fields};

/// A staged publish, with the position and the whole size of its message.
type StagedMessage = (Position, u32, StagedPublish);

/// The publishes that wait for their commit. Each holds a reference to its log entry.
#[derive(Default)]
pub(super) struct StagedPublishes {
    /// By node and incarnation.
    by_pipe: BTreeMap<(NodeId, u64), Vec<StagedMessage>>,
}

fields!(StagedPublishes { by_pipe });

impl StagedPublishes {
    /// Returns the position and the body size of each message for one of this set's queues.
    pub fn for_queue(&self, queue: QueueId) -> impl Iterator<Item = (Position, u32)> {
        self.by_pipe.values().flatten().filter_map(move |(position, _, publish)| {
            matches!(&publish.target, StagedTarget::Queues(queues, _) if queues.contains(&queue)).then_some((*position, publish.size))
        })
    }

    /// Returns the position and the body size of each message.
    pub fn messages(&self) -> impl Iterator<Item = (Position, u32)> {
        self.by_pipe
            .values()
            .flatten()
            .map(|(position, _, publish)| (*position, publish.size))
    }
}

impl SetMachine {
    pub(super) fn stage(&mut self, pipe: PipeId, publish: StagedPublish) {
        if publish.index == 0 {
            self.drop_staged(pipe);
        }
        let staged = self
            .staged
            .by_pipe
            .entry((pipe.node, pipe.incarnation))
            .or_default();
        // After a missing publish, the commit finds too few.
        if publish.index as usize == staged.len() && publish.slot < Position::SLOTS_MAX {
            let position = Position::new(self.index, publish.slot);
            self.context.live.add(position, 1);
            staged.push((position, publish.whole_size, publish));
        }
    }

    /// Drops the staged publishes of this pipe, and of its node's earlier ones.
    pub(super) fn drop_staged(&mut self, pipe: PipeId) {
        let ended = (pipe.node, 0)..=(pipe.node, pipe.incarnation);
        while let Some((&key, _)) = self.staged.by_pipe.range(ended.clone()).next() {
            for (position, ..) in self.staged.by_pipe.remove(&key).unwrap_or_default() {
                self.context.live.remove(position, 1);
            }
        }
    }

    /// Checks that a transaction's part in this broker set could take effect now, even if all its messages need room.
    ///
    /// # Errors
    /// The first condition that fails.
    pub fn check_commit(&self, conditions: &CommitConditions) -> Result<(), CommitRefusal> {
        if let Some(ended) = conditions
            .settlements
            .iter()
            .find(|one| !self.may_settle(one))
        {
            return Err(CommitRefusal::LeaseEnded(ended.queue));
        }
        for (&id, room) in &conditions.room {
            match self.queues.get(&id).filter(|queue| queue.takes_publishes()) {
                Some(queue)
                    if queue
                        .as_work()
                        .is_some_and(|queue| !queue.has_room_for(room, &self.context)) =>
                {
                    return Err(CommitRefusal::Full(id));
                }
                None if conditions.needs_queues || !self.drops_publishes_to(id) => {
                    return Err(CommitRefusal::Misrouted(id));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Like [`Self::check_commit`], but looks up which messages need no room.
    pub(super) fn check_commit_exactly(
        &mut self,
        conditions: &CommitConditions,
    ) -> Result<(), CommitRefusal> {
        match self.check_commit(conditions) {
            Err(CommitRefusal::Full(_)) => {}
            other => return other,
        }
        let mut conditions = conditions.clone();
        for (id, room) in &mut conditions.room {
            if let Some(queue) = work_queue_mut(&mut self.queues, *id) {
                queue.discount_unstored(room, &mut self.context);
            }
        }
        self.check_commit(&conditions)
    }

    /// Returns whether no other consumer can have received, or can still receive, a message that the settlement removes.
    fn may_settle(&self, settlement: &LeaseSettlement) -> bool {
        let LeaseSettlement {
            queue,
            consumer,
            first,
            last,
            outcome,
        } = *settlement;
        let is_held = || {
            let holder = self.context.consumers.get(&consumer);
            holder.is_some_and(|holder| holder.leases.has_all(first, last))
                && !self
                    .context
                    .unfinished
                    .overlaps((queue, consumer), first, last)
        };
        // The replay after a rescue delivers nothing, and must keep the publishes that were confirmed.
        let is_rescued = || {
            self.queues
                .get(&queue)
                .is_some_and(|queue| queue.header().is_rescued())
        };
        matches!(outcome, Outcome::Requeue { .. })
            || is_held()
            || self.drops_publishes_to(queue)
            || is_rescued()
    }

    pub(super) fn decide(
        &mut self,
        source: Source,
        decision: CommitRequest,
        effects: &mut Effects,
    ) -> Reply {
        let is_elsewhere = |(queue, set): &&(QueueId, SetId)| {
            let earlier = self.committed_to.get(queue);
            earlier.is_some_and(|(list, last)| list != set && !self.has_finished(*list, *last))
        };
        let refusal = match (
            &decision.prepared,
            decision.placements.iter().find(is_elsewhere),
        ) {
            (Some((id, _)), _) if !self.shared.may_commit(*id) => Some(CommitRefusal::Incomplete),
            (_, moved) => moved.map(|(queue, _)| CommitRefusal::WouldOvertake(*queue)),
        };
        if let Some(why) = refusal {
            self.drop_staged(source.pipe);
            return Reply::CommitRefused(why);
        }
        let reply = self.commit(source, &decision.commit, effects);
        if matches!(reply, Reply::Committed(_)) {
            for (queue, set) in decision.placements {
                let list = self.detached.get(&QueueId::committed_for(set));
                if let Some(list) = list.filter(|list| !list.is_empty()) {
                    self.committed_to.insert(queue, (set, list.last_id()));
                }
            }
            if let Some((id, sets)) = decision.prepared {
                self.shared.record_commit(id, sets);
            }
        }
        reply
    }

    /// Returns whether this set has forwarded its committed publishes for `target`, up to the number `last`.
    fn has_finished(&self, target: SetId, last: u64) -> bool {
        let list = self.detached.get(&QueueId::committed_for(target));
        list.and_then(|list| list.first_id(None))
            .is_none_or(|first| first > last)
    }

    pub(super) fn forget_finished_commits(&mut self) {
        let mut all = std::mem::take(&mut self.committed_to);
        all.retain(|_, (set, last)| !self.has_finished(*set, *last));
        self.committed_to = all;
    }

    /// Returns whether a transaction's publishes have been stored. Ask its deciding set or their target, which knows it first.
    #[must_use]
    pub fn has_forwarded(&self, part: &CommittedPart) -> bool {
        let source = part.source;
        part.last
            .iter()
            .all(|(queue, &number)| match part.target == self.context.set {
                true => self
                    .view()
                    .has_taken(*queue, SourceSequence { source, number }),
                false => self.has_finished(part.target, number),
            })
    }

    pub(super) fn commit(
        &mut self,
        source: Source,
        commit: &Commit,
        effects: &mut Effects,
    ) -> Reply {
        let key = (source.pipe.node, source.pipe.incarnation);
        let checked =
            match self.staged.by_pipe.get(&key).map_or(0, Vec::len) == commit.publishes as usize {
                true => self.check_commit_exactly(&commit.conditions),
                false => Err(CommitRefusal::Incomplete),
            };
        if let Err(why) = checked {
            self.drop_staged(source.pipe);
            return Reply::CommitRefused(why);
        }
        for one in &commit.conditions.settlements {
            self.deliveries()
                .settle(one.consumer, one.first, one.last, one.outcome, effects);
            // A settlement that is left to later entries would keep its keys.
            if commit.publishes > 0
                && self
                    .view()
                    .queue_config(one.queue)
                    .is_some_and(|config| config.keys.is_some())
            {
                self.deliveries().complete_settlements(one.queue, effects);
            }
        }
        let (staged, mut numbers) = (
            self.staged.by_pipe.remove(&key).unwrap_or_default(),
            Vec::new(),
        );
        for run in staged.chunk_by(is_same_run) {
            let (first, _, publish) = &run[0];
            match &publish.target {
                StagedTarget::Queues(queues, options) => {
                    let options = options.as_deref().copied().unwrap_or_default();
                    queues.iter().for_each(|queue| {
                        self.store_committed(source, *queue, run, &options, effects)
                    });
                    self.context.live.remove(*first, run.len() as u64);
                }
                StagedTarget::Set(target) => {
                    self.change_lists()
                        .add_committed(*target, (*first, publish.size), &mut numbers)
                }
            }
        }
        effects.extend(
            numbers
                .iter()
                .map(|one| Effect::Outgoing(OutgoingList::of(QueueId::committed_for(one.target)))),
        );
        Reply::Committed(numbers)
    }

    fn store_committed(
        &mut self,
        source: Source,
        queue: QueueId,
        run: &[StagedMessage],
        options: &PublishOptions,
        effects: &mut Effects,
    ) {
        let (first, whole_size, publish) = &run[0];
        let sizes = (publish.size, *whole_size);
        let messages = self
            .view()
            .run_for(queue, (*first, run.len() as u32), sizes, options);
        let identity = options.identity;
        self.context.is_committing = true;
        match identity.is_empty() {
            true => self.enqueue(source, 0, (messages, None), effects),
            false => self.enqueue_once(source, messages, identity, effects),
        }
        self.context.is_committing = false;
    }
}

impl OutgoingChanges<'_> {
    /// Hands a message's reference to the list for another set, and notes the first number in each list.
    fn add_committed(
        &mut self,
        target: SetId,
        message: (Position, u32),
        numbers: &mut Vec<CommittedNumbers>,
    ) {
        let id = QueueId::committed_for(target);
        let list = self.detached.entry(id).or_default();
        let first = list
            .push(
                id,
                message,
                (DeathReason::Rejected, Timestamp(0)),
                self.context,
            )
            .id;
        if !numbers.iter().any(|known| known.target == target) {
            let (source, floor) = (
                list.source_of(first).unwrap_or_default(),
                list.first_id(None).unwrap_or(first),
            );
            numbers.push(CommittedNumbers {
                target,
                source,
                first,
                floor,
            });
        }
    }
}

/// Returns whether two publishes can be stored in one step.
fn is_same_run(one: &StagedMessage, next: &StagedMessage) -> bool {
    matches!(one.2.target, StagedTarget::Queues(_, None))
        && (one.0.plus(1), one.1, one.2.size, &one.2.target)
            == (next.0, next.1, next.2.size, &next.2.target)
}
