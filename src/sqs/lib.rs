//! Queues over HTTP, for programs that know Tencent's CMQ or Amazon's SQS and SNS: the queues that AMQP clients use.
//!
//! Need: the SDKs of these services work unchanged with another URL and key. Shape: [`connection`] reads a request whole, and
//! [`listener`] hands it to who knows its [`wire`] form; each form is a folder with one function, from an [`QueueRequest`] to a response in
//! the form's own words, errors included. What a form does goes through `broker::Direct`, as the key's user. Limits: a request has at
//! most [`BODY_BYTES_MAX`]. Not here: rules of queues.

mod access;
mod cmq;
mod connection;
mod digest;
mod error;
mod given;
mod listener;
mod md5_lanes;
mod messages;
mod purges;
mod seen;
mod signers;
mod sigv4;
#[cfg(feature = "sim")]
mod simulated;
mod sns;
mod sqs;
mod wire;
mod xml;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard, Semaphore};

use self::wire::QueueRequest;
use leveret_amqp::attributes;
use leveret_core::Node;
use leveret_management::api::{self, Api};
use leveret_pubsub::push::Shared;
use leveret_pubsub::topics::Topics;
use leveret_queue::set::QueueStats;
use leveret_topology::QueueRecord;

/// Text of 1 MiB whose every byte is escaped, and what stands around it.
const BODY_BYTES_MAX: usize = 4 << 20;

/// Queues that are made at once on this node; those of one name one after another.
const CREATED_AT_ONCE: usize = 32;

/// What clients are told.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuesOptions {
    /// The region in ARNs.
    pub region: String,
    /// What URLs of queues begin with; without it the address that a request came to. Does not end with `/`.
    pub public_url: Option<String>,
    /// SQS refuses to purge a queue again within a minute, as Amazon does.
    pub strict_purge: bool,
}

impl Default for QueuesOptions {
    fn default() -> Self {
        Self {
            region: "us-east-1".to_owned(),
            public_url: None,
            strict_purge: false,
        }
    }
}

/// What requests are answered from.
pub struct Queues {
    node: Arc<Node>,
    api: Arc<Api>,
    options: QueuesOptions,
    topics: Arc<Topics>,
    pushes: Arc<Shared>,
    creations: [Mutex<()>; CREATED_AT_ONCE],
    /// See [`connection::STAYING_MAX`].
    staying: Semaphore,
    signers: signers::Signers,
    purges: parking_lot::Mutex<purges::Purges>,
}

impl Queues {
    /// Over a started node, and what its API knows.
    #[must_use]
    pub fn new(
        node: Arc<Node>,
        api: Arc<Api>,
        pushes: Arc<Shared>,
        options: QueuesOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            topics: Topics::new(Arc::clone(&node)),
            pushes,
            node,
            api,
            options,
            creations: Default::default(),
            signers: Default::default(),
            purges: Default::default(),
            staying: Semaphore::new(connection::STAYING_MAX),
        })
    }

    /// The turn of who makes a queue of this name.
    async fn creating(&self, name: &str) -> MutexGuard<'_, ()> {
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let turn = hasher.finish() as usize % CREATED_AT_ONCE;
        self.creations[turn].lock().await
    }

    /// What a queue is like now.
    async fn figures(&self, queue: &QueueRecord) -> QueueStats {
        let one = self.all_figures(std::slice::from_ref(queue)).await;
        one.into_iter().next().unwrap_or_default()
    }

    /// The same of several, in their order.
    async fn all_figures(&self, queues: &[QueueRecord]) -> Vec<QueueStats> {
        api::figures_of(&self.api, queues).await
    }
}
