//! The stored sessions and retained messages, which are in their vhost's shards. No function here checks permissions.
//!
//! | Module | Job |
//! | --- | --- |
//! | `sessions`, `retained` | The operations of connections and operators |
//! | `leader`, `duties` | The work of a shard's leader |
//! | `owners` | Closes the connections that have lost their session unnoticed |
//! | `opening` | Creates the shards |
//! | `legacy` | Fills them with the data of release 0.3.0 |

mod duties;
mod leader;
mod legacy;
mod opening;
mod owners;
mod retained;
mod sessions;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use leveret_base::{BrokerError, ErrorCode, QueueId};
use leveret_core::Reply;
use leveret_core::mqtt::{MqttAction, MqttQuery, MqttTotals};
use leveret_topology::{MqttCommand, MqttShards, Principal, TopologyCommand};

pub use self::owners::LocalOwner;
pub use self::retained::RetainedPage;
pub use self::sessions::{SessionOwner, SessionTerms};
use crate::MqttServer;

/// The time for a change or a read of the stored state, which needs a quorum.
const STORE_TIMEOUT: Duration = Duration::from_secs(30);
/// The interval at which a node checks whether it has become a leader, and repeats a step that has failed.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub async fn with_store_timeout<T>(
    step: impl Future<Output = Result<T, BrokerError>>,
) -> Result<T, BrokerError> {
    let no_quorum = |_| {
        BrokerError::new(
            ErrorCode::InternalError,
            "the cluster has no quorum for MQTT sessions",
        )
    };
    timeout(STORE_TIMEOUT, step).await.map_err(no_quorum)?
}

impl MqttServer {
    /// Runs for as long as the node does. Every node must run it, because a leader need not have an MQTT listener.
    pub async fn maintain_sessions(self: Arc<Self>) {
        tokio::join!(biased; self.open_shards(), self.lead_shards(), self.compare_owners(), self.close_released_connections());
    }

    fn all_open_shards(&self) -> Vec<QueueId> {
        self.broker.topology().read(|topology| {
            topology
                .mqtt()
                .all_shards()
                .filter(|shards| shards.is_open)
                .flat_map(MqttShards::all)
                .collect()
        })
    }

    pub(crate) async fn change_topology(
        &self,
        user: &Principal,
        command: MqttCommand,
    ) -> Result<(), BrokerError> {
        self.broker
            .change_session_state(user, &TopologyCommand::Mqtt(command))
            .await
    }

    async fn change_shard(&self, shard: QueueId, action: MqttAction) -> Result<Reply, BrokerError> {
        self.broker.use_shard(shard).await?.change(action).await
    }

    fn own_totals_of(&self, shard: QueueId) -> Option<MqttTotals> {
        Some(
            self.broker
                .view_shard_at(
                    self.broker.active_set_of(shard)?,
                    shard,
                    0,
                    &MqttQuery::default(),
                )?
                .totals,
        )
    }

    fn totals_of(&self, shard: QueueId) -> MqttTotals {
        self.own_totals_of(shard)
            .or_else(|| self.last_totals.lock().get(&shard).copied())
            .unwrap_or_default()
    }

    /// Returns the numbers of the cluster's sessions, of its retained messages, and of their bytes.
    #[must_use]
    pub fn totals(&self) -> [u64; 3] {
        let sum: MqttTotals = self
            .all_open_shards()
            .into_iter()
            .map(|shard| self.totals_of(shard))
            .sum();
        [sum.sessions, sum.messages, sum.bytes]
    }
}
