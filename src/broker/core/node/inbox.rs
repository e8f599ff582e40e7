//! A connection's queue of infrequent messages from other tasks. Unlike a tokio channel, which takes a kilobyte, it has no buffer while it
//! is empty. The senders bound it: a channel has one request in flight, and direct replies have a limit in bytes.

use std::sync::{Arc, Weak};
use std::task::Waker;

use parking_lot::Mutex;

#[derive(Debug)]
struct Shared<T> {
    messages: Mutex<Vec<T>>,
    waker: Waker,
}

/// The receiving end. Dropping it drops the messages that are waiting.
pub(crate) struct TaskInbox<T>(Arc<Shared<T>>);

#[derive(Debug)]
pub(crate) struct InboxSender<T>(Weak<Shared<T>>);

impl<T> TaskInbox<T> {
    /// Creates an inbox that calls `waker` for each message.
    pub fn new(waker: Waker) -> Self {
        Self(Arc::new(Shared {
            messages: Mutex::default(),
            waker,
        }))
    }

    pub fn sender(&self) -> InboxSender<T> {
        InboxSender(Arc::downgrade(&self.0))
    }

    /// Takes the waiting messages, oldest first.
    pub fn take(&self) -> Vec<T> {
        std::mem::take(&mut self.0.messages.lock())
    }
}

impl<T> InboxSender<T> {
    /// Adds a message, or drops it if the connection has ended.
    pub fn send(&self, message: T) {
        if let Some(inbox) = self.0.upgrade() {
            inbox.messages.lock().push(message);
            inbox.waker.wake_by_ref();
        }
    }
}

impl<T> Clone for InboxSender<T> {
    fn clone(&self) -> Self {
        Self(Weak::clone(&self.0))
    }
}
