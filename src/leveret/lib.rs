//! Leveret, a replicated message broker that RabbitMQ clients use unchanged.
//!
//! A program starts a node through [`config`] and [`node`], in the five steps of `docs/contributing/embedding.md`.
//!
//! **Everything else is internal.** The other modules re-export the workspace's crates for the `leveret` binary, the benchmarks,
//! the fuzz targets and the simulation, and may change in any release.
//! `docs/architecture.md` describes the crates.

pub mod config;
mod legacy;
pub mod node;
#[cfg(test)]
mod tidy;

pub use leveret_amqp as amqp;
pub use leveret_base as base;
pub use leveret_client as client;
pub use leveret_log as log;
pub use leveret_pubsub::topics;
pub use leveret_raft as raft;
pub use leveret_runtime as rt;
pub use leveret_shovel as shovel;

/// Internal: the broker core and its listeners.
pub mod broker {
    #[cfg(feature = "sim")]
    pub use leveret_amqp091::pipe;
    pub use leveret_amqp091::{AmqpServer, AmqpSettings};
    pub use leveret_core::*;
    pub use leveret_net::tls;

    /// The socket options of a listener.
    pub mod listener {
        pub use leveret_net::socket::SocketOptions;
    }
}

/// Internal: the management API and the HTTP front ends.
pub mod http {
    pub use leveret_http::{ClientAddress, TimeLimits, WebListener};
    pub use leveret_http_queues::{QueueApi, QueuesOptions};
    pub use leveret_management::*;
}

/// Internal: the replicated state machines.
pub mod model {
    pub use leveret_queue::{Meta, batch, set};
    pub use leveret_topology::route;

    /// The topology's state machine.
    pub mod topology {
        pub use leveret_queue::set::mqtt::RetainedLimits;
        pub use leveret_topology::*;
    }
}

/// Internal: replicas, inter-node RPC and the controller.
pub mod cluster {
    pub use leveret_control::*;
}

/// Internal: delivery to the endpoints of subscriptions.
pub mod push {
    pub use leveret_pubsub::push::*;
}

/// Internal: the state machine of an AMQP 0-9-1 connection.
pub mod session {
    pub use leveret_amqp091::*;
}

/// Internal: the message trace.
pub mod trace {
    pub use leveret_trace::*;
}
