//! Reads messages from other nodes, if this node has no readable copy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use leveret_base::{NodeId, PositionRun, SetId};
use leveret_queue::batch;
use leveret_raft::TransitProgress;

use super::peer::{EntryRequest, PeerLinks};
use super::set_handle::ReadError;
use super::topology_replica::SharedTopology;
use leveret_raft::TransportCause;

/// A replica that sends nothing for this long is skipped, because a consumer is waiting for the message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How far away a member of a set is, by the time that its results take to reach this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Distance {
    OwnZone,
    LeadersZone,
    Far,
}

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

    /// Returns the other nodes that hold a set, the nearest first. On a node without a zone, all are equally near.
    pub(crate) fn by_distance(&self, set: SetId) -> Vec<(Distance, NodeId)> {
        self.topology.read(|topology| {
            let (layout, Some(record)) = (topology.members().layout(), topology.members().set(set))
            else {
                return Vec::from_iter(set.local_node().map(|owner| (Distance::Far, owner)));
            };
            let own_zone = layout.zone(self.own_node);
            let distance = |node: NodeId| match layout.zone(node) {
                zone if own_zone.is_none() || zone.is_none() => Distance::Far,
                zone if zone == own_zone => Distance::OwnZone,
                zone if zone == layout.zone(record.leader) => Distance::LeadersZone,
                _ => Distance::Far,
            };
            let others = record.members.iter().filter(|node| **node != self.own_node);
            let mut nodes: Vec<_> = others.map(|node| (distance(*node), *node)).collect();
            nodes.sort_by_key(|(distance, node)| {
                (*distance, own_zone.is_some() && *node != record.leader)
            });
            nodes
        })
    }

    /// Fetches a payload for the first of `runs`, and for some of the next ones, from the first node with an intact copy. `owner` is the
    /// incarnation of a local set. The `watched` member is known to be current, and is asked first if it is in this node's zone. The
    /// `leader` is next, because only it reads tiered messages.
    ///
    /// # Errors
    /// [`ReadError::Gone`] if the owner of a local set no longer has the first run; [`ReadError::NoResponse`]; [`ReadError::NoReplica`].
    pub async fn messages(
        &self,
        set: SetId,
        runs: &[PositionRun],
        owner: Option<u64>,
        [watched, leader]: [Option<NodeId>; 2],
    ) -> Result<Vec<Bytes>, ReadError> {
        let Some(position) = runs.first().map(|run| run.first) else {
            return Ok(Vec::new());
        };
        let request = EntryRequest::runs(runs, owner);
        let mut members = self.by_distance(set);
        members.sort_by_key(|(distance, node)| {
            (
                *distance != Distance::OwnZone || Some(*node) != watched,
                Some(*node) != leader,
            )
        });
        let (mut is_tiered, mut is_deleted, mut answers) = (false, false, 0);
        for &(_, node) in &members {
            let progress = TransitProgress::default();
            let call = self.links.entry(node, set, &request, &progress);
            let Some(response) = progress.timeout(RESPONSE_TIMEOUT, call).await else {
                tracing::warn!(%set, %node, ?position, "timed out fetching an entry from a peer");
                continue;
            };
            match response.map(|payloads| intact_prefix(payloads, runs)) {
                Ok(payloads) if !payloads.is_empty() => return Ok(payloads),
                Ok(_) => {
                    answers += 1;
                    tracing::warn!(%set, %node, ?position, "the peer's copy of the message is also corrupt")
                }
                Err(error) => {
                    match error.cause {
                        TransportCause::MessageGone if set.is_local() => {
                            return Err(ReadError::Gone);
                        }
                        TransportCause::MessageDiscarded => return Err(ReadError::Discarded),
                        TransportCause::MessageTiered => {
                            is_tiered = true;
                            continue;
                        }
                        TransportCause::ReplicaBehind => continue,
                        TransportCause::MessageGone | TransportCause::EntryMissing => {
                            answers += 1;
                            is_deleted |= Some(node) == leader;
                        }
                        // A failed read does not prove that the message is gone.
                        TransportCause::MessageUnreadable => answers += 1,
                        _ => {}
                    }
                    tracing::warn!(%set, %node, ?position, %error, "failed to fetch an entry from a peer")
                }
            }
        }
        Err(match is_deleted || answers == members.len().max(1) {
            _ if is_tiered => ReadError::Tiered,
            true => ReadError::NoReplica,
            false => ReadError::NoResponse,
        })
    }
}

/// Returns the payloads before the first one that lacks an intact copy of its run's first message.
fn intact_prefix(payloads: Vec<Bytes>, runs: &[PositionRun]) -> Vec<Bytes> {
    let intact = payloads
        .into_iter()
        .zip(runs)
        .take_while(|(payload, run)| batch::view(payload, run.first.slot()).is_ok());
    intact.map(|(payload, _)| payload).collect()
}

#[cfg(test)]
mod test {}
