//! A queue's side of [messages by key](crate::set::model::keys).

use super::WorkQueue;
use crate::set::index::{KeyRecord, NEVER, PageContext, Piece};
use crate::set::model::{
    DeathReason, Effect, Effects, Enqueue, KeyChange, KeyMode, KeyRole, MessageKey, Refusal, Reply,
    Source,
};
use crate::set::queue::context::QueueContext;
use leveret_base::{Millis, Position, Timestamp, limits};

impl WorkQueue {
    /// Adds one message with a key, unless the queue keeps an earlier one instead.
    pub fn enqueue_keyed(
        &mut self,
        source: Source,
        (run, key): (Enqueue, MessageKey),
        context: &mut QueueContext,
        effects: &mut Effects,
    ) {
        // The replay after a rescue delivers nothing, so it would find messages that had left the queue.
        let mode = self.header.config.keys.filter(|_| !self.header.is_rescued);
        match (mode, key.role) {
            (_, KeyRole::Returning) => {}
            (Some(KeyMode::KeepFirst | KeyMode::RefuseDuplicates), _)
                if self.has_first(key, context) =>
            {
                // A link or a delayed exchange would only send the message again.
                if (mode, key.role) == (Some(KeyMode::RefuseDuplicates), KeyRole::Published) {
                    effects.push(Effect::Refused(source, Refusal::Duplicate));
                }
                return self.header.counters.duplicates += 1;
            }
            (Some(KeyMode::KeepLatest), KeyRole::Published | KeyRole::Forwarded) => {
                self.remove_replaced(key, run.size, context)
            }
            _ => {}
        }
        self.enqueue(source, 0, (run, mode.and(Some(key))), context, effects);
    }

    /// Returns whether a new message with this key is dropped for an earlier one, or replaces it.
    pub(super) fn keeps_one_of(&self, key: MessageKey) -> bool {
        match (self.header.config.keys, key.role) {
            (Some(KeyMode::KeepFirst | KeyMode::RefuseDuplicates), role) => {
                role != KeyRole::Returning
            }
            (Some(KeyMode::KeepLatest), KeyRole::Published | KeyRole::Forwarded) => true,
            _ => false,
        }
    }

    /// Returns whether the queue would refuse a message with this key as a duplicate.
    pub fn refuses_key(&mut self, key: MessageKey, context: &mut QueueContext) -> bool {
        (self.header.config.keys, key.role) == (Some(KeyMode::RefuseDuplicates), KeyRole::Published)
            && !self.header.is_rescued
            && self.has_first(key, context)
    }

    /// Returns whether the queue has a message with this key that is leased, or can still be delivered.
    pub(super) fn has_first(&mut self, key: MessageKey, context: &mut QueueContext) -> bool {
        let (records, now, counts_leased) = (
            self.records_of(key, Position(0), context),
            context.now,
            key.role != KeyRole::Forwarded,
        );
        if counts_leased
            && records
                .iter()
                .any(|record| record.expires_at.is_none_or(|at| at > now))
        {
            return true;
        }
        let waiting = self.take_waiting(&records, context);
        let has_first = (counts_leased && waiting.len() < records.len())
            || waiting.iter().any(|(piece, _)| piece.run.expires_at > now);
        self.restore_waiting(waiting, context);
        has_first
    }

    fn restore_waiting(
        &mut self,
        waiting: Vec<(Piece, Option<Timestamp>)>,
        context: &mut QueueContext,
    ) {
        for (piece, due) in waiting {
            match due {
                Some(due) => self.delay(piece, due, context),
                None => self.put_back(piece, context),
            }
        }
    }

    /// Removes the waiting messages with a key, unless the queue would refuse their successor all the same.
    fn remove_replaced(&mut self, key: MessageKey, size: u32, context: &mut QueueContext) {
        let records = self.records_of(key, Position(0), context);
        let waiting = self.take_waiting(&records, context);
        if self.refuses(size, context) {
            return self.restore_waiting(waiting, context);
        }
        self.header.counters.duplicates += waiting.len() as u64;
        waiting
            .iter()
            .for_each(|(piece, _)| self.discard(piece, context));
    }

