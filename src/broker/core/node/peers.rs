//! The core's requests to other nodes, and this node's responses to theirs.

use std::convert::identity;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};

use leveret_base::{BrokerError, ErrorCause, NodeId, QueueId, SessionId, SetId};
use leveret_control::peer::control::PeerService;
use leveret_control::{JsonEncoding, ServiceRequest};

use crate::node::Broker;
use crate::node::mqtt_shards::ShardRead;
use crate::node::stream_access::{StreamAddress, StreamRead};
use crate::node::turns::ActivityQuery;

/// Closes an MQTT client's connection, whose session another has taken over.
#[derive(Serialize, Deserialize)]
struct CloseClient {
    session: u64,
    reason: String,
}

impl ServiceRequest for CloseClient {
    const SERVICE: PeerService = PeerService::CloseClient;
    type Response = bool;
    type Encoding = JsonEncoding;
}

/// Stores the result of a receive, in base64, for a client that retries it on another node.
#[derive(Serialize, Deserialize)]
struct ReceiveAttempt {
    queue: u64,
    name: String,
    given: String,
}

impl ServiceRequest for ReceiveAttempt {
    const SERVICE: PeerService = PeerService::ReceiveAttempt;
    type Response = ();
    type Encoding = JsonEncoding;
}

impl Broker {
    /// Begins to answer the requests of other nodes.
    pub fn serve_peers(self: &Arc<Self>) {
        let services = self.cluster.peer_services();
        services.serve(
            self,
            identity,
            async |node: Arc<Self>, query: ActivityQuery| node.own_activity(query).await,
        );
        services.serve(self, identity, async |node: Arc<Self>, read: StreamRead| {
            node.view_own_replica(read.set, &read.query, read.waits)
                .await?
        });
        services.serve(
            self,
            identity,
            async |node: Arc<Self>, StreamAddress { tls }| {
                let address = node.stream_addresses.lock()[usize::from(tls)].clone();
                address.filter(|_| !node.is_suspended())
            },
        );
        services.serve(self, identity, async |node: Arc<Self>, read: ShardRead| {
            node.view_shard_at(read.set, read.shard, read.index, &read.query)
        });
        services.serve(
            self,
            identity,
            async |node: Arc<Self>, close: CloseClient| {
                node.close_own_client(SessionId(close.session), &close.reason);
                Some(true)
            },
        );
        services.serve(
            self,
            identity,
            async |node: Arc<Self>, attempt: ReceiveAttempt| {
                let given = STANDARD.decode(attempt.given).ok()?;
                node.attempts
                    .insert_from_peer(QueueId(attempt.queue), &attempt.name, &given);
                Some(())
            },
        );
    }

    /// Sends a request to another member of a broker set, which `attempt` selects among the reachable ones.
    pub(super) async fn ask_member<R: ServiceRequest>(
        &self,
        set: SetId,
        attempt: usize,
        request: &R,
    ) -> Option<R::Response> {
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

    pub(super) async fn ask_node<R: ServiceRequest>(
        &self,
        node: NodeId,
        request: &R,
    ) -> Option<R::Response> {
        let mut responses = self.cluster.ask_peers(request, Some(&[node])).await;
        responses.pop()?.answer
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
        let request = CloseClient {
            session: session.0,
            reason: reason.to_owned(),
        };
        self.ask_node(node, &request).await == Some(true)
    }

    /// Sends the encoded result of a receive to the other nodes, in the background.
    pub fn broadcast_attempt(self: &Arc<Self>, queue: QueueId, attempt: &str, received: Vec<u8>) {
        if self.cluster.other_nodes().is_empty() {
            return;
        }
        let request = ReceiveAttempt {
            queue: queue.0,
            name: attempt.to_owned(),
            given: STANDARD.encode(received),
        };
        let node = Arc::clone(self);
        self.supervisor.spawn_cancellable("attempt", async move {
            node.cluster.ask_peers(&request, None).await;
        });
    }
}
