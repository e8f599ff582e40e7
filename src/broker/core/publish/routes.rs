//! Caches the routes of a connection's publishes until the topology changes.
//!
//! A hit costs two comparisons of short byte strings. A miss takes the topology's read lock.

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_amqp::native::mqtt_topic;
use leveret_base::{BrokerError, HashMap, Limit, QueueId, SetId};
use leveret_queue::batch::PublishOptions;
use leveret_topology::route::{QueueTarget, RouteInput};
use leveret_topology::{
    GroupUsage, Permission, Principal, RECEIVED_FROM, Resource, Topology, TraceMode,
};

use crate::node::Broker;
use crate::observe::meters::ExchangeMeter;
use crate::observe::published_queues::PublishedQueues;
use crate::publish::message_keys::KeyUsage;
use crate::publish::queue_limits::QueueLimits;

/// The maximum number of cached routes per connection. The cache is cleared when it is full.
const ROUTES_MAX: Limit<usize> = Limit::new(4096, 1);

/// A target queue that has several active partitions.
#[derive(Debug)]
pub(crate) struct SpreadTarget {
    pub queue: QueueId,
    sets: Vec<SetId>,
    /// The keys of the partitions in `sets`, if each message group belongs to one of them.
    group_keys: Option<Vec<SetId>>,
    /// Whether a message's key selects the partition.
    is_keyed: bool,
}

/// The destination of a publish: its queues, grouped by broker set.
#[derive(Debug, Default)]
pub(crate) struct Route {
    pub sets: Vec<(SetId, Vec<QueueId>)>,
    /// The partitioned queues, each with its broker sets.
    pub partitioned: Vec<SpreadTarget>,
    /// The holding queues among the targets, each with the queue that it stands in for.
    pub held: Vec<(QueueId, QueueId)>,
    /// Whether any target queue deduplicates messages.
    pub deduplicates: bool,
    /// How the target queues use the message's group.
    pub groups: GroupUsage,
    pub keys: KeyUsage,
    /// The route of a delayed message, if it differs because an `x-delayed-message` exchange holds the message.
    pub delayed: Option<Arc<Route>>,
    /// The target queues' own delays and size limits.
    pub limits: QueueLimits,
    /// The number of target queues.
    pub queues: u64,
    /// The exchange's counters.
    pub meter: Arc<ExchangeMeter>,
    /// Whether the message reaches no queue other than exchange history queues.
    pub unroutable: bool,
    /// Whether the route depends only on the exchange and routing key.
    pub is_cacheable: bool,
    /// Whether the route leads to a federation link, and so does not apply to messages that have crossed one.
    pub counts_hops: bool,
    /// The MQTT topic that it applies to, if the routing key does not show its levels.
    pub mqtt_topic: Option<Bytes>,
    /// A topology version in which a target queue is being switched to another broker set. Publishers wait for the next version.
    pub switching: Option<u64>,
    /// A topology version in which a target queue has only partitions whose disks are full. Publishers wait for it to move.
    pub full: Option<u64>,
    /// Whether messages on this route are traced.
    pub traces: TraceMode,
    /// The queue names encoded for the message trace, computed on first use.
    pub traced_queue_names: OnceLock<Arc<[u8]>>,
}

impl Route {
    /// Returns the route's only broker set and its queues, if every publish with this exchange and key goes to them and a publish without
    /// special headers needs no inspection.
    pub fn simple_target(&self) -> Option<(SetId, &[QueueId])> {
        let needs_inspection = self.deduplicates
            || self.groups.ordered
            || self.traces == TraceMode::Always
            || !self.limits.is_empty()
            || self.switching.is_some()
            || self.full.is_some()
            || self.mqtt_topic.is_some();
        match &self.sets[..] {
            [(set, queues)]
                if self.is_cacheable
                    && self.partitioned.is_empty()
                    && !self.unroutable
                    && !needs_inspection =>
            {
                Some((*set, queues))
            }
            _ => None,
        }
    }

