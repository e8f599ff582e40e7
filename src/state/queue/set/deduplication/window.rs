//! The deduplication window of a queue (`x-deduplication`): a publish that is retried after a lost confirm is stored once.
//!
//! A key is either a message id or a publisher id. A message id is remembered for the queue's window, counted from its first
//! publish. A publisher has rising sequence numbers, and is remembered until it has been idle for a whole window. Any number up to
//! its last one is a duplicate, except for its *gaps*: numbers that the queue is known not to have stored.
//!
//! Invariant (from feature level 6 on): the retry of a refused publish is never a duplicate.
//! Limits: [`limits::DEDUPLICATION_KEYS_MAX`] keys per queue, about 80 bytes each; beyond that the oldest key is dropped.
//! [`GAPS_MAX`] gaps per publisher. Exceeding either limit can cause a duplicate, never a loss.
//! The broker derives keys from message properties (`leveret_core`).

use std::collections::BTreeMap;

use crate::set::index::{Keyed, PackedMap};
use crate::set::model::{
    DeduplicationKey, ExportedKeys, Gaps, KeyCursor, OriginalPublish, WindowEntry,
};
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::{Millis, Timestamp, limits};

/// Gaps remembered per publisher. Beyond this the two lowest are merged.
const GAPS_MAX: usize = 64;

/// The result of a publish that was not a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PublishOutcome {
    /// The rule below feature level 6: the publish is remembered whether or not it was stored.
    Unchecked,
    /// The queue stored it.
    Stored,
    /// A queue that was moved here stored it. The previous broker set may have refused the publisher's earlier numbers.
    StoredAfterMove,
    /// The queue was full.
    Refused,
}

impl<T: Stored> Keyed for (u128, T) {
    type Key = u128;

    fn key(&self) -> u128 {
        self.0
    }
}

impl Keyed for (Timestamp, u128) {
    type Key = Self;

    fn key(&self) -> Self {
        *self
    }
}

/// The keys that one queue remembers. They stay encoded, so a snapshot only copies them.
#[derive(Default)]
pub(crate) struct DeduplicationWindow {
    /// For each key, the time of its last use and its highest number.
    keys: PackedMap<(u128, (Timestamp, u64))>,
    /// The same keys, ordered by age.
    ages: PackedMap<(Timestamp, u128)>,
    /// The id and sequence number of the first publish, which SQS and SNS report for a duplicate.
    originals: PackedMap<(u128, OriginalPublish)>,
    /// Gaps of the publishers that have any.
    gaps: BTreeMap<u128, Gaps>,
}

/// The originals and the gaps are stored in later sections.
impl Stored for DeduplicationWindow {
    fn put(&self, out: &mut Vec<u8>) {
        self.keys.put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let mut window = Self {
            keys: Stored::get(from)?,
            ..Self::default()
        };
        let mut ages = Vec::from_iter(window.keys.iter().map(|(name, (since, _))| (since, name)));
        ages.sort_unstable();
        window.ages.extend(ages);
        Ok(window)
    }
}

impl DeduplicationWindow {
    pub fn originals(&self) -> &PackedMap<(u128, OriginalPublish)> {
        &self.originals
    }

    pub fn gaps(&self) -> &BTreeMap<u128, Gaps> {
        &self.gaps
    }

    pub fn get_originals(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.originals = Stored::get(from)?;
        Ok(())
    }

    pub fn get_gaps(&mut self, from: &mut Reader<'_>) -> Result<(), CodecError> {
        self.gaps = Stored::get(from)?;
        Ok(())
    }

    /// Drops up to `max` keys that are older than `window`, and also the key `name` if it is.
    pub fn expire(&mut self, name: u128, max: usize, window: Millis, now: Timestamp) {
        let has_expired = |since: Timestamp| since.plus(window) <= now;
        for _ in 0..max {
            match self.oldest() {
                Some((since, old)) if has_expired(since) => self.forget(old),
                _ => return,
            }
        }
        if self
            .keys
            .find(name)
            .is_some_and(|(_, (since, _))| has_expired(since))
        {
            self.forget(name);
        }
    }

