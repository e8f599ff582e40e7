//! Cluster formation: a new node joins an existing cluster, or forms one with its configured peers.
//!
//! | Situation | Action |
//! | --- | --- |
//! | A peer's cluster lists this data directory | The node is already a member |
//! | A peer belongs to a cluster, or a member has [called](super::lone) this node | Request to join the cluster of the highest rank |
//! | That cluster is a lone node without queues, and a peer is silent | Retry, because the silent one may have the data |
//! | The node has no other peer, and no member has called it within [`CALL_WAIT`] | Form a single-node cluster |
//! | All peers respond, none has a cluster, and all have the same peer list | Form a cluster of all of them, counting each node once |
//! | The same, but the DNS name resolves differently on some peer | Resolve it again and retry |
//! | Anything else | Retry |
//!
//! A cluster is formed only by nodes that all saw each other before any of them had formed it, so each computes the same members and
//! cluster ID. A node that lost its data directory has a new token. It therefore joins as a new member, and is never mistaken for the node
//! that voted before.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::membership::lone::Rank;
use crate::neighbours::advice;
use leveret_base::{ClusterLevel, Digest, HashMap, HashSet, NodeId};
pub use leveret_replication::peer::Membership;
use leveret_replication::peer::control::{ControlError, PeerRequest, PeerResponse};
use leveret_replication::peer::{PeerHub, PeerLinks};
use leveret_runtime::Supervisor;
use leveret_topology::{Formation, NodeRecord, NodeState};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// A member without a quorum never responds to a join request. The node then asks the next one.
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The members of a cluster call a missing one at least once in this time.
const CALL_WAIT: Duration = Duration::from_secs(2);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A node that is not yet a member of a cluster.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// Its name.
    pub name: String,
    /// The address at which its peers reach it.
    pub address: String,
    /// The token that identifies its data directory.
    pub token: u64,
    /// The addresses of the nodes to form a cluster with. If the node itself is not among them, it only joins.
    pub peers: Vec<String>,
    /// A DNS name, as `host:port`, that replaces `peers`. It is resolved again for each attempt.
    pub dns: Option<String>,
}

/// An error forming or joining a cluster.
#[derive(Debug, thiserror::Error)]
pub enum FormationError {
    /// A member rejected the join request.
    #[error("the cluster refused to let this node join: {0}")]
    Refused(String),
    /// The member at this address has a release that cannot serve beside this one.
    #[error("the cluster of {0} runs a release before 0.5.0; upgrade it before you add this node")]
    EarlyRelease(String),
    /// A peer is configured with a different peer list.
    #[error(
        "{peer} is configured to form a cluster with {theirs:?}, but this node with {ours:?}; \
             configure the same list on every node"
    )]
    OtherPeers {
        /// The peer whose list differs.
        peer: String,
        /// Its list.
        theirs: Vec<String>,
        /// This node's list.
        ours: Vec<String>,
    },
    /// Two peers have the same name.
    #[error("two nodes have the name {0}; give each node its own RABBITMQ_NODENAME")]
    SameName(String),
    /// The node was stopped first.
    #[error("the node is shutting down")]
    Stopping,
}

/// One peer's response to `Hello`.
struct PeerHello {
    address: String,
    name: String,
    token: u64,
    peers: Vec<String>,
    formed: Option<Formation>,
}

/// A cluster of one.
#[must_use]
pub fn single_node_cluster(candidate: &Candidate, cluster: u64) -> Membership {
    let formation = Formation {
        cluster,
        nodes: vec![record(
            1,
            candidate.name.clone(),
            candidate.address.clone(),
            candidate.token,
        )],
    };
    Membership {
        node: NodeId(1),
        formation,
    }
}

fn record(id: u64, name: String, address: String, token: u64) -> NodeRecord {
    NodeRecord {
        id: NodeId(id),
        name,
        address,
        token,
        incarnation: 0,
        state: NodeState::Active,
    }
}

