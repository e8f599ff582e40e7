//! Opens a vhost for a connection, and checks its user's access again on request.

use std::sync::Arc;

use leveret_base::{BrokerError, ErrorCode};
use leveret_topology::{Permission, Principal, Resource};

use super::clients::ConnectionInfo;
use super::connection::Connection;
use super::consumer::HolderKind;
use super::context::Endpoints;

impl Connection {
    /// Checks the node's connection limit first, and then vhost access and the vhost and user limits.
    pub(super) fn open(
        &mut self,
        user: Principal,
        vhost: &str,
        info: ConnectionInfo,
    ) -> Result<(), BrokerError> {
        let refused = |text: String| BrokerError::new(ErrorCode::NotAllowed, text);
        let limit = self.node.access.load().connections_max;
        if let Some(limit) = limit.filter(|limit| self.node.clients.accepted() > *limit) {
            return Err(refused(format!(
                "connection refused: node connection limit ({limit}) is reached"
            )));
        }
        let name = info.name.clone();
        self.register(&user, vhost, info).map_err(refused)?;
        let Endpoints { peer, local } = self.endpoints;
        if !name.is_empty() {
            tracing::info!("connection {peer} -> {local} has a client-provided name: {name}");
        }
        tracing::info!(
            "connection {peer} -> {local}: user '{user}' authenticated and granted access to vhost '{vhost}'"
        );
        self.context.name = name;
        self.context.caller.user = user;
        self.context.caller.vhost = Arc::from(vhost);
        self.emit_connection("connection.created");
        Ok(())
    }

    /// Fails if the user has lost access to the vhost, and cancels the consumers of queues that the user may no longer read.
    pub(super) fn reauthorize(&mut self) -> Result<(), BrokerError> {
        let topology = Arc::clone(&self.node.cluster.topology);
        let revoked = topology.read(|topology| {
            if !topology.vhost_access(&self.context.caller.user, &self.context.caller.vhost) {
                return None;
            }
            let open = self
                .consumers
                .all
                .iter()
                .filter(|(_, c)| c.kind == HolderKind::Open);
            let revoked = open.filter(|(_, consumer)| {
                topology.queue_by_id(consumer.queue).is_some_and(|record| {
                    let queue = Resource::Queue(&record.name);
                    let read = Permission::Read;
                    let permitted = topology.check_permission(
                        &self.context.caller.user,
                        &self.context.caller.vhost,
                        queue,
                        read,
                    );
                    permitted.is_err()
                })
            });
            Some(revoked.map(|(id, _)| *id).collect::<Vec<_>>())
        });
        let Some(revoked) = revoked else {
            let (vhost, user) = (&self.context.caller.vhost, &self.context.caller.user);
            let text = format!("access to vhost '{vhost}' refused for user '{user}'");
            return Err(BrokerError::new(ErrorCode::NotAllowed, text));
        };
        for consumer in revoked {
            self.stop_consumer(consumer);
        }
        Ok(())
    }
}
