//! The records of deleted queues whose dead letters may still be pending (feature level 7).
//!
//! A broker set keeps a queue's dead letters after the queue's deletion, and its leader needs the record to route them. The record
//! therefore stays here until each of the queue's sets has reported that it has nothing left of the queue.
//!
//! Invariant: the vhost of every record exists, and so does every broker set that a record waits for.

use std::collections::BTreeMap;

use crate::queue::record::QueueRecord;
use crate::snapshot::get_queue;
use crate::table::Table;
use crate::{QueueSettings, QueueTable, Scheduling, Topology};
use leveret_base::coding::{CodecError, Format, Reader, Stored, Writer};
use leveret_base::{QueueId, SetId, Timestamp};

/// The end of a partition that was deleted before its record, so that all its dead letters count.
const DELETED_FIRST: Timestamp = Timestamp(u64::MAX);

/// The kept records. Their `parts` are those in the broker sets that have not reported yet.
#[derive(Debug, Default)]
pub struct DeletedQueues {
    records: BTreeMap<QueueId, QueueRecord>,
    /// The same partitions by broker set, each with the time after which an expiry no longer counts.
    by_set: BTreeMap<(SetId, QueueId), Timestamp>,
}

impl DeletedQueues {
    fn insert(&mut self, record: QueueRecord, ends: Vec<Timestamp>) {
        let parts = record.sets().map(|set| (set, record.id));
        self.by_set.extend(parts.zip(ends));
        self.records.insert(record.id, record);
    }

    /// Returns the deleted queues of which `set` may still have dead letters.
    pub fn in_set(&self, set: SetId) -> impl Iterator<Item = QueueId> + '_ {
        let range = (set, QueueId(0))..=(set, QueueId(u64::MAX));
        self.by_set.range(range).map(|((_, queue), _)| *queue)
    }

    /// Returns whether any set may have something left of a deleted queue.
    #[must_use]
    pub fn has_any(&self) -> bool {
        !self.by_set.is_empty()
    }

    /// Records that `set` has nothing left of these queues.
    pub(crate) fn forget(&mut self, set: SetId, queues: &[QueueId]) {
        for queue in queues {
            self.by_set.remove(&(set, *queue));
            if let Some(record) = self.records.get_mut(queue) {
                record.parts.retain(|part| part.set != set);
                if record.parts.is_empty() {
                    self.records.remove(queue);
                }
            }
        }
    }

    /// Drops the records that `is_selected` selects, whatever their broker sets still have.
    pub(crate) fn remove_where(&mut self, is_selected: impl Fn(&QueueRecord) -> bool) {
        self.records.retain(|_, record| !is_selected(record));
        self.by_set
            .retain(|(_, queue), _| self.records.contains_key(queue));
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_varint(self.records.len() as u64);
        for record in self.records.values() {
            record.put(out);
            Table::put(&record.settings.values, out);
            for set in record.sets() {
                out.put_varint(self.by_set[&(set, record.id)].0);
            }
        }
    }

    pub(crate) fn decode(reader: &mut Reader<'_>, topology: &Topology) -> Result<Self, CodecError> {
        let mut deleted = Self::default();
        for _ in 0..reader.varint()? {
            let mut record = get_queue(reader, topology)?;
            record.settings.values = Table::get(reader)?;
            let ends = record.sets().map(|_| reader.varint().map(Timestamp));
            let ends = ends.collect::<Result<_, _>>()?;
            deleted.insert(record, ends);
        }
        Ok(deleted)
    }

    /// Returns the record by which the dead letters of a deleted queue are routed. It has no policy, only the policy's dead-letter target.
    #[must_use]
    pub fn get(&self, queue: QueueId) -> Option<&QueueRecord> {
        self.records.get(&queue)
    }

    /// Like [`Self::get`], for a dead letter in `set`. Returns `None` if its TTL ended only after the deletion. An unavailable
    /// broker set learns of a deletion when it returns, and may expire such messages first.
    #[must_use]
    pub fn source_of(
        &self,
        queue: QueueId,
        set: SetId,
        expired_at: Timestamp,
    ) -> Option<&QueueRecord> {
        let end = self.by_set.get(&(set, queue))?;
        self.get(queue).filter(|_| expired_at <= *end)
    }

    /// Keeps the record of a queue that is about to be removed, if the queue has a dead-letter target. The dead letters of a delayed
    /// exchange's queue are its waiting messages, which the deletion is meant to remove.
    pub(crate) fn keep(
        &mut self,
        id: QueueId,
        queues: &QueueTable,
        scheduling: &Scheduling,
        now: Timestamp,
    ) {
        let (Some(queue), Some(governing)) = (queues.get(id), queues.governing_queue(id)) else {
            return;
        };
        if governing.dead_letter.is_none() || governing.is_delayed_queue() {
            return;
        }
        let end = |set| {
            if scheduling.is_unavailable(set) {
                now
            } else {
                DELETED_FIRST
            }
        };
        let ends = queue.sets().map(end).collect();
        let record = QueueRecord {
            id,
            parts: queue.parts.clone(),
            home: queue.home,
            has_failed_over: false,
            keys: crate::PartitionKeys::default(),
            node: queue.node,
            incarnation: queue.incarnation,
            effective: None,
            client_zone: None,
            settings: QueueSettings {
                values: governing.settings.values.clone(),
                ..QueueSettings::default()
            },
            ..governing.clone()
        };
        self.insert(record, ends);
    }
}

