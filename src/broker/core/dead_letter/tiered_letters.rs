//! Dead letters that wait for the bucket. The later ones of their queues wait behind them, and other queues go on.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;

use crate::dead_letter::dead_letter_tracker::DeadLetterKey;
use leveret_base::{Position, PositionRun, QueueId, SetId};
use leveret_cluster::{ReadError, SetHandle};

const RETRY_AFTER: Duration = Duration::from_secs(1);
/// After this many attempts, the worker checks whether the dead letters still exist.
const ATTEMPTS_MAX: usize = 60;

/// They count as in flight, which bounds their number.
#[derive(Default)]
pub(super) struct TieredLetters {
    waiting: BTreeMap<(SetId, QueueId), Vec<DeadLetterKey>>,
    /// One for the first dead letter of each queue.
    reads: FuturesUnordered<BoxFuture<'static, (SetId, QueueId)>>,
}

impl TieredLetters {
    /// Makes a dead letter wait if an earlier one of its queue does, and returns whether it did.
    pub fn join(&mut self, key @ (set, queue, _): DeadLetterKey) -> bool {
        self.waiting
            .get_mut(&(set, queue))
            .map(|keys| keys.push(key))
            .is_some()
    }

    pub fn await_fetch(
        &mut self,
        key @ (set, queue, _): DeadLetterKey,
        handle: SetHandle,
        position: Position,
    ) {
        self.waiting.entry((set, queue)).or_default().push(key);
        self.reads.push(Box::pin(async move {
            for _ in 0..ATTEMPTS_MAX {
                if !matches!(
                    handle.load(PositionRun::single(position)).await,
                    Err(ReadError::Tiered)
                ) {
                    break;
                }
                tokio::time::sleep(RETRY_AFTER).await;
            }
            (set, queue)
        }));
    }

    /// Returns the dead letters of a queue whose wait is over, or `None` at once if none waits.
    pub async fn next(&mut self) -> Option<Vec<DeadLetterKey>> {
        let queue = self.reads.next().await?;
        self.waiting.remove(&queue)
    }
}
