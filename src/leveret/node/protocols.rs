//! The listeners of MQTT, STOMP, Web AMQP and the stream protocol.
//! They belong to plugins, which an operator can enable and disable while the node runs.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::AbortHandle;

use leveret_api_types::rabbitmq::PluginListener;
use leveret_core::Broker;
use leveret_management::api::{Api, Listener};
use leveret_net::socket::ReservedPort;
use leveret_net::tls::{TlsError, TlsServer};
use leveret_stomp::StompSettings;
use leveret_transport::{ListenerOptions, accept};

use super::NodeError;
use super::listeners::{bind_socket, listen, load_tls};
use crate::config::Config;
use crate::config::protocols::ProtocolPlugin;

/// The sockets of an enabled plugin, bound but not yet accepting connections.
pub struct BoundPlugin {
    plugin: ProtocolPlugin,
    tls: Option<Arc<TlsServer>>,
    /// Each socket, and whether it uses TLS.
    sockets: Vec<(SocketAddr, ReservedPort, bool)>,
}

impl BoundPlugin {
    fn open(plugin: &ProtocolPlugin) -> Result<Self, NodeError> {
        let tls = (!plugin.addresses[1].is_empty())
            .then(|| load_tls(plugin.tls_prefix, &plugin.tls))
            .transpose()?;
        let mut sockets = Vec::new();
        for (addresses, uses_tls) in plugin.addresses.iter().zip([false, true]) {
            for address in addresses {
                let (address, socket) = bind_socket(*address, &plugin.socket)?;
                sockets.push((address, socket, uses_tls));
            }
        }
        Ok(Self {
            plugin: plugin.clone(),
            tls,
            sockets,
        })
    }

    /// Binds the sockets of all enabled plugins.
    pub fn open_enabled(config: &Config) -> Result<Vec<Self>, NodeError> {
        config
            .protocols
            .plugins
            .iter()
            .filter(|plugin| plugin.enabled)
            .map(Self::open)
            .collect()
    }
}

struct RunningPlugin {
    kind: PluginListener,
    tls: Option<Arc<TlsServer>>,
    tasks: Vec<AbortHandle>,
}

/// The protocol plugins of a running node. Their settings are those with which the node started.
pub struct ProtocolServers {
    broker: Arc<Broker>,
    api: Arc<Api>,
    stomp: StompSettings,
    amqp10: leveret_amqp10::Amqp10Settings,
    stream: leveret_stream::StreamSettings,
    plugins: [ProtocolPlugin; 6],
    /// The timeouts of the TLS handshake and of the PROXY header.
    timeouts: [Duration; 2],
    running: Mutex<Vec<RunningPlugin>>,
}

impl ProtocolServers {
    /// Starts accepting connections on the bound sockets.
    pub fn start(
        broker: &Arc<Broker>,
        api: &Arc<Api>,
        config: &Config,
        bound: Vec<BoundPlugin>,
    ) -> Result<Self, NodeError> {
        let mut stomp = config.protocols.stomp.clone();
        stomp.server = stomp.server.map(|_| {
            format!(
                "{}/{}",
                config.advertised("product"),
                config.advertised("version")
            )
        });
        let servers = Self {
            broker: Arc::clone(broker),
            api: Arc::clone(api),
            stomp,
            amqp10: config.amqp10_settings(),
            stream: config.stream_settings(),
            plugins: config.protocols.plugins.clone(),
            timeouts: [
                config.tls_handshake_timeout_ms,
                config.session.handshake_timeout.0,
            ]
            .map(Duration::from_millis),
            running: Mutex::default(),
        };
        bound
            .into_iter()
            .try_for_each(|plugin| servers.serve(plugin))?;
        Ok(servers)
    }