    /// Whether the queue has already stored this publish.
    pub fn is_duplicate(&self, key: DeduplicationKey) -> bool {
        let mut gaps = self.gaps.get(&key.name).into_iter().flatten();
        self.last(key.name).is_some_and(|last| key.number <= last)
            && !gaps.any(|(first, last)| (*first..=*last).contains(&key.number))
    }

    /// Records a publish that was not a duplicate.
    pub fn record(&mut self, key: DeduplicationKey, outcome: PublishOutcome, now: Timestamp) {
        let DeduplicationKey { name, number, .. } = key;
        let last = self.last(name);
        match (outcome, last) {
            (PublishOutcome::Refused, None) if number == 0 => return,
            (PublishOutcome::Refused, Some(last)) if number <= last => {}
            (PublishOutcome::Refused, _) => {
                self.add_gap(name, last.map_or(0, |last| last + 1), number)
            }
            (_, Some(last)) if number <= last => self.remove_gap(name, number, number),
            // This closes the open-ended gap of an imported publisher.
            (_, Some(_)) => self.remove_gap(name, number, u64::MAX),
            // A refused number 0 looks like a message id and was not recorded.
            (PublishOutcome::Stored, None) if number > 0 => self.add_gap(name, 0, 0),
            (PublishOutcome::StoredAfterMove, None) if number > 0 => {
                self.add_gap(name, 0, number - 1)
            }
            (_, None) => {}
        }
        self.insert(name, now, number.max(last.unwrap_or(0)));
        if let Some(first) = key.first.filter(|_| outcome != PublishOutcome::Refused) {
            self.originals.insert((name, first));
        }
    }

    /// Returns up to `max` keys whose names follow `after`.
    pub fn export(&self, after: Option<u128>, max: usize, now: Timestamp) -> Vec<WindowEntry> {
        let keys = self
            .keys
            .iter_from(after.unwrap_or(0))
            .filter(|(name, _)| Some(*name) > after)
            .take(max);
        keys.map(|key| self.entry(key, now)).collect()
    }

    fn entry(
        &self,
        (name, (since, last)): (u128, (Timestamp, u64)),
        now: Timestamp,
    ) -> WindowEntry {
        WindowEntry {
            name,
            age: now.since(since),
            last,
            gaps: self.gaps.get(&name).cloned().unwrap_or_default(),
        }
    }

    pub fn export_from(&self, from: KeyCursor, now: Timestamp) -> ExportedKeys {
        let (mut by_age, mut keys) = (self.ages.iter_from(from), Vec::new());
        for key in by_age
            .by_ref()
            .take(limits::DEDUPLICATION_KEYS_PER_COMMAND.get())
            .filter_map(|(_, name)| self.keys.find(name))
        {
            (
                self.entry(key, now),
                self.originals.find(key.0).map(|(_, first)| first),
            )
                .put(&mut keys);
        }
        // A lower name may still be used in the present millisecond.
        let next = by_age.next().map(|next| next.min((now, 0)));
        ExportedKeys {
            keys,
            next: next.unwrap_or((now, 0)),
            has_more: next.is_some(),
        }
    }

    /// Adds [exported keys](ExportedKeys::keys). A message ID that is already in the `window` keeps its time.
    pub fn import_all(&mut self, keys: &[u8], is_partial: bool, window: Millis, now: Timestamp) {
        let from = &mut Reader::new(keys);
        while let Ok((mut entry, first)) = <(WindowEntry, Option<OriginalPublish>)>::get(from) {
            self.expire(entry.name, 0, window, now);
            let own = self.last(entry.name);
            if entry.last == 0 && own.is_some() {
                continue;
            }
            if entry.last > 0 && is_partial {
                // Each partition counts the numbers that it has skipped as stored, although another may have refused them.
                entry.last = entry.last.max(own.unwrap_or(0));
                entry.gaps = vec![(0, entry.last)];
            }
            self.import(&entry, now);
            self.originals
                .extend(first.map(|first| (entry.name, first)));
        }
    }

    /// Counts no sequence number as stored. Another partition may have refused one, and have forgotten its publisher since. O(keys).
    pub fn reopen_sequences(&mut self) {
        let publishers = self.keys.iter().filter(|(_, (_, last))| *last > 0);
        self.gaps
            .extend(publishers.map(|(name, _)| (name, vec![(0, u64::MAX)])));
    }

