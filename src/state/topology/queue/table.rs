//! The records of all queues, and the indexes that routing needs for every publish.
//!
//! Invariant: the indexes follow from the records, because every change of a record goes through [`QueueTable`]. Its hash maps serve
//! lookups only, so their order never affects replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::queue::home_zones::HomeIndex;
use crate::queue::record::QueueRecord;
use crate::queue::settings::RecentChanges;
use crate::route::QueueTarget;
use crate::table::text;
use leveret_amqp::value::as_int;
use leveret_base::{HashMap, HashSet, QueueId, SetId};

/// A feature that a publisher must prepare its messages for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QueueFeature {
    Deduplication,
    MessageGroups,
    FairQueuing,
    Tracing,
    MessageKeys,
}

/// The queues by ID.
#[derive(Debug, Default)]
pub struct QueueTable {
    /// The highest ID that has been used.
    last_id: u64,
    records: BTreeMap<QueueId, Arc<QueueRecord>>,
    /// The broker set that accepts each queue's messages.
    sets: HashMap<QueueId, SetId>,
    /// The queues with several active partitions.
    spread: HashMap<QueueId, Vec<SetId>>,
    /// The queues with a draining or incoming partition.
    moving: BTreeSet<QueueId>,
    /// The number of partitions in each broker set that has any.
    loads: HashMap<SetId, u64>,
    features: FeatureIndex,
    pub(super) homes: HomeIndex,
    settings_changes: RecentChanges,
    pub(crate) transfers: crate::TransferTable,
}

/// The queues that have each [`QueueFeature`].
#[derive(Debug, Default)]
struct FeatureIndex([HashSet<QueueId>; 5]);

impl FeatureIndex {
    fn update(&mut self, queue: &QueueRecord) {
        for (feature, is_used) in [
            (QueueFeature::Deduplication, queue.has_deduplication()),
            (QueueFeature::MessageGroups, queue.has_groups()),
            (QueueFeature::FairQueuing, queue.requests_fair_queuing()),
            (QueueFeature::Tracing, queue.is_traced()),
            (QueueFeature::MessageKeys, queue.key_mode().is_some()),
        ] {
            let queues = &mut self.0[feature as usize];
            if is_used {
                queues.insert(queue.id);
            } else {
                queues.remove(&queue.id);
            }
        }
    }
}

impl QueueTable {
    /// Adds a queue, or replaces its record.
    pub(crate) fn insert(&mut self, mut record: QueueRecord) {
        // Share equal arguments: most queues have only their type, and even that table is larger than the rest of the record.
        // Floats can be equal and yet be encoded differently.
        let is_exact = |value| text(value).is_some() || as_int(value).is_some();
        if let Some((_, last)) = self.records.last_key_value()
            && record.arguments.inner().values().all(is_exact)
            && record.arguments == last.arguments
        {
            record.arguments = Arc::clone(&last.arguments);
        }
        let id = record.id;
        self.remove(id);
        for set in record.sets() {
            *self.loads.entry(set).or_default() += 1;
        }
        if record.is_moving() {
            self.moving.insert(id);
        }
        let active: Vec<SetId> = record.active_sets().collect();
        if active.len() > 1 {
            self.spread.insert(id, active);
        }
        self.sets.insert(id, record.set());
        self.features.update(&record);
        self.homes.insert(&record);
        self.records.insert(id, Arc::new(record));
    }

    pub(crate) fn remove(&mut self, id: QueueId) -> Option<Arc<QueueRecord>> {
        let record = self.records.remove(&id)?;
        for set in record.sets() {
            let load = self.loads.remove(&set).unwrap_or(0);
            self.loads.extend((load > 1).then(|| (set, load - 1)));
        }
        self.homes.remove(&record);
        self.moving.remove(&id);
        self.spread.remove(&id);
        self.sets.remove(&id);
        for queues in &mut self.features.0 {
            queues.remove(&id);
        }
        Some(record)
    }

    /// Changes a queue's record, apart from its partitions.
    pub(crate) fn change(
        &mut self,
        id: QueueId,
        change: impl FnOnce(&mut QueueRecord),
    ) -> Option<&QueueRecord> {
        let record = Arc::make_mut(self.records.get_mut(&id)?);
        self.homes.remove(record);
        change(record);
        self.homes.insert(record);
        self.features.update(record);
        Some(record)
    }

    /// Like [`Self::change`], for each queue of a vhost.
    pub(crate) fn change_in_vhost(
        &mut self,
        vhost: &str,
        mut change: impl FnMut(&mut QueueRecord),
    ) {
        let records = self
            .records
            .values_mut()
            .filter(|record| &*record.vhost == vhost);
        for record in records.map(Arc::make_mut) {
            self.homes.remove(record);
            change(record);
            self.homes.insert(record);
            self.features.update(record);
        }
    }

    /// Returns a queue with the broker set that accepts its messages.
    #[must_use]
    #[inline]
    pub fn target(&self, queue: QueueId) -> Option<QueueTarget> {
        let set = *self.sets.get(&queue)?;
        Some(QueueTarget { queue, set })
    }

    /// Returns the number of queues with a partition in a broker set.
    #[must_use]
    pub fn partitions_in(&self, set: SetId) -> u64 {
        self.loads.get(&set).copied().unwrap_or(0)
    }

