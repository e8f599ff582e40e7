//! Leveret, a replicated message broker that RabbitMQ clients use unchanged.
//!
//! A program starts a node through [`config`] and [`node`]. These two modules keep their interface from one release to the next.
//!
//! **All other modules are internal.** They re-export the workspace's crates for the `leveret` binary, the benchmarks, the fuzz targets
//! and the simulation, and may change in any release. `docs/architecture.md` describes the crates.

pub mod config;
pub mod node;
#[cfg(test)]
mod tidy;

pub use leveret_amqp as amqp;
pub use leveret_base as base;
pub use leveret_cluster as cluster;
pub use leveret_log as log;
pub use leveret_pubsub::{push, topics};
pub use leveret_raft as raft;
pub use leveret_runtime as rt;
pub use leveret_session as session;
pub use leveret_shovel as shovel;
pub use leveret_trace as trace;

/// Internal: the broker core and its listeners.
pub mod broker {
    pub use leveret_core::*;
    pub use leveret_net::tls;
}

/// Internal: the management API and the HTTP front ends.
pub mod http {
    pub use leveret_http::{ClientAddress, TimeLimits, WebListener};
    pub use leveret_management::*;
    pub use leveret_sqs::{QueueApi, QueuesOptions};
}

/// Internal: the replicated state machines.
pub mod model {
    pub use leveret_queue::{Meta, batch, set};
    pub use leveret_topology as topology;
    pub use leveret_topology::route;
}
