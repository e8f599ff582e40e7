//! Routing: finds the queues that a message goes to.
//!
//! A queue gets one copy, however many bindings lead to it, and the order is the same on every node. Each exchange has a [`BindingIndex`]
//! for its type. Routing visits exchanges breadth-first and each only once, so cycles terminate. The result is sorted by queue ID. Routing
//! one key through a direct or default exchange allocates nothing.
//!
//! The caller checks permissions and `internal`, and handles unroutable messages.

pub(crate) mod deduplication;
pub(crate) mod federation;
mod headers;
mod router;
mod selectors;
mod spread;
mod topic;

use std::sync::Arc;

use self::headers::HeaderBindings;
use self::spread::WeightedTargets;
use self::topic::Trie;
use crate::{Exchange, ExchangeKind, HopLimit};
use leveret_amqp::{FieldTable, RawProperties};
use leveret_base::{HashMap, QueueId, SetId};

pub use deduplication::cache_ttl;
pub use router::{Router, SlicedRoute, WantedQueues};
pub use topic::KeyPattern;

pub(crate) use headers::check_headers_binding;
pub(crate) use selectors::binding_selector;
pub(crate) use spread::{HashSource, weight as consistent_hash_weight};

/// A destination queue, and the broker set that accepts its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct QueueTarget {
    /// The queue.
    pub queue: QueueId,
    /// The queue's broker set.
    pub set: SetId,
}

/// The inputs to routing.
#[derive(Clone, Copy, Debug)]
pub struct RouteInput<'a> {
    /// Vhost name.
    pub vhost: &'a str,
    /// Exchange name as published.
    pub exchange: &'a [u8],
    /// The routing key, and those of CC and BCC.
    pub keys: &'a [&'a [u8]],
    /// Read only by headers and x-jms-topic exchanges, and by those of x-consistent-hash that hash a header or a property.
    pub properties: &'a RawProperties,
    /// A random number for `x-random` exchanges, since routing itself is deterministic.
    pub random: u64,
}

/// Information about a computed route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RouteResult {
    /// Whether the route depends only on the exchange and keys, and so stays valid until the topology's version changes.
    pub cacheable: bool,
    /// Number of targets that are history queues of an exchange. A message with no other targets is unroutable.
    pub histories: usize,
    /// Whether the route leads to a federation link. It then applies only to messages with the same `x-received-from` header.
    pub counts_hops: bool,
    /// Whether the route reaches a delayed exchange with a holding queue, so that [`Router::route_delayed`] has another result.
    pub reaches_delayed: bool,
    /// Whether the route reaches a deduplicating exchange, so that [`Router::exchange_caches`] may have a result.
    pub reaches_cache: bool,
}

/// The destination of a binding, as stored in an index.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    Queue(QueueId),
    Exchange(Arc<str>),
}

/// Sorted targets, each with the number of bindings that lead to it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Targets(Vec<(Target, u32)>);

impl Targets {
    fn insert(&mut self, target: &Target) {
        match self.0.binary_search_by(|(other, _)| other.cmp(target)) {
            Ok(at) => self.0[at].1 += 1,
            Err(at) => {
                // Most keys have one destination.
                self.0.reserve_exact(usize::from(self.0.is_empty()));
                self.0.insert(at, (target.clone(), 1));
            }
        }
    }

