//! Queue moves and deduplication in the reference model.

use super::*;
use crate::set::model::LateReason;
use crate::set::model::{ExportedKeys, KeyCursor};
use leveret_base::coding::{Reader, Stored};

/// Sequence numbers below this are modelled one by one.
pub(super) const NUMBERS: u64 = 4;

/// A deduplication key: the time of its last use, its highest number, and the numbers that were not stored.
#[derive(Clone, Debug)]
pub(super) struct ModelKey {
    at: u64,
    last: u64,
    missing: BTreeSet<u64>,
}

/// Encodes keys without their gaps and first publishes.
pub(super) fn encode_keys(entries: Vec<WindowEntry>) -> Vec<u8> {
    let mut keys = Vec::new();
    for mut entry in entries {
        entry.gaps.clear();
        (entry, None::<OriginalPublish>).put(&mut keys);
    }
    keys
}

pub(super) fn decode_keys(keys: &[u8]) -> Vec<WindowEntry> {
    let from = &mut Reader::new(keys);
    std::iter::from_fn(|| Some(<(WindowEntry, Option<OriginalPublish>)>::get(from).ok()?.0))
        .collect()
}

impl ReferenceModel {
    fn export_keys(&self, queue: QueueId, from: KeyCursor) -> Reply {
        let Reply::Window(mut entries) = self.export_window(queue, None) else {
            return Reply::NoQueue;
        };
        let cursor = |entry: &WindowEntry| (Timestamp(self.now - entry.age.0), entry.name);
        entries.retain(|entry| {
            cursor(entry) >= from && Some(entry.age) <= self.queues[&queue].config.deduplication
        });
        entries.sort_by_key(cursor);
        Reply::Keys(Box::new(ExportedKeys {
            keys: encode_keys(entries),
            ..ExportedKeys::default()
        }))
    }

    fn import_keys(&mut self, queue: QueueId, entries: &[WindowEntry], is_partial: bool) {
        let (now, q) = (self.now, self.queues.get_mut(&queue).unwrap());
        let Some(window) = q.config.deduplication else {
            return;
        };
        let keys = &mut q.deduplication_keys;
        for entry in entries {
            let own = keys
                .get(&entry.name)
                .filter(|own| own.at + window.0 > now)
                .map(|own| own.last);
            let (last, missing) = match (entry.last, own) {
                (0, Some(_)) => continue,
                (0, None) => (0, 0..0),
                (last, own) if is_partial => (last.max(own.unwrap_or(0)), 0..NUMBERS),
                (last, own) if own > Some(last) => continue,
                (last, _) => (last, last + 1..NUMBERS),
            };
            keys.insert(
                entry.name,
                ModelKey {
                    at: now - entry.age.0,
                    last,
                    missing: missing.collect(),
                },
            );
        }
        for key in keys
            .values_mut()
            .filter(|key| key.last > 0 && is_partial && entries.is_empty())
        {
            key.missing.extend(0..NUMBERS);
        }
    }

    pub(super) fn enqueue_once(&mut self, source: Source, run: Enqueue, identity: PublishIdentity) {
        let is_checked = self.seventh || (self.sixth && identity.key.is_none());
        let number = identity
            .sequence
            .filter(|_| is_checked)
            .map(|sequence| (sequence.source, sequence.number, run.queue));
        if number.is_some_and(|number| self.forwarded.contains(&number)) {
            return;
        }
        let (refused, now, cached) = (
            self.seen.refused.len(),
            self.now,
            identity.cached.filter(|_| self.seventh),
        );
        if self
            .queues
            .get_mut(&run.queue)
            .zip(cached)
            .is_some_and(|(q, key)| q.is_cached(key, now))
        {
            return;
        }
        if identity.key.is_none_or(|key| self.is_new(run, key)) {
            self.enqueue_keyed(source, run, identity.message_key);
        }
        if self.seen.refused.len() == refused
            && let Some(q) = self.queues.get_mut(&run.queue)
        {
            cached
                .into_iter()
                .for_each(|key| q.cache(key, now, self.eighth));
            self.forwarded.extend(number);
        }
    }

    fn is_new(&mut self, run: Enqueue, key: DeduplicationKey) -> bool {
        let (now, sixth) = (self.now, self.sixth);
        if let Some(q) = self.queues.get_mut(&run.queue).filter(|q| !q.sealed)
            && let Some(window) = q.config.deduplication
        {
            q.deduplication_keys
                .retain(|_, known| known.at + window.0 > now);
            let (known, number) = (q.deduplication_keys.get(&key.name).cloned(), key.number);
            let stored =
                |known: &ModelKey| number <= known.last && !known.missing.contains(&number);
            if known.as_ref().is_some_and(stored) {
                return false;
            }
            let limited = q.refuses_when_full();
            let refused = sixth && limited && q.refuses(run.size);
            let last = known.as_ref().map(|known| known.last);
            let mut missing = known.map(|known| known.missing).unwrap_or_default();
            match last {
                _ if refused => missing.extend(last.map_or(0, |last| last + 1)..=number),
                Some(last) => missing.retain(|n| *n != number && (number <= last || *n < number)),
                None if q.moved_in => missing.extend(0..number),
                None => missing.extend((sixth && number > 0).then_some(0)),
            }
            if !refused || last.is_some() || number > 0 {
                let last = number.max(last.unwrap_or(0));
                let at = now;
                q.deduplication_keys
                    .insert(key.name, ModelKey { at, last, missing });
            }
        }
        true
    }

