//! Keeps a connection's entry in the [registry](crate::node::access::clients) up to date, and carries out its commands.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use leveret_base::{BrokerError, ChannelId, ErrorCode};
use leveret_client::ChannelState;
use leveret_topology::Principal;

use crate::connection::Connection;
use crate::connection::consume::consumer::HolderKind;
use crate::node::access::clients::{
    ChannelView, ConnectionCommand, ConnectionDetails, ConnectionInfo, ConsumerView,
};

impl Connection {
    /// Adds the connection to the node's registry.
    ///
    /// # Errors
    /// Returns RabbitMQ's error text for code 530 if the connection is not allowed.
    pub(crate) fn register(
        &mut self,
        user: &Principal,
        vhost: &str,
        info: ConnectionInfo,
    ) -> Result<(), String> {
        let (session, endpoints) = (self.context.caller.session, self.endpoints);
        let shared = (
            Arc::clone(&self.context.publisher.routes.published),
            self.rare.commands.sender(),
        );
        let client = self
            .node
            .register_client((user, vhost, session), endpoints, info, shared)?;
        self.client = Some(client);
        self.context.tally.set_vhost(self.node.meters.vhost(vhost));
        Ok(())
    }

    /// Counts a new channel and checks the channel limits.
    ///
    /// # Errors
    /// Fails with 530 if the user's or the node's limit is exceeded.
    pub(super) fn register_channel(&mut self, channel: ChannelId) -> Result<(), BrokerError> {
        let Some(client) = &self.client else {
            return Ok(());
        };
        client.channels.fetch_add(1, Ordering::Relaxed);
        let meter = self.context.tally.open(channel);
        client.add_meter(meter);
        self.emit_channel("channel.created", channel);
        let refused = |text: String| Err(BrokerError::new(ErrorCode::NotAllowed, text));
        let topology = &self.node.cluster.topology;
        let limit =
            topology.read(|topology| topology.user(self.context.caller.user.name())?.max_channels);
        if let Some(limit) = limit.filter(|limit| *limit >= 0)
            && self
                .node
                .clients
                .channels_of(self.context.caller.user.name())
                > limit
        {
            return refused(format!(
                "number of channels opened for user '{}' has reached the maximum allowed user limit of ({limit})",
                self.context.caller.user
            ));
        }
        let limit = self.node.options.objects.channels;
        if let Some(limit) = limit
            && self.node.stats.channels.get() > i64::from(limit)
        {
            let node = self.node.cluster.node_name();
            return refused(format!(
                "number of channels opened on node '{node}' has reached the maximum allowed limit of ({limit})"
            ));
        }
        Ok(())
    }

    pub(super) fn forget_channel(&mut self, channel: ChannelId) {
        self.context.tally.close(channel, &self.node.stats);
        self.emit_channel("channel.closed", channel);
        if let Some(client) = &self.client {
            client.channels.fetch_sub(1, Ordering::Relaxed);
            client.remove_meter(channel);
        }
    }

    /// Adds the activity since the last call to the shared counters.
    pub(super) fn flush_stats(&mut self) {
        if let Some(client) = &self.client {
            let tally = &self.context.tally;
            let counts = [
                (&client.bytes_in, tally.bytes_in),
                (&client.bytes_out, tally.bytes_out),
                (&client.reads, tally.reads),
                (&client.writes, tally.writes),
            ];
            for (total, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
                total.fetch_add(count, Ordering::Relaxed);
            }
            let blocked = self.frontend.is_blocked();
            client.blocked.store(blocked, Ordering::Relaxed);
            client
                .is_publisher
                .store(self.context.publisher.active, Ordering::Relaxed);
            let publishers = self
                .frontend
                .publisher_count()
                .unwrap_or(self.context.publisher.active.into());
            client
                .publishers
                .store(publishers as u64, Ordering::Relaxed);
        }
        let frontend = &mut self.frontend;
        self.context.tally.flush(&self.node.stats, |channel| {
            frontend.outstanding_counts(channel)
        });
    }

    pub(super) fn handle_command(&mut self, command: ConnectionCommand) {
        match command {
            ConnectionCommand::Close(text) => self.frontend.shut_down(&text),
            ConnectionCommand::Hold => self.update_blocked(),
            // The requester may have timed out.
            ConnectionCommand::Describe(sender) => drop(sender.send(self.details())),
        }
    }

    /// Blocks or unblocks publishing according to the alarms and any operator's hold.
    pub(super) fn update_blocked(&mut self) {
        let held = self.client.as_ref().and_then(|client| client.held());
        let alarm = *self.node.alarm.borrow();
        self.frontend
            .set_blocked(self.gate.update_blocked(held.as_deref(), alarm));
    }

    fn details(&self) -> ConnectionDetails {
        let states = self.frontend.channel_states();
        let view = |state: ChannelState| ChannelView {
            consumers: self.consumers_of(&state),
            state,
        };
        ConnectionDetails {
            channels: states.into_iter().map(view).collect(),
            protocol: self.frontend.describe(),
        }
    }

    fn consumers_of(&self, channel: &ChannelState) -> Vec<ConsumerView> {
        let number = ChannelId(channel.number);
        let mut views = Vec::new();
        for (id, tag) in &channel.consumers {
            let Some(entry) = self.consumers.all.get(id) else {
                continue;
            };
            if entry.kind != HolderKind::Open || entry.channel != number {
                continue;
            }
            views.push(ConsumerView {
                is_active_member: self.frontend.is_active_member(*id),
                id: *id,
                tag: tag.clone(),
                queue: entry.queue,
                no_ack: entry.no_ack,
                exclusive: entry.config.is_some_and(|config| config.exclusive),
                prefetch: entry.prefetch,
                arguments: entry.arguments.clone(),
                visibility: entry.config.and_then(|config| config.visibility),
            });
        }
        views
    }
}
