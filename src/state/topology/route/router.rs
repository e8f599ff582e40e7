//! The traversal of a vhost's exchanges, at once or in slices.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::spread::{HashSource, hash};
use super::topic::{self, STEPS_MAX};
use super::{BindingIndex, QueueTarget, RouteInput, RouteResult, Target, Targets};
use crate::delayed::DELAYED_PREFIX;
use crate::graph::{ExchangeGraph, ExchangeState};
use crate::{
    Exchange, ExchangeKind, QueueTable, Vhost, VhostTable, history_queue, no_exchange, precondition,
};
use leveret_amqp::{AMQPValue, RawProperties, native};
use leveret_amqp10_codec::filter::JmsHeaders;
use leveret_base::{BrokerError, ClusterLevel, Feature, QueueId};
use leveret_queue::set::{ExchangeCache, TargetName};

/// The routing of one message in several slices.
///
/// All slices use the bindings that existed at the first one. A queue that replaces one binding with another meanwhile could otherwise be
/// missed by both.
#[derive(Debug)]
pub struct SlicedRoute {
    exchanges: ExchangeGraph,
    progress: RouteProgress,
    /// The queues that earlier slices have found.
    queues: Vec<QueueId>,
}

/// How far a traversal has come.
#[derive(Debug, Default)]
struct RouteProgress {
    /// The exchanges reached so far, in order, excluding the first.
    exchanges: Vec<Arc<str>>,
    /// The same exchanges. A fanout can have thousands.
    reached: BTreeSet<Arc<str>>,
    /// The number of exchanges that are done, including the first.
    done: usize,
    /// The number of keys or selectors that are done at the current exchange.
    keys_done: usize,
    /// How far the next key has been matched.
    paused: Option<topic::PausedMatch>,
    /// Whether the current exchange has found a destination.
    found: bool,
    /// If set, the traversal ends at deduplicating exchanges, and lists them here.
    caches: Option<Vec<(Arc<str>, ExchangeCache)>>,
    wanted: WantedQueues,
}

/// The only queues that the caller of a route needs, if any. The route then takes no time for the other queues of a fanout or a key.
/// Its result has at least one of those, if the full route has any.
pub type WantedQueues = Option<Arc<[QueueId]>>;

impl RouteProgress {
    fn wanting(wanted: &WantedQueues) -> Self {
        Self {
            wanted: wanted.clone(),
            ..Self::default()
        }
    }

    fn finish_exchange(&mut self) {
        self.done += 1;
        self.keys_done = 0;
        self.paused = None;
        self.found = false;
    }
}

/// The steps that a traversal may still take. A step is a visit of a trie's node, or of an exchange by one key.
struct StepBudget {
    left: usize,
    /// Whether an exchange that uses up the budget is finished all the same, so that every slice makes progress.
    may_overdraw: bool,
}

impl StepBudget {
    /// Returns whether the steps may be taken.
    fn spend(&mut self, steps: usize) -> bool {
        let suffices = self.left >= steps || (self.may_overdraw && self.left > 0);
        self.left = self.left.saturating_sub(steps);
        suffices
    }
}

/// The reason why a traversal has no result.
enum NoRoute<'a> {
    NoExchange,
    /// The budget ran out at this exchange.
    OutOfSteps(&'a Exchange),
}

/// The state of one traversal of the exchange graph.
struct Traversal<'a, 'o> {
    queues: &'a QueueTable,
    out: &'o mut Vec<QueueTarget>,
    progress: &'o mut RouteProgress,
    /// The addresses of the lists that were added, if the message has several keys. Thousands of `CC` keys may select the same list.
    added: Option<BTreeSet<usize>>,
}

