//! Removes a broker set of which no replica is left. Its queues keep their definitions and their other partitions.

use futures_util::future::try_join_all;

use crate::deleted_queues::QUEUES_PER_COMMAND_MAX;
use crate::rules::replacement_of_parts;
use crate::sets::Cluster;
use leveret_base::{QueueId, SetId};
use leveret_topology::{
    MembersCommand, Part, PartState, QueueRecord, RetireSet, RetirementStep, TopologyCommand,
    TopologyReply,
};

const QUEUES_AT_A_TIME: usize = 64;

/// Returns the number of queues that had a partition in the set.
pub(super) async fn give_up(cluster: &Cluster, set: SetId) -> Result<usize, String> {
    let retire = |step| {
        submit(
            cluster,
            TopologyCommand::Members(MembersCommand::RetireSet(RetireSet { set, step })),
        )
    };
    retire(RetirementStep::Begin).await?;
    let queues: Vec<QueueRecord> = cluster.topology().read(|topology| {
        topology
            .queues()
            .filter(|record| record.has_part_in(set))
            .cloned()
            .collect()
    });
    for records in queues.chunks(QUEUES_AT_A_TIME) {
        try_join_all(
            records
                .iter()
                .map(|record| replace_partition(cluster, record, set)),
        )
        .await?;
    }
    let deleted: Vec<QueueId> = cluster
        .topology()
        .read(|topology| topology.deleted_queues().in_set(set).collect());
    for queues in deleted
        .chunks(QUEUES_PER_COMMAND_MAX.get())
        .map(<[QueueId]>::to_vec)
    {
        submit(
            cluster,
            TopologyCommand::ForgetDeletedQueues { set, queues },
        )
        .await?;
    }
    // The controller may have cancelled the retirement meanwhile.
    try_join_all([RetirementStep::Begin, RetirementStep::Remove].map(retire)).await?;
    Ok(queues.len())
}

async fn submit(cluster: &Cluster, command: TopologyCommand) -> Result<TopologyReply, String> {
    match cluster.submit_topology_command(&command).await {
        Ok(TopologyReply::Failed(error)) => Err(format!("{}; run the command again", error.text)),
        reply => reply.map_err(|error| error.to_string()),
    }
}

/// Drops a queue's partition in `lost`. If that was its only active one, it gets another.
async fn replace_partition(
    cluster: &Cluster,
    record: &QueueRecord,
    lost: SetId,
) -> Result<(), String> {
    let mut parts: Vec<Part> = record
        .parts
        .iter()
        .copied()
        .filter(|part| part.set != lost)
        .collect();
    let mut new_set = None;
    if !parts.iter().any(|part| part.state.is_active()) {
        if let Some(newest) = parts.last_mut() {
            newest.state = PartState::Active;
        } else {
            let set = cluster
                .placer()
                .sets_for(record)
                .into_iter()
                .find(|set| *set != lost)
                .ok_or("there is no other broker set")?;
            parts.push(Part {
                set,
                state: PartState::Active,
            });
            new_set = Some(set);
        }
    }
    let replace = replacement_of_parts(record, parts);
    if let (TopologyReply::Queue { record, .. }, Some(set)) = (
        submit(cluster, TopologyCommand::Members(replace)).await?,
        new_set,
    ) && let Some(handle) = cluster.set(set)
    {
        // If this command is lost, the set's leader creates the queue.
        handle.push(&cluster.policies().creation_of(&record, set));
        handle.kick();
    }
    Ok(())
}