/// Polls the peers until this node has joined or formed a cluster.
///
/// # Errors
/// [`FormationError`].
pub async fn form_or_join(
    mut candidate: Candidate,
    links: &PeerLinks,
    hub: &PeerHub,
    supervisor: &Supervisor,
) -> Result<Membership, FormationError> {
    candidate.peers.sort();
    candidate.peers.dedup();
    let formed: Arc<Mutex<Option<Formation>>> = Arc::default();
    let known: Arc<Mutex<Vec<String>>> = Arc::new(Mutex::new(candidate.peers.clone()));
    install_hello_handler(
        hub,
        candidate.clone(),
        Arc::clone(&known),
        Arc::clone(&formed),
    );
    let (began, mut last_logged) = (Instant::now(), Instant::now());
    let mut logged_errors = HashMap::default();
    loop {
        if let Some(name) = &candidate.dns {
            candidate.peers = resolve_peers(name, &mut logged_errors).await;
            known.lock().clone_from(&candidate.peers);
        }
        let caller = Vec::from_iter(hub.recalled_by.lock().clone());
        let mut hellos = greet_peers(links, &caller, &mut logged_errors).await;
        hellos.extend(greet_peers(links, &candidate.peers, &mut logged_errors).await);
        let is_complete = hellos.len() == caller.len() + candidate.peers.len();
        if let Some(membership) = join(&candidate, links, &hellos, is_complete).await? {
            return Ok(membership);
        }
        let membership = match candidate.peers.is_empty() && candidate.dns.is_none() {
            _ if !caller.is_empty() => None,
            true => Some(single_node_cluster(
                &candidate,
                rand::random::<u64>().max(1),
            )),
            false => form(&candidate, &hellos)?,
        };
        if let Some(membership) =
            membership.filter(|new| new.formation.nodes.len() > 1 || began.elapsed() >= CALL_WAIT)
        {
            *formed.lock() = Some(membership.formation.clone());
            return Ok(membership);
        }
        if last_logged.elapsed() >= LOG_INTERVAL {
            last_logged = Instant::now();
            let responded = |peer: &&String| hellos.iter().any(|one| one.address == **peer);
            let peers = candidate.peers.iter().chain(&caller);
            let missing = peers.filter(|peer| !responded(peer));
            let missing: Vec<&str> = missing.map(String::as_str).collect();
            tracing::info!(
                peers = ?candidate.peers,
                missing = missing.join(", "),
                called_by = caller.first(),
                "waiting for peers to form or join a cluster"
            );
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = supervisor.stopping() => return Err(FormationError::Stopping),
        }
    }
}

/// Resolves a DNS name to peer addresses. On failure, logs each new error once and returns none.
async fn resolve_peers(name: &str, logged_errors: &mut HashMap<String, String>) -> Vec<String> {
    match tokio::net::lookup_host(name).await {
        Ok(found) => {
            logged_errors.remove(name);
            let mut peers: Vec<String> = found.map(|address| address.to_string()).collect();
            peers.sort();
            peers.dedup();
            peers
        }
        Err(error) => {
            let reason = error.to_string();
            if logged_errors.get(name) != Some(&reason) {
                tracing::warn!(name, %error, "cannot resolve the DNS name of the cluster's peers");
                logged_errors.insert(name.to_owned(), reason);
            }
            Vec::new()
        }
    }
}