    /// Returns whether this cached route is valid for another message with the same exchange and key.
    #[inline]
    fn applies_to(&self, publish: &RouteRequest<'_>) -> bool {
        self.limits.accepts(publish.size)
            && self.mqtt_topic.as_deref() == mqtt_topic(&publish.properties.0)
            && !(self.counts_hops && publish.is_federated())
    }

    pub fn target_queues(&self) -> impl Iterator<Item = QueueId> + Clone + '_ {
        let queues = self.sets.iter().flat_map(|(_, queues)| queues);
        let partitioned = self.partitioned.iter().map(|target| &target.queue);
        queues.chain(partitioned).copied()
    }

    /// Returns a route to the same queues at their current placement, leaving out deleted queues.
    pub fn with_current_placement(&self, node: &Broker) -> Self {
        let (topology, version) = (node.topology(), node.topology().version());
        // A hold may have ended, and its holding queue may have been deleted.
        let queues = self.target_queues().map(|queue| {
            let held = self.held.iter().find(|(holding, _)| *holding == queue);
            held.map_or(queue, |(_, held)| *held)
        });
        let mut targets = Vec::new();
        let mut partitioned = Vec::new();
        let mut switching = None;
        topology.read(|topology| {
            targets.extend(queues.filter_map(|queue| topology.queue_table().target(queue)));
            let is_held = !self.held.is_empty() && topology.apply_publish_holds(&mut targets);
            switching = switching_version(topology, targets.iter().map(|to| to.queue))
                .or(is_held.then(|| topology.version()));
            partitioned = extract_partitioned(topology, &mut targets);
        });
        node.cluster.reroute_publishes();
        Self {
            full: avoid_full_sets(node, &targets, &mut partitioned).then_some(version),
            sets: group_by_set(&targets),
            partitioned,
            held: self.held.clone(),
            deduplicates: self.deduplicates,
            groups: self.groups,
            keys: self.keys.clone(),
            delayed: None,
            limits: self.limits.clone(),
            queues: self.queues,
            meter: Arc::clone(&self.meter),
            unroutable: self.unroutable,
            is_cacheable: self.is_cacheable,
            counts_hops: self.counts_hops,
            mqtt_topic: self.mqtt_topic.clone(),
            switching,
            traces: self.traces,
            traced_queue_names: OnceLock::new(),
        }
    }
}

/// One connection's cached routes and write permissions, valid for one topology version.
#[derive(Debug, Default)]
pub(crate) struct RouteCache {
    version: u64,
    last: Option<(Bytes, Bytes, Arc<Route>)>,
    cached: HashMap<(Bytes, Bytes), Arc<Route>>,
    allowed: Vec<Bytes>,
    targets: Vec<QueueTarget>,
    random: u64,
    /// Whether a migration holds back the publishes to any queue, once that has been looked up.
    has_holds: Option<bool>,
    /// The end of the first decision of a remote backend that the cache rests on.
    pub valid_until: Option<tokio::time::Instant>,
    /// The queues of the routes that were resolved, including those no longer cached.
    pub published: Arc<PublishedQueues>,
    /// See [`leveret_client::Frontend::publishes_to_queues`].
    pub checks_queues: bool,
}

/// The parts of a publish that routing needs.
pub(crate) struct RouteRequest<'a> {
    pub vhost: &'a str,
    pub user: &'a Principal,
    pub exchange: &'a Bytes,
    pub routing_key: &'a Bytes,
    pub more_keys: &'a [Bytes],
    pub properties: &'a RawProperties,
    /// The size of the body in bytes.
    pub size: usize,
    /// Whether the message enters a queue whose new publishes a migration holds back. It is the same for all of a client's publishes.
    pub ignores_holds: bool,
}

impl RouteRequest<'_> {
    fn is_federated(&self) -> bool {
        self.properties
            .iter_headers()
            .any(|(name, _)| name == RECEIVED_FROM.as_bytes())
    }
}

/// Groups targets by broker set, in order of first appearance.
pub(crate) fn group_by_set(targets: &[QueueTarget]) -> Vec<(SetId, Vec<QueueId>)> {
    let mut sets: Vec<(SetId, Vec<QueueId>)> = Vec::new();
    for target in targets {
        match sets.iter_mut().find(|(set, _)| *set == target.set) {
            Some((_, queues)) => queues.push(target.queue),
            None => sets.push((target.set, vec![target.queue])),
        }
    }
    sets
}

