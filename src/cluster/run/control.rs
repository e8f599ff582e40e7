//! Answers to questions about the cluster, by any member: join, status, drain, forget, where queues live.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_base::{ClusterLevel, NodeId, SetId};
use leveret_topology::{
    Formation, MembersCommand, NodeState, PartState, TopologyCommand, TopologyReply,
};

use super::planner::voters_needed;
use super::start::Cluster;
use crate::flow::outbox::Refusal;
use crate::flow::peer::control::{Ask, Told};

/// Time limit of one attempt to reach a node that wants to join.
const HELLO_LIMIT: Duration = Duration::from_secs(2);
/// A node that wants to join is looked for where it says it is for this long.
const FIND_LIMIT: Duration = Duration::from_secs(5);
const FIND_EVERY: Duration = Duration::from_millis(200);

impl Cluster {
    /// Answers peers and operators from now on.
    pub(super) fn answer_control(self: &Arc<Self>) {
        let cluster = Arc::clone(self);
        self.options
            .hub
            .answer_control(Arc::new(move |bytes: Bytes| {
                let cluster = Arc::clone(&cluster);
                Box::pin(async move {
                    let told = match Ask::decode(&bytes) {
                        Ok(ask) => cluster.told(ask).await,
                        Err(_) => Told::Refused(
                            "this node's release does not support the request".to_owned(),
                        ),
                    };
                    told.encode()
                })
            }));
    }

    /// The answer to a question of a peer or an operator.
    pub async fn told(&self, ask: Ask) -> Told {
        let answered = match ask {
            Ask::Hello => Ok(Told::Hello {
                name: self.options.name.clone(),
                token: self.options.token,
                peers: Vec::new(),
                formed: Some(self.formation()),
            }),
            Ask::Join {
                name,
                address,
                token,
            } => self.take_node(name, address, token).await,
            Ask::Status => Ok(Told::Text(self.status().await)),
            Ask::Report => Ok(Told::Text(self.report())),
            Ask::JoinOther { member } => Ok(self.join_other(member).await),
            Ask::Here { node } => Ok(self.note_presence(node)),
            Ask::Follow { set, node } => Ok(self.note_follower(set, node)),
            Ask::Level => Ok(Told::Level(self.options.upgrades.knows)),
            Ask::Seen { node } => Ok(self.seen_of(node)),
            Ask::Meet(card) => Ok(self.neighbours.meet(&card)),
            Ask::Drain { node, drain } => {
                let state = match drain {
                    true => NodeState::Draining,
                    false => NodeState::Active,
                };
                self.set_state(&node, state).await
            }
            Ask::Forget { node } => self.set_state(&node, NodeState::Leaving).await,
            Ask::Place { .. } => Ok(self.place_queue(ask).await),
            Ask::Flush { set } => self.flush(set).await.map(|()| Told::Noted),
            Ask::Figures(question) => Ok(self.figures.told(question).await),
        };
        answered.unwrap_or_else(|error| Told::Refused(error.to_string()))
    }

    fn formation(&self) -> Formation {
        self.topology.read(|topology| Formation {
            cluster: topology.cluster(),
            nodes: topology.nodes().cloned().collect(),
        })
    }

    async fn change_members(&self, command: MembersCommand) -> Result<TopologyReply, Refusal> {
        self.ask_topology(&TopologyCommand::Members(command)).await
    }

