//! The rule for a node that is the only member of its cluster: it belongs to the cluster that its configuration names, or that calls it
//! as a member.
//!
//! | The node holds a client's data | No | Yes |
//! | --- | --- | --- |
//! | At its start, its configuration names other nodes | It starts as a new node | It keeps its cluster, and new nodes join it |
//! | It finds the cluster to which it belongs | It restarts, and joins | It is *apart*: it is not ready, and blocks publishers |
//!
//! A lone node yields to any cluster of a higher [`Rank`]. A node that is apart admits no member. The note `apart` beside the topology's
//! log keeps it apart after a restart, until the other cluster's address responds as something else, or the configuration stops naming it.
//! A member of a larger cluster is apart only if its configuration names most nodes of the other one, so a stale address stops nothing.
//!
//! A client's data is any message, and any difference from the definitions that the node's configuration has created. The node looks for
//! both once more after its clients have left, so nothing that it has confirmed is discarded. If it finds none, it writes the note `unused`
//! beside the topology's log, with its token and incarnation. A node that did not stop cleanly has no valid note, and counts as used.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::membership::noted_peers;
use crate::membership::rejoin::{JoinRequest, fetch_formation};
use crate::options::replica_dir;
use crate::sets::Cluster;
use crate::sets::lifecycle::{LeaveReason, PendingJoin};
use crate::sets::records::MembershipStatus;
use crate::sets::services::OwnMembership;
use leveret_base::SetId;
use leveret_log::{OsDisk, read_note, remove_note, write_note};
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{NodeUsage, PeerRequest, PeerResponse};
use leveret_topology::{Formation, NodeRecord, Topology};

const UNUSED_NOTE: &str = "unused";
const APART_NOTE: &str = "apart";
/// Begins the note `apart` if a call, and not the configuration, has led to the address that follows.
const CALLED: &str = "called by ";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(10);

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
    let note = read_note(
        &OsDisk,
        &replica_dir(data_dir, SetId::TOPOLOGY),
        UNUSED_NOTE,
    );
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

/// Calls the silent members, also while this node waits for its quorum, because one may have a new disk. Runs until the node stops.
pub(crate) async fn recall_missing(cluster: Arc<Cluster>) {
    let (options, neighbours) = (cluster.options(), cluster.neighbours());
    let (links, files) = (
        options.links.without_identity(),
        options.group_options(SetId::TOPOLOGY),
    );
    // Until the topology has caught up, it may list former members.
    let noted = noted_peers::load(&*files.disk, &files.dir, &options.membership.formation);
    loop {
        let is_noted = |node: &NodeRecord| noted.iter().any(|peer| peer.node == node.id);
        let mut missing = match cluster.lifecycle().is_serving() {
            true => cluster.records().0,
            false => neighbours.others().into_iter().filter(is_noted).collect(),
        };
        let views = neighbours.views();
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
            links.ask(&node.address, request, CHECK_INTERVAL)
        });
        tokio::join!(join_all(calls), tokio::time::sleep(CHECK_INTERVAL));
    }
}

/// Orders the clusters that a node finds: by their size, by what a lone node has to lose, and then by the earlier name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank(usize, NodeUsage, Reverse<String>);

impl Rank {
    /// Asks the member of `formation` at `address`. Returns `None` if it does not respond.
    pub(super) async fn ask(
        links: &PeerLinks,
        address: &str,
        formation: &Formation,
    ) -> Option<Self> {
        let usage = match formation.nodes.len() {
            1 => match links
                .ask(address, PeerRequest::Usage, CHECK_INTERVAL)
                .await
                .ok()?
            {
                PeerResponse::Usage(usage) => usage,
                _ => NodeUsage::Messages(u64::MAX),
            },
            _ => NodeUsage::Messages(u64::MAX),
        };
        Some(Self(
            formation.nodes.len(),
            usage,
            Reverse(formation.nodes.first()?.name.clone()),
        ))
    }

    /// Returns whether a new node may join this cluster without knowing of all others.
    pub(super) fn is_in_use(&self) -> bool {
        self.1 > NodeUsage::Definitions
    }
}

