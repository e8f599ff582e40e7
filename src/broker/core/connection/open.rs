//! Opens a vhost for a connection.

use std::sync::Arc;

use leveret_base::{BrokerError, ErrorCode};
use leveret_topology::Principal;

use crate::connection::Connection;
use crate::node::access::clients::{ConnectionInfo, Endpoints};

const PLUGIN_DISABLED: &str = "the plugin was disabled";

impl crate::Broker {
    /// Allows or forbids the protocols whose names begin with `name`. Forbidding them closes their connections.
    pub fn allow_protocol(&self, name: &'static str, is_allowed: bool) {
        let mut disabled = self.clients.disabled_protocols.lock();
        disabled.retain(|other| *other != name);
        if !is_allowed {
            disabled.push(name);
            self.clients
                .all()
                .iter()
                .filter(|client| client.protocol.starts_with(name))
                .for_each(|client| client.close(PLUGIN_DISABLED));
        }
    }
}

impl Connection {
    /// Checks the node's connection limit first, and then vhost access and the vhost and user limits.
    pub(crate) fn open(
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
        if self
            .node
            .clients
            .disabled_protocols
            .lock()
            .iter()
            .any(|name| info.protocol.starts_with(name))
        {
            return Err(refused(PLUGIN_DISABLED.to_owned()));
        }
        let name = info.name.clone();
        let product = info.properties.inner().get("product");
        self.context.publisher.is_link =
            product.and_then(leveret_amqp::value::as_text) == Some(crate::LINK_PRODUCT);
        self.context.tally.protocol =
            crate::observe::protocol_counters::ProtocolLabel::of(info.protocol);
        self.register(&user, vhost, info).map_err(refused)?;
        let Endpoints { peer, local } = self.endpoints;
        if !name.is_empty() {
            tracing::info!("connection {peer} -> {local} has a client-provided name: {name}");
        }
        tracing::info!(
            "connection {peer} -> {local}: user '{user}' authenticated and granted access to vhost '{vhost}'"
        );
        self.context.name = name;
        self.context.publisher.routes.checks_queues = self.frontend.publishes_to_queues();
        self.set_user(user);
        self.context.caller.vhost = Arc::from(vhost);
        self.emit_connection("connection.created");
        Ok(())
    }
}
