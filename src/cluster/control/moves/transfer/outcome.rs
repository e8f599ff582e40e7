//! Carries out the topology's decision about a transfer in both broker sets.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::moves::{CHECK_INTERVAL, Mover};
use crate::rules::MoveError;
use leveret_base::SetId;
use leveret_queue::set::{PendingTransfer, TransferAction};
use leveret_topology::{QueueTransfer, Topology, TransferPhase};

/// A handover that takes this long is cancelled.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// The end of a handover waits this long for the topology's voter in another zone. The queue's clients wait meanwhile.
const DISTANT_TIMEOUT: Duration = Duration::from_secs(3);

/// Any active partition counts, because the queue cannot fail over during its transfer.
fn lacks_a_set(topology: &Topology, transfer: &QueueTransfer) -> bool {
    let record = topology.queue_by_id(transfer.queue).into_iter();
    let needed = record.flat_map(|record| {
        record
            .active_sets()
            .chain(record.ends_with_home().then_some(record.home))
    });
    needed.chain([transfer.from, transfer.to]).any(|set| {
        topology.members().set(set).is_none() || topology.scheduling().is_unavailable(set)
    })
}

/// Ends each handover while this node leads the topology, until the node stops.
pub(super) async fn conclude_handovers(mover: &Mover) {
    let topology = mover.cluster.topology();
    let next = |topology: &Topology| {
        let transfers = topology.transfers();
        transfers.handover().or_else(|| {
            transfers
                .all()
                .find(|transfer| lacks_a_set(topology, transfer))
        })
    };
    loop {
        topology.until(|topology| next(topology).is_some()).await;
        let Some(transfer) = topology.read(next) else {
            continue;
        };
        let has_advanced = |topology: &Topology| {
            topology
                .transfers()
                .get(transfer.queue)
                .map(QueueTransfer::stage)
                != Some(transfer.stage())
        };
        if !mover.cluster.topology_group().is_leader() {
            drop(timeout(CHECK_INTERVAL, topology.until(has_advanced)).await);
            continue;
        }
        let result = if matches!(
            transfer.phase,
            TransferPhase::Copying | TransferPhase::HandingOver
        ) {
            drop(
                timeout(
                    HANDOVER_TIMEOUT,
                    topology.until(|topology| {
                        has_advanced(topology) || lacks_a_set(topology, &transfer)
                    }),
                )
                .await,
            );
            if topology.read(has_advanced) {
                continue;
            }
            let (
                load,
                QueueTransfer {
                    queue, from, to, ..
                },
            ) = (mover.cluster.load(), transfer);
            let name = load.describe_queues(&[queue]);
            load.log_decision(format!(
                "is cancelling the move of {name} from set {from} to set {to}, because one of its sets does not respond"
            ));
            mover.cancel_transfer(transfer).await
        } else {
            mover.end_handover(transfer).await
        };
        if result.is_err() {
            drop(timeout(CHECK_INTERVAL, topology.until(has_advanced)).await);
        }
    }
}

/// Returns what a set must do with a frozen queue or an arrival, once the topology has decided. The record can name the set for no other
/// reason, because the set creates no partition of the queue meanwhile.
fn resolution(topology: &Topology, set: SetId, pending: PendingTransfer) -> Option<TransferAction> {
    let is_open = |transfer: QueueTransfer| match transfer.to == set {
        true => transfer.id == pending.id,
        false => transfer.handover == pending.id && transfer.phase != TransferPhase::Copying,
    };
    if topology.transfers().get(pending.queue).is_some_and(is_open) {
        return None;
    }
    let is_owner = topology
        .queue_by_id(pending.queue)
        .is_some_and(|record| record.has_part_in(set));
    Some(match pending.handover {
        Some(handover) if is_owner => TransferAction::Adopt { handover },
        _ => TransferAction::Discard { id: pending.id },
    })
}

/// Adopts or discards what transfers have left in the sets that this node leads, until the node stops.
pub(super) async fn resolve_leftovers(mover: &Mover) {
    let (cluster, topology) = (&mover.cluster, mover.cluster.topology());
    loop {
        let version = topology.parts_version();
        for (set, handle) in cluster
            .sets()
            .filter(|(_, handle)| handle.group().is_some_and(|group| group.is_leader()))
        {
            let pending: Vec<_> = handle
                .with(|replica| replica.machine().pending_transfers().collect())
                .unwrap_or_default();
            let command = |one: &PendingTransfer| {
                Some(
                    topology
                        .read(|topology| resolution(topology, set, *one))?
                        .on(one.queue),
                )
            };
            // Only a topology that is newer than the set's state proves the end of a transfer.
            if pending.iter().any(|one| command(one).is_some()) && cluster.try_sync_topology().await
            {
                pending
                    .iter()
                    .filter_map(command)
                    .for_each(|command| _ = handle.push(&command));
                handle.kick();
            }
        }
        tokio::select! {
            biased;
            () = topology.until(|topology| topology.parts_version() != version) => tokio::task::yield_now().await,
            () = sleep(CHECK_INTERVAL) => {}
        }
    }
}

impl Mover {
    /// Has the owner adopt the queue, and lets its clients continue. If the owner does not respond, its next leader adopts the queue.
    async fn end_handover(&self, transfer: QueueTransfer) -> Result<(), MoveError> {
        let QueueTransfer {
            queue,
            from,
            to,
            handover,
            phase,
            ..
        } = transfer;
        let record = self.queue_snapshot(queue)?.record;
        let owner = transfer.owner();
        let handle = self.cluster.set(owner).ok_or(MoveError::NoSuchSet(owner))?;
        handle.push(&TransferAction::Adopt { handover }.on(queue));
        // A policy may have changed while the queue was frozen.
        let is_adopted = self
            .command_set(
                owner,
                &self.cluster.policies().configuration_of(&record, owner),
            )
            .await
            .is_ok();
        if phase == TransferPhase::Committed {
            // The source discards its copy next. If the main zone is then lost, the remaining topology must know where the queue is.
            let group = self.cluster.topology_group();
            let last = group.metrics().last_log.unwrap_or(0);
            self.cluster
                .await_distant_copy(group, last, DISTANT_TIMEOUT)
                .await;
        }
        let next = (phase == TransferPhase::Reverting && is_adopted)
            .then(|| transfer.in_phase(TransferPhase::Copying));
        self.change_transfer(Some(transfer), next).await?;
        if phase == TransferPhase::Committed {
            tracing::info!(queue = record.title(), %from, %to, bytes = transfer.copied_bytes, "queue moved with its messages");
            _ = self.cluster.completed_transfers().send(transfer);
        }
        Ok(())
    }
}
