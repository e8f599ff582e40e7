//! Keeps the order of each message group when a queue's active partitions change.
//!
//! The [switch](super::switch) holds the new messages in all partitions. When only blocked groups are left of the older messages, the holds
//! apply to those groups alone. A group whose consumer is slow therefore delays no other. That needs the groups' present partitions, so
//! the holds of any earlier switch wait for all older messages.

use std::collections::BTreeMap;

use super::{Mover, QueueSnapshot};
use crate::rules::MoveError;
use leveret_base::SetId;
use leveret_queue::set::{PartChange, PartSurvey, partition_of_group};
use leveret_topology::QueueRecord;

/// Returns an active partition that an aborted switch has left with only the `oldest` hold, while another has a later one. Its new messages
/// would count as older ones, so the other partition could wait for ever.
pub(super) fn lacks_later_hold(
    parts: &[(SetId, PartSurvey)],
    oldest: u64,
    is_active: impl Fn(&SetId) -> bool,
) -> Option<SetId> {
    let (set, _) = parts.iter().find(|(set, part)| {
        is_active(set) && part.first_hold == Some(oldest) && !part.has_later_hold
    })?;
    parts
        .iter()
        .any(|(_, part)| part.has_later_hold)
        .then_some(*set)
}

impl Mover {
    /// Fails if a group may still have messages in two partitions.
    pub(super) async fn check_groups_are_whole(
        &self,
        record: &QueueRecord,
    ) -> Result<(), MoveError> {
        for set in record.sets() {
            if self
                .inspect_part(set, record.id)
                .await?
                .is_some_and(|part| part.held)
            {
                return Err(MoveError::GroupsAreDivided);
            }
        }
        Ok(())
    }

    /// Fails if a node may still assign groups to the old partitions. One that stays active could not refuse its publishes.
    pub(super) fn check_no_node_is_silent(&self) -> Result<(), MoveError> {
        let (nodes, stopped) = (
            self.cluster.records().0,
            self.cluster.monitor().health().stopped(),
        );
        let silent = nodes.into_iter().find(|node| {
            self.cluster.monitor().health().is_presumed_lost(node.id) && !stopped.contains(&node.id)
        });
        silent.map_or(Ok(()), |node| Err(MoveError::NodeBusy(node.name)))
    }

    /// Releases the groups that have no older messages in other partitions. Only the holds of the last switch may be left.
    /// Returns the number of groups that it has written to the logs.
    pub(super) async fn release_groups(
        &self,
        queue: &QueueSnapshot,
        parts: Vec<(SetId, PartSurvey)>,
    ) -> Result<usize, MoveError> {
        let (keys, active) = (&queue.record.keys, queue.record.active_keys());
        let held = parts.iter().filter(|(_, part)| part.status.held);
        let mut held: BTreeMap<SetId, Vec<u32>> = held.map(|(set, _)| (*set, Vec::new())).collect();
        let leaving: Option<Vec<_>> = parts
            .into_iter()
            .map(|(_, part)| part.leaving_groups)
            .collect();
        let Some(leaving) = leaving.map(|lists| lists.concat()) else {
            return Ok(0);
        };
        for &group in &leaving {
            if let Some(awaited) =
                partition_of_group(group, &active).and_then(|key| held.get_mut(&keys.set_of(key)))
            {
                awaited.push(group);
            }
        }
        for (set, awaited) in held {
            let change = match leaving.is_empty() {
                true => PartChange::Release { active: None },
                false => PartChange::AwaitGroups(awaited),
            };
            self.change_part(queue, set, change).await?;
        }
        Ok(leaving.len())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_an_aborted_switch_leaves_a_partition_without_the_later_hold() {
        let find = |holds: [(u64, bool); 2]| {
            let survey = |(first, has_later_hold)| PartSurvey {
                first_hold: Some(first),
                has_later_hold,
                ..PartSurvey::default()
            };
            lacks_later_hold(
                &[(SetId(1), survey(holds[0])), (SetId(2), survey(holds[1]))],
                5,
                |_| true,
            )
        };
        assert_eq!(find([(5, true), (5, false)]), Some(SetId(2)));
        assert_eq!(find([(5, true), (5, true)]), None);
        assert_eq!(
            find([(5, true), (9, false)]),
            None,
            "the second switch has added this partition"
        );
        assert_eq!(find([(5, false), (5, false)]), None);
    }
}