impl<'a> Traversal<'a, '_> {
    fn add_targets(&mut self, targets: &'a Targets) {
        if let Some(added) = &mut self.added
            && !added.insert(std::ptr::from_ref(targets).addr())
        {
            self.progress.found |= !targets.is_empty();
            return;
        }
        match self.progress.wanted.clone() {
            Some(wanted) if wanted.len() < targets.0.len() => targets
                .narrowed_to(&wanted)
                .for_each(|target| self.add_target(target)),
            _ => (targets.0.iter()).for_each(|(target, _)| self.add_target(target)),
        }
    }

    /// Adds only the queues of MQTT's subscriptions, because other bindings keep the meaning that they have in RabbitMQ.
    fn add_mqtt_queues(&mut self, targets: &Targets) {
        for (target, _) in &targets.0 {
            if let Target::Queue(id) = target
                && self
                    .queues
                    .get(*id)
                    .is_some_and(|queue| crate::mqtt::ends_with_sessions(&queue.name))
            {
                self.progress.found = true;
                self.out.extend(self.queues.target(*id));
            }
        }
    }

    fn add_target(&mut self, target: &'a Target) {
        self.progress.found = true;
        match target {
            Target::Queue(id) => self.out.extend(self.queues.target(*id)),
            Target::Exchange(name) => self.visit(Arc::clone(name)),
        }
    }

    /// Returns the first exchange that is not done. The message's own exchange is not in the list, because that would allocate.
    fn current_exchange(
        &mut self,
        exchanges: &'a ExchangeGraph,
        first: &'a ExchangeState,
    ) -> Option<&'a ExchangeState> {
        while let Some(index) = self.progress.done.checked_sub(1) {
            let name = self.progress.exchanges.get(index)?;
            match exchanges.get(name) {
                Some(state) if *name != first.record().name => return Some(state),
                _ => self.progress.finish_exchange(),
            }
        }
        Some(first)
    }

    fn visit(&mut self, name: Arc<str>) {
        if self.progress.reached.insert(Arc::clone(&name)) {
            self.progress.exchanges.push(name);
        }
    }
}

/// Finds the queues that a message goes to, and what they need of it.
#[derive(Clone, Copy, Debug)]
pub struct Router<'t> {
    level: ClusterLevel,
    vhosts: &'t VhostTable,
    queues: &'t QueueTable,
}

impl<'t> Router<'t> {
    pub(crate) fn new(level: ClusterLevel, vhosts: &'t VhostTable, queues: &'t QueueTable) -> Self {
        Self {
            level,
            vhosts,
            queues,
        }
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.level.has(feature)
    }

