//! Divides a transaction among its broker sets, and checks its parts in those that do not decide it.

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_base::SetId;
use leveret_client::PublishRequest;
use leveret_queue::set::{
    Command, CommitConditions, LeaseSettlement, Outcome, Reply, RequiredRoom,
};

use crate::forward::may_refuse;
use crate::node::Broker;
use crate::publish::message::PublishPlan;
use crate::work::CommitProgress;

/// A transaction's part in each of its broker sets.
#[derive(Default)]
pub(super) struct CommitParts {
    parts: BTreeMap<SetId, CommitConditions>,
}

pub(super) fn removes_messages(settlement: &LeaseSettlement) -> bool {
    !matches!(settlement.outcome, Outcome::Requeue { .. })
}

impl CommitParts {
    pub fn of(&mut self, set: SetId) -> &mut CommitConditions {
        self.parts.entry(set).or_default()
    }

    /// Adds the room that a publish needs in each of its queues.
    pub fn add_publish(&mut self, node: &Broker, publish: &PublishRequest, plan: &PublishPlan<'_>) {
        let size = u32::try_from(publish.body.size).unwrap_or(u32::MAX);
        for (set, queues) in &*plan.targets {
            let (room, options) = (
                &mut self.of(*set).room,
                plan.options_for(&publish.properties, queues),
            );
            for queue in queues {
                let options = Some(&options).filter(|options| {
                    RequiredRoom::may_need_no_room(options) && may_refuse(node, *queue)
                });
                room.entry(*queue).or_default().add(size, options);
            }
        }
    }

    pub fn require_queues(&mut self, needs_queues: bool) {
        self.parts
            .values_mut()
            .for_each(|part| part.needs_queues = needs_queues);
    }

    /// Removes the part of the deciding set. Any other set must prepare its acknowledgements, so it is that of the acknowledged messages
    /// if it can be. It must be durable if any is, because it keeps the publishes for the others.
    pub fn take_deciding(&mut self) -> Option<(SetId, CommitConditions)> {
        let rank = |(set, part): &(&SetId, &CommitConditions)| {
            let bytes: u64 = part.room.values().map(|room| room.bytes + room.count).sum();
            (
                !set.is_local(),
                part.settlements.iter().any(removes_messages),
                bytes,
            )
        };
        let set = *self.parts.iter().max_by_key(rank)?.0;
        self.parts.remove_entry(&set)
    }

    /// Removes the acknowledgements and rejections in durable sets, which must prepare them.
    pub fn take_prepared(&mut self) -> Vec<(SetId, Vec<LeaseSettlement>)> {
        let durable = self.parts.iter_mut().filter(|(set, _)| !set.is_local());
        let taken = durable.map(|(set, part)| {
            let removing = part.settlements.extract_if(.., |one| removes_messages(one));
            (*set, removing.collect::<Vec<_>>())
        });
        taken
            .filter(|(_, settlements)| !settlements.is_empty())
            .collect()
    }

    pub fn settlements(&self) -> impl Iterator<Item = &LeaseSettlement> {
        self.parts.values().flat_map(|part| &part.settlements)
    }

    /// Returns the check of the parts that may be refused, if there are any. This node's own replica is trusted only if it would accept its
    /// part, because it may not have applied the latest commands.
    pub fn check(
        &self,
        node: &Arc<Broker>,
    ) -> Option<impl Future<Output = CommitProgress> + use<>> {
        let requests = self.parts.iter().filter_map(|(set, part)| {
            let handle = node.cluster.set(*set)?;
            let is_accepted = handle
                .with(|replica| replica.machine().check_commit(part).is_ok())
                .unwrap_or_else(|| {
                    !(part.needs_queues
                        || part.settlements.iter().any(removes_messages)
                        || part.room.keys().any(|queue| may_refuse(node, *queue)))
                });
            (!is_accepted)
                .then(|| handle.send_request(&Command::CheckCommit(Box::new(part.clone()))))
        });
        let requests: Vec<_> = requests.collect();
        (!requests.is_empty()).then_some(async {
            for request in requests {
                // A set that is lost is no reason to refuse, because the forwarder finds the new places of its queues.
                if let Ok(Reply::CommitRefused(why)) = request.reply().await {
                    return CommitProgress::Refused(why);
                }
            }
            CommitProgress::Checked
        })
    }
}
