//! The node's memory budget: a third of the memory alarm's limit, for the caches and for messages on their way to clients.
//!
//! | Part | Use | If it is used up |
//! | --- | --- | --- |
//! | A half | The caches of the logs and of the bucket | The oldest content is evicted |
//! | A quarter | Messages and output that wait for their client | Messages are dropped and read again; output moves to a file |
//! | Three twelfths | Messages in transit: small ones, large ones, and remote ones | Further reads wait their turn |
//!
//! A message is in transit while it is read, or written to such a file. Nothing holds that memory while it waits for a client.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{Mutex, Notify};

use leveret_base::PositionRun;
use leveret_control::{ReadError, SetHandle};

use super::alarm::AlarmLimits;
use super::output_files::OutputFiles;
use super::resources::resident_bytes;
use crate::node::Broker;

/// A client that has accepted no output for this long counts as stalled.
pub const STALLED_AFTER: Duration = Duration::from_secs(1);

const LARGE_MESSAGE_BYTES: usize = 1024 * 1024;
/// The log reads this much at a time.
const READ_BYTES_MIN: usize = 1024 * 1024;
/// A read from the bucket or from another node stops counting after this time, so that one outage does not stop all such reads.
const REMOTE_READ_COUNTS_FOR: Duration = Duration::from_millis(500);
const ADJUST_INTERVAL: Duration = Duration::from_secs(1);

/// A part of the budget.
#[derive(Debug)]
pub struct MemoryShare {
    used: AtomicU64,
    limit: AtomicU64,
    /// Held by the first of the tasks that wait, so that they are served in order.
    first_in_line: Mutex<()>,
    freed: Notify,
}

impl Default for MemoryShare {
    fn default() -> Self {
        Self {
            used: AtomicU64::new(0),
            limit: AtomicU64::new(u64::MAX),
            first_in_line: Mutex::new(()),
            freed: Notify::new(),
        }
    }
}

impl MemoryShare {
    fn set_limit(&self, bytes: u64) {
        self.limit.store(bytes, Relaxed);
        self.freed.notify_one();
    }

    /// Returns whether more than the limit is in use.
    #[inline]
    pub(crate) fn is_overdrawn(&self) -> bool {
        self.used.load(Relaxed) > self.limit.load(Relaxed)
    }

    /// Counts memory that is already in use, even beyond the limit.
    #[must_use]
    pub fn charge(self: &Arc<Self>, bytes: usize) -> MemoryCharge {
        let mut charge = MemoryCharge {
            share: Arc::clone(self),
            bytes: 0,
        };
        charge.resize(bytes);
        charge
    }

    /// Waits until this much is free, or until the share is unused.
    pub(crate) async fn reserve(self: &Arc<Self>, bytes: usize) -> MemoryCharge {
        let _first = self.first_in_line.lock().await;
        loop {
            let used = self.used.load(Relaxed);
            if used == 0 || used + bytes as u64 <= self.limit.load(Relaxed) {
                return self.charge(bytes);
            }
            self.freed.notified().await;
        }
    }
}

/// Memory that counts towards a share until this is dropped.
#[derive(Debug)]
pub struct MemoryCharge {
    share: Arc<MemoryShare>,
    bytes: u64,
}

impl MemoryCharge {
    /// Returns its size.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Changes its size, even beyond the limit.
    pub fn resize(&mut self, bytes: usize) {
        let (before, now) = (self.bytes, bytes as u64);
        self.bytes = now;
        if now > before {
            self.share.used.fetch_add(now - before, Relaxed);
        } else if now < before {
            self.share.used.fetch_sub(before - now, Relaxed);
            self.share.freed.notify_one();
        }
    }

    /// Changes its size if the share has room, and returns whether it had. A stalled client has room only in the first half of the share.
    #[must_use]
    pub fn try_resize(&mut self, bytes: usize, is_stalled: bool) -> bool {
        let limit = self.share.limit.load(Relaxed) >> u8::from(is_stalled);
        let others = self.share.used.load(Relaxed) - self.bytes;
        let is_freeing = bytes == 0 || (bytes <= self.bytes() && !is_stalled);
        let has_room = is_freeing || others + bytes as u64 <= limit;
        if has_room {
            self.resize(bytes);
        }
        has_room
    }
}

impl Drop for MemoryCharge {
    fn drop(&mut self) {
        self.resize(0);
    }
}

/// The shares for messages. They are unlimited until [`Self::set_limit`] is called.
#[derive(Debug, Default)]
pub struct MemoryBudget {
    /// The share for messages and output that wait for their client.
    pub waiting: Arc<MemoryShare>,
    /// The shares for small and for large messages in transit, so that small ones do not wait behind large ones.
    transit: [Arc<MemoryShare>; 2],
    remote_reads: Arc<MemoryShare>,
    /// Output that can go neither to [`Self::waiting`] nor to a file. This is beyond the budget, because the alternative is to disconnect.
    pub overflow: Arc<MemoryShare>,
    /// The place for output that [`Self::waiting`] has no room for.
    pub output_files: OnceLock<OutputFiles>,
}

