//! The protocol-neutral broker core, and the client API that every front end uses.
//!
//! The core owns permissions, admission, routing, confirms, tracing, statistics and cleanup. A front end owns framing and error codes.
//! Each module is a layer, and uses only the layers below it:
//!
//! | Module | Contents |
//! | --- | --- |
//! | `connection` | [`ClientHandle`], which serves a protocol with connections and calls back its [`Frontend`] |
//! | `consume` | A connection's consumers and gets |
//! | `work` | A connection's queue of deliveries and results, and its tasks |
//! | `direct` | [`DirectClient`], which serves a protocol with independent requests, such as HTTP |
//! | `forward` | The forwarder, which takes dead letters, delayed messages and committed publishes to their queues |
//! | `definitions` | Declares, changes and deletes queues and exchanges |
//! | `publish` | Admits, routes, traces and stores a message, and follows its outcome |
//! | `node` | [`Broker`]: the state that all clients of a node share |
//! | `rules`, `observe` | Functions on messages; counters |
//!
//! This crate does not depend on openraft, the log or any protocol's framing.

mod connection;
mod consume;
mod definitions;
mod direct;
mod forward;
mod node;
mod observe;
mod publish;
mod rules;
mod work;

pub use connection::handle::ClientHandle;
pub use direct::bindings::BindingChange;
pub use direct::message_keys::KeyOutcome;
pub use direct::peek::{PeekPage, PeekQuery, PeekedMessage, peek_local};
pub use direct::pick::{MOVED_COUNT, MessageLocation, PickAction, PickOutcome};
pub use direct::receive::{ReceiptResult, ReceiveRequest, ReceivedMessage};
pub use direct::send::{LONG_CONFIRM_TIMEOUT, PendingPublishes};
pub use direct::{DirectClient, FetchedMessage, PublishFailure};
pub use forward::run as run_set_effects;
pub use leveret_client::{Frontend, SettleOutcome};
pub use leveret_control::{DecryptedAccessKey, LeaderRounds, NextRound, RunnerAssignments};
pub use leveret_control::{LeaseStatus, next_change};
pub use leveret_queue::set::{KeyChange, ReachedLimit, Reply, mqtt};
pub use leveret_queue::set::{
    Overflow, QueueDemand, QueueStats, ReadFrom, StreamQuery, StreamStart, StreamView,
    TrackingAction, stream_publisher_source,
};
pub use leveret_topology::Principal;
pub use node::access::clients::{
    AcceptedConnection, ChannelView, Client, ConnectionDetails, ConnectionInfo, ConsumerView,
    Endpoints, watch_access,
};
pub use node::access::login::{
    Authenticator, ClaimedIdentity, InternalAuthenticator, LoginError, LoginRequest, LoginTransport,
};
pub use node::attempts::ReceiveAttempts;
pub use node::events::BrokerEvent;
pub use node::forwarding::{HeldUpList, Obstacle};
pub use node::limits::descriptors::{
    ConnectionSlot, descriptor_limit, open_descriptors, raise_descriptor_limit,
};
pub use node::limits::half_read::{HalfRead, UNRESERVED_BYTES};
pub use node::limits::output_files::OutputFile;
pub use node::limits::{alarm, memory};
pub use node::links::LINK_PRODUCT;
pub use node::lost_queues::watch_lost_queues;
pub use node::mqtt_shards::ShardAccess;
pub use node::queue_move_trace::trace_queue_moves;
pub use node::receipt::parse_outcome;
pub use node::stream_access::TrackingResult;
pub use node::{AccessConfig, Broker, NodeOptions, ObjectLimits, deadline};
pub use observe::meters::{
    ChannelMeter, MESSAGE_COUNTERS, MessageCounter, MessageCounts, Meters, VhostMeter,
};
pub use observe::protocol_counters::{
    ProtocolCounter, ProtocolGauge, ProtocolHistogram, ProtocolLabel, QueueTypeCounter,
};
pub use observe::published_queues::PublishedQueues;
pub use observe::stats::{ListenerKind, QueueType, Stats};
pub use observe::stream_errors::StreamErrorCounters;
pub use publish::admission::MessageOrigin;
pub use publish::events::publish_events;
pub use publish::message::Publication;
pub use publish::message_keys::message_key;
pub use publish::publish_options::fifo;
pub use publish::publish_run::AppendToRun;
pub use rules::death::death_reason;
pub use rules::filter::{FilterableMessage, MessageFilter};
pub use rules::headers::{
    IGNORE_LIMITS_ARGUMENT, SEQUENCE_HEADER_ARGUMENT, read_sequence, take_sequence,
};
