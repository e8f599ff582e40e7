//! The settings of the protocols besides AMQP 0-9-1: AMQP 1.0, MQTT, STOMP and the stream protocol.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use leveret_amqp10::Amqp10Settings;
use leveret_api_types::rabbitmq::PluginListener;
use leveret_mqtt::MqttSettings;
use leveret_net::socket::SocketOptions;
use leveret_net::tls::{AlternativeName, TlsOptions};
use leveret_stomp::StompSettings;
use leveret_stream::StreamSettings;
use leveret_transport::WebSocketOptions;

use super::draft::InvalidKey;
use super::environment::plugins::EnabledPlugins;
use super::keys::users::name_from;
use super::{ANY, value};

/// Indexes of [`ProtocolsConfig::plugins`].
pub(super) const MQTT: usize = 0;
pub(super) const STOMP: usize = 1;
pub(super) const WEB_MQTT: usize = 2;
pub(super) const WEB_STOMP: usize = 3;
pub(super) const WEB_AMQP: usize = 4;
pub(super) const STREAM: usize = 5;

/// Each plugin, its ports without and with TLS, and the prefix of its TLS keys.
const PLUGINS: [(PluginListener, [u16; 2], &str); 6] = [
    (PluginListener::Mqtt, [1883, 8883], "ssl_options"),
    (PluginListener::Stomp, [61613, 61614], "ssl_options"),
    (PluginListener::WebMqtt, [15675, 15676], "web_mqtt.ssl"),
    (PluginListener::WebStomp, [15674, 15673], "web_stomp.ssl"),
    (PluginListener::WebAmqp, [15678, 15677], "web_amqp.ssl"),
    (PluginListener::Stream, [5552, 5551], "ssl_options"),
];

/// The listeners of one protocol plugin.
#[derive(Clone, Debug, PartialEq)]
pub struct ProtocolPlugin {
    /// Which plugin it is.
    pub kind: PluginListener,
    /// Whether its listeners are open. Default false.
    pub enabled: bool,
    /// The addresses without and with TLS.
    pub addresses: [Vec<SocketAddr>; 2],
    /// The prefix of the keys that set `tls`.
    pub tls_prefix: &'static str,
    /// TLS options.
    pub tls: TlsOptions,
    /// Socket options.
    pub socket: SocketOptions,
    /// Whether connections begin with a PROXY protocol header. Default false.
    pub proxy_protocol: bool,
    /// Maximum number of its connections to this node. Default unlimited.
    pub max_connections: Option<u32>,
    /// WebSocket options, if it is a web plugin.
    pub websocket: Option<WebSocketOptions>,
}

/// The settings of AMQP 1.0, MQTT, STOMP and the stream protocol.
#[derive(Clone, Debug, PartialEq)]
pub struct ProtocolsConfig {
    /// `mqtt.*`
    pub mqtt: MqttSettings,
    /// `stomp.*`
    pub stomp: StompSettings,
    /// The limits of AMQP 1.0. [`super::Config::amqp10_settings`] adds those that it shares with AMQP 0-9-1.
    pub amqp10: Amqp10Settings,
    /// `stream.*`
    pub stream: StreamSettings,
    /// The listeners of MQTT, STOMP, Web MQTT, Web STOMP, Web AMQP and the stream protocol.
    pub plugins: [ProtocolPlugin; 6],
}

impl Default for ProtocolsConfig {
    fn default() -> Self {
        let plugin =
            |(kind, ports, tls_prefix): (PluginListener, [u16; 2], &'static str)| ProtocolPlugin {
                kind,
                enabled: false,
                addresses: [vec![SocketAddr::new(ANY, ports[0])], Vec::new()],
                tls_prefix,
                tls: TlsOptions::default(),
                socket: SocketOptions::default(),
                proxy_protocol: false,
                max_connections: None,
                websocket: kind.provides_websocket().then(WebSocketOptions::default),
            };
        Self {
            mqtt: MqttSettings::default(),
            stomp: StompSettings::default(),
            amqp10: Amqp10Settings::default(),
            stream: StreamSettings::default(),
            plugins: PLUGINS.map(plugin),
        }
    }
}

/// One plugin's listener keys, as read from the sources.
#[derive(Debug, Default)]
pub(super) struct PluginDraft {
    /// `listeners.tcp.$n` and `listeners.ssl.$n` of a TCP plugin.
    pub named: [BTreeMap<String, String>; 2],
    /// `tcp.port`, `tcp.ip`, `ssl.port` and `ssl.ip` of a web plugin.
    pub web: [(Option<u16>, Option<IpAddr>); 2],
    /// Whether the listener without TLS, or with TLS, is set to `none`.
    pub disabled: [bool; 2],
    pub origins: BTreeMap<String, String>,
}