impl MemoryBudget {
    /// Sizes the shares for this limit of the memory alarm.
    pub fn set_limit(&self, alarm_bytes: u64) {
        let budget = alarm_bytes / 3;
        self.waiting.set_limit(budget / 4);
        for share in self.transit.iter().chain([&self.remote_reads]) {
            share.set_limit(budget / 12);
        }
        self.overflow.set_limit(2 * budget);
    }

    /// Returns the share for a message of this size while it is in transit.
    #[must_use]
    #[inline]
    pub fn transit(&self, message_bytes: usize) -> &Arc<MemoryShare> {
        &self.transit[usize::from(message_bytes >= LARGE_MESSAGE_BYTES)]
    }

    /// Waits for memory for `bytes` of messages of about `message_bytes`, and then runs `read`, which begins with `first`. The charge
    /// covers the result.
    pub(crate) async fn read<T>(
        &self,
        (handle, first): (&SetHandle, PositionRun),
        (message_bytes, bytes): (usize, usize),
        read: impl Future<Output = T>,
    ) -> (T, MemoryCharge) {
        let is_remote = !handle.has_on_this_node([first]);
        let share = match is_remote {
            true => &self.remote_reads,
            false => self.transit(message_bytes),
        };
        let mut charge = share.reserve(bytes.max(READ_BYTES_MIN)).await;
        let mut read = std::pin::pin!(read);
        if is_remote {
            match tokio::time::timeout(REMOTE_READ_COUNTS_FOR, &mut read).await {
                Ok(result) => return (result, charge),
                Err(_) => charge.resize(0),
            }
        }
        (read.await, charge)
    }

    /// Returns a payload with a run's messages of about `message_bytes`, for a caller that passes them on at once.
    pub(crate) async fn load(
        &self,
        handle: &SetHandle,
        run: PositionRun,
        message_bytes: u32,
    ) -> Result<Bytes, ReadError> {
        let message_bytes = message_bytes as usize;
        if !(self.transit(message_bytes).is_overdrawn() || handle.is_on_disk(run)) {
            return handle.load(run).await;
        }
        let sizes = (message_bytes, message_bytes * run.count as usize);
        // Boxed, because most messages are in memory.
        let read = Box::pin(self.read((handle, run), sizes, handle.load(run)));
        read.await.0
    }
}

/// Returns the memory for caches: half of the budget. It falls to nothing while the node uses the last quarter below the alarm.
fn cache_bytes(alarm_bytes: u64, resident_bytes: u64) -> u64 {
    (alarm_bytes / 6).min(alarm_bytes.saturating_sub(resident_bytes) / 3 * 2)
}

/// Keeps the budget in line with the limit of the memory alarm, which an operator may change. Never returns.
pub async fn follow_limit(node: Arc<Broker>, limits: AlarmLimits) {
    let files = OutputFiles::create(limits.clone()).await;
    node.memory.output_files.get_or_init(|| files);
    let mut logged = None;
    loop {
        let limit = limits.memory_bytes();
        node.memory.set_limit(limit);
        let allowed = cache_bytes(limit, resident_bytes().unwrap_or(0));
        let wanted = node.cluster.limit_caches(allowed);
        if wanted > cache_bytes(limit, 0) && logged.replace(limit) != Some(limit) {
            let allowed = cache_bytes(limit, 0);
            tracing::info!(
                wanted,
                allowed,
                "the caches are reduced to fit the memory limit"
            );
        }
        tokio::time::sleep(ADJUST_INTERVAL).await;
    }
}

#[cfg(test)]
mod test {
    use futures_util::FutureExt;

    use super::*;

    fn share(limit: u64) -> Arc<MemoryShare> {
        let share = Arc::<MemoryShare>::default();
        share.set_limit(limit);
        share
    }

    #[test]
    fn stalled_clients_leave_half_of_a_share_to_the_others() {
        let share = share(100);
        let (mut stalled, mut reading) = (share.charge(0), share.charge(0));
        assert!(!stalled.try_resize(51, true) && stalled.try_resize(50, true));
        assert!(!reading.try_resize(51, false) && reading.try_resize(50, false));
        assert!(!stalled.try_resize(50, true), "it gives way");
        drop(stalled);
        assert!(reading.try_resize(100, false));
    }

    #[tokio::test]
    async fn reservations_are_granted_in_order_and_an_oversized_one_alone() {
        let share = share(100);
        let first = share.reserve(60).await;
        let (mut huge, mut small) = (share.reserve(500).boxed(), share.reserve(1).boxed());
        assert!((&mut huge).now_or_never().is_none() && (&mut small).now_or_never().is_none());
        drop(first);
        let huge = huge.await;
        assert!(share.is_overdrawn() && (&mut small).now_or_never().is_none());
        drop(huge);
        assert_eq!(small.await.bytes(), 1);
    }

    #[test]
    fn caches_give_way_before_the_alarm() {
        let allowed = [0, 450, 525, 600, 900].map(|resident| cache_bytes(600, resident));
        assert_eq!(allowed, [100, 100, 50, 0, 0]);
    }
}
