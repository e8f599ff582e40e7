//! The errors that end one attempt of a shovel. Their texts appear in its status.

use std::io;

use leveret_amqp::ProtocolError;
use leveret_base::BrokerError;
use leveret_net::tls::TlsError;

/// An error at a shovel's source or destination.
#[derive(Debug, thiserror::Error)]
pub(super) enum ShovelError {
    /// An I/O error before the AMQP handshake.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// An error in the certificates or keys that the URI refers to.
    #[error("{0}")]
    Tls(#[from] TlsError),
    /// An error from another broker, or the loss of the connection to it.
    #[error("{}", broker_message(.0))]
    Remote(#[from] lapin::Error),
    /// An error from this cluster, in the words that an AMQP client would receive.
    #[error("{}", ProtocolError::from(.0.clone()).reply_text())]
    Local(#[from] BrokerError),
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
    /// The source's broker cancelled the consumer.
    #[error("the source queue is gone: the shovel's consumer was cancelled")]
    ConsumerCancelled,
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
