//! Configuration keys for the listeners of the protocol plugins, over TCP and WebSocket.

use std::time::Duration;

use super::super::protocols::{MQTT, STOMP, STREAM, WEB_AMQP, WEB_MQTT, WEB_STOMP};
use super::super::value::{self, Expected, ip};
use super::http::set_address;
use super::network::{CHOSEN_AUTOMATICALLY, set_backlog};
use super::{ConfigKey, Remark, ignored, port, set, store, switch};
use crate::config::draft::ConfigDraft;

const HTTP_TUNING: &str = "it tunes RabbitMQ's HTTP server, which Leveret does not use";

fn disable(d: &mut ConfigDraft, (plugin, at): (usize, usize), v: &str) -> Result<Remark, Expected> {
    value::one_of(v, &["none"])?;
    d.protocols.plugins[plugin].disabled[at] = true;
    Ok(None)
}

fn add_listener(
    d: &mut ConfigDraft,
    (plugin, at): (usize, usize),
    name: &str,
    v: &str,
) -> Result<Remark, Expected> {
    value::address(v, d.node_ip)?;
    d.protocols.plugins[plugin].named[at].insert(name.to_owned(), v.to_owned());
    Ok(None)
}

fn set_web_listener(
    d: &mut ConfigDraft,
    (plugin, at): (usize, usize),
    v: &str,
) -> Result<Remark, Expected> {
    match v {
        "none" => disable(d, (plugin, at), v),
        _ => set_address(&mut d.protocols.plugins[plugin].web[at], v),
    }
}

/// Defines the keys that all four plugins have, after the given ones.
macro_rules! plugin_keys {
    ($prefix:literal, $at:expr, [$($row:expr,)*]) => {
        &[
            $($row,)*
            switch(
                concat!($prefix, ".proxy_protocol"),
                "false",
                "require a PROXY protocol header (version 1 or 2) on every connection",
                |d| &mut d.config.protocols.plugins[$at].proxy_protocol,
            ),
            set(
                concat!($prefix, ".max_connections"),
                "count, or infinity",
                "infinity",
                "maximum number of this plugin's connections to the node; further sockets are closed",
                |d, _, v| store(&mut d.config.protocols.plugins[$at].max_connections, value::limit(v)),
            ),
            ignored(concat!($prefix, ".num_acceptors.*"), CHOSEN_AUTOMATICALLY).named(&["tcp ssl"]),
        ]
    };
}

macro_rules! tcp_keys {
    ($prefix:literal, $at:expr, $port:literal, $tls_port:literal) => {
        plugin_keys!($prefix, $at, [
            set(concat!($prefix, ".listeners.tcp"), "none", "", "disables the listeners without TLS", |d, _, v| disable(d, ($at, 0), v)),
            set(
                concat!($prefix, ".listeners.tcp.$n"),
                "port, or ip:port",
                $port,
                "address of a listener; without a list of enabled plugins, this key also enables the plugin",
                |d, name, v| add_listener(d, ($at, 0), name, v),
            ),
            set(concat!($prefix, ".listeners.ssl"), "none", "none", "disables the listeners with TLS", |d, _, v| disable(d, ($at, 1), v)),
            set(
                concat!($prefix, ".listeners.ssl.$n"),
                "port, or ip:port",
                "",
                concat!("address of a listener with TLS (usually ", $tls_port, "); it uses `ssl_options`"),
                |d, name, v| add_listener(d, ($at, 1), name, v),
            ),
            set(
                concat!($prefix, ".tcp_listen_options.backlog"),
                "count",
                "1024",
                "maximum number of connections waiting to be accepted",
                |d, _, v| set_backlog(&mut d.config.protocols.plugins[$at].socket, v),
            ),
            switch(
                concat!($prefix, ".tcp_listen_options.nodelay"),
                "true",
                "disable Nagle's algorithm (`TCP_NODELAY`)",
                |d| &mut d.config.protocols.plugins[$at].socket.nodelay,
            ),
            switch(
                concat!($prefix, ".tcp_listen_options.keepalive"),
                "false",
                "enable TCP keepalives",
                |d| &mut d.config.protocols.plugins[$at].socket.keepalive,
            ),
            set(
                concat!($prefix, ".tcp_listen_options.sndbuf"),
                "bytes",
                "",
                "size of the socket's send buffer",
                |d, _, v| store(&mut d.config.protocols.plugins[$at].socket.send_buffer, value::number_u32(v, 1024).map(Some)),
            ),
            set(
                concat!($prefix, ".tcp_listen_options.recbuf"),
                "bytes",
                "",
                "size of the socket's receive buffer",
                |d, _, v| store(&mut d.config.protocols.plugins[$at].socket.receive_buffer, value::number_u32(v, 1024).map(Some)),
            ),
            ignored(concat!($prefix, ".tcp_listen_options"), "this socket option is not configurable"),
            ignored(concat!($prefix, ".tcp_listen_options.*"), CHOSEN_AUTOMATICALLY).named(&[super::network::SOCKET_REST]),
        ])
    };
}

fn set_websocket(
    d: &mut ConfigDraft,
    plugin: usize,
    change: impl FnOnce(&mut leveret_transport::WebSocketOptions) -> Result<Remark, Expected>,
) -> Result<Remark, Expected> {
    d.config.protocols.plugins[plugin]
        .websocket
        .as_mut()
        .map_or(Ok(None), change)
}

