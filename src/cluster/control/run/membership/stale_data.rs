//! Detects a stale data directory, such as a disk that was restored to last night's state while the cluster kept running.
//!
//! Such a node has forgotten entries that it acknowledged and votes that it cast, so its replicas must not vote. Before starting them, it
//! asks its peers for its latest incarnation and for the last entry that each leader knows it to have. A replica that lacks those entries
//! is treated as corrupt and rebuilt (`leveret_raft::rebuild`).
//!
//! The peers are the members at the time that this node joined, and those that it has noted since in the file `peers`, beside the
//! topology's log. That file has one address on each line.
//!
//! Each peer is asked once, with a timeout of [`RESPONSE_TIMEOUT`]. If all nodes start at the same time, a stale directory is not detected.
//! [`crate::run::backup::restore`] restores a whole cluster from a backup.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::run::membership::MemberRegistry;
use crate::run::membership::formation::Membership;
use crate::run::sets::Cluster;
use leveret_base::{HashMap, NodeId, SetId};
use leveret_log::{LogError, OsDisk, read_note, write_note};
use leveret_raft::ACKNOWLEDGED_UNKNOWN;
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_topology::NodeRecord;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const PEERS_FILE: &str = "peers";

/// The peers' knowledge of a node that is starting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownToPeers {
    /// Its latest incarnation.
    pub incarnation: u64,
    /// The last entry of each set that it is known to have on disk.
    pub held: HashMap<SetId, u64>,
}

impl KnownToPeers {
    /// Marks every other replica in a stale data directory as stale too. No peer knows how much this node had of a broker set that it led,
    /// or whose leader is new.
    ///
    /// # Errors
    /// The replicas cannot be listed. The node must not start then, because a stale replica could vote.
    pub fn mark_all_stale(&mut self, data_dir: &Path) -> std::io::Result<()> {
        let replicas = match std::fs::read_dir(data_dir.join("sets")) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(()),
            replicas => replicas?,
        };
        for entry in replicas {
            let name = entry?.file_name();
            if let Some(set) = name.to_str().and_then(|name| name.parse().ok()) {
                self.held.entry(SetId(set)).or_insert(ACKNOWLEDGED_UNKNOWN);
            }
        }
        Ok(())
    }
}

fn addresses_of_others<'a>(
    nodes: impl Iterator<Item = &'a NodeRecord>,
    own: NodeId,
) -> BTreeSet<String> {
    let others = nodes.filter(|node| node.id != own && !node.address.is_empty());
    others.map(|node| node.address.clone()).collect()
}

/// Returns no address if the file is missing or corrupt.
fn noted_peers(topology_dir: &Path) -> BTreeSet<String> {
    let bytes = read_note(&OsDisk, topology_dir, PEERS_FILE).ok().flatten();
    let bytes = bytes.unwrap_or_default();
    let text = String::from_utf8_lossy(&bytes);
    text.lines().map(str::to_owned).collect()
}

/// Notes the addresses of the other members for this node's next start. Runs until the node stops.
pub async fn remember_peers(cluster: Arc<Cluster>) {
    let (set, options) = (SetId::TOPOLOGY, cluster.options());
    let files = (options.group)(set, options.set_dir(set));
    let (mut changes, mut noted) = (cluster.topology().changes(), noted_peers(&files.dir));
    loop {
        let peers = cluster
            .topology()
            .read(|topology| addresses_of_others(topology.members().nodes(), cluster.node()));
        if peers != noted {
            let (disk, dir) = (Arc::clone(&files.disk), files.dir.clone());
            let text = Vec::from_iter(peers.iter().map(String::as_str)).join("\n");
            let write = move || write_note(&*disk, &dir, PEERS_FILE, text.as_bytes());
            match tokio::task::spawn_blocking(write).await {
                Ok(Ok(())) => noted = peers,
                Ok(Err(error @ LogError::Poisoned)) => (files.on_fatal)(set, &error.to_string()),
                // The next change of the topology brings another attempt.
                _ => {}
            }
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Asks all other members for their knowledge of this node.
pub async fn known_to_peers(
    links: &PeerLinks,
    membership: &Membership,
    data_dir: &Path,
) -> KnownToPeers {
    let own = membership.node;
    let mut others = addresses_of_others(membership.formation.nodes.iter(), own);
    others.extend(noted_peers(
        &data_dir.join("sets").join(SetId::TOPOLOGY.to_string()),
    ));
    let requests = others.iter().map(|address| async {
        let request = PeerRequest::LastSeen { node: own };
        match links.ask(address, request, RESPONSE_TIMEOUT).await {
            Ok(PeerResponse::LastSeen { incarnation, held }) => Some((incarnation, held)),
            // An older release does not support the request.
            _ => None,
        }
    });
    let mut known_to_peers = KnownToPeers::default();
    let responses = futures_util::future::join_all(requests).await;
    for (incarnation, held) in responses.into_iter().flatten() {
        known_to_peers.incarnation = known_to_peers.incarnation.max(incarnation);
        for (set, index) in held {
            let last = known_to_peers.held.entry(set).or_default();
            *last = index.max(*last);
        }
    }
    known_to_peers
}

impl MemberRegistry {
    /// Handles [`PeerRequest::LastSeen`].
    pub(crate) fn last_seen(&self, node: NodeId) -> PeerResponse {
        let record = self
            .cluster
            .topology()
            .read(|topology| topology.members().node(node).cloned());
        let sets = self
            .cluster
            .sets()
            .filter_map(|(set, handle)| Some((set, handle.group()?)));
        let groups = sets.chain([(SetId::TOPOLOGY, self.cluster.topology_group().clone())]);
        let led = groups.filter(|(_, group)| group.is_leader());
        let held = led.filter_map(|(set, group)| {
            let held = group.replication().get(&node).copied().flatten()?;
            Some((set, held))
        });
        PeerResponse::LastSeen {
            incarnation: record.map_or(0, |record| record.incarnation),
            held: held.collect(),
        }
    }
}
