//! Faults drawn from a seed, one after another.
//!
//! Each begins, lasts, ends, and is counted; what it did to which node is told to the history before it begins, and when
//! the node works again. What operators do to a cluster is drawn among them: see [`changes`].

mod changes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use compat_tests::cluster::TestCluster;
use compat_tests::history::History;
use compat_tests::{SmallDisk, eventually};
use rand::Rng;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// Mebibytes of a node's disk, and what is left of it when it is filled.
pub const DISK_MIB: u64 = 512;

/// A node whose disk was full says so, or ends, within this time.
const END_WITHIN: Duration = Duration::from_secs(90);

pub use changes::{Field, empty, ids, rows, status, whole};

/// What a new node needs to join, serve and leave, or what a node held that is gone to come back.
const LONG: Duration = Duration::from_secs(20);

/// What can go wrong, and what operators do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The node that leads a set ends at once.
    KillLeader,
    /// A node ends at once, and again before it has caught up.
    KillTwice,
    /// Another node ends at once.
    KillFollower,
    /// All end at once.
    KillAll,
    /// A node is stopped and started, as by an operator.
    Restart,
    /// A leader stands still.
    PauseLeader,
    /// A majority of the nodes stands still.
    PauseMajority,
    /// A leader is cut off from the others.
    CutLeader,
    /// A leader hears, and is not heard.
    MuteLeader,
    /// A leader is heard, and hears nothing.
    DeafLeader,
    /// Each node hears the one before it only.
    Ring,
    /// Two nodes do not hear each other, the third hears both.
    Bridge,
    /// A node's wall clock jumps by minutes, and back.
    Clock,
    /// A node's disk is full.
    DiskFull,
    /// All are stopped and started.
    RestartAll,
    /// Queues go to other sets, one after the other, some several times.
    Move,
    /// Queues come to live in several sets.
    Spread,
    /// Queues come to live in one set.
    Gather,
    /// A fourth node joins, serves, and leaves or is lost.
    Join,
    /// A node ends, loses its data, and joins as another.
    ReplaceDisk,
}

const PROCESS: &[Fault] = &[
    Fault::KillLeader,
    Fault::KillTwice,
    Fault::KillFollower,
    Fault::KillAll,
    Fault::Restart,
    Fault::PauseLeader,
    Fault::PauseMajority,
    Fault::RestartAll,
    Fault::Move,
    Fault::Spread,
    Fault::Gather,
    Fault::Join,
    Fault::ReplaceDisk,
];
const LINKS: &[Fault] = &[
    Fault::CutLeader,
    Fault::MuteLeader,
    Fault::DeafLeader,
    Fault::Ring,
    Fault::Bridge,
];

/// The faults of `menu` that `COMPAT_FAULTS` names, or all of them if it is not set.
pub fn selected<T>(mut menu: Vec<T>, name: impl Fn(&T) -> String) -> Vec<T> {
    if let Ok(only) = std::env::var("COMPAT_FAULTS") {
        menu.retain(|fault| only.split(',').any(|wanted| wanted == name(fault)));
        assert!(
            !menu.is_empty(),
            "COMPAT_FAULTS names no fault of this test"
        );
    }
    menu
}

/// Injects faults into a cluster.
pub struct Nemesis {
    chance: StdRng,
    history: Arc<History>,
    menu: Vec<Fault>,
    /// Those of the menu that are still to come in this turn, so that each comes as often as every other.
    turn: Vec<Fault>,
    disks: Vec<SmallDisk>,
    field: Field,
    /// How often each has come.
    pub counts: BTreeMap<Fault, u32>,
}

impl Nemesis {
    /// With what the cluster allows: links can be cut, clocks moved, disks filled.
    pub fn new(
        chance: StdRng,
        history: Arc<History>,
        links: bool,
        clocks: bool,
        disks: Vec<SmallDisk>,
        field: Field,
    ) -> Self {
        let mut menu = PROCESS.to_vec();
        if links {
            menu.extend(LINKS);
        }
        if clocks {
            menu.push(Fault::Clock);
        }
        if !disks.is_empty() {
            menu.push(Fault::DiskFull);
        }
        Self {
            chance,
            history,
            menu,
            turn: Vec::new(),
            disks,
            field,
            counts: BTreeMap::new(),
        }
    }

    /// Lets the next fault happen, from its begin to its end, one that fits into the time that is `left` if there is any.
    /// Says what it was.
    pub async fn strike(&mut self, cluster: &mut TestCluster, left: Duration) -> (Fault, String) {
        self.look_at_parts(cluster);
        if self.turn.is_empty() {
            self.turn = selected(self.menu.clone(), |fault| format!("{fault:?}"));
        }
        let is_long = |fault| matches!(fault, Fault::Join | Fault::ReplaceDisk);
        let fits = |at: &usize| left >= LONG || !is_long(self.turn[*at]);
        let fit: Vec<usize> = (0..self.turn.len()).filter(fits).collect();
        let at = fit.choose(&mut self.chance).copied().unwrap_or(0);
        let fault = self.turn.swap_remove(at);
        (fault, self.inject(fault, cluster).await)
    }

    /// The faults that this machine allows.
    pub fn menu(&self) -> &[Fault] {
        &self.menu
    }

    /// Injects one fault, waits until it is over, and describes it.
    pub async fn inject(&mut self, fault: Fault, cluster: &mut TestCluster) -> String {
        let leader = self.a_leader(cluster);
        let others: Vec<usize> = (0..cluster.len()).filter(|node| *node != leader).collect();
        let other = *others.choose(&mut self.chance).expect("another node");
        let begin = Instant::now();
        *self.counts.entry(fault).or_default() += 1;
        let remark = self.inflict(fault, cluster, leader, other).await;
        format!(
            "{fault:?} of {leader} (other {other}), {} ms{}",
            begin.elapsed().as_millis(),
            remark.unwrap_or_default()
        )
    }

