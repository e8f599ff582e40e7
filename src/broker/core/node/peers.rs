//! The core's requests to other nodes, and this node's responses to theirs.
//!
//! They share one RPC with the management API's requests. Nodes of different releases exchange them, so their JSON must not change.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use leveret_base::{BrokerError, ErrorCause, NodeId, QueueId, SessionId, SetId};

use crate::node::Broker;

#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "what")]
pub(super) enum CoreQuery {
    /// Asks whether a consumer is active.
    #[serde(rename = "consumer activity")]
    Activity(super::turns::ActivityQuery),
    /// Asks for the host and the port at which stream clients reach the node.
    #[serde(rename = "stream address")]
    StreamAddress { tls: bool },
    /// Stores the result of a receive, in base64, for a client that retries it on another node.
    #[serde(rename = "attempt")]
    Attempt {
        queue: u64,
        name: String,
        given: String,
    },
    /// Closes an MQTT client's connection, whose session another has taken over.
    #[serde(rename = "close client")]
    CloseClient { session: u64, reason: String },
}

impl CoreQuery {
    pub(super) fn encode(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}

impl Broker {
    /// Returns the response to another node's request, or `None` if the request is not for the core.
    pub async fn answer_peer(&self, request: &[u8]) -> Option<Bytes> {
        if let Some(view) = self.answer_stream_query(request).await {
            return Some(view);
        }
        if let Some(view) = self.answer_mqtt_query(request) {
            return Some(view);
        }
        match serde_json::from_slice(request).ok()? {
            CoreQuery::Activity(query) => serde_json::to_vec(&self.own_activity(query).await)
                .ok()
                .map(Bytes::from),
            CoreQuery::StreamAddress { tls } => serde_json::to_vec(
                &self.stream_addresses.lock()[usize::from(tls)]
                    .as_ref()
                    .filter(|_| !self.is_suspended()),
            )
            .ok()
            .map(Bytes::from),
            CoreQuery::CloseClient { session, reason } => {
                self.close_own_client(SessionId(session), &reason);
                Some(Bytes::from_static(b"true"))
            }
            CoreQuery::Attempt { queue, name, given } => {
                self.attempts.insert_from_peer(
                    QueueId(queue),
                    &name,
                    &STANDARD.decode(given).ok()?,
                );
                Some(Bytes::from_static(b"null"))
            }
        }
    }

    /// Sends a request to another member of a broker set, which `attempt` selects among the reachable ones.
    pub(super) async fn ask_member(
        &self,
        set: SetId,
        attempt: usize,
        request: Bytes,
    ) -> Option<Bytes> {
        let mut members = self.topology().read(|topology| {
            let owner = || {
                topology
                    .members()
                    .nodes()
                    .find(|node| SetId::local(node.id) == set)
                    .map(|node| vec![node.id])
            };
            topology
                .members()
                .set(set)
                .map(|record| record.members.clone())
                .or_else(owner)
        })?;
        let unreachable = self.cluster.monitor().unreachable_nodes();
        members.retain(|node| *node != self.cluster.node() && !unreachable.contains_key(node));
        self.ask_node(*members.get(attempt.checked_rem(members.len())?)?, request)
            .await
    }

    pub(super) async fn ask_node(&self, node: NodeId, request: Bytes) -> Option<Bytes> {
        self.cluster
            .request_stats(request, Some(&[node]))
            .await
            .pop()?
            .answer
    }

    fn close_own_client(&self, session: SessionId, reason: &str) {
        if let Some(client) = self.clients.get(session) {
            client.close_with(BrokerError::forced(reason).caused_by(ErrorCause::SessionTakenOver));
        }
    }

    /// Closes a connection that has lost its MQTT session, on any node. Returns whether that node has responded.
    pub async fn close_displaced_client(
        &self,
        node: NodeId,
        session: SessionId,
        reason: &str,
    ) -> bool {
        if node == self.cluster.node() {
            self.close_own_client(session, reason);
            return true;
        }
        let request = CoreQuery::CloseClient {
            session: session.0,
            reason: reason.to_owned(),
        };
        self.ask_node(node, request.encode())
            .await
            .is_some_and(|answer| answer == "true")
    }

    /// Sends the encoded result of a receive to the other nodes, in the background.
    pub fn broadcast_attempt(self: &Arc<Self>, queue: QueueId, attempt: &str, received: Vec<u8>) {
        if self.cluster.other_nodes().is_empty() {
            return;
        }
        let request = CoreQuery::Attempt {
            queue: queue.0,
            name: attempt.to_owned(),
            given: STANDARD.encode(received),
        };
        let node = Arc::clone(self);
        self.supervisor.spawn_cancellable("attempt", async move {
            node.cluster.request_stats(request.encode(), None).await;
        });
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn requests_have_the_released_encoding() {
        for text in [
            r#"{"what":"close client","session":7,"reason":"x"}"#,
            r#"{"what":"attempt","queue":1,"name":"a","given":"AA=="}"#,
        ] {
            assert_eq!(
                serde_json::from_str::<CoreQuery>(text).unwrap().encode(),
                text
            );
        }
    }
}
