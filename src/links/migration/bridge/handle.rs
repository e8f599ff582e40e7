//! The job's view of a bridge.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::DropGuard;

use leveret_api_types::migration::QueueState;
use leveret_endpoint::DeclaredQueue;

/// The state that a bridge shares with the job.
#[derive(Clone, Debug, Default)]
pub(crate) struct BridgeProgress {
    pub state: QueueState,
    /// The messages that were moved, and how many of them were redelivered, since the job last took these counts.
    pub moved: u64,
    pub redelivered: u64,
    /// The counts at the side that the messages leave, without the bridge's own consumer. `None` while it is not connected.
    pub counts: Option<DeclaredQueue>,
    /// The messages that the bridge holds.
    pub pending: u64,
    /// The last time at which the queue had a message or another consumer.
    pub last_active: Option<Instant>,
    /// The time at which the bridge requested `counts`.
    pub counted_at: Option<Instant>,
    /// The messages and bytes that the source's management API has last reported.
    pub listed_size: Option<(u64, u64)>,
    pub is_full: bool,
    /// Set by the job: the bridge fetches no more messages, because its turn is over.
    pub must_yield: bool,
    /// Whether it has then moved those that it had fetched.
    pub has_yielded: bool,
    /// The time until which messages wait in the queue to expire, so that only a consumer's demand moves them.
    pub expires_by: Option<u64>,
    /// Whether the queue has had a message that is not meant to expire.
    pub is_ordinary: bool,
    /// The size of the next message, if it did not fit into the destination.
    pub next_message_bytes: Option<u64>,
    /// Whether the bridge has stopped without leaving a connection open, so that it holds no messages.
    pub is_closed: bool,
    pub offset_difference: Option<i64>,
    pub next_offset: Option<i64>,
    pub stored_offset: Option<i64>,
}

/// A running bridge. Dropping it stops the bridge.
pub(crate) struct BridgeHandle {
    pub progress: Arc<Mutex<BridgeProgress>>,
    pub(super) _stop: DropGuard,
}

impl BridgeHandle {
    /// Stops the bridge at once. The future waits for its task, which has a time limit and holds the other reference.
    pub fn stop(self) -> impl Future<Output = BridgeProgress> + Send {
        let progress = self.progress;
        drop(self._stop);
        async move {
            while Arc::strong_count(&progress) > 1 {
                sleep(Duration::from_millis(5)).await;
            }
            progress.lock().clone()
        }
    }
}
