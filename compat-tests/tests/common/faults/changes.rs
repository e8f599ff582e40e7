//! What operators do to a cluster under load: queues move, nodes come, go, and start anew.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use compat_tests::cluster::{Shape, TestCluster};
use compat_tests::{eventually, eventually_async};
use rand::Rng;
use rand::seq::IndexedRandom;
use serde_json::Value;

use super::{Fault, Nemesis};
use crate::common::load::{Load, Plan};

/// Replicas are made anew within this time.
const REBUILT_WITHIN: Duration = Duration::from_secs(120);
/// Confirms of each queue through a new node.
const SERVED: usize = 20;
const REPLICAS: usize = 3;

/// What changes are made to.
#[derive(Default)]
pub struct Field {
    /// Names of queues. The first are those of the history, by number.
    queues: Vec<String>,
    judged: usize,
    /// What nodes are started with.
    settings: Vec<(&'static str, String)>,
    /// Clients for a node that joins.
    guests: Option<Plan>,
    /// Queues that were on their way when last looked at.
    moving: BTreeSet<u16>,
    /// Nodes by the ids that the cluster gave them.
    ids: BTreeMap<u64, usize>,
}

impl Field {
    /// The first `judged` of `queues` are those of the history.
    pub fn new(
        queues: Vec<String>,
        judged: usize,
        settings: Vec<(&'static str, String)>,
        guests: Plan,
    ) -> Self {
        Self {
            queues,
            judged,
            settings,
            guests: Some(guests),
            moving: BTreeSet::new(),
            ids: (0..3).map(|node| (node as u64 + 1, node)).collect(),
        }
    }
}

/// What the cluster says of itself, as `node` knows it.
pub fn status(cluster: &TestCluster, node: usize) -> Option<Value> {
    let status = cluster.operate(node, &["status", "--json"]).ok()?;
    serde_json::from_str(&status).ok()
}

/// The rows of one section of a status.
pub fn rows<'a>(status: &'a Value, kind: &str) -> &'a [Value] {
    status[kind].as_array().map_or(&[], Vec::as_slice)
}

/// In how many parts a queue lives; `None` while some of them end.
fn parts(status: &Value, queue: &str) -> Option<u16> {
    let row = rows(status, "queues")
        .iter()
        .find(|row| row["name"] == queue);
    let Some(row) = row else {
        return Some(1);
    };
    let parts = row["parts"].as_str()?;
    let whole = !parts.contains("draining");
    whole.then(|| u16::try_from(parts.matches("active").count()).expect("few parts"))
}

/// The node ids in one field of a row.
pub fn ids(row: &Value, field: &str) -> BTreeSet<u64> {
    let list = row[field].as_array().map_or(&[][..], Vec::as_slice);
    list.iter().filter_map(Value::as_u64).collect()
}

/// Whether every set has all the replicas it can have, and counts on nobody who is gone for good: only then may a disk be
/// lost.
pub fn whole(status: &Value, nodes: usize) -> bool {
    let known = rows(status, "nodes").iter();
    let known: BTreeSet<u64> = known.filter_map(|row| row["id"].as_u64()).collect();
    let sets = rows(status, "sets").iter();
    let sets = sets.map(|row| (&row["id"], ids(row, "members")));
    let topology = Value::from(0);
    let mut sets = sets.chain([(&topology, known.clone())]);
    let is_whole = |(set, members): (&Value, BTreeSet<u64>)| {
        let mut replicas = rows(status, "replicas").iter();
        let leader = replicas.find(|row| row["set"] == *set && row["role"] == "leader");
        let group = leader.map(|row| ids(row, "group")).unwrap_or_default();
        members.len() >= REPLICAS && members.is_subset(&group) && group.is_subset(&known)
    };
    known.len() == nodes && sets.all(is_whole)
}

/// Waits until a disk may be lost; how long that took.
pub fn rebuilt(cluster: &TestCluster) -> Duration {
    let begin = Instant::now();
    eventually(REBUILT_WITHIN, || {
        let status = status(cluster, cluster.leader(0)?)?;
        whole(&status, cluster.len()).then_some(())
    });
    begin.elapsed()
}

/// What a node that has stopped says it did not wait for any longer.
pub fn gave_up(cluster: &TestCluster, node: usize) -> String {
    let log = cluster.log(node);
    let end = log.rsplit("the node is asked to stop").next();
    let lines = end.unwrap_or_default().lines();
    let late = lines.filter(|line| line.contains(" in time"));
    late.map(|line| format!("\n  {node}: {line}")).collect()
}

/// Removes everything in a folder.
pub fn empty(folder: &Path) {
    for entry in std::fs::read_dir(folder).expect("a folder") {
        let path = entry.expect("an entry").path();
        let gone = match path.is_dir() {
            true => std::fs::remove_dir_all(&path),
            false => std::fs::remove_file(&path),
        };
        gone.expect("removed");
    }
}

