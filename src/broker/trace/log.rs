//! Recording of trace events, and the task that writes them to disk.
//!
//! A run of events is copied to the end of one buffer, under a lock that is held only for the copy. The task takes the buffer
//! [`FLUSH_DELAY`] after its first event. A query flushes the buffer first, so it sees every recorded event.
//!
//! The buffer holds [`PENDING_BYTES_MAX`]. Events are dropped and counted while it is full, during a disk alarm and after a write error.
//! The start and end of a pause in writing are logged.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use leveret_base::{Clock, Millis, SystemClock, Timestamp};
use leveret_log::Disk;
use leveret_runtime::Supervisor;

use super::Uid;
use super::collector::CollectorEndpoint;
use super::exporter::{SpanExporter, export};
use super::files::{TraceFileReader, TraceFiles};
use super::record::{self, FieldWriter, Kind};
use super::run::{EventRun, MessageSequence};

/// Maximum bytes of events waiting to be written.
const PENDING_BYTES_MAX: usize = 8 << 20;
/// A buffer that has grown beyond this size is not reused.
const SPARE_BYTES_MAX: usize = 1 << 20;
/// Time for which events accumulate before they are written.
const FLUSH_DELAY: Duration = Duration::from_millis(50);
/// Delay before writing is tried again after a write error.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// Interval at which expired files are deleted, even if no events are recorded.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);

/// Settings of the message trace.
#[derive(Clone, Debug)]
pub struct TraceOptions {
    /// Directory of the trace files.
    pub dir: PathBuf,
    /// The disk that holds the directory.
    pub disk: Arc<dyn Disk>,
    /// Maximum total size of the files. 0 disables them.
    pub bytes_max: u64,
    /// Events older than this are deleted.
    pub age_max: Millis,
    /// An OpenTelemetry collector to export spans to.
    pub collector: Option<CollectorEndpoint>,
    /// The node's name, for the collector.
    pub node: String,
}

#[derive(Default)]
struct PendingEvents {
    bytes: Vec<u8>,
    count: u64,
    last: Timestamp,
}

/// The reason why writing is paused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pause {
    #[default]
    None,
    /// The node has a disk alarm.
    Alarm,
    /// A write failed. Writing is retried at this time.
    Until(Instant),
}

struct Writer {
    files: TraceFiles,
    spare: Vec<u8>,
    pause: Pause,
}

/// The message trace of this node: buffered events, trace files and the span exporter.
#[derive(Default)]
pub struct Trace {
    pending: Mutex<PendingEvents>,
    /// Locked before `pending`, so that batches keep their order. `None` if trace files are disabled.
    writer: Option<Mutex<Writer>>,
    wake: Notify,
    events: AtomicU64,
    dropped: AtomicU64,
    bytes: AtomicU64,
    /// The span exporter, if a collector is configured.
    pub spans: Option<Arc<SpanExporter>>,
}

impl std::fmt::Debug for Trace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trace").finish_non_exhaustive()
    }
}

impl Trace {
    /// Opens the existing trace files. If the directory is unusable, logs an error and disables them.
    #[must_use]
    pub fn open(options: TraceOptions) -> Self {
        let (collector, node) = (options.collector, options.node);
        let mut trace = Self {
            spans: collector.map(|collector| Arc::new(SpanExporter::new(collector, node))),
            ..Self::default()
        };
        if options.bytes_max == 0 {
            return trace;
        }
        let dir = options.dir.display().to_string();
        let bounds = (options.bytes_max, options.age_max);
        match TraceFiles::open(options.dir, options.disk, bounds) {
            Ok(files) => {
                trace.pending.get_mut().last = files.last;
                trace.bytes.store(files.bytes(), Relaxed);
                trace.writer = Some(Mutex::new(Writer {
                    files,
                    spare: Vec::new(),
                    pause: Pause::None,
                }));
            }
            Err(error) => {
                tracing::error!(dir, %error, "message tracing is disabled: the trace directory is unusable");
            }
        }
        trace
    }

    /// Whether events go to files or to a collector.
    #[must_use]
    pub fn is_enabled(&self) -> bool {
        self.writer.is_some() || self.spans.is_some()
    }

