//! Repair of queues whose state in a broker set disagrees with the topology.
//!
//! Declaring, deleting and moving a queue each take steps in the topology and in a set. A client that gives up, a node that fails
//! or a restore from a backup can leave them half done. The topology is authoritative, except that a queue which its home set has deleted
//! stays deleted. Each set's leader compares its set with the topology, and repairs a difference
//! that two consecutive checks have found, so that operations in progress are left alone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::timeout;

use crate::moves::retire::has_messages;
use crate::moves::with_active;
use crate::rules::replacement_of_parts;
use crate::sets::Cluster;
use crate::sets::deletion::remove_record;
use leveret_base::{HashMap, QueueId, SetId};
use leveret_queue::set::{Command, PartChange, Reply, TransferAction};
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::set_handle::SetHandle;
use leveret_topology::{Part, PartState, QueueKind, Topology, TopologyCommand};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const ATTACH_TIMEOUT: Duration = Duration::from_secs(4);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueueRepair {
    /// The set lacks a queue that should take publishes there.
    Create,
    /// The set has a queue that was deleted.
    Delete,
    /// The active partition is sealed, and no switch is in progress.
    Open,
    /// The active partition is held, and no older partition is left.
    Release,
    /// The set has messages of a queue whose record does not name it, because a recovery has undone one side of a move.
    Attach,
}

type Repairs = BTreeSet<(QueueId, QueueRepair)>;

/// For each queue of a set, whether its partition is sealed and whether it is held.
type Queues = BTreeMap<QueueId, (bool, bool)>;

/// Reads the queues of a set of which this node has a replica.
pub(super) fn queues_of(handle: &SetHandle) -> Queues {
    let queues = handle.with(|replica| replica.machine().view().part_flags().collect());
    queues.unwrap_or_default()
}

fn differences(topology: &Topology, set: SetId, queues: &Queues) -> Repairs {
    let deleted = queues
        .keys()
        .filter(|id| topology.queue_by_id(**id).is_none());
    let mut repairs: Repairs = deleted.map(|id| (*id, QueueRepair::Delete)).collect();
    for record in topology.queues() {
        if !record.has_part_in(set) && queues.contains_key(&record.id) {
            repairs.insert((record.id, QueueRepair::Attach));
        }
        if !record.is_active_in(set) {
            continue;
        }
        let repair = match queues.get(&record.id) {
            None => QueueRepair::Create,
            Some((true, _)) if !record.is_switching() => QueueRepair::Open,
            Some((_, true)) if !record.may_need_holds() => QueueRepair::Release,
            Some(_) => continue,
        };
        repairs.insert((record.id, repair));
    }
    repairs
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut suspected: HashMap<SetId, Repairs> = HashMap::default();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        for (set, handle) in cluster.sets() {
            let before = suspected.remove(&set).unwrap_or_default();
            if set != cluster.local() && !handle.group().is_some_and(|group| group.is_leader()) {
                continue;
            }
            if !before.is_empty() && !cluster.try_sync_topology().await {
                continue;
            }
            let (mut found, epoch) = find_repairs(&cluster, set, &queues_of(handle));
            // Only a client creates a queue in a local set.
            found.retain(|(_, repair)| !set.is_local() || *repair == QueueRepair::Delete);
            let repairs = &found & &before;
            for (queue, repair) in &repairs {
                tracing::info!(%set, %queue, ?repair, "completing an interrupted queue declaration, deletion or move");
            }
            // The next checks find what is left.
            drop(
                timeout(
                    CHECK_INTERVAL,
                    repair(&cluster, set, handle, repairs, epoch),
                )
                .await,
            );
            suspected.insert(set, &found - &before);
        }
    }
}

/// Carries out repairs. If a missing queue turns out to be deleted, this completes its deletion.
pub(super) async fn repair(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    repairs: Repairs,
    epoch: u64,
) -> Result<(), SetUnavailable> {
    let requests = repairs.into_iter().map(|(queue, repair)| {
        let command = repair_command(cluster, set, queue, repair, epoch);
        let pending = command.map(|command| handle.send_request(&command));
        async move {
            let Some(pending) = pending else {
                // This needs other sets, for which a starting node must not wait. A later check repeats it.
                drop(timeout(ATTACH_TIMEOUT, attach(cluster, set, handle, queue)).await);
                return Ok(());
            };
            if pending.reply().await? == Reply::NoQueue && repair == QueueRepair::Create {
                remove_record(cluster, &[set], queue).await;
            }
            Ok(())
        }
    });
    try_join_all(requests).await.map(drop)
}

