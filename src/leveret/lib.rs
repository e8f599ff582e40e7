//! Leveret, a replicated message broker that RabbitMQ clients use unchanged.
//!
//! A program starts a node through [`config`] and [`node`]. These two modules keep their interface from one release to the next.
//! `docs/contributing/embedding.md` has the details, and the programs in `compat-tests/basics/embedded` check them.
//!
//! **All other modules are internal.** They re-export the workspace's crates for the `leveret` binary, the benchmarks, the fuzz targets
//! and the simulation, and may change in any release, except for the types that `config` and `node` use.
//! `docs/architecture.md` describes the crates.

pub mod config;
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
    pub use leveret_core::*;
    pub use leveret_net::tls;
    #[cfg(feature = "sim")]
    pub use leveret_session::pipe;
    pub use leveret_session::{AmqpServer, AmqpSettings};

    /// The name of [`AccessConfig`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `AccessConfig`")]
    pub type Access = AccessConfig;

    /// The socket options of a listener.
    pub mod listener {
        pub use leveret_net::socket::SocketOptions;
    }
}

/// Internal: the management API and the HTTP front ends.
pub mod http {
    pub use leveret_http::{ClientAddress, TimeLimits, WebListener};
    pub use leveret_management::*;
    pub use leveret_sqs::{QueueApi, QueuesOptions};

    /// The name of [`LogTail`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `LogTail`")]
    pub type Tail = LogTail;

    /// The name of [`FrontendOptions`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `FrontendOptions`")]
    pub type Front = FrontendOptions;

    /// The name of [`PasswordPolicy`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `PasswordPolicy`")]
    pub type Passwords = PasswordPolicy;

    /// The management API.
    pub mod api {
        pub use leveret_management::api::*;

        #[expect(deprecated, reason = "programs of 0.2.0 use these names")]
        pub use super::{Front, Passwords};
    }

    /// The control socket, which [`crate::node::Running::start`] takes.
    pub mod control {
        pub use leveret_management::control::*;

        /// The name of [`ProcessInfo`] before 0.3.0.
        #[deprecated(since = "0.3.0", note = "renamed to `ProcessInfo`")]
        pub type About = ProcessInfo;

        /// The name of [`ControlSocket`] before 0.3.0.
        #[deprecated(since = "0.3.0", note = "renamed to `ControlSocket`")]
        pub type Control = ControlSocket;

        /// The name of [`ProcessRequest`] before 0.3.0.
        #[deprecated(since = "0.3.0", note = "renamed to `ProcessRequest`")]
        pub type HostOrder = ProcessRequest;

        /// The name of [`ProcessCommand`] before 0.3.0.
        #[deprecated(since = "0.3.0", note = "renamed to `ProcessCommand`")]
        pub type Verb = ProcessCommand;
    }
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
    pub use leveret_cluster::*;

    /// The name of [`FailureTimeouts`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `FailureTimeouts`")]
    pub type Patience = FailureTimeouts;

    /// The name of [`MembershipStatus`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `MembershipStatus`")]
    pub type Standing = MembershipStatus;

    /// The name of [`LeaveReason`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `LeaveReason`")]
    pub type Leaving = LeaveReason;

    /// The name of [`SetUnavailable`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `SetUnavailable`")]
    pub type Refusal = SetUnavailable;
}

/// Internal: delivery to the endpoints of subscriptions.
pub mod push {
    pub use leveret_pubsub::push::*;

    /// The name of [`AddressGuard`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `AddressGuard`")]
    pub type Guard = AddressGuard;

    /// The name of [`AllowedTarget`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `AllowedTarget`")]
    pub type Place = AllowedTarget;
}

/// Internal: the state machine of an AMQP 0-9-1 connection.
pub mod session {
    pub use leveret_session::*;

    /// The name of [`MessageInterceptors`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `MessageInterceptors`")]
    pub type Stamps = MessageInterceptors;
}

/// Internal: the message trace.
pub mod trace {
    pub use leveret_trace::*;

    /// The name of [`CollectorEndpoint`] before 0.3.0.
    #[deprecated(since = "0.3.0", note = "renamed to `CollectorEndpoint`")]
    pub type Endpoint = CollectorEndpoint;
}
