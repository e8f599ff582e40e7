//! Operator actions on a cluster under load: moving queues, and adding, removing and replacing nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::{eventually, eventually_async};
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::Value;

use super::{Fault, Nemesis};
use crate::common::load::{Load, LoadPlan};

/// Replicas must be rebuilt within this time.
const REBUILD_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of confirms per queue that a new node must serve.
const MIN_CONFIRMS: usize = 20;
const REPLICAS: usize = 3;

/// The queues and nodes that operator actions apply to.
#[derive(Default)]
pub struct FaultTargets {
    /// Queue names. The first ones are the history's queues, by number.
    queues: Vec<String>,
    checked_queues: usize,
    /// The settings for new nodes.
    settings: Vec<(&'static str, String)>,
    /// Clients for a node that joins.
    new_node_clients: Option<LoadPlan>,
    /// Queues that were still moving at the last check.
    moving: BTreeSet<u16>,
    /// Node indexes by cluster node ID.
    ids: BTreeMap<u64, usize>,
}

impl FaultTargets {
    /// The first `checked_queues` of `queues` are recorded in the history.
    pub fn new(
        queues: Vec<String>,
        checked_queues: usize,
        settings: Vec<(&'static str, String)>,
        new_node_clients: LoadPlan,
    ) -> Self {
        Self {
            queues,
            checked_queues,
            settings,
            new_node_clients: Some(new_node_clients),
            moving: BTreeSet::new(),
            ids: (0..3).map(|node| (node as u64 + 1, node)).collect(),
        }
    }
}

/// The cluster status, according to `node`.
pub fn status(cluster: &TestCluster, node: usize) -> Option<Value> {
    let status = cluster
        .run_cluster_command(node, &["status", "--json"])
        .ok()?;
    serde_json::from_str(&status).ok()
}

/// The rows of one section of a status.
pub fn rows<'a>(status: &'a Value, kind: &str) -> &'a [Value] {
    status[kind].as_array().map_or(&[], Vec::as_slice)
}

/// The number of a queue's partitions; `None` while any is draining.
fn parts(status: &Value, queue: &str) -> Option<u16> {
    let row = rows(status, "queues")
        .iter()
        .find(|row| row["name"] == queue);
    let Some(row) = row else {
        return Some(1);
    };
    let parts = row["parts"].as_str()?;
    let stable = !parts.contains("draining");
    stable.then(|| u16::try_from(parts.matches("active").count()).expect("few parts"))
}

/// The node ids in one field of a row.
pub fn ids(row: &Value, field: &str) -> BTreeSet<u64> {
    let list = row[field].as_array().map_or(&[][..], Vec::as_slice);
    list.iter().filter_map(Value::as_u64).collect()
}

/// Whether every broker set has all its replicas, none of them on a removed node. Only then is it safe to lose a disk.
pub fn is_fully_replicated(status: &Value, nodes: usize) -> bool {
    let known = rows(status, "nodes").iter();
    let known: BTreeSet<u64> = known.filter_map(|row| row["id"].as_u64()).collect();
    let sets = rows(status, "sets").iter();
    let sets = sets.map(|row| (&row["id"], ids(row, "members")));
    let topology = Value::from(0);
    let mut sets = sets.chain([(&topology, known.clone())]);
    let is_complete = |(set, members): (&Value, BTreeSet<u64>)| {
        let mut replicas = rows(status, "replicas").iter();
        let leader = replicas.find(|row| row["set"] == *set && row["role"] == "leader");
        let group = leader.map(|row| ids(row, "group")).unwrap_or_default();
        members.len() >= REPLICAS && members.is_subset(&group) && group.is_subset(&known)
    };
    known.len() == nodes && sets.all(is_complete)
}

