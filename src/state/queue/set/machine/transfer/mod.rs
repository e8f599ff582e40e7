//! One broker set's side of a transfer, which moves a queue with its messages and consumers to another set (feature level 7).
//!
//! 1. The source [plans](plan) each step while it keeps serving. The target stores the messages and index pages in an [arrival].
//! 2. The source *freezes* the queue: it moves the queue into a state machine of its own, which applies nothing.
//! 3. The last step carries the snapshot of that state machine. The target decodes it with the [new
//!    positions](crate::set::index::relocation).
//! 4. The topology decides. One set *adopts* its frozen copy, and the other discards its own.
//!
//! Whatever a snapshot stores of a queue or a consumer therefore moves too.
//!
//! Invariant: a set has at most one of a queue, its frozen copy and its arrival. The coordinator is in `leveret_control`.

mod arrival;
mod frozen;
mod plan;
mod receipts;

use std::collections::BTreeMap;

use self::arrival::Arrival;
pub use self::arrival::{CopyProgress, TransferStep};
use self::frozen::FrozenQueue;
pub use self::plan::TransferPlan;
use super::SetMachine;
use super::work_queue_mut;
use crate::set::consumers::receiver_of;
use crate::set::machine::parts::Deliveries;
use crate::set::model::{Command, Effect, Effects, Reply, Source, TransferAction};
use leveret_base::{ConsumerId, QueueId, Timestamp, fields};

/// The queues that are leaving or entering a broker set.
#[derive(Default)]
pub(crate) struct Transfers {
    pub frozen: BTreeMap<QueueId, FrozenQueue>,
    pub arrivals: BTreeMap<QueueId, Arrival>,
}

fields!(Transfers { frozen, arrivals });

impl Transfers {
    pub fn contains(&self, queue: QueueId) -> bool {
        self.frozen.contains_key(&queue) || self.arrivals.contains_key(&queue)
    }

    /// Returns the state machines of the frozen queues. Their messages and pages count as those of this set.
    pub fn frozen_states(&self) -> impl Iterator<Item = &SetMachine> {
        self.frozen.values().map(|frozen| &*frozen.state)
    }

    pub fn page_ids(&self) -> Vec<u64> {
        let arriving = self
            .arrivals
            .values()
            .flat_map(Arrival::pages)
            .map(|page| page.id);
        self.frozen_states()
            .flat_map(SetMachine::page_ids)
            .chain(arriving)
            .collect()
    }
}

/// A frozen queue or an arrival, which the set keeps until it applies `Adopt` or `Discard`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingTransfer {
    /// The queue.
    pub queue: QueueId,
    /// The ID of an arrival's transfer, or of a frozen queue's handover.
    pub id: u64,
    /// The handover whose state the set could adopt.
    pub handover: Option<u64>,
    /// The time of that state, to which its adoption would advance the set's clock.
    pub frozen_at: Option<Timestamp>,
}

impl SetMachine {
    /// Returns whether a queue is missing because it is leaving this set, has left it or has not arrived yet.
    #[must_use]
    pub fn is_in_transit(&self, queue: QueueId) -> bool {
        !self.has_queue(queue) && (self.moved.contains(&queue) || self.transfers.contains(queue))
    }

    /// Returns the frozen queues and the arrivals.
    pub fn pending_transfers(&self) -> impl Iterator<Item = PendingTransfer> + '_ {
        let frozen = self
            .transfers
            .frozen
            .iter()
            .map(|(&queue, frozen)| PendingTransfer {
                queue,
                id: frozen.handover,
                handover: Some(frozen.handover),
                frozen_at: Some(frozen.state.clock()),
            });
        frozen.chain(
            self.transfers
                .arrivals
                .iter()
                .map(|(&queue, arrival)| PendingTransfer {
                    queue,
                    id: arrival.progress.transfer,
                    handover: arrival.frozen.as_ref().map(|frozen| frozen.handover),
                    frozen_at: arrival.frozen.as_ref().map(|frozen| frozen.state.clock()),
                }),
        )
    }

    pub(super) fn perform_transfer(
        &mut self,
        source: Source,
        queue: QueueId,
        action: TransferAction,
        effects: &mut Effects,
    ) {
        let reply = match action {
            TransferAction::Freeze { handover, absent } => {
                self.freeze(queue, handover, &absent, effects)
            }
            TransferAction::Adopt { handover } => self.adopt(queue, handover, effects),
            TransferAction::Discard { id } => {
                self.discard_frozen(queue, id, effects);
                self.discard_arrival(queue, id);
                Reply::Done
            }
            TransferAction::Resume { consumer, first } => {
                return self.deliveries().resume_consumer(consumer, first, effects);
            }
            TransferAction::Settle {
                set,
                no,
                outcome,
                claim,
            } => {
                let (consumer, claim) = (
                    receiver_of(queue),
                    Some(self.view().claim_from(set, queue, no, claim)),
                );
                return self.perform(
                    source,
                    0,
                    Command::SettleByReceipt {
                        consumer,
                        no,
                        outcome,
                        claim,
                    },
                    effects,
                );
            }
        };
        effects.push(Effect::Reply(source, reply));
    }
}

impl Deliveries<'_> {
    fn resume_consumer(&mut self, id: ConsumerId, first: u64, effects: &mut Effects) {
        effects.push(Effect::Recalled(id));
        let Some(consumer) = self.context.consumers.get(&id) else {
            return effects.push(Effect::Cancelled(id));
        };
        if !(consumer.read_only && consumer.no_ack) {
            let unsent = consumer
                .deliveries(id)
                .into_iter()
                .filter_map(|run| run.from_no(first));
            effects.extend(unsent.map(Effect::Deliver));
        } else if let Some(queue) = work_queue_mut(self.queues, consumer.queue) {
            queue.move_reader_back(id, first, self.context);
            queue.dispatch(self.context, effects);
        }
    }
}