    fn serve(
        &self,
        BoundPlugin {
            plugin,
            tls,
            sockets,
        }: BoundPlugin,
    ) -> Result<(), NodeError> {
        let listening = sockets
            .into_iter()
            .map(|(address, port, uses_tls)| Ok((address, listen(address, &port)?, uses_tls)));
        let sockets = listening.collect::<Result<Vec<_>, NodeError>>()?;
        let (kind, websocket) = (plugin.kind, plugin.websocket.as_ref());
        let handler = match kind {
            PluginListener::Mqtt | PluginListener::WebMqtt => self.api.mqtt.handler(websocket),
            PluginListener::WebAmqp => leveret_amqp10::handler(&self.amqp10, websocket),
            PluginListener::Stream => leveret_stream::handler(&self.stream),
            _ => leveret_stomp::handler(&self.stomp, websocket),
        };
        let slots = plugin
            .max_connections
            .map(|count| Arc::new(Semaphore::new(count as usize)));
        self.broker.allow_protocol(kind.title(), true);
        let mut tasks = Vec::new();
        for (address, socket, uses_tls) in sockets {
            let tls = tls.clone().filter(|_| uses_tls);
            tracing::info!(
                "started {} {} listener on {address}",
                kind.title(),
                if uses_tls { "TLS" } else { "TCP" }
            );
            if kind == PluginListener::Stream {
                let advertised = self.stream.advertised_address(
                    &self.broker.options.name,
                    address.port(),
                    uses_tls,
                );
                self.broker.stream_addresses.lock()[usize::from(uses_tls)]
                    .get_or_insert(advertised);
            }
            self.api.add_listener(Listener {
                protocol: kind.listener_names()[usize::from(uses_tls)],
                address,
                tls: tls.clone(),
            });
            let options = ListenerOptions {
                tls,
                proxy: plugin.proxy_protocol,
                tls_timeout: self.timeouts[0],
                proxy_timeout: self.timeouts[1],
                socket: plugin.socket,
                protocol: kind.title(),
                slots: slots.clone(),
            };
            let task = accept(
                Arc::clone(&self.broker),
                socket,
                options,
                Arc::clone(&handler),
            );
            tasks.push(
                self.broker
                    .supervisor
                    .spawn("listener", task)
                    .abort_handle(),
            );
        }
        self.running.lock().push(RunningPlugin { kind, tls, tasks });
        Ok(())
    }

    /// Opens the listeners of the plugins that `config` enables, and closes the listeners and connections of the others.
    ///
    /// # Errors
    /// A port is in use or a certificate is unusable. The other plugins are changed nevertheless.
    pub fn apply_enabled(&self, config: &Config) -> Result<(), NodeError> {
        let mut result = Ok(());
        for (plugin, wanted) in self.plugins.iter().zip(&config.protocols.plugins) {
            let position = self
                .running
                .lock()
                .iter()
                .position(|running| running.kind == plugin.kind);
            match (position, wanted.enabled) {
                (None, true) => {
                    result =
                        result.and(BoundPlugin::open(plugin).and_then(|bound| self.serve(bound)))
                }
                (Some(position), false) => {
                    let running = self.running.lock().remove(position);
                    self.stop(&running);
                }
                _ => {}
            }
        }
        result
    }

    fn stop(&self, running: &RunningPlugin) {
        running.tasks.iter().for_each(AbortHandle::abort);
        self.api.remove_listeners(&running.kind.listener_names());
        if running.kind == PluginListener::Stream {
            *self.broker.stream_addresses.lock() = [None, None];
        }
        let title = running.kind.title();
        self.broker.allow_protocol(title, false);
        tracing::info!("stopped the {title} listeners");
    }

    /// Reloads the certificates of the open listeners, and returns the errors.
    pub fn reload_tls(&self, config: &Config) -> Vec<(&'static str, TlsError)> {
        let running = self.running.lock();
        let reload = |plugin: &ProtocolPlugin| {
            let server = running
                .iter()
                .find(|running| running.kind == plugin.kind)?
                .tls
                .as_ref()?;
            Some((plugin.tls_prefix, server.reload(&plugin.tls).err()?))
        };
        config.protocols.plugins.iter().filter_map(reload).collect()
    }
}
