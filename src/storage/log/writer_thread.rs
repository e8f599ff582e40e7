//! The thread that runs a log's writer, and the hand-over of single writes to the appending thread.
//!
//! Waking this thread, and being woken by it, costs more CPU time than a small write. A caller may therefore commit its own append with
//! [`Log::write_now`](super::Log::write_now). While callers do that, the thread checks every [`WATCH_INTERVAL`] that the disk has not
//! stalled under one of them, and takes over any job that they have left.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};
use std::thread::{Thread, park, park_timeout};
use std::time::{Duration, Instant};

use super::hosted_writer::{HostedWriter, WriterStep};
use super::wal::LogShared;

/// Idle time after which the last write is marked as durable.
const IDLE_AFTER: Duration = Duration::from_secs(1);
const WATCH_INTERVAL: Duration = Duration::from_millis(10);

/// Called repeatedly by the log's thread while a caller is blocked in a slow write.
pub type OnStall = Box<dyn Fn() + Send + Sync>;

/// The state that a log's thread shares with the callers that write themselves.
#[derive(Default)]
pub(super) struct WriterThread {
    pub thread: OnceLock<Thread>,
    pub on_stall: OnceLock<OnStall>,
    /// The number of appends that callers have kept for themselves.
    kept: AtomicU64,
    is_watching: AtomicBool,
}

impl WriterThread {
    pub fn wake(&self) {
        self.thread.get().into_iter().for_each(Thread::unpark);
    }

    /// Records that the caller will write the job that it has just queued. The thread is woken only if it is not watching yet.
    pub fn keep_job(&self) {
        self.kept.fetch_add(1, SeqCst);
        if !self.is_watching.load(SeqCst) {
            self.wake();
        }
    }

    /// Runs until the log is closed or all handles are dropped.
    pub fn run(&self, writer: &HostedWriter, shared: &Arc<LogShared>) {
        let (mut kept, mut last_write) = (0, Some(Instant::now()));
        loop {
            match writer.try_step() {
                WriterStep::Closed => return,
                WriterStep::Committed => {
                    last_write = Some(Instant::now());
                    continue;
                }
                WriterStep::Busy => {
                    // Otherwise every caller would wake this thread, which would again find the writer busy.
                    self.is_watching.store(true, SeqCst);
                    let busy_since = *shared.counters.busy_since.lock();
                    let is_stalled =
                        busy_since.is_some_and(|since| since.elapsed() > WATCH_INTERVAL / 2);
                    self.on_stall
                        .get()
                        .into_iter()
                        .filter(|_| is_stalled)
                        .for_each(|on_stall| on_stall());
                    park_timeout(WATCH_INTERVAL);
                    continue;
                }
                WriterStep::NoJob => {}
            }
            // A caller that still sees `is_watching` has counted its job before the count is read here.
            self.is_watching.store(false, SeqCst);
            if std::mem::replace(&mut kept, self.kept.load(SeqCst)) != kept {
                self.is_watching.store(true, SeqCst);
                last_write = Some(Instant::now());
                park_timeout(WATCH_INTERVAL);
                continue;
            }
            match last_write.map(|at| IDLE_AFTER.saturating_sub(at.elapsed())) {
                None => park(),
                // Marking the last write as durable means that only corruption just before a crash can be mistaken for a torn write.
                Some(Duration::ZERO) => {
                    writer.idle();
                    last_write = None;
                }
                Some(wait) => park_timeout(wait),
            }
        }
    }
}