    /// A node that leads a broker set, drawn among the sets.
    fn a_leader(&mut self, cluster: &TestCluster) -> usize {
        let sets = cluster.broker_sets();
        let set = sets.choose(&mut self.chance).copied().unwrap_or(1);
        let drawn = self.chance.random_range(0..cluster.len());
        cluster.leader(set).unwrap_or(drawn)
    }

    /// What more there is to say of it.
    async fn inflict(
        &mut self,
        fault: Fault,
        cluster: &mut TestCluster,
        leader: usize,
        other: usize,
    ) -> Option<String> {
        // All nodes, beginning with these two.
        let rest = (0..cluster.len()).filter(|node| *node != leader && *node != other);
        let all: Vec<usize> = [leader, other].into_iter().chain(rest).collect();
        let third = all[2];
        match fault {
            Fault::KillLeader => self.kill(cluster, &[leader]).await,
            Fault::KillFollower => self.kill(cluster, &[other]).await,
            Fault::KillAll => self.kill(cluster, &all).await,
            Fault::KillTwice => {
                self.kill(cluster, &[leader]).await;
                self.kill(cluster, &[leader]).await;
            }
            Fault::Restart => {
                self.history.fault_begins(leader);
                let begin = Instant::now();
                cluster.terminate(leader);
                cluster.wait_end(leader);
                let stopped = begin.elapsed();
                let late = changes::gave_up(cluster, leader);
                assert!(late.is_empty(), "a stop among healthy nodes:{late}");
                cluster.start_all();
                self.history.fault_ends(leader);
                return Some(format!(", stopped after {} ms", stopped.as_millis()));
            }
            Fault::PauseLeader => self.pause(cluster, &[leader]).await,
            Fault::PauseMajority => self.pause(cluster, &all[..=all.len() / 2]).await,
            Fault::CutLeader => {
                self.begin(&[leader]);
                cluster.net().isolate(leader);
                self.heal(cluster, &[leader]).await;
            }
            Fault::MuteLeader | Fault::DeafLeader => {
                self.begin(&[leader]);
                for &peer in &all[1..] {
                    let (from, to) = match fault {
                        Fault::MuteLeader => (leader, peer),
                        _ => (peer, leader),
                    };
                    cluster.net().cut_one_way(from, to);
                }
                self.heal(cluster, &[leader]).await;
            }
            Fault::Ring => {
                self.begin(&[leader, other, third]);
                for (from, to) in [(leader, other), (other, third), (third, leader)] {
                    cluster.net().cut_one_way(from, to);
                }
                self.heal(cluster, &[leader, other, third]).await;
            }
            Fault::Bridge => {
                self.begin(&[leader, other]);
                cluster.net().cut(leader, other);
                self.heal(cluster, &[leader, other]).await;
            }
            Fault::Clock => {
                let seconds = self.chance.random_range(-600..600);
                cluster.skew(leader, seconds);
                self.last(1000..4000).await;
                cluster.skew(leader, 0);
            }
            Fault::DiskFull => self.fill(cluster, leader).await,
            Fault::RestartAll => return Some(self.restart_all(cluster)),
            Fault::Move | Fault::Spread | Fault::Gather => {
                return Some(self.place(fault, cluster).await);
            }
            Fault::Join => return Some(self.join(cluster).await),
            Fault::ReplaceDisk => return Some(self.replace_disk(cluster, leader).await),
        }
        None
    }

    fn begin(&self, nodes: &[usize]) {
        for node in nodes {
            self.history.fault_begins(*node);
        }
    }

    fn end(&self, nodes: &[usize]) {
        for node in nodes {
            self.history.fault_ends(*node);
        }
    }

    async fn last(&mut self, millis: std::ops::Range<u64>) {
        let millis = self.chance.random_range(millis);
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }

    async fn kill(&mut self, cluster: &mut TestCluster, nodes: &[usize]) {
        self.begin(nodes);
        for node in nodes {
            cluster.kill(*node);
        }
        self.last(0..3000).await;
        cluster.start_all();
        self.end(nodes);
    }

    async fn pause(&mut self, cluster: &TestCluster, nodes: &[usize]) {
        self.begin(nodes);
        for node in nodes {
            cluster.pause(*node);
        }
        self.last(1000..5000).await;
        for node in nodes {
            cluster.unpause(*node);
        }
        self.end(nodes);
    }

    async fn heal(&mut self, cluster: &mut TestCluster, nodes: &[usize]) {
        self.last(1000..6000).await;
        cluster.net().heal();
        self.end(nodes);
    }

    /// The disk is filled to the last byte. The node may go on or end by itself; with room again it is started if it ended.
    async fn fill(&mut self, cluster: &mut TestCluster, node: usize) {
        self.begin(&[node]);
        let before = cluster.log(node).len();
        self.disks[node].fill_up();
        self.last(2000..5000).await;
        self.disks[node].make_room();
        // It may have begun to end, which takes a while.
        let ended = eventually(END_WITHIN, || {
            let log = cluster.log(node);
            let said = |text: &str| log[before..].matches(text).count();
            let ends = said("the node must stop") > 0;
            let alarmed = said("limit alarm set disk_free") > said("limit alarm cleared disk_free");
            match cluster.has_ended(node) {
                true => Some(true),
                false => (!ends && !alarmed).then_some(false),
            }
        });
        if ended {
            println!("  node {node} ended with its disk full");
            cluster.collect(node);
        }
        cluster.start_all();
        self.end(&[node]);
    }
}
