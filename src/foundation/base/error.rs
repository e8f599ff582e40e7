//! The errors that the broker reports to clients, whatever their protocol.

use std::fmt;

/// The kind of a [`BrokerError`]. Each front end maps it to its protocol's own error codes.
///
/// The numbers and names are those of RabbitMQ's reply codes, which the management API shows as well.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u16)]
pub enum ErrorCode {
    /// The node is shutting down, or cannot reach a broker set.
    ConnectionForced = 320,
    /// The user lacks a permission.
    AccessRefused = 403,
    /// The queue, exchange or vhost does not exist.
    NotFound = 404,
    /// Another connection has exclusive use of the queue.
    ResourceLocked = 405,
    /// The request is invalid, or conflicts with the current state.
    PreconditionFailed = 406,
    /// An alarm or back-pressure prevents the request for now. The client may retry it.
    ResourceError = 506,
    /// A limit is reached, or the user may not use the vhost.
    NotAllowed = 530,
    /// The queue type does not support the operation.
    NotImplemented = 540,
    /// The broker has failed.
    InternalError = 541,
}

impl ErrorCode {
    /// Returns the code's number.
    #[must_use]
    pub fn number(self) -> u16 {
        self as u16
    }

    /// Returns whether the error ends the client's connection, rather than only its channel.
    #[must_use]
    pub fn is_fatal(self) -> bool {
        self.number() >= 500 || self == Self::ConnectionForced
    }

    /// Returns the code's name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::ConnectionForced => "CONNECTION_FORCED",
            Self::AccessRefused => "ACCESS_REFUSED",
            Self::NotFound => "NOT_FOUND",
            Self::ResourceLocked => "RESOURCE_LOCKED",
            Self::PreconditionFailed => "PRECONDITION_FAILED",
            Self::ResourceError => "RESOURCE_ERROR",
            Self::NotAllowed => "NOT_ALLOWED",
            Self::NotImplemented => "NOT_IMPLEMENTED",
            Self::InternalError => "INTERNAL_ERROR",
        }
    }
}

/// The cause of an error, where a caller must know more than its code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ErrorCause {
    /// The code says all that a caller needs.
    #[default]
    Other,
    /// The user lacks a permission for a queue, an exchange or a topic.
    MissingPermission,
    /// A message's `user_id` names another user.
    WrongUserId,
    /// The vhost or the cluster has the most queues that it may have.
    QueueLimit,
    /// The cluster has the most exchanges that it may have.
    ExchangeLimit,
    /// No exchange type has this name.
    UnknownExchangeType,
    /// A queue has refused a transaction's publish.
    CommitRefused,
    /// A commit may or may not have taken effect.
    CommitOutcomeUnknown,
    /// The token with which a connection has logged in has expired.
    CredentialExpired,
    /// Another connection has taken over an MQTT client's session.
    SessionTakenOver,
}

/// The reason that the broker refused a client's request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct BrokerError {
    /// The kind of error.
    pub code: ErrorCode,
    /// The detail that callers act on.
    pub cause: ErrorCause,
    /// The explanation for the user. Where RabbitMQ has the same error, this is RabbitMQ's text.
    pub text: String,
}

impl BrokerError {
    /// Creates an error.
    pub fn new(code: ErrorCode, text: impl Into<String>) -> Self {
        let text = text.into();
        Self {
            code,
            cause: ErrorCause::Other,
            text,
        }
    }

    /// Adds the cause.
    #[must_use]
    pub fn caused_by(self, cause: ErrorCause) -> Self {
        Self { cause, ..self }
    }

    /// Returns the error with which the broker ends a connection.
    pub fn forced(text: impl Into<String>) -> Self {
        Self::new(ErrorCode::ConnectionForced, text)
    }

    /// Returns the error for a request that was interrupted because the node is stopping.
    #[must_use]
    pub fn shutdown() -> Self {
        Self::forced("broker forced connection closure with reason 'shutdown'")
    }
}

impl fmt::Display for BrokerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.code.number(), self.code.name())?;
        if !self.text.is_empty() {
            write!(f, " - {}", self.text)?;
        }
        Ok(())
    }
}