    /// Whether the node that says it is at `address` is found there from here: a member that others cannot reach would
    /// never learn what it is a member of.
    async fn finds(&self, address: &str, token: u64) -> Result<(), String> {
        let end = Instant::now() + FIND_LIMIT;
        loop {
            let asked = self.options.links.control(address, Ask::Hello.encode());
            let why = match tokio::time::timeout(HELLO_LIMIT, asked).await {
                Ok(Ok(answer)) => match Told::decode(&answer) {
                    Ok(Told::Hello { token: theirs, .. }) if theirs == token => return Ok(()),
                    Ok(Told::Hello { name, .. }) => {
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
                return Err(format!("{own} cannot reach it at {address}: {why}"));
            }
            tokio::time::sleep(FIND_EVERY).await;
        }
    }

    async fn take_node(&self, name: String, address: String, token: u64) -> Result<Told, Refusal> {
        let mut found = self.finds(&address, token).await;
        let level = self.topology.read(|topology| topology.level());
        if found.is_ok() && level > ClusterLevel::FIRST {
            let theirs = self.level_at(&address).await;
            if theirs.is_none_or(|theirs| theirs < level) {
                found = Err(format!(
                    "the cluster is at feature level {level}, which the joining node does not support; upgrade that node first"
                ));
            }
        }
        if let Err(why) = found {
            tracing::warn!(name, why, "refused a node's request to join");
            return Ok(Told::Refused(why));
        }
        let command = MembersCommand::AddNode {
            name: name.clone(),
            address,
            token,
        };
        Ok(match self.change_members(command).await? {
            TopologyReply::Node(node) => {
                tracing::info!(name, %node, "a node has joined the cluster");
                Told::Joined(node, self.formation())
            }
            TopologyReply::Failed(error) => Told::Refused(error.text.to_string()),
            _ => Told::Refused("unexpected reply from the topology".to_owned()),
        })
    }

    async fn set_state(&self, name: &str, state: NodeState) -> Result<Told, Refusal> {
        let node = self.topology.read(|topology| {
            let named = topology.nodes().filter(|node| node.name == name);
            named.map(|node| node.id).last()
        });
        let Some(node) = node else {
            return Ok(Told::Refused(format!(
                "the cluster has no node named {name}; `leveret cluster status` lists the nodes"
            )));
        };
        Ok(
            match self
                .change_members(MembersCommand::SetState { node, state })
                .await?
            {
                TopologyReply::Failed(error) => Told::Refused(error.text.to_string()),
                _ => {
                    let note = self.drain_note().filter(|_| state == NodeState::Draining);
                    let (state, note) = (state_name(state), note.unwrap_or_default());
                    Told::Text(format!("node {name} is now {state}{note}"))
                }
            },
        )
    }

    /// Returns a warning for the operator if there are too few active nodes to take over the votes of the draining ones.
    fn drain_note(&self) -> Option<String> {
        let (nodes, _) = self.records();
        let staying = || nodes.iter().filter(|node| !node.is_leaving());
        let active = staying().filter(|node| node.state == NodeState::Active);
        let (active, all) = (active.count(), staying().count());
        let groups = match active {
            _ if active < voters_needed(SetId(1), all) => "the broker sets and the topology",
            _ if active < voters_needed(SetId::TOPOLOGY, all) => "the topology",
            _ => return None,
        };
        Some(format!(
            "; it gives up its leaderships but keeps voting in {groups}, because no other node can take its place. \
             Add a node before you stop this one, or the cluster will tolerate one failure less"
        ))
    }

    /// Every node's report, and a line for each that gives none.
    async fn status(&self) -> String {
        let nodes: Vec<_> = self
            .topology
            .read(|topology| topology.nodes().cloned().collect());
        let reports = nodes.iter().map(|node| self.report_of(node.id));
        let reports = futures_util::future::join_all(reports).await;
        let mut text = String::new();
        for (node, report) in nodes.iter().zip(&reports) {
            let here = if report.is_some() { "up" } else { "away" };
            let state = state_name(node.state);
            text += &format!(
                "node\t{}\t{}\t{}\t{state}\t{here}\n",
                node.id, node.name, node.address
            );
        }
        self.topology.read(|topology| {
            for set in topology.sets() {
                let members: Vec<String> = set.members.iter().map(NodeId::to_string).collect();
                text += &format!(
                    "set\t{}\t{}\t{}\t{}\n",
                    set.id,
                    members.join(","),
                    set.leader,
                    topology.queues_in(set.id)
                );
            }
            let spread = topology.queues().filter(|queue| queue.parts.len() > 1);
            for queue in spread {
                let parts: Vec<String> = queue
                    .parts
                    .iter()
                    .map(|part| match part.state {
                        PartState::Active => format!("{} active", part.set),
                        PartState::Draining => format!("{} draining", part.set),
                        PartState::Incoming => format!("{} incoming", part.set),
                    })
                    .collect();
                text += &format!(
                    "queue\t{}\t{}\t{}\n",
                    queue.vhost,
                    queue.name,
                    parts.join(", ")
                );
            }
        });
        text.extend(reports.into_iter().flatten());
        text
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
