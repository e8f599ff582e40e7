//! The errors of an endpoint. Their texts appear in the status of a shovel, a federation link or a migration.

use std::io;

use leveret_amqp::ProtocolError;
use leveret_base::BrokerError;
use leveret_net::tls::{TlsError, describe_error};

/// An error at a source or destination.
#[derive(Clone, Debug, thiserror::Error)]
pub enum EndpointError {
    /// The connection could not be opened, or has failed.
    #[error("{0}")]
    Connection(String),
    /// A broker refused a request or closed the connection.
    #[error("{text}")]
    Refused {
        /// The AMQP reply code.
        code: u16,
        /// The reply text, as an AMQP client receives it.
        text: String,
    },
    /// A broker could not be reached.
    #[error("{cause} ({end} {address})")]
    Unreachable {
        /// The broker's role, such as `source`.
        end: &'static str,
        /// Its URI, without credentials.
        address: String,
        /// The underlying error.
        cause: Box<EndpointError>,
    },
    /// The source's broker cancelled the consumer.
    #[error("the source queue is gone: its consumer was cancelled")]
    ConsumerCancelled,
    /// An error that the endpoint's user detected.
    #[error("{0}")]
    Other(&'static str),
}

impl EndpointError {
    /// Returns whether a broker has responded with this reply code.
    #[must_use]
    pub fn has_code(&self, wanted: u16) -> bool {
        matches!(self, Self::Refused { code, .. } if *code == wanted)
    }

    /// Returns whether a queue has an exclusive consumer. In AMQP 0-9-1, only the reply text tells that from a missing permission.
    #[must_use]
    pub fn is_exclusive_use(&self) -> bool {
        match self {
            Self::Unreachable { cause, .. } => cause.is_exclusive_use(),
            Self::Refused { code, text } => *code == 403 && text.contains("exclusive use"),
            _ => false,
        }
    }
}

impl From<io::Error> for EndpointError {
    fn from(error: io::Error) -> Self {
        Self::Connection(describe_error(&error))
    }
}

impl From<TlsError> for EndpointError {
    fn from(error: TlsError) -> Self {
        Self::Connection(error.to_string())
    }
}

impl From<BrokerError> for EndpointError {
    fn from(error: BrokerError) -> Self {
        Self::Refused {
            code: error.code.number(),
            text: ProtocolError::from(error).reply_text(),
        }
    }
}