impl OwnMembership<'_> {
    fn is_alone(self) -> bool {
        self.cluster
            .topology()
            .read(|topology| topology.members().nodes().count() == 1)
    }

    /// Records the present definitions as those of the configuration. Call it only for an unused data directory, before clients connect.
    pub fn mark_unused(self) {
        if self.is_alone() && self.cluster.options().membership.formation.nodes.len() == 1 {
            *self.cluster.lifecycle().configured_definitions.lock() =
                self.cluster.topology().read(Topology::definitions_digest);
        }
    }

    fn is_unused(self) -> bool {
        let configured = *self.cluster.lifecycle().configured_definitions.lock();
        configured.is_some()
            && self.is_alone()
            && self.cluster.topology().read(Topology::definitions_digest) == configured
            && self.membership_status().messages == 0
    }

    pub(crate) fn usage(self) -> NodeUsage {
        match self
            .cluster
            .topology()
            .read(|topology| topology.queues().count() as u64)
        {
            _ if self.is_unused() => NodeUsage::Unused,
            _ if self.cluster.lifecycle().apart_from().is_some() => NodeUsage::Apart,
            0 => NodeUsage::Definitions,
            queues if self.count_messages(|_| true) == 0 => NodeUsage::Queues(queues),
            queues => NodeUsage::Messages(queues),
        }
    }

    /// Prepares the data directory for the next start: for a join, or as unused. Call it when no client can change anything any more.
    pub fn conclude_membership(self) -> MembershipStatus {
        let (options, status, is_unused) = (
            self.cluster.options(),
            self.membership_status(),
            self.is_unused(),
        );
        let join = self.cluster.lifecycle().pending_join.lock().take();
        let written = match join {
            Some(join) if is_unused || join.is_requested => {
                let saved = JoinRequest::save(&status, &options.data_dir, join.member);
                saved.map(drop).map_err(|error| error.to_string())
            }
            _ if is_unused => {
                let files = options.group_options(SetId::TOPOLOGY);
                let text = note_text(options.token, options.pipe.incarnation);
                write_note(&*files.disk, &files.dir, UNUSED_NOTE, text.as_bytes())
                    .map_err(|error| error.to_string())
            }
            _ => Ok(()),
        };
        if let Err(error) = written {
            tracing::warn!(error, "the node keeps its own cluster");
        }
        // The stop loses the messages of non-durable queues anyway.
        MembershipStatus {
            messages: self.count_messages(|set| !set.is_local()),
            ..status
        }
    }
}

