//! Handles control requests on any member: join, status, drain, forget and queue placement.

pub(crate) mod status;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_base::{ClusterLevel, SetId};
use leveret_topology::{Formation, MembersCommand, NodeState, TopologyCommand, TopologyReply};

use super::start::Cluster;
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};

/// Time limit of one attempt to reach a node that wants to join.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A joining node must become reachable at its advertised address within this time.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(5);
const REACHABILITY_RETRY_DELAY: Duration = Duration::from_millis(200);

impl Cluster {
    /// Installs the handler for control requests from peers and operators.
    pub(super) fn install_control_handler(self: &Arc<Self>) {
        let cluster = Arc::clone(self);
        self.options
            .hub
            .set_control_handler(Arc::new(move |bytes: Bytes| {
                let cluster = Arc::clone(&cluster);
                Box::pin(async move {
                    let response = match PeerRequest::decode(&bytes) {
                        Ok(request) => cluster.handle_request(request).await,
                        Err(_) => PeerResponse::Refused(
                            "this node's release does not support the request".to_owned(),
                        ),
                    };
                    response.encode()
                })
            }));
    }

    /// Handles a control request from a peer or an operator.
    pub async fn handle_request(&self, request: PeerRequest) -> PeerResponse {
        let result = match request {
            PeerRequest::Hello => Ok(PeerResponse::Hello {
                name: self.options.name.clone(),
                token: self.options.token,
                peers: Vec::new(),
                formed: Some(self.formation()),
            }),
            PeerRequest::Join {
                name,
                address,
                token,
            } => self.admit_node(name, address, token).await,
            PeerRequest::Status => Ok(PeerResponse::Text(self.status().await)),
            PeerRequest::Report => Ok(PeerResponse::Text(self.report())),
            PeerRequest::JoinOther { member } => Ok(self.join_other(member).await),
            PeerRequest::CheckIn { node } => Ok(self.handle_check_in(node)),
            PeerRequest::Follow { set, node } => Ok(self.handle_follow(set, node)),
            PeerRequest::ReleaseReplica(request) => Ok(self.handle_release(request).await),
            PeerRequest::Level => Ok(PeerResponse::Level(self.options.upgrades.supported)),
            PeerRequest::LastSeen { node } => Ok(self.last_seen(node)),
            PeerRequest::Identify(card) => Ok(self.neighbours.handle_identify(&card)),
            PeerRequest::Drain { node, drain } => {
                let state = match drain {
                    true => NodeState::Draining,
                    false => NodeState::Active,
                };
                self.set_node_state(&node, state).await
            }
            PeerRequest::Forget { node } => self.set_node_state(&node, NodeState::Leaving).await,
            PeerRequest::Place { .. } => Ok(self.place_queue(request).await),
            PeerRequest::Release { vhost, queue } => self.unpin_queue(&vhost, &queue).await,
            PeerRequest::Load(report) => Ok(self.handle_load_report(*report)),
            PeerRequest::Flush { set } => {
                self.flush(set).await.map(|()| PeerResponse::Acknowledged)
            }
            PeerRequest::Stats(question) => Ok(self.stats_service.handle_request(question).await),
        };
        result.unwrap_or_else(|error| PeerResponse::Refused(error.to_string()))
    }

    fn formation(&self) -> Formation {
        self.topology.read(|topology| Formation {
            cluster: topology.cluster(),
            nodes: topology.nodes().cloned().collect(),
        })
    }

    async fn change_members(
        &self,
        command: MembersCommand,
    ) -> Result<TopologyReply, SetUnavailable> {
        self.submit_topology_command(&TopologyCommand::Members(command))
            .await
    }

