//! The records of all queues, and the indexes that routing needs for every publish.
//!
//! Invariant: the indexes follow from the records, because every change of a record goes through [`QueueTable`]. Its hash maps serve
//! lookups only, so their order never affects replicated state.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;
use std::sync::Arc;

use crate::queue::record::QueueRecord;
use crate::route::QueueTarget;
use leveret_base::{HashMap, HashSet, QueueId, SetId};

/// A feature that a publisher must prepare its messages for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum QueueFeature {
    Deduplication,
    MessageGroups,
    FairQueuing,
    Tracing,
}

/// The queues by ID. It dereferences to the records, for reading.
#[derive(Debug, Default)]
pub(crate) struct QueueTable {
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
}

/// The queues that have each [`QueueFeature`].
#[derive(Debug, Default)]
struct FeatureIndex([HashSet<QueueId>; 4]);

impl FeatureIndex {
    fn update(&mut self, queue: &QueueRecord) {
        for (feature, is_used) in [
            (QueueFeature::Deduplication, queue.has_deduplication()),
            (QueueFeature::MessageGroups, queue.has_groups()),
            (QueueFeature::FairQueuing, queue.requests_fair_queuing()),
            (QueueFeature::Tracing, queue.is_traced()),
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

impl Deref for QueueTable {
    type Target = BTreeMap<QueueId, Arc<QueueRecord>>;

    fn deref(&self) -> &Self::Target {
        &self.records
    }
}

impl QueueTable {
    /// Adds a queue, or replaces its record.
    pub fn insert(&mut self, record: QueueRecord) {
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
        self.records.insert(id, Arc::new(record));
    }

    pub fn remove(&mut self, id: QueueId) -> Option<Arc<QueueRecord>> {
        let record = self.records.remove(&id)?;
        for set in record.sets() {
            let load = self.loads.remove(&set).unwrap_or(0);
            self.loads.extend((load > 1).then(|| (set, load - 1)));
        }
        self.moving.remove(&id);
        self.spread.remove(&id);
        self.sets.remove(&id);
        for queues in &mut self.features.0 {
            queues.remove(&id);
        }
        Some(record)
    }

    /// Changes a queue's record, apart from its partitions.
    pub fn change(
        &mut self,
        id: QueueId,
        change: impl FnOnce(&mut QueueRecord),
    ) -> Option<&QueueRecord> {
        let record = Arc::make_mut(self.records.get_mut(&id)?);
        change(record);
        self.features.update(record);
        Some(record)
    }

    /// Like [`Self::change`], for each queue of a vhost.
    pub fn change_in_vhost(&mut self, vhost: &str, mut change: impl FnMut(&mut QueueRecord)) {
        let records = self
            .records
            .values_mut()
            .filter(|record| &*record.vhost == vhost);
        for record in records.map(Arc::make_mut) {
            change(record);
            self.features.update(record);
        }
    }

    #[inline]
    pub fn target(&self, queue: QueueId) -> Option<QueueTarget> {
        let set = *self.sets.get(&queue)?;
        Some(QueueTarget { queue, set })
    }

    pub fn partitions_in(&self, set: SetId) -> u64 {
        self.loads.get(&set).copied().unwrap_or(0)
    }

    pub fn is_moving(&self, queue: QueueId) -> bool {
        self.moving.contains(&queue)
    }

    pub fn moving(&self) -> impl Iterator<Item = QueueId> + '_ {
        self.moving.iter().copied()
    }

    /// Returns the broker sets that accept a queue's messages, if there are several.
    pub fn spread(&self, queue: QueueId) -> Option<&[SetId]> {
        self.spread.get(&queue).map(Vec::as_slice)
    }

    /// Returns the queues that have more than one partition, in no fixed order.
    pub fn partitioned(&self) -> impl Iterator<Item = QueueId> + '_ {
        let spread = self
            .spread
            .keys()
            .copied()
            .filter(|id| !self.is_moving(*id));
        spread.chain(self.moving())
    }

    /// Returns whether any of these queues has the feature.
    pub fn any_has(&self, feature: QueueFeature, targets: &[QueueTarget]) -> bool {
        let queues = &self.features.0[feature as usize];
        !queues.is_empty() && targets.iter().any(|to| queues.contains(&to.queue))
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
