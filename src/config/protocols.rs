//! The settings of MQTT and STOMP, over TCP and WebSocket.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use leveret_api_types::rabbitmq::PluginListener;
use leveret_mqtt::MqttSettings;
use leveret_net::socket::SocketOptions;
use leveret_net::tls::{AlternativeName, TlsOptions};
use leveret_stomp::StompSettings;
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

/// Each plugin, its ports without and with TLS, and the prefix of its TLS keys.
const PLUGINS: [(PluginListener, [u16; 2], &str); 4] = [
    (PluginListener::Mqtt, [1883, 8883], "ssl_options"),
    (PluginListener::Stomp, [61613, 61614], "ssl_options"),
    (PluginListener::WebMqtt, [15675, 15676], "web_mqtt.ssl"),
    (PluginListener::WebStomp, [15674, 15673], "web_stomp.ssl"),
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

/// The settings of MQTT and STOMP.
#[derive(Clone, Debug, PartialEq)]
pub struct ProtocolsConfig {
    /// `mqtt.*`
    pub mqtt: MqttSettings,
    /// `stomp.*`
    pub stomp: StompSettings,
    /// The listeners of MQTT, STOMP, Web MQTT and Web STOMP.
    pub plugins: [ProtocolPlugin; 4],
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
    pub plugins: [PluginDraft; 4],
    pub enabled: EnabledPlugins,
    /// The field of a certificate that holds the MQTT client ID, with the type and index of an alternative name.
    pub client_id_from: (String, AlternativeName, usize),
    pub packet_size_is_set: bool,
}

impl PluginDraft {
    /// Returns the addresses that the keys name for the listener without TLS (0) or with TLS (1).
    fn addresses(&self, at: usize, (ip, port): (IpAddr, u16)) -> Vec<SocketAddr> {
        let mut all: Vec<SocketAddr> = self.named[at]
            .values()
            .filter_map(|text| value::address(text, ip).ok())
            .collect();
        all.dedup();
        if let web @ ((Some(_), _) | (_, Some(_))) = self.web[at] {
            all.push(SocketAddr::new(web.1.unwrap_or(ANY), web.0.unwrap_or(port)));
        }
        all
    }
}

impl ProtocolsDraft {
    /// Completes `config`. `tls` has the TLS options of each plugin.
    pub fn finish(
        self,
        config: &mut ProtocolsConfig,
        tls: [TlsOptions; 4],
        ip: IpAddr,
        message_bytes_max: u64,
    ) -> Result<(), InvalidKey> {
        for (((plugin, draft), tls), (_, ports, _)) in config
            .plugins
            .iter_mut()
            .zip(self.plugins)
            .zip(tls)
            .zip(PLUGINS)
        {
            let [mut plain, mut secure] = [0, 1].map(|at| draft.addresses(at, (ip, ports[at])));
            // A list of plugins decides, as in RabbitMQ. Without a list, naming a listener is enough.
            let is_named = !(plain.is_empty() && secure.is_empty());
            plugin.enabled =
                self.enabled.allows(plugin.kind) || (is_named && self.enabled.listed.is_none());
            if plain.is_empty() {
                plain.push(SocketAddr::new(
                    if plugin.websocket.is_some() { ANY } else { ip },
                    ports[0],
                ));
            }
            if secure.is_empty() && plugin.websocket.is_some() && tls != TlsOptions::default() {
                secure.push(SocketAddr::new(ANY, ports[1]));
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
