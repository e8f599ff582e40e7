//! The AMQP 0-9-1 front end. [`Session`] is the sans-I/O state machine of one connection: bytes and answers in, bytes and requests out.
//!
//! It takes input while [`Session::wants_input`], and produces [`Request`]s. The broker answers each channel's requests in order, and may
//! deliver, confirm, return and cancel at any time. [`AmqpServer`] runs each session in the connection loop of `leveret-transport`.
//!
//! Invariants:
//! - A channel's commands run in order, with at most one awaiting an answer.
//! - The frames of a message are written contiguously.
//! - Delivery tags and confirm numbers count from 1 without gaps.
//! - Nothing more is sent on a channel after close-ok or the broker's close.
//!
//! `backlog_bytes_max` limits backlogs and unpolled requests, `max_message_size` limits bodies, and transactions have a byte limit. The
//! broker must limit unsettled deliveries and the output. It also handles sockets, clocks, queues, permissions and routing.
//!
//! Deliberate differences from RabbitMQ: frame-max may be as low as 4096, methods after a pending tx.commit wait instead of failing, and
//! unknown methods get 503.

mod answer;
mod channel;
mod channels;
mod close;
mod config;
mod confirms;
mod connection;
mod consume;
mod content;
mod core;
mod deliver;
mod frontend;
mod handshake;
mod publish;
mod request;
mod server;
mod settle;
mod topology;
mod tx;
mod unacked;

pub use config::SessionConfig;
pub use connection::Session;
pub use leveret_client::*;
pub use request::{ConnectionAnswer, Request};
#[cfg(feature = "sim")]
pub use server::pipe;
pub use server::{AmqpServer, AmqpSettings};

#[cfg(test)]
mod test;
