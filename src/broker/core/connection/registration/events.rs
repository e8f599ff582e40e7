//! Events about connections and channels.

use leveret_base::ChannelId;

use crate::node::access::clients::Client;
use crate::node::events::{BrokerEvent, host};
use crate::publish::context::ClientContext;

/// Emits `connection.created` or `connection.closed`.
pub(super) fn emit_connection(context: &ClientContext, client: &Client, key: &'static str) {
    let caller = &context.caller;
    caller.emit(|| {
        let mut event = BrokerEvent::new(key);
        if !context.name.is_empty() {
            event = event.text("user_provided_name", &context.name);
        }
        let protocol = if client.protocol == "AMQP 0-9-1" {
            "{0,9,1}"
        } else {
            client.protocol
        };
        event
            .text("name", &client.name())
            .text("pid", &caller.process_id(0))
            .text("node", &caller.node.options.name)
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
pub(super) fn emit_channel(
    context: &ClientContext,
    client: &Client,
    key: &'static str,
    ChannelId(number): ChannelId,
) {
    let caller = &context.caller;
    caller.emit(|| {
        BrokerEvent::new(key)
            .text("name", &format!("{} ({number})", client.name()))
            .text("pid", &caller.process_id(number))
            .text("connection", &caller.process_id(0))
            .number("number", number)
            .text("user", &client.user)
    });
}
