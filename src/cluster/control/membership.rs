//! Admits nodes to the cluster, and changes their states at an operator's request.

pub(crate) mod formation;
pub(crate) mod lone;
pub(crate) mod noted_peers;
pub(crate) mod profile;
pub(crate) mod rejoin;
pub(crate) mod startup;
pub(crate) mod unannounced;

use std::sync::Arc;

use std::time::Duration;

use tokio::time::Instant;

use crate::sets::Cluster;
use leveret_base::SetId;
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_topology::{Formation, MembersCommand, NodeState, TopologyCommand, TopologyReply};

/// Time limit of one attempt to reach a node that wants to join.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A joining node must become reachable at its advertised address within this time.
const REACHABILITY_TIMEOUT: Duration = Duration::from_secs(5);
const REACHABILITY_RETRY_DELAY: Duration = Duration::from_millis(200);
/// Handles the requests that concern the cluster's members.
pub(crate) struct MemberRegistry {
    cluster: Arc<Cluster>,
}

impl MemberRegistry {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
        }
    }

    pub(super) fn formation(&self) -> Formation {
        self.cluster.topology().read(|topology| Formation {
            // A rescue gives the cluster a new ID, which the topology does not record.
            cluster: self.cluster.options().membership.formation.cluster,
            nodes: topology.members().nodes().cloned().collect(),
        })
    }

    async fn change_members(
        &self,
        command: MembersCommand,
    ) -> Result<TopologyReply, SetUnavailable> {
        self.cluster
            .submit_topology_command(&TopologyCommand::Members(command))
            .await
    }

    /// Checks that the joining node is reachable from here at its advertised address. A member that the others cannot reach would never
    /// receive the topology.
    async fn check_reachable(&self, address: &str, token: u64) -> Result<(), String> {
        let end = Instant::now() + REACHABILITY_TIMEOUT;
        loop {
            let links = &self.cluster.options().links;
            let reason = match links.ask(address, PeerRequest::Hello, HELLO_TIMEOUT).await {
                Ok(PeerResponse::Hello { token: theirs, .. }) if theirs == token => return Ok(()),
                Ok(PeerResponse::Hello { name, .. }) => {
                    return Err(format!(
                        "its address {address} belongs to another node, {name}"
                    ));
                }
                Ok(_) => "unexpected response".to_owned(),
                Err(error) => error.to_string(),
            };
            if Instant::now() >= end {
                let own = &self.cluster.options().name;
                return Err(format!("{own} cannot reach it at {address}: {reason}"));
            }
            tokio::time::sleep(REACHABILITY_RETRY_DELAY).await;
        }
    }

    pub(super) async fn admit_node(
        &self,
        name: String,
        address: String,
        token: u64,
    ) -> Result<PeerResponse, SetUnavailable> {
        if self.cluster.lifecycle().apart_from().is_some() {
            // Unlike a refusal, this lets the node ask its next peer.
            return Ok(PeerResponse::Acknowledged);
        }
        let mut admissible = self.check_reachable(&address, token).await;
        let level = self.cluster.topology().read(|topology| topology.level());
        if admissible.is_ok() {
            let theirs = self.cluster.options().links.level_at(&address).await;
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

    pub(super) async fn set_node_state(
        &self,
        name: &str,
        state: NodeState,
    ) -> Result<PeerResponse, SetUnavailable> {
        let node = self.cluster.topology().read(|topology| {
            let named = topology.members().nodes().filter(|node| node.name == name);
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
        let (nodes, _) = self.cluster.records();
        let layout = self
            .cluster
            .topology()
            .read(|topology| topology.members().layout().clone());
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
}
pub(super) fn state_name(state: NodeState) -> &'static str {
    match state {
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Leaving => "leaving",
    }
}
