//! Reports on the state of this node's replicas.
//!
//! The command line, the doctor, the metrics and the management API all use [`ReplicaReport`], so that they agree. A caller that needs all
//! replicas of a broker set requests each node's report. Only the leader knows each member's replication lag, which it counts in entries
//! not yet known to be on that member's disk. Local sets have no replicas and no report.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::planner::GroupStatus;
use crate::sets::services::ClusterReports;
use leveret_api_types::status::{ClusterStatus, ReplicaStatus, SnapshotStatus};
use leveret_base::{NodeId, SetId};
use leveret_raft::{Group, TransferProgress};
use leveret_replication::peer::control::PeerRequest;

use crate::sets::Cluster;

/// A node that does not send its report within this time is left out.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

/// The state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaReport {
    /// The replica's broker set, or [`SetId::TOPOLOGY`].
    pub set: SetId,
    /// Whether it is the leader.
    pub leading: bool,
    /// The leader, if it knows one.
    pub leader: Option<NodeId>,
    /// Its term.
    pub term: u64,
    /// The index of the last entry in its log, or 0 if the log is empty.
    pub last: u64,
    /// The last index that it knows to be committed.
    pub committed: u64,
    /// The last index that it has applied.
    pub applied: u64,
    /// The disk space used by the records in its log.
    pub log_bytes: u64,
    /// The voting members.
    pub voters: Vec<NodeId>,
    /// The members that receive entries but do not vote.
    pub learners: Vec<NodeId>,
    /// True if no membership change is under way.
    pub members_settled: bool,
    /// The replication progress of each member, including this one. Empty unless this replica is the leader.
    pub progress: Vec<MemberProgress>,
    /// The time since it was last up to date.
    pub lag: Duration,
    /// The committed entries that it has still to apply.
    pub entries_left: u64,
    /// Whether it has applied what was committed when it first heard from a leader.
    pub has_caught_up_once: bool,
    /// The time for which its present write has been waiting for the disk.
    pub write_pending_for: Duration,
    /// Whether it is receiving a snapshot.
    pub is_receiving: bool,
    /// The members to which it is sending a snapshot.
    pub transfers: BTreeMap<NodeId, TransferProgress>,
}

/// A member's replication progress, as its leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberProgress {
    /// The member.
    pub node: NodeId,
    /// The number of entries that it lacks.
    pub behind: u64,
    /// The time since its last response. `None` before its first response, and for the leader itself.
    pub silent: Option<Duration>,
}

impl ReplicaReport {
    /// Reads the current state of a replica.
    #[must_use]
    pub fn from_group(set: SetId, group: &Group) -> Self {
        let metrics = group.metrics();
        let members = group.members();
        let heard = group.last_contact().members;
        let last = metrics.last_log.unwrap_or(0);
        let matched = group.replication().into_iter();
        Self {
            set,
            leading: group.is_leader(),
            leader: metrics.leader,
            term: metrics.term,
            last,
            committed: metrics.committed.unwrap_or(0),
            applied: metrics.applied.unwrap_or(0),
            log_bytes: group.log().stored_bytes(),
            voters: members.voters.into_keys().collect(),
            learners: members.learners.into_keys().collect(),
            members_settled: group.members_settled(),
            lag: group.lag(),
            entries_left: group.entries_left(),
            has_caught_up_once: group.has_caught_up_once(),
            write_pending_for: group.log().busy_for().unwrap_or_default(),
            is_receiving: group.log().staged_from().is_some(),
            transfers: group.snapshot_transfers(),
            progress: matched
                .map(|(node, matched)| MemberProgress {
                    node,
                    behind: last.saturating_sub(matched.unwrap_or(0)),
                    silent: heard.get(&node).copied().flatten(),
                })
                .collect(),
        }
    }
}

/// Returns the report that a node sends about these replicas.
fn report_of_replicas(
    node: NodeId,
    replicas: impl IntoIterator<Item = ReplicaReport>,
) -> ClusterStatus {
    let mut report = ClusterStatus::default();
    for one in replicas {
        let role = match (one.leading, one.leader) {
            (true, _) => "leader",
            (false, Some(_)) => "follower",
            (false, None) => "no leader",
        };
        report.replicas.push(ReplicaStatus {
            set: one.set.0,
            node: node.0,
            role: role.into(),
            term: one.term,
            last_entry: one.last,
            committed: one.committed,
            applied: one.applied,
            group: one
                .voters
                .iter()
                .chain(&one.learners)
                .map(|id| id.0)
                .collect(),
            voters: one.voters.iter().map(|id| id.0).collect(),
            settled: one.members_settled,
        });
        report
            .snapshots
            .extend(one.transfers.iter().map(|(to, sent)| SnapshotStatus {
                set: one.set.0,
                leader: node.0,
                node: to.0,
                percent: sent.percent,
                sent_bytes: sent.sent_bytes,
                remaining_seconds: sent.remaining.map(|remaining| remaining.as_secs()),
            }));
    }
    report
}

/// Returns the topology's replica in a node's report.
pub(crate) fn topology_replica(report: ClusterStatus) -> Option<ReplicaStatus> {
    let mut replicas = report.replicas.into_iter();
    replicas.find(|replica| SetId(replica.set) == SetId::TOPOLOGY)
}

