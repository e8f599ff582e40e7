//! Connects sockets to sessions: one task per connection, routing, publishing, delivery, and the node's background workers.
//!
//! - `Broker`: the state that all connections share.
//! - `listener`: accepts connections; `proxy`, `tls`, `wire`: the transport below AMQP.
//! - `clients`: the open connections, for limits and listings.
//! - `connection`: the loop around one session; `socket`: its I/O; `requests`, `answers`: the session's requests and their results.
//! - `publish`, `consume`, `consumer`, `deliver`, `settle`, `close`: a connection's operations and their state; `pushed`: its commands in
//!   flight.
//! - `ahead`: messages leased in advance for a fast consumer.
//! - `firehose`: copies of published and delivered messages, for `rabbitmqctl trace_on`.
//! - `receive`, `polls`, `attempts`: receiving without a connection, long polls, and retried receives.
//! - `direct`, `send`, `look`, `pick`: operations for a user without a connection; `filter`: message selection.
//! - `admission`: the checks and back-pressure for those publishes; `deadline`: the time limit of such a request; `holder`: its leases.
//! - `descriptors`: the file descriptors that client connections may use; `log_limit`: rate-limited log lines.
//! - `receipt`: settling or extending a lease by its receipt.
//! - `story`, `held`: message trace events; `moved`: trace events for queue moves.
//! - `dead_letter`: the leader's side of dead-lettering.
//! - `inner`: the broker's AMQP connections to itself.
//! - `alarm`: memory and disk alarms.
//! - `stats`, `meters`, `tally`: counters for the node, for its channels, exchanges and vhosts, and for each connection until it reports
//!   them.
//!
//! This layer does not use openraft, the log or JSON.

mod admission;
pub mod alarm;
mod answers;
mod attempts;
mod audit_events;
mod clients;
mod close;
mod confirms;
mod connection;
mod consume;
mod consumer;
mod dead_letter;
mod dead_letter_tracker;
pub mod deadline;
mod death;
mod deliver;
mod descriptors;
mod direct;
mod filter;
mod firehose;
mod flush;
mod get;
mod history;
mod holder;
mod internal_connection;
mod lease_ahead;
pub mod listener;
mod log_limit;
mod login;
mod login_failures;
mod message_trace;
mod meters;
mod node;
mod parts;
mod paused;
mod peek;
mod pick;
#[cfg(feature = "sim")]
pub mod pipe;
mod polls;
mod publish;
mod publish_options;
mod queue_move_trace;
mod queue_settings;
mod queues;
mod receipt;
mod receive;
mod rejected;
mod replies;
mod reply_relay;
mod requests;
mod routes;
mod send;
mod settle;
mod socket;
mod stats;
mod stream;
mod tally;
mod traced_deliveries;
mod traced_publishes;

pub use admission::MessageOrigin;
pub use attempts::ReceiveAttempts;
pub use clients::{ChannelView, Client, ConnectionDetails, ConsumerView, watch_access};
pub use dead_letter::run as run_set_effects;
pub use death::death_reason;
pub use descriptors::{ConnectionSlot, ListenerKind, raise_descriptor_limit};
pub use direct::{DirectClient, FetchedMessage, GetSettlement, PublishFailure};
pub use filter::{FilterableMessage, MessageFilter};
pub use internal_connection::connect as connect_inner;
pub use login_failures::LoginFailures;
pub use meters::{
    ChannelMeter, MESSAGE_COUNTERS, MessageCounter, MessageCounts, Meters, VhostMeter,
};
pub use node::{AccessConfig, Broker, NodeOptions, ObjectLimits};
pub use peek::{PeekPage, PeekQuery, PeekedMessage, peek_local};
pub use pick::{MOVED_COUNT, MessageLocation, PickAction, PickOutcome};
pub use publish_options::fifo;
pub use queue_move_trace::trace_queue_moves;
pub use receipt::parse_outcome;
pub use receive::{ReceiptResult, ReceiveRequest, ReceivedMessage};
pub use reply_relay::run as run_relay;
pub use send::{LONG_CONFIRM_TIMEOUT, PendingPublishes, Publication};
pub use stats::{QueueType, QueueTypeCounter, Stats};
