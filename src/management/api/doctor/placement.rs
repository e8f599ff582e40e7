//! Gathers the facts about placement. Some need a memory: how long voters have been in the wrong zones, and which queues were logged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::FINDINGS_PER_KIND_MAX;
use super::findings::{
    self, Finding, HomeFacts, HomeObstacle, LayoutFacts, SetFacts, UnmetRequest,
};
use leveret_base::{QueueId, SetId};
use leveret_control::{BalanceMode, Cluster, SetCondition, SetState};
use leveret_topology::{Layout, NodeRecord, PolicyScope, Topology};

/// The controller normally moves a replica out of a crowded zone within this time.
const REPAIR_TIME: Duration = Duration::from_secs(120);
/// The number of queues examined under one hold of the topology's lock.
const CHUNK_SIZE: usize = 1_024;

/// The result of the last search for queues that ask for more replicas than they have.
#[derive(Debug, Default)]
struct QueueScan {
    /// The topology's version and the number of replicas at that time, and whether this node led the topology.
    version: Option<(u64, usize, bool)>,
    logged: BTreeSet<QueueId>,
    examples: Vec<UnmetRequest>,
}

/// This node's observations about placement.
#[derive(Debug, Default)]
pub(super) struct PlacementWatch {
    /// The time since which each group has had voters in the wrong zones.
    crowded_since: Mutex<BTreeMap<SetId, Instant>>,
    scan: Mutex<QueueScan>,
}

impl PlacementWatch {
    /// Returns the findings about placement. A crowded zone is reported after `threshold` or [`REPAIR_TIME`], whichever is shorter.
    pub fn findings(
        &self,
        cluster: &Cluster,
        nodes: Vec<NodeRecord>,
        layout: Layout,
        sets: &[SetFacts],
        threshold: Duration,
    ) -> Vec<Finding> {
        let mut facts = LayoutFacts {
            storage: layout.storage_nodes(&nodes),
            nodes,
            layout,
            unmet: Vec::new(),
        };
        let replicas = facts.layout.voters_wanted(SetId(1), &facts.storage);
        facts.unmet = self.unmet_requests(cluster, replicas);
        let (now, mut crowded_since) = (Instant::now(), self.crowded_since.lock());
        let (before, mut lasting) = (std::mem::take(&mut *crowded_since), Vec::new());
        for set in sets {
            let since = before.get(&set.id).copied().unwrap_or(now);
            let home_zone = match set.id {
                SetId::TOPOLOGY => facts.layout.zones.main_zone.clone(),
                id => cluster
                    .topology()
                    .read(|topology| topology.members().set(id)?.home_zone.clone()),
            };
            if let Some(finding) =
                findings::misplaced_voters(&facts, set, home_zone.as_deref(), now - since)
            {
                crowded_since.insert(set.id, since);
                lasting.extend((now - since >= threshold.min(REPAIR_TIME)).then_some(finding));
            }
        }
        lasting.truncate(FINDINGS_PER_KIND_MAX);
        lasting.extend(findings::layout_findings(&facts));
        let (conditions, (mode, _)) = (
            cluster.reports().set_conditions(),
            cluster.reports().balance_status(),
        );
        let moves_queues = mode.is_none_or(|mode| mode == BalanceMode::On.name());
        let homes = cluster
            .topology()
            .read(|topology| home_facts(topology, &facts, &conditions, moves_queues));
        lasting.extend(
            findings::home_findings(&facts, &homes)
                .into_iter()
                .take(FINDINGS_PER_KIND_MAX),
        );
        lasting
    }

