//! The commands and queries of [outgoing messages](crate::set::queue::work::outgoing), including those that belong to no queue.

use super::SetMachine;
use super::work_queue_mut;
use crate::set::index::PageError;
use crate::set::machine::parts::{OutgoingChanges, OutgoingView};
use crate::set::model::{
    DeadLetter, Effect, Effects, ForwardReport, ForwardResult, OldRule, OutgoingBatch,
    OutgoingList, TargetLists, TargetName, UnfinishedSources,
};
use crate::set::queue::{OutgoingMessages, QueueContext};
use leveret_base::{QueueId, Timestamp};

impl<'a> OutgoingView<'a> {
    pub(super) fn all_lists(self) -> impl Iterator<Item = (QueueId, &'a OutgoingMessages)> + Clone {
        let of_queues = self
            .queues
            .iter()
            .filter_map(|(id, queue)| Some((*id, queue.dead_letters()?)));
        of_queues.chain(self.detached.iter().map(|(id, lists)| (*id, lists)))
    }

    /// Returns the lists of each ID that has outgoing messages.
    pub(super) fn all_outgoing(
        self,
    ) -> impl Iterator<Item = (QueueId, &'a OutgoingMessages)> + Clone {
        self.all_lists().filter(|(_, lists)| !lists.is_empty())
    }

    /// Returns every list that has messages, with their number. O(queues).
    pub fn outgoing(self) -> impl Iterator<Item = (OutgoingList, u64)> + 'a {
        self.all_outgoing()
            .flat_map(move |(queue, _)| self.outgoing_of(queue))
    }

    /// Returns the number of messages in all lists. O(queues).
    #[must_use]
    pub fn count_outgoing(self) -> u64 {
        self.all_lists().map(|(_, lists)| lists.count()).sum()
    }

    /// Like [`Self::outgoing`], for the lists with one ID.
    pub fn outgoing_of(self, queue: QueueId) -> impl Iterator<Item = (OutgoingList, u64)> + 'a {
        let lists = self
            .lists_of(queue)
            .into_iter()
            .flat_map(OutgoingMessages::lists);
        let lists = lists.filter(|(_, runs)| !runs.is_empty());
        lists.map(move |(target, runs)| (OutgoingList { queue, target }, runs.messages()))
    }

    /// Returns the first ID of a list that has messages, and an ID that none of them exceeds.
    #[must_use]
    pub fn outgoing_ids(self, list: OutgoingList) -> Option<(u64, u64)> {
        let lists = self.lists_of(list.queue)?;
        Some((lists.first_id(list.target)?, lists.last_id()))
    }

    /// Returns the number of messages in a list.
    #[must_use]
    pub fn outgoing_count(self, list: OutgoingList) -> u64 {
        let runs = self
            .lists_of(list.queue)
            .and_then(|all| all.list(list.target));
        runs.map_or(0, |runs| runs.messages())
    }

    /// Returns up to `max` messages of a list that follow the ID `after`.
    ///
    /// # Errors
    /// [`PageError`] if a page cannot be read.
    pub fn outgoing_batch(
        self,
        list: OutgoingList,
        after: u64,
        max: usize,
    ) -> Result<OutgoingBatch, PageError> {
        let Some(lists) = self.lists_of(list.queue) else {
            return Ok(OutgoingBatch::default());
        };
        self.context
            .store
            .query(|store| lists.batch(list, after, max, store))
    }

    /// The dead letters of a frozen queue wait until a set has adopted it.
    fn lists_of(self, queue: QueueId) -> Option<&'a OutgoingMessages> {
        let existing = self
            .queues
            .get(&queue)
            .and_then(|queue| queue.dead_letters());
        existing.or_else(|| self.detached.get(&queue))
    }

    /// Returns the targets that a retry of a dead letter must leave out.
    #[must_use]
    pub fn dead_letter_accepted_by(self, letter: &DeadLetter) -> Vec<QueueId> {
        self.lists_of(letter.queue)
            .map_or_else(Vec::new, |lists| lists.accepted_by(letter.id))
    }

    /// Returns all pending dead letters.
    #[cfg(test)]
    pub(crate) fn pending_dead_letters(self) -> Vec<DeadLetter> {
        self.outgoing()
            .flat_map(|(list, _)| self.outgoing_after(list, 0))
            .collect()
    }

    /// Returns the messages of a list that follow the ID `after`, whatever their source.
    #[cfg(test)]
    pub(crate) fn outgoing_after(self, list: OutgoingList, mut after: u64) -> Vec<DeadLetter> {
        let mut all = Vec::new();
        while let next @ [.., last] = &self
            .outgoing_batch(list, after, usize::MAX)
            .unwrap()
            .messages[..]
        {
            after = last.id;
            all.extend_from_slice(next);
        }
        all
    }
}

