//! The protocol-neutral broker core, and the client API that every front end uses.
//!
//! The core owns permissions, admission, routing, confirms, tracing, statistics and cleanup. A front end owns framing and error codes.
//!
//! - [`Broker`] is the state that all clients of a node share. [`Broker::login`] turns credentials into a [`Principal`].
//! - [`ClientHandle`] serves a protocol with connections, and calls back its [`Frontend`].
//! - [`DirectClient`] serves a protocol with independent requests, such as HTTP. Its methods are `async` and return their result.
//!
//! Both publish through `publisher`, and change the topology through `queues` and `requests`.
//!
//! The other modules are:
//!
//! - A connection's operations: `open`, `publish`, `transactions`, `consume`, `credit`, `deliver`, `lease_ahead`, `get`, `settle`, `close`.
//! - A request's operations: `send`, `receive` (with `polls` and `attempts`), `receipt`, `peek`, `pick`, and their time limit,
//!   [`deadline`].
//! - Background workers: `dead_letter` (with `delayed_routing`), `delayed_queues`, `reply_relay`, [`alarm`].
//! - Observation: `stats`, `meters` and `tally` count; `message_trace` and `firehose` trace; `clients` lists connections;
//!   `events` feeds the event exchange.
//!
//! This crate does not depend on openraft, the log or any protocol's framing.

mod admission;
pub mod alarm;
mod alarm_scope;
mod annotations;
mod answers;
mod attempts;
mod audit_events;
mod authorization;
mod backlog;
mod claim;
mod clients;
mod close;
mod confirms;
mod connection;
mod consume;
mod consumer;
mod context;
mod credit;
mod dead_letter;
mod dead_letter_proof;
mod dead_letter_routing;
mod dead_letter_rules;
mod dead_letter_tracker;
pub mod deadline;
mod death;
mod delayed_queues;
mod delayed_routing;
mod deliver;
mod descriptors;
mod direct;
mod events;
mod filter;
mod firehose;
mod flush;
mod get;
mod handle;
mod history;
mod holder;
mod inbox;
mod lease_ahead;
mod lease_pool;
mod links;
mod loading;
mod log_limit;
mod login;
mod login_failures;
mod message_trace;
mod meters;
mod no_ack;
mod node;
mod open;
mod parts;
mod paused;
mod peek;
mod peers;
mod pick;
mod polls;
mod protocol_counters;
mod publish;
mod publish_options;
mod publish_run;
mod published_queues;
mod publisher;
mod queue_limits;
mod queue_move_trace;
mod queue_settings;
mod queues;
mod receipt;
mod receive;
mod rejected;
mod replies;
mod reply_relay;
mod requests;
mod resources;
mod routes;
mod send;
mod sessions;
mod settle;
mod stats;
mod stream;
mod stream_access;
mod stream_cursor;
mod stream_errors;
mod tally;
mod traced_deliveries;
mod traced_publishes;
mod transactions;
mod wake;

pub use admission::MessageOrigin;
pub use attempts::ReceiveAttempts;
pub use authorization::CREDENTIAL_EXPIRED;
pub use clients::{
    AcceptedConnection, ChannelView, Client, ConnectionDetails, ConnectionInfo, ConsumerView,
    watch_access,
};
pub use context::Endpoints;
pub use dead_letter::run as run_set_effects;
pub use death::death_reason;
pub use descriptors::{
    ConnectionSlot, ListenerKind, descriptor_limit, open_descriptors, raise_descriptor_limit,
};
pub use direct::{DirectClient, FetchedMessage, PublishFailure};
pub use events::{BrokerEvent, publish_events};
pub use filter::{FilterableMessage, MessageFilter};
pub use handle::ClientHandle;
pub use leveret_client::{Frontend, SettleOutcome};
pub use leveret_cluster::{DecryptedAccessKey, RunnerAssignments};
pub use leveret_queue::set::{Overflow, QueueDemand, QueueStats};
pub use leveret_queue::set::{
    StreamQuery, StreamStart, StreamView, TrackingAction, stream_publisher_source,
};
pub use leveret_topology::Principal;
pub use links::{LINK_PRODUCT, SEQUENCE_HEADER_ARGUMENT, read_sequence, take_sequence};
pub use login::{
    Authenticator, ClaimedIdentity, InternalAuthenticator, LoginError, LoginRequest, LoginTransport,
};
pub use meters::{
    ChannelMeter, MESSAGE_COUNTERS, MessageCounter, MessageCounts, Meters, VhostMeter,
};
pub use node::{AccessConfig, Broker, NodeOptions, ObjectLimits};
pub use peek::{PeekPage, PeekQuery, PeekedMessage, peek_local};
pub use pick::{MOVED_COUNT, MessageLocation, PickAction, PickOutcome};
pub use protocol_counters::{
    ProtocolCounter, ProtocolGauge, ProtocolHistogram, ProtocolLabel, QueueTypeCounter,
};
pub use publish_options::fifo;
pub use publish_run::AppendToRun;
pub use published_queues::PublishedQueues;
pub use queue_move_trace::trace_queue_moves;
pub use receipt::parse_outcome;
pub use receive::{ReceiptResult, ReceiveRequest, ReceivedMessage};
pub use reply_relay::run as run_relay;
pub use send::{LONG_CONFIRM_TIMEOUT, PendingPublishes, Publication};
pub use stats::{QueueType, Stats};
pub use stream_access::TrackingResult;
pub use stream_errors::StreamErrorCounters;
