//! The live, reclaimable and total bytes of this node's replicas, and each queue's share of them.
//!
//! The cleaner measures the old files. For the newest ones, the live bytes are estimated from the number of their live messages.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

use leveret_api_types::sets::DiskBytes;
use leveret_base::{HashMap, SetId};
use leveret_control::SetHandle;

/// A measurement visits every queue of its broker set, so it is reused for this long.
const MAX_AGE: Duration = Duration::from_secs(1);

/// The size of messages is estimated from the average size of their properties. It is assumed to be too low by at most this factor.
const UNDERESTIMATE_MAX: u64 = 32;

/// The disk space of one replica.
#[derive(Clone, Copy, Debug)]
pub struct SetDiskUsage {
    pub bytes: DiskBytes,
    /// The part of the reclaimable bytes that lies between live messages in old files. The rest belongs to no queue.
    fragmented: u64,
    /// The uncompressed size of all queues' messages.
    stored: u64,
}

fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    (u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1))) as u64
}

impl SetDiskUsage {
    fn measure(handle: &SetHandle) -> Option<Self> {
        let group = handle.group()?;
        let (old, total) = (group.measured_files(), group.log().stored_bytes());
        let (stored, messages, recent_messages) = handle.with(|replica| {
            let (machine, live) = (replica.machine(), replica.machine().live());
            (
                machine.view().stored_bytes(),
                live.total(),
                live.count(old.end, u64::MAX),
            )
        })?;
        let recent_live =
            share(stored, recent_messages, messages).min(total.saturating_sub(old.bytes));
        // The measurements are those of the last snapshot, so they may include messages that have been purged since.
        let old_live = old.live_bytes.min(stored.saturating_mul(UNDERESTIMATE_MAX));
        let live = (old_live + recent_live).min(total);
        let reclaimable = total - live;
        Some(Self {
            bytes: DiskBytes {
                live,
                reclaimable,
                total,
            },
            fragmented: (old.bytes - old_live).min(reclaimable),
            stored,
        })
    }

    /// Returns the share of a queue whose messages have this uncompressed size.
    pub fn share_of(&self, stored: u64) -> DiskBytes {
        let [live, reclaimable] =
            [self.bytes.live, self.fragmented].map(|bytes| share(bytes, stored, self.stored));
        DiskBytes {
            live,
            reclaimable,
            total: live + reclaimable,
        }
    }
}

/// The recent measurements.
#[derive(Default)]
pub struct DiskUsages(Mutex<HashMap<SetId, (Instant, SetDiskUsage)>>);

impl DiskUsages {
    /// Returns the usage of a broker set, if this node has a replica of it.
    pub fn of(&self, handle: &SetHandle) -> Option<SetDiskUsage> {
        let (set, mut recent) = (handle.outbox().set(), self.0.lock());
        if let Some((_, usage)) = recent.get(&set).filter(|(at, _)| at.elapsed() < MAX_AGE) {
            return Some(*usage);
        }
        let usage = SetDiskUsage::measure(handle)?;
        recent.retain(|_, (at, _)| at.elapsed() < MAX_AGE);
        recent.insert(set, (Instant::now(), usage));
        Some(usage)
    }
}
