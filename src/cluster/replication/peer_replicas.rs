//! Reads messages from a broker set's other replicas when the local copy is unreadable or was deleted.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use leveret_base::{ClusterLevel, NodeId, PositionRun, SetId};
use leveret_queue::batch;

use super::peer::PeerLinks;
use super::topology_replica::SharedTopology;

/// A replica that does not respond within this time is skipped, because a consumer is waiting for the message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// A reader of messages from the replicas on other nodes.
#[derive(Clone)]
pub struct PeerReplicas {
    links: PeerLinks,
    topology: Arc<SharedTopology>,
    own_node: NodeId,
}

impl PeerReplicas {
    /// Creates a reader that looks up each broker set's members in `topology`.
    #[must_use]
    pub fn new(links: PeerLinks, topology: Arc<SharedTopology>, own_node: NodeId) -> Self {
        Self {
            links,
            topology,
            own_node,
        }
    }

    pub(crate) fn topology(&self) -> &SharedTopology {
        &self.topology
    }

    /// Returns whether a broker set has a member besides this node.
    pub(crate) fn has_others(&self, set: SetId) -> bool {
        self.topology.read(|topology| {
            let mut members = topology
                .members()
                .set(set)
                .into_iter()
                .flat_map(|set| &set.members);
            members.any(|node| *node != self.own_node)
        })
    }

    /// Fetches a payload that holds these messages from the first replica with an intact copy.
    pub async fn messages(&self, set: SetId, run: PositionRun) -> Option<Bytes> {
        let position = run.first;
        // Earlier releases serve only whole entries.
        let wanted = Some(run)
            .filter(|_| self.topology.read(|topology| topology.level()) >= ClusterLevel::SEVENTH);
        let members = self.topology.read(|topology| {
            let record = topology.members().set(set);
            record.map_or_else(Vec::new, |record| record.members.clone())
        });
        for node in members.into_iter().filter(|node| *node != self.own_node) {
            let request = self.links.entry(node, set, position.index(), wanted);
            let Ok(response) = tokio::time::timeout(RESPONSE_TIMEOUT, request).await else {
                tracing::warn!(%set, %node, ?position, "timed out fetching an entry from a peer");
                continue;
            };
            match response {
                Ok(payload) if batch::message(&payload, position.slot()).is_ok() => {
                    return Some(payload);
                }
                Ok(_) => {
                    tracing::warn!(%set, %node, ?position, "the peer's copy of the message is also corrupt")
                }
                Err(error) => {
                    tracing::warn!(%set, %node, ?position, %error, "failed to fetch an entry from a peer")
                }
            }
        }
        None
    }
}