fn websocket_path(v: &str) -> Result<String, Expected> {
    let is_valid = v.starts_with('/')
        && v.bytes()
            .all(|byte| byte.is_ascii_graphic() && byte != b'?');
    is_valid
        .then(|| v.to_owned())
        .ok_or_else(|| "a path that begins with `/`".to_owned())
}

fn header_value(v: &str) -> Result<Option<String>, Expected> {
    http::HeaderValue::from_bytes(v.as_bytes())
        .map(|_| Some(v.to_owned()))
        .map_err(|_| "a valid HTTP header value".to_owned())
}

/// Parses a timeout in milliseconds, or `infinity`.
pub(super) fn timeout(v: &str) -> Result<Duration, Expected> {
    match v {
        "infinity" => Ok(Duration::from_millis(u32::MAX.into())),
        _ => value::millis(v, 1),
    }
}

macro_rules! web_keys {
    ($prefix:literal, $at:expr, $port:literal, $tls_port:literal) => {
        plugin_keys!($prefix, $at, [
            port(
                concat!($prefix, ".tcp.port"),
                $port,
                "port of the listener; without a list of enabled plugins, a port or address also enables the plugin",
                |d| &mut d.protocols.plugins[$at].web[0].0,
            ),
            set(
                concat!($prefix, ".tcp.ip"),
                "ip",
                "::",
                "IP address of that listener",
                |d, _, v| store(&mut d.protocols.plugins[$at].web[0].1, ip(v).map(Some)),
            ),
            set(
                concat!($prefix, ".tcp.listener"),
                "ip:port, or none",
                "",
                "address and port of that listener; `none` disables it",
                |d, _, v| set_web_listener(d, ($at, 0), v),
            ),
            port(
                concat!($prefix, ".ssl.port"),
                $tls_port,
                "port of the listener with TLS, which any `ssl` key enables",
                |d| &mut d.protocols.plugins[$at].web[1].0,
            ),
            set(
                concat!($prefix, ".ssl.ip"),
                "ip",
                "::",
                "IP address of the listener with TLS",
                |d, _, v| store(&mut d.protocols.plugins[$at].web[1].1, ip(v).map(Some)),
            ),
            set(
                concat!($prefix, ".ssl.listener"),
                "ip:port, or none",
                "",
                "address and port of the listener with TLS; `none` disables it",
                |d, _, v| set_web_listener(d, ($at, 1), v),
            ),
            set(
                concat!($prefix, ".tcp.backlog"),
                "count",
                "1024",
                "maximum number of connections waiting to be accepted, on both listeners",
                |d, _, v| set_backlog(&mut d.config.protocols.plugins[$at].socket, v),
            ),
            set(concat!($prefix, ".ssl.backlog"), "count", "1024", "the same as `tcp.backlog`", |d, _, v| {
                set_backlog(&mut d.config.protocols.plugins[$at].socket, v)
            }),
            set(
                concat!($prefix, ".ws_path"),
                "path",
                "/ws",
                "path of the WebSocket endpoint",
                |d, _, v| set_websocket(d, $at, |options| store(&mut options.path, websocket_path(v))),
            ),
            set(
                concat!($prefix, ".ws_opts.idle_timeout"),
                "ms, or infinity",
                "60000",
                "longest silence of a client that has negotiated no heartbeats or keep-alive",
                |d, _, v| set_websocket(d, $at, |options| store(&mut options.idle_timeout, timeout(v))),
            ),
            set(
                concat!($prefix, ".allow_origins.$n"),
                "origin",
                "",
                "origins from which a browser may connect; by default, all",
                |d, name, v| {
                    d.protocols.plugins[$at].origins.insert(name.to_owned(), v.to_owned());
                    Ok(None)
                },
            ),
            set(
                concat!($prefix, ".hsts.policy"),
                "text",
                "",
                "value of the `Strict-Transport-Security` header",
                |d, _, v| set_websocket(d, $at, |options| store(&mut options.hsts, header_value(v))),
            ),
            ignored(concat!($prefix, ".ws_opts.compress"), "WebSocket messages are not compressed"),
            ignored(concat!($prefix, ".ws_opts.max_frame_size"), "the protocol's own size limit applies"),
            ignored(concat!($prefix, ".use_file_handle_cache"), HTTP_TUNING),
            ignored(concat!($prefix, ".cowboy_opts.*"), HTTP_TUNING).named(&[
                "idle_timeout timeout max_keepalive max_headers max_empty_lines",
                "max_header_name_length max_header_value_length max_request_line_length",
            ]),
        ])
    };
}

pub(super) static MQTT_KEYS: &[ConfigKey] = tcp_keys!("mqtt", MQTT, "1883", "8883");
pub(super) static STOMP_KEYS: &[ConfigKey] = tcp_keys!("stomp", STOMP, "61613", "61614");
pub(super) static WEB_MQTT_KEYS: &[ConfigKey] = web_keys!("web_mqtt", WEB_MQTT, "15675", "15676");
pub(super) static WEB_STOMP_KEYS: &[ConfigKey] =
    web_keys!("web_stomp", WEB_STOMP, "15674", "15673");
pub(super) static WEB_AMQP_KEYS: &[ConfigKey] = web_keys!("web_amqp", WEB_AMQP, "15678", "15677");
pub(super) static STREAM_KEYS: &[ConfigKey] = tcp_keys!("stream", STREAM, "5552", "5551");
