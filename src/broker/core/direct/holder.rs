//! Holds leases for the duration of one request, and returns them even if the request is dropped half-way.

use std::sync::Arc;

use leveret_base::{BrokerError, ConsumerId, SessionId, SetId};
use leveret_control::SetHandle;
use leveret_queue::set::Command;

use crate::SettleOutcome;
use crate::node::Broker;
use crate::node::caller::Caller;
use crate::rules::answers::settle_command;

/// A temporary consumer in one broker set. Dropping it closes its session there, which requeues every message that it still holds,
/// including one that a command in flight is about to lease.
pub(crate) struct LeaseHolder {
    pub id: ConsumerId,
    pub handle: SetHandle,
    /// The number of the last lease that [`Self::settle`] has to end, or 0.
    pub last_lease: u64,
    node: Arc<Broker>,
    session: SessionId,
    closed: bool,
}

impl LeaseHolder {
    pub fn new(caller: &Caller, set: SetId) -> Result<Self, BrokerError> {
        let handle = caller.set(set)?.clone();
        Ok(Self {
            id: caller
                .node
                .cluster
                .registry()
                .register_consumer(&Arc::default()),
            handle,
            last_lease: 0,
            node: Arc::clone(&caller.node),
            session: caller.session,
            closed: false,
        })
    }

    /// Ends all leases up to [`Self::last_lease`] with one outcome.
    pub fn settle(&mut self, outcome: SettleOutcome) {
        let last = std::mem::take(&mut self.last_lease);
        if last > 0 {
            self.handle
                .push(&settle_command(self.id, 1..=last, outcome));
        }
    }

    /// Closes the session, and waits until the broker set has applied the close and every settlement before it.
    pub async fn close(mut self) {
        self.closed = self.handle.request(&self.close_session()).await.is_ok();
    }

    fn close_session(&self) -> Command {
        Command::CloseSession {
            session: self.session,
            channel: None,
        }
    }
}

impl Drop for LeaseHolder {
    fn drop(&mut self) {
        if !self.closed {
            // No client has seen these messages, so this does not count as a failed delivery.
            self.settle(SettleOutcome::Requeue);
            self.handle.push(&self.close_session());
            self.handle.kick();
        }
        self.node.cluster.registry().unregister(self.id);
    }
}
