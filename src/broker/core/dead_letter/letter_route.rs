//! Routes a dead letter or a delayed message, in slices if it is costly.
//!
//! A publish that takes too many steps is refused, but these messages have been accepted. One with thousands of keys can take many seconds,
//! so the worker serves other messages between its slices.
//!
//! A route in slices keeps the bindings with which it began. Each vhost has one such route at a time, so that at most one old copy of its
//! bindings exists.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use leveret_base::QueueId;
use leveret_topology::Topology;
use leveret_topology::route::{QueueTarget, RouteInput, SlicedRoute};

/// The steps in one slice, which take about a millisecond.
const SLICE_STEPS: usize = 50_000;

/// The exchange, the first key and the number of keys of a message. A policy can change them between two slices.
type InputSummary = (Vec<u8>, Vec<u8>, usize);

#[derive(Default)]
enum RouteStage {
    #[default]
    New,
    /// One slice did not suffice, and the message waits for its turn.
    Costly,
    Sliced(InputSummary, Box<SlicedRoute>),
}

/// The routing of one message.
#[derive(Default)]
pub(crate) struct LetterRoute {
    stage: RouteStage,
    /// Whether the topology is known to be newer than the message, so that a missing queue or binding proves that there is none.
    pub may_drop: bool,
}

impl LetterRoute {
    pub fn new(may_drop: bool) -> Self {
        Self {
            may_drop,
            ..Self::default()
        }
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
                topology.router().route_within(input, SLICE_STEPS)
            }
            RouteStage::Sliced(begun_with, route) if *begun_with == summary() => {
                topology.router().route_slice(input, route, SLICE_STEPS)
            }
            RouteStage::Costly | RouteStage::Sliced(..) => {
                let route = Box::new(topology.router().begin_sliced_route(input.vhost));
                self.stage = RouteStage::Sliced(summary(), route);
                None
            }
        }
    }
}

/// The waiting messages of each source queue of a vhost. The first queue is served next.
type QueueTurns<T> = VecDeque<(QueueId, VecDeque<(T, LetterRoute)>)>;

/// The messages whose routing needs more slices. Vhosts take turns by slices, and the queues of a vhost by whole messages.
pub(crate) struct UnfinishedRoutes<T> {
    /// The route in progress of each vhost that has one.
    current: VecDeque<(Arc<str>, T, LetterRoute)>,
    /// Has an entry for each vhost that has a route in progress, or whose route was the last to get a slice.
    waiting: BTreeMap<Arc<str>, QueueTurns<T>>,
    /// The vhost whose route was the last to get a slice, unless that route has been pushed again.
    last_served: Option<Arc<str>>,
}

impl<T> UnfinishedRoutes<T> {
    pub fn new() -> Self {
        Self {
            current: VecDeque::new(),
            waiting: BTreeMap::new(),
            last_served: None,
        }
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Adds a new message, or puts back the one that [`Self::pop`] has just returned.
    pub fn push(&mut self, vhost: &Arc<str>, queue: QueueId, message: T, route: LetterRoute) {
        if matches!(route.stage, RouteStage::Sliced(..)) {
            self.last_served = None;
        } else if let Some(turns) = self.waiting.get_mut(vhost) {
            return match turns.iter_mut().find(|(id, _)| *id == queue) {
                Some((_, messages)) => messages.push_back((message, route)),
                None => turns.push_back((queue, [(message, route)].into())),
            };
        }
        self.waiting.entry(Arc::clone(vhost)).or_default();
        self.current.push_back((Arc::clone(vhost), message, route));
    }

    /// Removes the message that gets the next slice.
    pub fn pop(&mut self) -> Option<(T, LetterRoute)> {
        if let Some(vhost) = self.last_served.take() {
            self.begin_next(vhost);
        }
        let (vhost, message, route) = self.current.pop_front()?;
        self.last_served = Some(vhost);
        Some((message, route))
    }

    fn begin_next(&mut self, vhost: Arc<str>) {
        let Some(turns) = self.waiting.get_mut(&vhost) else {
            return;
        };
        let Some((queue, mut messages)) = turns.pop_front() else {
            self.waiting.remove(&vhost);
            return;
        };
        self.current.extend(
            messages
                .pop_front()
                .map(|(message, route)| (vhost, message, route)),
        );
        if !messages.is_empty() {
            turns.push_back((queue, messages));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn vhosts_take_turns_by_slices_and_their_queues_by_messages() {
        let topology = Topology::new();
        let mut routes = UnfinishedRoutes::new();
        let messages = [
            ("a", 1, "a1"),
            ("a", 1, "a2"),
            ("a", 1, "a3"),
            ("a", 2, "other"),
            ("b", 3, "b1"),
        ];
        for message @ (vhost, queue, _) in messages {
            routes.push(
                &vhost.into(),
                QueueId(queue),
                message,
                LetterRoute::default(),
            );
        }
        let mut served = Vec::new();
        while let Some((message @ (vhost, queue, name), mut route)) = routes.pop() {
            // Each message takes two slices.
            if !served.contains(&name) {
                let sliced = Box::new(topology.router().begin_sliced_route(vhost));
                route.stage = RouteStage::Sliced(InputSummary::default(), sliced);
                routes.push(&vhost.into(), QueueId(queue), message, route);
            }
            served.push(name);
        }
        assert_eq!(
            served,
            [
                "a1", "b1", "a1", "b1", "a2", "a2", "other", "other", "a3", "a3"
            ]
        );
        assert!(routes.is_empty());
    }
}
