//! Suspends a connection while a queue that it receives from is handed over to another broker set.
//!
//! A frozen queue would ignore commands. A suspended connection therefore starts no request, handles no event and sends no delivery. It
//! then continues with the set that owns the queue.

use leveret_base::{ConsumerId, SetId};
use leveret_queue::set::TransferAction;
use leveret_topology::{QueueTransfer, Topology};

use super::Connection;
use super::gate::ResumeWhen;

/// A connection's wait for a handover, with the work that its front end has asked for meanwhile.
pub(super) struct Suspension {
    transfer: QueueTransfer,
    /// The key of the partition that moves.
    key: SetId,
    /// The consumers whose user has lost the permission to read.
    pub revoked: Vec<ConsumerId>,
    /// Whether the client has closed the connection.
    pub is_closing: bool,
}

fn handover_with_key(topology: &Topology) -> Option<(QueueTransfer, SetId)> {
    let transfer = topology.transfers().handover()?;
    let owner = transfer.owner();
    Some((
        transfer,
        topology.queue_by_id(transfer.queue)?.keys.key_in(owner),
    ))
}

fn has_ended(transfer: QueueTransfer, topology: &Topology) -> bool {
    topology
        .transfers()
        .handover()
        .is_none_or(|now| (now.queue, now.handover) != (transfer.queue, transfer.handover))
}

impl Connection {
    /// Returns the wait for a request that would begin to receive from a queue in its handover.
    pub(super) fn wait_for_handover(&self, queue: &str) -> Option<ResumeWhen> {
        let version = self.io.node.topology().read(|topology| {
            let record = topology.queue_by_id(topology.transfers().handover()?.queue)?;
            (record.name == queue && record.vhost == self.io.context.caller.vhost)
                .then(|| topology.version())
        });
        version
            .filter(|_| !self.io.node.supervisor.is_stopping())
            .map(ResumeWhen::TopologyChanges)
    }

    /// Suspends the connection if a handover waits for it.
    #[cold]
    pub(super) fn suspend_if_awaited(&mut self) {
        let (receivers, io) = (&mut self.receivers, &self.io);
        let (version, handover) = io
            .node
            .topology()
            .read(|topology| (topology.parts_version(), handover_with_key(topology)));
        if let Some((transfer, key)) = handover.filter(|(transfer, _)| {
            receivers.uses(transfer.queue) && !io.node.supervisor.is_stopping()
        }) {
            // This opens the pipe to the target while the source is being frozen.
            _ = io.node.cluster.set(transfer.to);
            receivers.consumers.suspend(io, &transfer);
            receivers.gets.suspend(io, &transfer);
            self.gate.pause_next_request();
            self.suspension = Some(Box::new(Suspension {
                transfer,
                key,
                revoked: Vec::new(),
                is_closing: false,
            }));
        }
        self.parts_version = version;
    }

    /// Ends the suspension if the handover is over, or the node stops. Returns whether it did.
    #[cold]
    pub(super) fn try_end_suspension(&mut self) -> bool {
        let node = &self.io.node;
        let is_over = |one: &mut Box<Suspension>| {
            node.supervisor.is_stopping()
                || node
                    .topology()
                    .read(|topology| has_ended(one.transfer, topology))
        };
        let Some(suspension) = self.suspension.take_if(is_over) else {
            return false;
        };
        let transfer @ QueueTransfer {
            queue, handover, ..
        } = suspension.transfer;
        let (owner, mut moved) = (
            node.record_of(queue)
                .map(|record| record.keys.set_of(suspension.key)),
            Vec::new(),
        );
        if let Some(owner) = owner.filter(|_| {
            node.topology()
                .read(|topology| has_ended(transfer, topology))
        }) {
            // An owner that has had no quorum may not have adopted the queue yet.
            let adoption_seq = self
                .io
                .context
                .push(owner, &TransferAction::Adopt { handover }.on(queue));
            if owner == transfer.to {
                moved = self.receivers.consumers.follow(&transfer, adoption_seq);
                self.receivers.gets.follow(&transfer);
            }
        }
        self.take_events();
        let consumers = &mut self.receivers.consumers;
        consumers.continue_after(&mut self.io, queue, moved);
        // No broker set cancels the consumers of a queue that was deleted while it was frozen.
        let deleted = consumers
            .queues()
            .filter(|(_, of)| owner.is_none() && *of == queue);
        for consumer in deleted
            .map(|(id, _)| id)
            .chain(suspension.revoked)
            .collect::<Vec<_>>()
        {
            consumers.stop(&mut self.io, consumer);
        }
        self.handle_signals();
        self.resume();
        if suspension.is_closing {
            self.close_all();
        }
        true
    }

    /// Waits for the end of the suspension, if there is one.
    pub(super) async fn await_end_of_suspension(&mut self) {
        if let Some(transfer) = self.suspension.as_ref().map(|one| one.transfer) {
            let node = &self.io.node;
            tokio::select! {
                biased;
                () = node.topology().until(|topology| has_ended(transfer, topology)) => {}
                () = node.supervisor.stopping() => {}
            }
            self.try_end_suspension();
        }
    }
}
