//! Logs leader changes and broker sets without a leader.
//!
//! When a node is lost, an operator can see which nodes took over and which queues are unavailable. Each node observes its own replicas.
//! Changes within [`COALESCE_MAX`] are combined into one line, because a node can lead hundreds of broker sets.
//!
//! [`crate::controller`] chooses the preferred leaders, and [`crate::neighbours`] logs unreachable nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::sets::Cluster;
use leveret_base::{NodeId, SetId};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time for which changes are collected while more keep coming.
const COALESCE_MAX: Duration = Duration::from_secs(3);
/// A broker set without a leader is logged after this time. A normal election is faster.
const LEADERLESS_AFTER: Duration = Duration::from_secs(5);
/// The maximum number of broker sets listed in one line.
const LISTED_MAX: usize = 20;

/// The observed and the logged leaders of the broker sets with a replica on this node.
#[derive(Default)]
struct LeaderTracker {
    /// The leader of each broker set as last logged.
    logged: BTreeMap<SetId, NodeId>,
    /// The current or most recent leader of each broker set.
    last: BTreeMap<SetId, NodeId>,
    /// The time since which `last` has differed from `logged`.
    changed_since: Option<Instant>,
    /// The time since which each broker set has had no leader, and whether that was logged.
    leaderless: BTreeMap<SetId, (Instant, bool)>,
}

/// The changes to log.
#[derive(Debug, Default, PartialEq, Eq)]
struct LeaderChanges {
    /// The new leaders, with the broker sets that each now leads.
    new_leaders: BTreeMap<NodeId, Vec<SetId>>,
    leaderless: Vec<SetId>,
}

impl LeaderTracker {
    fn observe(&mut self, now: Instant, sets: &BTreeMap<SetId, Option<NodeId>>) -> LeaderChanges {
        let mut to_log = LeaderChanges::default();
        self.logged.retain(|set, _| sets.contains_key(set));
        self.last.retain(|set, _| sets.contains_key(set));
        self.leaderless
            .retain(|set, _| sets.get(set) == Some(&None));
        let mut still_changing = false;
        for (set, leader) in sets {
            let Some(leader) = *leader else {
                let (since, logged) = self.leaderless.entry(*set).or_insert((now, false));
                if !*logged && now - *since >= LEADERLESS_AFTER {
                    *logged = true;
                    to_log.leaderless.push(*set);
                    // Log its next leader, even if that is the same node as before.
                    self.logged.remove(set);
                }
                continue;
            };
            still_changing |= self.last.insert(*set, leader) != Some(leader);
        }
        let has_leader = |(set, _): &(&SetId, &NodeId)| !self.leaderless.contains_key(*set);
        let differs = |(set, leader): &(&SetId, &NodeId)| self.logged.get(*set) != Some(*leader);
        let changes: Vec<(SetId, NodeId)> = self
            .last
            .iter()
            .filter(has_leader)
            .filter(differs)
            .map(|(set, leader)| (*set, *leader))
            .collect();
        if changes.is_empty() {
            self.changed_since = None;
            return to_log;
        }
        let since = *self.changed_since.get_or_insert(now);
        if !still_changing || now - since >= COALESCE_MAX {
            self.changed_since = None;
            for (set, leader) in changes {
                self.logged.insert(set, leader);
                to_log.new_leaders.entry(leader).or_default().push(set);
            }
        }
        to_log
    }
}

