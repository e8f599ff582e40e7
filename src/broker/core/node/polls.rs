//! The long polls that are waiting on this node, by queue.
//!
//! Thousands can wait at once, so each must be cheap. The polls of one queue share a mailbox and wait in arrival order. Any event on the
//! queue wakes the first poll, which queries the queue's broker sets and then decides how many more to wake.
//!
//! A dropped poll leaves the list, and a wakeup meant for it passes to the next. While any poll is waiting, either this node is registered
//! with every partition of the queue or one poll is awake. The receive itself is in `receive`.

use std::sync::Arc;

use parking_lot::Mutex;

use leveret_base::{HashMap, QueueId};
use leveret_control::Mailbox;
use leveret_queue::set::receiver_of;

use crate::node::Broker;

/// The waiting long polls of each queue.
#[derive(Debug, Default)]
pub(crate) struct LongPolls(Mutex<HashMap<QueueId, WaitList>>);

#[derive(Debug)]
struct WaitList {
    mailbox: Arc<Mailbox>,
    polls: usize,
}

/// A receive that is waiting for messages from a queue, or may have to.
pub(crate) struct LongPoll {
    node: Arc<Broker>,
    queue: QueueId,
    mailbox: Arc<Mailbox>,
}

impl LongPoll {
    /// Registers a poll for `queue`.
    pub fn new(node: &Arc<Broker>, queue: QueueId) -> Self {
        let mut lists = node.polls.0.lock();
        let list = lists.entry(queue).or_insert_with(|| {
            let mailbox = Arc::new(Mailbox::shared());
            let registry = node.cluster.registry();
            registry.attach(receiver_of(queue), &mailbox);
            WaitList { mailbox, polls: 0 }
        });
        list.polls += 1;
        Self {
            node: Arc::clone(node),
            queue,
            mailbox: Arc::clone(&list.mailbox),
        }
    }

    /// Returns the queue being polled.
    pub fn queue(&self) -> QueueId {
        self.queue
    }

    /// Waits until this poll is woken to query the queue.
    pub async fn wait_for_wakeup(&self) {
        self.mailbox.ready().await;
        // The events themselves do not matter, because the poll queries the broker sets anyway.
        self.mailbox.take(&mut Vec::new());
    }

    /// Wakes up to `count` other polls.
    pub fn wake(&self, count: u64) {
        let lists = self.node.polls.0.lock();
        let others = lists.get(&self.queue).map_or(0, |list| list.polls) as u64;
        for _ in 0..count.min(others) {
            self.mailbox.notify();
        }
    }
}

impl Drop for LongPoll {
    fn drop(&mut self) {
        let mut lists = self.node.polls.0.lock();
        if let Some(list) = lists.get_mut(&self.queue) {
            list.polls -= 1;
            if list.polls == 0 {
                lists.remove(&self.queue);
                let registry = self.node.cluster.registry();
                registry.unregister(receiver_of(self.queue));
            }
        }
    }
}
