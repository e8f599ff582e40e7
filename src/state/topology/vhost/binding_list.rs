//! The listings of bindings, with the names of their queues.

use std::collections::BTreeSet;

use crate::graph::ExchangeState;
use crate::route::Target;
use crate::{Bind, BindingRef, Destination, QueueRecord, QueueTable, Resource, VhostTable};
use leveret_amqp::FieldTable;
use leveret_base::QueueId;

/// A view of the bindings of all vhosts.
#[derive(Clone, Copy, Debug)]
pub struct BindingList<'a> {
    vhosts: &'a VhostTable,
    queues: &'a QueueTable,
}

impl<'a> BindingList<'a> {
    pub(crate) fn new(vhosts: &'a VhostTable, queues: &'a QueueTable) -> Self {
        Self { vhosts, queues }
    }

    /// All bindings: those of the default exchange first (one per queue), then by vhost and source.
    pub fn all(self) -> impl Iterator<Item = BindingRef<'a>> {
        let implicit = self
            .queues
            .all()
            .filter(|queue| !queue.is_mqtt_shard())
            .map(|queue| BindingRef {
                vhost: &queue.vhost,
                source: "",
                to_queue: true,
                destination: &queue.name,
                routing_key: &queue.name,
                encoded_arguments: &[],
            });
        let states = self.vhosts.all().flat_map(|vhost| vhost.exchanges().iter());
        implicit.chain(states.flat_map(move |state| self.bindings_in(state)))
    }

    /// Whether this exact binding exists.
    #[must_use]
    pub fn contains(self, bind: &Bind) -> bool {
        let Some(vhost) = self.vhosts.get(&bind.vhost) else {
            return false;
        };
        let target = vhost.target_of(&bind.destination);
        let state = vhost.exchanges().get(&bind.source);
        target.zip(state).is_some_and(|(target, state)| {
            state.has_binding(target, &bind.routing_key, &bind.arguments)
        })
    }

    fn bindings_in(self, source: &'a ExchangeState) -> impl Iterator<Item = BindingRef<'a>> {
        source
            .bindings()
            .map(move |(target, routing_key, arguments)| BindingRef {
                vhost: &source.record().vhost,
                source: &source.record().name,
                to_queue: matches!(target, Target::Queue(_)),
                destination: match target {
                    Target::Queue(id) => self.queues.get(*id).map_or("", |queue| &queue.name),
                    Target::Exchange(name) => name,
                },
                routing_key,
                encoded_arguments: arguments,
            })
    }

    /// Returns the bindings whose source is this exchange.
    pub fn with_source(
        self,
        vhost: &str,
        exchange: &str,
    ) -> impl Iterator<Item = BindingRef<'a>> + use<'a> {
        let source = self
            .vhosts
            .get(vhost)
            .and_then(|vhost| vhost.exchanges().get(exchange));
        source
            .into_iter()
            .flat_map(move |source| self.bindings_in(source))
    }

    /// Returns the bindings that are deleted with a queue or exchange.
    #[must_use]
    pub fn deleted_with(self, vhost_name: &str, resource: Resource<'_>) -> Vec<BindingRef<'a>> {
        let (name, to_queue, destination) = match resource {
            Resource::Queue(name) => (name, true, Destination::Queue(name.to_owned())),
            Resource::Exchange(name) => (name, false, Destination::Exchange(name.to_owned())),
        };
        let sources = self.vhosts.get(vhost_name).and_then(|vhost| {
            Some(
                vhost
                    .exchanges()
                    .sources_of(&vhost.target_of(&destination)?),
            )
        });
        let others = sources
            .into_iter()
            .flatten()
            .filter(|source| to_queue || *source != name);
        let incoming = others.flat_map(|source| self.with_source(vhost_name, source));
        let incoming =
            incoming.filter(|binding| (binding.destination, binding.to_queue) == (name, to_queue));
        incoming
            .chain(self.with_source(vhost_name, name).filter(|_| !to_queue))
            .collect()
    }

    /// Returns whether bindings lead from a deduplicating exchange to the queue.
    #[must_use]
    pub fn deduplicates_for(self, queue: &QueueRecord) -> bool {
        let Some(vhost) = self.vhosts.get(&queue.vhost) else {
            return false;
        };
        let (exchanges, mut seen, mut pending) = (
            vhost.exchanges(),
            BTreeSet::new(),
            vec![Target::Queue(queue.id)],
        );
        while let Some(target) = pending.pop() {
            pending.extend(
                exchanges
                    .sources_of(&target)
                    .filter(|source| seen.insert(*source))
                    .map(|source| Target::Exchange(source.into())),
            );
        }
        seen.into_iter()
            .filter_map(|source| exchanges.get(source))
            .any(|source| source.record().deduplicates())
    }

    /// Returns the keys and arguments of the bindings from an exchange to a queue. It does not visit the exchange's other bindings.
    pub fn between(
        self,
        vhost: &str,
        exchange: &str,
        queue: QueueId,
    ) -> impl Iterator<Item = (&'a str, FieldTable)> {
        let source = self
            .vhosts
            .get(vhost)
            .and_then(|vhost| vhost.exchanges().get(exchange));
        source
            .into_iter()
            .flat_map(move |source| source.bindings_to(Target::Queue(queue)))
    }
}