impl SetMachine {
    /// Returns the lists that have messages for these targets of a batch. Returns `None` if the batch's list has moved, or another leader
    /// has finished its first message. The targets may then have forgotten its source.
    pub fn target_lists(
        &self,
        list: OutgoingList,
        batch: &OutgoingBatch,
        targets: impl IntoIterator<Item = (QueueId, TargetName)>,
    ) -> Option<TargetLists> {
        let (first, lists) = (
            batch.messages.first()?.id,
            self.lists().lists_of(list.queue)?,
        );
        let is_current =
            lists.first_id(list.target)? <= first && lists.source_of(first) == batch.source;
        let waiting = targets
            .into_iter()
            .filter_map(|(queue, name)| Some((queue, lists.first_id_for(name)?)));
        is_current.then(|| TargetLists {
            round: self.current_round(),
            first: lists.first_id(None),
            waiting: waiting.collect(),
        })
    }

    /// The clock keeps the round from going back when a recovery undoes entries.
    fn current_round(&self) -> u64 {
        self.round.max(self.context.now.0)
    }

    pub(super) fn find_unfinished(&mut self, queues: Vec<QueueId>) -> UnfinishedSources {
        self.round = self.current_round().saturating_add(1);
        let is_unfinished = |queue: &QueueId| {
            self.is_in_transit(*queue)
                || self
                    .lists()
                    .lists_of(*queue)
                    .is_some_and(|all| !all.is_empty())
        };
        UnfinishedSources {
            round: self.round,
            queues: queues.into_iter().filter(is_unfinished).collect(),
        }
    }

    /// Whether this broker set has neither the queue nor any of its dead letters.
    #[must_use]
    pub fn has_nothing_of(&self, queue: QueueId) -> bool {
        !(self.has_queue(queue)
            || self.transfers.frozen.contains_key(&queue)
            || self.detached.contains_key(&queue))
    }

    /// See [`OutgoingMessages::renew_source`].
    pub(in crate::set) fn renew_sources(&mut self) {
        let index = self.index;
        self.change_lists()
            .change_all_lists(|id, lists, context| lists.renew_source(id, index, context));
    }

    /// Gives all messages a new source.
    pub(super) fn replace_sources(&mut self) {
        self.change_lists()
            .change_all_lists(|_, lists, _| lists.forget_sources());
        self.renew_sources();
    }

    pub(super) fn apply_forward_report(&mut self, report: &ForwardReport, effects: &mut Effects) {
        let (queue, before) = (report.list.queue, self.lists().outgoing_count(report.list));
        self.change_lists()
            .change_outgoing(queue, |lists, context| {
                let grown = lists.apply(report, context).into_iter();
                effects
                    .extend(grown.map(|target| Effect::Outgoing(OutgoingList { queue, target })));
            });
        let removed = before.saturating_sub(self.lists().outgoing_count(report.list));
        if let (ForwardResult::Discarded(reason), Some(queue)) =
            (&report.result, self.queues.get_mut(&queue))
        {
            queue.header_mut().count_discarded(*reason, removed);
        }
        if report.list.is_committed() {
            self.forget_finished_commits();
        }
    }
}

impl OutgoingChanges<'_> {
    pub(super) fn lists_mut(
        &mut self,
        queue: QueueId,
    ) -> Option<(&mut OutgoingMessages, &mut QueueContext)> {
        let existing = self
            .queues
            .get_mut(&queue)
            .and_then(|queue| queue.dead_letters_mut());
        Some((existing.or(self.detached.get_mut(&queue))?, self.context))
    }

    fn change_all_lists(&mut self, change: impl Fn(QueueId, &mut OutgoingMessages, &QueueContext)) {
        let of_queues = self
            .queues
            .iter_mut()
            .filter_map(|(id, queue)| Some((id, queue.dead_letters_mut()?)));
        for (id, lists) in of_queues.chain(&mut *self.detached) {
            change(*id, lists, self.context);
        }
    }

    pub(in crate::set) fn forget_expiry_times(&mut self) {
        self.change_all_lists(|_, lists, _| {
            lists.set_expiry_times(std::iter::repeat(Timestamp(0)))
        });
    }

    pub(super) fn accept_dead_letter(&mut self, queue: QueueId, id: u64, target: QueueId) {
        if let Some(queue) = work_queue_mut(self.queues, queue) {
            queue
                .dead_letters_mut()
                .accept(id, target, self.context.store.get_mut());
        }
    }

    /// Removes a dead letter that has been published.
    pub(super) fn remove_dead_letter(&mut self, queue: QueueId, id: u64) {
        self.change_outgoing(queue, |lists, context| _ = lists.remove(None, id, context));
    }

    fn change_outgoing(
        &mut self,
        queue: QueueId,
        change: impl FnOnce(&mut OutgoingMessages, &mut QueueContext),
    ) {
        let Some((lists, context)) = self.lists_mut(queue) else {
            return;
        };
        change(lists, context);
        if lists.is_empty() && queue.committed_target().is_none() {
            self.detached.remove(&queue);
        }
    }

    /// Takes over the dead letters of a queue that is being deleted.
    pub(super) fn orphan_dead_letters(&mut self, queue: QueueId, mut lists: OutgoingMessages) {
        if self
            .context
            .rules
            .include(OldRule::DeadLettersGoWithTheirQueue)
        {
            lists.clear(self.context);
        }
        if !lists.is_empty() {
            self.detached.insert(queue, lists);
        }
    }
}
