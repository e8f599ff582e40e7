//! The path from a socket to a protocol's session.
//!
//! [`accept`] runs a listener for any protocol, with the PROXY protocol and TLS. AMQP 1.0, MQTT, STOMP and the stream protocol also share
//! WebSocket and one connection loop, [`run_session`], which connects a [`ProtocolSession`] to the client API of `leveret-core`.
//! AMQP 0-9-1 has its own loop.

mod budget;
mod connection;
mod listener;
mod output;
mod session;
mod upgrade;
mod websocket;

pub use budget::WorkBudget;
pub use connection::run_session;
pub use listener::{ConnectionHandler, IncomingConnection, ListenerOptions, accept};
pub use output::SessionOutput;
pub use session::{
    LoginFailure, ProtocolSession, SessionIo, SessionLogin, SessionPublish, SessionRequest,
};
pub use upgrade::{AcceptedUpgrade, WebSocketOptions, websocket_handler};
pub use websocket::{CloseCode, WebSocketDecoder};