    /// Adds a key from the queue's previous broker set, unless the publisher already has a higher number here.
    pub fn import(&mut self, entry: &WindowEntry, now: Timestamp) {
        if self.last(entry.name).is_some_and(|last| last > entry.last) {
            return;
        }
        let since = now.minus(entry.age);
        self.insert(entry.name, since, entry.last);
        self.gaps.remove(&entry.name);
        for (first, last) in &entry.gaps {
            self.add_gap(entry.name, *first, *last);
        }
        if let Some(next) = entry.last.checked_add(1).filter(|_| entry.last > 0) {
            // The sealed partition may still refuse this publisher's next numbers.
            self.add_gap(entry.name, next, u64::MAX);
        }
    }

    fn last(&self, name: u128) -> Option<u64> {
        self.keys.find(name).map(|(_, (_, last))| last)
    }

    fn oldest(&self) -> Option<(Timestamp, u128)> {
        self.ages.iter().next()
    }

    fn insert(&mut self, name: u128, since: Timestamp, last: u64) {
        if let Some((_, (before, _))) = self.keys.find(name) {
            self.ages.remove((before, name));
        } else if self.len() >= limits::DEDUPLICATION_KEYS_MAX {
            self.forget_oldest();
        }
        self.keys.insert((name, (since, last)));
        self.ages.insert((since, name));
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    fn forget_oldest(&mut self) {
        if let Some((_, oldest)) = self.oldest() {
            self.forget(oldest);
        }
    }

    fn forget(&mut self, name: u128) {
        if let Some((_, (since, _))) = self.keys.remove(name) {
            self.ages.remove((since, name));
        }
        self.originals.remove(name);
        self.gaps.remove(&name);
    }

    /// Adds a gap that does not start below any existing one.
    fn add_gap(&mut self, name: u128, first: u64, last: u64) {
        let gaps = self.gaps.entry(name).or_default();
        match gaps.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => gaps.push((first, last)),
        }
        limit_gaps(gaps);
    }

    fn remove_gap(&mut self, name: u128, first: u64, last: u64) {
        let Some(gaps) = self.gaps.get_mut(&name) else {
            return;
        };
        if gaps.last().is_some_and(|(_, end)| *end < first) {
            return;
        }
        let remainders = gaps.iter().flat_map(|&(start, end)| {
            let below = (start < first).then(|| (start, end.min(first - 1)));
            let above = (end > last).then(|| (start.max(last + 1), end));
            below.into_iter().chain(above)
        });
        *gaps = remainders.collect();
        limit_gaps(gaps);
        if gaps.is_empty() {
            self.gaps.remove(&name);
        }
    }
}

