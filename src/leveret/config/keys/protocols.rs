//! Configuration keys for the behaviour of AMQP 1.0, MQTT, STOMP and the stream protocol.
//! Their listeners are in [`super::protocol_listeners`].

use super::super::protocols::WEB_STOMP;
use super::super::value::{self, Expected};
use super::protocol_listeners::timeout;
use super::users::alternative_name;
use super::{ConfigKey, assign, ignored, port, set, store, switch, text};

/// The largest Remaining Length of an MQTT packet.
const PACKET_BYTES_MAX: u64 = 268_435_455;

fn size(v: &str, max: u64) -> Result<usize, Expected> {
    value::number(v, 1, max).map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX))
}

fn name(v: &str) -> Result<String, Expected> {
    (1..=255)
        .contains(&v.len())
        .then(|| v.to_owned())
        .ok_or_else(|| "a name of 1 to 255 bytes".to_owned())
}

fn unlimited_or(v: &str) -> Result<u64, Expected> {
    if v == "infinity" {
        Ok(u64::MAX)
    } else {
        value::number(v, 1, u64::MAX)
    }
}

pub(super) static MQTT: &[ConfigKey] = &[
    switch(
        "mqtt.allow_anonymous",
        "true",
        "log in a client without credentials as `anonymous_login_user`",
        |d| &mut d.config.protocols.mqtt.allows_anonymous,
    ),
    set(
        "mqtt.vhost",
        "name",
        "/",
        "vhost of clients whose user name, port and certificate select none",
        |d, _, v| text(&mut d.config.protocols.mqtt.vhost, v),
    ),
    switch(
        "mqtt.ignore_colons_in_username",
        "false",
        "do not read a user name as `vhost:user`",
        |d| &mut d.config.protocols.mqtt.ignores_colons,
    ),
    set(
        "mqtt.exchange",
        "name",
        "amq.topic",
        "topic exchange for publishing and subscribing; it must exist in each vhost",
        |d, _, v| store(&mut d.config.protocols.mqtt.exchange, name(v).map(Into::into)),
    ),
    set(
        "mqtt.max_session_expiry_interval_seconds",
        "seconds, or infinity",
        "86400",
        "longest time for which a session outlives its connection",
        |d, _, v| {
            let seconds = if v == "infinity" { Ok(u32::MAX) } else { value::number_u32(v, 0) };
            store(&mut d.config.protocols.mqtt.session_expiry_max_s, seconds)
        },
    ),
    set(
        "mqtt.prefetch",
        "count",
        "10",
        "maximum number of unacknowledged QoS 1 and 2 deliveries to a client; 0 leaves the limit to the client",
        |d, _, v| {
            let count = value::number_u16(v)?;
            assign(&mut d.config.protocols.mqtt.prefetch, if count == 0 { u16::MAX } else { count })
        },
    ),
    set(
        "mqtt.durable_queue_type",
        "classic, quorum",
        "classic",
        "type that the QoS 1 queues of persistent sessions report; both are replicated",
        |d, _, v| {
            let word = value::one_of(v, &["classic", "quorum"])?;
            assign(&mut d.config.protocols.mqtt.uses_quorum_queues, word == "quorum")
        },
    ),
    switch(
        "mqtt.disconnect_on_unauthorized",
        "true",
        "close the connection when a publish or subscription is not permitted",
        |d| &mut d.config.protocols.mqtt.disconnects_unauthorized,
    ),
    set(
        "mqtt.max_packet_size_unauthenticated",
        "bytes",
        "65536",
        "largest CONNECT packet",
        |d, _, v| store(&mut d.config.protocols.mqtt.packet_bytes_max[0], size(v, PACKET_BYTES_MAX)),
    ),
    set(
        "mqtt.max_packet_size_authenticated",
        "bytes",
        "16777216",
        "largest packet after CONNECT; at most `max_message_size`",
        |d, _, v| {
            d.protocols.packet_size_is_set = true;
            store(&mut d.config.protocols.mqtt.packet_bytes_max[1], size(v, PACKET_BYTES_MAX))
        },
    ),
    set(
        "mqtt.topic_alias_maximum",
        "count",
        "16",
        "number of topic aliases that a client may use",
        |d, _, v| store(&mut d.config.protocols.mqtt.topic_aliases_max, value::number_u16(v)),
    ),
    set(
        "mqtt.mailbox_soft_limit",
        "count",
        "200",
        "number of QoS 0 messages that wait for a slow client with a clean session; 0 is unlimited",
        |d, _, v| store(&mut d.config.protocols.mqtt.qos0_backlog_max, value::number_u32(v, 0)),
    ),
    switch(
        "mqtt.sparkplug",
        "false",
        "keep the dot of a first level such as `spBv1.0`",
        |d| &mut d.config.protocols.mqtt.mapping.sparkplug,
    ),
    switch(
        "leveret.mqtt.escape_topics",
        "false",
        "percent-encode `.`, `*` and `%` in routing keys, so that a dot in a topic does not separate levels",
        |d| &mut d.config.protocols.mqtt.mapping.escapes,
    ),
    set(
        "mqtt.retained_message_store",
        "a store's name",
        "rabbit_mqtt_retained_msg_store_dets",
        "`…_noop` retains nothing; `…_dets` and `…_ets` both select the replicated store",
        |d, _, v| {
            let kind = v.strip_prefix("rabbit_mqtt_retained_msg_store_").filter(|kind| ["dets", "ets", "noop"].contains(kind));
            let expected = || "rabbit_mqtt_retained_msg_store_dets, _ets or _noop".to_owned();
            store(&mut d.config.protocols.mqtt.retains, kind.map(|kind| kind != "noop").ok_or_else(expected))
        },
    ),
    set(
        "mqtt.retained_message_store.max_messages",
        "count, or infinity",
        "2000000", "maximum number of retained messages in a vhost, whose topics are held in memory",
        |d, _, v| store(&mut d.config.protocols.mqtt.retained_limits.messages, unlimited_or(v)),
    ),
    set(
        "mqtt.retained_message_store.max_size_bytes",
        "bytes, or infinity",
        "4294967296", "maximum size of a vhost's retained messages",
        |d, _, v| store(&mut d.config.protocols.mqtt.retained_limits.bytes, unlimited_or(v)),
    ),
    switch(
        "mqtt.ssl_cert_login",
        "false",
        "log in a client without credentials by its certificate",
        |d| &mut d.config.protocols.mqtt.certificate_login,
    ),
    set(
        "mqtt.ssl_cert_client_id_from",
        "distinguished_name, subject_alternative_name",
        "",
        "field of the client certificate that the client ID must equal",
        |d, _, v| store(&mut d.protocols.client_id_from.0, value::one_of(v, &["distinguished_name", "subject_alternative_name"])),
    ),
    set(
        "mqtt.ssl_cert_login_san_type",
        "dns, ip, email, uri, other_name",
        "dns",
        "type of that subject alternative name",
        |d, _, v| store(&mut d.protocols.client_id_from.1, alternative_name(v)),
    ),
    set(
        "mqtt.ssl_cert_login_san_index",
        "count",
        "0",
        "index of that name, if there are several of its type",
        |d, _, v| store(&mut d.protocols.client_id_from.2, value::number_u16(v).map(Into::into)),
    ),
    switch(
        "mqtt.message_interceptors.incoming.set_client_id_annotation.enabled",
        "false",
        "add the header `x-opt-mqtt-client-id` to published messages",
        |d| &mut d.config.protocols.mqtt.adds_client_id,
    ),
    set(
        "mqtt.login_timeout",
        "ms, or infinity",
        "10000",
        "time within which CONNECT must arrive",
        |d, _, v| store(&mut d.config.protocols.mqtt.login_timeout, timeout(v)),
    ),
    set("mqtt.subscription_ttl", "ms", "", "an older form of `mqtt.max_session_expiry_interval_seconds`", |d, _, v| {
        let seconds = match v {
            "undefined" => Ok(u32::MAX),
            _ => value::number(v, 0, u64::MAX).map(|ms| u32::try_from(ms.div_ceil(1000)).unwrap_or(u32::MAX)),
        };
        store(&mut d.config.protocols.mqtt.session_expiry_max_s, seconds)
    }),
    ignored("mqtt.retained_message_store_dets_sync_interval", "a retained message is on a quorum's disks before it is acknowledged"),
    ignored("mqtt.*", "anonymous clients log in with `anonymous_login_user` and `anonymous_login_pass`, as in RabbitMQ 4")
        .named(&["default_user default_pass"]),
];