    /// Records an event of a message, or of a queue if `uid` is `None`. Never waits for the disk.
    pub fn record(&self, kind: Kind, uid: Option<&Uid>, write: impl FnOnce(&mut FieldWriter<'_>)) {
        if self.writer.is_some() {
            let mut run = EventRun::default();
            match uid {
                Some(uid) => run.add(&MessageSequence::new(*uid, None), write),
                None => run.add_queue_event(write),
            }
            self.record_run((kind, SystemClock.now()), &[], &mut run);
        }
    }

    /// Records a run of events that share the `common` [`fields`](super::fields), and clears the run.
    pub fn record_run(&self, (kind, now): (Kind, Timestamp), common: &[u8], run: &mut EventRun) {
        if self.writer.is_none() || run.bytes.is_empty() {
            return run.clear();
        }
        let mut pending = self.pending.lock();
        let time = now.max(pending.last);
        pending.last = time;
        let wake = pending.bytes.is_empty();
        let room = pending.bytes.len() < PENDING_BYTES_MAX;
        if room && record::put(&mut pending.bytes, (kind, time), common, &run.bytes) {
            pending.count += run.count;
        } else {
            self.dropped.fetch_add(run.count, Relaxed);
        }
        drop(pending);
        run.clear();
        if wake {
            self.wake.notify_one();
        }
    }

    /// Writes the pending events to disk.
    pub(super) fn flush(&self) {
        let Some(writer) = &self.writer else { return };
        let mut writer = writer.lock();
        let (mut batch, count) = {
            let mut pending = self.pending.lock();
            let spare = std::mem::take(&mut writer.spare);
            let batch = std::mem::replace(&mut pending.bytes, spare);
            (batch, std::mem::take(&mut pending.count))
        };
        if writer.write(&mut batch) {
            self.events.fetch_add(count, Relaxed);
        } else {
            self.dropped.fetch_add(count, Relaxed);
        }
        self.bytes.store(writer.files.bytes(), Relaxed);
        if batch.capacity() <= SPARE_BYTES_MAX {
            batch.clear();
            writer.spare = batch;
        }
    }

    /// Returns the files that have events from `since` on.
    pub(super) fn files(&self, since: Timestamp) -> Vec<(Timestamp, TraceFileReader)> {
        let writer = self.writer.as_ref();
        writer.map_or_else(Vec::new, |writer| writer.lock().files.since(since))
    }

    /// Events written, events dropped, bytes on disk.
    #[must_use]
    pub fn stats(&self) -> [u64; 3] {
        [&self.events, &self.dropped, &self.bytes].map(|counter| counter.load(Relaxed))
    }

    /// Pauses writing while disk space is low, and deletes expired files.
    fn clean_up(&self, disk_low: bool) {
        let Some(writer) = &self.writer else { return };
        let mut writer = writer.lock();
        writer.set_disk_alarm(disk_low);
        if let Err(error) = writer.files.make_room(SystemClock.now(), 0) {
            tracing::warn!(%error, "failed to delete old trace files");
        }
        self.bytes.store(writer.files.bytes(), Relaxed);
    }
}

impl Writer {
    fn set_disk_alarm(&mut self, disk_low: bool) {
        match (disk_low, self.pause) {
            (true, pause) if pause != Pause::Alarm => {
                tracing::warn!("message tracing is paused: disk space is low");
                self.pause = Pause::Alarm;
            }
            (false, Pause::Alarm) => {
                tracing::info!("message tracing resumed");
                self.pause = Pause::None;
            }
            _ => {}
        }
    }

    /// Writes a batch. Returns false if it was dropped.
    fn write(&mut self, batch: &mut [u8]) -> bool {
        match self.pause {
            _ if batch.is_empty() => return true,
            Pause::Alarm => return false,
            Pause::Until(until) if Instant::now() < until => return false,
            _ => {}
        }
        match self.files.append(batch) {
            Ok(()) => {
                if self.pause != Pause::None {
                    tracing::info!("message tracing resumed");
                }
                self.pause = Pause::None;
                true
            }
            Err(error) => {
                if self.pause == Pause::None {
                    tracing::error!(%error, "message tracing is paused: failed to write a trace file");
                }
                self.pause = Pause::Until(Instant::now() + RETRY_AFTER);
                false
            }
        }
    }
}

/// Opens the trace, and starts the writer task and the span exporter. Nothing is written while `disk_low` returns true.
#[must_use]
pub fn start(
    options: TraceOptions,
    disk_low: impl Fn() -> bool + Send + 'static,
    supervisor: &Supervisor,
) -> Arc<Trace> {
    let trace = Arc::new(Trace::open(options));
    let writer_task = run(Arc::clone(&trace), disk_low, supervisor.clone());
    supervisor.spawn("trace", writer_task);
    if let Some(spans) = &trace.spans {
        let exporter = export(Arc::clone(spans), supervisor.clone());
        supervisor.spawn("spans", exporter);
    }
    trace
}

async fn run(
    trace: Arc<Trace>,
    disk_low: impl Fn() -> bool + Send + 'static,
    supervisor: Supervisor,
) {
    let mut last_cleanup: Option<Instant> = None;
    let mut was_low = false;
    loop {
        let is_low = disk_low();
        let (cleanup_due, stopping) = (
            was_low != is_low || last_cleanup.is_none_or(|at| at.elapsed() >= CLEANUP_INTERVAL),
            supervisor.is_stopping(),
        );
        if cleanup_due {
            (last_cleanup, was_low) = (Some(Instant::now()), is_low);
        }
        let writer = Arc::clone(&trace);
        let flushed = tokio::task::spawn_blocking(move || {
            if cleanup_due {
                writer.clean_up(is_low);
            }
            writer.flush();
        });
        if let Err(error) = flushed.await {
            tracing::error!(%error, "a batch of trace events was dropped");
        }
        if stopping {
            return;
        }
        tokio::select! {
            () = trace.wake.notified() => {}
            () = tokio::time::sleep(CLEANUP_INTERVAL) => {}
            () = supervisor.stopping() => continue,
        }
        tokio::select! {
            () = tokio::time::sleep(FLUSH_DELAY) => {}
            () = supervisor.stopping() => {}
        }
    }
}
