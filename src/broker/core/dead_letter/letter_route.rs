//! Routes a dead letter or a delayed message in slices.
//!
//! A publish that takes too many steps is refused, but these messages have been accepted. One with thousands of keys can take many seconds,
//! so the worker serves other messages between its slices.

use leveret_topology::Topology;
use leveret_topology::route::{QueueTarget, RouteInput, RouteProgress};

/// The steps in one slice, which take about a millisecond.
const SLICE_STEPS: usize = 50_000;

/// The routing of one message.
pub(crate) struct LetterRoute {
    progress: RouteProgress,
    /// The exchange, the first key and the number of keys that the progress is for. A policy can change them.
    input: (Vec<u8>, Vec<u8>, usize),
    may_drop: bool,
}

impl LetterRoute {
    pub fn new(may_drop: bool) -> Self {
        Self {
            progress: RouteProgress::default(),
            input: Default::default(),
            may_drop,
        }
    }

    /// Returns whether this node's copy of the topology was newer than the dead letter when the routing began. Only then does it prove that
    /// the dead letter has no destination.
    pub fn may_drop(&self) -> bool {
        self.may_drop
    }

    /// Takes the next slice. Returns the queues after the last one.
    pub fn advance(
        &mut self,
        topology: &Topology,
        input: &RouteInput<'_>,
    ) -> Option<Vec<QueueTarget>> {
        let first_key = input.keys.first().copied().unwrap_or_default();
        let (exchange, key, count) = &self.input;
        if (&exchange[..], &key[..], *count) != (input.exchange, first_key, input.keys.len()) {
            self.progress = RouteProgress::default();
        }
        let routed = topology.route_in_slices(input, &mut self.progress, SLICE_STEPS);
        if routed.is_none() {
            self.input = (
                input.exchange.to_vec(),
                first_key.to_vec(),
                input.keys.len(),
            );
        }
        routed
    }
}
