//! Gathers the facts about placement that need a memory: how long a zone has been crowded, and which queues were already logged.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::FINDINGS_PER_KIND_MAX;
use super::findings::{self, Finding, LayoutFacts, SetFacts, UnmetRequest};
use leveret_base::{QueueId, SetId};
use leveret_cluster::Cluster;
use leveret_topology::{Layout, NodeRecord};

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
    /// The time since which each group has had too many voters in one zone.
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
            if let Some(finding) = findings::crowded_zone(&facts, set, now - since) {
                crowded_since.insert(set.id, since);
                lasting.extend((now - since >= threshold.min(REPAIR_TIME)).then_some(finding));
            }
        }
        lasting.truncate(FINDINGS_PER_KIND_MAX);
        lasting.extend(findings::layout_findings(&facts));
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