/// Applies the rule to a running node.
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
        let files = cluster.options().group_options(SetId::TOPOLOGY);
        if let Ok(Some(note)) = read_note(&*files.disk, &files.dir, APART_NOTE) {
            let note = String::from_utf8_lossy(&note);
            let caller = note.strip_prefix(CALLED).map(str::to_owned);
            *cluster.lifecycle().apart_from.lock() =
                Some(caller.clone().unwrap_or_else(|| note.to_string()));
            let mut recalled_by = cluster.options().hub.recalled_by.lock();
            *recalled_by = recalled_by.take().or(caller);
        }
        Self {
            cluster: Arc::clone(cluster),
            links: cluster.options().links.without_identity(),
            named,
            set_apart: Box::new(set_apart),
        }
    }

    /// Runs until the node stops.
    pub async fn run(self) {
        let mut logged = None;
        loop {
            let interval = if self.cluster.membership().is_alone() {
                CHECK_INTERVAL
            } else {
                MEMBER_CHECK_INTERVAL
            };
            let (is_apart, ()) = tokio::join!(self.check(), tokio::time::sleep(interval));
            let reason = self.cluster.lifecycle().apart_reason().filter(|_| is_apart);
            if let Some((problem, action)) = reason.as_ref().filter(|_| reason != logged) {
                tracing::error!("{problem}. {action}");
            }
            logged = reason;
        }
    }

    /// Returns the addresses at which another cluster may respond.
    async fn addresses(&self, members: &[NodeRecord], known: Option<&String>) -> Vec<String> {
        let caller = self.cluster.options().hub.recalled_by.lock().clone();
        let mut addresses = Vec::from_iter(caller.filter(|_| members.len() == 1));
        addresses.extend_from_slice(&self.named.0);
        if let Some(name) = &self.named.1 {
            match tokio::time::timeout(CHECK_INTERVAL, tokio::net::lookup_host(name)).await {
                Ok(Ok(found)) => addresses.extend(found.map(|address| address.to_string())),
                _ => addresses.extend(known.cloned()),
            }
        }
        addresses.retain(|address| members.iter().all(|member| member.address != *address));
        addresses
    }

    /// Returns the rank of another cluster at `address` and its member's token, `Some(None)` if there is none, and `None` for silence.
    async fn rank_at(&self, address: &str) -> Option<Option<(Rank, u64)>> {
        let options = self.cluster.options();
        let hello = self.links.ask(address, PeerRequest::Hello, CHECK_INTERVAL);
        let PeerResponse::Hello {
            formed: Some(theirs),
            token,
            ..
        } = hello.await.ok()?
        else {
            return Some(None);
        };
        // A call ends when its cluster has forgotten this node.
        let is_forgotten = theirs.nodes.iter().all(|node| node.name != options.name);
        let ended_call = options
            .hub
            .recalled_by
            .lock()
            .take_if(|caller| is_forgotten && caller == address);
        if ended_call.is_some() || theirs.cluster == options.membership.formation.cluster {
            return Some(None);
        }
        Rank::ask(&self.links, address, &theirs)
            .await
            .map(|rank| Some((rank, token)))
    }

    /// Returns a member of the other cluster to which this node belongs. It stays apart from one that is merely unreachable.
    async fn find(&self, known: Option<&String>) -> Option<String> {
        let members = self.cluster.records().0;
        let addresses = self.addresses(&members, known).await;
        let ranks = join_all(addresses.iter().map(|address| self.rank_at(address))).await;
        let found = || ranks.iter().zip(&addresses);
        let responses =
            || found().filter_map(|(rank, address)| Some((rank.as_ref()?.as_ref()?, address)));
        let own = || match &members[..] {
            [first, _, ..] => Rank(
                members.len(),
                NodeUsage::Messages(u64::MAX),
                Reverse(first.name.clone()),
            ),
            _ => Rank(
                1,
                self.cluster.membership().usage(),
                Reverse(self.cluster.options().name.clone()),
            ),
        };
        let is_mostly_named = |rank: &Rank| {
            let named: BTreeSet<_> = responses()
                .map(|(member, _)| member)
                .filter(|(other, _)| other == rank)
                .collect();
            2 * named.len() > rank.0
        };
        let highest = responses()
            .map(|((rank, _), address)| (rank, address))
            .max();
        let higher = highest
            .filter(|(rank, _)| {
                **rank > own() && (members.len() == 1 || known.is_some() || is_mostly_named(rank))
            })
            .map(|(_, address)| address);
        let silent = || {
            found().find_map(|(rank, address)| {
                (rank.is_none() && known == Some(address)).then_some(address)
            })
        };
        higher.or_else(silent).cloned()
    }

    fn note_apart(&self, member: Option<&String>) {
        let options = self.cluster.options();
        let files = options.group_options(SetId::TOPOLOGY);
        let prefix = if options.hub.recalled_by.lock().as_ref() == member {
            CALLED
        } else {
            ""
        };
        let noted = match member {
            Some(member) => write_note(
                &*files.disk,
                &files.dir,
                APART_NOTE,
                format!("{prefix}{member}").as_bytes(),
            ),
            None => remove_note(&*files.disk, &files.dir, APART_NOTE),
        };
        if let Err(error) = noted {
            tracing::warn!(%error, "could not note whether the node is apart from its cluster");
        }
    }

    /// Applies the rule once. Returns whether the node is apart.
    pub async fn check(&self) -> bool {
        let lifecycle = self.cluster.lifecycle();
        let known = lifecycle.apart_from();
        let found = self.find(known.as_ref()).await;
        (self.set_apart)(found.is_some());
        lifecycle.apart_from.lock().clone_from(&found);
        if found != known {
            self.note_apart(found.as_ref());
        }
        match found {
            Some(member) if self.cluster.membership().is_unused() => {
                tracing::info!(
                    member,
                    "this node holds no client's data, and restarts to join its cluster"
                );
                *lifecycle.pending_join.lock() = Some(PendingJoin {
                    member,
                    is_requested: false,
                });
                lifecycle.leave(LeaveReason::JoiningOther);
                false
            }
            found => found.is_some(),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_larger_cluster_ranks_higher_then_the_node_with_more_to_lose_then_the_earlier_name() {
        let rank = |size, usage, name: &str| Rank(size, usage, Reverse(name.to_owned()));
        let ascending = [
            rank(1, NodeUsage::Unused, "a"),
            rank(1, NodeUsage::Apart, "a"),
            rank(1, NodeUsage::Definitions, "a"),
            rank(1, NodeUsage::Queues(1), "a"),
            rank(1, NodeUsage::Queues(9), "b"),
            rank(1, NodeUsage::Messages(1), "d"),
            rank(1, NodeUsage::Messages(1), "c"),
            rank(2, NodeUsage::Queues(0), "e"),
        ];
        assert!(ascending.is_sorted());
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