    /// The window without its gaps, which the tests of the deduplication module cover.
    pub(super) fn export_window(&self, queue: QueueId, after: Option<u128>) -> Reply {
        let Some(q) = self.queues.get(&queue) else {
            return Reply::NoQueue;
        };
        let later = q
            .deduplication_keys
            .iter()
            .filter(|(name, _)| Some(**name) > after);
        let entries = later.map(|(name, known)| WindowEntry {
            name: *name,
            age: Millis(self.now - known.at),
            last: known.last,
            gaps: Vec::new(),
        });
        Reply::Window(entries.collect())
    }

    pub(super) fn part_status(&self, queue: QueueId) -> Option<PartStatus> {
        let q = self.queues.get(&queue)?;
        let consumers = || self.consumers.iter().filter(|(_, c)| c.queue == queue);
        let ahead: usize = consumers().map(|(id, _)| self.leased_ahead(*id)).sum();
        let unwritten: usize = consumers().map(|(_, c)| c.in_flight.len()).sum();
        let active = q.active.filter(|_| q.config.single_active);
        let active = active.map(|id| &self.consumers[&id].config);
        Some(PartStatus {
            sealed: q.sealed,
            held: q.held,
            undelivered: q.ready_count() + ahead as u64,
            leased: (self.leases_of(queue).count() + unwritten) as u64,
            delayed: q.delayed.len() as u64,
            dead_letters: q.dead.len() as u64,
            retained: q.retained.len() as u64,
            active: active.map(|config| (config.session, config.channel)),
            pause: q.config.pause,
        })
    }

    pub(super) fn export_forwarded(&self, queue: QueueId) -> Reply {
        let own = self.forwarded.iter().filter(|(.., of)| *of == queue);
        let mut entries: Vec<_> = own
            .map(|&(name, last, _)| WindowEntry {
                name,
                age: Millis(0),
                last,
                gaps: Vec::new(),
            })
            .collect();
        entries.sort_by_key(|entry| entry.name);
        self.queues
            .get(&queue)
            .map_or(Reply::NoQueue, |_| Reply::Window(entries))
    }

    pub(super) fn lacks_change(&self, change: &PartChange) -> bool {
        use PartChange::{Abandon, AwaitGroups, CountOthers, HoldNew, ReleaseUpTo, Survey};
        !self.seventh
            && matches!(
                change,
                CountOthers { .. }
                    | HoldNew
                    | ReleaseUpTo { .. }
                    | AwaitGroups(_)
                    | Abandon
                    | Survey { .. }
                    | PartChange::ExportKeys(_)
                    | PartChange::ImportKeys { .. }
            )
    }

    pub(super) fn change_part(&mut self, queue: QueueId, epoch: u64, change: PartChange) -> Reply {
        if self.lacks_change(&change) {
            return Reply::Late(LateReason::LevelTooLow);
        }
        let Some(status) = self.part_status(queue) else {
            return Reply::NoQueue;
        };
        let q = self.queues.get_mut(&queue).unwrap();
        if !self.sixth {
            return Reply::Late(LateReason::LevelTooLow);
        }
        if epoch < q.epoch {
            return Reply::Late(LateReason::StaleEpoch);
        }
        match change {
            PartChange::Hold if status.undelivered + status.leased > 0 => return Reply::NotEmpty,
            PartChange::Hold => (q.sealed, q.held, q.moved_in) = (false, true, true),
            PartChange::Import(entries) => {
                for entry in entries.iter().filter(|_| q.config.deduplication.is_some()) {
                    let (at, last) = (self.now - entry.age.0, entry.last);
                    let missing = (last + 1..NUMBERS).filter(|_| last > 0).collect();
                    if q.deduplication_keys
                        .get(&entry.name)
                        .is_none_or(|own| own.last <= last)
                    {
                        q.deduplication_keys
                            .insert(entry.name, ModelKey { at, last, missing });
                    }
                }
            }
            PartChange::ImportForwarded(entries) => {
                for stored in entries.iter().map(|entry| (entry.name, entry.last, queue)) {
                    if !self.forwarded.contains(&stored) {
                        self.forwarded.push(stored);
                    }
                }
            }
            PartChange::CountOthers { size } => self.count_others(queue, size),
            PartChange::HoldNew => q.hold_after(epoch, self.index),
            PartChange::ReleaseUpTo { hold, active } => self.release_holds(queue, hold, active),
            PartChange::AwaitGroups(groups) => {
                q.holds.awaited = (q.config.groups && !q.holds.all.is_empty()).then_some(groups)
            }
            PartChange::Abandon if q.never_used => (q.abandoned, q.failed_node) = (true, None),
            PartChange::Abandon => {}
            PartChange::Survey { .. } => {
                return Reply::Survey(Box::new(self.survey(queue, status)));
            }
            PartChange::ExportKeys(from) => return self.export_keys(queue, from),
            PartChange::ImportKeys { keys, is_partial } => {
                self.import_keys(queue, &decode_keys(&keys), is_partial)
            }
            PartChange::Release { active } => self.release_holds(queue, u64::MAX, active),
            PartChange::ExportSources => return q.export_sources(),
            PartChange::ImportSources(sources) => q.import_sources(&sources, self.now),
            PartChange::Seal => q.sealed = true,
            PartChange::Open => q.sealed = false,
        }
        self.queues.get_mut(&queue).unwrap().epoch = epoch;
        self.dispatch(queue);
        Reply::Part(self.part_status(queue).unwrap())
    }
}
