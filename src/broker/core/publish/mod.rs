//! Admits, routes, traces and stores a message, and follows its outcome.

pub(crate) mod admission;
pub(crate) mod confirms;
pub(crate) mod context;
pub(crate) mod events;
pub(crate) mod flush;
pub(crate) mod message;
pub(crate) mod message_keys;
pub(crate) mod outgoing;
pub(crate) mod own_messages;
pub(crate) mod publish_options;
pub(crate) mod publish_run;
pub(crate) mod publisher;
pub(crate) mod queue_limits;
pub(crate) mod routes;
pub(crate) mod trace;
