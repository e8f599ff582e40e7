//! Injects a sequence of faults chosen by a seed.
//!
//! Each fault is recorded in the history for its nodes before it begins, and again when they have recovered. Operator actions are mixed in
//! with the faults: see [`changes`].

mod changes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use compat_tests::cluster::TestCluster;
use compat_tests::history::History;
use compat_tests::{SmallDisk, eventually};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// The size of a node's disk, in MiB.
pub const DISK_MIB: u64 = 512;

/// After its disk was full, a node clears its alarm or exits within this time.
const DISK_FULL_TIMEOUT: Duration = Duration::from_secs(90);

pub use changes::{FaultTargets, clear_dir, ids, is_fully_replicated, rows, status};

/// The time that the long faults, joining and replacing a disk, need.
const LONG_FAULT_DURATION: Duration = Duration::from_secs(20);

/// A fault or an operator action.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    /// The leader of a broker set is killed.
    KillLeader,
    /// A node is killed, and killed again before it has caught up.
    KillTwice,
    /// Another node is killed.
    KillFollower,
    /// All nodes are killed.
    KillAll,
    /// A node is stopped and started, as by an operator.
    Restart,
    /// A leader is paused.
    PauseLeader,
    /// A majority of the nodes is paused.
    PauseMajority,
    /// A leader is cut off from the others.
    CutLeader,
    /// A leader can receive but not send.
    MuteLeader,
    /// A leader can send but not receive.
    DeafLeader,
    /// The links between three nodes are cut in one direction around a ring.
    Ring,
    /// Two nodes cannot reach each other, but the third reaches both.
    Bridge,
    /// A node's wall clock jumps by minutes, and back.
    Clock,
    /// A node's disk is full.
    DiskFull,
    /// All nodes are stopped and started.
    RestartAll,
    /// Queues move to other broker sets, one after another, some several times.
    Move,
    /// Queues are spread over several broker sets.
    Spread,
    /// Queues are merged into one broker set.
    Gather,
    /// A fourth node joins, serves, and leaves or is lost.
    Join,
    /// A node is killed, loses its data, and joins as a new node.
    ReplaceDisk,
}