/// Waits until it is safe to lose a disk. Returns the elapsed time.
pub fn wait_fully_replicated(cluster: &TestCluster) -> Duration {
    let begin = Instant::now();
    eventually(REBUILD_TIMEOUT, || {
        let status = status(cluster, cluster.leader(0)?)?;
        is_fully_replicated(&status, cluster.len()).then_some(())
    });
    begin.elapsed()
}

/// The log lines about timeouts during a node's last shutdown.
pub fn shutdown_timeouts(cluster: &TestCluster, node: usize) -> String {
    let log = cluster.log(node);
    let end = log.rsplit("the node is asked to stop").next();
    let lines = end.unwrap_or_default().lines();
    let late = lines.filter(|line| line.contains(" in time"));
    late.map(|line| format!("\n  {node}: {line}")).collect()
}

/// Removes everything in a directory.
pub fn clear_dir(dir: &Path) {
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        let gone = match path.is_dir() {
            true => std::fs::remove_dir_all(&path),
            false => std::fs::remove_file(&path),
        };
        gone.expect("removed");
    }
}

impl Nemesis {
    /// Records in the history the moves that have finished on all nodes.
    pub fn record_finished_moves(&mut self, cluster: &TestCluster) {
        let moving = &mut self.targets.moving;
        if moving.is_empty() {
            return;
        }
        let all: Option<Vec<Value>> = (0..cluster.len())
            .map(|node| status(cluster, node))
            .collect();
        let Some(all) = all else {
            return;
        };
        moving.retain(|queue| {
            let name = &self.targets.queues[usize::from(*queue)];
            let reported = all.iter().map(|status| parts(status, name));
            let reported: BTreeSet<Option<u16>> = reported.collect();
            match (reported.len(), reported.first()) {
                (1, Some(Some(parts))) => {
                    self.history.parts(*queue, *parts);
                    false
                }
                _ => true,
            }
        });
    }

    /// Moves, spreads or merges two to six random queues. Half of the time it does not wait, so that the next fault hits during a move.
    pub(super) async fn change_placement(&mut self, fault: Fault, cluster: &TestCluster) -> String {
        let sets = cluster.broker_sets();
        let mut done = Vec::new();
        for _ in 0..self.rng.random_range(2..7) {
            let queue = self.rng.random_range(0..self.targets.queues.len());
            let node = self.rng.random_range(0..cluster.len());
            let (verb, to) = match fault {
                Fault::Move => ("move", *sets.choose(&mut self.rng).expect("a set")),
                Fault::Spread => ("spread", self.rng.random_range(2..=3)),
                _ => ("spread", 1),
            };
            if queue < self.targets.checked_queues {
                let number = u16::try_from(queue).expect("few queues");
                self.history.parts(number, 0);
                self.targets.moving.insert(number);
            }
            let name = &self.targets.queues[queue];
            let result = cluster.run_cluster_command(node, &[verb, name, &to.to_string()]);
            let refused = result
                .err()
                .map(|reason| format!(" refused: {}", reason.trim()));
            done.push(format!("{name} to {to}{}", refused.unwrap_or_default()));
        }
        if self.rng.random_bool(0.5) {
            let begin = Instant::now();
            eventually_async(REBUILD_TIMEOUT, || {
                self.record_finished_moves(cluster);
                let arrived = self.targets.moving.is_empty();
                async move { arrived.then_some(()) }
            })
            .await;
            done.push(format!("there after {} ms", begin.elapsed().as_millis()));
        }
        format!(": {}", done.join(", "))
    }

    pub(super) fn restart_all(&mut self, cluster: &mut TestCluster) -> String {
        let all: Vec<usize> = (0..cluster.len()).collect();
        self.record_begin(&all);
        let begin = Instant::now();
        for node in &all {
            cluster.terminate(*node);
        }
        for node in &all {
            cluster.wait_for_clean_exit(*node);
        }
        let stopped = begin.elapsed();
        let late = all.iter().map(|node| shutdown_timeouts(cluster, *node));
        let late: String = late.collect::<Vec<String>>().concat();
        cluster.start_all();
        self.record_end(&all);
        let (stopped, all) = (stopped.as_millis(), all.len());
        format!(", all {all} stopped after {stopped} ms{late}")
    }

