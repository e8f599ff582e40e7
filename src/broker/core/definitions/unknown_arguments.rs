//! Logs the arguments of new queues and exchanges that have no effect.

use leveret_topology::{Exchange, TopologyCommand, TopologyReply};

use crate::node::Broker;

const REMEMBERED_MAX: usize = 1000;

impl Broker {
    /// Logs each name only once, because an application may declare a queue for every request.
    pub(super) fn log_unknown_arguments(&self, command: &TopologyCommand, reply: &TopologyReply) {
        let unknown = match (command, reply) {
            (
                _,
                TopologyReply::Queue {
                    record,
                    created: true,
                },
            ) => record.unknown_arguments(),
            (TopologyCommand::DeclareExchange(new), _) => self
                .topology()
                .read(|topology| {
                    topology
                        .exchange(&new.vhost, &new.name)
                        .map(Exchange::unknown_arguments)
                })
                .unwrap_or_default(),
            _ => return,
        };
        let mut logged = self.arguments_logged.lock();
        for (name, warning) in unknown {
            if logged.len() < REMEMBERED_MAX && logged.insert(name) {
                tracing::warn!("{warning}; `leveret doctor` lists further uses");
            }
        }
    }
}
