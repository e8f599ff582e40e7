//! The retirement of surplus broker sets (feature level 6).
//!
//! A retiring set takes no new queues, and is removed once it has none. The ID of a removed set is never used again.
//!
//! Invariant: no queue has a partition in a removed set. A removal fails while the set has a queue, a declaration that names a removed set
//! is placed in another one, and a move to a removed set fails.

use crate::Topology;
use crate::command::TopologyReply;
use leveret_base::coding::Fixed;
use leveret_base::{BrokerError, SetId};
use leveret_base::{fields, variants};

/// A step in the retirement of a broker set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetirementStep {
    /// The set stops taking new queues. Fails for the last set that takes them.
    Begin,
    /// The set takes new queues again.
    Cancel,
    /// The set is removed. Fails unless it is retiring and has no queue.
    Remove,
}

/// A request to take a step in the retirement of a broker set. The reply is `Done` or `Failed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetireSet {
    /// The set.
    pub set: SetId,
    /// The step.
    pub step: RetirementStep,
}

impl Topology {
    pub(crate) fn retire_set(&mut self, request: RetireSet) -> Result<TopologyReply, BrokerError> {
        let contents = if self.queues.partitions_in(request.set) > 0 {
            Some("still has queues")
        } else {
            let deleted = self.deleted.in_set(request.set).next();
            deleted.map(|_| "may still have dead letters")
        };
        self.members
            .retire_set(&mut self.version, request, contents)
    }

    /// Drops the retired sets from those that a node chose for a new queue. If none is left, chooses the set with the fewest queues.
    pub(crate) fn replace_retired(&self, sets: &mut Vec<SetId>) {
        let count = sets.len();
        sets.retain(|set| !self.members.was_retired(*set));
        if sets.is_empty() && count > 0 {
            sets.extend(
                self.members
                    .open_sets()
                    .min_by_key(|set| self.queues.partitions_in(*set)),
            );
        }
    }
}

fields!(RetireSet { set as Fixed, step });
variants!(RetirementStep { 0 => Begin, 1 => Cancel, 2 => Remove });

#[cfg(test)]
mod test {
    use super::RetirementStep::{Begin, Cancel, Remove};
    use super::*;
    use crate::test::{declare, none, open, queue, run};
    use crate::{MembersCommand, Part, PartState, QueueDefaults, SetRecord, TopologyCommand};
    use leveret_base::{ClusterLevel, NodeId};

    /// Applies a command after encoding and decoding it, and continues from a snapshot. Returns whether the command succeeded.
    fn change(topology: &mut Topology, command: MembersCommand) -> bool {
        let mut bytes = Vec::new();
        TopologyCommand::Members(command).encode(&mut bytes);
        let decoded =
            TopologyCommand::decode(&mut leveret_base::coding::Reader::new(&bytes)).unwrap();
        let succeeded = run(topology, decoded).is_ok();
        let snapshot = topology.snapshot();
        topology.restore(&snapshot).unwrap();
        succeeded
    }

    fn put_set(topology: &mut Topology, id: u32) -> bool {
        let record = SetRecord {
            id: SetId(id),
            members: vec![NodeId(1)],
            leader: NodeId(1),
            generation: 0,
            ..SetRecord::default()
        };
        change(topology, MembersCommand::PutSet(record))
    }

    fn retire(topology: &mut Topology, set: u32, step: RetirementStep) -> bool {
        let set = SetId(set);
        change(topology, MembersCommand::RetireSet(RetireSet { set, step }))
    }

    fn with_two_sets() -> Topology {
        let (mut topology, level) = (open(), ClusterLevel::SIXTH);
        assert!(change(&mut topology, MembersCommand::EnableLevel { level }));
        assert!(put_set(&mut topology, 0) && put_set(&mut topology, 0));
        topology
    }

    #[test]
    fn only_a_retiring_set_without_queues_is_removed() {
        let topology = &mut with_two_sets();
        assert!(!retire(topology, 1, Remove));
        assert!(retire(topology, 1, Begin) && topology.members().is_retiring(SetId(1)));
        assert!(!retire(topology, 2, Begin), "one set must take queues");
        assert!(retire(topology, 1, Cancel) && !retire(topology, 1, Remove));
        assert!(retire(topology, 1, Begin));
        let id = declare(topology, queue("late", none())).unwrap();
        assert!(!retire(topology, 1, Remove));
        run(topology, TopologyCommand::DeleteQueue { id }).unwrap();
        assert!(retire(topology, 1, Remove) && retire(topology, 1, Remove));
        assert!(
            topology.members().is_removed(SetId(1)) && !topology.members().is_retiring(SetId(1))
        );
        assert!(
            ![0, 2, 3]
                .iter()
                .any(|id| topology.members().is_removed(SetId(*id)))
        );
    }

    #[test]
    fn a_declaration_or_move_that_comes_after_the_removal_does_not_use_the_set() {
        let topology = &mut with_two_sets();
        assert!(retire(topology, 1, Begin) && retire(topology, 1, Remove));
        let queue = declare(topology, queue("late", none())).unwrap();
        assert_eq!(topology.queue_by_id(queue).unwrap().set(), SetId(2));
        let parts = vec![Part {
            set: SetId(1),
            state: PartState::Active,
        }];
        assert!(!change(topology, MembersCommand::SetParts { queue, parts }));
    }

    #[test]
    fn only_the_oldest_partition_deletes_its_queue() {
        let (topology, level) = (&mut with_two_sets(), ClusterLevel::SEVENTH);
        assert!(change(topology, MembersCommand::EnableLevel { level }));
        let mut declaration = queue("temporary", none());
        declaration.auto_delete = true;
        let queue = declare(topology, declaration).unwrap();
        for (sets, deleting) in [(&[2, 1][..], 1), (&[2], 2), (&[1, 2], 2)] {
            let parts = sets
                .iter()
                .map(|set| Part {
                    set: SetId(*set),
                    state: PartState::Active,
                })
                .collect();
            assert!(change(topology, MembersCommand::SetParts { queue, parts }));
            let record = topology.queue_by_id(queue).unwrap();
            let deletes = |set: &SetId| {
                record
                    .config_in(*set, &QueueDefaults::default(), level)
                    .auto_delete
            };
            assert!(record.sets().filter(deletes).eq([SetId(deleting)]));
        }
    }

    #[test]
    fn set_ids_continue_beyond_1023_and_are_never_reused() {
        let topology = &mut with_two_sets();
        for id in 2..1100 {
            assert!(retire(topology, id, Begin) && retire(topology, id, Remove));
            assert!(!put_set(topology, id) && put_set(topology, 0));
        }
        let ids: Vec<u32> = topology.members().sets().map(|set| set.id.0).collect();
        assert_eq!(ids, [1, 1100]);
        assert!(!put_set(&mut open(), 1024), "this needs feature level 6");
    }
}
