//! The state and progress of a running shovel.

use parking_lot::Mutex;

use leveret_base::{Clock, Timestamp, WallClock};

use super::definition::{ShovelDefinition, ShovelSource};
use leveret_endpoint::BlockedProbe;

/// The queues that a shovel had to declare. RabbitMQ's shovel does the same, so a mistyped name is not an error.
#[derive(Clone, Copy, Debug, Default)]
pub struct DeclaredQueues {
    /// The source queue.
    pub source: bool,
    /// The destination queue.
    pub destination: bool,
}

/// The state of a shovel.
#[derive(Clone, Debug, Default)]
pub enum ShovelState {
    /// Connecting to the source and destination.
    #[default]
    Starting,
    /// Transferring messages.
    Running {
        /// The source URI, without credentials.
        source: String,
        /// The destination URI, without credentials.
        destination: String,
        /// The shovel's definition.
        definition: Box<ShovelDefinition>,
        /// The queues that did not exist, so that the shovel declared them.
        declared: DeclaredQueues,
    },
    /// Failed. It restarts after a delay if its definition allows that.
    Terminated {
        /// The reason for the failure.
        reason: String,
    },
}

impl ShovelState {
    /// Returns RabbitMQ's name for the state.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running { .. } => "running",
            Self::Terminated { .. } => "terminated",
        }
    }
}

/// A shovel's progress since it last started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShovelProgress {
    /// The number of messages left before it finishes. `None` means no limit.
    pub remaining: Option<u64>,
    /// Messages sent and not confirmed.
    pub pending: u64,
    /// Messages forwarded successfully.
    pub forwarded: u64,
    /// Messages examined, including those that did not match the filter.
    pub examined: u64,
}

impl ShovelProgress {
    /// Counts newly examined messages.
    pub(super) fn add_examined(&mut self, count: u64) {
        self.examined += count;
        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.saturating_sub(count);
        }
    }

    /// Takes back the count of messages that will be delivered again.
    pub(super) fn undo_examined(&mut self, count: u64) {
        self.examined = self.examined.saturating_sub(count);
        if let Some(remaining) = &mut self.remaining {
            *remaining += count;
        }
    }
}

/// A snapshot of a shovel, for the API.
#[derive(Clone, Debug)]
pub struct ShovelView {
    /// Its vhost.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// Its state.
    pub state: ShovelState,
    /// The time of the last state change, in ms since the Unix epoch.
    pub since: Timestamp,
    /// Whether the destination is blocking publishes (`connection.blocked`).
    pub blocked: bool,
    /// Its progress.
    pub progress: ShovelProgress,
}

impl ShovelView {
    /// Returns a warning if the shovel runs, but probably not as intended.
    #[must_use]
    pub fn warning(&self) -> Option<String> {
        let ShovelState::Running {
            definition,
            declared,
            ..
        } = &self.state
        else {
            return None;
        };
        let ShovelSource::Queue { name, .. } = &definition.source else {
            return None;
        };
        (declared.source && self.progress.examined == 0).then(|| {
            format!("the source queue '{name}' did not exist, so the shovel declared it, and no message has arrived; check src-queue")
        })
    }
}

#[derive(Default)]
struct CurrentState {
    state: ShovelState,
    since: Timestamp,
    destination: Option<BlockedProbe>,
}

/// The shared status of a shovel, which its worker writes and the API reads.
#[derive(Default)]
pub(super) struct ShovelStatus {
    current: Mutex<CurrentState>,
    progress: Mutex<ShovelProgress>,
}

impl ShovelStatus {
    pub(super) fn set(&self, state: ShovelState, destination: Option<BlockedProbe>) {
        let since = WallClock.now();
        *self.current.lock() = CurrentState {
            state,
            since,
            destination,
        };
    }

    pub(super) fn progress(&self, progress: ShovelProgress) {
        *self.progress.lock() = progress;
    }

    /// Returns the current progress.
    pub(super) fn current_progress(&self) -> ShovelProgress {
        *self.progress.lock()
    }

    pub(super) fn view(&self, vhost: &str, name: &str) -> ShovelView {
        let current = self.current.lock();
        let destination = current.destination.as_ref();
        ShovelView {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            state: current.state.clone(),
            since: current.since,
            blocked: destination.is_some_and(|is_blocked| is_blocked()),
            progress: self.current_progress(),
        }
    }
}
