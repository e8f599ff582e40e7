//! Moves the sessions and retained messages of release 0.3.0 from the topology into their vhost's shards, before those are opened.
//! That state no longer changes, so a new leader of the topology can start again.

use futures_util::future::try_join_all;

use leveret_base::{BrokerError, Clock, SystemClock};
use leveret_core::mqtt::{MqttAction, MqttMessage, RetainedWriter};
use leveret_topology::{MqttShards, Topology};

use super::with_store_timeout;
use crate::MqttServer;

const IMPORTS_AT_A_TIME: usize = 1024;

impl MqttServer {
    /// Completes when the shards have all such state. [`Self::maintain_sessions`] must be running.
    pub async fn await_conversion(&self) {
        let is_converted = |topology: &Topology| topology.mqtt().legacy().vhosts().next().is_none();
        self.broker.topology().until(is_converted).await;
    }

    pub(super) async fn import_sessions(
        &self,
        vhost: &str,
        shards: MqttShards,
    ) -> Result<(), BrokerError> {
        let shared = self.broker.topology();
        let imports: Vec<_> = shared.read(|topology| {
            let sessions =
                topology
                    .mqtt()
                    .legacy()
                    .sessions_of(vhost)
                    .map(|(client_id, record)| {
                        let mut record = record.clone();
                        if let Some((_, node)) = &mut record.owner {
                            node.closings = shared.closings_of(node.pipe);
                        }
                        (
                            shards.of(client_id),
                            MqttAction::ImportSession(client_id.to_owned(), record),
                        )
                    });
            let wills = topology
                .mqtt()
                .legacy()
                .due_wills()
                .filter(|(_, of, _)| *of == vhost);
            sessions
                .chain(wills.map(|(number, _, will)| {
                    (
                        shards.first,
                        MqttAction::ImportWill(number, Box::new(will.clone())),
                    )
                }))
                .collect()
        });
        for imports in imports.chunks(IMPORTS_AT_A_TIME) {
            with_store_timeout(try_join_all(
                imports
                    .iter()
                    .map(|(shard, import)| self.change_shard(*shard, import.clone())),
            ))
            .await?;
        }
        Ok(())
    }

    pub(super) async fn import_retained(
        &self,
        vhost: &str,
        shards: MqttShards,
    ) -> Result<(), BrokerError> {
        let mut first = String::new();
        loop {
            let messages: Vec<_> = self.broker.topology().read(|topology| {
                let page = topology
                    .mqtt()
                    .legacy()
                    .retained_from(vhost, &first)
                    .take(IMPORTS_AT_A_TIME);
                page.map(|(message, end)| MqttMessage {
                    ttl: end.map(|end| end.since(SystemClock.now())),
                    ..message.clone()
                })
                .collect()
            });
            let Some(last) = messages.last() else {
                return Ok(());
            };
            first = format!("{}\0", last.topic);
            with_store_timeout(self.retain_in_shards(shards, &messages, RetainedWriter::Import))
                .await?;
        }
    }
}