impl Nemesis {
    /// Tells the history which queues have come to where they go.
    pub fn look_at_parts(&mut self, cluster: &TestCluster) {
        let moving = &mut self.field.moving;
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
            let name = &self.field.queues[usize::from(*queue)];
            let said = all.iter().map(|status| parts(status, name));
            let said: BTreeSet<Option<u16>> = said.collect();
            match (said.len(), said.first()) {
                (1, Some(Some(parts))) => {
                    self.history.parts(*queue, *parts);
                    false
                }
                _ => true,
            }
        });
    }

    /// Some queues are moved, spread or gathered, one to three times each; every second time the next fault finds them on
    /// their way.
    pub(super) async fn place(&mut self, fault: Fault, cluster: &TestCluster) -> String {
        let sets = cluster.broker_sets();
        let mut done = Vec::new();
        for _ in 0..self.chance.random_range(2..7) {
            let queue = self.chance.random_range(0..self.field.queues.len());
            let node = self.chance.random_range(0..cluster.len());
            let (word, to) = match fault {
                Fault::Move => ("move", *sets.choose(&mut self.chance).expect("a set")),
                Fault::Spread => ("spread", self.chance.random_range(2..=3)),
                _ => ("spread", 1),
            };
            if queue < self.field.judged {
                let number = u16::try_from(queue).expect("few queues");
                self.history.parts(number, 0);
                self.field.moving.insert(number);
            }
            let name = &self.field.queues[queue];
            let asked = cluster.operate(node, &[word, name, &to.to_string()]);
            let refused = asked.err().map(|why| format!(" refused: {}", why.trim()));
            done.push(format!("{name} to {to}{}", refused.unwrap_or_default()));
        }
        if self.chance.random_bool(0.5) {
            let begin = Instant::now();
            eventually_async(REBUILT_WITHIN, || {
                self.look_at_parts(cluster);
                let arrived = self.field.moving.is_empty();
                async move { arrived.then_some(()) }
            })
            .await;
            done.push(format!("there after {} ms", begin.elapsed().as_millis()));
        }
        format!(": {}", done.join(", "))
    }

    pub(super) fn restart_all(&mut self, cluster: &mut TestCluster) -> String {
        let all: Vec<usize> = (0..cluster.len()).collect();
        self.begin(&all);
        let begin = Instant::now();
        for node in &all {
            cluster.terminate(*node);
        }
        for node in &all {
            cluster.wait_end(*node);
        }
        let stopped = begin.elapsed();
        let late = all.iter().map(|node| gave_up(cluster, *node));
        let late: String = late.collect::<Vec<String>>().concat();
        cluster.start_all();
        self.end(&all);
        let (stopped, all) = (stopped.as_millis(), all.len());
        format!(", all {all} stopped after {stopped} ms{late}")
    }

    /// The node to which the cluster gave this id.
    pub fn node(&self, id: u64) -> Option<usize> {
        self.field.ids.get(&id).copied()
    }

    /// Which node has which id.
    fn note_ids(&mut self, cluster: &TestCluster) {
        let Some(status) = cluster.leader(0).and_then(|node| status(cluster, node)) else {
            return;
        };
        for row in rows(&status, "nodes") {
            let number = (0..cluster.len()).find(|node| row["name"] == cluster.name(*node));
            if let (Some(id), Some(number)) = (row["id"].as_u64(), number) {
                self.field.ids.insert(id, number);
            }
        }
    }

    pub(super) async fn replace_disk(&mut self, cluster: &mut TestCluster, node: usize) -> String {
        // With another disk not whole yet, two copies of three would be gone.
        rebuilt(cluster);
        self.begin(&[node]);
        cluster.kill(node);
        empty(cluster.data_dir(node));
        self.last(0..2000).await;
        let begin = Instant::now();
        cluster.start_all();
        self.end(&[node]);
        self.note_ids(cluster);
        format!(", ready {} ms after its start", begin.elapsed().as_millis())
    }

    /// A fourth node joins and serves clients; then all restart, or one is killed, or nothing happens; then it is taken out,
    /// while it runs or when it is lost.
    pub(super) async fn join(&mut self, cluster: &mut TestCluster) -> String {
        rebuilt(cluster);
        let shape = Shape {
            settings: self.field.settings.clone(),
            ..Shape::default()
        };
        let guest = cluster.grow(&shape);
        cluster.spawn(guest);
        cluster.ready(guest);
        let plan = self.field.guests.clone().expect("clients for the new node");
        let mut guests = Load::start(plan, Arc::clone(&self.history));
        let served = |guests: &Load| {
            let enough = guests.confirmed_each(0) >= SERVED;
            async move { enough.then_some(()) }
        };
        eventually_async(REBUILT_WITHIN, || served(&guests)).await;
        let placed = rebuilt(cluster);
        self.note_ids(cluster);
        let mut story = format!(": placed on after {} ms", placed.as_millis());
        match self.chance.random_range(0..3) {
            0 => story += &self.restart_all(cluster),
            1 => {
                let node = self.chance.random_range(0..cluster.len());
                self.kill(cluster, &[node]).await;
                story += &format!(", {node} killed");
            }
            _ => {}
        }
        let name = cluster.name(guest).to_owned();
        let lost = self.chance.random_bool(0.5);
        self.begin(&[guest]);
        if lost {
            cluster.kill(guest);
            story += ", lost";
        } else if self.chance.random_bool(0.5) {
            cluster.operate(0, &["drain", &name]).expect("drained");
            story += ", drained";
        }
        let begin = Instant::now();
        cluster.operate(0, &["forget", &name]).expect("forgotten");
        eventually(REBUILT_WITHIN, || {
            let status = status(cluster, 0)?;
            let mut nodes = rows(&status, "nodes").iter();
            nodes.all(|row| row["name"] != *name).then_some(())
        });
        story += &format!(", forgotten after {} ms", begin.elapsed().as_millis());
        guests.stop_publishing().await;
        guests.stop_consuming().await;
        cluster.shrink();
        self.end(&[guest]);
        story
    }
}
