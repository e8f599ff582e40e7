//! Maps this node's consumers to the mailboxes of their connections, and passes on the direct replies from other nodes.

use std::fmt::Debug;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;

use leveret_base::{ConsumerId, HashMap, HashSet, NodeId, PipeId, SessionId};
use leveret_queue::batch::Message;

use super::mailbox::Mailbox;

/// The receiver of the messages that other nodes publish to [`leveret_base::QueueId::DIRECT_REPLIES`].
pub trait ReplyReceiver: Debug + Send + Sync {
    /// Passes a reply to its requester, or drops it. The local set is locked meanwhile, so this must not wait.
    fn receive(&self, reply: &Message);
}

/// The mailbox of each consumer, and the generator of this node's consumer and session IDs.
#[derive(Debug)]
pub struct Registry {
    consumers: RwLock<HashMap<ConsumerId, Arc<Mailbox>>>,
    reply_receiver: OnceLock<Arc<dyn ReplyReceiver>>,
    prefix: u64,
    next: AtomicU64,
}

// An ID consists of these fields, from the highest bit:
//
// | Bits | Node IDs up to 1,023 | Higher node IDs |
// | --- | --- | --- |
// | 10 | The node ID | `(node - 1) % 1023 + 1` |
// | 1 | 0 | 1 |
// | 19 | The incarnation | `(node - 1) / 1023` in 7 bits, and the incarnation in 12 |
// | 34 | A counter | A counter |
//
// The first field is never 0, because that marks the holder of a queue's HTTP receives. The incarnation wraps around.
const COUNT_BITS: u32 = 34;
const MIDDLE_BITS: u32 = 20;
const WIDE_FLAG: u64 = 1 << (MIDDLE_BITS - 1);
const WIDE_INCARNATION_BITS: u32 = 12;
const NARROW_NODES: u64 = NodeId::NARROW_MAX.0;

/// Returns the node that generated a consumer's ID.
#[must_use]
pub fn node_of(consumer: ConsumerId) -> NodeId {
    let first = consumer.0 >> (COUNT_BITS + MIDDLE_BITS);
    let middle = consumer.0 >> COUNT_BITS;
    if first == 0 || middle & WIDE_FLAG == 0 {
        return NodeId(first);
    }
    NodeId(((middle % WIDE_FLAG) >> WIDE_INCARNATION_BITS) * NARROW_NODES + first)
}

/// Returns the bits that all IDs of one incarnation of a node share.
fn id_prefix(PipeId { node, incarnation }: PipeId) -> u64 {
    let (first, middle) = match node <= NodeId::NARROW_MAX {
        true => (node.0, incarnation % WIDE_FLAG),
        false => {
            let (high, low) = ((node.0 - 1) / NARROW_NODES, (node.0 - 1) % NARROW_NODES);
            let incarnation = incarnation % (1 << WIDE_INCARNATION_BITS);
            (
                low + 1,
                WIDE_FLAG | high << WIDE_INCARNATION_BITS | incarnation,
            )
        }
    };
    (first << MIDDLE_BITS | middle) << COUNT_BITS
}

impl Registry {
    /// Creates the registry for one incarnation of a node.
    #[must_use]
    pub fn new(pipe: PipeId) -> Self {
        Self {
            consumers: RwLock::default(),
            reply_receiver: OnceLock::new(),
            prefix: id_prefix(pipe),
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

    /// Sets the receiver of direct replies. Only the first call has an effect.
    pub fn set_reply_receiver(&self, receiver: Arc<dyn ReplyReceiver>) {
        self.reply_receiver.get_or_init(|| receiver);
    }

    /// Passes on a direct reply. Until there is a receiver, this node has no requester.
    pub(crate) fn receive_reply(&self, reply: &Message) {
        if let Some(receiver) = self.reply_receiver.get() {
            receiver.receive(reply);
        }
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
        // The order must not depend on addresses, or a simulated run could not be repeated.
        let mut seen = HashSet::default();
        let mailboxes = consumers.values();
        let distinct = mailboxes.filter(|mailbox| seen.insert(Arc::as_ptr(mailbox)));
        distinct.cloned().collect()
    }

    /// Returns the mailbox that receives a consumer's deliveries.
    #[must_use]
    pub fn mailbox(&self, consumer: ConsumerId) -> Option<Arc<Mailbox>> {
        self.consumers.read().get(&consumer).cloned()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::{QueueId, SetId};
    use leveret_queue::set::receiver_of;

    fn prefix(node: u64, incarnation: u64) -> u64 {
        let node = NodeId(node);
        id_prefix(PipeId { node, incarnation })
    }

    #[test]
    fn ids_of_the_first_1023_nodes_keep_their_stored_form() {
        assert_eq!(prefix(1, 1), 1 << 54 | 1 << 34);
        assert_eq!(prefix(1023, 70_000), 1023 << 54 | 70_000 << 34);
        assert_eq!(SetId::local(NodeId(1023)), SetId(u32::MAX - 1023));
    }

    #[test]
    fn every_node_can_be_read_from_its_consumers_and_its_local_set() {
        for node in 1..=NodeId::MAX.0 {
            for incarnation in [0, 1, 4095, 4096, 1 << 19, u64::MAX] {
                let last = ConsumerId(prefix(node, incarnation) | ((1 << COUNT_BITS) - 1));
                assert_eq!(node_of(last), NodeId(node));
            }
            assert_ne!(prefix(node, 1), prefix(node, 2));
            assert_eq!(SetId::local(NodeId(node)).local_node(), Some(NodeId(node)));
        }
        assert_eq!(node_of(receiver_of(QueueId(1 << 50))), NodeId(0));
    }
}
