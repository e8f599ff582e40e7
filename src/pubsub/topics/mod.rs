//! Topics and their subscriptions, for every API that has them.
//!
//! Need: CMQ and SNS publish to topics, and AMQP programs to the same ones. Shape: a topic is an exchange of its name and a
//! record; a subscription is a record and what the exchange is bound to for it. One that wants messages as they are, in a queue,
//! is a plain binding to that queue. Every other one has a queue of its own ([`Subscription::pipe`]), from which
//! [`crate::push`] takes them: so a dead endpoint costs the others nothing, and what waits outlives nodes. A topic whose name ends
//! with [`FIFO`] keeps the order of each message group, and its subscriptions' queues drop what was published before.
//! Records are runtime parameters of the components [`TOPICS`] and [`SUBSCRIPTIONS`].
//!
//! - `record`: what is known of each, and how it is kept.
//! - `desk`: topics for somebody; `subscribe`: their subscriptions; `leave`: those that may come back.
//! - `wiring`: exchange, bindings and queues as the records say.
//!
//! Limits: [`SUBSCRIPTIONS_MAX`] of one topic. Two nodes that make or change the same at the same moment: the later one wins.
//! Not here: the forms of requests, what is sent to endpoints.

mod desk;
mod leave;
mod record;
mod subscribe;
mod wiring;

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use thiserror::Error;
use tokio::sync::{Mutex, MutexGuard};

use leveret_amqp::ProtocolError;
use leveret_core::Node;

pub use desk::{Desk, Post};
pub use record::{
    FIFO, Format, Protocol, Retry, Routing, SUBSCRIPTIONS, Subscription, TOPICS, Topic, is_pipe,
    pipe_of,
};
pub use wiring::mend;

/// Headers of published messages that mean something to subscriptions.
pub mod header {
    /// CMQ's tags, a list of texts.
    pub const TAGS: &str = "x-tags";
    /// SNS's subject.
    pub const SUBJECT: &str = "x-subject";
    /// The message in other words, by the protocol they are for; `default` for those that are not named. Where nothing fits, the
    /// body is right.
    pub const WORDINGS: &str = "x-protocol-messages";
    /// The token of a question whether an endpoint agrees; such a message goes to its subscription's queue alone.
    pub const TOKEN: &str = "x-confirmation-token";
    /// Stands beside it if the endpoint has left, and is asked whether it would rather stay.
    pub const LEFT: &str = "x-subscription-left";
}

/// Of one topic.
pub const SUBSCRIPTIONS_MAX: usize = 10_000;
/// Topics that are changed at once on this node; what concerns one happens one after another.
const CHANGED_AT_ONCE: usize = 32;

/// Why not.
#[derive(Clone, Debug, Error, PartialEq)]
pub enum TopicError {
    /// There is no such topic.
    #[error("there is no such topic")]
    NoTopic,
    /// There is one of this name, which is answered.
    #[error("there is a topic '{}'", .0.name)]
    TopicExists(Box<Topic>),
    /// It has subscriptions, and was to be deleted without them.
    #[error("the topic has subscriptions")]
    HasSubscriptions,
    /// There is no such subscription.
    #[error("there is no such subscription")]
    NoSubscription,
    /// There is one of this name, which is answered.
    #[error("there is a subscription '{}'", .0.name)]
    SubscriptionExists(Box<Subscription>),
    /// As many as there may be.
    #[error("the topic has {SUBSCRIPTIONS_MAX} subscriptions, as many as there may be")]
    TooManySubscriptions,
    /// What keeps an order is kept in it only by queues.
    #[error("a FIFO topic sends to queues only")]
    NoOrder,
    /// The queue that messages or dead letters are to go to is not there.
    #[error("there is no queue '{0}'")]
    NoQueue(String),
    /// What the broker says to it, rights among it.
    #[error("{0}")]
    Refused(#[from] ProtocolError),
}

/// The topics of a node: what every [`Desk`] shares.
pub struct Topics {
    node: Arc<Node>,
    turns: [Mutex<()>; CHANGED_AT_ONCE],
}

impl Topics {
    /// Over a started node.
    #[must_use]
    pub fn new(node: Arc<Node>) -> Arc<Self> {
        let turns = Default::default();
        Arc::new(Self { node, turns })
    }

    /// `user` in `vhost`.
    #[must_use]
    pub fn desk(self: &Arc<Self>, user: &str, vhost: &str) -> Desk {
        Desk {
            topics: Arc::clone(self),
            user: user.to_owned(),
            vhost: vhost.to_owned(),
        }
    }

    /// The ARN of a topic.
    #[must_use]
    pub fn arn(region: &str, account: &str, topic: &str) -> String {
        format!("arn:aws:sns:{region}:{account}:{topic}")
    }

    async fn turn(&self, vhost: &str, topic: &str) -> MutexGuard<'_, ()> {
        let mut hasher = DefaultHasher::new();
        (vhost, topic).hash(&mut hasher);
        let turn = hasher.finish() as usize % CHANGED_AT_ONCE;
        self.turns[turn].lock().await
    }
}
