//! The requests that a session makes of the broker, and the answers to those that concern the whole connection.
//!
//! A channel request that needs an answer makes its channel busy. Later frames on that channel wait in a bounded backlog until the answer
//! arrives, so a channel's methods run in order. Other channels are not affected.

use bytes::Bytes;

use leveret_amqp::ProtocolError;
use leveret_base::ChannelId;
use leveret_client::{ChannelRequest, Credentials};

/// A request from the connection or one of its channels.
#[derive(Clone, Debug)]
pub enum Request {
    /// Check a login. Answer: [`ConnectionAnswer::LoggedIn`] or [`ConnectionAnswer::LoginRefused`].
    Login {
        mechanism: String,
        credentials: Credentials,
    },
    /// connection.open. Answer: [`ConnectionAnswer::Opened`] or [`ConnectionAnswer::Failed`].
    Open { vhost: String },
    /// connection.update-secret. Answer: [`ConnectionAnswer::Done`] or [`ConnectionAnswer::Failed`].
    UpdateSecret { secret: Bytes },
    /// Either side is closing the connection: drop every channel, consumer and exclusive queue. Answer: [`ConnectionAnswer::Done`], after
    /// which close or close-ok is sent.
    CloseConnection,
    /// A channel-level request.
    Channel(ChannelId, ChannelRequest),
}

/// Answer to a connection-level request.
#[derive(Clone, Debug)]
pub enum ConnectionAnswer {
    /// The login succeeded, and the session sends connection.tune.
    LoggedIn { user: String, impersonator: bool },
    /// The login failed. Clients that support it get a 403 close; for the others, the socket is closed after a delay.
    LoginRefused,
    /// The session sends connection.open-ok.
    Opened,
    /// Done.
    Done,
    /// connection.close with this error.
    Failed(ProtocolError),
}
