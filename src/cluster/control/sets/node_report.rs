//! The report that a node sends about its replicas. Its encoding is the text that `leveret cluster status` reads.

use super::report::ReplicaReport;
use leveret_base::{NodeId, SetId};

/// A node's report, as it is sent.
#[derive(Clone, Debug)]
pub(crate) struct NodeReport(pub String);

/// The state of one replica in a [`NodeReport`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReportedReplica {
    pub set: SetId,
    pub node: NodeId,
    pub is_leader: bool,
    pub term: u64,
    pub applied: u64,
    /// The voters, followed by the learners.
    pub members: Vec<NodeId>,
    /// The voters, and whether no membership change is under way. Releases up to 0.2.0 do not report this.
    pub voters: Option<(Vec<NodeId>, bool)>,
}

impl NodeReport {
    pub fn new(node: NodeId, replicas: impl IntoIterator<Item = ReplicaReport>) -> Self {
        Self(replicas.into_iter().map(|one| one.lines(node)).collect())
    }

    /// Returns the replicas. It skips the lines that it cannot read.
    pub fn replicas(&self) -> Vec<ReportedReplica> {
        let rows: Vec<Vec<&str>> = self
            .0
            .lines()
            .map(|line| line.split('\t').collect())
            .collect();
        let replica = |(at, row): (usize, &Vec<&str>)| {
            let ["replica", set, node, role, term, _, _, applied, members] = row[..] else {
                return None;
            };
            let voters = match rows.get(at + 1).map(Vec::as_slice) {
                Some(["voters", _, voters, settled]) => {
                    Some((node_ids(voters), *settled == "true"))
                }
                _ => None,
            };
            Some(ReportedReplica {
                set: SetId(set.parse().ok()?),
                node: NodeId(node.parse().ok()?),
                is_leader: role == "leader",
                term: term.parse().ok()?,
                applied: applied.parse().ok()?,
                members: node_ids(members),
                voters,
            })
        };
        rows.iter().enumerate().filter_map(replica).collect()
    }

    /// Returns the index that the node's replica of a set has applied.
    pub fn applied_index(&self, set: SetId) -> Option<u64> {
        self.replicas()
            .iter()
            .find(|one| one.set == set)
            .map(|one| one.applied)
    }
}

impl ReplicaReport {
    /// Returns the replica's line of `leveret cluster status`, a line with its voters, and one for each snapshot that it is sending.
    fn lines(&self, node: NodeId) -> String {
        let role = match (self.leading, self.leader) {
            (true, _) => "leader",
            (false, Some(_)) => "follower",
            (false, None) => "no leader",
        };
        let (set, term, settled) = (self.set, self.term, self.members_settled);
        let (last, committed, applied) = (self.last, self.committed, self.applied);
        let all = joined(self.voters.iter().chain(&self.learners));
        let voters = joined(self.voters.iter());
        let transfers = self.transfers.iter().map(|(to, sent)| {
            let remaining = sent
                .remaining
                .map(|remaining| remaining.as_secs().to_string());
            format!(
                "snapshot\t{set}\t{node}\t{to}\t{}\t{}\t{}\n",
                sent.percent,
                sent.sent_bytes,
                remaining.unwrap_or_default()
            )
        });
        format!(
            "replica\t{set}\t{node}\t{role}\t{term}\t{last}\t{committed}\t{applied}\t{all}\n\
             voters\t{set}\t{voters}\t{settled}\n"
        ) + &transfers.collect::<String>()
    }
}

fn joined<'a>(nodes: impl Iterator<Item = &'a NodeId>) -> String {
    nodes.map(NodeId::to_string).collect::<Vec<_>>().join(",")
}

fn node_ids(list: &str) -> Vec<NodeId> {
    list.split(',')
        .filter_map(|id| id.parse().ok())
        .map(NodeId)
        .collect()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_report_gives_the_applied_index_of_the_topology() {
        let applied = |text: &str| NodeReport(text.to_owned()).applied_index(SetId::TOPOLOGY);
        let of_set = "replica\t1\t2\tfollower\t3\t10\t10\t9\t1,2,3\n";
        assert_eq!(
            applied(&format!(
                "{of_set}replica\t0\t2\tleader\t3\t12\t11\t8\t2,4\n"
            )),
            Some(8)
        );
        assert_eq!(applied(of_set), None);
    }
}
