//! Keeps a restarting node's non-durable exchanges while the cluster is below feature level 7, as it is during a rolling upgrade.
//!
//! At those levels, [`TopologyCommand::OpenNode`] deletes them with their bindings, and replicas of earlier releases cannot apply another
//! rule. The node therefore declares them again in the commands that follow.

use leveret_base::{Feature, NodeId, SessionId};

use crate::{
    Bind, BindingRef, DeclareExchange, Destination, Exchange, Resource, Topology, TopologyCommand,
};

impl Topology {
    /// Returns the commands that restore the exchanges and bindings which the restart of `node` is about to delete.
    #[must_use]
    pub fn redeclarations_after_restart(&self, node: NodeId) -> Vec<TopologyCommand> {
        if self.has(Feature::ExchangesOutliveTheirNode) {
            return Vec::new();
        }
        let owned = || {
            self.vhosts
                .exchanges()
                .filter(|exchange| !exchange.durable && exchange.node == node)
        };
        let bindings = || {
            owned().flat_map(|one| {
                self.bindings()
                    .deleted_with(&one.vhost, Resource::Exchange(&one.name))
            })
        };
        // An auto-delete exchange goes with its last binding.
        let sources = bindings()
            .filter_map(|binding| self.exchange(binding.vhost, binding.source))
            .filter(|source| source.auto_delete && (source.durable || source.node != node));
        let declarations = owned().chain(sources).map(redeclaration);
        let rebindings = bindings().map(|binding| self.rebinding(&binding));
        declarations.chain(rebindings).collect()
    }

    fn rebinding(&self, binding: &BindingRef<'_>) -> TopologyCommand {
        let name = binding.destination.to_owned();
        let (destination, owner) = if binding.to_queue {
            let queue = self.queue(binding.vhost, &name);
            let owner = queue.and_then(|queue| queue.exclusive);
            (Destination::Queue(name), owner)
        } else {
            (Destination::Exchange(name), None)
        };
        TopologyCommand::Bind(Bind {
            vhost: binding.vhost.to_owned(),
            source: binding.source.to_owned(),
            destination,
            routing_key: binding.routing_key.to_owned(),
            arguments: binding.arguments(),
            session: owner.unwrap_or(SessionId(0)),
        })
    }
}

/// No node has the ID 0, so no later restart deletes the exchange.
fn redeclaration(exchange: &Exchange) -> TopologyCommand {
    TopologyCommand::DeclareExchange(DeclareExchange {
        vhost: exchange.vhost.to_string(),
        name: exchange.name.to_string(),
        kind: exchange.kind.name().to_owned(),
        durable: exchange.durable,
        auto_delete: exchange.auto_delete,
        internal: exchange.internal,
        arguments: exchange.arguments.clone(),
        user: String::new(),
        node: NodeId(0),
        incarnation: 0,
    })
}

#[cfg(test)]
mod test {
    use leveret_amqp::FieldTable;
    use leveret_base::ClusterLevel;
    use leveret_base::Timestamp;
    use leveret_queue::Meta;

    use super::*;
    use crate::test::{open, queue};

    #[test]
    fn non_durable_exchange_and_its_bindings_survive_a_restart_at_every_level() {
        for level in [ClusterLevel::SIXTH, ClusterLevel::SEVENTH] {
            let (mut topology, node) = (open(), NodeId(1));
            topology.level = level;
            let meta = Meta {
                index: 1,
                now: Timestamp(0),
            };
            let declarations = [
                TopologyCommand::DeclareQueue(queue("audit", FieldTable::default())),
                TopologyCommand::DeclareExchange(DeclareExchange {
                    vhost: "/".into(),
                    name: "events".into(),
                    kind: "topic".into(),
                    durable: false,
                    auto_delete: false,
                    internal: false,
                    arguments: FieldTable::default(),
                    user: String::new(),
                    node,
                    incarnation: 1,
                }),
                TopologyCommand::Bind(Bind {
                    vhost: "/".into(),
                    source: "events".into(),
                    destination: Destination::Queue("audit".into()),
                    routing_key: "a.#".into(),
                    arguments: FieldTable::default(),
                    session: SessionId(0),
                }),
            ];
            for command in declarations {
                topology.apply(meta, command);
            }
            for incarnation in [2, 3] {
                let restart = TopologyCommand::OpenNode {
                    node,
                    incarnation,
                    first: None,
                };
                let after = topology.redeclarations_after_restart(node);
                let needs_help = level == ClusterLevel::SIXTH && incarnation == 2;
                assert_eq!(after.len(), if needs_help { 2 } else { 0 });
                for command in [restart].into_iter().chain(after) {
                    topology.apply(meta, command);
                }
                let bindings = topology.bindings().with_source("/", "events");
                let bindings: Vec<_> = bindings.map(|one| one.routing_key).collect();
                assert_eq!(bindings, ["a.#"]);
            }
        }
    }
}
