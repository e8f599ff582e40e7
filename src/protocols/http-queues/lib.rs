//! The Amazon SQS and SNS and Tencent CMQ APIs, served on the same queues that AMQP clients use.
//!
//! These services' SDKs work unchanged, given another URL and access key. [`connection`] reads a complete request, and [`listener`]
//! dispatches it by its [`wire`] protocol. Each protocol has a directory with one entry point, which turns a [`QueueRequest`] into a
//! response or error in that protocol's format. Handlers act through `leveret_core::DirectClient` as the access key's user, so the queue
//! semantics stay in the lower layers. Request bodies are limited to [`BODY_BYTES_MAX`].

mod access;
mod cmq;
mod connection;
mod declarations;
mod digest;
mod error;
mod health;
mod legacy;
mod listener;
mod md5_lanes;
mod messages;
mod protections;
mod purges;
mod settings;
mod signer_cache;
mod sigv4;
#[cfg(feature = "sim")]
mod simulated;
mod sns;
mod sqs;
mod visibility;
mod wire;
mod xml;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use tokio::sync::{Mutex, MutexGuard, Semaphore};

pub use self::declarations::{DeclarationError, Declarations, DeclaredSnsTopic, DeclaredSqsQueue};
use self::wire::QueueRequest;
use leveret_amqp::attributes;
use leveret_base::BrokerError;
use leveret_core::{Broker, LeaseStatus};
use leveret_http::ClusterServices;
use leveret_pubsub::push::PushService;
use leveret_pubsub::topics::Topics;
use leveret_queue::set::QueueStats;
use leveret_topology::QueueRecord;

/// Enough for a 1 MiB message with every byte percent-encoded, plus the rest of the request.
const BODY_BYTES_MAX: usize = 4 << 20;

/// The number of queues that this node can create concurrently. Creations of the same name are serialised.
const CREATION_LOCKS: usize = 32;

/// Configuration of the SQS, SNS and CMQ APIs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueuesOptions {
    /// The region in the ARNs of queues and topics that no signed request has created.
    pub region: String,
    /// The base of queue URLs, without a trailing `/`. Defaults to the address that the request was sent to.
    pub public_url: Option<String>,
    /// Refuse a second SQS purge of a queue within a minute, as Amazon does.
    pub strict_purge: bool,
    /// The operator has encrypted the volumes, so a queue or topic may ask for encryption.
    pub is_encrypted_at_rest: bool,
}

impl Default for QueuesOptions {
    fn default() -> Self {
        Self {
            region: "us-east-1".to_owned(),
            public_url: None,
            strict_purge: false,
            is_encrypted_at_rest: false,
        }
    }
}

/// The state shared by all SQS, SNS and CMQ requests.
pub struct QueueApi {
    node: Arc<Broker>,
    services: Box<dyn ClusterServices>,
    options: QueuesOptions,
    topics: Arc<Topics>,
    pushes: Arc<PushService>,
    creation_locks: [Mutex<()>; CREATION_LOCKS],
    /// See [`connection::INLINE_POLLS_MAX`].
    inline_polls: Semaphore,
    signers: signer_cache::SignerCache,
    purges: parking_lot::Mutex<purges::RecentPurges>,
}

impl QueueApi {
    /// Creates the state for a node that has started.
    #[must_use]
    pub fn new(
        node: Arc<Broker>,
        services: Box<dyn ClusterServices>,
        pushes: Arc<PushService>,
        options: QueuesOptions,
    ) -> Arc<Self> {
        Arc::new(Self {
            topics: Topics::new(Arc::clone(&node)),
            pushes,
            node,
            services,
            options,
            creation_locks: Default::default(),
            signers: Default::default(),
            purges: Default::default(),
            inline_polls: Semaphore::new(connection::INLINE_POLLS_MAX),
        })
    }

    /// Takes the lock that serialises creations of this name.
    ///
    /// # Errors
    /// This node has no topology lease, so the request's access key may be outdated. The check comes before the wait for that reason.
    async fn lock_creation(&self, name: &str) -> Result<MutexGuard<'_, ()>, BrokerError> {
        if self.node.lease_status() != LeaseStatus::Held {
            return Err(self.node.no_lease_error());
        }
        let mut hasher = DefaultHasher::new();
        name.hash(&mut hasher);
        let index = hasher.finish() as usize % CREATION_LOCKS;
        Ok(self.creation_locks[index].lock().await)
    }

    /// Returns a queue's current statistics.
    async fn queue_stats(&self, queue: &QueueRecord) -> QueueStats {
        let stats = self.services.queue_stats(std::slice::from_ref(queue)).await;
        stats.into_iter().next().unwrap_or_default()
    }
}