fn limit_gaps(gaps: &mut Gaps) {
    if gaps.len() > GAPS_MAX {
        gaps[0].1 = gaps.remove(1).1;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Publishes with a window of 10 ms, and returns whether it was a duplicate.
    fn publish(
        window: &mut DeduplicationWindow,
        name: u128,
        number: u64,
        at: u64,
        outcome: PublishOutcome,
    ) -> bool {
        let first = Some(OriginalPublish { id: name, number });
        let key = DeduplicationKey {
            name,
            number,
            first,
        };
        window.expire(name, 2, Millis(10), Timestamp(at));
        let duplicate = window.is_duplicate(key);
        if !duplicate {
            window.record(key, outcome, Timestamp(at));
        }
        duplicate
    }

    #[test]
    fn expired_key_is_no_duplicate_before_its_turn_to_be_dropped() {
        let mut window = DeduplicationWindow::default();
        (0..10)
            .for_each(|name| assert!(!publish(&mut window, name, 0, 100, PublishOutcome::Stored)));
        assert!(!publish(&mut window, 9, 0, 110, PublishOutcome::Stored));
        assert_eq!(window.keys.len(), 8);
    }

    #[test]
    fn a_message_id_is_remembered_for_one_window_from_its_first_publish() {
        let mut window = DeduplicationWindow::default();
        let mut is_duplicate = |name, at| publish(&mut window, name, 0, at, PublishOutcome::Stored);
        assert!(!is_duplicate(1, 100));
        assert!(
            is_duplicate(1, 109),
            "a duplicate does not extend the window"
        );
        assert!(!is_duplicate(2, 109));
        assert!(!is_duplicate(1, 110));
        assert!(is_duplicate(2, 118));
    }

    #[test]
    fn a_publisher_is_remembered_by_its_last_number() {
        let mut window = DeduplicationWindow::default();
        let mut is_duplicate =
            |number, at| publish(&mut window, 7, number, at, PublishOutcome::Stored);
        assert!(!is_duplicate(5, 100));
        assert!(is_duplicate(5, 101));
        assert!(is_duplicate(3, 101));
        assert!(!is_duplicate(6, 109), "a new number renews the window");
        assert!(is_duplicate(6, 118));
        assert!(!is_duplicate(6, 119));
    }

    #[test]
    fn a_refused_number_can_be_retried_once_after_later_numbers_were_stored() {
        for refused in [0, 1, 2] {
            let mut window = DeduplicationWindow::default();
            for number in 0..4 {
                let full = number == refused;
                let outcome = if full {
                    PublishOutcome::Refused
                } else {
                    PublishOutcome::Stored
                };
                assert!(!publish(&mut window, 7, number, 100, outcome));
            }
            for number in 0..4 {
                let duplicate = publish(&mut window, 7, number, 101, PublishOutcome::Stored);
                assert_eq!(duplicate, number != refused, "{number} of {refused}");
            }
            assert!(publish(
                &mut window,
                7,
                refused,
                102,
                PublishOutcome::Stored
            ));
        }
    }

    #[test]
    fn too_many_gaps_cause_duplicates_and_no_loss() {
        let mut window = DeduplicationWindow::default();
        for number in (1..1_000).step_by(2) {
            publish(&mut window, 7, number, 100, PublishOutcome::Refused);
            publish(&mut window, 7, number + 1, 100, PublishOutcome::Stored);
        }
        assert_eq!(window.gaps[&7].len(), GAPS_MAX);
        for number in (1..1_000).step_by(2) {
            assert!(!publish(
                &mut window,
                7,
                number,
                101,
                PublishOutcome::Stored
            ));
            assert!(window.gaps[&7].len() <= GAPS_MAX);
        }
    }

    #[test]
    fn numbers_that_the_old_broker_set_refused_during_a_move_can_be_retried() {
        let (mut old, mut new) = (
            DeduplicationWindow::default(),
            DeduplicationWindow::default(),
        );
        publish(&mut old, 7, 1, 100, PublishOutcome::Stored);
        for entry in old.export(None, 10, Timestamp(104)) {
            new.import(&entry, Timestamp(5_000));
        }
        assert_eq!(new.keys.find(7), Some((7, (Timestamp(4_996), 1))));
        let mut is_duplicate = |name, number| {
            publish(
                &mut new,
                name,
                number,
                5_001,
                PublishOutcome::StoredAfterMove,
            )
        };
        assert!(is_duplicate(7, 1));
        assert!(!is_duplicate(7, 4) && !is_duplicate(8, 4));
        assert!(!is_duplicate(7, 2) && !is_duplicate(8, 2));
        assert!(is_duplicate(7, 2) && is_duplicate(7, 4));
    }

    #[test]
    fn no_more_keys_are_remembered_than_the_limit() {
        let mut window = DeduplicationWindow::default();
        let limit = limits::DEDUPLICATION_KEYS_MAX as u128;
        for name in 0..=limit {
            assert!(!publish(&mut window, name, 0, 1, PublishOutcome::Stored));
        }
        assert_eq!(window.keys.len(), limits::DEDUPLICATION_KEYS_MAX);
        assert_eq!(window.ages.len(), limits::DEDUPLICATION_KEYS_MAX);
        assert_eq!(window.originals.len(), limits::DEDUPLICATION_KEYS_MAX);
        assert!(
            window.keys.allocated_bytes() + window.ages.allocated_bytes()
                < 80 * limits::DEDUPLICATION_KEYS_MAX
        );
        assert!(publish(&mut window, limit, 0, 1, PublishOutcome::Stored));
        assert!(!publish(&mut window, 0, 0, 1, PublishOutcome::Stored));
    }
}