#[derive(Debug, Default)]
pub(super) struct ProtocolsDraft {
    pub plugins: [PluginDraft; 6],
    pub enabled: EnabledPlugins,
    /// The field of a certificate that holds the MQTT client ID, with the type and index of an alternative name.
    pub client_id_from: (String, AlternativeName, usize),
    pub packet_size_is_set: bool,
}

impl PluginDraft {
    /// Returns the addresses that the keys name for the listener without TLS (0) or with TLS (1).
    fn addresses(&self, at: usize, ([ip, any], port): ([IpAddr; 2], u16)) -> Vec<SocketAddr> {
        let mut all: Vec<SocketAddr> = self.named[at]
            .values()
            .filter_map(|text| value::address(text, ip).ok())
            .collect();
        all.dedup();
        if let web @ ((Some(_), _) | (_, Some(_))) = self.web[at] {
            all.push(SocketAddr::new(web.1.unwrap_or(any), web.0.unwrap_or(port)));
        }
        all
    }
}

impl ProtocolsDraft {
    /// Completes `config`. `tls` has the TLS options of each plugin.
    pub fn finish(
        self,
        config: &mut ProtocolsConfig,
        tls: [TlsOptions; 6],
        [ip, any]: [IpAddr; 2],
        message_bytes_max: u64,
    ) -> Result<(), InvalidKey> {
        for (((plugin, draft), tls), (_, ports, _)) in config
            .plugins
            .iter_mut()
            .zip(self.plugins)
            .zip(tls)
            .zip(PLUGINS)
        {
            let [mut plain, mut secure] =
                [0, 1].map(|at| draft.addresses(at, ([ip, any], ports[at])));
            // A list of plugins decides, as in RabbitMQ. Without a list, naming a listener is enough.
            let is_named = !(plain.is_empty() && secure.is_empty());
            plugin.enabled =
                self.enabled.allows(plugin.kind) || (is_named && self.enabled.listed.is_none());
            if plain.is_empty() {
                plain.push(SocketAddr::new(
                    if plugin.websocket.is_some() { any } else { ip },
                    ports[0],
                ));
            }
            if secure.is_empty() && plugin.websocket.is_some() && tls != TlsOptions::default() {
                secure.push(SocketAddr::new(any, ports[1]));
            }
            plugin.addresses = [plain, secure];
            plugin
                .addresses
                .iter_mut()
                .zip(draft.disabled)
                .filter(|(_, disabled)| *disabled)
                .for_each(|(all, _)| all.clear());
            plugin.tls = tls;
            if let Some(websocket) = &mut plugin.websocket {
                websocket.origins = draft.origins.into_values().collect();
            }
        }
        let (from, kind, index) = self.client_id_from;
        config.mqtt.client_id_from = (!from.is_empty()).then(|| name_from(&from, kind, index));
        let (packet_max, message_max) = (
            &mut config.mqtt.packet_bytes_max[1],
            usize::try_from(message_bytes_max).unwrap_or(usize::MAX),
        );
        if *packet_max > message_max && self.packet_size_is_set {
            return Err((
                "mqtt.max_packet_size_authenticated",
                format!("at most max_message_size ({message_max})"),
            ));
        }
        *packet_max = message_max.min(*packet_max);
        Ok(())
    }
}

impl super::Config {
    /// Returns the settings of AMQP 1.0 connections.
    #[must_use]
    pub fn amqp10_settings(&self) -> Amqp10Settings {
        /// The frame size if `frame_max` sets no limit. A larger message takes several frames.
        const LARGEST_FRAME_BYTES: u32 = 16 * 1024 * 1024;
        Amqp10Settings {
            server_properties: self.session.server_properties.clone(),
            default_vhost: self.default_vhost.clone(),
            frame_bytes_max: if self.session.frame_max == 0 {
                LARGEST_FRAME_BYTES
            } else {
                self.session.frame_max
            },
            idle_timeout: Duration::from_secs(self.session.heartbeat_s.into()),
            handshake_timeout: Duration::from_millis(self.session.handshake_timeout.0),
            ..self.protocols.amqp10.clone()
        }
    }

    /// Returns the settings of stream connections.
    #[must_use]
    pub fn stream_settings(&self) -> StreamSettings {
        StreamSettings {
            server_properties: self.session.server_properties.clone(),
            handshake_timeout: Duration::from_millis(self.session.handshake_timeout.0),
            ..self.protocols.stream.clone()
        }
    }
}
