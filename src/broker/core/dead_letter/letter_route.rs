//! Routes a dead letter or a delayed message, in slices if it is costly.
//!
//! A publish that takes too many steps is refused, but these messages have been accepted. One with thousands of keys can take many seconds,
//! so the worker serves other messages between its slices.
//!
//! A route in slices keeps the bindings with which it began. Each vhost has one such route at a time, so that at most one old copy of its
//! bindings exists.

use std::collections::VecDeque;
use std::sync::Arc;

use leveret_topology::Topology;
use leveret_topology::route::{QueueTarget, RouteInput, SlicedRoute};

/// The steps in one slice, which take about a millisecond.
const SLICE_STEPS: usize = 50_000;

/// The exchange, the first key and the number of keys of a message. A policy can change them between two slices.
type InputSummary = (Vec<u8>, Vec<u8>, usize);

enum RouteStage {
    New,
    /// One slice did not suffice, and the message waits for its turn.
    Costly,
    Sliced(InputSummary, Box<SlicedRoute>),
}

/// The routing of one message.
pub(crate) struct LetterRoute {
    stage: RouteStage,
    may_drop: bool,
}

impl LetterRoute {
    pub fn new(may_drop: bool) -> Self {
        Self {
            stage: RouteStage::New,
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
        let summary = || {
            let first_key = input.keys.first().copied().unwrap_or_default();
            (
                input.exchange.to_vec(),
                first_key.to_vec(),
                input.keys.len(),
            )
        };
        match &mut self.stage {
            RouteStage::New => {
                self.stage = RouteStage::Costly;
                topology.route_within(input, SLICE_STEPS)
            }
            RouteStage::Sliced(begun_with, route) if *begun_with == summary() => {
                topology.route_slice(input, route, SLICE_STEPS)
            }
            RouteStage::Costly | RouteStage::Sliced(..) => {
                let route = Box::new(topology.begin_sliced_route(input.vhost));
                self.stage = RouteStage::Sliced(summary(), route);
                None
            }
        }
    }
}

/// The messages whose routing needs more slices. Vhosts take turns, and each finishes one message before it begins the next.
pub(crate) struct UnfinishedRoutes<T>(VecDeque<(Arc<str>, VecDeque<(T, LetterRoute)>)>);

impl<T> UnfinishedRoutes<T> {
    pub fn new() -> Self {
        Self(VecDeque::new())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn push(&mut self, vhost: &Arc<str>, message: T, route: LetterRoute) {
        match self.0.iter_mut().find(|(name, _)| name == vhost) {
            Some((_, waiting)) if matches!(route.stage, RouteStage::Sliced(..)) => {
                waiting.push_front((message, route));
            }
            Some((_, waiting)) => waiting.push_back((message, route)),
            None => self
                .0
                .push_back((Arc::clone(vhost), [(message, route)].into())),
        }
    }

    /// Removes the message that gets the next slice.
    pub fn pop(&mut self) -> Option<(T, LetterRoute)> {
        let (vhost, mut waiting) = self.0.pop_front()?;
        let next = waiting.pop_front();
        if !waiting.is_empty() {
            self.0.push_back((vhost, waiting));
        }
        next
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn vhosts_take_turns_and_each_continues_the_route_that_it_has_begun() {
        let topology = Topology::new();
        let mut routes = UnfinishedRoutes::new();
        for (vhost, name) in [("a", "a1"), ("a", "a2"), ("b", "b1")] {
            routes.push(&vhost.into(), (vhost, name), LetterRoute::new(true));
        }
        let mut served = Vec::new();
        while let Some(((vhost, name), mut route)) = routes.pop() {
            // Each message takes two slices.
            if !served.contains(&name) {
                let sliced = Box::new(topology.begin_sliced_route(vhost));
                route.stage = RouteStage::Sliced(InputSummary::default(), sliced);
                routes.push(&vhost.into(), (vhost, name), route);
            }
            served.push(name);
        }
        assert_eq!(served, ["a1", "b1", "a1", "b1", "a2", "a2"]);
    }
}
