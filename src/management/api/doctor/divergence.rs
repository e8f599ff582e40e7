//! Compares the checksums that the replicas of each set have taken of their state.

use std::collections::BTreeMap;

use super::findings::{Finding, FindingKind, Severity};
use leveret_base::SetId;
use leveret_control::Cluster;

/// One node's checksums: the set, the index and the value of each.
pub type NodeChecksums = Vec<(u32, u64, u64)>;

/// Returns this node's checksums for its report.
pub fn local_checksums(cluster: &Cluster) -> NodeChecksums {
    let checksums = cluster.reports().state_checksums();
    let checksums = checksums.map(|(set, checksum)| (set.0, checksum.index, checksum.value));
    checksums.collect()
}

/// Returns a finding for each set whose replicas differ. Takes the name and the reported checksums of each node.
pub fn findings<'a>(reports: impl Iterator<Item = (String, &'a NodeChecksums)>) -> Vec<Finding> {
    let mut nodes_by_value: BTreeMap<(u32, u64), BTreeMap<u64, Vec<String>>> = BTreeMap::new();
    for (node, checksums) in reports {
        for &(set, index, value) in checksums {
            let at_index = nodes_by_value.entry((set, index)).or_default();
            at_index.entry(value).or_default().push(node.clone());
        }
    }
    // A set's later entry replaces its earlier one.
    let mut by_set = BTreeMap::new();
    for ((set, index), at_index) in nodes_by_value {
        if at_index.len() > 1 {
            by_set.insert(set, finding(SetId(set), index, at_index.into_values()));
        }
    }
    by_set.into_values().collect()
}

/// `groups` are the nodes that agree with each other.
fn finding(set: SetId, index: u64, groups: impl Iterator<Item = Vec<String>>) -> Finding {
    let mut groups: Vec<Vec<String>> = groups.collect();
    groups.sort_by_key(|nodes| (std::cmp::Reverse(nodes.len()), nodes.clone()));
    let others = groups[1..].concat();
    let problem = format!(
        "its replicas have diverged: after entry {index}, the state on {} differed from that on {}",
        others.join(", "),
        groups[0].join(", ")
    );
    let action = if groups[0].len() > others.len() {
        format!(
            "Stop {}, and keep its data directory for a bug report. Then start that node with an empty data directory",
            others[0]
        )
    } else {
        "No majority of the replicas agrees so far. Take a backup, and start any member of the set that is unreachable".to_owned()
    };
    Finding::new(
        Severity::Critical,
        FindingKind::Divergence,
        set.title(),
        problem,
    )
    .with_action(action)
}

#[cfg(test)]
mod test {
    use super::*;

    fn compare(reports: &[(&str, NodeChecksums)]) -> Vec<Finding> {
        findings(reports.iter().map(|(node, all)| (node.to_string(), all)))
    }

    #[test]
    fn checksums_of_other_sets_and_entries_are_not_compared() {
        let reports = [
            ("a", vec![(1, 5, u64::MAX), (1, 9, 2), (2, 5, 3)]),
            ("b", vec![(1, 5, u64::MAX), (1, 8, 4)]),
            ("older", Vec::new()),
        ];
        assert_eq!(compare(&reports), []);
    }

    #[test]
    fn node_is_blamed_only_if_most_replicas_agree() {
        let reports = [
            ("a", vec![(0, 5, 7), (0, 9, 7), (4, 3, 1)]),
            ("b", vec![(0, 5, 8), (0, 9, 8), (4, 3, 2)]),
            ("c", vec![(0, 9, 8)]),
        ];
        let [topology, set] = &compare(&reports)[..] else {
            panic!("{:?}", compare(&reports))
        };
        let difference = "after entry 9, the state on a differed from that on b, c";
        assert!(topology.problem.ends_with(difference), "{topology:?}");
        assert!(topology.action.starts_with("Stop a,"), "{topology:?}");
        assert_eq!((set.severity, &*set.subject), (Severity::Critical, "set 4"));
        assert!(set.action.starts_with("No majority"), "{set:?}");
    }
}
