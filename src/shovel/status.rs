//! How a shovel is.

use std::sync::atomic::{AtomicU64, Ordering};

use lapin::ConnectionStatus;
use parking_lot::Mutex;

use leveret_base::{Clock, Millis, WallClock};

use super::definition::{Definition, Source};

/// No end is set.
const UNLIMITED: u64 = u64::MAX;

/// The queues that a shovel had to declare. RabbitMQ's shovel does the same, so a mistyped name is not an error.
#[derive(Clone, Copy, Debug, Default)]
pub struct Declared {
    /// The source queue.
    pub source: bool,
    /// The destination queue.
    pub destination: bool,
}

/// Where it stands.
#[derive(Clone, Debug, Default)]
pub enum State {
    /// On its way to both ends.
    #[default]
    Starting,
    /// Between these addresses, as they may be shown.
    Running {
        /// The source's.
        source: String,
        /// The destination's.
        destination: String,
        /// What it does.
        definition: Box<Definition>,
        /// The queues that did not exist, so that the shovel declared them.
        declared: Declared,
    },
    /// It failed, and is tried again after a while if its definition says so.
    Terminated {
        /// Why.
        reason: String,
    },
}

impl State {
    /// As RabbitMQ calls it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running { .. } => "running",
            Self::Terminated { .. } => "terminated",
        }
    }
}

/// What it has done since it last started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// Messages until it goes; `None`: it stays.
    pub remaining: Option<u64>,
    /// Messages sent and not confirmed.
    pub pending: u64,
    /// Messages that are through.
    pub forwarded: u64,
    /// Messages it has looked at: those that do not fit its filter, too.
    pub looked: u64,
}

impl Progress {
    /// So many more have come.
    pub(super) fn look_at(&mut self, count: u64) {
        self.looked += count;
        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.saturating_sub(count);
        }
    }

    /// One of them will come again.
    pub(super) fn look_again(&mut self) {
        self.looked = self.looked.saturating_sub(1);
        if let Some(remaining) = &mut self.remaining {
            *remaining += 1;
        }
    }
}

/// A shovel as it is shown.
#[derive(Clone, Debug)]
pub struct View {
    /// Its vhost.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// Where it stands.
    pub state: State,
    /// Since when, ms since the epoch.
    pub since: Millis,
    /// The destination takes nothing at the moment (connection.blocked).
    pub blocked: bool,
    /// How far it is.
    pub progress: Progress,
}

impl View {
    /// Returns a warning if the shovel runs, but probably not as intended.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let State::Running {
            definition,
            declared,
            ..
        } = &self.state
        else {
            return None;
        };
        let Source::Queue { name, .. } = &definition.source else {
            return None;
        };
        (declared.source && self.progress.looked == 0).then(|| {
            format!("the source queue '{name}' did not exist, so the shovel declared it, and no message has arrived; check src-queue")
        })
    }
}

#[derive(Default)]
struct Now {
    state: State,
    since: Millis,
    destination: Option<ConnectionStatus>,
}

/// Written by its worker, read by who asks.
#[derive(Default)]
pub(super) struct Status {
    now: Mutex<Now>,
    remaining: AtomicU64,
    pending: AtomicU64,
    forwarded: AtomicU64,
    looked: AtomicU64,
}

impl Status {
    pub(super) fn set(&self, state: State, destination: Option<ConnectionStatus>) {
        let since = WallClock.now();
        *self.now.lock() = Now {
            state,
            since,
            destination,
        };
    }

    pub(super) fn progress(&self, progress: Progress) {
        let remaining = progress.remaining.unwrap_or(UNLIMITED);
        self.remaining.store(remaining, Ordering::Relaxed);
        self.pending.store(progress.pending, Ordering::Relaxed);
        self.forwarded.store(progress.forwarded, Ordering::Relaxed);
        self.looked.store(progress.looked, Ordering::Relaxed);
    }

    /// How far it is.
    pub(super) fn so_far(&self) -> Progress {
        let remaining = self.remaining.load(Ordering::Relaxed);
        Progress {
            remaining: (remaining != UNLIMITED).then_some(remaining),
            pending: self.pending.load(Ordering::Relaxed),
            forwarded: self.forwarded.load(Ordering::Relaxed),
            looked: self.looked.load(Ordering::Relaxed),
        }
    }

    pub(super) fn view(&self, vhost: &str, name: &str) -> View {
        let now = self.now.lock();
        let destination = now.destination.as_ref();
        View {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            state: now.state.clone(),
            since: now.since,
            blocked: destination.is_some_and(ConnectionStatus::blocked),
            progress: self.so_far(),
        }
    }
}
