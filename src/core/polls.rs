//! Who waits on this node for messages of which queue, without a connection.
//!
//! Need: thousands wait at once, and each costs little. Shape: those of one queue sleep behind one mailbox, in the order in which
//! they came; whatever concerns the queue wakes the first of them, which asks the queue's sets and says how many more may.
//! Invariants: whoever is dropped is out of the list, and a wake that was meant for it goes to the next. While some sleep, their
//! node is noted at each part of the queue, or one of them is awake. Not here: what is asked (receive.rs).

use std::sync::Arc;

use parking_lot::Mutex;

use leveret_base::{HashMap, QueueId};
use leveret_cluster::Mailbox;
use leveret_queue::set::receiver_of;

use super::node::Node;

/// See the module's head.
#[derive(Debug, Default)]
pub(super) struct Polls(Mutex<HashMap<QueueId, Line>>);

#[derive(Debug)]
struct Line {
    mailbox: Arc<Mailbox>,
    polls: usize,
}

/// One that waits for messages of a queue, or may have to.
pub(super) struct Poll {
    node: Arc<Node>,
    queue: QueueId,
    mailbox: Arc<Mailbox>,
}

impl Poll {
    /// One more for `queue`.
    pub fn new(node: &Arc<Node>, queue: QueueId) -> Self {
        let mut lines = node.polls.0.lock();
        let line = lines.entry(queue).or_insert_with(|| {
            let mailbox = Arc::default();
            let registry = &node.cluster.registry;
            registry.attach(receiver_of(queue), &mailbox);
            Line { mailbox, polls: 0 }
        });
        line.polls += 1;
        Self {
            node: Arc::clone(node),
            queue,
            mailbox: Arc::clone(&line.mailbox),
        }
    }

    /// The queue.
    pub fn queue(&self) -> QueueId {
        self.queue
    }

    /// Completes when it is this one's turn to ask.
    pub async fn turn(&self) {
        self.mailbox.ready().await;
        // What happened does not matter: the sets are asked.
        self.mailbox.take(&mut Vec::new());
    }

    /// Lets up to `count` others ask.
    pub fn wake(&self, count: u64) {
        let lines = self.node.polls.0.lock();
        let others = lines.get(&self.queue).map_or(0, |line| line.polls) as u64;
        for _ in 0..count.min(others) {
            self.mailbox.wake();
        }
    }
}

impl Drop for Poll {
    fn drop(&mut self) {
        let mut lines = self.node.polls.0.lock();
        if let Some(line) = lines.get_mut(&self.queue) {
            line.polls -= 1;
            if line.polls == 0 {
                lines.remove(&self.queue);
                let registry = &self.node.cluster.registry;
                registry.forget(receiver_of(self.queue));
            }
        }
    }
}
