//! A queue's partitions: the command that changes them, and their encoding in commands and snapshots.

use crate::command::{TopologyCommand, TopologyReply};
use crate::queue::record::{Part, PartState, QueueRecord};
use crate::{PartitionKeys, QueueTable, Topology, precondition};
use leveret_base::coding::List;
use leveret_base::coding::{CodecError, Fixed, Format, Plain, Reader};
use leveret_base::{BrokerError, Feature, QueueId, SetId};
use leveret_base::{fields, variants};

impl QueueRecord {
    /// Returns whether the queue's partition in this broker set takes publishes.
    #[must_use]
    pub fn is_active_in(&self, set: SetId) -> bool {
        self.active_sets().any(|active| active == set)
    }

    /// Returns the [keys](PartitionKeys) of the partitions that take publishes.
    #[must_use]
    pub fn active_keys(&self) -> Vec<SetId> {
        self.active_sets()
            .map(|set| self.keys.key_in(set))
            .collect()
    }

    /// Returns whether the partition in `from` could move to `to` with its messages.
    #[must_use]
    pub fn can_transfer(&self, from: SetId, to: SetId) -> bool {
        self.has_part_in(from) && !self.has_part_in(to) && !self.is_switching()
    }

    /// Returns whether the topology can remove this durable queue while one of its broker sets is unreachable. Any other deletion waits
    /// for the sets.
    #[must_use]
    pub fn can_end_without_its_sets(&self) -> bool {
        !self.is_local()
            && (crate::mqtt::ends_with_sessions(&self.name)
                || (self.parts.len() > 1 && self.deletes_itself()))
    }

    fn deletes_itself(&self) -> bool {
        self.auto_delete || self.min_of_argument_and_policy("expires").is_some()
    }

    /// Returns whether the queue ends when its home has deleted it. Otherwise it continues if its active partition exists, and that
    /// partition becomes its home.
    #[must_use]
    pub fn ends_with_home(&self) -> bool {
        self.is_active_in(self.home) || (self.deletes_itself() && !self.has_failed_over)
    }

    /// Returns whether the queue has moved or failed over since its deletion in `sets`, and may have confirmed further messages.
    pub(crate) fn continues_without(&self, sets: &[SetId]) -> bool {
        let has_ended = sets.contains(&self.home) && self.ends_with_home();
        !has_ended && self.sets().any(|set| !sets.contains(&set))
    }

    /// Returns the command that removes this record after these broker sets have deleted the queue.
    #[must_use]
    pub fn removal(&self, sets: Vec<SetId>) -> TopologyCommand {
        TopologyCommand::CompleteDeletion { id: self.id, sets }
    }
}

impl Topology {
    /// Replaces a queue's partitions, if it has the `expected` ones. Repeating the command succeeds.
    pub(crate) fn set_parts(
        &mut self,
        queue: QueueId,
        expected: Option<&[Part]>,
        parts: Vec<Part>,
    ) -> Result<TopologyReply, BrokerError> {
        if self.transfers().get(queue).is_some() {
            return Err(precondition("it is being moved already".to_owned()));
        }
        self.replace_parts(queue, expected, parts)
    }

    pub(super) fn replace_parts(
        &mut self,
        queue: QueueId,
        expected: Option<&[Part]>,
        parts: Vec<Part>,
    ) -> Result<TopologyReply, BrokerError> {
        let known = parts
            .iter()
            .all(|part| self.members.set(part.set).is_some());
        let active = parts.iter().any(|part| part.state.is_active());
        let record = self.queue_by_id(queue).filter(|record| !record.is_local());
        let Some(record) = record.filter(|_| known && active) else {
            let text = format!("queue {queue} or one of its broker sets no longer exists");
            return Err(precondition(text));
        };
        if expected.is_some_and(|expected| record.parts != expected && record.parts != parts) {
            let text = format!("{} was moved by another request", record.title());
            return Err(precondition(text));
        }
        let mut record = record.clone();
        record.parts = parts;
        if !record.has_part_in(record.home) || !self.has(Feature::HomeSetDeletesQueue) {
            (record.home, record.has_failed_over) = (record.parts[0].set, false);
        }
        let lacks_home =
            self.scheduling.is_unavailable(record.home) && self.has(Feature::HomeSetDeletesQueue);
        record.has_failed_over =
            (record.has_failed_over || lacks_home) && !record.is_active_in(record.home);
        self.insert_queue(record.clone());
        // A new partition may have been created before the latest pause or change of settings.
        self.queues.note_settings_change(queue);
        self.version.bump_parts();
        self.version.bump();
        Ok(TopologyReply::Queue {
            record: Box::new(record),
            created: false,
        })
    }
}

impl QueueTable {
    /// Writes the home sets that are not that of the first partition, or whose queues have failed over or been transferred.
    pub(crate) fn encode_homes(&self, out: &mut Vec<u8>) {
        let differs = |queue: &&QueueRecord| {
            queue.sets().next() != Some(queue.home)
                || queue.has_failed_over
                || queue.keys != PartitionKeys::default()
        };
        let homes = self.all().filter(differs).map(|queue| {
            (
                queue.id,
                (queue.home, queue.has_failed_over, queue.keys.clone()),
            )
        });
        HomesFormat::put(&homes.collect::<Vec<_>>(), out);
    }

    pub(crate) fn decode_homes(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        let homes: Vec<_> = HomesFormat::get(reader)?;
        for (queue, home) in homes {
            let record = self.change(queue, |record| {
                (record.home, record.has_failed_over, record.keys) = home
            });
            record.ok_or(CodecError::Inconsistent)?;
        }
        Ok(())
    }
}

type HomesFormat = List<(Plain, (Fixed, Plain, Plain))>;

fields!(Part { set as Fixed, state });
variants!(PartState { 0 => Active, 1 => Draining, 2 => Incoming, 3 => Staying });