/// Formats a list of Raft groups for a log line or an event, truncated to [`LISTED_MAX`].
#[must_use]
pub fn format_sets(sets: &[SetId]) -> String {
    let names = sets.iter().take(LISTED_MAX).map(|set| set.title());
    let names = names.collect::<Vec<_>>().join(", ");
    match sets.len().checked_sub(LISTED_MAX) {
        Some(more @ 1..) => format!("{names} and {more} more"),
        _ => names,
    }
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut tracker = LeaderTracker::default();
    loop {
        let to_log = tracker.observe(Instant::now(), &cluster.leaders());
        log_elections(&cluster, &to_log);
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn log_elections(cluster: &Cluster, to_log: &LeaderChanges) {
    if !to_log.new_leaders.is_empty() {
        let new_leaders = to_log.new_leaders.iter();
        let new_leaders: Vec<String> = new_leaders
            .map(|(node, sets)| {
                format!(
                    "{} leads {}",
                    cluster.reports().name_of(*node),
                    format_sets(sets)
                )
            })
            .collect();
        tracing::info!("new leaders: {}", new_leaders.join("; "));
    }
    if !to_log.leaderless.is_empty() {
        let members: BTreeSet<NodeId> = cluster.topology().read(|topology| {
            let sets = to_log
                .leaderless
                .iter()
                .filter_map(|set| topology.members().set(*set));
            sets.flat_map(|set| set.members.clone()).collect()
        });
        tracing::warn!(
            "these Raft groups have no leader: {}; they are unavailable until a quorum of their members can reach each other ({}){}",
            format_sets(&to_log.leaderless),
            cluster.reports().names_of(&members),
            cluster.neighbours().unreachable_suffix()
        );
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn sets(leaders: &[u64]) -> BTreeMap<SetId, Option<NodeId>> {
        let leaders = leaders
            .iter()
            .map(|id| Some(NodeId(*id)).filter(|id| id.0 > 0));
        (0..).map(SetId).zip(leaders).collect()
    }

    /// Returns (leader, sets) pairs. Sets without a leader are listed under node 0.
    fn summarize(to_log: LeaderChanges) -> Vec<(u64, Vec<u32>)> {
        let ids = |sets: Vec<SetId>| sets.into_iter().map(|set| set.0).collect::<Vec<_>>();
        let new_leaders = to_log
            .new_leaders
            .into_iter()
            .map(|(node, sets)| (node.0, ids(sets)));
        let leaderless = Some((0, ids(to_log.leaderless))).filter(|(_, sets)| !sets.is_empty());
        new_leaders.chain(leaderless).collect()
    }

    #[test]
    fn consecutive_elections_are_logged_together_and_quick_reelections_are_not_logged() {
        let (mut tracker, begin) = (LeaderTracker::default(), Instant::now());
        let cases: [(u64, &[u64], &[(u64, &[u32])]); 9] = [
            (0, &[1, 1, 2], &[]),
            (500, &[1, 1, 2], &[(1, &[0, 1]), (2, &[2])]),
            (1_000, &[0, 0, 2], &[]),
            (1_500, &[2, 0, 2], &[]),
            (2_000, &[2, 3, 2], &[]),
            (2_500, &[2, 3, 2], &[(2, &[0]), (3, &[1])]),
            (3_000, &[2, 3, 0], &[]),
            (3_500, &[2, 3, 2], &[]),
            (4_000, &[2, 3, 2], &[]),
        ];
        for (at, leaders, want) in cases {
            let to_log = tracker.observe(begin + Duration::from_millis(at), &sets(leaders));
            let want: Vec<_> = want
                .iter()
                .map(|(node, sets)| (*node, sets.to_vec()))
                .collect();
            assert_eq!(summarize(to_log), want, "at {at}");
        }
    }

    #[test]
    fn leaderless_set_and_its_next_leader_are_logged_once() {
        let (mut tracker, begin) = (LeaderTracker::default(), Instant::now());
        let mut observe = |at, leaders: &[u64]| {
            summarize(tracker.observe(begin + Duration::from_secs(at), &sets(leaders)))
        };
        assert_eq!(observe(0, &[1]), []);
        assert_eq!(observe(1, &[1]), [(1, vec![0])]);
        assert_eq!(observe(2, &[0]), []);
        assert_eq!(observe(6, &[0]), []);
        assert_eq!(observe(7, &[0]), [(0, vec![0])]);
        assert_eq!(observe(20, &[0]), []);
        assert_eq!(observe(21, &[1]), [(1, vec![0])]);
    }

    #[test]
    fn continuous_changes_are_logged_periodically_with_a_bounded_list() {
        let (mut tracker, begin) = (LeaderTracker::default(), Instant::now());
        let lines = (0..14).filter(|at| {
            let to_log =
                tracker.observe(begin + CHECK_INTERVAL * *at, &sets(&[u64::from(*at) + 1]));
            !to_log.new_leaders.is_empty()
        });
        assert_eq!(lines.count(), 2);
        let all: Vec<SetId> = (1..=22).map(SetId).collect();
        assert!(format_sets(&all).ends_with("set 19, set 20 and 2 more"));
    }
}