/// Splits each broker set's queues into groups with the same option, because one publish command has one value of it.
pub(crate) fn split_by<T: Ord>(
    targets: &[(SetId, Vec<QueueId>)],
    option: impl Fn(&QueueId) -> T,
) -> Vec<(SetId, Vec<QueueId>)> {
    let mut split = Vec::new();
    for (set, queues) in targets {
        let mut queues = queues.clone();
        queues.sort_by_key(&option);
        split.extend(
            queues
                .chunk_by(|one, next| option(one) == option(next))
                .map(|group| (*set, group.to_vec())),
        );
    }
    split
}

/// Returns the topology's version if one of `queues` is being switched to another broker set.
pub(crate) fn switching_version(
    topology: &Topology,
    mut queues: impl Iterator<Item = QueueId>,
) -> Option<u64> {
    queues
        .any(|queue| topology.queue_table().is_switching(queue))
        .then(|| topology.version())
}

/// Leaves out the partitions in broker sets that have a disk alarm. Returns whether a queue or a group has no other partition.
pub(crate) fn avoid_full_sets(
    node: &Broker,
    targets: &[QueueTarget],
    partitioned: &mut [SpreadTarget],
) -> bool {
    let full = node.alarms.full_sets();
    if full.is_empty() {
        return false;
    }
    let mut is_blocked = targets.iter().any(|target| full.contains(&target.set));
    for SpreadTarget {
        sets, group_keys, ..
    } in partitioned
    {
        match sets.iter().filter(|set| full.contains(set)).count() {
            0 => {}
            count if count == sets.len() || group_keys.is_some() => is_blocked = true,
            _ => sets.retain(|set| !full.contains(set)),
        }
    }
    is_blocked
}

/// The number of consecutive publishes that a connection sends to one partition before it moves to the next. This keeps batches large.
const PUBLISHES_PER_PARTITION: u64 = 64;

/// Returns `sets` plus, for each partitioned queue, the partition that `count` or the message's group selects.
pub(crate) fn select_partitions<'a>(
    sets: &'a [(SetId, Vec<QueueId>)],
    partitioned: &[SpreadTarget],
    (count, options): (u64, &PublishOptions),
) -> Cow<'a, [(SetId, Vec<QueueId>)]> {
    let mut all = Cow::Borrowed(sets);
    for SpreadTarget {
        queue,
        sets,
        group_keys,
        is_keyed,
    } in partitioned
    {
        let (group, key) = (
            options.group,
            options.identity.message_key.filter(|_| *is_keyed),
        );
        let count = key.map_or(count, |key| key.selector());
        let selected = match group_keys.as_ref().filter(|_| group > 0) {
            Some(keys) => {
                let key = leveret_queue::set::partition_of_group(group, keys);
                keys.iter()
                    .position(|one| Some(*one) == key)
                    .map(|at| sets[at])
            }
            None => sets
                .get((count / PUBLISHES_PER_PARTITION) as usize % sets.len().max(1))
                .copied(),
        };
        let Some(set) = selected else {
            continue;
        };
        let all = all.to_mut();
        match all.iter_mut().find(|(existing, _)| *existing == set) {
            Some((_, queues)) => queues.push(*queue),
            None => all.push((set, vec![*queue])),
        }
    }
    all
}

/// Removes the partitioned queues from `targets`, and returns each with its broker sets.
pub(crate) fn extract_partitioned(
    topology: &Topology,
    targets: &mut Vec<QueueTarget>,
) -> Vec<SpreadTarget> {
    let mut partitioned = Vec::new();
    targets.retain(|target| {
        let parts = topology.queue_table().spread(target.queue);
        partitioned.extend(parts.map(|parts| {
            SpreadTarget {
                queue: target.queue,
                sets: parts.to_vec(),
                is_keyed: topology.router().uses_message_keys(&[*target]),
                group_keys: topology
                    .queue_by_id(target.queue)
                    .filter(|_| topology.router().group_usage(&[*target]).ordered)
                    .map(|record| record.active_keys()),
            }
        }));
        parts.is_none()
    });
    partitioned
}