fn install_hello_handler(
    hub: &PeerHub,
    candidate: Candidate,
    known: Arc<Mutex<Vec<String>>>,
    formed: Arc<Mutex<Option<Formation>>>,
) {
    let recalled_by = Arc::clone(&hub.recalled_by);
    hub.set_control_handler(Arc::new(move |bytes: Bytes| {
        let response = match PeerRequest::decode(&bytes) {
            Ok(PeerRequest::Hello) => PeerResponse::Hello {
                name: candidate.name.clone(),
                token: candidate.token,
                peers: known.lock().clone(),
                formed: formed.lock().clone(),
            },
            Ok(request @ PeerRequest::Recall { .. }) => {
                super::lone::note_recall(&recalled_by, (&candidate.name, candidate.token), request)
            }
            Ok(PeerRequest::Level) => PeerResponse::Level(ClusterLevel::NEWEST),
            _ => PeerResponse::Refused("the node is not a member of a cluster yet".to_owned()),
        };
        Box::pin(async move { response.encode() })
    }));
}

/// Sends `Hello` to all peers and returns the responses. Logs an unreachable peer whenever the reason changes.
async fn greet_peers(
    links: &PeerLinks,
    peers: &[String],
    logged_errors: &mut HashMap<String, String>,
) -> Vec<PeerHello> {
    let requests = peers.iter().map(|address| async move {
        match links
            .ask(address, PeerRequest::Hello, RESPONSE_TIMEOUT)
            .await
        {
            Ok(PeerResponse::Hello {
                name,
                token,
                peers,
                formed,
            }) => Ok(PeerHello {
                address: address.clone(),
                name,
                token,
                peers,
                formed,
            }),
            Ok(_) => Err((address, ControlError::UnknownResponse)),
            Err(error) => Err((address, error)),
        }
    });
    let mut hellos = Vec::new();
    for result in futures_util::future::join_all(requests).await {
        match result {
            Ok(one) => hellos.push(one),
            Err((address, error)) => {
                let reason = error.to_string();
                if logged_errors.get(address) != Some(&reason) {
                    match advice(error.cause()) {
                        Some(advice) => {
                            tracing::warn!(address, reason, "cannot reach a peer: {advice}");
                        }
                        None => tracing::info!(address, reason, "cannot reach a peer"),
                    }
                    logged_errors.insert(address.clone(), reason);
                }
            }
        }
    }
    hellos
}

/// Joins the cluster of the highest rank. `is_complete` says whether all peers have responded.
async fn join(
    candidate: &Candidate,
    links: &PeerLinks,
    hellos: &[PeerHello],
    is_complete: bool,
) -> Result<Option<Membership>, FormationError> {
    let (members, mut ranked) = (
        hellos.iter().filter(|one| one.token != candidate.token),
        Vec::new(),
    );
    for peer in members {
        let Some(formation) = &peer.formed else {
            continue;
        };
        let mine = formation
            .nodes
            .iter()
            .find(|node| node.token == candidate.token);
        if let Some(mine) = mine {
            return Ok(Some(Membership {
                node: mine.id,
                formation: formation.clone(),
            }));
        }
        let Some(rank) = Rank::ask(links, &peer.address, formation).await else {
            return Ok(None);
        };
        ranked.push((rank, formation.cluster, peer));
    }
    let highest = ranked.iter().max_by_key(|(rank, ..)| rank);
    let chosen = highest
        .filter(|(rank, ..)| is_complete || rank.is_in_use())
        .map(|(_, cluster, _)| cluster);
    for (_, _, peer) in ranked
        .iter()
        .filter(|(_, cluster, _)| Some(cluster) == chosen)
    {
        if links
            .level_at(&peer.address)
            .await
            .is_some_and(|level| !level.is_served())
        {
            return Err(FormationError::EarlyRelease(peer.address.clone()));
        }
        let request = PeerRequest::Join {
            name: candidate.name.clone(),
            address: candidate.address.clone(),
            token: candidate.token,
        };
        match links.ask(&peer.address, request, JOIN_TIMEOUT).await {
            Ok(PeerResponse::Joined(node, formation)) => {
                return Ok(Some(Membership { node, formation }));
            }
            Ok(PeerResponse::Refused(reason)) => return Err(FormationError::Refused(reason)),
            _ => {}
        }
    }
    Ok(None)
}

