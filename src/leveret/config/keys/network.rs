//! Configuration keys for AMQP listeners and sockets, and the TLS keys of all listeners.

use super::super::value::{self, Expected};
use super::certificates::revocation_keys;
use super::{ConfigKey, HTTP_SERVER, Remark, TLS_REST, assign, ignored, set, switch};
use leveret_base::Millis;
use leveret_net::socket::SocketOptions;
use leveret_net::tls::{TlsVersion, is_cipher};

pub(super) const CHOSEN_AUTOMATICALLY: &str = "Leveret chooses this value itself";
const NO_RENEGOTIATION: &str = "rustls neither renegotiates nor falls back";
const NO_SUCH_OPTION: &str = "rustls has no such option";
/// RabbitMQ's socket options that have no row of their own.
pub(super) const SOCKET_REST: &str = "buffer delay_send dontroute exit_on_close fd high_msgq_watermark high_watermark linger.on \
                                      linger.timeout low_msgq_watermark low_watermark port priority send_timeout send_timeout_close tos";

pub(super) fn set_backlog(socket: &mut SocketOptions, v: &str) -> Result<Remark, Expected> {
    socket.backlog = value::number_u16(v)?.clamp(1, i16::MAX.unsigned_abs());
    Ok(None)
}

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "listeners.tcp",
        "none",
        "",
        "disables the AMQP listeners without TLS",
        |d, _, v| {
            value::one_of(v, &["none"])?;
            d.no_listeners = true;
            Ok(None)
        },
    ),
    set(
        "listeners.tcp.$n",
        "port, or ip:port",
        "5672",
        "address of an AMQP listener; a port alone listens on all interfaces",
        |d, name, v| {
            value::address(v, d.node_ip)?;
            d.listeners.insert(name.to_owned(), v.to_owned());
            Ok(None)
        },
    ),
    set(
        "listeners.ssl",
        "none",
        "none",
        "disables the AMQP listeners with TLS",
        |d, _, v| {
            value::one_of(v, &["none"])?;
            d.tls_listeners.clear();
            Ok(None)
        },
    ),
    set(
        "listeners.ssl.$n",
        "port, or ip:port",
        "",
        "address of an AMQP listener with TLS (usually 5671); requires `ssl_options.certfile` and `.keyfile`",
        |d, name, v| {
            value::address(v, d.node_ip)?;
            d.tls_listeners.insert(name.to_owned(), v.to_owned());
            Ok(None)
        },
    ),
    set(
        "handshake_timeout",
        "ms, or infinity",
        "10000",
        "timeout of the AMQP handshake, from the end of the TCP or TLS handshake to connection.open",
        |d, _, v| assign(&mut d.config.session.handshake_timeout, Millis(match v {
                "infinity" => u64::from(u32::MAX),
                _ => value::number(v, 1, u64::from(u32::MAX))?,
            })),
    )
    .live(),
    set(
        "ssl_handshake_timeout",
        "ms",
        "5000",
        "timeout of the TLS handshake",
        |d, _, v| assign(&mut d.config.tls_handshake_timeout_ms, value::number(v, 1, u64::from(u32::MAX))?),
    ),
    switch(
        "proxy_protocol",
        "false",
        "require a PROXY protocol header (version 1 or 2) on every AMQP connection",
        |d| &mut d.config.proxy_protocol,
    ),
    set(
        "tcp_listen_options.backlog",
        "count",
        "1024",
        "maximum number of connections waiting to be accepted",
        |d, _, v| set_backlog(&mut d.config.socket, v),
    ),
    switch(
        "tcp_listen_options.nodelay",
        "true",
        "disable Nagle's algorithm (`TCP_NODELAY`)",
        |d| &mut d.config.socket.nodelay,
    ),
    switch(
        "tcp_listen_options.keepalive",
        "false",
        "enable TCP keepalives",
        |d| &mut d.config.socket.keepalive,
    ),
    set(
        "tcp_listen_options.sndbuf",
        "bytes",
        "",
        "size of the socket's send buffer",
        |d, _, v| assign(&mut d.config.socket.send_buffer, Some(value::number_u32(v, 1024)?)),
    ),
    set(
        "tcp_listen_options.recbuf",
        "bytes",
        "",
        "size of the socket's receive buffer",
        |d, _, v| assign(&mut d.config.socket.receive_buffer, Some(value::number_u32(v, 1024)?)),
    ),
    ignored("tcp_listen_options", "this socket option is not configurable"),
    ignored("tcp_listen_options.*", CHOSEN_AUTOMATICALLY).named(&[SOCKET_REST]),
    ignored("num_acceptors.*", CHOSEN_AUTOMATICALLY).named(&["tcp ssl"]),
    ignored("reverse_dns_lookups", "client addresses are not resolved to host names"),
    ignored(
        "listeners.startup_delay",
        "listeners always open when the node is ready",
    ),
];

