//! The user, vhost and session on whose behalf an operation runs.

use std::sync::Arc;

use leveret_base::{BrokerError, SessionId, SetId};
use leveret_control::SetHandle;
use leveret_topology::Principal;

use crate::node::Broker;
use crate::node::events::BrokerEvent;

/// The user, vhost and session on whose behalf a request runs.
#[derive(Clone)]
pub(crate) struct Caller {
    pub node: Arc<Broker>,
    pub session: SessionId,
    pub user: Principal,
    pub vhost: Arc<str>,
    /// Whether the queues that it declares have names that the broker has generated.
    pub may_use_reserved_names: bool,
}

impl Caller {
    /// Creates a caller with a session of its own.
    pub(crate) fn new(node: &Arc<Broker>, user: Principal, vhost: &str) -> Self {
        Self {
            node: Arc::clone(node),
            session: node.cluster.registry().new_session_id(),
            user,
            vhost: Arc::from(vhost),
            may_use_reserved_names: false,
        }
    }

    /// Returns what an event has where RabbitMQ names the Erlang process of a channel, or with 0 of the connection.
    pub(crate) fn process_id(&self, channel: u16) -> String {
        format!("<{}.{}.{channel}>", self.node.options.name, self.session.0)
    }

    /// Emits an event of this user in this vhost.
    pub(crate) fn emit(&self, event: impl FnOnce() -> BrokerEvent) {
        self.node
            .emit(|| event().text("vhost", &self.vhost).by(&self.user));
    }

    pub(crate) fn set(&self, set: SetId) -> Result<&SetHandle, BrokerError> {
        self.node.cluster.set(set).ok_or_else(BrokerError::shutdown)
    }
}
