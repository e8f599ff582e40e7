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

use crate::node::caller::Caller;

/// An audit event for an operation that is about to run.
pub(crate) struct ClientAuditEvent {
    user: Principal,
    peer: SocketAddr,
    action: String,
}

impl ClientAuditEvent {
    /// Prepares the event for applying `verb` to a resource. Returns `None` unless the resource is durable and not auto-delete.
    pub fn new(
        caller: &Caller,
        peer: SocketAddr,
        verb: &str,
        resource: Resource<'_>,
    ) -> Option<Self> {
        let (kind, name, permanent) = caller.node.topology().read(|topology| match resource {
            Resource::Queue(name) => {
                let queue = topology.queue(&caller.vhost, name);
                (
                    "queue",
                    name,
                    queue.is_some_and(|queue| queue.durable && !queue.auto_delete),
                )
            }
            Resource::Exchange(name) => {
                let exchange = topology.exchange(&caller.vhost, name);
                (
                    "exchange",
                    name,
                    exchange.is_some_and(|exchange| exchange.durable && !exchange.auto_delete),
                )
            }
        });
        permanent.then(|| Self {
            user: caller.user.clone(),
            peer,
            action: format!(
                "{verb} {kind} {} in vhost {}",
                Name(name),
                Name(&caller.vhost)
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