const PROCESS_FAULTS: &[Fault] = &[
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
const NETWORK_FAULTS: &[Fault] = &[
    Fault::CutLeader,
    Fault::MuteLeader,
    Fault::DeafLeader,
    Fault::Ring,
    Fault::Bridge,
];

/// The faults in `enabled` that `COMPAT_FAULTS` names, or all of them if it is not set.
pub fn selected_faults<T>(mut enabled: Vec<T>, name: impl Fn(&T) -> String) -> Vec<T> {
    if let Ok(only) = std::env::var("COMPAT_FAULTS") {
        enabled.retain(|fault| only.split(',').any(|wanted| wanted == name(fault)));
        assert!(
            !enabled.is_empty(),
            "COMPAT_FAULTS names no fault of this test"
        );
    }
    enabled
}

/// Injects faults into a cluster.
pub struct Nemesis {
    rng: StdRng,
    history: Arc<History>,
    enabled: Vec<Fault>,
    /// The faults still to come in this round, so that all occur equally often.
    remaining: Vec<Fault>,
    disks: Vec<SmallDisk>,
    targets: FaultTargets,
    /// The number of times that each fault was injected.
    pub counts: BTreeMap<Fault, u32>,
}

impl Nemesis {
    /// `links`, `clocks` and `disks` enable network faults, clock jumps and full disks.
    pub fn new(
        rng: StdRng,
        history: Arc<History>,
        links: bool,
        clocks: bool,
        disks: Vec<SmallDisk>,
        targets: FaultTargets,
    ) -> Self {
        let mut enabled = PROCESS_FAULTS.to_vec();
        if links {
            enabled.extend(NETWORK_FAULTS);
        }
        if clocks {
            enabled.push(Fault::Clock);
        }
        if !disks.is_empty() {
            enabled.push(Fault::DiskFull);
        }
        Self {
            rng,
            history,
            enabled,
            remaining: Vec::new(),
            disks,
            targets,
            counts: BTreeMap::new(),
        }
    }

    /// Injects the next fault and waits until it is over, preferring one that fits into the time `left`. Returns the fault and its
    /// description.
    pub async fn inject_next(
        &mut self,
        cluster: &mut TestCluster,
        left: Duration,
    ) -> (Fault, String) {
        self.record_finished_moves(cluster);
        if self.remaining.is_empty() {
            self.remaining = selected_faults(self.enabled.clone(), |fault| format!("{fault:?}"));
        }
        let is_long = |fault| matches!(fault, Fault::Join | Fault::ReplaceDisk);
        let fits = |at: &usize| left >= LONG_FAULT_DURATION || !is_long(self.remaining[*at]);
        let fit: Vec<usize> = (0..self.remaining.len()).filter(fits).collect();
        let at = fit.choose(&mut self.rng).copied().unwrap_or(0);
        let fault = self.remaining.swap_remove(at);
        (fault, self.inject(fault, cluster).await)
    }

    /// The faults that this host supports.
    pub fn enabled(&self) -> &[Fault] {
        &self.enabled
    }

    /// Injects one fault, waits until it is over, and describes it.
    pub async fn inject(&mut self, fault: Fault, cluster: &mut TestCluster) -> String {
        let leader = self.random_leader(cluster);
        let others: Vec<usize> = (0..cluster.len()).filter(|node| *node != leader).collect();
        let other = *others.choose(&mut self.rng).expect("another node");
        let begin = Instant::now();
        *self.counts.entry(fault).or_default() += 1;
        let remark = self.execute(fault, cluster, leader, other).await;
        format!(
            "{fault:?} of {leader} (other {other}), {} ms{}",
            begin.elapsed().as_millis(),
            remark.unwrap_or_default()
        )
    }

    /// The leader of a randomly chosen broker set.
    fn random_leader(&mut self, cluster: &TestCluster) -> usize {
        let sets = cluster.broker_sets();
        let set = sets.choose(&mut self.rng).copied().unwrap_or(1);
        let drawn = self.rng.random_range(0..cluster.len());
        cluster.leader(set).unwrap_or(drawn)
    }

    /// Performs a fault. Returns additional details for its description, if there are any.
    async fn execute(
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
                cluster.wait_for_clean_exit(leader);
                let stopped = begin.elapsed();
                let late = changes::shutdown_timeouts(cluster, leader);
                assert!(late.is_empty(), "a stop among healthy nodes:{late}");
                cluster.start_all();
                self.history.fault_ends(leader);
                return Some(format!(", stopped after {} ms", stopped.as_millis()));
            }
            Fault::PauseLeader => self.pause(cluster, &[leader]).await,
            Fault::PauseMajority => self.pause(cluster, &all[..=all.len() / 2]).await,
            Fault::CutLeader => {
                self.record_begin(&[leader]);
                cluster.net().isolate(leader);
                self.heal(cluster, &[leader]).await;
            }
            Fault::MuteLeader | Fault::DeafLeader => {
                self.record_begin(&[leader]);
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
                self.record_begin(&[leader, other, third]);
                for (from, to) in [(leader, other), (other, third), (third, leader)] {
                    cluster.net().cut_one_way(from, to);
                }
                self.heal(cluster, &[leader, other, third]).await;
            }
            Fault::Bridge => {
                self.record_begin(&[leader, other]);
                cluster.net().cut(leader, other);
                self.heal(cluster, &[leader, other]).await;
            }
            Fault::Clock => {
                let seconds = self.rng.random_range(-600..600);
                cluster.skew(leader, seconds);
                self.sleep_random(1000..4000).await;
                cluster.skew(leader, 0);
            }
            Fault::DiskFull => self.fill_disk(cluster, leader).await,
            Fault::RestartAll => return Some(self.restart_all(cluster)),
            Fault::Move | Fault::Spread | Fault::Gather => {
                return Some(self.change_placement(fault, cluster).await);
            }
            Fault::Join => return Some(self.join(cluster).await),
            Fault::ReplaceDisk => return Some(self.replace_disk(cluster, leader).await),
        }
        None
    }

    fn record_begin(&self, nodes: &[usize]) {
        for node in nodes {
            self.history.fault_begins(*node);
        }
    }

    fn record_end(&self, nodes: &[usize]) {
        for node in nodes {
            self.history.fault_ends(*node);
        }
    }

    async fn sleep_random(&mut self, millis: std::ops::Range<u64>) {
        let millis = self.rng.random_range(millis);
        tokio::time::sleep(Duration::from_millis(millis)).await;
    }

    async fn kill(&mut self, cluster: &mut TestCluster, nodes: &[usize]) {
        self.record_begin(nodes);
        for node in nodes {
            cluster.kill(*node);
        }
        self.sleep_random(0..3000).await;
        cluster.start_all();
        self.record_end(nodes);
    }

    async fn pause(&mut self, cluster: &TestCluster, nodes: &[usize]) {
        self.record_begin(nodes);
        for node in nodes {
            cluster.pause(*node);
        }
        self.sleep_random(1000..5000).await;
        for node in nodes {
            cluster.unpause(*node);
        }
        self.record_end(nodes);
    }

    async fn heal(&mut self, cluster: &mut TestCluster, nodes: &[usize]) {
        self.sleep_random(1000..6000).await;
        cluster.net().heal();
        self.record_end(nodes);
    }

    /// Fills a node's disk completely, then frees the space. Restarts the node if it has exited.
    async fn fill_disk(&mut self, cluster: &mut TestCluster, node: usize) {
        self.record_begin(&[node]);
        let before = cluster.log(node).len();
        self.disks[node].fill_completely();
        self.sleep_random(2000..5000).await;
        self.disks[node].free_space();
        // The node may be shutting down, which takes a while.
        let ended = eventually(DISK_FULL_TIMEOUT, || {
            let log = cluster.log(node);
            let count_logged = |text: &str| log[before..].matches(text).count();
            let stopping = count_logged("the node must stop") > 0;
            let alarmed = count_logged("limit alarm set disk_free")
                > count_logged("limit alarm cleared disk_free");
            match cluster.has_exited(node) {
                true => Some(true),
                false => (!stopping && !alarmed).then_some(false),
            }
        });
        if ended {
            println!("  node {node} ended with its disk full");
            cluster.reap(node);
        }
        cluster.start_all();
        self.record_end(&[node]);
    }
}
