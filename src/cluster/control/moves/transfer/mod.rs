//! Moves a partition of a queue with its messages and consumers to another broker set.
//!
//! | Who | Job |
//! | --- | --- |
//! | The target's leader | [Copies](copy) the queue from any member of the [source], and makes the handover |
//! | Every node | Stops [using](leveret_replication::queue_uses) the queue for the handover |
//! | The topology's leader | Has the owner adopt the queue after a handover, and cancels a transfer that is stuck ([`outcome`]) |
//! | Each set's leader | Discards what a transfer has left in its set |
//!
//! None of them keeps any state of its own, so a new leader continues where the old one has stopped.

mod copy;
mod outcome;
mod source;

use tokio::time::timeout;

use super::Mover;
use crate::rules::{MoveError, STEP_TIMEOUT};
use leveret_base::{QueueId, SetId};
use leveret_replication::peer::control::TransferCall;
use leveret_topology::{
    QueueRecord, QueueTransfer, TopologyCommand, TopologyReply, TransferChange, TransferPhase,
};

/// Does this node's part of all transfers, until the node stops.
pub(super) async fn run(mover: &Mover) {
    tokio::join!(biased; copy::run(mover), outcome::conclude_handovers(mover), outcome::resolve_leftovers(mover));
}

impl Mover {
    pub(super) fn transfer_of(&self, queue: QueueId) -> Option<QueueTransfer> {
        self.cluster
            .topology()
            .read(|topology| topology.transfers().get(queue))
    }

    async fn change_transfer(
        &self,
        expected: Option<QueueTransfer>,
        new: Option<QueueTransfer>,
    ) -> Result<(), MoveError> {
        let command = TopologyCommand::Transfer(TransferChange { expected, new });
        match timeout(STEP_TIMEOUT, self.cluster.submit_topology_command(&command)).await {
            Ok(Ok(TopologyReply::Done)) => Ok(()),
            Ok(Ok(_)) => Err(MoveError::Superseded),
            Ok(Err(_)) | Err(_) => Err(MoveError::NoTopology),
        }
    }

    async fn enter_phase(
        &self,
        transfer: QueueTransfer,
        phase: TransferPhase,
    ) -> Result<(), MoveError> {
        self.change_transfer(Some(transfer), Some(transfer.in_phase(phase)))
            .await
    }

    /// Estimates the size of a queue's partition.
    pub(super) async fn stored_bytes(
        &self,
        record: &QueueRecord,
        set: SetId,
    ) -> Result<u64, MoveError> {
        self.inspect_part(set, record.id)
            .await?
            .ok_or(MoveError::Deleted)?;
        Ok(self
            .ask_source(record.id, set, TransferCall::Measure, 0)
            .await?
            .queue_bytes)
    }

    /// Checks that these bytes would raise no disk alarm on a member of `set`. Unless they are 0, the rest of all transfers counts too.
    pub(super) fn check_space(&self, set: SetId, bytes: u64) -> Result<(), MoveError> {
        let load = self.cluster.load().summary().unwrap_or_default();
        let transfers: Vec<_> = self
            .cluster
            .topology()
            .read(|topology| topology.transfers().all().filter(|_| bytes > 0).collect());
        for node in self.cluster.members_of(set) {
            let arriving = transfers
                .iter()
                .filter(|other| self.cluster.members_of(other.to).contains(&node));
            let needed = bytes
                + arriving
                    .map(|other| other.total_bytes.saturating_sub(other.copied_bytes))
                    .sum::<u64>();
            let known = load
                .node(node)
                .filter(|disk| disk.disk_free > 0 || disk.disk_alarm);
            if let Some(free) = known
                .map(|disk| disk.disk_free)
                .filter(|free| *free <= needed)
            {
                return Err(MoveError::NoSpace { set, needed, free });
            }
        }
        Ok(())
    }

    /// Starts the transfer of a queue's partition. The caller holds the queue's lock.
    pub(super) async fn begin_transfer(
        &self,
        record: &QueueRecord,
        (from, to): (SetId, SetId),
        total_bytes: u64,
    ) -> Result<(), MoveError> {
        let queue = self.queue_snapshot(record.id)?;
        self.check_space(to, total_bytes)?;
        // An interrupted move or failover may have left an empty partition there.
        if self.inspect_part(to, record.id).await?.is_some()
            && self.seal_and_retire(&queue, to).await?.is_none()
        {
            return Err(MoveError::TargetNotEmpty(to));
        }
        let transfer = QueueTransfer {
            queue: record.id,
            id: queue.epoch,
            from,
            to,
            phase: TransferPhase::Copying,
            handover: 0,
            copied_bytes: 0,
            total_bytes,
        };
        self.change_transfer(None, Some(transfer)).await
    }

    /// Rolls a transfer back, unless it has been committed.
    pub(super) async fn cancel_transfer(&self, transfer: QueueTransfer) -> Result<(), MoveError> {
        while let Some(current) = self
            .transfer_of(transfer.queue)
            .filter(|current| current.id == transfer.id)
        {
            let changed = match current.phase {
                TransferPhase::Copying => self.change_transfer(Some(current), None).await,
                TransferPhase::HandingOver | TransferPhase::Reverting => {
                    self.enter_phase(current, TransferPhase::Cancelled).await
                }
                TransferPhase::Committed | TransferPhase::Cancelled => Ok(()),
            };
            if changed != Err(MoveError::Superseded) {
                return changed;
            }
        }
        Ok(())
    }

    /// Waits until a queue has no transfer, and checks that it is then in these sets.
    pub(super) async fn await_transfer(
        &self,
        queue: QueueId,
        sets: &[SetId],
    ) -> Result<(), MoveError> {
        self.cluster
            .topology()
            .until(|topology| topology.transfers().get(queue).is_none())
            .await;
        let record = self.queue_snapshot(queue)?.record;
        match sets.iter().find(|set| !record.has_part_in(**set)) {
            Some(target) => Err(MoveError::RolledBack(*target)),
            None => Ok(()),
        }
    }
}
