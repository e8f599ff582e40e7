//! Decides whether a starting member may serve with its data directory. The binary and the simulation both call [`prepare_start`].
//!
//! A directory may be an older copy, such as a disk that was restored to last night's state while the cluster kept running. Its node has
//! forgotten entries that it acknowledged and votes that it cast, so its replicas must not vote. The node therefore asks each peer once for
//! its latest incarnation. A peer that starts later names the incarnation in its calls.
//!
//! | The first row that applies | Decision |
//! | --- | --- |
//! | The cluster has removed the member | Refuse |
//! | The cluster has recorded a start that this directory has not announced | Rebuild every replica |
//! | The member has peers, and none has called it at its address yet | Wait |
//! | Otherwise | Serve |
//!
//! A node whose replicas run already must start again to rebuild them. A single replica is also rebuilt if it is corrupt, lacks an entry
//! that its leader knows it to have, or differs from a quorum (`leveret_raft::rebuild`). [`crate::backup::restore`] restores a whole
//! cluster from a backup.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures_util::future::join_all;

use crate::membership::formation::Membership;
use crate::membership::noted_peers::NotedPeer;
use crate::membership::unannounced::{last_announced, note_unannounced};
use crate::membership::{MemberRegistry, noted_peers};
use crate::options::replica_dir;
use crate::sets::{StartError, exclusion};
use leveret_base::{ClusterLevel, HashMap, NodeId, SetId};
use leveret_log::Disk;
use leveret_raft::mark_for_rebuild;
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A starting member's knowledge of itself.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StartFacts {
    pub is_removed: bool,
    /// The latest incarnation that the cluster is known to have recorded.
    pub recorded: u64,
    /// The latest incarnation that the data directory has announced.
    pub announced: u64,
    pub has_peers: bool,
    pub is_reached: bool,
}

/// A row of the table above.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StartDecision {
    Refuse,
    /// The directory has missed the start with this incarnation.
    Rebuild(u64),
    Wait,
    Serve,
}

impl StartFacts {
    /// Returns what the calls of its peers have shown so far.
    pub fn of(links: &PeerLinks, has_peers: bool) -> Self {
        let (announced, recorded) = links.incarnations();
        Self {
            is_removed: false,
            recorded,
            announced,
            has_peers,
            is_reached: links.is_reached(),
        }
    }

    pub const fn decide(self) -> StartDecision {
        match self {
            Self {
                is_removed: true, ..
            } => StartDecision::Refuse,
            Self {
                recorded,
                announced,
                ..
            } if recorded > announced => StartDecision::Rebuild(recorded),
            Self {
                has_peers: true,
                is_reached: false,
                ..
            } => StartDecision::Wait,
            _ => StartDecision::Serve,
        }
    }

    /// Fails if a node whose replicas run must not continue its start.
    pub const fn check(self) -> Result<(), StartError> {
        match self.decide() {
            StartDecision::Refuse => Err(StartError::Removed),
            StartDecision::Rebuild(missed) => Err(StartError::Outdated(missed)),
            StartDecision::Wait | StartDecision::Serve => Ok(()),
        }
    }
}

/// The values with which a member starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartPlan {
    /// Its incarnation, which the caller must store before it starts the replicas.
    pub incarnation: u64,
    /// The latest incarnation that its data directory has announced.
    pub announced: u64,
    /// The last entry of each set that it is known to have on disk.
    pub acknowledged: HashMap<SetId, u64>,
}

/// Asks the peers of a member that has last started as incarnation `started`, and prepares its data directory for their answers.
///
/// # Errors
/// The directory cannot be written. The node must not start then, because an outdated replica could vote.
pub async fn prepare_start(
    disk: &dyn Disk,
    data_dir: &Path,
    links: &PeerLinks,
    membership: &Membership,
    started: u64,
) -> io::Result<StartPlan> {
    let known = known_to_peers(disk, links, membership, data_dir).await;
    let (mut incarnation, mut announced) = (started + 1, last_announced(disk, data_dir, started));
    let facts = StartFacts {
        recorded: known.incarnation,
        announced,
        ..StartFacts::default()
    };
    if let StartDecision::Rebuild(missed) = facts.decide() {
        tracing::warn!("the data directory is an older copy; fetching the missing data from peers");
        mark_all_stale(disk, data_dir)?;
        (incarnation, announced) = (incarnation.max(missed + 1), missed);
    }
    note_unannounced(disk, data_dir, incarnation, announced).map_err(io::Error::other)?;
    Ok(StartPlan {
        incarnation,
        announced,
        acknowledged: known.held,
    })
}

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
    let sets = match disk.list_directories(&data_dir.join("sets")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        sets => sets?,
    };
    for set in sets.iter().filter_map(|name| name.parse().ok()) {
        mark_for_rebuild(disk, &replica_dir(data_dir, SetId(set))).map_err(io::Error::other)?;
    }
    Ok(())
}

