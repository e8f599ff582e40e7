//! Declares, changes and deletes queues and exchanges, in the topology and in the broker sets.

pub(crate) mod delayed_queues;
pub(crate) mod events;
pub(crate) mod history;
pub(crate) mod parts;
pub(crate) mod queue_settings;
pub(crate) mod queues;
pub(crate) mod requests;
pub(crate) mod sessions;
mod unknown_arguments;
