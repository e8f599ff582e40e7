//! At-most-once delivery to consumers without acknowledgements (feature level 7).
//!
//! The queue keeps such a consumer's messages until its node reports them as sent. The node announces deliveries before it sends them. If
//! the node is lost, the announced ones may have reached the client and are dropped, and the others return to the queue.

use super::effect::Reply;
use super::lease::Consumer;
use super::machine::SetMachine;
use leveret_base::{ClusterLevel, ConsumerId};

impl SetMachine {
    pub(super) fn announce_send(&mut self, id: ConsumerId, until: u64) -> Reply {
        let Some(consumer) = self.context.consumers.get_mut(&id) else {
            return Reply::NoQueue;
        };
        if self.level >= ClusterLevel::SEVENTH {
            consumer.announced = consumer.announced.max(until);
        }
        Reply::Done
    }
}

impl Consumer {
    /// Keeps the announced deliveries from returning to the queue.
    pub(super) fn give_up_announced(&mut self) {
        let unannounced = (self.next_no - 1).saturating_sub(self.announced);
        let announced = self.in_flight.messages().saturating_sub(unannounced);
        self.purged_unsent = self.purged_unsent.max(announced);
    }
}