#[cfg(test)]
mod test {
    use leveret_base::{ClusterLevel, NodeId};

    use super::*;
    use crate::test::{args, declare, long, none, open, queue, run};
    use crate::{DeclareQueue, TopologyCommand};
    use crate::{Formation, MembersCommand, NodeRecord, NodeState, SchedulingCommand, SetRecord};

    fn at_level(level: ClusterLevel) -> Topology {
        let mut topology = open();
        topology.level = level;
        topology
    }

    fn with_target(name: &str) -> DeclareQueue {
        queue(name, args(&[("x-dead-letter-exchange", long("dlx"))]))
    }

    fn declare_and_delete(topology: &mut Topology, queue: DeclareQueue) -> QueueId {
        let id = declare(topology, queue).unwrap();
        run(topology, TopologyCommand::DeleteQueue { id }).unwrap();
        id
    }

    #[test]
    fn record_stays_until_its_broker_set_has_reported() {
        let mut topology = at_level(ClusterLevel::SEVENTH);
        let id = declare_and_delete(&mut topology, with_target("jobs"));
        let mut restored = Topology::new();
        restored.restore(&topology.snapshot()).unwrap();
        assert_eq!(
            restored.deleted_queues().get(id),
            topology.deleted_queues().get(id)
        );
        let record = restored.deleted_queues().get(id).unwrap();
        assert_eq!(record.dead_letter.as_ref().unwrap().exchange, "dlx");
        let set = record.set();
        assert!(restored.deleted_queues().in_set(set).eq([id]));
        assert_ne!(declare(&mut restored, with_target("jobs")), Ok(id));
        for (set, is_kept) in [(SetId(set.0 + 1), true), (set, false)] {
            let queues = vec![id];
            let forget = TopologyCommand::ForgetDeletedQueues { set, queues };
            run(&mut restored, forget).unwrap();
            assert_eq!(restored.deleted_queues().get(id).is_some(), is_kept);
        }
        assert_eq!(restored.deleted_queues().in_set(set).count(), 0);
    }

    #[test]
    fn no_record_stays_without_a_target_or_below_level_7() {
        for (level, queue) in [
            (ClusterLevel::SEVENTH, queue("plain", none())),
            (ClusterLevel::SIXTH, with_target("jobs")),
        ] {
            let mut topology = at_level(level);
            let id = declare_and_delete(&mut topology, queue);
            assert_eq!(topology.deleted_queues().get(id), None);
        }
    }

    #[test]
    fn unavailable_broker_set_keeps_only_the_dead_letters_from_before_the_deletion() {
        for is_unavailable in [false, true] {
            let mut topology = at_level(ClusterLevel::SEVENTH);
            let id = declare(&mut topology, with_target("jobs")).unwrap();
            let set = topology.queue_by_id(id).unwrap().set();
            let node = NodeId(1);
            let nodes = vec![NodeRecord {
                id: node,
                name: "one".into(),
                address: "one:1".into(),
                token: 1,
                incarnation: 0,
                state: NodeState::Active,
            }];
            let record = SetRecord {
                id: set,
                members: vec![node],
                leader: node,
                generation: 0,
                ..SetRecord::default()
            };
            let form = MembersCommand::Form(Formation { cluster: 1, nodes });
            for command in [form, MembersCommand::PutSet(record)] {
                topology.change_members(command).unwrap();
            }
            let mark = SchedulingCommand::MarkUnavailable {
                set,
                unavailable: is_unavailable,
            };
            run(&mut topology, TopologyCommand::Scheduling(mark)).unwrap();
            run(&mut topology, TopologyCommand::DeleteQueue { id }).unwrap();
            let deleted_at = topology.now;
            topology.restore(&topology.snapshot()).unwrap();
            let counts = |at| topology.deleted_queues().source_of(id, set, at).is_some();
            assert!(counts(deleted_at));
            assert_eq!(counts(Timestamp(deleted_at.0 + 1)), !is_unavailable);
        }
    }

    #[test]
    fn record_goes_with_its_vhost() {
        let mut topology = at_level(ClusterLevel::SEVENTH);
        let deleted = declare_and_delete(&mut topology, with_target("deleted"));
        let existing = declare(&mut topology, with_target("existing")).unwrap();
        let name = "/".to_owned();
        run(&mut topology, TopologyCommand::DeleteVhost { name }).unwrap();
        assert_eq!(topology.deleted_queues().get(deleted), None);
        assert_eq!(topology.deleted_queues().get(existing), None);
        assert_eq!(topology.deleted.by_set.len(), 0);
    }

    #[test]
    fn record_of_a_non_durable_queue_goes_with_its_node() {
        let (mut topology, node) = (at_level(ClusterLevel::SEVENTH), NodeId(1));
        let non_durable = DeclareQueue {
            durable: false,
            sets: vec![SetId::local(node)],
            ..with_target("non-durable")
        };
        let non_durable = declare_and_delete(&mut topology, non_durable);
        let durable = declare_and_delete(&mut topology, with_target("durable"));
        assert!(topology.deleted_queues().get(non_durable).is_some());
        topology.close_node(node, 1);
        assert_eq!(topology.deleted_queues().get(non_durable), None);
        assert!(topology.deleted_queues().get(durable).is_some());
    }
}
