//! Noting events, and the task that writes them down.
//!
//! Shape: a run of notes is copied to the end of one buffer, under a lock that is held for no longer than that; the task
//! takes the buffer when [`GATHER`] has passed since its first note. Whoever reads takes it at once, so that nothing noted is
//! missed. Bounds: [`NOTED_BYTES_MAX`]; what comes while it is full, while the disk is short or after it failed is dropped and
//! counted, and the log says when that begins and ends.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use leveret_base::{Clock, Millis, SystemClock};
use leveret_log::Disk;
use leveret_runtime::Supervisor;

use super::Uid;
use super::files::{Content, Files};
use super::record::{self, Kind, Recorder};
use super::run::{Row, Run};
use super::spans::{Endpoint, Spans, export};

/// Notes that may wait, bytes.
const NOTED_BYTES_MAX: usize = 8 << 20;
/// A buffer that grew larger is not kept.
const KEPT_BYTES_MAX: usize = 1 << 20;
/// How long notes gather before they are written.
const GATHER: Duration = Duration::from_millis(50);
/// After the disk refused a batch the next is tried so much later.
const RETRY_AFTER: Duration = Duration::from_secs(10);
/// What is too old goes also when nothing is noted.
const TIDY_EVERY: Duration = Duration::from_secs(600);

/// What the trace is started with.
#[derive(Clone, Debug)]
pub struct TraceOptions {
    /// Its folder.
    pub dir: PathBuf,
    /// Where that is.
    pub disk: Arc<dyn Disk>,
    /// Most that it takes of the disk; 0: nothing is traced.
    pub bytes_max: u64,
    /// What is older goes.
    pub age_max: Millis,
    /// A collector of OpenTelemetry that is told too.
    pub collector: Option<Endpoint>,
    /// The node's name, for the collector.
    pub node: String,
}

#[derive(Default)]
struct Noted {
    bytes: Vec<u8>,
    count: u64,
    last: Millis,
}

/// Why nothing is written for now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Pause {
    #[default]
    None,
    /// The node has a disk alarm.
    Alarm,
    /// The disk refused a batch.
    Until(Instant),
}

struct Written {
    files: Files,
    spare: Vec<u8>,
    pause: Pause,
}

/// See the module's head.
#[derive(Default)]
pub struct Trace {
    noted: Mutex<Noted>,
    /// Taken before `noted`, so that batches keep their order. `None`: nothing is traced.
    written: Option<Mutex<Written>>,
    wake: Notify,
    events: AtomicU64,
    dropped: AtomicU64,
    bytes: AtomicU64,
    /// Told to a collector, if there is one.
    pub spans: Option<Arc<Spans>>,
}

impl std::fmt::Debug for Trace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Trace").finish_non_exhaustive()
    }
}

