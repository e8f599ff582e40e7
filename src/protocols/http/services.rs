//! The cluster-wide queries that an HTTP front end needs. The management crate implements them, because it owns the requests between nodes.

use futures_util::future::BoxFuture;
use serde_json::Value;

use leveret_base::Timestamp;
use leveret_queue::set::QueueStats;
use leveret_topology::QueueRecord;

use crate::TimeLimits;

/// Operations that involve other nodes. They act as the operator, so the caller checks permissions first.
pub trait ClusterServices: Send + Sync {
    /// Returns the time limits of HTTP requests.
    fn time_limits(&self) -> TimeLimits;

    /// Returns the reason why this node cannot serve requests now, if there is one.
    fn unavailable_reason(&self) -> Option<String>;

    /// Returns the current statistics of these queues, in the same order. An unreachable partition counts as empty.
    fn queue_stats<'a>(&'a self, queues: &'a [QueueRecord]) -> BoxFuture<'a, Vec<QueueStats>>;

    /// Returns the publish time of a queue's oldest ready message. `None` if there is none, or if a partition is unreachable.
    fn oldest_ready_time<'a>(&'a self, queue: &'a QueueRecord) -> BoxFuture<'a, Option<Timestamp>>;

    /// Defines and starts a shovel. A finished shovel with the same name is restarted.
    fn start_shovel<'a>(
        &'a self,
        vhost: &'a str,
        name: &'a str,
        definition: &'a Value,
    ) -> BoxFuture<'a, Result<(), ShovelRefused>>;

    /// Returns a shovel's status as the management API lists it, or `None` if it is not defined.
    fn shovel_status<'a>(&'a self, vhost: &'a str, name: &'a str) -> BoxFuture<'a, Option<Value>>;

    /// Returns the result of the last shovel with this name that has ended, if the node that ran it still knows it.
    fn shovel_result<'a>(
        &'a self,
        vhost: &'a str,
        name: &'a str,
    ) -> BoxFuture<'a, Option<ShovelResult>>;

    /// Stops a shovel by deleting its definition.
    fn stop_shovel<'a>(&'a self, vhost: &'a str, name: &'a str) -> BoxFuture<'a, ()>;
}

/// The result of a shovel that has ended.
#[derive(Clone, Copy, Debug)]
pub struct ShovelResult {
    /// The time at which it ended.
    pub ended_at: Timestamp,
    /// Whether it was stopped before it had finished.
    pub stopped: bool,
    /// The number of messages that it moved.
    pub forwarded: u64,
    /// The number of messages that it examined and left in the source.
    pub skipped: u64,
}

/// The reason that a shovel could not be defined.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ShovelRefused(pub String);