    pub(crate) fn vhosts(&self) -> &'t VhostTable {
        self.vhosts
    }

    pub(crate) fn queues(&self) -> &'t QueueTable {
        self.queues
    }

    /// Clears `out`, and fills it with the queues that `input` routes to, sorted by ID and without duplicates.
    ///
    /// # Errors
    /// 404 if the exchange does not exist, and 406 if matching the keys against the bindings takes too many steps.
    pub fn route(
        &self,
        input: &RouteInput<'_>,
        out: &mut Vec<QueueTarget>,
    ) -> Result<RouteResult, BrokerError> {
        self.route_within_limit(input, false, out)
    }

    /// Like [`Self::route`], for a message whose delay has not ended. A delayed exchange routes it to its holding queue only.
    ///
    /// # Errors
    /// 404 if the exchange does not exist, and 406 if matching the keys against the bindings takes too many steps.
    pub fn route_delayed(
        &self,
        input: &RouteInput<'_>,
        out: &mut Vec<QueueTarget>,
    ) -> Result<RouteResult, BrokerError> {
        self.route_within_limit(input, true, out)
    }

    fn route_within_limit(
        &self,
        input: &RouteInput<'_>,
        is_delayed: bool,
        out: &mut Vec<QueueTarget>,
    ) -> Result<RouteResult, BrokerError> {
        out.clear();
        let budget = StepBudget {
            left: STEPS_MAX,
            may_overdraw: false,
        };
        let routed = self.traverse(
            input,
            is_delayed,
            None,
            out,
            &mut RouteProgress::default(),
            budget,
        );
        routed.map_err(|reason| match reason {
            NoRoute::NoExchange => {
                no_exchange(input.vhost, &String::from_utf8_lossy(input.exchange))
            }
            NoRoute::OutOfSteps(exchange) => too_many_steps(exchange),
        })
    }

    /// Routes a message that the broker has already accepted, if about `steps` steps suffice. Otherwise the caller must route it in
    /// slices. A missing exchange routes to no queue.
    #[must_use]
    pub fn route_within(
        &self,
        input: &RouteInput<'_>,
        wanted: &WantedQueues,
        steps: usize,
    ) -> Option<Vec<QueueTarget>> {
        let (mut targets, mut progress) = (Vec::new(), RouteProgress::wanting(wanted));
        self.take_slice(input, None, &mut targets, &mut progress, steps)
            .then_some(targets)
    }

    /// Returns the queues of a vhost that have one of these names, in order.
    #[must_use]
    pub fn queues_with_names(
        &self,
        vhost: &str,
        names: impl IntoIterator<Item = TargetName>,
    ) -> Arc<[QueueId]> {
        let vhost = self.vhosts.get(vhost);
        let with_name = |name| {
            vhost
                .into_iter()
                .flat_map(move |vhost| vhost.queues_with(name))
        };
        let queues: BTreeSet<_> = names.into_iter().flat_map(with_name).collect();
        queues.into_iter().collect()
    }

    /// Returns the queues that a message reaches only through deduplicating exchanges, each with the cache of the first of those.
    /// A queue is left out if that takes too many steps to prove.
    #[must_use]
    pub fn exchange_caches(
        &self,
        input: &RouteInput<'_>,
        is_delayed: bool,
    ) -> BTreeMap<QueueId, ExchangeCache> {
        let targets = |input: &RouteInput<'_>, progress: &mut RouteProgress, left| {
            let mut out = Vec::new();
            self.traverse(
                input,
                is_delayed,
                None,
                &mut out,
                progress,
                StepBudget {
                    left,
                    may_overdraw: false,
                },
            )
            .ok()
            .map(|_| out)
        };
        let (mut progress, mut found) = (
            RouteProgress {
                caches: Some(Vec::new()),
                ..RouteProgress::default()
            },
            BTreeMap::new(),
        );
        let Some((unfiltered, caches)) =
            targets(input, &mut progress, STEPS_MAX).zip(progress.caches)
        else {
            return found;
        };
        for (name, cache) in caches.iter().rev() {
            let behind = targets(
                &RouteInput {
                    exchange: name.as_bytes(),
                    ..*input
                },
                &mut RouteProgress::default(),
                STEPS_MAX / caches.len(),
            );
            found.extend(
                behind
                    .iter()
                    .flatten()
                    .filter(|to| unfiltered.binary_search(to).is_err())
                    .map(|to| (to.queue, *cache)),
            );
        }
        found
    }

    /// Begins to route a message in slices, by the current bindings of its vhost.
    #[must_use]
    pub fn begin_sliced_route(&self, vhost: &str, wanted: &WantedQueues) -> SlicedRoute {
        let exchanges = self
            .vhosts
            .get(vhost)
            .map(|vhost| vhost.exchanges().copy_for_routing());
        SlicedRoute {
            exchanges: exchanges.unwrap_or_default(),
            progress: RouteProgress::wanting(wanted),
            queues: Vec::new(),
        }
    }

    /// Takes about `steps` more steps. Returns the queues after the last slice, except those that have been deleted meanwhile.
    pub fn route_slice(
        &self,
        input: &RouteInput<'_>,
        route: &mut SlicedRoute,
        steps: usize,
    ) -> Option<Vec<QueueTarget>> {
        let earlier = route.queues.drain(..);
        let mut targets: Vec<_> = earlier
            .filter_map(|queue| self.queues.target(queue))
            .collect();
        if self.take_slice(
            input,
            Some(&route.exchanges),
            &mut targets,
            &mut route.progress,
            steps,
        ) {
            return Some(targets);
        }
        sort_and_dedup(&mut targets);
        route.queues.extend(targets.iter().map(|to| to.queue));
        None
    }

    /// Returns whether the traversal is complete.
    fn take_slice(
        &self,
        input: &RouteInput<'_>,
        exchanges: Option<&ExchangeGraph>,
        out: &mut Vec<QueueTarget>,
        progress: &mut RouteProgress,
        steps: usize,
    ) -> bool {
        let budget = StepBudget {
            left: steps,
            may_overdraw: true,
        };
        let routed = self.traverse(input, false, exchanges, out, progress, budget);
        !matches!(routed, Err(NoRoute::OutOfSteps(_)))
    }

    /// Routes by `exchanges`, or else by the vhost's current ones.
    fn traverse<'a>(
        &'a self,
        input: &RouteInput<'_>,
        is_delayed: bool,
        exchanges: Option<&'a ExchangeGraph>,
        out: &mut Vec<QueueTarget>,
        progress: &mut RouteProgress,
        mut budget: StepBudget,
    ) -> Result<RouteResult, NoRoute<'a>> {
        let vhost = self.vhosts.get(input.vhost).ok_or(NoRoute::NoExchange)?;
        let mut result = RouteResult {
            cacheable: true,
            histories: 0,
            counts_hops: false,
            reaches_delayed: false,
            reaches_cache: false,
        };
        if input.exchange.is_empty() {
            out.extend(queues_named(vhost, input.keys));
            sort_and_dedup(out);
            return Ok(result);
        }
        let exchanges = exchanges.unwrap_or(vhost.exchanges());
        let name = std::str::from_utf8(input.exchange).ok();
        let first = name
            .and_then(|name| exchanges.get(name))
            .ok_or(NoRoute::NoExchange)?;
        let mut walk = Traversal {
            queues: self.queues,
            out,
            progress,
            added: (input.keys.len() > 1).then(BTreeSet::new),
        };
        while let Some(state) = walk.current_exchange(exchanges, first) {
            let counts_own_steps = matches!(
                state.index(),
                BindingIndex::Topic(_) | BindingIndex::Selectors(_)
            );
            if !counts_own_steps && !budget.spend(input.keys.len()) {
                return Err(NoRoute::OutOfSteps(state.record()));
            }
            let holding = self.open_delayed_queue(state.record());
            result.reaches_delayed |= holding.is_some();
            match state.index() {
                _ if is_delayed && holding.is_some() => {
                    walk.out.extend(holding);
                    walk.progress.found = true;
                }
                BindingIndex::Direct(_) if state.record().name.is_empty() => {
                    let found = queues_named(vhost, input.keys);
                    let before = walk.out.len();
                    walk.out.extend(found);
                    walk.progress.found = walk.out.len() > before;
                }
                BindingIndex::Direct(keys) => {
                    for targets in input.keys.iter().filter_map(|key| keys.get(*key)) {
                        walk.add_targets(targets);
                    }
                }
                BindingIndex::Fanout(targets) if state.record().deduplicates() => {
                    result.reaches_cache = true;
                    walk.progress.found = !targets.is_empty();
                    match &mut walk.progress.caches {
                        Some(caches) => caches.extend(
                            state
                                .record()
                                .cache()
                                .map(|cache| (Arc::clone(&state.record().name), cache)),
                        ),
                        None => walk.add_targets(targets),
                    }
                }
                BindingIndex::Fanout(targets) => {
                    walk.add_targets(targets);
                    if state.record().kind == ExchangeKind::RecentHistory {
                        result.cacheable = false;
                        let history =
                            vhost.queue_named(history_queue(&state.record().name).as_bytes());
                        if let Some(history) =
                            history.filter(|_| should_store_in_history(input.properties))
                        {
                            walk.out.push(history);
                            result.histories += 1;
                        }
                    }
                }
                BindingIndex::Federation(targets, limit) => {
                    result.counts_hops = true;
                    if limit.allows(input.properties) {
                        walk.add_targets(targets);
                    }
                }
                BindingIndex::Topic(trie) => {
                    for key in input.keys.iter().skip(walk.progress.keys_done) {
                        let mut paused = walk.progress.paused.take();
                        let found = &mut |targets| walk.add_targets(targets);
                        let steps = budget.left.checked_sub(1);
                        let left =
                            steps.and_then(|steps| trie.matches(key, steps, &mut paused, found));
                        walk.progress.paused = paused;
                        budget.left = left.ok_or(NoRoute::OutOfSteps(state.record()))?;
                        walk.progress.keys_done += 1;
                    }
                    if let Some((topic, key)) =
                        native::mqtt_topic(&input.properties.0).zip(input.keys.first())
                    {
                        let steps = trie.matches_levels(key, topic, &mut |targets| {
                            walk.add_mqtt_queues(targets)
                        });
                        budget.left = budget.left.saturating_sub(steps);
                    }
                }
                BindingIndex::Headers(bindings) => {
                    result.cacheable = false;
                    bindings.matches(input.properties, &mut |target| walk.add_target(target));
                }
                BindingIndex::Selectors(bindings) => {
                    result.cacheable = false;
                    let headers = JmsHeaders::of(input.properties);
                    for ((target, ..), selector) in bindings.iter().skip(walk.progress.keys_done) {
                        let (is_selected, steps) = selector.selects(&headers);
                        if !budget.spend(steps) {
                            return Err(NoRoute::OutOfSteps(state.record()));
                        }
                        if is_selected {
                            walk.add_target(target);
                        }
                        walk.progress.keys_done += 1;
                    }
                }
                BindingIndex::ConsistentHash(weighted) => {
                    result.cacheable &= weighted.of == HashSource::Key;
                    let key = input.keys.first().copied().unwrap_or_default();
                    let number = weighted.of.hash_message(key, input.properties);
                    weighted
                        .pick(number)
                        .into_iter()
                        .for_each(|target| walk.add_target(target));
                }
                BindingIndex::Modulus(targets) => {
                    let chosen = targets.nth(hash(input.keys));
                    chosen
                        .into_iter()
                        .for_each(|target| walk.add_target(target));
                }
                BindingIndex::Random(targets) => {
                    result.cacheable = false;
                    let chosen = targets.nth(input.random);
                    chosen
                        .into_iter()
                        .for_each(|target| walk.add_target(target));
                }
            }
            let alternate = state
                .record()
                .alternate
                .as_deref()
                .filter(|_| !walk.progress.found);
            if let Some(alternate) = alternate {
                walk.visit(alternate.into());
            }
            walk.progress.finish_exchange();
        }
        sort_and_dedup(walk.out);
        Ok(result)
    }
}

fn too_many_steps(exchange: &Exchange) -> BrokerError {
    precondition(format!(
        "matching the routing keys against the bindings of exchange '{}' takes more than {STEPS_MAX} steps",
        exchange.name
    ))
}

/// Routes as the default exchange. A holding queue is left out, because its exchange's permissions would not be checked.
fn queues_named(vhost: &Vhost, keys: &[&[u8]]) -> impl Iterator<Item = QueueTarget> {
    let keys = keys.iter();
    keys.filter(|key| !key.starts_with(DELAYED_PREFIX.as_bytes()))
        .filter_map(|key| vhost.queue_named(key))
}

/// Whether an `x-recent-history` exchange stores this message.
fn should_store_in_history(properties: &RawProperties) -> bool {
    properties.header(b"x-recent-history-no-store") != Some(AMQPValue::Boolean(true))
}

fn sort_and_dedup(out: &mut Vec<QueueTarget>) {
    if out.len() > 1 {
        out.sort_unstable();
        out.dedup();
    }
}