impl Trace {
    /// Opens what was written before. A folder that cannot be used is told in the log; then nothing is traced.
    #[must_use]
    pub fn open(options: TraceOptions) -> Self {
        let (collector, node) = (options.collector, options.node);
        let mut trace = Self {
            spans: collector.map(|collector| Arc::new(Spans::new(collector, node))),
            ..Self::default()
        };
        if options.bytes_max == 0 {
            return trace;
        }
        let dir = options.dir.display().to_string();
        let bounds = (options.bytes_max, options.age_max);
        match Files::open(options.dir, options.disk, bounds) {
            Ok(files) => {
                trace.noted.get_mut().last = files.last;
                trace.bytes.store(files.bytes(), Relaxed);
                trace.written = Some(Mutex::new(Written {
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

    /// Whether notes go anywhere.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.written.is_some() || self.spans.is_some()
    }

    /// Notes an event of a message, or without `uid` one of a queue. Never waits for a disk.
    pub fn note(&self, kind: Kind, uid: Option<&Uid>, write: impl FnOnce(&mut Recorder<'_>)) {
        if self.written.is_some() {
            let mut run = Run::default();
            match uid {
                Some(uid) => run.add(&Row::new(*uid, None), write),
                None => run.add_of_queue(write),
            }
            self.note_run((kind, SystemClock.now()), &[], &mut run);
        }
    }

    /// Notes events that have these [`fields`](super::fields) in common; the run is empty then.
    pub fn note_run(&self, (kind, now): (Kind, Millis), common: &[u8], run: &mut Run) {
        if self.written.is_none() || run.bytes.is_empty() {
            return run.clear();
        }
        let mut noted = self.noted.lock();
        let time = now.max(noted.last);
        noted.last = time;
        let wake = noted.bytes.is_empty();
        let room = noted.bytes.len() < NOTED_BYTES_MAX;
        if room && record::put(&mut noted.bytes, (kind, time), common, &run.bytes) {
            noted.count += run.count;
        } else {
            self.dropped.fetch_add(run.count, Relaxed);
        }
        drop(noted);
        run.clear();
        if wake {
            self.wake.notify_one();
        }
    }

    /// Writes down what was noted until now.
    pub(super) fn flush(&self) {
        let Some(written) = &self.written else { return };
        let mut written = written.lock();
        let (mut batch, count) = {
            let mut noted = self.noted.lock();
            let spare = std::mem::take(&mut written.spare);
            let batch = std::mem::replace(&mut noted.bytes, spare);
            (batch, std::mem::take(&mut noted.count))
        };
        if written.write(&mut batch) {
            self.events.fetch_add(count, Relaxed);
        } else {
            self.dropped.fetch_add(count, Relaxed);
        }
        self.bytes.store(written.files.bytes(), Relaxed);
        if batch.capacity() <= KEPT_BYTES_MAX {
            batch.clear();
            written.spare = batch;
        }
    }

    /// The files that have events of `since` and later.
    pub(super) fn files(&self, since: Millis) -> Vec<(Millis, Content)> {
        let written = self.written.as_ref();
        written.map_or_else(Vec::new, |written| written.lock().files.since(since))
    }

    /// Events written, events dropped, bytes on disk.
    #[must_use]
    pub fn figures(&self) -> [u64; 3] {
        [&self.events, &self.dropped, &self.bytes].map(|figure| figure.load(Relaxed))
    }

    /// Stops writing while the disk is short, and removes what is too old.
    fn tidy(&self, short: bool) {
        let Some(written) = &self.written else { return };
        let mut written = written.lock();
        written.alarm(short);
        if let Err(error) = written.files.make_room(SystemClock.now(), 0) {
            tracing::warn!(%error, "failed to delete old trace files");
        }
        self.bytes.store(written.files.bytes(), Relaxed);
    }
}

impl Written {
    fn alarm(&mut self, short: bool) {
        match (short, self.pause) {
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

    /// Whether the batch was written.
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

/// Opens the trace, and starts what writes it down and tells the collector. Nothing is written while `short` says that the disk is.
#[must_use]
pub fn start(
    options: TraceOptions,
    short: impl Fn() -> bool + Send + 'static,
    supervisor: &Supervisor,
) -> Arc<Trace> {
    let trace = Arc::new(Trace::open(options));
    let written = run(Arc::clone(&trace), short, supervisor.clone());
    supervisor.spawn("trace", written);
    if let Some(spans) = &trace.spans {
        let told = export(Arc::clone(spans), supervisor.clone());
        supervisor.spawn("spans", told);
    }
    trace
}

async fn run(trace: Arc<Trace>, short: impl Fn() -> bool + Send + 'static, supervisor: Supervisor) {
    let mut tidied: Option<Instant> = None;
    let mut was_short = false;
    loop {
        let now_short = short();
        let (tidy, stopping) = (
            was_short != now_short || tidied.is_none_or(|at| at.elapsed() >= TIDY_EVERY),
            supervisor.is_stopping(),
        );
        if tidy {
            (tidied, was_short) = (Some(Instant::now()), now_short);
        }
        let writer = Arc::clone(&trace);
        let written = tokio::task::spawn_blocking(move || {
            if tidy {
                writer.tidy(now_short);
            }
            writer.flush();
        });
        if let Err(error) = written.await {
            tracing::error!(%error, "a batch of trace events was dropped");
        }
        if stopping {
            return;
        }
        tokio::select! {
            () = trace.wake.notified() => {}
            () = tokio::time::sleep(TIDY_EVERY) => {}
            () = supervisor.stopping() => continue,
        }
        tokio::select! {
            () = tokio::time::sleep(GATHER) => {}
            () = supervisor.stopping() => {}
        }
    }
}