    fn remove(&mut self, target: &Target) {
        if let Ok(at) = self.0.binary_search_by(|(other, _)| other.cmp(target)) {
            self.0[at].1 -= 1;
            if self.0[at].1 == 0 {
                self.0.remove(at);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the wanted queues, the last queue and all exchanges.
    fn narrowed_to(&self, wanted: &[QueueId]) -> impl Iterator<Item = &Target> {
        let index_of = |&queue| {
            self.0
                .binary_search_by(|(other, _)| other.cmp(&Target::Queue(queue)))
                .ok()
        };
        let queues = self
            .0
            .partition_point(|(target, _)| matches!(target, Target::Queue(_)));
        let others = queues.saturating_sub(1)..self.0.len();
        wanted
            .iter()
            .filter_map(index_of)
            .chain(others)
            .map(|at| &self.0[at].0)
    }
}

/// The bindings of one exchange, indexed for its type.
#[derive(Clone, Debug)]
pub(crate) enum BindingIndex {
    /// Keyed by binding key. The map is never iterated.
    Direct(HashMap<Box<[u8]>, Targets>),
    Fanout(Targets),
    Topic(Trie),
    Headers(HeaderBindings),
    Selectors(selectors::SelectorBindings),
    ConsistentHash(WeightedTargets),
    Modulus(Targets),
    Random(Targets),
    Federation(Targets, HopLimit),
}

impl BindingIndex {
    pub(crate) fn new(exchange: &Exchange) -> Self {
        match exchange.routes_as() {
            ExchangeKind::Direct => Self::Direct(HashMap::default()),
            ExchangeKind::Fanout | ExchangeKind::RecentHistory | ExchangeKind::Deduplication => {
                Self::Fanout(Targets::default())
            }
            ExchangeKind::Topic => Self::Topic(Trie::default()),
            ExchangeKind::Headers => Self::Headers(HeaderBindings::default()),
            ExchangeKind::ConsistentHash => {
                let of = HashSource::from_arguments(&exchange.arguments).unwrap_or(HashSource::Key);
                Self::ConsistentHash(WeightedTargets::new(of))
            }
            ExchangeKind::JmsTopic => Self::Selectors(selectors::SelectorBindings::new()),
            ExchangeKind::ModulusHash => Self::Modulus(Targets::default()),
            ExchangeKind::Random | ExchangeKind::LocalRandom => Self::Random(Targets::default()),
            ExchangeKind::FederationUpstream => Self::Federation(
                Targets::default(),
                HopLimit::from_arguments(&exchange.arguments),
            ),
            // Unreachable: a delayed exchange routes as its underlying type.
            ExchangeKind::Delayed => Self::Direct(HashMap::default()),
        }
    }

    /// Adds a binding that must not exist yet. `identity` is its encoded arguments.
    pub(crate) fn insert(
        &mut self,
        target: &Target,
        key: &str,
        arguments: &FieldTable,
        identity: &[u8],
    ) {
        match self {
            Self::Direct(keys) => keys
                .entry(key.as_bytes().into())
                .or_default()
                .insert(target),
            Self::Fanout(targets) | Self::Federation(targets, _) => targets.insert(target),
            Self::Topic(trie) => trie.insert(key.as_bytes(), target),
            Self::Selectors(bindings) => {
                let binding = (target.clone(), key.to_owned(), identity.to_vec());
                bindings.extend(
                    binding_selector(arguments).map(|selector| (binding, Arc::new(selector))),
                );
            }
            Self::Headers(bindings) => bindings.insert(target, key, arguments, identity),
            Self::ConsistentHash(weighted) => weighted.insert(target, key),
            Self::Modulus(targets) | Self::Random(targets) => targets.insert(target),
        }
    }

    /// Removes an existing binding.
    pub(crate) fn remove(&mut self, target: &Target, key: &str, identity: &[u8]) {
        match self {
            Self::Direct(keys) => {
                if let Some(targets) = keys.get_mut(key.as_bytes()) {
                    targets.remove(target);
                    if targets.is_empty() {
                        keys.remove(key.as_bytes());
                    }
                }
            }
            Self::Fanout(targets) | Self::Federation(targets, _) => targets.remove(target),
            Self::Topic(trie) => trie.remove(key.as_bytes(), target),
            Self::Selectors(bindings) => {
                _ = bindings.remove(&(target.clone(), key.to_owned(), identity.to_vec()))
            }
            Self::Headers(bindings) => bindings.remove(target, key, identity),
            Self::ConsistentHash(weighted) => weighted.remove(target, key),
            Self::Modulus(targets) | Self::Random(targets) => targets.remove(target),
        }
    }
}

#[cfg(test)]
mod test;
