//! A connection's entry in the node's [registry](crate::node::access::clients): its limits, its statistics and its events.

mod events;
mod limits;

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_base::{BrokerError, ChannelId};
use leveret_topology::Principal;

use crate::node::Broker;
use crate::node::access::clients::{Client, ConnectionCommand, ConnectionInfo, Endpoints};
use crate::node::inbox::InboxSender;
use crate::observe::protocol_counters::ProtocolLabel;
use crate::work::ClientIo;
use events::{emit_channel, emit_connection};
use limits::refused;

const PLUGIN_DISABLED: &str = "the plugin was disabled";

impl Broker {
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

/// A connection's registration with its node, for limits, statistics and events.
pub(super) struct Registration {
    endpoints: Endpoints,
    /// Set while the connection is open.
    client: Option<Arc<Client>>,
}

impl Registration {
    pub fn new(endpoints: Endpoints) -> Self {
        Self {
            endpoints,
            client: None,
        }
    }

    pub fn endpoints(&self) -> Endpoints {
        self.endpoints
    }

    pub fn client(&self) -> Option<&Client> {
        self.client.as_deref()
    }

    /// Adds the connection to the registry, and makes it act as this user in this vhost.
    ///
    /// # Errors
    /// 530 at the node's connection limit, without access to the vhost, or at the vhost's or user's limit. They are checked in this order.
    pub fn open(
        &mut self,
        io: &mut ClientIo,
        (user, vhost): (Principal, &str),
        info: ConnectionInfo,
        commands: InboxSender<ConnectionCommand>,
    ) -> Result<(), BrokerError> {
        let (node, context) = (&io.node, &mut io.context);
        let limit = node.access.load().connections_max;
        limits::check_node_connections(limit, node.clients.accepted())?;
        let is_disabled = |name: &&str| info.protocol.starts_with(name);
        if node
            .clients
            .disabled_protocols
            .lock()
            .iter()
            .any(is_disabled)
        {
            return Err(refused(PLUGIN_DISABLED.to_owned()));
        }
        let name = info.name.clone();
        context.tally.protocol = ProtocolLabel::of(info.protocol);
        let shared = (Arc::clone(&context.routes.published), commands);
        let client = node.register_client(
            (&user, vhost, context.caller.session),
            self.endpoints,
            info,
            shared,
        );
        let client = self.client.insert(client.map_err(refused)?);
        context.tally.set_vhost(node.meters.vhost(vhost));
        let Endpoints { peer, local } = self.endpoints;
        if !name.is_empty() {
            tracing::info!("connection {peer} -> {local} has a client-provided name: {name}");
        }
        tracing::info!(
            "connection {peer} -> {local}: user '{user}' authenticated and granted access to vhost '{vhost}'"
        );
        context.name = name;
        context.caller.user = user;
        context.caller.vhost = Arc::from(vhost);
        emit_connection(context, client, "connection.created");
        Ok(())
    }

    /// Counts a new channel and checks the channel limits.
    ///
    /// # Errors
    /// Fails with 530 if the user's or the node's limit is exceeded.
    pub fn open_channel(&self, io: &mut ClientIo, channel: ChannelId) -> Result<(), BrokerError> {
        let node = &io.node;
        node.stats.channels_opened.inc();
        node.stats.channels.inc();
        let Some(client) = &self.client else {
            return Ok(());
        };
        client.channels.fetch_add(1, Ordering::Relaxed);
        client.add_meter(io.context.tally.open(channel));
        emit_channel(&io.context, client, "channel.created", channel);
        let user = &io.context.caller.user;
        let limit = node
            .topology()
            .read(|topology| topology.user_table().user(user.name())?.max_channels);
        limits::check_user_channels(user, limit, || node.clients.channels_of(user.name()))?;
        limits::check_node_channels(
            node.cluster.node_name(),
            node.options.objects.channels,
            node.stats.channels.get(),
        )
    }

    pub fn close_channel(&self, io: &mut ClientIo, channel: ChannelId) {
        io.node.stats.channels.dec();
        io.node.stats.channels_closed.inc();
        io.context.tally.close(channel, &io.node.stats);
        if let Some(client) = &self.client {
            emit_channel(&io.context, client, "channel.closed", channel);
            client.channels.fetch_sub(1, Ordering::Relaxed);
            client.remove_meter(channel);
        }
    }

    /// Adds the activity since the last call to the shared counters.
    pub fn flush_stats(&self, io: &mut ClientIo) {
        if let Some(client) = &self.client {
            let (tally, has_published) = (&io.context.tally, io.context.has_published);
            let counts = [
                (&client.bytes_in, tally.bytes_in),
                (&client.bytes_out, tally.bytes_out),
                (&client.reads, tally.reads),
                (&client.writes, tally.writes),
            ];
            for (total, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
                total.fetch_add(count, Ordering::Relaxed);
            }
            client
                .blocked
                .store(io.frontend.is_blocked(), Ordering::Relaxed);
            client.is_publisher.store(has_published, Ordering::Relaxed);
            let publishers = io
                .frontend
                .publisher_count()
                .unwrap_or(has_published.into());
            client
                .publishers
                .store(publishers as u64, Ordering::Relaxed);
        }
        io.context.tally.flush(&io.node.stats, |channel| {
            io.frontend.outstanding_counts(channel)
        });
    }

    /// Removes the connection from the registry and the statistics.
    pub fn close(&mut self, io: &mut ClientIo) {
        if let Some(client) = &self.client {
            // Count the channels that were still open, regardless of which side closed the connection.
            let channels = client.channels.swap(0, Ordering::Relaxed);
            io.node.stats.channels.sub(i64::from(channels));
            io.node.stats.channels_closed.inc_by(u64::from(channels));
            for meter in client.meters() {
                emit_channel(
                    &io.context,
                    client,
                    "channel.closed",
                    ChannelId(meter.number),
                );
            }
            emit_connection(&io.context, client, "connection.closed");
        }
        io.context.flush_trace();
        self.flush_stats(io);
        io.context.tally.end(&io.node.stats);
        if let Some(client) = self.client.take() {
            io.node.clients.remove(&client);
        }
    }
}
