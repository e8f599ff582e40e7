//! Serves the connections of a listener, each with the settings that were current when it was accepted.

mod connection;
#[cfg(feature = "sim")]
pub mod pipe;
mod protocol_header;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use leveret_amqp::{AMQPValue, LongString};
use leveret_core::Broker;
use leveret_runtime::BoxedTask;
use leveret_transport::{ConnectionHandler, IncomingConnection, run_session};

use crate::{Session, SessionConfig};

/// The server property that holds the cluster name.
const CLUSTER_NAME: &str = "cluster_name";

/// The protocol limits and server properties of new connections. A connection keeps those that it started with.
#[derive(Clone, Debug, Default)]
pub struct AmqpSettings {
    /// The settings without TLS.
    pub plain: Arc<SessionConfig>,
    /// The settings with TLS, where a client certificate may authenticate a user.
    pub tls: Arc<SessionConfig>,
}

/// The state that the AMQP connections of a node share.
pub struct AmqpServer {
    broker: Arc<Broker>,
    settings: Mutex<AmqpSettings>,
}

impl AmqpServer {
    /// Creates the front end of a broker.
    #[must_use]
    pub fn new(broker: Arc<Broker>, settings: AmqpSettings) -> Arc<Self> {
        let settings = Mutex::new(settings);
        Arc::new(Self { broker, settings })
    }

    /// Returns the function that serves a listener's connections. Those whose protocol header `is_other` recognises go to `other`.
    #[must_use]
    pub fn handler(
        self: &Arc<Self>,
        is_other: fn(&[u8]) -> bool,
        other: ConnectionHandler,
    ) -> ConnectionHandler {
        let server = Arc::clone(self);
        Arc::new(move |incoming| {
            Box::pin(protocol_header::serve(
                Arc::clone(&server),
                incoming,
                (is_other, Arc::clone(&other)),
            ))
        })
    }

    /// Replaces the settings for new connections.
    pub fn reload(&self, settings: AmqpSettings) {
        *self.settings.lock() = settings;
    }

    fn handshake_timeout(&self) -> Duration {
        Duration::from_millis(self.settings.lock().plain.handshake_timeout.0)
    }

    /// Runs a connection to its end. `waited` is the time that its protocol header has taken.
    fn run(&self, incoming: IncomingConnection, waited: Duration) -> BoxedTask {
        let session = Session::new(self.session_config(incoming.uses_tls()));
        let login_timeout = self.handshake_timeout().saturating_sub(waited);
        run_session(
            incoming,
            (session, None),
            login_timeout,
            ((), |(), _, task| match task {}),
            |(), _| None,
        )
    }

    /// Returns the settings for a new connection, with the current cluster name among the server properties.
    fn session_config(&self, with_tls: bool) -> Arc<SessionConfig> {
        let name = AMQPValue::LongString(LongString::from(self.broker.cluster_name()));
        let mut settings = self.settings.lock();
        let config = if with_tls {
            &mut settings.tls
        } else {
            &mut settings.plain
        };
        if config.server_properties.inner().get(CLUSTER_NAME) != Some(&name) {
            let properties = &mut Arc::make_mut(config).server_properties;
            properties.insert(CLUSTER_NAME.into(), name);
        }
        Arc::clone(config)
    }
}
