//! Topics and their subscriptions, shared by CMQ, SNS and AMQP publishers.
//!
//! A topic is a record plus an exchange of the same name. A subscription is a record plus bindings to that exchange. One that delivers
//! unchanged messages to a queue is a plain binding to that queue. Any other has its own queue ([`Subscription::queue_name`]), which
//! [`crate::push`] drains. A dead endpoint therefore does not affect other subscriptions, and its backlog survives node failures.
//!
//! A topic whose name ends with [`record::FIFO_SUFFIX`] keeps the order within each message group, and its subscription queues drop
//! duplicates. Records are runtime parameters of the components [`TOPICS`] and [`SUBSCRIPTIONS`].
//!
//! - `record`, `table`: the records and their encoding; `endpoint`: endpoints without their credentials.
//! - `service`: a user's operations on topics; `subscribe`: on subscriptions; `confirmation`: confirming and restoring subscriptions.
//! - `wiring`: keeps exchanges, bindings and queues consistent with the records.
//!
//! A topic has at most [`SUBSCRIPTIONS_MAX`] subscriptions. If two nodes create or update the same record at the same time, the later write
//! wins. Request formats are in `leveret_http_queues`, and the formats sent to endpoints are in `push`.

mod confirmation;
mod endpoint;
mod record;
mod service;
mod subscribe;
mod table;
mod wiring;

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::{Mutex, MutexGuard};

use leveret_base::BrokerError;
use leveret_core::{Broker, Principal};

pub use leveret_topology::subscription_queue_name;
pub use record::{
    DeliveryFormat, FIFO_SUFFIX, RecordError, RetryStrategy, SUBSCRIPTIONS, Subscription,
    SubscriptionProtocol, TOPICS, Topic, TopicRouting,
};
pub use service::{TopicMessage, TopicService};
pub use wiring::reconcile;

/// Message headers that subscriptions act on.
pub mod header {
    /// CMQ's tags, a list of strings.
    pub const TAGS: &str = "x-tags";
    /// SNS's subject.
    pub const SUBJECT: &str = "x-subject";
    /// Alternative message bodies by protocol, with `default` for unlisted protocols. If none applies, the message's own body is used.
    pub const PROTOCOL_MESSAGES: &str = "x-protocol-messages";
    /// The token of a subscription confirmation request. Such a message goes only to that subscription's queue.
    pub const TOKEN: &str = "x-confirmation-token";
    /// Accompanies the token if the endpoint has unsubscribed and is being offered to restore the subscription.
    pub const UNSUBSCRIBED: &str = "x-subscription-left";
}

/// The maximum number of subscriptions per topic.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;
/// The number of locks that topics are hashed to. Changes to one topic on this node are serialised.
const LOCK_STRIPES: usize = 32;

/// An error from an operation on a topic or subscription.
#[derive(Clone, Debug, Error, PartialEq)]
pub enum TopicError {
    /// There is no such topic.
    #[error("there is no such topic")]
    NoTopic,
    /// A topic with this name exists. Contains that topic.
    #[error("topic '{}' already exists", .0.name)]
    TopicExists(Box<Topic>),
    /// The topic has subscriptions, and the request did not allow deleting them.
    #[error("the topic has subscriptions")]
    HasSubscriptions,
    /// There is no such subscription.
    #[error("there is no such subscription")]
    NoSubscription,
    /// A subscription with this name exists. Contains that subscription.
    #[error("subscription '{}' already exists", .0.name)]
    SubscriptionExists(Box<Subscription>),
    /// The topic has reached its subscription limit.
    #[error("the topic has {SUBSCRIPTIONS_MAX} subscriptions, which is the maximum")]
    TooManySubscriptions,
    /// A FIFO topic can deliver only to queues, because other endpoints cannot preserve order.
    #[error("a FIFO topic sends to queues only")]
    FifoRequiresQueue,
    /// The endpoint queue or dead-letter queue does not exist.
    #[error("there is no queue '{0}'")]
    NoQueue(String),
    /// An error from the broker, such as a missing permission.
    #[error("{0}")]
    Refused(#[from] BrokerError),
}

/// A node's topic state, shared by every [`TopicService`].
pub struct Topics {
    node: Arc<Broker>,
    locks: [Mutex<()>; LOCK_STRIPES],
    /// A topology version, and the hashes of the topics whose bindings were found complete in it.
    bound: parking_lot::Mutex<(u64, BTreeSet<u64>)>,
}

impl Topics {
    /// Creates the topic state for a started node.
    #[must_use]
    pub fn new(node: Arc<Broker>) -> Arc<Self> {
        let (locks, bound) = Default::default();
        Arc::new(Self { node, locks, bound })
    }

    /// Returns a service that acts as `user` in `vhost`.
    #[must_use]
    pub fn service(self: &Arc<Self>, user: &Principal, vhost: &str) -> TopicService {
        TopicService {
            topics: Arc::clone(self),
            user: user.clone(),
            vhost: vhost.to_owned(),
        }
    }

    /// The ARN of a topic.
    #[must_use]
    pub fn arn(region: &str, account: &str, topic: &str) -> String {
        format!("arn:aws:sns:{region}:{account}:{topic}")
    }

    /// Binds a new queue to the topics that it was subscribed to before it was deleted.
    ///
    /// # Errors
    /// The topology refused a binding.
    pub async fn bind_new_queue(&self, vhost: &str, queue: &str) -> Result<(), BrokerError> {
        let is_endpoint = |subscription: &Subscription| subscription.endpoint == queue;
        wiring::restore_bindings(&self.node, vhost, "", is_endpoint).await
    }

    /// Binds those of a topic's endpoint queues that were declared again by any other means. Checks once per topology version.
    async fn bind_endpoint_queues(&self, vhost: &str, topic: &str) -> Result<(), BrokerError> {
        let (version, hash) = (self.node.topology().version(), topic_hash(vhost, topic));
        let is_checked =
            |bound: &(u64, BTreeSet<u64>)| bound.0 == version && bound.1.contains(&hash);
        if is_checked(&self.bound.lock()) {
            return Ok(());
        }
        wiring::restore_bindings(&self.node, vhost, &format!("{topic}/"), |_| true).await?;
        let mut bound = self.bound.lock();
        if bound.0 != version {
            *bound = (version, BTreeSet::new());
        }
        bound.1.insert(hash);
        Ok(())
    }

    async fn lock_topic(&self, vhost: &str, topic: &str) -> MutexGuard<'_, ()> {
        let stripe = topic_hash(vhost, topic) as usize % LOCK_STRIPES;
        self.locks[stripe].lock().await
    }
}

fn topic_hash(vhost: &str, topic: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    (vhost, topic).hash(&mut hasher);
    hasher.finish()
}