impl RouteCache {
    /// Forgets all routes and permissions.
    pub fn clear(&mut self) {
        (self.last, self.has_holds, self.valid_until) = (None, None, None);
        self.cached.clear();
        self.allowed.clear();
    }

    /// Returns the route that was last used, if it is for this exchange and routing key and the topology has not changed since.
    pub fn last_route(&self, node: &Broker, names: (&[u8], &[u8])) -> Option<Arc<Route>> {
        let (exchange, key, route) = self.last.as_ref()?;
        (self.version == node.topology().version() && (&exchange[..], &key[..]) == names)
            .then(|| Arc::clone(route))
    }

    /// Checks the permission to publish, and returns the route.
    ///
    /// # Errors
    /// 403 without permission or for an internal exchange, and 404 if the exchange does not exist.
    pub fn find(
        &mut self,
        node: &Broker,
        publish: &RouteRequest<'_>,
    ) -> Result<Arc<Route>, BrokerError> {
        let version = node.topology().version();
        if version != self.version {
            self.version = version;
            self.clear();
        }
        let cacheable = publish.more_keys.is_empty();
        if cacheable {
            if let Some((exchange, key, route)) = &self.last
                && exchange == publish.exchange
                && key == publish.routing_key
                && route.applies_to(publish)
            {
                return Ok(Arc::clone(route));
            }
            let key = (publish.exchange.clone(), publish.routing_key.clone());
            if let Some((key, route)) = self.cached.get_key_value(&key)
                && route.applies_to(publish)
            {
                let route = Arc::clone(route);
                // Use the cached names, because those of the publish would keep the socket's read buffer alive.
                self.last = Some((key.0.clone(), key.1.clone(), Arc::clone(&route)));
                return Ok(route);
            }
        }
        self.resolve(node, publish)
    }

    /// Computes a route, and caches it if possible.
    fn resolve(
        &mut self,
        node: &Broker,
        publish: &RouteRequest<'_>,
    ) -> Result<Arc<Route>, BrokerError> {
        let (mut route, reaches_delayed) = self.compute(node, publish, false)?;
        if reaches_delayed {
            let (mut delayed, _) = self.compute(node, publish, true)?;
            // The publisher learns of the size limits of the queues that are bound now, and their trace starts with the publish.
            (delayed.limits, delayed.traces) = (route.limits.clone(), route.traces);
            route.delayed = Some(Arc::new(delayed));
        }
        let (route, topology) = (Arc::new(route), node.topology());
        let queues = || {
            let delayed = route.delayed.iter().flat_map(|route| route.target_queues());
            route.target_queues().chain(delayed)
        };
        // Names must not keep a socket's read buffer alive.
        let exchange = Bytes::copy_from_slice(publish.exchange);
        if !self.allowed.contains(publish.exchange) && self.allowed.len() < 64 {
            self.allowed.push(exchange.clone());
            self.published.add(queues(), topology);
        }
        if route.is_cacheable {
            self.published.add(queues(), topology);
            if self.cached.len() >= ROUTES_MAX.get() {
                self.cached.clear();
            }
            let key = Bytes::copy_from_slice(publish.routing_key);
            self.cached
                .insert((exchange.clone(), key.clone()), Arc::clone(&route));
            self.last = Some((exchange, key, Arc::clone(&route)));
        }
        Ok(route)
    }

