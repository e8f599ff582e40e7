//! Bounds the memory that a stalled consumer holds, if its protocol allows messages to be dropped.
//!
//! A delivery from an in-memory queue holds its log entry. Credit bounds only the number of these deliveries, and not their size.

use leveret_base::{ConsumerId, HashMap};

use crate::connection::{Connection, Work};

/// A backlog keeps at least this many bytes, so that a burst of small messages reaches a client that is only a little slower.
const KEPT_BYTES_MIN: usize = 8 * 1024 * 1024;

/// The number of new items in the work queue after which it is examined again.
const CHECK_EVERY: usize = 16;

/// The newer deliveries to one consumer.
#[derive(Default)]
struct KeptDeliveries {
    messages: u32,
    bytes: usize,
    last_entry: u64,
}

impl Connection {
    /// Drops the oldest waiting deliveries of each consumer that is beyond [`leveret_client::Frontend::backlog_limit`].
    #[cold]
    pub(super) fn drop_excess_backlog(&mut self) {
        self.checked_backlog = self.checked_backlog.min(self.work.len());
        if self.work.len() < self.checked_backlog + CHECK_EVERY {
            return;
        }
        let mut kept: HashMap<ConsumerId, KeptDeliveries> = HashMap::default();
        for at in (0..self.work.len()).rev() {
            let Work::Deliver(_, delivery, Some(entry)) = &self.work[at] else {
                continue;
            };
            let (consumer, count, index) =
                (delivery.consumer, delivery.count, delivery.first.index());
            let Some(limit) = self.frontend.backlog_limit(consumer) else {
                continue;
            };
            let kept = kept.entry(consumer).or_default();
            if kept.messages < limit || kept.bytes < KEPT_BYTES_MIN {
                kept.messages += count;
                kept.bytes += if std::mem::replace(&mut kept.last_entry, index) == index {
                    0
                } else {
                    entry.len()
                };
            } else {
                self.work.remove(at);
                self.node.stats.dead_lettered[0].inc_by(count.into());
                self.record_sent(consumer, count, 0);
            }
        }
        self.checked_backlog = self.work.len();
    }
}