    /// See [`Command::ChangeByKey`](crate::set::Command::ChangeByKey).
    pub fn change_by_key(
        &mut self,
        (key, from): (MessageKey, Option<Position>),
        change: KeyChange,
        context: &mut QueueContext,
        effects: &mut Effects,
    ) -> Reply {
        let records = self.records_of(key, from.unwrap_or_default(), context);
        let (mut waiting, now) = (self.take_waiting(&records, context), context.now);
        let is_leased = waiting.len() < records.len();
        for (piece, _) in waiting.extract_if(.., |(piece, _)| {
            change != KeyChange::Cancel && piece.run.expires_at <= now
        }) {
            self.dead_letter(piece, DeathReason::Expired, context, effects);
        }
        let count = waiting.len() as u64;
        let reply = match records.get(limits::MESSAGES_PER_KEY_MAX - 1) {
            Some(last) if from.is_some() => Reply::PartlyChanged {
                count,
                next: Position(last.position.0 + 1),
            },
            _ if count == 0 && is_leased => Reply::InUse,
            _ => Reply::Count(count),
        };
        for (mut piece, old_due) in waiting {
            let KeyChange::Reschedule(delay) = change else {
                self.discard(&piece, context);
                continue;
            };
            let due = context.now.plus(delay.max(Millis(1)));
            if piece.run.expires_at != NEVER {
                // A TTL does not run during a delay.
                piece.run.expires_at =
                    due.plus(piece.run.expires_at.since(old_due.unwrap_or(context.now)));
            }
            piece.keeps_level |= old_due.is_none();
            piece.is_postponed = true;
            self.delay(piece, due, context);
        }
        self.dispatch(context, effects);
        reply
    }

    fn records_of(
        &mut self,
        key: MessageKey,
        from: Position,
        context: &mut QueueContext,
    ) -> Vec<KeyRecord> {
        self.keys.as_mut().map_or_else(Vec::new, |keys| {
            keys.find(key, from, context.store.get_mut())
        })
    }

    /// Takes the messages that are not leased out of their indexes. A delayed one comes with its due time.
    fn take_waiting(
        &mut self,
        records: &[KeyRecord],
        context: &mut QueueContext,
    ) -> Vec<(Piece, Option<Timestamp>)> {
        let take =
            |record: &KeyRecord| match self.take_delayed(record.due, record.position, context) {
                Some(piece) => Some((piece, Some(record.due))),
                None => Some((
                    self.backlog.remove_sorted(
                        (record.level, record.group),
                        record.position,
                        &mut context.backlog(),
                    )?,
                    None,
                )),
            };
        records.iter().filter_map(take).collect()
    }

    /// Records the new place of a message that may have a key.
    #[inline]
    pub(super) fn update_key(&mut self, piece: &Piece, due: Timestamp, store: &mut PageContext) {
        if let Some(keys) = self.keys.as_mut().filter(|_| piece.run.key != 0) {
            keys.update(piece, due, store);
        }
    }

    /// Forgets the receipts and the key of messages that leave the queue.
    #[inline]
    pub fn forget(&mut self, piece: &Piece, store: &mut PageContext) {
        self.tracked.forget(piece);
        if let Some(keys) = self.keys.as_mut().filter(|_| piece.run.key != 0) {
            keys.remove((piece.run.key, piece.run.first), store);
        }
    }

    pub(super) fn clear_keys(&mut self, store: &mut PageContext) {
        self.keys
            .take()
            .iter()
            .flat_map(|keys| keys.pages())
            .for_each(|page| store.discard(page.id));
    }

    /// Frees the pages of the keys when the last message has left.
    pub(super) fn clear_keys_if_empty(&mut self, context: &mut QueueContext) {
        if self.backlog.len() + self.header.unsettled.count() + self.delayed.count() == 0 {
            self.clear_keys(context.store.get_mut());
        }
    }

    /// Returns the records of the leased messages that have a key.
    pub(crate) fn leased_keys(&self, context: &mut QueueContext) -> Vec<KeyRecord> {
        let Some(keys) = &self.keys else {
            return Vec::new();
        };
        let leased = self.leased_runs(context);
        let runs = leased
            .iter()
            .map(|piece| piece.run)
            .filter(|run| run.key != 0);
        runs.filter_map(|run| keys.record((run.key, run.first), context.store.get_mut()))
            .collect()
    }

    /// Adds records again after the keys have been cleared.
    pub(crate) fn restore_keys(&mut self, records: Vec<KeyRecord>, context: &mut QueueContext) {
        for record in records {
            self.keys
                .get_or_insert_default()
                .add(record, context.store.get_mut());
        }
    }

    /// Forgets the keys of the ready messages, which have been purged.
    pub(super) fn purge_keys(&mut self, context: &mut QueueContext) {
        self.clear_keys_if_empty(context);
        if let Some(mut keys) = self.keys.take() {
            keys.purge(
                self.leased_runs(context),
                context.now,
                context.store.get_mut(),
            );
            self.keys = Some(keys);
        }
    }
}
