//! What clients delete or purge, for the log ([`leveret_runtime::audit`]).
//!
//! Shape: a request that takes something away is looked at before it is done, since afterwards nothing says what it was.
//! Limits: only what is there for good counts. Programs make and delete exclusive, auto-delete and transient queues by the
//! thousand, and declare what is there already at each start: neither is told.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_amqp::ProtocolError;
use leveret_runtime::audit::{self, Name};
use leveret_session::ChannelAnswer;
use leveret_topology::{Resource, user_shown};

use super::connection::Connection;

/// Something that is about to be done.
pub(super) struct Deed {
    user: Arc<str>,
    peer: SocketAddr,
    what: String,
}

impl Connection {
    /// What this client is about to do (`verb`) to something that is there for good.
    pub(super) fn deed(&self, verb: &str, to: Resource<'_>) -> Option<Deed> {
        let topology = &self.node.cluster.topology;
        let (kind, name, stays) = topology.read(|topology| match to {
            Resource::Queue(name) => {
                let queue = topology.queue(&self.vhost, name);
                let stays = queue.is_some_and(|queue| queue.durable && !queue.auto_delete);
                ("queue", name, stays)
            }
            Resource::Exchange(name) => {
                let exchange = topology.exchange(&self.vhost, name);
                let stays =
                    exchange.is_some_and(|exchange| exchange.durable && !exchange.auto_delete);
                ("exchange", name, stays)
            }
        });
        stays.then(|| Deed {
            user: Arc::clone(&self.user),
            peer: self.peer,
            what: format!(
                "{verb} {kind} {} in vhost {}",
                Name(name),
                Name(&self.vhost)
            ),
        })
    }
}

/// Does it, and tells how it went.
pub(super) async fn told(
    deed: Option<Deed>,
    doing: impl Future<Output = Result<ChannelAnswer, ProtocolError>>,
) -> Result<ChannelAnswer, ProtocolError> {
    let done = doing.await;
    if let Some(Deed { user, peer, what }) = deed {
        let refused = done.as_ref().err().map(|error| &*error.text);
        audit::tell(user_shown(&user), &peer, &what, refused);
    }
    done
}
