//! The rule for a node that is the only member of its cluster: it belongs to the cluster that its configuration names, or that calls it
//! as a member.
//!
//! | The node holds a client's data | No | Yes |
//! | --- | --- | --- |
//! | At its start, its configuration names other nodes | It starts as a new node | It keeps its cluster, and new nodes join it |
//! | It finds the cluster to which it belongs | It restarts, and joins | It is *apart*: it is not ready, and blocks publishers |
//!
//! Of two such nodes that find each other, the one with the later name yields.
//!
//! A client's data is any message, and any difference from the definitions that the node's configuration has created. The node looks for
//! both once more after its clients have left, so nothing that it has confirmed is discarded. If it finds none, it writes the note `unused`
//! beside the topology's log, with its token and incarnation. A node that did not stop cleanly has no valid note, and counts as used.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::run::membership::rejoin::{JoinRequest, fetch_formation};
use crate::run::options::replica_dir;
use crate::run::sets::Cluster;
use crate::run::sets::lifecycle::{LeaveReason, PendingJoin};
use crate::run::sets::records::MembershipStatus;
use leveret_base::SetId;
use leveret_log::{OsDisk, read_note, write_note};
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_topology::{Formation, Topology};

const FILE: &str = "unused";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the first of `addresses` at which a member of a cluster responds. `links` must have no cluster identity.
pub async fn find_member(links: &PeerLinks, addresses: &[String]) -> Option<String> {
    let requests = addresses
        .iter()
        .map(|address| fetch_formation(links, address));
    let mut responses = addresses.iter().zip(join_all(requests).await);
    responses.find_map(|(address, response)| response.is_ok().then(|| address.clone()))
}

fn note_text(token: u64, incarnation: u64) -> String {
    format!("{token:016x} {incarnation}")
}

/// Returns whether this incarnation of a data directory was alone, and held no client's data, when it stopped.
#[must_use]
pub fn was_unused(data_dir: &Path, token: u64, incarnation: u64) -> bool {
    let note = read_note(&OsDisk, &replica_dir(data_dir, SetId::TOPOLOGY), FILE);
    note.is_ok_and(|note| note.is_some_and(|note| note == note_text(token, incarnation)))
}

/// Handles [`PeerRequest::Recall`] on a node with this name and token.
pub(crate) fn note_recall(
    recalled_by: &Mutex<Option<String>>,
    (own_name, own_token): (&str, u64),
    request: PeerRequest,
) -> PeerResponse {
    if let PeerRequest::Recall {
        name,
        token,
        member,
    } = request
        && name == own_name
        && token != own_token
    {
        *recalled_by.lock() = Some(member);
    }
    PeerResponse::Acknowledged
}

/// Returns whether a lone node with this name belongs to another cluster rather than the other way round.
fn yields_to(name: &str, other: &Formation) -> bool {
    other.nodes.len() > 1 || other.nodes.iter().any(|node| *node.name < *name)
}

impl Cluster {
    fn is_alone(&self) -> bool {
        self.topology()
            .read(|topology| topology.members().nodes().count() == 1)
    }

    /// Records the present definitions as those of the configuration. Call it only for an unused data directory, before clients connect.
    pub fn mark_unused(&self) {
        if self.is_alone() && self.options().membership.formation.nodes.len() == 1 {
            *self.lifecycle().configured_definitions.lock() =
                self.topology().read(Topology::definitions_digest);
        }
    }

    fn is_unused(&self) -> bool {
        let configured = *self.lifecycle().configured_definitions.lock();
        configured.is_some()
            && self.is_alone()
            && self.topology().read(Topology::definitions_digest) == configured
            && self.membership_status().messages == 0
    }

    /// Prepares the data directory for the next start: for a join, or as unused. Call it when no client can change anything any more.
    pub fn conclude_membership(&self) -> MembershipStatus {
        let (options, status, is_unused) =
            (self.options(), self.membership_status(), self.is_unused());
        let join = self.lifecycle().pending_join.lock().take();
        let written = match join {
            Some(join) if is_unused || join.is_requested => {
                let saved = JoinRequest::save(&status, &options.data_dir, join.member);
                saved.map(drop).map_err(|error| error.to_string())
            }
            _ if is_unused => {
                let files = options.group_options(SetId::TOPOLOGY);
                let text = note_text(options.token, options.pipe.incarnation);
                write_note(&*files.disk, &files.dir, FILE, text.as_bytes())
                    .map_err(|error| error.to_string())
            }
            _ => Ok(()),
        };
        if let Err(error) = written {
            tracing::warn!(error, "the node keeps its own cluster");
        }
        status
    }
}