    /// Returns some of the queues that ask for more than `replicas`. The topology's leader logs each such queue once.
    fn unmet_requests(&self, cluster: &Cluster, replicas: usize) -> Vec<UnmetRequest> {
        let mut last = self.scan.lock();
        let leads = cluster.topology_group().is_leader();
        let version = Some((
            cluster.topology().read(|one| one.version()),
            replicas,
            leads,
        ));
        if last.version == version {
            return last.examples.clone();
        }
        let mut scan = QueueScan {
            version,
            ..QueueScan::default()
        };
        let mut next = Some(QueueId(0));
        while let Some(first) = next {
            let mut unmet = Vec::new();
            next = cluster.topology().read(|topology| {
                let mut queues = topology.queue_table().starting_at(first);
                unmet.extend(queues.by_ref().take(CHUNK_SIZE).filter_map(|queue| {
                    let requested = queue.requested_replicas()?;
                    (requested > replicas).then(|| (queue.id, queue.title(), requested))
                }));
                queues.next().map(|queue| queue.id)
            });
            for (queue, title, requested) in unmet {
                if leads && scan.logged.insert(queue) && !last.logged.contains(&queue) {
                    tracing::warn!(
                        "{title} asks for {requested} replicas, but the cluster's broker sets have {replicas}; \
                         `leveret doctor` shows how to get more"
                    );
                }
                if scan.examples.len() < FINDINGS_PER_KIND_MAX {
                    scan.examples.push(UnmetRequest {
                        title,
                        requested,
                        replicas,
                    });
                }
            }
        }
        *last = scan;
        last.examples.clone()
    }
}

/// Returns the facts of each zone that is the home of a queue. A queue that is pinned, or will soon move home, does not count as away.
fn home_facts(
    topology: &Topology,
    facts: &LayoutFacts,
    conditions: &[SetCondition],
    moves_queues: bool,
) -> BTreeMap<String, HomeFacts> {
    let mut homes = BTreeMap::<String, HomeFacts>::new();
    for group in topology.queues_by_home_zone() {
        let home = homes.entry(group.zone.to_owned()).or_default();
        let is_unknown = facts.layout.count_in(Some(group.zone), &facts.storage) == 0;
        if group.is_at_home || (is_unknown && is_named_by_a_setting(topology, group.zone)) {
            continue;
        }
        let is_in_zone = |one: &&SetCondition| {
            topology
                .members()
                .set(one.set)
                .is_some_and(|set| set.home_zone.as_deref() == Some(group.zone))
        };
        let sets: Vec<&SetCondition> = conditions.iter().filter(is_in_zone).collect();
        let is_down =
            |one: &&SetCondition| matches!(one.state, SetState::Unavailable | SetState::NoQuorum);
        let present = conditions.iter().find(|one| one.set == group.set);
        let is_usable =
            |one: &&&SetCondition| present.is_some_and(|present| one.accepts_returns(present));
        let unpinned = group
            .queues
            .iter()
            .filter(|queue| !topology.scheduling().is_pinned(**queue));
        for record in unpinned.filter_map(|queue| topology.queue_by_id(*queue)) {
            let obstacle = match sets
                .iter()
                .filter(is_usable)
                .any(|one| !record.is_active_in(one.set))
            {
                _ if is_unknown => HomeObstacle::Unknown,
                true if moves_queues => continue,
                true => HomeObstacle::BalancingIsOff,
                false if sets.iter().all(|one| record.is_active_in(one.set)) => {
                    HomeObstacle::TooSmall
                }
                false if sets.iter().any(is_down) => HomeObstacle::Unreachable,
                false => HomeObstacle::Full,
            };
            home.away += 1;
            home.example
                .get_or_insert_with(|| (record.title(), obstacle));
        }
    }
    homes
}

/// An unknown zone in a policy or in `main_zone` has a finding of its own.
fn is_named_by_a_setting(topology: &Topology, zone: &str) -> bool {
    let mut policies = [PolicyScope::User, PolicyScope::Operator]
        .into_iter()
        .flat_map(|scope| topology.vhost_table().policies(scope));
    topology.members().layout().zones.main_zone.as_deref() == Some(zone)
        || policies.any(|policy| policy.home_zone() == Some(zone))
}
