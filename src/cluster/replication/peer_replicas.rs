//! Reads messages from other nodes, if this node has no readable copy.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use leveret_base::{ClusterLevel, NodeId, PositionRun, SetId};
use leveret_queue::batch;

use super::peer::{PeerLinks, UNREADABLE};
use super::set_handle::ReadError;
use super::topology_replica::SharedTopology;

/// A replica that does not respond within this time is skipped, because a consumer is waiting for the message.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A fetch requests at most this many runs at a time, until it has about this many bytes or has taken this long.
const FETCHED_RUNS_MAX: usize = 16;
const FETCHED_BYTES: usize = 1 << 20;
const FETCH_DURATION: Duration = Duration::from_millis(50);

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

    /// Returns whether the other nodes serve single runs, also of their local sets. Earlier releases serve only whole entries.
    pub(crate) fn serve_runs(&self) -> bool {
        self.topology.read(|topology| topology.level()) >= ClusterLevel::SEVENTH
    }

    /// Like [`Self::messages`] for the first of `runs`. Also returns the payloads of some of the next ones.
    ///
    /// # Errors
    /// As [`Self::messages`].
    pub async fn messages_ahead(
        &self,
        set: SetId,
        runs: &[PositionRun],
        owner: Option<u64>,
        leader: Option<NodeId>,
    ) -> Result<Vec<Bytes>, ReadError> {
        let Some(first) = runs.first() else {
            return Ok(Vec::new());
        };
        let mut payloads = vec![self.messages(set, *first, owner, leader).await?];
        let began = tokio::time::Instant::now();
        loop {
            let (count, bytes) = (
                payloads.len(),
                payloads.iter().map(Bytes::len).sum::<usize>(),
            );
            let room = FETCHED_BYTES.saturating_sub(bytes) * count / bytes.max(1);
            let later = runs[count..].iter().take(room.min(FETCHED_RUNS_MAX));
            let requests = Vec::from_iter(later.map(|run| self.messages(set, *run, owner, leader)));
            payloads.extend(
                futures_util::future::join_all(requests)
                    .await
                    .into_iter()
                    .map_while(Result::ok),
            );
            if payloads.len() < count + FETCHED_RUNS_MAX || began.elapsed() >= FETCH_DURATION {
                return Ok(payloads);
            }
        }
    }

    /// Fetches a payload that holds these messages from the first node with an intact copy. `owner` is the incarnation of a local set.
    /// The `leader` is asked first, because only it reads tiered messages.
    ///
    /// # Errors
    /// [`ReadError::Gone`] if the owner of a local set no longer has them; [`ReadError::NoResponse`]; [`ReadError::NoReplica`].
    pub async fn messages(
        &self,
        set: SetId,
        run: PositionRun,
        owner: Option<u64>,
        leader: Option<NodeId>,
    ) -> Result<Bytes, ReadError> {
        let (position, mut failure) = (run.first, ReadError::NoResponse);
        let wanted = Some(run).filter(|_| set.is_local() || self.serve_runs());
        let mut members = self.topology.read(|topology| {
            let record = topology.members().set(set);
            record.map_or_else(Vec::new, |record| record.members.clone())
        });
        members.sort_by_key(|node| Some(*node) != leader);
        let mut is_tiered = false;
        for node in members
            .into_iter()
            .chain(set.local_node())
            .filter(|node| *node != self.own_node)
        {
            let request = self.links.entry(node, set, position.index(), wanted, owner);
            let Ok(response) = tokio::time::timeout(RESPONSE_TIMEOUT, request).await else {
                tracing::warn!(%set, %node, ?position, "timed out fetching an entry from a peer");
                continue;
            };
            match response {
                Ok(payload) if batch::message(&payload, position.slot()).is_ok() => {
                    return Ok(payload);
                }
                Ok(_) => {
                    failure = ReadError::NoReplica;
                    tracing::warn!(%set, %node, ?position, "the peer's copy of the message is also corrupt")
                }
                Err(error) => {
                    match error.0.strip_prefix(UNREADABLE) {
                        Some(reason) if set.is_local() && reason == ReadError::Gone.to_string() => {
                            return Err(ReadError::Gone);
                        }
                        Some(reason) if reason == ReadError::Discarded.to_string() => {
                            return Err(ReadError::Discarded);
                        }
                        Some(reason) if reason == ReadError::Tiered.to_string() => {
                            is_tiered = true;
                            continue;
                        }
                        Some(_) => failure = ReadError::NoReplica,
                        None => {}
                    }
                    tracing::warn!(%set, %node, ?position, %error, "failed to fetch an entry from a peer")
                }
            }
        }
        Err(if is_tiered {
            ReadError::Tiered
        } else {
            failure
        })
    }
}
