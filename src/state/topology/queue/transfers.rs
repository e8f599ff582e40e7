//! The transfers in progress (feature level 7). The topology alone decides which broker set owns a queue after its handover.
//!
//! Invariants: only its transfer changes a queue's partitions meanwhile, and at most one transfer is past [`TransferPhase::Copying`]. A
//! connection therefore never waits for two handovers that wait for each other.

use std::collections::BTreeMap;

use crate::command::TopologyReply;
use crate::queue::record::Part;
use crate::{Topology, precondition};
use leveret_base::coding::{CodecError, Fixed, Reader, Stored, put_all};
use leveret_base::{BrokerError, QueueId, SetId};
use leveret_base::{fields, variants};

/// The phase of a transfer. Clients of the queue wait in all but the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransferPhase {
    /// The target copies the messages, and the source serves the queue.
    Copying,
    /// The source freezes the queue, and the target copies its state.
    HandingOver,
    /// The target owns the queue, and has to adopt it.
    Committed,
    /// The handover has failed. The source has to adopt the queue again, and the copying then continues.
    Reverting,
    /// Like `Reverting`, but the transfer then ends.
    Cancelled,
}

/// The move of one partition of a queue with its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueTransfer {
    /// The queue.
    pub queue: QueueId,
    /// The topology's epoch at its start.
    pub id: u64,
    /// The source.
    pub from: SetId,
    /// The target.
    pub to: SetId,
    /// Its phase.
    pub phase: TransferPhase,
    /// The topology's epoch at the start of its last handover.
    pub handover: u64,
    /// The bytes that the target has reported as copied.
    pub copied_bytes: u64,
    /// The estimated bytes to copy.
    pub total_bytes: u64,
}

/// Starts, changes or ends a transfer. Reply: `Done`, or `Failed` if the transfer is not in the expected phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferChange {
    /// The transfer as the sender knows it. Its progress is not compared.
    pub expected: Option<QueueTransfer>,
    /// Its replacement.
    pub new: Option<QueueTransfer>,
}

impl QueueTransfer {
    /// Returns what identifies this transfer in its present phase.
    #[must_use]
    pub fn stage(self) -> (u64, u64, TransferPhase) {
        (self.id, self.handover, self.phase)
    }

    /// Returns the broker set that owns the partition in this phase.
    #[must_use]
    pub fn owner(self) -> SetId {
        if self.phase == TransferPhase::Committed {
            self.to
        } else {
            self.from
        }
    }

    /// Returns the same transfer in another phase.
    #[must_use]
    pub fn in_phase(self, phase: TransferPhase) -> Self {
        Self { phase, ..self }
    }
}

/// The transfers by queue.
#[derive(Debug, Default)]
pub struct TransferTable {
    all: BTreeMap<QueueId, QueueTransfer>,
    handover: Option<QueueId>,
}

impl TransferTable {
    /// Returns a queue's transfer.
    #[must_use]
    pub fn get(&self, queue: QueueId) -> Option<QueueTransfer> {
        self.all.get(&queue).copied()
    }

    /// Returns all transfers.
    pub fn all(&self) -> impl Iterator<Item = QueueTransfer> + '_ {
        self.all.values().copied()
    }

    /// Returns the transfer whose queue's clients must wait.
    #[must_use]
    pub fn handover(&self) -> Option<QueueTransfer> {
        self.get(self.handover?)
    }

    /// Returns whether this queue's clients must wait.
    #[must_use]
    #[inline]
    pub fn is_in_handover(&self, queue: QueueId) -> bool {
        self.handover == Some(queue)
    }

    fn insert(&mut self, transfer: QueueTransfer) {
        self.all.insert(transfer.queue, transfer);
        if transfer.phase != TransferPhase::Copying {
            self.handover = Some(transfer.queue);
        }
    }

    /// Returns whether the queue had a transfer.
    pub(crate) fn remove(&mut self, queue: QueueId) -> bool {
        self.handover.take_if(|id| *id == queue);
        self.all.remove(&queue).is_some()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put_all(out, self.all.values());
    }

    pub(crate) fn decode(&mut self, reader: &mut Reader<'_>) -> Result<(), CodecError> {
        let transfers: Vec<_> = Stored::get(reader)?;
        transfers
            .into_iter()
            .for_each(|transfer| self.insert(transfer));
        Ok(())
    }
}

impl Topology {
    /// Returns the transfers in progress.
    #[must_use]
    #[inline]
    pub fn transfers(&self) -> &TransferTable {
        &self.queues.transfers
    }

    /// Gives the target the source's place among the queue's partitions, its key, and its role as the home.
    fn commit_transfer(
        &mut self,
        QueueTransfer {
            queue, from, to, ..
        }: QueueTransfer,
    ) -> Result<(), BrokerError> {
        let Some(before) = self.queue_by_id(queue).cloned() else {
            return Ok(());
        };
        let moved = |set| if set == from { to } else { set };
        let parts = before.parts.iter().map(|part| Part {
            set: moved(part.set),
            ..*part
        });
        self.replace_parts(queue, None, parts.collect())?;
        self.queues.change(queue, |record| {
            (record.home, record.has_failed_over) = (moved(before.home), before.has_failed_over);
            record.keys.exchange(from, to);
        });
        Ok(())
    }

    pub(crate) fn change_transfer(
        &mut self,
        TransferChange { expected, new }: TransferChange,
    ) -> Result<TopologyReply, BrokerError> {
        let superseded = || precondition("the queue was moved by another request".to_owned());
        let queue = expected.or(new).ok_or_else(superseded)?.queue;
        let current = self.transfers().get(queue).map(QueueTransfer::stage);
        // A command is sent again if its reply was lost.
        if current != new.map(QueueTransfer::stage) {
            let is_possible = |new: QueueTransfer| {
                let has_turn = new.phase == TransferPhase::Copying
                    || self.transfers().handover.is_none_or(|other| other == queue);
                has_turn
                    && self
                        .queue_by_id(queue)
                        .is_some_and(|record| record.can_transfer(new.from, new.to))
            };
            if current != expected.map(QueueTransfer::stage) || !new.is_none_or(is_possible) {
                return Err(superseded());
            }
            if let Some(new) = new.filter(|new| new.phase == TransferPhase::Committed) {
                self.commit_transfer(new)?;
            }
            self.version.bump_parts();
            self.version.bump();
        }
        self.queues.transfers.remove(queue);
        new.into_iter()
            .for_each(|new| self.queues.transfers.insert(new));
        Ok(TopologyReply::Done)
    }
}

fields!(TransferChange { expected, new });
fields!(QueueTransfer { queue, id, handover, copied_bytes, total_bytes, from as Fixed, to as Fixed, phase });
variants!(TransferPhase { 0 => Copying, 1 => HandingOver, 2 => Committed, 3 => Reverting, 4 => Cancelled });