pub(super) static STOMP: &[ConfigKey] = &[
    set(
        "stomp.default_user",
        "name",
        "guest",
        "user of a CONNECT frame without `login`",
        |d, _, v| text(&mut d.config.protocols.stomp.default_user, v),
    ),
    set(
        "stomp.default_pass",
        "text",
        "guest",
        "password of a CONNECT frame without `passcode`",
        |d, _, v| assign(&mut d.config.protocols.stomp.default_password, v.to_owned()),
    ),
    set(
        "stomp.default_vhost",
        "name",
        "/",
        "vhost of a CONNECT frame without `host`",
        |d, _, v| text(&mut d.config.protocols.stomp.default_vhost, v),
    ),
    set(
        "stomp.default_topic_exchange",
        "name",
        "amq.topic",
        "exchange of `/topic` destinations",
        |d, _, v| store(&mut d.config.protocols.stomp.topic_exchange, name(v)),
    ),
    switch(
        "stomp.implicit_connect",
        "false",
        "log in with the defaults if the first frame is not CONNECT",
        |d| &mut d.config.protocols.stomp.implicit_connect,
    ),
    switch(
        "stomp.ssl_cert_login",
        "false",
        "log in a client without credentials by its certificate",
        |d| &mut d.config.protocols.stomp.certificate_login,
    ),
    switch(
        "stomp.default_nack_requeue",
        "true",
        "whether a NACK without a `requeue` header requeues",
        |d| &mut d.config.protocols.stomp.nack_requeues,
    ),
    set(
        "stomp.hide_server_info",
        "switch",
        "false",
        "omit the `server` header of CONNECTED",
        |d, _, v| {
            store(
                &mut d.config.protocols.stomp.server,
                value::switch(v).map(|hides| (!hides).then(|| "RabbitMQ".to_owned())),
            )
        },
    ),
    switch(
        "stomp.trailing_lf",
        "true",
        "send a line feed after each frame",
        |d| &mut d.config.protocols.stomp.trailing_lf,
    ),
    set(
        "stomp.max_frame_size_unauthenticated",
        "bytes",
        "65536",
        "largest frame before the login",
        |d, _, v| {
            store(
                &mut d.config.protocols.stomp.frame_bytes_max[0],
                size(v, 1 << 30),
            )
        },
    ),
    set(
        "stomp.max_frame_size",
        "bytes",
        "4194304",
        "largest frame",
        |d, _, v| {
            store(
                &mut d.config.protocols.stomp.frame_bytes_max[1],
                size(v, 1 << 30),
            )
        },
    ),
    set(
        "stomp.login_timeout",
        "ms, or infinity",
        "10000",
        "time within which CONNECT must arrive",
        |d, _, v| store(&mut d.config.protocols.stomp.login_timeout, timeout(v)),
    ),
    port(
        "web_stomp.port",
        "15674",
        "an older name of `web_stomp.tcp.port`",
        |d| &mut d.protocols.plugins[WEB_STOMP].web[0].0,
    ),
    set(
        "web_stomp.ws_frame",
        "text, binary",
        "text",
        "type of WebSocket messages; a frame that is not UTF-8 is always sent as binary",
        |d, _, v| {
            store(
                &mut d.config.protocols.stomp.prefers_text,
                value::one_of(v, &["text", "binary"]).map(|word| word == "text"),
            )
        },
    ),
    switch(
        "web_stomp.use_http_auth",
        "false",
        "take missing credentials from the `Authorization` header of the WebSocket request",
        |d| &mut d.config.protocols.stomp.uses_http_auth,
    ),
];

