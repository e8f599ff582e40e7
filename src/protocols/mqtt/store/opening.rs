//! Creates a vhost's shards when it first needs them. The topology's leader fills them with the vhost's state from feature level 6, and
//! then opens them. That state no longer changes, so a new leader starts again. Clients wait meanwhile, and stay connected.

use futures_util::future::{join_all, try_join_all};
use tokio::time::timeout;

use leveret_base::{BrokerError, Clock, SystemClock};
use leveret_core::mqtt::{MqttAction, MqttMessage, RetainedWriter};
use leveret_topology::{MqttCommand, MqttShards, Principal, Topology};

use super::{CHECK_INTERVAL, with_store_timeout};
use crate::MqttServer;

/// A vhost gets one shard for each broker set, within these bounds. A subscription with a wildcard searches all of them.
const SHARDS_MIN: usize = 8;
const SHARDS_MAX: usize = 64;
const IMPORTS_AT_A_TIME: usize = 1024;

impl MqttServer {
    /// Returns a vhost's shards if they are open. Otherwise the topology has all of its state.
    pub(super) fn shards_if_open(topology: &Topology, vhost: &str) -> Option<MqttShards> {
        topology
            .mqtt()
            .shards(vhost)
            .filter(|shards| shards.is_open)
    }

    /// Waits until a vhost has open shards. It fails if the vhost has been deleted.
    pub(super) async fn shards(&self, vhost: &str) -> Result<MqttShards, BrokerError> {
        let topology = self.broker.topology();
        loop {
            if let Some(shards) = topology.read(|topology| Self::shards_if_open(topology, vhost)) {
                return Ok(shards);
            }
            Box::pin(self.declare_shards(vhost)).await?;
            topology
                .until(|topology| {
                    topology
                        .mqtt()
                        .shards(vhost)
                        .is_none_or(|shards| shards.is_open)
                })
                .await;
        }
    }

    async fn declare_shards(&self, vhost: &str) -> Result<MqttShards, BrokerError> {
        loop {
            if let Some(shards) = self
                .broker
                .topology()
                .read(|topology| topology.mqtt().shards(vhost))
            {
                return Ok(shards);
            }
            let sets = self.broker.cluster.place_in_main_zone(SHARDS_MAX);
            let sets = sets
                .iter()
                .copied()
                .cycle()
                .take(sets.len().max(SHARDS_MIN))
                .collect();
            self.change_topology(
                &Principal::operator(),
                MqttCommand::CreateShards(vhost.to_owned(), sets),
            )
            .await?;
        }
    }

    /// Runs until the node stops.
    pub(super) async fn open_shards(&self) {
        let topology = self.broker.topology();
        let mut progress = topology.mqtt_progress();
        loop {
            let vhosts: Vec<String> = topology.read(|topology| {
                topology
                    .mqtt()
                    .vhosts_to_open()
                    .into_iter()
                    .map(str::to_owned)
                    .collect()
            });
            if self.broker.leads_topology() {
                for (vhost, result) in vhosts
                    .iter()
                    .zip(join_all(vhosts.iter().map(|vhost| self.open_vhost(vhost))).await)
                {
                    if let Err(error) = result {
                        tracing::warn!(
                            vhost,
                            "failed to prepare a vhost for MQTT; it will be retried: {}",
                            error.text
                        );
                    }
                }
            }
            drop(timeout(CHECK_INTERVAL, progress.changed()).await);
        }
    }

    async fn open_vhost(&self, vhost: &str) -> Result<(), BrokerError> {
        let shards = with_store_timeout(self.declare_shards(vhost)).await?;
        with_store_timeout(try_join_all(
            shards.all().map(|shard| self.broker.create_shard(shard)),
        ))
        .await?;
        self.import_sessions(vhost, shards).await?;
        self.import_retained(vhost, shards).await?;
        with_store_timeout(self.change_topology(
            &Principal::operator(),
            MqttCommand::OpenShards(vhost.to_owned(), shards.first),
        ))
        .await
    }

    async fn import_sessions(&self, vhost: &str, shards: MqttShards) -> Result<(), BrokerError> {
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

    async fn import_retained(&self, vhost: &str, shards: MqttShards) -> Result<(), BrokerError> {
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
