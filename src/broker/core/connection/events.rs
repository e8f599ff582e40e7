//! Events about logins, connections, channels and consumers. Where RabbitMQ names an Erlang process, they have `<NODE.SESSION.CHANNEL>`.

use leveret_base::{ChannelId, ConsumerId};

use crate::connection::Connection;
use crate::node::access::clients::Client;
use crate::node::events::{BrokerEvent, host};

impl Connection {
    fn process_id(&self, channel: u16) -> String {
        format!(
            "<{}.{}.{channel}>",
            self.node.options.name, self.context.caller.session.0
        )
    }

    fn emit_for_client(&self, event: impl FnOnce(&Client) -> BrokerEvent) {
        if let Some(client) = &self.client {
            self.node.emit(|| {
                event(client)
                    .text("vhost", &client.vhost)
                    .by(&self.context.caller.user)
            });
        }
    }

    /// Emits `connection.created` or `connection.closed`.
    pub(super) fn emit_connection(&self, key: &'static str) {
        self.emit_for_client(|client| {
            let mut event = BrokerEvent::new(key);
            if !self.context.name.is_empty() {
                event = event.text("user_provided_name", &self.context.name);
            }
            let protocol = if client.protocol == "AMQP 0-9-1" {
                "{0,9,1}"
            } else {
                client.protocol
            };
            event
                .text("name", &client.name())
                .text("pid", &self.process_id(0))
                .text("node", &self.node.options.name)
                .text("type", "network")
                .text("protocol", protocol)
                .text("user", &client.user)
                .text("auth_mechanism", &client.mechanism)
                .text("host", &host(client.local))
                .number("port", client.local.port())
                .text("peer_host", &host(client.peer))
                .number("peer_port", client.peer.port())
                .flag("ssl", client.tls.is_some())
                .number("channel_max", client.channel_max)
                .number("frame_max", client.frame_max)
                .number("timeout", client.heartbeat_s)
                .number("connected_at", client.connected_at.0)
                .terms("client_properties", &client.properties())
        });
    }

    /// Emits `channel.created` or `channel.closed`.
    pub(super) fn emit_channel(&self, key: &'static str, ChannelId(number): ChannelId) {
        self.emit_for_client(|client| {
            BrokerEvent::new(key)
                .text("name", &format!("{} ({number})", client.name()))
                .text("pid", &self.process_id(number))
                .text("connection", &self.process_id(0))
                .number("number", number)
                .text("user", &client.user)
        });
    }

    /// Emits `consumer.created`, and keeps what `consumer.deleted` needs.
    pub(super) fn emit_consumer_created(&mut self, consumer: ConsumerId, tag: &str) {
        let Some(entry) = self
            .consumers
            .all
            .get(&consumer)
            .filter(|_| self.node.has_event_exchange())
        else {
            return;
        };
        let queue = self
            .node
            .topology()
            .read(|topology| Some(topology.queue_by_id(entry.queue)?.name.clone()));
        let event = |key| {
            let event = BrokerEvent::new(key)
                .text("consumer_tag", tag)
                .text("queue", queue.as_deref().unwrap_or_default());
            event.text("channel", &self.process_id(entry.channel.0))
        };
        self.emit_for_client(|_| {
            event("consumer.created")
                .flag(
                    "exclusive",
                    entry.config.is_some_and(|config| config.exclusive),
                )
                .flag("ack_required", !entry.no_ack)
                .number("prefetch_count", entry.prefetch)
                .terms("arguments", &entry.arguments)
        });
        let deleted = event("consumer.deleted");
        self.consumers.deletion_events.insert(consumer, deleted);
    }

    pub(super) fn emit_consumer_deleted(&mut self, consumer: ConsumerId) {
        if let Some(event) = self.consumers.deletion_events.remove(&consumer) {
            self.emit_for_client(|_| event);
        }
    }
}