pub(super) static AMQP10: &[ConfigKey] = &[
    set(
        "session_max_per_connection",
        "count",
        "64",
        "maximum number of sessions of an AMQP 1.0 connection",
        |d, _, v| {
            store(
                &mut d.config.protocols.amqp10.sessions_max,
                value::number(v, 1, 65_535).map(|count| count as u16),
            )
        },
    ),
    set(
        "link_max_per_session",
        "count",
        "256",
        "maximum number of links of an AMQP 1.0 session",
        |d, _, v| {
            store(
                &mut d.config.protocols.amqp10.links_max,
                value::number_u32(v, 1),
            )
        },
    ),
    ignored(
        "amqp1_0.*",
        "it configures the AMQP 1.0 plugin of RabbitMQ 3, and has no effect in RabbitMQ 4 either",
    ),
];

pub(super) static STREAM: &[ConfigKey] = &[
    set(
        "stream.advertised_host",
        "host",
        "",
        "host that clients are told to connect to; by default, the host in the node's name",
        |d, _, v| {
            store(
                &mut d.config.protocols.stream.advertised_hosts[0],
                name(v).map(Some),
            )
        },
    ),
    port(
        "stream.advertised_port",
        "",
        "port that clients are told to connect to; by default, the listener's",
        |d| &mut d.config.protocols.stream.advertised_ports[0],
    ),
    set(
        "stream.advertised_tls_host",
        "host",
        "",
        "the host for connections with TLS; by default, `stream.advertised_host`",
        |d, _, v| {
            store(
                &mut d.config.protocols.stream.advertised_hosts[1],
                name(v).map(Some),
            )
        },
    ),
    port(
        "stream.advertised_tls_port",
        "",
        "the port for connections with TLS",
        |d| &mut d.config.protocols.stream.advertised_ports[1],
    ),
    set(
        "stream.frame_max",
        "bytes",
        "1048576",
        "largest frame that is offered to clients; 0 allows 512 MiB",
        |d, _, v| {
            store(
                &mut d.config.protocols.stream.frame_bytes_max,
                value::number_u32(v, 0),
            )
        },
    ),
    set(
        "stream.heartbeat",
        "seconds",
        "60",
        "heartbeat interval that is offered to clients",
        |d, _, v| {
            store(
                &mut d.config.protocols.stream.heartbeat_s,
                value::number_u32(v, 0),
            )
        },
    ),
    ignored("stream.*", super::UNSUPPORTED_STREAM_KEY),
];