/// Defines one listener's TLS keys. Missing files are reported later, with the other TLS errors, when they are loaded.
macro_rules! tls_keys {
    ($prefix:literal, $at:expr, $rest:expr) => {{
        const REVOCATION: [ConfigKey; 4] =
            revocation_keys!($prefix, |d, _| &mut d.tls[$at].options.revocation);
        &[
            set(
                concat!($prefix, ".cacertfile"),
                "file",
                "",
                "CA certificates, used to verify clients and to complete the server's chain",
                |d, _, v| assign(&mut d.tls[$at].options.authorities, Some(v.into())),
            )
            .live(),
            set(
                concat!($prefix, ".certfile"),
                "file",
                "",
                "server certificate (PEM), optionally followed by intermediate certificates",
                |d, _, v| assign(&mut d.tls[$at].options.certificate, Some(v.into())),
            )
            .live(),
            set(
                concat!($prefix, ".keyfile"),
                "file",
                "",
                "private key of the server certificate (PEM)",
                |d, _, v| assign(&mut d.tls[$at].options.key, Some(v.into())),
            )
            .live(),
            set(
                concat!($prefix, ".password"),
                "text",
                "",
                "password of an encrypted private key (PKCS #8)",
                |d, _, v| assign(&mut d.tls[$at].options.password, Some(v.to_owned())),
            )
            .live(),
            set(
                concat!($prefix, ".verify"),
                "verify_none, verify_peer",
                "verify_none",
                "whether to request and verify client certificates",
                |d, _, v| {
                    let word = value::one_of(v, &["verify_none", "verify_peer"])?;
                    d.tls[$at].options.verify = word == "verify_peer";
                    Ok(None)
                },
            )
            .live(),
            switch(
                concat!($prefix, ".fail_if_no_peer_cert"),
                "false",
                "with `verify_peer`, refuse clients that present no certificate",
                |d| &mut d.tls[$at].options.require,
            )
            .live(),
            set(
                concat!($prefix, ".depth"),
                "count",
                "",
                "maximum number of intermediate certificates in a client's chain",
                |d, _, v| {
                    d.tls[$at].options.depth = Some(value::number_u16(v)?.into());
                    Ok(None)
                },
            )
            .live(),
            set(
                concat!($prefix, ".versions.$n"),
                "tlsv1.2, tlsv1.3",
                "both",
                "enabled TLS versions",
                |d, name, v| {
                    let version = match v {
                        "tlsv1.3" => Some(TlsVersion::V13),
                        "tlsv1.2" => Some(TlsVersion::V12),
                        "tlsv1.1" | "tlsv1" => None,
                        _ => return Err("tlsv1.2 or tlsv1.3".to_owned()),
                    };
                    d.tls[$at].versions.insert(name.to_owned(), version);
                    Ok(version
                        .is_none()
                        .then_some("TLS versions before 1.2 are not supported"))
                },
            )
            .live(),
            set(
                concat!($prefix, ".ciphers.$n"),
                "OpenSSL's or IANA's name",
                "all",
                "enabled cipher suites, in order of preference",
                |d, name, v| {
                    let served = is_cipher(v);
                    let cipher = served.then(|| v.to_owned());
                    d.tls[$at].ciphers.insert(name.to_owned(), cipher);
                    Ok((!served).then_some("this cipher suite is not supported"))
                },
            )
            .live(),
            switch(
                concat!($prefix, ".honor_cipher_order"),
                "false",
                "prefer the server's order of cipher suites to the client's",
                |d| &mut d.tls[$at].options.server_order,
            )
            .live(),
            REVOCATION[0].live(),
            REVOCATION[1].live(),
            REVOCATION[2].live(),
            REVOCATION[3].live(),
            ignored(concat!($prefix, ".honor_ecc_order"), NO_RENEGOTIATION),
            ignored(concat!($prefix, ".client_renegotiation"), NO_RENEGOTIATION),
            ignored(concat!($prefix, ".secure_renegotiate"), NO_RENEGOTIATION),
            ignored(concat!($prefix, ".*"), NO_SUCH_OPTION).named($rest),
        ]
    }};
}

/// Indexes of the listeners in the draft's `tls` and `web` arrays.
pub(in crate::config) const AMQP: usize = 0;
pub(in crate::config) const MANAGEMENT: usize = 1;
pub(in crate::config) const PROMETHEUS: usize = 2;
pub(in crate::config) const HTTP: usize = 3;
const WEB_MQTT: usize = 4;
const WEB_STOMP: usize = 5;
const WEB_AMQP: usize = 6;

pub(super) static AMQP_TLS: &[ConfigKey] = tls_keys!("ssl_options", AMQP, &[TLS_REST]);
pub(super) static MANAGEMENT_TLS: &[ConfigKey] =
    tls_keys!("management.ssl", MANAGEMENT, &[TLS_REST, HTTP_SERVER]);
pub(super) static MANAGEMENT_OLD_TLS: &[ConfigKey] =
    tls_keys!("management.listener.ssl_opts", MANAGEMENT, &[TLS_REST]);
pub(super) static PROMETHEUS_TLS: &[ConfigKey] =
    tls_keys!("prometheus.ssl", PROMETHEUS, &[TLS_REST, HTTP_SERVER]);
pub(super) static HTTP_TLS: &[ConfigKey] = tls_keys!("leveret.http.ssl", HTTP, &[TLS_REST]);
pub(super) static WEB_MQTT_TLS: &[ConfigKey] = tls_keys!("web_mqtt.ssl", WEB_MQTT, &[TLS_REST]);
pub(super) static WEB_STOMP_TLS: &[ConfigKey] = tls_keys!("web_stomp.ssl", WEB_STOMP, &[TLS_REST]);
pub(super) static WEB_AMQP_TLS: &[ConfigKey] = tls_keys!("web_amqp.ssl", WEB_AMQP, &[TLS_REST]);
