//! The state that every client has, with or without a connection.

use std::net::SocketAddr;
use std::sync::Arc;

use leveret_cluster::Mailbox;

use super::firehose::FirehoseState;
use super::flush::UnflushedSets;
use super::message_trace::ConnectionTrace;
use super::publisher::PublisherState;
use super::queues::Caller;
use super::tally::Tally;

/// The two ends of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Endpoints {
    /// The client's address, as reported by a load balancer if there is one.
    pub peer: SocketAddr,
    /// The broker's address.
    pub local: SocketAddr,
}

/// A client's identity, its commands in flight, its statistics and its trace events. A connection has one for as long as it is open, and an
/// HTTP request for as long as it waits for its confirms.
pub(super) struct ClientContext {
    pub caller: Caller,
    /// `None` for a client without a connection.
    pub endpoints: Option<Endpoints>,
    /// The name that the client gave its connection.
    pub name: String,
    /// Receives the results of the client's commands.
    pub mailbox: Arc<Mailbox>,
    pub publisher: PublisherState,
    pub pushed: UnflushedSets,
    pub firehose: FirehoseState,
    pub trace_events: ConnectionTrace,
    pub tally: Tally,
}

impl ClientContext {
    pub fn new(caller: Caller, endpoints: Option<Endpoints>) -> Self {
        Self {
            caller,
            endpoints,
            name: String::new(),
            mailbox: Arc::default(),
            publisher: PublisherState::default(),
            pushed: UnflushedSets::default(),
            firehose: FirehoseState::default(),
            trace_events: ConnectionTrace::default(),
            tally: Tally::default(),
        }
    }
}
