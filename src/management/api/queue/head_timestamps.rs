//! `head_message_timestamp`: the earlier `timestamp` property of a queue's first ready and first unacknowledged message.
//!
//! The property is in the stored message, so a background task reads it. A queue that is idle or only grows costs no read.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::api::Api;
use leveret_amqp::RawProperties;
use leveret_base::{HashMap, PositionRun, QueueId, SetId};
use leveret_control::SetHandle;
use leveret_queue::batch;

const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// After a slow scan, the task pauses for this many times its duration.
const PAUSE_FACTOR: u32 = 20;

#[derive(Clone, Copy)]
struct QueueHead {
    /// Counts of messages, of which at least one changes with the head.
    counts: (u64, u64, Option<u64>),
    timestamp: Option<u64>,
}

/// The timestamps of the partitions on this node that have messages.
#[derive(Default)]
pub struct HeadTimestamps(Mutex<HashMap<(SetId, QueueId), QueueHead>>);

impl HeadTimestamps {
    /// Returns a partition's timestamp as of the last scan.
    pub fn of(&self, set: SetId, queue: QueueId) -> Option<u64> {
        self.0.lock().get(&(set, queue))?.timestamp
    }
}

/// Returns `None` if a message cannot be read now.
async fn read_head(
    handle: &SetHandle,
    queue: QueueId,
    counts: (u64, u64, Option<u64>),
) -> Option<QueueHead> {
    let mut timestamp = None;
    for position in handle
        .with(|replica| replica.machine().view().head_messages(queue))?
        .ok()?
        .into_iter()
        .flatten()
    {
        let payload = handle
            .load_from_this_node(&[PositionRun::single(position)])
            .await
            .ok()?
            .pop()?;
        let properties = RawProperties(batch::message(&payload, position.slot()).ok()?.properties);
        timestamp = timestamp
            .into_iter()
            .chain(properties.decode_without_headers().timestamp)
            .min();
    }
    Some(QueueHead { counts, timestamp })
}

async fn scan(api: &Api) {
    let mut heads = HashMap::default();
    for (set, handle) in api.node.cluster.sets() {
        for batch in handle.queue_stats() {
            for (queue, stats, flow) in batch
                .into_iter()
                .filter(|(_, stats, _)| stats.ready + stats.unsettled > 0)
            {
                let config = handle
                    .with(|replica| replica.machine().view().queue_config(queue).cloned())
                    .flatten();
                let Some(config) = config.filter(|config| config.stream.is_none()) else {
                    continue;
                };
                // In a classic queue with priorities, a publish can change the head too.
                let has_priorities = config.max_priority.is_some() && config.default_priority == 0;
                let counts = (
                    flow.published.wrapping_sub(stats.ready),
                    stats.unsettled,
                    has_priorities.then_some(stats.ready),
                );
                let mut head = api.head_timestamps.0.lock().get(&(set, queue)).copied();
                if head.is_none_or(|head| head.counts != counts) {
                    head = read_head(handle, queue, counts).await.or(head);
                }
                heads.extend(head.map(|head| ((set, queue), head)));
            }
            tokio::task::yield_now().await;
        }
    }
    *api.head_timestamps.0.lock() = heads;
}

/// Keeps the timestamps current.
pub async fn run(api: Arc<Api>) {
    let mut duration = Duration::ZERO;
    loop {
        tokio::time::sleep(SCAN_INTERVAL.max(duration * PAUSE_FACTOR)).await;
        let started = Instant::now();
        scan(&api).await;
        duration = started.elapsed();
    }
}