    /// Checks that the joining node is reachable from here at its advertised address. A member that the others cannot reach would never
    /// receive the topology.
    async fn check_reachable(&self, address: &str, token: u64) -> Result<(), String> {
        let end = Instant::now() + REACHABILITY_TIMEOUT;
        loop {
            let request = self
                .options
                .links
                .control(address, PeerRequest::Hello.encode());
            let reason = match tokio::time::timeout(HELLO_TIMEOUT, request).await {
                Ok(Ok(response)) => match PeerResponse::decode(&response) {
                    Ok(PeerResponse::Hello { token: theirs, .. }) if theirs == token => {
                        return Ok(());
                    }
                    Ok(PeerResponse::Hello { name, .. }) => {
                        return Err(format!(
                            "its address {address} belongs to another node, {name}"
                        ));
                    }
                    _ => "unexpected response".to_owned(),
                },
                Ok(Err(error)) => error.to_string(),
                Err(_) => "timed out".to_owned(),
            };
            if Instant::now() >= end {
                let own = &self.options.name;
                return Err(format!("{own} cannot reach it at {address}: {reason}"));
            }
            tokio::time::sleep(REACHABILITY_RETRY_DELAY).await;
        }
    }

    async fn admit_node(
        &self,
        name: String,
        address: String,
        token: u64,
    ) -> Result<PeerResponse, SetUnavailable> {
        let mut admissible = self.check_reachable(&address, token).await;
        let level = self.topology.read(|topology| topology.level());
        if admissible.is_ok() && level > ClusterLevel::FIRST {
            let theirs = self.level_at(&address).await;
            if theirs.is_none_or(|theirs| theirs < level) {
                admissible = Err(format!(
                    "the cluster is at feature level {level}, which the joining node does not support; upgrade that node first"
                ));
            }
        }
        if let Err(reason) = admissible {
            tracing::warn!(name, reason, "refused a node's request to join");
            return Ok(PeerResponse::Refused(reason));
        }
        let command = MembersCommand::AddNode {
            name: name.clone(),
            address,
            token,
        };
        Ok(match self.change_members(command).await? {
            TopologyReply::Node(node) => {
                tracing::info!(name, %node, "a node has joined the cluster");
                PeerResponse::Joined(node, self.formation())
            }
            TopologyReply::Failed(error) => PeerResponse::Refused(error.text.to_string()),
            _ => PeerResponse::Refused("unexpected reply from the topology".to_owned()),
        })
    }

    async fn set_node_state(
        &self,
        name: &str,
        state: NodeState,
    ) -> Result<PeerResponse, SetUnavailable> {
        let node = self.topology.read(|topology| {
            let named = topology.nodes().filter(|node| node.name == name);
            named.map(|node| node.id).last()
        });
        let Some(node) = node else {
            return Ok(PeerResponse::Refused(format!(
                "the cluster has no node named {name}; `leveret cluster status` lists the nodes"
            )));
        };
        Ok(
            match self
                .change_members(MembersCommand::SetState { node, state })
                .await?
            {
                TopologyReply::Failed(error) => PeerResponse::Refused(error.text.to_string()),
                _ => {
                    let note = self
                        .drain_warning()
                        .filter(|_| state == NodeState::Draining);
                    let (state, note) = (state_name(state), note.unwrap_or_default());
                    PeerResponse::Text(format!("node {name} is now {state}{note}"))
                }
            },
        )
    }

    /// Returns a warning for the operator if there are too few active nodes to take over the votes of the draining ones.
    fn drain_warning(&self) -> Option<String> {
        let (nodes, _) = self.records();
        let layout = self.topology.read(|topology| topology.layout().clone());
        let storage = layout.storage_nodes(&nodes);
        let active = nodes.iter().filter(|node| node.state == NodeState::Active);
        let active = active.filter(|node| storage.contains(&node.id)).count();
        let needed = |set| layout.voters_needed(set, &storage);
        let groups = match active {
            _ if active < needed(SetId(1)) => "the broker sets and the topology",
            _ if active < needed(SetId::TOPOLOGY) => "the topology",
            _ => return None,
        };
        Some(format!(
            "; it gives up its leaderships but keeps voting in {groups}, because no other node can take its place. \
             Add a node before you stop this one, or the cluster will tolerate one failure less"
        ))
    }

    /// Describes this node's replicas.
    pub(super) fn report(&self) -> String {
        let replicas = self.replicas();
        replicas.map(|one| one.lines(self.pipe.node)).collect()
    }
}

fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Leaving => "leaving",
    }
}
