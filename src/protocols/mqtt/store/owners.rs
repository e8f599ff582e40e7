//! Keeps this node's connections in line with the owners that the shards record. The two differ after the cluster has declared the node
//! failed, and after a broker set has been recovered from a replica that lagged.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use leveret_base::{BrokerError, QueueId, SessionId};
use leveret_core::mqtt::{MqttAction, MqttQuery, OwnerNode};
use leveret_topology::MqttSessionKey;

use super::sessions::NODE_WAS_UNREACHABLE;
use crate::MqttServer;

const COMPARE_INTERVAL: Duration = Duration::from_secs(5);
const SESSION_IS_LOST: &str = "the connection no longer has its session; connect again";

/// A connection, from its first request for a session until it has given that up.
pub struct LocalOwner {
    /// The number of this node's failures before that request.
    pub closings: u64,
    /// Its session, while it uses one.
    pub key: Option<MqttSessionKey>,
}

impl MqttServer {
    /// Closes the connections from before each time that the cluster has declared this node failed. Runs until the node stops.
    pub(super) async fn close_released_connections(&self) {
        let mut closings = self.broker.topology().closings();
        while closings.changed().await.is_ok() {
            let current = *closings.borrow_and_update();
            let owners = self.owners.lock();
            let released = owners.iter().filter(|(_, owner)| owner.closings < current);
            for client in released.filter_map(|(session, _)| self.broker.clients.get(*session)) {
                client.close(NODE_WAS_UNREACHABLE);
            }
        }
    }

    /// Runs until the node stops. It also learns the size of the shards.
    pub(super) async fn compare_owners(&self) {
        loop {
            let node = OwnerNode {
                pipe: self.broker.cluster.pipe(),
                closings: *self.broker.topology().closings().borrow(),
            };
            let mut expected: BTreeMap<_, _> = self
                .all_open_shards()
                .into_iter()
                .map(|shard| (shard, Vec::new()))
                .collect();
            self.broker.topology().read(|topology| {
                for (session, owner) in self
                    .owners
                    .lock()
                    .iter()
                    .filter(|(_, owner)| owner.closings == node.closings)
                {
                    let shard = owner.key.as_ref().and_then(|(vhost, client_id)| {
                        Some(topology.mqtt().shards(vhost)?.of(client_id))
                    });
                    if let Some(owners) = shard.and_then(|shard| expected.get_mut(&shard)) {
                        owners.push(*session);
                    }
                }
            });
            self.last_totals
                .lock()
                .retain(|shard, _| expected.contains_key(shard));
            join_all(expected.into_iter().map(|(shard, owners)| {
                timeout(COMPARE_INTERVAL, self.compare_shard(shard, node, owners))
            }))
            .await;
            sleep(COMPARE_INTERVAL).await;
        }
    }

    async fn compare_shard(
        &self,
        shard: QueueId,
        node: OwnerNode,
        expected: Vec<SessionId>,
    ) -> Result<(), BrokerError> {
        let (mut access, query) = (
            self.broker.use_shard(shard).await?,
            MqttQuery {
                owners_on: Some(node),
                ..MqttQuery::default()
            },
        );
        let view = access.query(&query).await?;
        self.last_totals.lock().insert(shard, view.totals);
        if view.owners == expected {
            return Ok(());
        }
        access.sync().await?;
        let mut stored = access.query(&query).await?.owners;
        let without_session = expected
            .into_iter()
            .filter(|session| stored.binary_search(session).is_err());
        for client in without_session.filter_map(|session| self.broker.clients.get(session)) {
            client.close(SESSION_IS_LOST);
        }
        stored.retain(|session| !self.owners.lock().contains_key(session));
        for session in stored {
            access
                .change(MqttAction::ReleaseOwner(node, session))
                .await?;
        }
        Ok(())
    }
}
