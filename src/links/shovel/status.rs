//! The state and progress of a running shovel.

use parking_lot::Mutex;

use leveret_api_types::shovels::{RunningShovel, ShovelRowState};
use leveret_base::{Clock, Timestamp, WallClock};

use super::definition::ShovelDefinition;
use leveret_endpoint::{BlockedProbe, BrokerUri};

/// Returns the part of a running shovel's row that its definition and its chosen URIs determine.
pub(super) fn endpoints(
    definition: &ShovelDefinition,
    source: &BrokerUri,
    destination: &BrokerUri,
) -> RunningShovel {
    let [src_protocol, dest_protocol] = definition.protocols().map(str::to_owned);
    let places = definition.fields().into_iter();
    RunningShovel {
        src_uri: source.redacted.clone(),
        dest_uri: destination.redacted.clone(),
        src_protocol,
        dest_protocol,
        places: places
            .map(|(key, value)| (key.replace('-', "_"), value.into()))
            .collect(),
        ..RunningShovel::default()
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
    /// Its state, and its progress if it runs.
    pub state: ShovelRowState,
    /// The time of the last state change, in ms since the Unix epoch.
    pub since: Timestamp,
}

#[derive(Default)]
struct CurrentState {
    state: ShovelRowState,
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
    pub(super) fn set(&self, state: ShovelRowState, destination: Option<BlockedProbe>) {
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
        let mut state = current.state.clone();
        if let ShovelRowState::Running(running) = &mut state {
            let progress = self.current_progress();
            let blocked = current
                .destination
                .as_ref()
                .is_some_and(|is_blocked| is_blocked());
            running.blocked_status = String::from(if blocked { "blocked" } else { "running" });
            running.remaining = progress.remaining.into();
            running.pending = progress.pending;
            running.forwarded = progress.forwarded;
            running.examined = progress.examined;
            // The first message shows that the name of the source queue was right.
            running.warning = running.warning.take().filter(|_| progress.examined == 0);
        }
        ShovelView {
            vhost: vhost.to_owned(),
            name: name.to_owned(),
            state,
            since: current.since,
        }
    }
}
