//! A log writer without its own thread, which a host drives step by step.
//!
//! A simulation has a single thread and decides when a disk is slow. One step is one group commit, so the same data reaches the disk in the
//! same order as with a thread. Spare segments are not preallocated, because that also needs a thread.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Instant;

use parking_lot::Mutex;

use super::writer::{LogWriter, WriterJob};

/// Called when a job is queued for the writer. Locks are held, so it must not block or run the writer.
pub type WakeWriter = Arc<dyn Fn() + Send + Sync>;

/// Drives log writers that have no thread.
pub trait WriterHost: Send + Sync + Debug {
    /// Takes over the writer of a newly opened log.
    fn host(&self, writer: Arc<HostedWriter>) -> WakeWriter;
}

/// A log writer that runs only when it is called: by its host, its [thread](super::writer_thread) or an appending thread.
pub struct HostedWriter(Mutex<Option<Box<(LogWriter, Receiver<WriterJob>)>>>);

/// The result of one step of a writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WriterStep {
    Committed,
    NoJob,
    /// Another thread is running the writer.
    Busy,
    Closed,
}

impl HostedWriter {
    pub(super) fn new(mut writer: LogWriter, queue: Receiver<WriterJob>) -> Self {
        writer.on_new_file();
        Self(Mutex::new(Some(Box::new((writer, queue)))))
    }

    /// Commits one group of queued jobs, as a write that has begun at `began`. Returns whether there were any.
    #[must_use]
    pub fn run_once(&self, began: Instant) -> bool {
        let mut held = self.0.lock();
        let Some(shared) = held
            .as_deref()
            .map(|(writer, _)| Arc::clone(&writer.shared))
        else {
            return false;
        };
        *shared.counters.busy_since.lock() = Some(began);
        let step = Self::step(&mut held);
        *shared.counters.busy_since.lock() = None;
        step == WriterStep::Committed
    }

    pub(super) fn try_step(&self) -> WriterStep {
        self.0
            .try_lock()
            .map_or(WriterStep::Busy, |mut held| Self::step(&mut held))
    }

    fn step(held: &mut Option<Box<(LogWriter, Receiver<WriterJob>)>>) -> WriterStep {
        // The writer is put back only if it neither closes nor panics. Without it, queuing a job fails.
        let Some(mut running) = held.take() else {
            return WriterStep::Closed;
        };
        let (writer, queue) = &mut *running;
        let (step, is_closed) = match queue.try_recv() {
            Ok(first) => (
                WriterStep::Committed,
                writer.commit_group(first, queue, &mut Vec::new()),
            ),
            Err(TryRecvError::Empty) => (WriterStep::NoJob, false),
            Err(TryRecvError::Disconnected) => (WriterStep::Closed, true),
        };
        *held = (!is_closed).then_some(running);
        step
    }

    /// Lets the queued jobs count as being written from now on, because a simulated disk waits before it writes. Returns that time, or
    /// `None` if no job is queued.
    #[must_use]
    pub fn begin_group(&self) -> Option<Instant> {
        let held = self.0.lock();
        let (writer, _) = held.as_deref()?;
        (writer.shared.counters.queued_bytes.load(Relaxed) > 0).then(|| writer.begin_group())
    }

    /// Commits all queued jobs. A simulated disk cannot delay that, so the time of the last write stays as it is.
    pub fn run_all(&self) {
        let mut held = self.0.lock();
        let Some(shared) = held
            .as_deref()
            .map(|(writer, _)| Arc::clone(&writer.shared))
        else {
            return;
        };
        let last_write = shared.counters.last_group_micros.load(Relaxed);
        while Self::step(&mut held) == WriterStep::Committed {}
        shared.counters.last_group_micros.store(last_write, Relaxed);
    }

    /// Signals that the log has been idle for a while, so that the writer marks its last write as durable.
    pub fn idle(&self) {
        if let Some((writer, _)) = self.0.lock().as_deref_mut() {
            writer.idle();
        }
    }
}
