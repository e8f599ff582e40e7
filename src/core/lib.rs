//! F7, sockets meet sessions: one task per connection, routing, publishing, delivering, and the node's own workers.
//!
//! - `Node`: what every connection shares.
//! - `listener`: accepts; `proxy`, `tls`, `wire`: what is between a socket and AMQP.
//! - `clients`: the open connections, for limits and listings.
//! - `connection`: the loop around one session; `socket`: its bytes; `requests`, `answers`: what the session asks, and what it is told.
//! - `publish`, `consume`, `consumer`, `deliver`, `settle`, `close`: its verbs, each with what it keeps; `pushed`: what is on its way.
//! - `ahead`: what waits at its node for a client that works quickly.
//! - `firehose`: copies of what is published and delivered, for who traces.
//! - `receive`, `polls`, `attempts`: messages received without a connection, who waits for some, and who asks again.
//! - `direct`, `send`, `look`, `pick`: what is done for a user without a connection; `filter`: which messages are meant.
//! - `admission`: the checks and back-pressure for those publishes; `deadline`: the time limit of such a request; `holder`: its leases.
//! - `descriptors`: the file descriptors that client connections may use; `log_limit`: rate-limited log lines.
//! - `receipt`: leases that are ended or extended by whoever has their receipt.
//! - `story`, `held`: what becomes of traced messages, noted in the trace; `moved`: where traced queues go.
//! - `dead_letter`: the leader's side of dead-lettering.
//! - `inner`: the broker as a client of its own.
//! - `alarm`: memory and disk.
//! - `stats`, `meters`, `tally`: what is counted, of the node, of what is in it, and by each connection until it reports.
//!
//! Not here: openraft, the log, JSON.

mod admission;
mod ahead;
pub mod alarm;
mod answers;
mod attempts;
mod clients;
mod close;
mod confirms;
mod connection;
mod consume;
mod consumer;
mod dead_letter;
pub mod deadline;
mod death;
mod deeds;
mod deliver;
mod descriptors;
mod direct;
mod failures;
mod filter;
mod firehose;
mod get;
mod given;
mod held;
mod history;
mod holder;
mod inner;
pub mod listener;
mod log_limit;
mod login;
mod look;
mod meters;
mod moved;
mod node;
mod parts;
mod paused;
mod pick;
#[cfg(feature = "sim")]
pub mod pipe;
mod polls;
mod publish;
mod published;
mod pushed;
mod queues;
mod receipt;
mod receive;
mod rejected;
mod relay;
mod replies;
mod requests;
mod retained;
mod routes;
mod send;
mod settle;
mod socket;
mod stats;
mod story;
mod stream;
mod tally;
mod wishes;

pub use admission::MessageOrigin;
pub use attempts::Attempts;
pub use clients::{ChannelView, Client, ConsumerView, Described, watch_access};
pub use dead_letter::run as run_set_effects;
pub use death::death_reason;
pub use descriptors::{ConnectionSlot, ListenerKind, raise_descriptor_limit};
pub use direct::{Direct, Got, Refused, Settled};
pub use failures::Failures;
pub use filter::{Filter, Filtered};
pub use inner::connect as connect_inner;
pub use look::{Found, Page, Wanted, look_here};
pub use meters::{COUNTS, ChannelMeter, Count, Counts, Meters, VhostMeter};
pub use moved::watch_moves;
pub use node::{Access, Node, NodeOptions, ObjectLimits};
pub use pick::{MOVED_COUNT, PickAction, Picked, Place};
pub use receipt::outcome;
pub use receive::{Receive, Received, Redeemed};
pub use relay::run as run_relay;
pub use send::{PATIENT_WAIT, Publication, Sending};
pub use stats::{QueueType, Stats, Typed};
pub use wishes::fifo;