/// Makes a set's messages of a queue its oldest draining partition, unless another set has taken them over in a transfer.
/// A stream has only one sequence of offsets, so they can only replace one that has never had a message.
async fn attach(
    cluster: &Cluster,
    set: SetId,
    handle: &SetHandle,
    queue: QueueId,
) -> Result<(), SetUnavailable> {
    let (record, epoch) = cluster
        .topology()
        .read_with_epoch(|topology| topology.queue_by_id(queue).cloned());
    let Some(record) = record.filter(|record| !record.has_part_in(set)) else {
        return Ok(());
    };
    let ask = async |part, change| {
        let part = cluster.set(part).ok_or(SetUnavailable)?;
        part.send_request(&Command::ChangePart {
            queue,
            epoch,
            change,
        })
        .reply()
        .await
    };
    // Only the partition that has left the set knows of that.
    let (mut handover, mut stream_end) = (0, 0);
    for part in record.sets() {
        let Reply::Survey(survey) = ask(
            part,
            PartChange::Survey {
                set,
                active: vec![set],
            },
        )
        .await?
        else {
            return Ok(());
        };
        (handover, stream_end) = (
            handover.max(survey.handover),
            stream_end.max(survey.stream_end),
        );
    }
    // The set repeats the handover that it has missed, and then discards its frozen copy. It refuses if its partition is newer.
    let freeze = TransferAction::Freeze {
        handover,
        absent: Vec::new(),
    };
    if handover > 0 && !matches!(handle.request(&freeze.on(queue)).await?, Reply::Late(_)) {
        tracing::info!(queue = record.title(), %set, "discarding the old copy of a queue that has moved with its messages");
        return Ok(());
    }
    let parts = if record.kind != QueueKind::Stream {
        [
            &[Part {
                set,
                state: PartState::Draining,
            }],
            &record.parts[..],
        ]
        .concat()
    } else if stream_end == 0
        && matches!(ask(record.home, PartChange::Seal).await?, Reply::Part(part) if part.undelivered == 0)
    {
        with_active(&record, &[set])
    } else {
        tracing::warn!(queue = record.title(), %set, "a recovery has left a second copy of a stream; deleting the stream removes both");
        return Ok(());
    };
    let replace = replacement_of_parts(&record, parts);
    cluster
        .submit_topology_command(&TopologyCommand::Members(replace))
        .await
        .map(drop)
}

/// Returns the repairs that `set` needs, and the epoch for them. `queues` must have been read before the topology.
pub(super) fn find_repairs(cluster: &Cluster, set: SetId, queues: &Queues) -> (Repairs, u64) {
    let (mut repairs, epoch) = cluster
        .topology()
        .read_with_epoch(|topology| differences(topology, set, queues));
    // A move or a failover creates an empty partition before it changes the record.
    let is_filled = |queue| {
        cluster
            .set(set)
            .and_then(|handle| has_messages(handle, queue))
            == Some(true)
    };
    repairs.retain(|(queue, repair)| *repair != QueueRepair::Attach || is_filled(*queue));
    (repairs, epoch)
}

/// Returns `None` for a repair that changes the topology.
fn repair_command(
    cluster: &Cluster,
    set: SetId,
    queue: QueueId,
    repair: QueueRepair,
    epoch: u64,
) -> Option<Command> {
    let record = cluster
        .topology()
        .read(|topology| topology.queue_by_id(queue).cloned());
    let change = |change| Command::ChangePart {
        queue,
        epoch,
        change,
    };
    Some(match (repair, &record) {
        (QueueRepair::Attach, _) => return None,
        (QueueRepair::Create, Some(record)) => cluster.policies().creation_of(record, set),
        (QueueRepair::Open, _) => change(PartChange::Open),
        (QueueRepair::Release, _) => change(PartChange::Release { active: None }),
        (QueueRepair::Delete | QueueRepair::Create, _) => Command::delete(queue),
    })
}
