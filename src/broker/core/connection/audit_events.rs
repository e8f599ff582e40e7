//! Writes deletions and purges by AMQP clients to the audit log ([`leveret_runtime::audit`]).
//!
//! The event is prepared before the operation runs, because the resource may no longer exist afterwards. Only durable resources that are
//! not auto-delete are audited. Applications create and delete exclusive, auto-delete and transient queues by the thousand, and redeclare
//! existing ones at every start, so neither is logged.

use std::net::SocketAddr;

use leveret_base::BrokerError;
use leveret_client::ChannelAnswer;
use leveret_runtime::audit;
use leveret_runtime::audit::Name;
use leveret_topology::{Principal, Resource};

use crate::connection::Connection;

/// An audit event for an operation that is about to run.
pub(crate) struct ClientAuditEvent {
    user: Principal,
    peer: SocketAddr,
    action: String,
}

impl Connection {
    /// Prepares the audit event for applying `verb` to a resource. Returns `None` unless the resource is durable and not auto-delete.
    pub(super) fn audit_event(
        &self,
        verb: &str,
        resource: Resource<'_>,
    ) -> Option<ClientAuditEvent> {
        let topology = &self.node.cluster.topology;
        let (kind, name, permanent) = topology.read(|topology| match resource {
            Resource::Queue(name) => {
                let queue = topology.queue(&self.context.caller.vhost, name);
                let permanent = queue.is_some_and(|queue| queue.durable && !queue.auto_delete);
                ("queue", name, permanent)
            }
            Resource::Exchange(name) => {
                let exchange = topology.exchange(&self.context.caller.vhost, name);
                let permanent =
                    exchange.is_some_and(|exchange| exchange.durable && !exchange.auto_delete);
                ("exchange", name, permanent)
            }
        });
        permanent.then(|| ClientAuditEvent {
            user: self.context.caller.user.clone(),
            peer: self.endpoints.peer,
            action: format!(
                "{verb} {kind} {} in vhost {}",
                Name(name),
                Name(&self.context.caller.vhost)
            ),
        })
    }
}

/// Runs the operation, and logs the audit event with its outcome.
pub(super) async fn run_audited(
    event: Option<ClientAuditEvent>,
    operation: impl Future<Output = Result<ChannelAnswer, BrokerError>>,
) -> Result<ChannelAnswer, BrokerError> {
    let result = operation.await;
    if let Some(ClientAuditEvent { user, peer, action }) = event {
        let failure = result.as_ref().err().map(|error| &*error.text);
        audit::record(&user.to_string(), &peer, &action, failure);
    }
    result
}