/// Combines the reports of several nodes into one status for each group.
fn combine(reports: &[ClusterStatus]) -> BTreeMap<SetId, GroupStatus> {
    let mut groups: BTreeMap<SetId, (u64, GroupStatus)> = BTreeMap::new();
    for replica in reports.iter().flat_map(|report| &report.replicas) {
        let (term, known) = groups.entry(SetId(replica.set)).or_default();
        let voters = replica.voters.iter().copied().map(NodeId);
        if replica.role == "leader" && replica.term >= *term {
            let learners = replica
                .group
                .iter()
                .filter(|id| !replica.voters.contains(id));
            *term = replica.term;
            *known = GroupStatus {
                has_leader: true,
                committed: replica.settled,
                learners: learners.copied().map(NodeId).collect(),
                voters: voters.collect(),
            };
        } else if !known.has_leader {
            known.voters.extend(voters);
        }
    }
    let groups = groups.into_iter();
    groups.map(|(set, (_, status))| (set, status)).collect()
}

impl<'a> ClusterReports<'a> {
    /// Returns a report for each replica that runs here, starting with the topology's.
    pub fn replicas(self) -> impl Iterator<Item = ReplicaReport> {
        self.cluster
            .all_groups()
            .map(|(set, group)| ReplicaReport::from_group(set, &group))
    }

    /// Returns a node's report, or `None` if the node does not send it in time.
    pub(crate) async fn report_of(self, node: NodeId) -> Option<ClusterStatus> {
        if node == self.cluster.pipe.node {
            return Some(self.report());
        }
        let links = &self.cluster.options.links;

        let response = links.ask(node, PeerRequest::Report, REPORT_TIMEOUT).await;
        response.ok()?.into_status()
    }

    /// Requests the status of their groups from all nodes that are not known to be unreachable.
    pub(crate) async fn group_statuses(self) -> BTreeMap<SetId, GroupStatus> {
        let (nodes, unreachable) = (
            self.cluster.records().0,
            self.cluster.monitor().health().unreachable(),
        );
        let reachable = nodes.iter().filter(|node| !unreachable.contains(&node.id));
        let reports = futures_util::future::join_all(reachable.map(|node| self.report_of(node.id)));
        let reports: Vec<_> = reports.await.into_iter().flatten().collect();
        combine(&reports)
    }

    /// Returns a node's name for a message, or its id if it has no name.
    #[must_use]
    pub fn name_of(self, node: NodeId) -> String {
        let name = self
            .cluster
            .topology
            .read(|topology| topology.members().name_of(node));
        name.unwrap_or_else(|| match self.cluster.options().links.address(node) {
            Some(address) if !self.cluster.lifecycle().is_serving() => {
                format!("node {node} at {address}")
            }
            _ => format!("node {node}"),
        })
    }

    /// Returns the names of nodes as a list for a message.
    pub(crate) fn names_of(self, nodes: impl IntoIterator<Item = &'a NodeId>) -> String {
        let names: Vec<String> = nodes.into_iter().map(|node| self.name_of(*node)).collect();
        names.join(", ")
    }

    /// Describes this node's replicas.
    pub(crate) fn report(self) -> ClusterStatus {
        report_of_replicas(self.cluster.pipe.node, self.replicas())
    }
}

impl Cluster {
    /// Returns the members that the topology has assigned to a broker set.
    pub(crate) fn members_of(&self, set: SetId) -> Vec<NodeId> {
        self.topology()
            .read(|topology| Some(topology.members().set(set)?.members.clone()))
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_topology::SetRecord;

    fn record() -> SetRecord {
        SetRecord {
            id: SetId(1),
            members: [1, 2, 4].map(NodeId).into(),
            leader: NodeId(1),
            generation: 1,
            ..SetRecord::default()
        }
    }

    fn report(leading: bool, term: u64, voters: [u64; 3], learner: u64) -> ClusterStatus {
        let replica = ReplicaReport {
            set: SetId(1),
            leading,
            leader: None,
            term,
            last: 9,
            committed: 9,
            applied: 9,
            log_bytes: 0,
            voters: voters.map(NodeId).into(),
            learners: vec![NodeId(learner)],
            members_settled: true,
            progress: Vec::new(),
            lag: Duration::ZERO,
            entries_left: 0,
            has_caught_up_once: true,
            write_pending_for: Duration::ZERO,
            is_receiving: false,
            transfers: BTreeMap::new(),
        };
        report_of_replicas(NodeId(1), [replica])
    }

    fn status(reports: &[ClusterStatus]) -> GroupStatus {
        combine(reports).remove(&SetId(1)).unwrap()
    }

    #[test]
    fn the_leader_of_the_latest_term_decides_a_groups_status() {
        let mut reports = [
            report(true, 3, [1, 2, 3], 4),
            report(true, 4, [1, 2, 4], 3),
            report(false, 4, [1, 2, 3], 4),
        ];
        for _ in 0..3 {
            let status = status(&reports);
            assert!(status.has_leader && status.matches(&record()), "{status:?}");
            assert_eq!(status.learners, [NodeId(3)].into());
            reports.rotate_left(1);
        }
    }

    #[test]
    fn without_a_leader_every_reported_voter_counts() {
        let status = status(&[
            report(false, 3, [1, 2, 3], 4),
            report(false, 3, [1, 2, 4], 3),
        ]);
        assert!(!status.has_leader && !status.matches(&record()));
        assert_eq!(status.voters, [1, 2, 3, 4].map(NodeId).into());
    }
}