    /// Checks the permission to publish, and computes the route of a message with or without a delay. Also returns whether the route
    /// reaches a delayed exchange.
    fn compute(
        &mut self,
        node: &Broker,
        publish: &RouteRequest<'_>,
        is_delayed: bool,
    ) -> Result<(Route, bool), BrokerError> {
        if let Some(remote) = publish.user.remote() {
            let end = tokio::time::Instant::now() + remote.valid_for();
            self.valid_until = Some(self.valid_until.map_or(end, |until| until.min(end)));
        }
        let topology = node.topology();
        let name = String::from_utf8_lossy(publish.exchange);
        let mut keys: Vec<&[u8]> = vec![publish.routing_key];
        keys.extend(publish.more_keys.iter().map(|key| &key[..]));
        let allowed = self.allowed.contains(publish.exchange);
        self.targets.clear();
        self.random = rand::random();
        let mut partitioned = Vec::new();
        let mut held = Vec::new();
        let mut found = 0;
        let mut key_usage = KeyUsage::default();
        let mut limits = QueueLimits::default();
        let (mut deduplicates, mut groups) = (false, GroupUsage::default());
        let mut traces = TraceMode::Never;
        let (mut switching, mut has_failover) = (None, false);
        let result = topology.read(|topology| {
            if self.checks_queues {
                let queue = String::from_utf8_lossy(publish.routing_key);
                topology.access(publish.user).check_permission(
                    publish.vhost,
                    Resource::Queue(&queue),
                    Permission::Write,
                )?;
            } else if !allowed {
                topology.access(publish.user).check_permission(
                    publish.vhost,
                    Resource::Exchange(&name),
                    Permission::Write,
                )?;
                topology.check_publish(publish.vhost, publish.exchange)?;
            }
            topology.access(publish.user).check_topic(
                publish.vhost,
                &name,
                Permission::Write,
                keys.iter().copied(),
            )?;
            let input = RouteInput {
                vhost: publish.vhost,
                exchange: publish.exchange,
                keys: &keys,
                properties: publish.properties,
                random: self.random,
            };
            let routed = match is_delayed {
                true => topology.router().route_delayed(&input, &mut self.targets),
                false => topology.router().route(&input, &mut self.targets),
            };
            groups = topology.router().group_usage(&self.targets);
            key_usage.has_keyed_queue = topology.router().uses_message_keys(&self.targets);
            if routed.as_ref().is_ok_and(|result| result.reaches_cache) {
                key_usage.caches = topology.router().exchange_caches(&input, is_delayed);
            }
            let has_holds = *self
                .has_holds
                .get_or_insert_with(|| topology.parameter_table().has_publish_holds());
            let is_held = has_holds
                && !publish.ignores_holds
                && topology.apply_publish_holds(&mut self.targets);
            limits = QueueLimits::apply(topology, &mut self.targets, publish.size);
            found = self.targets.len();
            deduplicates = topology.queue_table().any_deduplicates(&self.targets);
            if has_holds {
                let with_owner = |to: &QueueTarget| {
                    Some((to.queue, topology.queue_by_id(to.queue)?.held_queue()?))
                };
                held.extend(self.targets.iter().filter_map(with_owner));
                for (holding, queue) in &held {
                    let cache = key_usage.caches.get(queue).map(|cache| (*holding, *cache));
                    key_usage.caches.extend(cache);
                }
            }
            traces = topology
                .router()
                .trace_mode(publish.vhost, &name, &self.targets);
            switching = switching_version(topology, self.targets.iter().map(|to| to.queue))
                .or(is_held.then(|| topology.version()));
            partitioned = extract_partitioned(topology, &mut self.targets);
            has_failover = !topology.scheduling().unavailable_sets().is_empty();
            routed
        })?;
        if has_failover {
            node.cluster.reroute_publishes();
        }
        let route = Route {
            full: avoid_full_sets(node, &self.targets, &mut partitioned).then_some(self.version),
            sets: group_by_set(&self.targets),
            queues: found.saturating_sub(result.histories) as u64,
            partitioned,
            held,
            deduplicates,
            groups,
            keys: key_usage,
            delayed: None,
            meter: node.meters.exchange(publish.vhost, publish.exchange),
            unroutable: found <= result.histories,
            is_cacheable: publish.more_keys.is_empty()
                && result.cacheable
                && limits.is_complete()
                && !(result.counts_hops && publish.is_federated()),
            counts_hops: result.counts_hops,
            mqtt_topic: mqtt_topic(&publish.properties.0).map(Bytes::copy_from_slice),
            limits,
            switching,
            traces,
            traced_queue_names: OnceLock::new(),
        };
        Ok((route, result.reaches_delayed))
    }
}