    /// The index of the node with this cluster node ID.
    pub fn node_by_id(&self, id: u64) -> Option<usize> {
        self.targets.ids.get(&id).copied()
    }

    /// Updates the mapping from cluster node IDs to node indexes.
    fn refresh_node_ids(&mut self, cluster: &TestCluster) {
        let Some(status) = cluster.leader(0).and_then(|node| status(cluster, node)) else {
            return;
        };
        for row in rows(&status, "nodes") {
            let number = (0..cluster.len()).find(|node| row["name"] == cluster.name(*node));
            if let (Some(id), Some(number)) = (row["id"].as_u64(), number) {
                self.targets.ids.insert(id, number);
            }
        }
    }

    pub(super) async fn replace_disk(&mut self, cluster: &mut TestCluster, node: usize) -> String {
        // If another replica were still being rebuilt, two copies of three would be lost.
        wait_fully_replicated(cluster);
        self.record_begin(&[node]);
        cluster.kill(node);
        clear_dir(cluster.data_dir(node));
        self.sleep_random(0..2000).await;
        let begin = Instant::now();
        cluster.start_all();
        self.record_end(&[node]);
        self.refresh_node_ids(cluster);
        format!(", ready {} ms after its start", begin.elapsed().as_millis())
    }

    /// A fourth node joins and serves clients. Then all nodes restart, or one is killed, or nothing happens. Finally the new node is
    /// removed, either while it runs or after it is killed.
    pub(super) async fn join(&mut self, cluster: &mut TestCluster) -> String {
        wait_fully_replicated(cluster);
        let shape = ClusterSpec {
            settings: self.targets.settings.clone(),
            ..ClusterSpec::default()
        };
        let new_node = cluster.add_node(&shape);
        cluster.spawn(new_node);
        cluster.wait_ready(new_node);
        let plan = self
            .targets
            .new_node_clients
            .clone()
            .expect("clients for the new node");
        let mut new_node_clients = Load::start(plan, Arc::clone(&self.history));
        let served = |new_node_clients: &Load| {
            let enough = new_node_clients.min_confirms_since(0) >= MIN_CONFIRMS;
            async move { enough.then_some(()) }
        };
        eventually_async(REBUILD_TIMEOUT, || served(&new_node_clients)).await;
        let placed = wait_fully_replicated(cluster);
        self.refresh_node_ids(cluster);
        let mut description = format!(": placed on after {} ms", placed.as_millis());
        match self.rng.random_range(0..3) {
            0 => description += &self.restart_all(cluster),
            1 => {
                let node = self.rng.random_range(0..cluster.len());
                self.kill(cluster, &[node]).await;
                description += &format!(", {node} killed");
            }
            _ => {}
        }
        let name = cluster.name(new_node).to_owned();
        let lost = self.rng.random_bool(0.5);
        self.record_begin(&[new_node]);
        if lost {
            cluster.kill(new_node);
            description += ", lost";
        } else if self.rng.random_bool(0.5) {
            cluster
                .run_cluster_command(0, &["drain", &name])
                .expect("drained");
            description += ", drained";
        }
        let begin = Instant::now();
        cluster
            .run_cluster_command(0, &["forget", &name])
            .expect("forgotten");
        eventually(REBUILD_TIMEOUT, || {
            let status = status(cluster, 0)?;
            let mut nodes = rows(&status, "nodes").iter();
            nodes.all(|row| row["name"] != *name).then_some(())
        });
        description += &format!(", forgotten after {} ms", begin.elapsed().as_millis());
        new_node_clients.stop_publishing().await;
        new_node_clients.stop_consuming().await;
        cluster.remove_last_node();
        self.record_end(&[new_node]);
        description
    }
}
