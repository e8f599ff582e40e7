//! Connects to a shovel's source or destination. The AMQP client is lapin, and this file provides its transport.
//!
//! The local cluster is reached through [`connect_inner`], and other brokers over TCP. With TLS, lapin uses one end of a local socket pair,
//! and a separate task relays the bytes through rustls. Frames are limited to [`FRAME_MAX`], because lapin buffers 32 of them in each
//! direction. Connecting is limited to [`CONNECT_TIMEOUT`].

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_compat::CompatExt;
use lapin::tcp::AsyncTcpStream;
use lapin::uri::{
    AMQPAuthority, AMQPQueryString, AMQPScheme, AMQPUri, AMQPUserInfo, SASLMechanism,
};
use lapin::{Connection, ConnectionProperties};
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::uri::ShovelUri;
use leveret_amqp_server::connect_inner;
use leveret_core::Broker;
use leveret_net::tls::{TlsClientOptions, TlsError, build_client};
use leveret_runtime::socket_pair;

/// The maximum frame size in bytes.
const FRAME_MAX: u32 = 32 * 1024;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// The user name sent on a trusted internal connection, where it is not checked.
const INTERNAL_USER: &str = "none";
/// The user name and password that RabbitMQ's client uses by default.
const DEFAULT_USER: &str = "guest";

/// An error at a shovel's source or destination.
#[derive(Debug, thiserror::Error)]
pub(super) enum ShovelError {
    /// An I/O error before the AMQP handshake.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// An error in the certificates or keys that the URI refers to.
    #[error("{0}")]
    Tls(#[from] TlsError),
    /// An error from the broker, or the loss of the connection.
    #[error("{}", broker_message(.0))]
    Amqp(#[from] lapin::Error),
    /// The source or destination could not be reached.
    #[error("{cause} ({end} {address})")]
    Unreachable {
        /// `source` or `destination`.
        end: &'static str,
        /// Its URI, without credentials.
        address: String,
        /// The underlying error.
        cause: Box<ShovelError>,
    },
    /// An error that the shovel itself detected.
    #[error("{0}")]
    Other(&'static str),
}

/// Returns the broker's error text if there is one, and otherwise lapin's.
fn broker_message(error: &lapin::Error) -> String {
    match error.kind() {
        lapin::ErrorKind::ProtocolError(error) => error.get_message().to_string(),
        _ => error.to_string(),
    }
}

/// Connects to one `end`, the source or the destination. `name` is the client-provided connection name.
pub(super) async fn connect(
    node: &Arc<Broker>,
    end: &'static str,
    uri: &ShovelUri,
    name: &str,
) -> Result<Connection, ShovelError> {
    let connecting = async {
        let stream = match (&uri.host, &uri.tls) {
            (None, _) => connect_inner(node, uri.login.is_none()).await?,
            (Some((host, port)), None) => TcpStream::connect((host.as_str(), *port)).await?,
            (Some((host, port)), Some(tls)) => connect_tls(node, host, *port, tls).await?,
        };
        stream.set_nodelay(true)?;
        open(uri, stream, name).await
    };
    let limit = uri.connection_timeout.map(Duration::from_millis);
    let limit = limit.unwrap_or(CONNECT_TIMEOUT).min(CONNECT_TIMEOUT);
    let connected = tokio::time::timeout(limit, connecting).await;
    let connected = connected.unwrap_or(Err(ShovelError::Other("connection timed out")));
    connected.map_err(|cause| ShovelError::Unreachable {
        end,
        address: uri.redacted.clone(),
        cause: Box::new(cause),
    })
}

async fn open(uri: &ShovelUri, stream: TcpStream, name: &str) -> Result<Connection, ShovelError> {
    let (username, password) = match (&uri.login, &uri.host) {
        (Some(login), _) => login.clone(),
        (None, None) => (INTERNAL_USER.to_owned(), String::new()),
        (None, Some(_)) => (DEFAULT_USER.to_owned(), DEFAULT_USER.to_owned()),
    };
    let (host, port) = uri.host.clone().unwrap_or_default();
    let address = AMQPUri {
        scheme: AMQPScheme::AMQP,
        authority: AMQPAuthority {
            userinfo: AMQPUserInfo { username, password },
            host,
            port,
        },
        vhost: uri.vhost.clone(),
        query: AMQPQueryString {
            frame_max: Some(uri.frame_max.unwrap_or(FRAME_MAX).min(FRAME_MAX)),
            channel_max: uri.channel_max,
            heartbeat: uri.heartbeat,
            connection_timeout: None,
            auth_mechanism: uri.external.then_some(SASLMechanism::External),
        },
    };
    let properties = ConnectionProperties::default().with_connection_name(name.into());
    let runtime = lapin::runtime::default_runtime()?;
    // lapin calls the connector only once, because its automatic recovery is off.
    let stream = Mutex::new(Some(stream));
    let connector = async move |_, _| {
        let stream = stream.lock().take();
        let stream = stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected))?;
        Ok(AsyncTcpStream::Plain(stream.compat()))
    };
    Ok(Connection::connector(address, runtime, connector, properties).await?)
}

async fn connect_tls(
    node: &Arc<Broker>,
    host: &str,
    port: u16,
    options: &TlsClientOptions,
) -> Result<TcpStream, ShovelError> {
    let config = build_client(options)?;
    let server_name = options.server_name.as_deref().unwrap_or(host).to_owned();
    let server_name = ServerName::try_from(server_name)
        .map_err(|_| ShovelError::Other("the host is not a valid TLS server name"))?;
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    let mut outer = TlsConnector::from(Arc::new(config))
        .connect(server_name, stream)
        .await?;
    let (client, mut inner) = socket_pair().await?;
    node.supervisor.spawn("shovel tls", async move {
        // When either side closes, the socket pair closes and lapin notices.
        if let Err(error) = tokio::io::copy_bidirectional(&mut inner, &mut outer).await {
            tracing::debug!(%error, "a shovel's TLS connection ended");
        }
    });
    Ok(client)
}
