//! Detects a stale data directory, such as a disk that was restored to last night's state while the cluster kept running.
//!
//! Such a node has forgotten entries that it acknowledged and votes that it cast, so its replicas must not vote. Before starting them, it
//! asks its peers for its latest incarnation and for the last entry that each leader knows it to have. A replica that lacks those entries
//! is treated as corrupt and rebuilt (`leveret_raft::rebuild`).
//!
//! Each peer is asked once, with a timeout of [`RESPONSE_TIMEOUT`]. A peer that starts later names the incarnation in its
//! calls, and the start then fails in [`await_outdated`].
//! [`crate::run::backup::restore`] restores a whole cluster from a backup.

use std::io;
use std::path::Path;
use std::time::Duration;

use crate::run::membership::MemberRegistry;
use crate::run::membership::formation::Membership;
use crate::run::membership::noted_peers;
use crate::run::options::replica_dir;
use crate::run::sets::exclusion;
use leveret_base::{HashMap, NodeId, SetId};
use leveret_log::{Disk, OsDisk};
use leveret_raft::mark_for_rebuild;
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The peers' knowledge of a node that is starting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KnownToPeers {
    /// Its latest incarnation.
    pub incarnation: u64,
    /// The last entry of each set that it is known to have on disk.
    pub held: HashMap<SetId, u64>,
}

/// Marks every replica in a stale data directory for a rebuild. No peer knows how much this node had of a broker set that it led, or whose
/// leader is new. The marks are files, because the next start presents the missed incarnation, and so looks current, even if this
/// start fails.
///
/// # Errors
/// The replicas cannot be listed or marked. The node must not start then, because a stale replica could vote.
pub fn mark_all_stale(disk: &dyn Disk, data_dir: &Path) -> io::Result<()> {
    let replicas = match std::fs::read_dir(data_dir.join("sets")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        replicas => replicas?,
    };
    for entry in replicas {
        let entry = entry?;
        if entry.file_name().to_string_lossy().parse::<u32>().is_ok() {
            mark_for_rebuild(disk, &entry.path()).map_err(io::Error::other)?;
        }
    }
    Ok(())
}

/// Asks all other members for their knowledge of this node.
pub async fn known_to_peers(
    links: &PeerLinks,
    membership: &Membership,
    data_dir: &Path,
) -> KnownToPeers {
    let own = membership.node;
    let topology_dir = replica_dir(data_dir, SetId::TOPOLOGY);
    // The start of the topology reports an unreadable list.
    drop(exclusion::load(&OsDisk, &topology_dir, links));
    let mut skipped = links.excluded_nodes();
    skipped.insert(own);
    let others = noted_peers::load(&OsDisk, &topology_dir, &membership.formation);
    let others = others
        .iter()
        .filter(|node| !skipped.contains(&node.node) && !node.address.is_empty());
    let requests = others.map(|node| async {
        let request = PeerRequest::LastSeen { node: own };
        match links.ask(&node.address, request, RESPONSE_TIMEOUT).await {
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

/// Completes when the node learns that its data directory has missed a start, and returns the incarnation of that start.
pub(crate) async fn await_outdated(links: &PeerLinks) -> u64 {
    loop {
        if let Some(missed) = links.missed_incarnation() {
            return missed;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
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