/// Forms a new cluster if all peers have responded and none has a cluster.
fn form(candidate: &Candidate, hellos: &[PeerHello]) -> Result<Option<Membership>, FormationError> {
    let own = hellos.iter().any(|one| one.token == candidate.token);
    let all = hellos.len() == candidate.peers.len();
    if !own || !all || hellos.iter().any(|one| one.formed.is_some()) {
        return Ok(None);
    }
    if let Some(other) = hellos.iter().find(|one| one.peers != candidate.peers) {
        if candidate.dns.is_some() {
            // The DNS name does not resolve to the same nodes everywhere yet.
            return Ok(None);
        }
        return Err(FormationError::OtherPeers {
            peer: other.address.clone(),
            theirs: other.peers.clone(),
            ours: candidate.peers.clone(),
        });
    }
    // A node that responded at several addresses counts once, at the first of them. All peers see the same order.
    let mut seen = HashSet::default();
    let mut nodes: Vec<&PeerHello> = hellos.iter().filter(|one| seen.insert(one.token)).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    if let Some(pair) = nodes.windows(2).find(|pair| pair[0].name == pair[1].name) {
        return Err(FormationError::SameName(pair[0].name.clone()));
    }
    let records = (1..).zip(nodes).map(|(id, node)| {
        let (name, address) = (node.name.clone(), node.address.clone());
        record(id, name, address, node.token)
    });
    let records: Vec<NodeRecord> = records.collect();
    let mine = records.iter().find(|node| node.token == candidate.token);
    Ok(mine.map(|mine| mine.id).map(|node| Membership {
        node,
        formation: initial_formation(records),
    }))
}

/// The cluster that these nodes form.
#[must_use]
pub fn initial_formation(nodes: Vec<NodeRecord>) -> Formation {
    Formation {
        cluster: derive_cluster_id(&nodes),
        nodes,
    }
}

/// The id of the cluster that these nodes form.
fn derive_cluster_id(founders: &[NodeRecord]) -> u64 {
    let mut digest = Digest::default();
    for node in founders {
        digest.bytes(node.name.as_bytes());
        digest.bytes(&node.token.to_le_bytes());
    }
    digest.value().max(1)
}

/// Returns whether the formation lists the cluster's founders, and not its members at the time of a later join.
#[must_use]
pub fn is_initial_formation(formation: &Formation) -> bool {
    formation.nodes.len() == 1 || formation.cluster == derive_cluster_id(&formation.nodes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hello(address: &str, name: &str, token: u64, peers: &[&str]) -> PeerHello {
        PeerHello {
            address: address.to_owned(),
            name: name.to_owned(),
            token,
            peers: peers.iter().map(|peer| (*peer).to_owned()).collect(),
            formed: None,
        }
    }

    #[test]
    fn a_node_with_two_addresses_is_one_member_and_finds_itself_by_either() {
        let peers = ["10.0.0.1:1", "10.0.0.2:1", "10.1.0.1:1"];
        let all = [
            hello(peers[0], "rabbit@a", 7, &peers),
            hello(peers[1], "rabbit@b", 8, &peers),
            hello(peers[2], "rabbit@a", 7, &peers),
        ];
        for (token, address, id) in [(7, peers[2], 1), (8, peers[1], 2)] {
            let candidate = Candidate {
                name: "rabbit@x".to_owned(),
                address: address.to_owned(),
                token,
                peers: all[0].peers.clone(),
                dns: Some("nodes:1".to_owned()),
            };
            let membership = form(&candidate, &all).unwrap().unwrap();
            assert_eq!(membership.node, NodeId(id));
            let nodes = membership.formation.nodes.iter();
            let nodes: Vec<_> = nodes.map(|node| (node.token, &*node.address)).collect();
            assert_eq!(nodes, [(7, peers[0]), (8, peers[1])]);
            assert!(form(&candidate, &all[..2]).unwrap().is_none());
        }
    }
}
