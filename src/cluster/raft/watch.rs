//! A watch channel for openraft that is cheap to update.
//!
//! openraft updates about a dozen watch channels for every log entry, and most of them have no waiter. tokio's channel notifies eight
//! lists of waiters for each update, which took a tenth of the broker's instructions at low message rates. This one has a single list.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use smallvec::SmallVec;

/// The channel's type family.
pub struct LightWatch;

struct Channel<T> {
    value: RwLock<T>,
    /// The number of updates. It changes only while `value` is locked for writing.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    next_receiver_id: AtomicU64,
    /// At most one waker for each receiver, with the receiver's ID.
    waiting: Mutex<Vec<(u64, Waker)>>,
}

impl<T> Channel<T> {
    fn wake_receivers(&self) {
        // Waking can drop a task and with it a receiver, which takes the lock. So the wakers are used after it has been released.
        let mut waiting = self.waiting.lock();
        if waiting.is_empty() {
            return;
        }
        let woken: SmallVec<_, 4> = waiting.drain(..).collect();
        drop(waiting);
        woken.into_iter().for_each(|(_, waker)| waker.wake());
    }

    fn add_receiver(self: &Arc<Self>, seen: u64) -> LightReceiver<T> {
        self.receivers.fetch_add(1, Ordering::Relaxed);
        LightReceiver {
            channel: Arc::clone(self),
            id: self.next_receiver_id.fetch_add(1, Ordering::Relaxed),
            seen,
        }
    }
}

/// The sending half.
pub struct LightSender<T>(Arc<Channel<T>>);

/// The receiving half.
pub struct LightReceiver<T> {
    channel: Arc<Channel<T>>,
    id: u64,
    /// The last version that this receiver has marked as seen.
    seen: u64,
}

impl Watch for LightWatch {
    type Sender<T: Send + Sync> = LightSender<T>;
    type Receiver<T: Send + Sync> = LightReceiver<T>;
    type Ref<'a, T: Send + 'a> = RwLockReadGuard<'a, T>;

    fn channel<T: Send + Sync>(value: T) -> (LightSender<T>, LightReceiver<T>) {
        let channel = Arc::new(Channel {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            next_receiver_id: AtomicU64::new(0),
            waiting: Mutex::default(),
        });
        let receiver = channel.add_receiver(0);
        (LightSender(channel), receiver)
    }
}

impl<T: Send + Sync> WatchSender<LightWatch, T> for LightSender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.receivers.load(Ordering::Relaxed) == 0 {
            return Err(SendError(value));
        }
        // The old value is dropped after the lock has been released.
        let mut value = value;
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.0.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.0.version.fetch_add(1, Ordering::Release);
        drop(value);
        self.0.wake_receivers();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.0.value.read()
    }

    fn subscribe(&self) -> LightReceiver<T> {
        self.0.add_receiver(self.0.version.load(Ordering::Acquire))
    }
}

impl<T> Clone for LightSender<T> {
    fn clone(&self) -> Self {
        self.0.senders.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for LightSender<T> {
    fn drop(&mut self) {
        if self.0.senders.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.0.wake_receivers();
        }
    }
}

impl<T> LightReceiver<T> {
    fn poll_changed(&mut self, context: &Context<'_>) -> Poll<Result<(), RecvError>> {
        // A sender takes this lock after it has changed the version, so an update is either seen here or wakes the stored waker.
        let mut waiting = self.channel.waiting.lock();
        // Read before the version, so that the last update is never missed.
        let closed = self.channel.senders.load(Ordering::Acquire) == 0;
        let version = self.channel.version.load(Ordering::Acquire);
        if std::mem::replace(&mut self.seen, version) != version {
            return Poll::Ready(Ok(()));
        }
        if closed {
            return Poll::Ready(Err(RecvError(())));
        }
        match waiting.iter_mut().find(|(id, _)| *id == self.id) {
            Some((_, waker)) => waker.clone_from(context.waker()),
            None => waiting.push((self.id, context.waker().clone())),
        }
        Poll::Pending
    }
}

impl<T: Send + Sync> WatchReceiver<LightWatch, T> for LightReceiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        tokio::task::coop::cooperative(poll_fn(|context| self.poll_changed(context))).await
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.value.read();
        self.seen = self.channel.version.load(Ordering::Acquire);
        value
    }
}

impl<T> Clone for LightReceiver<T> {
    fn clone(&self) -> Self {
        self.channel.add_receiver(self.seen)
    }
}

impl<T> Drop for LightReceiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, Ordering::Relaxed);
        self.channel.waiting.lock().retain(|(id, _)| *id != self.id);
    }
}

#[cfg(test)]
mod test {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn abandoned_waits_leave_one_waker_for_each_live_receiver() {
        let (sender, mut kept) = LightWatch::channel(0);
        for _ in 0..100 {
            assert!(kept.changed().now_or_never().is_none());
            assert!(sender.subscribe().changed().now_or_never().is_none());
        }
        assert_eq!(sender.0.waiting.lock().len(), 1);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn every_receiver_sees_the_last_of_many_concurrent_updates() {
        let (sender, receiver) = LightWatch::channel(0);
        let follow = |mut receiver: LightReceiver<u32>| async move {
            let mut last = 0;
            while receiver.changed().await.is_ok() {
                last = *receiver.borrow_and_update();
            }
            last
        };
        let mut tasks = tokio::task::JoinSet::new();
        for _ in 0..3 {
            tasks.spawn(follow(receiver.clone()));
        }
        for value in 1..=100_000 {
            sender.send(value).unwrap();
        }
        drop(sender);
        assert_eq!(tasks.join_all().await, [100_000; 3]);
    }
}
