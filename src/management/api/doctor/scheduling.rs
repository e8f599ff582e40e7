//! Gathers the facts about failover, disk routing and the queues' scheduling options.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;

use super::MemberReport;
use super::findings::{self, Finding, FullDisk, QueueList, UnavailableSet, UnusedOption};
use crate::api::node::balance::failover_name;
use crate::api::queue::queue_stats::is_held;
use leveret_base::limits::PARTS_MAX;
use leveret_base::{NodeId, QueueId, SetId};
use leveret_control::{Cluster, ClusterReports, SetState};
use leveret_topology::{FailoverMode, QueueRecord, Topology};

/// The number of queues examined under one hold of the topology's lock.
const CHUNK_SIZE: usize = 1_024;
/// A full disk is reported only if some broker set is emptier by this many points. Nodes that share a disk differ by less.
const DISK_MARGIN: u8 = 5;

/// The result of examining all queues. It changes only with the topology.
#[derive(Clone, Debug, Default)]
struct QueueScan {
    version: Option<u64>,
    unavailable: BTreeMap<SetId, UnavailableSet>,
    unused: BTreeMap<UnusedOption, QueueList>,
}

/// The last examination of all queues.
#[derive(Debug, Default)]
pub(super) struct SchedulingWatch(Mutex<QueueScan>);

impl SchedulingWatch {
    /// Returns the findings about scheduling. Each node's report has the result of [`held_queues`] under `held`.
    pub fn findings(
        &self,
        cluster: &Cluster,
        reports: &BTreeMap<NodeId, MemberReport>,
    ) -> Vec<Finding> {
        let mut scan = self.scan(cluster);
        let held = reports.values().flat_map(|report| &report.held);
        let held: BTreeSet<u64> = held.copied().collect();
        for queue in held {
            cluster.topology().read(|topology| {
                let Some(record) = topology.queue_by_id(QueueId(queue)) else {
                    return;
                };
                for (_, set) in scan
                    .unavailable
                    .iter_mut()
                    .filter(|(id, _)| record.has_part_in(**id))
                {
                    set.held.add(|| record.title());
                }
            });
        }
        let sets = scan.unavailable.iter();
        let unused = scan.unused.iter();
        sets.filter_map(|(id, set)| findings::unavailable_set(*id, set))
            .chain(full_disks(cluster).iter().map(findings::full_disk))
            .chain(unused.map(|(option, queues)| findings::unused_option(option, queues)))
            .collect()
    }

    fn scan(&self, cluster: &Cluster) -> QueueScan {
        let mut last = self.0.lock();
        let (version, unavailable) = cluster.topology().read(|topology| {
            (
                Some(topology.version()),
                topology.scheduling().unavailable_sets().clone(),
            )
        });
        if last.version != version {
            *last = QueueScan {
                version,
                unavailable: unavailable
                    .into_iter()
                    .map(|set| (set, UnavailableSet::default()))
                    .collect(),
                unused: BTreeMap::new(),
            };
            let mut next = Some(QueueId(0));
            while let Some(first) = next {
                next = cluster.topology().read(|topology| {
                    let mut queues = topology.queue_table().starting_at(first);
                    for record in queues.by_ref().take(CHUNK_SIZE) {
                        last.add(cluster, topology, record);
                    }
                    queues.next().map(|queue| queue.id)
                });
            }
        }
        last.clone()
    }
}

impl QueueScan {
    fn add(&mut self, cluster: &Cluster, topology: &Topology, record: &QueueRecord) {
        for (id, set) in self
            .unavailable
            .iter_mut()
            .filter(|(id, _)| record.has_part_in(**id))
        {
            match record.is_active_in(*id) {
                true => set.waiting.add(|| record.title()),
                false => set.failed_over += 1,
            }
        }
        let in_policy = |key: &str| {
            let effective = record.effective.as_ref();
            effective.is_some_and(|effective| effective.definition.contains_key(key))
        };
        // SQS gives every standard queue the highest value, without being asked to.
        let asks_for_parts = record.max_parts() > QueueRecord::requested_parts(&record.arguments)
            && ((record.max_parts() as u64) < PARTS_MAX || in_policy("max-parts"));
        let asks_for_failover =
            in_policy("failover") && record.failover_mode() != FailoverMode::Wait;
        // A policy for all queues cannot help matching the exclusive ones.
        if record.is_local() || !(asks_for_parts || asks_for_failover) {
            return;
        }
        let scheduling = cluster.reports().queue_scheduling(topology, record);
        let parts = scheduling.spread_limit.filter(|_| asks_for_parts);
        let parts = parts.map(|reason| UnusedOption::MaxParts { reason });
        let failover = scheduling.failover_limit.filter(|_| asks_for_failover);
        let failover = failover.map(|reason| UnusedOption::Failover {
            actual: failover_name(scheduling.failover),
            reason,
        });
        for option in parts.into_iter().chain(failover) {
            self.unused
                .entry(option)
                .or_default()
                .add(|| record.title());
        }
    }
}

/// Returns the IDs of the queues that have a partition in an unavailable set, and a held partition with a replica on this node.
pub(super) fn held_queues(cluster: &Cluster) -> Vec<u64> {
    let parts: Vec<(QueueId, SetId)> = cluster.topology().read(|topology| {
        if topology.scheduling().unavailable_sets().is_empty() {
            return Vec::new();
        }
        let affected = topology.queue_table().partitioned();
        let affected = affected.filter(|record| {
            record
                .sets()
                .any(|set| topology.scheduling().is_unavailable(set))
        });
        let parts = affected.flat_map(|record| record.active_sets().map(|set| (record.id, set)));
        parts.collect()
    });
    let held = parts
        .into_iter()
        .filter(|(queue, set)| is_held(cluster, *set, *queue));
    held.map(|(queue, _)| queue.0).collect()
}

/// Returns the disks that put their node's broker sets at a disadvantage. If all sets are alike, the nodes' own findings say enough.
fn full_disks(cluster: &Cluster) -> Vec<FullDisk> {
    let (load, sets) = (
        cluster.load().summary().unwrap_or_default(),
        cluster.reports().set_conditions(),
    );
    let normal = sets.iter().filter(|set| set.state == SetState::Normal);
    let emptiest = normal.filter_map(|set| set.disk_used).min();
    let has_room_for = |used: u8| emptiest.is_some_and(|other| other + DISK_MARGIN <= used);
    let has_writable = emptiest.is_some() || sets.iter().any(|set| set.state == SetState::DiskFull);
    let full = load.nodes.iter().filter(|(_, node)| match node.disk_alarm {
        true => has_writable,
        false => node.disk_used > ClusterReports::DISK_FULL && has_room_for(node.disk_used),
    });
    cluster.topology().read(|topology| {
        let disks = full.filter_map(|(id, node)| {
            let sets = topology
                .members()
                .sets()
                .filter(|set| set.members.contains(id));
            Some(FullDisk {
                node: topology.members().node(*id)?.name.clone(),
                used: node.disk_used,
                has_alarm: node.disk_alarm,
                sets: sets.map(|set| set.id).collect(),
                moves_queues: load.mode == "on",
            })
        });
        disks.filter(|disk| !disk.sets.is_empty()).collect()
    })
}