    pub(crate) fn is_moving(&self, queue: QueueId) -> bool {
        self.moving.contains(&queue)
    }

    /// Returns the broker sets that accept a queue's messages, if there are several.
    #[must_use]
    pub fn spread(&self, queue: QueueId) -> Option<&[SetId]> {
        self.spread.get(&queue).map(Vec::as_slice)
    }

    /// Returns whether any of these queues has the feature.
    pub(crate) fn any_has(&self, feature: QueueFeature, targets: &[QueueTarget]) -> bool {
        let queues = &self.features.0[feature as usize];
        !queues.is_empty() && targets.iter().any(|to| queues.contains(&to.queue))
    }

    /// Creates the table of a snapshot, whose queues have IDs below `next_id`.
    pub(crate) fn restored(next_id: QueueId) -> Self {
        Self {
            last_id: next_id.0.saturating_sub(1),
            ..Self::default()
        }
    }

    /// Returns the ID that the next queue gets.
    #[must_use]
    pub fn next_id(&self) -> QueueId {
        QueueId(self.last_id.saturating_add(1))
    }

    pub(crate) fn allocate_id(&mut self) -> QueueId {
        self.last_id = self.next_id().0;
        QueueId(self.last_id)
    }

    pub(crate) fn skip_ids(&mut self, count: u64) {
        self.last_id = self.last_id.saturating_add(count);
    }

    /// Returns a queue's record.
    #[must_use]
    pub fn get(&self, id: QueueId) -> Option<&QueueRecord> {
        self.shared(id).map(Arc::as_ref)
    }

    pub(crate) fn shared(&self, id: QueueId) -> Option<&Arc<QueueRecord>> {
        self.records.get(&id)
    }

    /// Returns the number of queues in all vhosts.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.records.len() as u64
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &QueueRecord> {
        self.records.values().map(Arc::as_ref)
    }

    /// Returns the queues from this ID on, for a scan that must not hold the topology for long.
    pub fn starting_at(&self, first: QueueId) -> impl Iterator<Item = &QueueRecord> {
        self.records
            .range(first..)
            .map(|(_, queue)| Arc::as_ref(queue))
    }

    /// Returns the queues with a draining or incoming partition.
    pub fn draining(&self) -> impl Iterator<Item = &QueueRecord> {
        self.moving.iter().filter_map(|id| self.get(*id))
    }

    /// Returns the queues that have more than one partition, in no fixed order.
    pub fn partitioned(&self) -> impl Iterator<Item = &QueueRecord> {
        let spread = self.spread.keys().filter(|id| !self.is_moving(**id));
        spread.filter_map(|id| self.get(*id)).chain(self.draining())
    }

    /// Whether publishers to a queue must wait, because it is being switched to another broker set.
    #[must_use]
    pub fn is_switching(&self, queue: QueueId) -> bool {
        self.transfers.is_in_handover(queue)
            || (self.is_moving(queue) && self.get(queue).is_some_and(QueueRecord::is_switching))
    }

    /// Whether any of these queues deduplicates publishes.
    #[must_use]
    pub fn any_deduplicates(&self, targets: &[QueueTarget]) -> bool {
        self.any_has(QueueFeature::Deduplication, targets)
    }

    /// Whether a queue has more than one partition, because it is spread or moving.
    #[must_use]
    pub fn has_parts(&self, queue: QueueId) -> bool {
        self.spread(queue).is_some() || self.is_moving(queue)
    }

    /// Returns the queue whose settings apply to the messages in `queue`. For a holding queue that is the held queue, if it still exists.
    #[must_use]
    pub fn governing_queue(&self, queue: QueueId) -> Option<&QueueRecord> {
        let record = self.get(queue)?;
        record
            .held_queue()
            .and_then(|held| self.get(held))
            .or(Some(record))
    }

    /// Notes that a queue's partitions must be compared with its record.
    pub(crate) fn note_settings_change(&mut self, queue: QueueId) {
        self.settings_changes.push(queue);
    }

    /// Returns the number of the last change, and the queues whose settings changed after change `number`. The list is `None` if more
    /// changes happened than are remembered. Not stored in snapshots.
    #[must_use]
    pub fn settings_changed_since(&self, number: u64) -> (u64, Option<Vec<QueueId>>) {
        self.settings_changes.since(number)
    }
}

#[cfg(test)]
mod test {
    use leveret_amqp::AMQPValue;

    use super::*;
    use crate::test::{args, declare, open, queue};

    #[test]
    fn indexes_follow_each_change_of_a_record() {
        let (mut topology, mut table) = (open(), QueueTable::default());
        let arguments = args(&[("x-deduplication", AMQPValue::LongLongInt(1000))]);
        let id = declare(&mut topology, queue("q", arguments)).unwrap();
        let record = topology.queue_by_id(id).unwrap().clone();
        let set = record.set();
        table.insert(record.clone());
        table.insert(record);
        let targets = [table.target(id).unwrap()];
        assert_eq!(table.partitions_in(set), 1);
        assert!(
            table.any_has(QueueFeature::Deduplication, &targets)
                && !table.any_has(QueueFeature::Tracing, &targets)
        );
        table.change(id, |record| record.arguments = Arc::default());
        assert!(!table.any_has(QueueFeature::Deduplication, &targets));
        table.remove(id);
        assert!(table.target(id).is_none() && table.loads.is_empty());
    }
}
