//! Maps this node's consumers to the mailboxes of their connections.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use leveret_base::{ConsumerId, HashMap, NodeId, PipeId, SessionId};

use super::mailbox::Mailbox;

/// The mailbox of each consumer, and the generator of this node's consumer and session IDs.
#[derive(Debug)]
pub struct Registry {
    consumers: RwLock<HashMap<ConsumerId, Arc<Mailbox>>>,
    prefix: u64,
    next: AtomicU64,
}

/// An ID has 10 bits for the node, 20 for the incarnation and 34 for a counter.
const COUNT_BITS: u32 = 34;
const INCARNATION_BITS: u32 = 20;

/// Returns the node that generated a consumer's ID.
#[must_use]
pub fn node_of(consumer: ConsumerId) -> NodeId {
    NodeId(consumer.0 >> (COUNT_BITS + INCARNATION_BITS))
}

impl Registry {
    /// Creates the registry for one incarnation of a node.
    #[must_use]
    pub fn new(pipe: PipeId) -> Self {
        let incarnation = pipe.incarnation & ((1 << INCARNATION_BITS) - 1);
        let prefix = (pipe.node.0 << INCARNATION_BITS | incarnation) << COUNT_BITS;
        Self {
            consumers: RwLock::default(),
            prefix,
            next: AtomicU64::new(1),
        }
    }

    fn next_id(&self) -> u64 {
        self.prefix | self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Registers a new consumer whose deliveries go to `mailbox`.
    pub fn register_consumer(&self, mailbox: &Arc<Mailbox>) -> ConsumerId {
        let id = ConsumerId(self.next_id());
        self.consumers.write().insert(id, Arc::clone(mailbox));
        id
    }

    /// Sends the events of a consumer whose ID this node did not generate to `mailbox`.
    pub fn attach(&self, consumer: ConsumerId, mailbox: &Arc<Mailbox>) {
        self.consumers.write().insert(consumer, Arc::clone(mailbox));
    }

    /// A new session id.
    #[must_use]
    pub fn new_session_id(&self) -> SessionId {
        SessionId(self.next_id())
    }

    /// Unregisters a consumer. Later deliveries to it are dropped.
    pub fn unregister(&self, consumer: ConsumerId) {
        self.consumers.write().remove(&consumer);
    }

    /// The connections that have consumers, each once.
    #[must_use]
    pub fn mailboxes(&self) -> Vec<Arc<Mailbox>> {
        let consumers = self.consumers.read();
        let mut all: Vec<Arc<Mailbox>> = consumers.values().cloned().collect();
        all.sort_by_key(|mailbox| Arc::as_ptr(mailbox) as usize);
        all.dedup_by(|a, b| Arc::ptr_eq(a, b));
        all
    }

    /// Returns the mailbox that receives a consumer's deliveries.
    #[must_use]
    pub fn mailbox(&self, consumer: ConsumerId) -> Option<Arc<Mailbox>> {
        self.consumers.read().get(&consumer).cloned()
    }
}
