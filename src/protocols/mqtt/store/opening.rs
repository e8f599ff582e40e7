//! Creates a vhost's shards when it first needs them. The topology's leader prepares and opens them, and a new leader starts again.
//! Clients wait meanwhile, and stay connected.

use std::time::Duration;

use futures_util::future::{join_all, try_join_all};

use leveret_base::BrokerError;
use leveret_core::{LeaderRounds, NextRound};
use leveret_topology::{MqttCommand, MqttShards, Principal};

use super::{CHECK_INTERVAL, with_store_timeout};
use crate::MqttServer;

/// A vhost gets one shard for each broker set, within these bounds. A subscription with a wildcard searches all of them.
const SHARDS_MIN: usize = 8;
const SHARDS_MAX: usize = 64;

impl MqttServer {
    pub(super) fn declared_shards(&self, vhost: &str) -> Option<MqttShards> {
        let topology = self.broker.topology();
        topology.read(|topology| topology.mqtt().shards(vhost))
    }

    /// Returns a vhost's shards if they are open. Otherwise it has no sessions and no retained messages.
    pub(super) fn shards_if_open(&self, vhost: &str) -> Option<MqttShards> {
        self.declared_shards(vhost).filter(|shards| shards.is_open)
    }

    /// Waits until a vhost has open shards. It fails if the vhost has been deleted.
    pub(super) async fn shards(&self, vhost: &str) -> Result<MqttShards, BrokerError> {
        let topology = self.broker.topology();
        loop {
            if let Some(shards) = self.shards_if_open(vhost) {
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
            if let Some(shards) = self.declared_shards(vhost) {
                return Ok(shards);
            }
            let sets = self.broker.cluster.placer().place_in_main_zone(SHARDS_MAX);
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
        let (mut rounds, mut next) = (
            LeaderRounds::new(&self.broker.cluster, Duration::ZERO),
            NextRound::OnChange,
        );
        loop {
            rounds.wait_for(next).await;
            let vhosts: Vec<String> = topology.read(|topology| {
                topology
                    .mqtt()
                    .vhosts_to_open()
                    .into_iter()
                    .map(str::to_owned)
                    .collect()
            });
            next = NextRound::OnChange;
            for (vhost, result) in vhosts
                .iter()
                .zip(join_all(vhosts.iter().map(|vhost| self.open_vhost(vhost))).await)
            {
                if let Err(error) = result {
                    next = NextRound::After(CHECK_INTERVAL);
                    tracing::warn!(
                        vhost,
                        "failed to prepare a vhost for MQTT; it will be retried: {}",
                        error.text
                    );
                }
            }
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
}