/// Applies the rule to a running node, and calls the missing members of its cluster.
pub struct ClusterSearch {
    cluster: Arc<Cluster>,
    /// These have no cluster identity, so that a node of another cluster responds.
    links: PeerLinks,
    /// The addresses that the configuration names, and its DNS name for peer discovery.
    named: (Vec<String>, Option<String>),
    /// Blocks or unblocks the node's publishers.
    set_apart: Box<dyn Fn(bool) + Send + Sync>,
}

impl ClusterSearch {
    /// Creates it for a node whose configuration names these addresses, and perhaps a DNS name.
    pub fn new(
        cluster: &Arc<Cluster>,
        named: (Vec<String>, Option<String>),
        set_apart: impl Fn(bool) + Send + Sync + 'static,
    ) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            links: cluster.options().links.without_identity(),
            named,
            set_apart: Box::new(set_apart),
        }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        loop {
            tokio::join!(
                tokio::time::sleep(CHECK_INTERVAL),
                self.check(),
                self.recall_missing()
            );
        }
    }

    async fn recall_missing(&self) {
        let (views, options) = (self.cluster.neighbours().views(), self.cluster.options());
        let mut missing = self.cluster.records().0;
        missing.retain(|node| {
            !node.is_leaving()
                && views
                    .get(&node.id)
                    .is_some_and(|view| view.probes_missed_for.is_some())
        });
        let calls = missing.iter().map(|node| {
            let request = PeerRequest::Recall {
                name: node.name.clone(),
                token: node.token,
                member: options.address.clone(),
            };
            self.links.ask(&node.address, request, CHECK_INTERVAL)
        });
        join_all(calls).await;
    }

    async fn addresses(&self) -> Vec<String> {
        let mut addresses = Vec::from_iter(self.cluster.options().hub.recalled_by.lock().clone());
        addresses.extend_from_slice(&self.named.0);
        if let Some(name) = &self.named.1
            && let Ok(Ok(found)) =
                tokio::time::timeout(CHECK_INTERVAL, tokio::net::lookup_host(name)).await
        {
            addresses.extend(found.map(|address| address.to_string()));
        }
        addresses
    }

    /// Looks once for the cluster to which a lone node belongs. A node stays apart while that cluster is merely unreachable.
    pub async fn check(&self) {
        let (options, lifecycle) = (self.cluster.options(), self.cluster.lifecycle());
        let addresses = match self.cluster.is_alone() {
            true => self.addresses().await,
            false => Vec::new(),
        };
        let hellos = addresses
            .iter()
            .map(|address| self.links.ask(address, PeerRequest::Hello, CHECK_INTERVAL));
        let known = lifecycle.apart_from();
        let is_own_cluster = |(address, hello): &(&String, _)| match hello {
            Ok(PeerResponse::Hello { formed, .. }) => formed.as_ref().is_some_and(|theirs| {
                theirs.cluster != options.membership.formation.cluster
                    && yields_to(&options.name, theirs)
            }),
            _ => known.as_ref() == Some(*address),
        };
        let found = addresses
            .iter()
            .zip(join_all(hellos).await)
            .find(is_own_cluster);
        let found = found.map(|(address, _)| address.clone());
        (self.set_apart)(found.is_some());
        lifecycle.apart_from.lock().clone_from(&found);
        match found {
            Some(member) if self.cluster.is_unused() => {
                tracing::info!(
                    member,
                    "this node holds no client's data, and restarts to join its cluster"
                );
                *lifecycle.pending_join.lock() = Some(PendingJoin {
                    member,
                    is_requested: false,
                });
                lifecycle.leave(LeaveReason::JoiningOther);
            }
            Some(_) if known.is_none() => {
                tracing::error!("{}", lifecycle.apart_reason().unwrap_or_default())
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::NodeId;
    use leveret_topology::{NodeRecord, NodeState};

    #[test]
    fn only_one_of_two_lone_nodes_yields_and_each_yields_to_a_cluster() {
        let formation = |names: &[&str]| Formation {
            cluster: 1,
            nodes: Vec::from_iter(names.iter().map(|name| NodeRecord {
                id: NodeId(1),
                name: (*name).to_owned(),
                address: String::new(),
                token: 1,
                incarnation: 0,
                state: NodeState::Active,
            })),
        };
        assert!(yields_to("b", &formation(&["a"])) && !yields_to("a", &formation(&["b"])));
        assert!(yields_to("a", &formation(&["b", "c"])));
    }

    #[test]
    fn a_call_concerns_only_a_node_of_that_name_with_another_data_directory() {
        for (own, is_noted) in [(("a", 2), true), (("a", 1), false), (("b", 2), false)] {
            let (name, member, recalled_by) = ("a".to_owned(), "m:1".to_owned(), Mutex::default());
            note_recall(
                &recalled_by,
                own,
                PeerRequest::Recall {
                    name,
                    token: 1,
                    member,
                },
            );
            assert_eq!(recalled_by.lock().is_some(), is_noted, "{own:?}");
        }
    }
}
