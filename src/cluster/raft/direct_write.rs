//! Lets the runtime's thread write a lone append itself, which saves two thread switches for a client that waits for each confirm.
//!
//! The thread is blocked for one write. That is accepted only while nothing else is likely to wait for it:
//!
//! - The replica has no peers, to which the entry would have to be sent first.
//! - The node's recent entries were all for this broker set.
//! - The append is small, the log has no other work, and its recent writes were quick.
//! - The runtime has another worker thread, and no other thread is blocked in this way.
//!
//! The other workers may all be asleep and not watching the sockets. If the disk stalls, the log's thread wakes one of them.

use std::sync::atomic::Ordering::{AcqRel, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::time::Duration;

use tokio::runtime::Handle;

use super::shared::GroupShared;
use leveret_base::SetId;
use leveret_log::{Record, WriteCallback};
use leveret_runtime::inline::run_woken;

const PAYLOAD_BYTES_MAX: usize = 32 * 1024;
const WRITE_TIME_MAX: Duration = Duration::from_millis(1);
/// The number of consecutive entries for one broker set after which the node counts as serving only that set.
const STREAK_MIN: u32 = 16;

static LAST_SET: AtomicU32 = AtomicU32::new(0);
static STREAK: AtomicU32 = AtomicU32::new(0);
static IS_BLOCKED: AtomicBool = AtomicBool::new(false);

/// Records that this process handles an entry of `set`. Returns whether its recent entries were all for that set.
pub fn record_activity(set: SetId) -> bool {
    if LAST_SET.load(Relaxed) != set.0 {
        LAST_SET.store(set.0, Relaxed);
        STREAK.store(0, Relaxed);
    }
    STREAK.load(Relaxed) >= STREAK_MIN || STREAK.fetch_add(1, Relaxed) >= STREAK_MIN
}

/// The right to block a worker thread.
struct BlockedThread;

impl BlockedThread {
    fn take() -> Option<Self> {
        if IS_BLOCKED.swap(true, AcqRel) {
            None
        } else {
            Some(Self)
        }
    }
}

impl Drop for BlockedThread {
    fn drop(&mut self) {
        IS_BLOCKED.store(false, Release);
    }
}

/// Appends records to a replica's log. They are written by the log's thread, or by this one after its current task.
pub(super) fn append(shared: &GroupShared, records: Vec<Record>, done: WriteCallback) {
    let log = &shared.log;
    let is_lone = record_activity(shared.set)
        && tokio::task::try_id().is_some()
        && records
            .iter()
            .map(|record| record.payload.len())
            .sum::<usize>()
            <= PAYLOAD_BYTES_MAX
        && log.is_idle_and_quicker_than(WRITE_TIME_MAX)
        && shared.addresses.lock().len() == 1;
    let runtime = is_lone
        .then(Handle::current)
        .filter(|runtime| runtime.metrics().num_workers() > 1);
    let Some((runtime, blocked)) =
        runtime.and_then(|runtime| Some((runtime, BlockedThread::take()?)))
    else {
        return log.append(records, done);
    };
    log.on_stall(|| {
        let runtime = runtime.clone();
        Box::new(move || drop(runtime.spawn(async {})))
    });
    log.append_unwritten(records, done);
    let log = log.clone();
    // tokio runs a new task next on this thread, and offers the task that was next to the other workers.
    runtime.spawn(async move {
        let write = || {
            log.write_now();
            drop(blocked);
        };
        run_woken(write, || true);
    });
}
