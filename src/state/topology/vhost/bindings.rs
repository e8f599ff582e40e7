//! queue.bind, exchange.bind and their unbinds. The [graph](crate::graph) stores the bindings.

use crate::command::{Bind, Destination, Removed};
use crate::route::{check_headers_binding, consistent_hash_weight};
use crate::vhost::exchange_record::ExchangeKind;
use crate::{
    QueueRecord, QueueTable, Target, Vhost, check_owner, default_refused, no_exchange, no_queue,
    precondition,
};
use leveret_base::BrokerError;

/// Maximum number of `#` wildcards in a topic binding key.
const TOPIC_HASHES_MAX: usize = 2;

impl Vhost {
    pub fn target_of(&self, destination: &Destination) -> Option<Target> {
        match destination {
            Destination::Queue(name) => self
                .queue_named(name.as_bytes())
                .map(|target| Target::Queue(target.queue)),
            Destination::Exchange(name) => {
                let state = self.exchanges.get(name)?;
                Some(Target::Exchange(state.record().name.clone()))
            }
        }
    }

    /// Returns whether the binding is new.
    pub fn bind(&mut self, bind: Bind, queues: &QueueTable) -> Result<bool, BrokerError> {
        let target = self.check_bind(&bind, queues)?;
        Ok(self
            .exchanges
            .bind(&bind.source, target, bind.routing_key, bind.arguments))
    }

    /// Returns the destination of a valid binding.
    pub fn check_bind(&self, bind: &Bind, queues: &QueueTable) -> Result<Target, BrokerError> {
        check_no_default(bind)?;
        let Some(source) = self.exchanges.get(&bind.source) else {
            return Err(no_exchange(&bind.vhost, &bind.source));
        };
        let target = self
            .target_of(&bind.destination)
            .ok_or_else(|| match &bind.destination {
                Destination::Queue(name) => no_queue(&bind.vhost, name),
                Destination::Exchange(name) => no_exchange(&bind.vhost, name),
            })?;
        let queue = queue_of(&target, queues);
        queue.map_or(Ok(()), QueueRecord::check_not_delayed_queue)?;
        check_binding(source.record().routes_as(), bind)?;
        queue.map_or(Ok(()), |queue| check_owner(queue, bind.session))?;
        Ok(target)
    }

    /// Returns whether the binding existed.
    pub fn unbind(
        &mut self,
        bind: &Bind,
        queues: &QueueTable,
        removed: &mut Removed,
    ) -> Result<bool, BrokerError> {
        check_no_default(bind)?;
        let Some(target) = self.target_of(&bind.destination) else {
            return Ok(false);
        };
        let (key, arguments) = (&bind.routing_key, &bind.arguments);
        let source = self.exchanges.get(&bind.source);
        if source.is_some_and(|source| source.has_binding(target.clone(), key, arguments))
            && let Some(queue) = queue_of(&target, queues)
        {
            check_owner(queue, bind.session)?;
        }
        Ok(self
            .exchanges
            .unbind(&bind.source, target, key, arguments, &mut removed.exchanges))
    }
}

fn queue_of<'a>(target: &Target, queues: &'a QueueTable) -> Option<&'a QueueRecord> {
    match target {
        Target::Queue(id) => queues.get(*id),
        Target::Exchange(_) => None,
    }
}

pub(crate) fn check_no_default(bind: &Bind) -> Result<(), BrokerError> {
    let to_default = matches!(&bind.destination, Destination::Exchange(name) if name.is_empty());
    if bind.source.is_empty() || to_default {
        return Err(default_refused());
    }
    Ok(())
}

fn check_binding(kind: ExchangeKind, bind: &Bind) -> Result<(), BrokerError> {
    match kind {
        ExchangeKind::Headers => check_headers_binding(&bind.arguments),
        ExchangeKind::JmsTopic => crate::route::binding_selector(&bind.arguments).map(drop),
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
        | ExchangeKind::Deduplication
        | ExchangeKind::ModulusHash
        | ExchangeKind::Random
        | ExchangeKind::RecentHistory
        | ExchangeKind::FederationUpstream
        | ExchangeKind::Delayed => Ok(()),
    }
}
