//! The state and progress of a link.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};

use leveret_base::{Clock, Timestamp, WallClock};

use super::link::LinkDefinition;

/// The state of a link.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LinkState {
    /// It is connecting.
    #[default]
    Starting,
    /// It is connected, and forwards messages.
    Running,
    /// It has failed for this reason, and keeps trying to connect.
    Error(String),
}

impl LinkState {
    /// Returns RabbitMQ's name for the state.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Error(_) => "error",
        }
    }
}

/// A link's activity since it started on this node.
#[derive(Clone, Debug, Default)]
pub struct LinkProgress {
    /// Its state.
    pub state: LinkState,
    /// The time of the last change of state.
    pub since: Timestamp,
    /// The index of the URI that it tried last.
    pub uri: usize,
    /// The number of messages that it has forwarded.
    pub forwarded: u64,
    /// The number of messages that wait at the upstream or are in flight. Known only while it runs.
    pub lag: Option<u64>,
    /// A setting that could not be applied.
    pub warning: Option<String>,
    /// The reason why it forwards nothing although it is connected.
    pub obstacle: Option<&'static str>,
}

/// A snapshot of a link, for the API.
#[derive(Clone, Debug)]
pub struct LinkView {
    /// Its definition.
    pub definition: Arc<LinkDefinition>,
    /// Its state and counts.
    pub progress: LinkProgress,
}

impl LinkView {
    /// Returns the view of a link that no node runs yet.
    #[must_use]
    pub fn starting(definition: &Arc<LinkDefinition>) -> Self {
        LinkStatus::new().view(definition)
    }

    /// Returns the URI that it tried last, without credentials.
    #[must_use]
    pub fn uri(&self) -> &str {
        let uris = &self.definition.upstream.uris;
        uris.get(self.progress.uri)
            .or(uris.first())
            .map_or("", |uri| &uri.redacted)
    }

    /// Returns the reason why a running link needs attention.
    #[must_use]
    pub fn warning(&self) -> Option<&str> {
        self.progress.obstacle.or(self.progress.warning.as_deref())
    }
}

/// The shared status of a link, which its worker writes and the API reads.
pub(crate) struct LinkStatus(Mutex<LinkProgress>);

impl LinkStatus {
    pub fn new() -> Self {
        Self(Mutex::new(LinkProgress {
            since: WallClock.now(),
            ..LinkProgress::default()
        }))
    }

    pub fn progress(&self) -> MutexGuard<'_, LinkProgress> {
        self.0.lock()
    }

    pub fn view(&self, definition: &Arc<LinkDefinition>) -> LinkView {
        LinkView {
            definition: Arc::clone(definition),
            progress: self.progress().clone(),
        }
    }
}
