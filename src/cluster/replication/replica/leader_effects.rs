//! The effects that only a broker set's leader runs, and the channel that takes them to its worker.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use leveret_base::{QueueId, SetId};

/// A task that a set's leader passes to the node's worker.
#[derive(Debug)]
pub enum SetEffect {
    /// Route and publish the queue's dead letters up to this ID.
    DeadLetters(SetId, QueueId, u64),
    /// The queue's partition in this set has expired or was auto-deleted. Delete the queue from the topology.
    QueueGone(SetId, QueueId),
}

/// The sender of a leader's effects. If the channel is full, the worker later reads the missed effects from the state machine.
#[derive(Clone, Debug)]
pub struct SetEffects {
    tx: mpsc::Sender<SetEffect>,
    missed: Arc<AtomicBool>,
    /// The deleted queues whose effect did not fit. Unlike a dead letter, the state machine does not remember them.
    gone_queues: Arc<Mutex<Vec<(SetId, QueueId)>>>,
    overdue_queues: watch::Sender<BTreeSet<(SetId, QueueId)>>,
}

impl SetEffects {
    /// A bounded channel of effects.
    #[must_use]
    pub fn channel(capacity: usize) -> (Self, mpsc::Receiver<SetEffect>) {
        let (tx, rx) = mpsc::channel(capacity);
        (
            Self {
                tx,
                missed: Arc::default(),
                gone_queues: Arc::default(),
                overdue_queues: watch::Sender::default(),
            },
            rx,
        )
    }

    pub(super) fn send(&self, effect: SetEffect) {
        if let Err(error) = self.tx.try_send(effect) {
            if let SetEffect::QueueGone(set, queue) = error.into_inner() {
                self.gone_queues.lock().push((set, queue));
            }
            self.missed.store(true, Ordering::Release);
        }
    }

    pub(super) fn report_overdue(&self, set: SetId, queue: QueueId) {
        self.overdue_queues
            .send_if_modified(|queues| queues.insert((set, queue)));
    }

    /// Waits for queues whose `x-expires` has passed, and takes them.
    pub async fn take_overdue_queues(&self) -> BTreeSet<(SetId, QueueId)> {
        drop(
            self.overdue_queues
                .subscribe()
                .wait_for(|queues| !queues.is_empty())
                .await,
        );
        self.overdue_queues.send_replace(BTreeSet::new())
    }

    /// Returns the deleted queues that were missed since the last call.
    #[must_use]
    pub fn take_gone_queues(&self) -> Vec<(SetId, QueueId)> {
        std::mem::take(&mut self.gone_queues.lock())
    }

    /// Whether something was missed since the last call.
    #[must_use]
    pub fn take_missed(&self) -> bool {
        self.missed.swap(false, Ordering::AcqRel)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn deleted_queue_is_reported_although_the_channel_is_full() {
        let (effects, _receiver) = SetEffects::channel(1);
        for queue in [1, 2] {
            effects.send(SetEffect::QueueGone(SetId(1), QueueId(queue)));
        }
        assert!(effects.take_missed());
        assert_eq!(effects.take_gone_queues(), [(SetId(1), QueueId(2))]);
    }
}
