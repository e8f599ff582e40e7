//! The checks of bind and unbind, and the listings of bindings. The [graph](crate::graph) stores them.
//!
//! Permissions are checked before existence, so the caller checks them with [`Topology::check_bind`].

use crate::access::principal::Principal;
use crate::command::{Bind, Destination, Removed, TopologyReply};
use crate::queue::record::BindingRef;
use crate::route::{check_headers_binding, consistent_hash_weight};
use crate::vhost::exchange_record::ExchangeKind;
use crate::{
    ExchangeState, Permission, Resource, Target, Topology, Vhost, check_owner, default_refused,
    no_exchange, no_queue, no_vhost, precondition, refused,
};
use leveret_amqp::FieldTable;
use leveret_base::BrokerError;

/// The pseudo-queue of direct reply-to, which is also the prefix of its consumers' addresses.
const REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// Maximum number of `#` wildcards in a topic binding key.
const TOPIC_HASHES_MAX: usize = 2;

impl Topology {
    /// Checks that the user may bind or unbind, which needs write permission on the destination and read permission on the source.
    ///
    /// # Errors
    /// 403 for the direct reply-to pseudo-queue, for a missing permission, or if either end is the default exchange.
    pub fn check_bind(&self, user: &Principal, bind: &Bind) -> Result<(), BrokerError> {
        let target = match &bind.destination {
            Destination::Queue(name) if name.starts_with(REPLY_TO) => {
                let text = "cannot bind or unbind to a volatile (direct reply-to) queue";
                return Err(refused(text.to_owned()));
            }
            Destination::Queue(name) => Resource::Queue(name),
            Destination::Exchange(name) => Resource::Exchange(name),
        };
        self.check_permission(user, &bind.vhost, target, Permission::Write)?;
        check_no_default(bind)?;
        let source = Resource::Exchange(&bind.source);
        self.check_permission(user, &bind.vhost, source, Permission::Read)?;
        let key = bind.routing_key.as_bytes();
        self.check_topic(user, &bind.vhost, &bind.source, Permission::Read, [key])
    }

    /// Whether this exact binding exists.
    #[must_use]
    pub fn is_bound(&self, bind: &Bind) -> bool {
        let Some(vhost) = self.vhosts.get(&bind.vhost) else {
            return false;
        };
        let target = self.target_of(vhost, &bind.destination);
        let state = vhost.exchanges.get(&bind.source);
        target.zip(state).is_some_and(|(target, state)| {
            state.has_binding(target, &bind.routing_key, &bind.arguments)
        })
    }