/// Returns the other members that a data directory knows of, and tells `links` their addresses.
fn other_members(
    disk: &dyn Disk,
    links: &PeerLinks,
    membership: &Membership,
    data_dir: &Path,
) -> Vec<NotedPeer> {
    let topology_dir = replica_dir(data_dir, SetId::TOPOLOGY);
    // The start of the topology reports an unreadable list.
    drop(exclusion::load(disk, &topology_dir, links));
    let mut skipped = links.excluded_nodes();
    skipped.insert(membership.node);
    let mut others = noted_peers::load(disk, &topology_dir, &membership.formation);
    others.retain(|peer| !skipped.contains(&peer.node) && !peer.address.is_empty());
    others
        .iter()
        .for_each(|peer| links.set_address(peer.node, &peer.address));
    others
}

/// Returns the address of a running member that has an earlier release. This changes nothing.
pub async fn find_older_member(
    disk: &dyn Disk,
    links: &PeerLinks,
    membership: &Membership,
    data_dir: &Path,
) -> Option<String> {
    let requests = other_members(disk, links, membership, data_dir)
        .into_iter()
        .map(|peer| async move {
            (links.level_at(peer.node).await? < ClusterLevel::NEWEST).then_some(peer.address)
        });
    join_all(requests).await.into_iter().flatten().next()
}

/// Asks all other members for their knowledge of this node.
pub async fn known_to_peers(
    disk: &dyn Disk,
    links: &PeerLinks,
    membership: &Membership,
    data_dir: &Path,
) -> KnownToPeers {
    let requests = other_members(disk, links, membership, data_dir)
        .into_iter()
        .map(|node| async move {
            let request = PeerRequest::LastSeen {
                node: membership.node,
            };
            match links.ask(node.node, request, RESPONSE_TIMEOUT).await {
                Ok(PeerResponse::LastSeen { incarnation, held }) => Some((incarnation, held)),
                _ => None,
            }
        });
    let mut known_to_peers = KnownToPeers::default();
    let responses = join_all(requests).await;
    for (incarnation, held) in responses.into_iter().flatten() {
        known_to_peers.incarnation = known_to_peers.incarnation.max(incarnation);
        for (set, index) in held {
            let last = known_to_peers.held.entry(set).or_default();
            *last = index.max(*last);
        }
    }
    known_to_peers
}

/// Completes when the calls of its peers show that a node must not continue its start.
pub(crate) async fn await_refusal(links: &PeerLinks) -> StartError {
    loop {
        if let Err(error) = StartFacts::of(links, true).check() {
            return error;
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

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn every_combination_of_facts_has_the_decision_of_its_first_row() {
        for bits in 0..16 {
            let [is_removed, has_missed_start, has_peers, is_reached] =
                [1, 2, 4, 8].map(|bit| bits & bit != 0);
            let (announced, recorded) = (4, if has_missed_start { 5 } else { 4 });
            let rows = [
                (is_removed, StartDecision::Refuse),
                (has_missed_start, StartDecision::Rebuild(5)),
                (has_peers && !is_reached, StartDecision::Wait),
            ];
            let expected = rows
                .into_iter()
                .find_map(|(applies, decision)| applies.then_some(decision));
            let facts = StartFacts {
                is_removed,
                recorded,
                announced,
                has_peers,
                is_reached,
            };
            assert_eq!(
                facts.decide(),
                expected.unwrap_or(StartDecision::Serve),
                "{facts:?}"
            );
        }
    }
}
