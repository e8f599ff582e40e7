//! The state that every client has, with or without a connection.

use std::sync::Arc;

use leveret_control::Mailbox;
use leveret_queue::set::KeyRole;

use crate::node::access::clients::Endpoints;
use crate::node::caller::Caller;
use crate::observe::tally::Tally;
use crate::publish::flush::UnflushedSets;
use crate::publish::publisher::Publisher;
use crate::publish::routes::RouteCache;
use crate::publish::trace::firehose::FirehoseState;
use crate::publish::trace::message_trace::ConnectionTrace;

/// A client's identity, its commands in flight, its statistics and its trace events. A connection has one for as long as it is open, and an
/// HTTP request for as long as it waits for its confirms.
pub(crate) struct ClientContext {
    pub caller: Caller,
    /// `None` for a client without a connection.
    pub endpoints: Option<Endpoints>,
    /// The name that the client gave its connection.
    pub name: String,
    /// Receives the results of the client's commands.
    pub mailbox: Arc<Mailbox>,
    pub publisher: Publisher,
    pub routes: RouteCache,
    /// Whether the client has published. If so, a full outbox applies back-pressure to it.
    pub has_published: bool,
    pub key_role: KeyRole,
    pub pushed: UnflushedSets,
    pub firehose: FirehoseState,
    pub trace_events: ConnectionTrace,
    pub tally: Tally,
}

impl ClientContext {
    pub fn new(caller: Caller, endpoints: Option<Endpoints>) -> Self {
        let mailbox = Arc::default();
        Self {
            caller,
            endpoints,
            name: String::new(),
            publisher: Publisher::new(Arc::clone(&mailbox)),
            mailbox,
            routes: RouteCache::default(),
            has_published: false,
            key_role: KeyRole::Published,
            pushed: UnflushedSets::default(),
            firehose: FirehoseState::default(),
            trace_events: ConnectionTrace::default(),
            tally: Tally::default(),
        }
    }
}
