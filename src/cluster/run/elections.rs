//! Who leads which set, told when it changes; and sets that nobody leads.
//!
//! Need: when a node is lost, an operator sees where its work went, and which queues stand still. Shape: each node looks at the
//! replicas it holds. What changes within [`GATHER`] is one line, however many sets there are: a node that goes takes hundreds of
//! leaderships with it.
//! Not here: who should lead ([`super::controller`]), who is there ([`super::neighbours`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::start::Cluster;
use leveret_base::{NodeId, SetId};
use leveret_raft::Group;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Longest time that changes are gathered while more of them come.
const GATHER: Duration = Duration::from_secs(3);
/// An election takes less.
const HEADLESS: Duration = Duration::from_secs(5);
/// Sets that one line names.
const NAMED_MAX: usize = 20;

/// What a node has seen of the sets it holds.
#[derive(Default)]
struct Watch {
    /// Who led each when it was last told.
    told: BTreeMap<SetId, NodeId>,
    /// Who leads each now, or did last.
    last: BTreeMap<SetId, NodeId>,
    /// Since when `last` differs from `told`.
    changed: Option<Instant>,
    /// Since when nobody leads a set, and whether that was told.
    headless: BTreeMap<SetId, (Instant, bool)>,
}

/// What is worth a line.
#[derive(Debug, Default, PartialEq, Eq)]
struct News {
    /// New leaders, and of what.
    led: BTreeMap<NodeId, Vec<SetId>>,
    headless: Vec<SetId>,
}

impl Watch {
    fn look(&mut self, now: Instant, sets: &BTreeMap<SetId, Option<NodeId>>) -> News {
        let mut news = News::default();
        self.told.retain(|set, _| sets.contains_key(set));
        self.last.retain(|set, _| sets.contains_key(set));
        self.headless.retain(|set, _| sets.get(set) == Some(&None));
        let mut moves = false;
        for (set, leader) in sets {
            let Some(leader) = *leader else {
                let (since, told) = self.headless.entry(*set).or_insert((now, false));
                if !*told && now - *since >= HEADLESS {
                    *told = true;
                    news.headless.push(*set);
                    // Whoever leads it next is news, even the same.
                    self.told.remove(set);
                }
                continue;
            };
            moves |= self.last.insert(*set, leader) != Some(leader);
        }
        let unknown = |(set, _): &(&SetId, &NodeId)| !self.headless.contains_key(*set);
        let differs = |(set, leader): &(&SetId, &NodeId)| self.told.get(*set) != Some(*leader);
        let changes: Vec<(SetId, NodeId)> = self
            .last
            .iter()
            .filter(unknown)
            .filter(differs)
            .map(|(set, leader)| (*set, *leader))
            .collect();
        if changes.is_empty() {
            self.changed = None;
            return news;
        }
        let since = *self.changed.get_or_insert(now);
        if !moves || now - since >= GATHER {
            self.changed = None;
            for (set, leader) in changes {
                self.told.insert(set, leader);
                news.led.entry(leader).or_default().push(set);
            }
        }
        news
    }
}

/// Set numbers for people.
pub(super) fn shown(sets: &[SetId]) -> String {
    let names = sets
        .iter()
        .take(NAMED_MAX)
        .map(|set| match *set == SetId::TOPOLOGY {
            true => format!("{set} (the topology)"),
            false => set.to_string(),
        });
    let names = names.collect::<Vec<_>>().join(", ");
    match sets.len().checked_sub(NAMED_MAX) {
        Some(more @ 1..) => format!("{names} and {more} more"),
        _ => names,
    }
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let mut watch = Watch::default();
    loop {
        let news = watch.look(Instant::now(), &cluster.leaders());
        cluster.tell_elections(&news);
        tokio::time::sleep(LOOK_EVERY).await;
    }
}

impl Cluster {
    /// Who leads each set of which a replica is here; nobody, if that is this node and it is not heard.
    pub(super) fn leaders(&self) -> BTreeMap<SetId, Option<NodeId>> {
        let leader = |group: &Group| {
            let leader = group.leader();
            leader.filter(|leader| *leader != self.pipe.node || group.is_leader())
        };
        let sets = self
            .broker_groups()
            .map(|(set, group)| (set, leader(group)));
        sets.chain([(SetId::TOPOLOGY, leader(self.topology_group()))])
            .collect()
    }

    fn tell_elections(&self, news: &News) {
        if !news.led.is_empty() {
            let led = news.led.iter();
            let led: Vec<String> = led
                .map(|(node, sets)| format!("{} leads sets {}", self.name_of(*node), shown(sets)))
                .collect();
            tracing::info!("new leaders: {}", led.join("; "));
        }
        if !news.headless.is_empty() {
            let members: BTreeSet<NodeId> = self.topology.read(|topology| {
                let sets = news.headless.iter().filter_map(|set| topology.set(*set));
                sets.flat_map(|set| set.members.clone()).collect()
            });
            tracing::warn!(
                "sets {} have no leader and are unavailable until a majority of their members can reach each other ({}){}",
                shown(&news.headless),
                self.names_of(&members),
                self.neighbours.silent_shown()
            );
        }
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

    /// New leaders as node and sets; sets without one as node 0.
    fn told(news: News) -> Vec<(u64, Vec<u32>)> {
        let ids = |sets: Vec<SetId>| sets.into_iter().map(|set| set.0).collect::<Vec<_>>();
        let led = news.led.into_iter().map(|(node, sets)| (node.0, ids(sets)));
        let headless = Some((0, ids(news.headless))).filter(|(_, sets)| !sets.is_empty());
        led.chain(headless).collect()
    }

    #[test]
    fn elections_that_follow_each_other_are_one_line_and_short_ones_without_change_are_none() {
        let (mut watch, begin) = (Watch::default(), Instant::now());
        let looks: [(u64, &[u64], &[(u64, &[u32])]); 9] = [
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
        for (at, leaders, want) in looks {
            let news = watch.look(begin + Duration::from_millis(at), &sets(leaders));
            let want: Vec<_> = want
                .iter()
                .map(|(node, sets)| (*node, sets.to_vec()))
                .collect();
            assert_eq!(told(news), want, "at {at}");
        }
    }

    #[test]
    fn a_set_that_nobody_leads_for_long_is_told_once_and_so_is_its_next_leader() {
        let (mut watch, begin) = (Watch::default(), Instant::now());
        let mut look =
            |at, leaders: &[u64]| told(watch.look(begin + Duration::from_secs(at), &sets(leaders)));
        assert_eq!(look(0, &[1]), []);
        assert_eq!(look(1, &[1]), [(1, vec![0])]);
        assert_eq!(look(2, &[0]), []);
        assert_eq!(look(6, &[0]), []);
        assert_eq!(look(7, &[0]), [(0, vec![0])]);
        assert_eq!(look(20, &[0]), []);
        assert_eq!(look(21, &[1]), [(1, vec![0])]);
    }

    #[test]
    fn changes_that_never_end_are_told_in_between_and_a_line_names_so_many_sets() {
        let (mut watch, begin) = (Watch::default(), Instant::now());
        let lines = (0..14).filter(|at| {
            let news = watch.look(begin + LOOK_EVERY * *at, &sets(&[u64::from(*at) + 1]));
            !news.led.is_empty()
        });
        assert_eq!(lines.count(), 2);
        let all: Vec<SetId> = (1..=22).map(SetId).collect();
        assert!(shown(&all).ends_with("19, 20 and 2 more"));
    }
}
