//! Divides each node's memory budget for indexes among its sets.
//!
//! All replicas of a broker set must page alike. Its leader therefore gives it the share of the member that has the most sets.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leveret_base::{NodeId, SetId};
use leveret_queue::set::{Command, IndexBudget};

use crate::sets::Cluster;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the number of shares for each broker set, and for the local set of each of their members.
fn shares_by_set(sets: &[(SetId, &[NodeId])]) -> BTreeMap<SetId, u32> {
    let mut shares = BTreeMap::new();
    for node in sets.iter().flat_map(|(_, members)| *members) {
        *shares.entry(SetId::local(*node)).or_insert(1) += 1;
    }
    for (set, members) in sets {
        let most = members
            .iter()
            .map(|node| shares[&SetId::local(*node)])
            .max();
        shares.extend(most.map(|most| (*set, most)));
    }
    shares
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    loop {
        let wanted = cluster.topology.read(|topology| {
            shares_by_set(&Vec::from_iter(
                topology
                    .members()
                    .sets()
                    .map(|set| (set.id, &set.members[..])),
            ))
        });
        for (set, handle) in cluster.sets() {
            let shares = wanted
                .get(&set)
                .copied()
                .unwrap_or(0)
                .max(IndexBudget::SHARES_MIN);
            let must_change = handle
                .with(|replica| replica.is_leader() && replica.machine().budget_shares() != shares);
            if must_change == Some(true) {
                handle.push(&Command::ShareIndexBudget { shares });
                handle.kick();
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn set_gets_the_share_of_its_busiest_member() {
        let [a, b, c] = [1, 2, 3].map(NodeId);
        let shares = shares_by_set(&[(SetId(1), &[a, b]), (SetId(2), &[b]), (SetId(3), &[c])]);
        assert_eq!(
            [SetId(1), SetId(2), SetId(3), SetId::local(a)].map(|set| shares[&set]),
            [3, 3, 2, 2]
        );
    }
}