    pub(crate) fn bindings_in<'a>(
        &'a self,
        source: &'a ExchangeState,
    ) -> impl Iterator<Item = BindingRef<'a>> {
        source
            .bindings()
            .map(move |(target, routing_key, arguments)| BindingRef {
                vhost: &source.record().vhost,
                source: &source.record().name,
                to_queue: matches!(target, Target::Queue(_)),
                destination: match target {
                    Target::Queue(id) => self.queues.get(id).map_or("", |queue| &queue.name),
                    Target::Exchange(name) => name,
                },
                routing_key,
                arguments: Some(arguments),
            })
    }

    /// Returns the bindings whose source is this exchange.
    pub fn bindings_from<'a>(
        &'a self,
        vhost: &str,
        exchange: &str,
    ) -> impl Iterator<Item = BindingRef<'a>> + use<'a> {
        let source = self
            .vhosts
            .get(vhost)
            .and_then(|vhost| vhost.exchanges.get(exchange));
        source
            .into_iter()
            .flat_map(|source| self.bindings_in(source))
    }

    /// Returns the bindings that are deleted with a queue or exchange.
    #[must_use]
    pub fn bindings_of(&self, vhost_name: &str, resource: Resource<'_>) -> Vec<BindingRef<'_>> {
        let (name, to_queue, destination) = match resource {
            Resource::Queue(name) => (name, true, Destination::Queue(name.to_owned())),
            Resource::Exchange(name) => (name, false, Destination::Exchange(name.to_owned())),
        };
        let sources = self.vhosts.get(vhost_name).and_then(|vhost| {
            Some(
                vhost
                    .exchanges
                    .sources_of(&self.target_of(vhost, &destination)?),
            )
        });
        let others = sources
            .into_iter()
            .flatten()
            .filter(|source| to_queue || *source != name);
        let incoming = others.flat_map(|source| self.bindings_from(vhost_name, source));
        let incoming =
            incoming.filter(|binding| (binding.destination, binding.to_queue) == (name, to_queue));
        incoming
            .chain(self.bindings_from(vhost_name, name).filter(|_| !to_queue))
            .collect()
    }

    /// Returns the keys and arguments of the bindings from an exchange to a queue. It does not visit the exchange's other bindings.
    pub fn bindings_between(
        &self,
        vhost: &str,
        exchange: &str,
        queue: leveret_base::QueueId,
    ) -> impl Iterator<Item = (&str, &FieldTable)> {
        let source = self
            .vhosts
            .get(vhost)
            .and_then(|vhost| vhost.exchanges.get(exchange));
        source
            .into_iter()
            .flat_map(move |source| source.bindings_to(Target::Queue(queue)))
    }

    fn target_of(&self, vhost: &Vhost, destination: &Destination) -> Option<Target> {
        match destination {
            Destination::Queue(name) => vhost
                .queue_named(name.as_bytes())
                .map(|target| Target::Queue(target.queue)),
            Destination::Exchange(name) => {
                let state = vhost.exchanges.get(name)?;
                Some(Target::Exchange(state.record().name.clone()))
            }
        }
    }

    pub(crate) fn bind(&mut self, bind: Bind) -> Result<TopologyReply, BrokerError> {
        let vhost = self
            .vhosts
            .get(&bind.vhost)
            .ok_or_else(|| no_vhost(&bind.vhost))?;
        check_no_default(&bind)?;
        let Some(source) = vhost.exchanges.get(&bind.source) else {
            return Err(no_exchange(&bind.vhost, &bind.source));
        };
        let target = self.target_of(vhost, &bind.destination);
        let target = target.ok_or_else(|| match &bind.destination {
            Destination::Queue(name) => no_queue(&bind.vhost, name),
            Destination::Exchange(name) => no_exchange(&bind.vhost, name),
        })?;
        if let Target::Queue(id) = target
            && let Some(queue) = self.queue_by_id(id)
        {
            queue.check_not_delayed_queue()?;
        }
        check_binding(source.record().routes_as(), &bind)?;
        self.check_target_owner(&target, &bind)?;
        if let Some(vhost) = self.vhosts.get_mut(&bind.vhost)
            && vhost
                .exchanges
                .bind(&bind.source, target, bind.routing_key, bind.arguments)
        {
            self.bump_version();
        }
        Ok(TopologyReply::Done)
    }

    fn check_target_owner(&self, target: &Target, bind: &Bind) -> Result<(), BrokerError> {
        match target {
            Target::Queue(id) => {
                let queue = self.queues.get(id);
                queue.map_or(Ok(()), |queue| check_owner(queue, bind.session))
            }
            Target::Exchange(_) => Ok(()),
        }
    }

    pub(crate) fn unbind(&mut self, bind: &Bind) -> Result<TopologyReply, BrokerError> {
        let vhost = self
            .vhosts
            .get(&bind.vhost)
            .ok_or_else(|| no_vhost(&bind.vhost))?;
        check_no_default(bind)?;
        let mut removed = Removed::default();
        if let Some(target) = self.target_of(vhost, &bind.destination) {
            let (key, arguments) = (&bind.routing_key, &bind.arguments);
            let bound = vhost.exchanges.get(&bind.source);
            if bound.is_some_and(|source| source.has_binding(target.clone(), key, arguments)) {
                self.check_target_owner(&target, bind)?;
            }
            if let Some(vhost) = self.vhosts.get_mut(&bind.vhost)
                && vhost.exchanges.unbind(
                    &bind.source,
                    target,
                    key,
                    arguments,
                    &mut removed.exchanges,
                )
            {
                self.bump_version();
            }
        }
        Ok(TopologyReply::Removed(removed))
    }
}

fn check_no_default(bind: &Bind) -> Result<(), BrokerError> {
    let to_default = matches!(&bind.destination, Destination::Exchange(name) if name.is_empty());
    if bind.source.is_empty() || to_default {
        return Err(default_refused());
    }
    Ok(())
}

fn check_binding(kind: ExchangeKind, bind: &Bind) -> Result<(), BrokerError> {
    match kind {
        ExchangeKind::Headers => check_headers_binding(&bind.arguments),
        ExchangeKind::Topic => {
            let key = &bind.routing_key;
            let hashes = key.split('.').filter(|word| *word == "#").count();
            if hashes > TOPIC_HASHES_MAX {
                return Err(precondition(format!(
                    "Topic binding key '{key}' uses {hashes} '#' wildcards, at most \
                     {TOPIC_HASHES_MAX} are allowed"
                )));
            }
            Ok(())
        }
        ExchangeKind::ConsistentHash => consistent_hash_weight(&bind.routing_key).map(|_| ()),
        ExchangeKind::LocalRandom => {
            let to_queue = matches!(bind.destination, Destination::Queue(_));
            if to_queue && bind.routing_key.is_empty() {
                return Ok(());
            }
            Err(precondition(
                "x-local-random takes bindings to queues only, with an empty binding key"
                    .to_owned(),
            ))
        }
        ExchangeKind::Direct
        | ExchangeKind::Fanout
        | ExchangeKind::ModulusHash
        | ExchangeKind::Random
        | ExchangeKind::RecentHistory
        | ExchangeKind::FederationUpstream
        | ExchangeKind::Delayed => Ok(()),
    }
}
