//! Pausing and resuming a queue's deliveries (feature level 6).
//!
//! The state is stored in the queue's record, and reaches its partitions as part of their configuration.

use crate::command::TopologyReply;
use crate::queue::record::QueueRecord;
use crate::{QueueTable, Version};
use leveret_base::QueueId;
use leveret_base::coding::{CodecError, Reader, Stored};
use leveret_base::fields;
use leveret_queue::set::PauseState;

/// A request to pause or resume a queue. The reply is `Queue`, or `Done` if the queue no longer exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PauseQueue {
    /// The queue.
    pub queue: QueueId,
    /// True to pause, and false to resume.
    pub paused: bool,
}

impl QueueRecord {
    /// Returns whether an operator has paused the queue's deliveries.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.pause.is_paused()
    }
}

impl QueueTable {
    pub(crate) fn pause(&mut self, version: &mut Version, request: PauseQueue) -> TopologyReply {
        let pause =
            |record: &mut QueueRecord| record.pause = record.pause.after_request(request.paused);
        let Some(record) = self.change(request.queue, pause) else {
            return TopologyReply::Done;
        };
        let record = Box::new(record.clone());
        self.note_settings_change(request.queue);
        version.bump();
        TopologyReply::Queue {
            record,
            created: false,
        }
    }

    /// Encodes the state of all queues that have ever been paused, for a snapshot.
    pub(crate) fn encode_pauses(&self, out: &mut Vec<u8>) {
        let changed = self
            .all()
            .filter(|queue| queue.pause != PauseState::INITIAL);
        changed
            .map(|queue| (queue.id, queue.pause))
            .collect::<Vec<_>>()
            .put(out);
    }

    pub(crate) fn decode_pauses(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        for (queue, pause) in <Vec<_> as Stored>::get(reader)? {
            let record = self.change(queue, |record| record.pause = pause);
            record.ok_or(CodecError::Inconsistent)?;
        }
        Ok(())
    }
}

fields!(PauseQueue { queue, paused });

#[cfg(test)]
mod test {
    use super::*;
    use crate::test::{declare, none, open, queue, run};
    use crate::{MembersCommand, QueueDefaults, Topology, TopologyCommand};
    use leveret_base::ClusterLevel;

    #[test]
    fn a_pause_reaches_the_configuration_and_survives_a_snapshot() {
        let (mut topology, level) = (open(), ClusterLevel::SIXTH);
        let enable = TopologyCommand::Members(MembersCommand::EnableLevel { level });
        run(&mut topology, enable).unwrap();
        let queue = declare(&mut topology, queue("q", none())).unwrap();
        for (paused, changes) in [(false, 0), (true, 1), (true, 1), (false, 2), (true, 3)] {
            let command = TopologyCommand::PauseQueue(PauseQueue { queue, paused });
            assert_eq!(command.required_level(), level);
            let mut bytes = Vec::new();
            command.encode(&mut bytes);
            let decoded = TopologyCommand::decode(&mut Reader::new(&bytes)).unwrap();
            let (before, _) = topology.queue_table().settings_changed_since(0);
            run(&mut topology, decoded).unwrap();
            assert_eq!(
                topology.queue_table().settings_changed_since(before).1,
                Some(vec![queue])
            );

            let mut restored = Topology::new();
            restored.restore(&topology.snapshot()).unwrap();
            let record = restored.queue_by_id(queue).unwrap();
            assert_eq!(record.is_paused(), paused);
            let config = record.config(&QueueDefaults::default(), level);
            assert_eq!(config.pause, PauseState(changes));
        }
    }
}
