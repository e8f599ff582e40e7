//! The path from a socket to a protocol's session.
//!
//! [`accept`] runs a listener, with the PROXY protocol and TLS. [`run_session`] is the one connection loop. It connects a
//! [`ProtocolSession`] to the client API of `leveret-core`, and provides the login, heartbeats, back-pressure and WebSocket.

mod budget;
mod connection;
mod large_bodies;
mod listener;
mod output;
mod publish_hold;
mod request_queue;
mod session;
mod timers;
mod upgrade;
mod websocket;

pub use budget::WorkBudget;
pub use connection::run_session;
pub use large_bodies::LargeBodies;
pub use leveret_core::HalfRead;
pub use listener::{ConnectionHandler, IncomingConnection, ListenerOptions, accept};
pub use output::SessionOutput;
pub use publish_hold::PublishHold;
pub use request_queue::RequestQueue;
pub use session::{
    LoginFailure, ProtocolSession, SessionIo, SessionLogin, SessionPublish, SessionRequest,
    SocketEnd,
};
pub use timers::{SessionTimers, TimerEvent};
pub use upgrade::{AcceptedUpgrade, WebSocketOptions, websocket_handler};
pub use websocket::{CloseCode, WebSocketDecoder};
