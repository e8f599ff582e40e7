//! A log writer without its own thread, which a host drives step by step.
//!
//! A simulation has a single thread and decides when a disk is slow. One step is one group commit, so the same data reaches the disk in the
//! same order as with a thread. Spare segments are not preallocated, because that also needs a thread.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::mpsc::Receiver;

use parking_lot::Mutex;

use super::writer::{LogWriter, WriterJob};

/// Called when a job is queued for the writer. Locks are held, so it must not block or run the writer.
pub type WakeWriter = Arc<dyn Fn() + Send + Sync>;

/// Drives log writers that have no thread.
pub trait WriterHost: Send + Sync + Debug {
    /// Takes over the writer of a newly opened log.
    fn host(&self, writer: Arc<HostedWriter>) -> WakeWriter;
}

/// A log writer that runs only when its host calls it.
pub struct HostedWriter(Mutex<Option<(LogWriter, Receiver<WriterJob>)>>);

impl HostedWriter {
    pub(super) fn new(mut writer: LogWriter, queue: Receiver<WriterJob>) -> Self {
        writer.on_new_file();
        Self(Mutex::new(Some((writer, queue))))
    }

    /// Commits one group of queued jobs. Returns whether there were any.
    #[must_use]
    pub fn run_once(&self) -> bool {
        let mut held = self.0.lock();
        let Some((writer, queue)) = held.as_mut() else {
            return false;
        };
        let Ok(first) = queue.try_recv() else {
            return false;
        };
        if writer.commit_group(first, queue, &mut Vec::new()) {
            *held = None;
        }
        true
    }

    /// Commits all queued jobs.
    pub fn run_all(&self) {
        while self.run_once() {}
    }

    /// Signals that the log has been idle for a while, so that the writer marks its last write as durable.
    pub fn idle(&self) {
        if let Some((writer, _)) = self.0.lock().as_mut() {
            writer.idle();
        }
    }
}
