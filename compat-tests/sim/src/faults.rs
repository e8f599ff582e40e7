//! Fault injection. The seed chooses the kind, time, target and duration of each fault.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret::log::faulty_disk::FaultyDisk;
use turmoil::Sim;

use crate::placement;
use crate::plan::{Outage, Scenario};
use crate::world::World;

/// An action that ends a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recovery {
    Start(usize),
    /// The node gets an empty disk, and so becomes a new node.
    ReplaceDisk(usize),
    Repair(usize, usize),
    Release(usize, usize),
    Latency,
    Disk(usize),
    DiskSpace(usize),
    DiskSpeed(usize),
    Addresses,
    Bucket,
}

/// The active faults and their scheduled recoveries.
pub struct Faults {
    world: World,
    recoveries: BTreeMap<(Duration, u64), Recovery>,
    count: u64,
    down: Vec<bool>,
    /// The probability of a new fault per 100 ms, in thousandths.
    rate: u64,
}

fn host(at: usize) -> String {
    format!("n{}", at + 1)
}

impl Faults {
    pub fn new(world: &World) -> Self {
        let rate = match world.plan.scenario {
            Scenario::Single => 600,
            // Further faults often end a long outage early.
            _ if world.plan.outage.is_some() => world.pick(&[0, 10, 30]),
            _ => world.pick(&[10, 30, 60, 120]),
        };
        Self {
            world: world.clone(),
            recoveries: BTreeMap::new(),
            count: 0,
            down: vec![false; world.plan.restore_node() + 1],
            rate,
        }
    }

    pub fn schedule(&mut self, after_ms: u64, recovery: Recovery) {
        self.count += 1;
        let at = self.world.with(|state| state.now) + Duration::from_millis(after_ms);
        self.recoveries.insert((at, self.count), recovery);
    }

    /// Crashes nodes that have exited or lost power, and ends the faults that are due to end.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        for at in self.world.present() {
            let ended = self.world.with(|state| {
                let node = &state.nodes[at];
                node.exited || node.disk.is_off()
            });
            if ended && !self.down[at] {
                let after = match self.world.plan.scenario {
                    Scenario::Single => self.world.random_in(1..50),
                    _ => self.world.random_in(200..3000),
                };
                self.crash(sim, at, after);
            }
        }
        let now = self.world.with(|state| state.now);
        while let Some((key, recovery)) = self
            .recoveries
            .first_key_value()
            .map(|(key, recovery)| (*key, *recovery))
        {
            if key.0 > now {
                break;
            }
            self.recoveries.remove(&key);
            self.recover(sim, recovery);
        }
    }

    /// Crashes a node if it is running, and restarts it after `down_ms`.
    pub fn restart(&mut self, sim: &mut Sim<'_>, at: usize, down_ms: u64) {
        if !self.down[at] {
            self.crash(sim, at, down_ms);
        }
    }

    fn crash(&mut self, sim: &mut Sim<'_>, at: usize, down_ms: u64) {
        self.stop(sim, at);
        self.schedule(down_ms, Recovery::Start(at));
    }

    /// Cuts a node's power.
    pub fn stop(&mut self, sim: &mut Sim<'_>, at: usize) {
        self.world.note(&format!("n{} is down", at + 1));
        self.world.with(|state| {
            state.counts.crashes += 1;
            let node = &mut state.nodes[at];
            node.dead.store(true, Ordering::Release);
            node.cluster = std::sync::Weak::new();
            node.orders = None;
        });
        sim.crash(host(at));
        self.recoveries.retain(|_, due| *due != Recovery::Start(at));
        self.world.with(|state| {
            let node = &mut state.nodes[at];
            node.disk = node.disk.crash();
            (node.exited, node.disk_fault) = (false, false);
            node.stalled_until = Duration::ZERO;
        });
        self.down[at] = true;
    }

    pub fn recover(&mut self, sim: &mut Sim<'_>, recover: Recovery) {
        self.world.note(&format!("{recover:?}"));
        match recover {
            Recovery::Start(at) => {
                self.down[at] = false;
                sim.bounce(host(at));
            }
            Recovery::ReplaceDisk(at) => {
                self.restart(sim, at, 200);
                self.world.replace_disk(at);
            }
            Recovery::Repair(a, b) => {
                sim.repair_oneway(host(a), host(b));
            }
            Recovery::Release(a, b) => sim.release(host(a), host(b)),
            Recovery::Bucket => crate::bucket::set_delay(Duration::ZERO),
            Recovery::Latency => sim.set_max_message_latency(Duration::from_millis(5)),
            Recovery::Disk(at) => self.world.with(|state| state.nodes[at].disk.clear_faults()),
            Recovery::DiskSpeed(at) => self
                .world
                .with(|state| state.nodes[at].write_delay = Duration::ZERO),
            Recovery::Addresses => crate::net::swap_hosts(None),
            Recovery::DiskSpace(at) => self.world.set_disk_used(at, 0),
        }
    }

    /// Injects a fault with probability `rate`. Called every 100 ms.
    pub fn maybe_inject(&mut self, sim: &mut Sim<'_>) {
        if self.world.plan.is_tiered && self.world.random_in(0..100) < 2 {
            let delay_ms = self.world.pick(&[50, 500, 4000]);
            self.world.note(&format!("the bucket takes {delay_ms} ms"));
            crate::bucket::set_delay(Duration::from_millis(delay_ms));
            self.schedule(self.world.random_in(300..4000), Recovery::Bucket);
        }
        if self.world.random_in(0..1000) >= self.rate {
            return;
        }
        if self.world.plan.scenario == Scenario::Single {
            // A power cut also ends these faults, so they are rare and short.
            return match self.world.random_in(0..30) {
                0 => self.fail_reads(0, 300),
                1 => self.fill_disk(0, 300),
                _ => self.cut_power(0, 0..120),
            };
        }
        let present = self.world.present();
        let count = present.len() as u64;
        let first = self.world.random_in(0..count);
        let second = (first + 1 + self.world.random_in(0..count - 1)) % count;
        let (at, other) = (present[first as usize], present[second as usize]);
        let duration_ms = self.world.random_in(300..8000);
        let kind = self.world.random_in(0..26);
        self.world.note(&format!(
            "fault {kind} n{} n{} {duration_ms} ms",
            at + 1,
            other + 1
        ));
        self.world.with(|state| state.counts.faults += 1);
        let up = !self.down[at];
        match kind {
            0 | 1 if up => self.crash(sim, at, duration_ms),
            2 => {
                for at in present {
                    self.restart(sim, at, duration_ms + at as u64 * 100);
                }
            }
            3 | 4 => self.cut_power(at, 0..60),
            5 => {
                for other in present.into_iter().filter(|other| *other != at) {
                    self.cut(sim, at, other, duration_ms);
                    self.cut(sim, other, at, duration_ms);
                }
            }
            6 => {
                self.cut(sim, at, other, duration_ms);
                self.cut(sim, other, at, duration_ms);
            }
            7 | 8 => self.cut(sim, at, other, duration_ms),
            9 => self.hold(sim, at, other, duration_ms),
            10 => {
                let max_latency = self.world.random_in(20..400);
                sim.set_max_message_latency(Duration::from_millis(max_latency));
                self.schedule(duration_ms, Recovery::Latency);
            }
            11 => self.stall_disk(at, duration_ms),
            12 if up => {
                let after = self.world.random_in(0..20);
                self.faulty_disk(at).fill_after(after);
                self.schedule(duration_ms, Recovery::Disk(at));
            }
            13 if up => {
                let after = self.world.random_in(0..20);
                self.faulty_disk(at).fail_syncs_after(after);
                self.schedule(duration_ms, Recovery::Disk(at));
            }
            14 if up && self.world.with(|state| state.nodes[at].started) => {
                let after = self.world.random_in(0..5);
                self.faulty_disk(at).flip_read_after(after);
            }
            15 => {
                let skew = self.world.random_in(0..1_200_000) as i64 - 600_000;
                self.world.with(|state| {
                    state.nodes[at].skew = skew;
                    state.history.clocks_jumped = true;
                });
            }
            16 | 17 => {
                self.world
                    .set_disk_used(at, self.world.pick(&[82, 90, 100, 100]));
                self.schedule(duration_ms, Recovery::DiskSpace(at));
            }
            18 | 19 => self.fail_reads(at, duration_ms),
            20 => self.fill_disk(at, duration_ms),
            21 => {
                // This is how a frozen process appears to its peers. The simulator cannot stop the node's own timers.
                self.stall_disk(at, duration_ms);
                for other in present.into_iter().filter(|other| *other != at) {
                    self.hold(sim, at, other, duration_ms);
                }
            }
            22 => self.throttle_disk(at, self.world.pick(&[50, 400, 2500]), duration_ms),
            23 => self.swap_addresses(sim, at, other, duration_ms),
            24.. if self.world.plan.scenario == Scenario::Large => {
                let victims = self.majority_of_a_set();
                self.isolate(sim, &victims, duration_ms, self.world.pick(&[false, true]));
            }
            _ => {}
        }
    }

    /// Delays all packets between two nodes. Their connections stay open.
    fn hold(&mut self, sim: &mut Sim<'_>, at: usize, other: usize, duration_ms: u64) {
        sim.hold(host(at), host(other));
        self.schedule(duration_ms, Recovery::Release(at, other));
    }

    /// Restarts two nodes. Until `duration_ms` have passed, the name of each leads to the other.
    pub fn swap_addresses(&mut self, sim: &mut Sim<'_>, at: usize, other: usize, duration_ms: u64) {
        crate::net::swap_hosts(Some([at, other].map(host)));
        self.restart(sim, at, 200);
        self.restart(sim, other, 200);
        self.schedule(duration_ms, Recovery::Addresses);
    }

    pub fn throttle_disk(&mut self, at: usize, delay_ms: u64, duration_ms: u64) {
        self.world
            .with(|state| state.nodes[at].write_delay = Duration::from_millis(delay_ms));
        self.schedule(duration_ms, Recovery::DiskSpeed(at));
    }

    pub fn stall_disk(&self, at: usize, duration_ms: u64) {
        self.world.with(|state| {
            state.nodes[at].stalled_until = state.now + Duration::from_millis(duration_ms);
        });
    }

    fn fail_reads(&mut self, at: usize, duration_ms: u64) {
        if !self.down[at] {
            self.world.with(|state| {
                state.counts.read_faults += 1;
                let end = state.now + Duration::from_millis(duration_ms);
                if state.nodes.iter().filter(|node| node.present).count() == 1 {
                    // A single node has no other copy.
                    state.reads_fail_until = state.reads_fail_until.max(end);
                } else if state.one_disk_fails_until > state.now {
                    let overlap_end = state.one_disk_fails_until.min(end);
                    state.reads_fail_until = state.reads_fail_until.max(overlap_end);
                }
                state.one_disk_fails_until = state.one_disk_fails_until.max(end);
            });
            self.faulty_disk(at).fail_reads();
            self.schedule(duration_ms, Recovery::Disk(at));
        }
    }

    /// Lets the node's own writes fill its disk.
    fn fill_disk(&mut self, at: usize, duration_ms: u64) {
        if !self.down[at] {
            let free = self.world.random_in(0..128 << 10) as usize;
            self.faulty_disk(at).leave_free(free);
            self.schedule(duration_ms, Recovery::Disk(at));
        }
    }

    /// Returns a majority of the members of a broker set that has a queue.
    fn majority_of_a_set(&self) -> Vec<usize> {
        let queue = self.world.random_in(0..self.world.plan.queues.len() as u64);
        let set = placement::active_sets(&self.world, queue as usize).pop();
        let mut members = set.map_or(Vec::new(), |set| placement::members(&self.world, set));
        for _ in 0..members.len().saturating_sub(1) / 2 {
            members.remove(self.world.random_in(0..members.len() as u64) as usize);
        }
        members
    }

    /// Returns a node's disk for a fault to be injected. From now on the node may exit.
    fn faulty_disk(&self, at: usize) -> FaultyDisk {
        self.world.with(|state| {
            state.nodes[at].disk_fault = true;
            state.nodes[at].disk.clone()
        })
    }

    /// Lets the power fail in the middle of one of the next disk operations.
    fn cut_power(&self, at: usize, operations: std::ops::Range<u64>) {
        if !self.down[at] {
            let after = self.world.random_in(operations);
            let disk = self.world.with(|state| state.nodes[at].disk.clone());
            match self.world.random_in(0..3) {
                // Renames that precede the sync may be lost.
                0 => disk.power_off_after_dir_syncs(self.world.random_in(0..4)),
                _ => disk.power_off_after(after),
            }
        }
    }

    /// Begins an outage of random nodes, or of the majority of a set.
    pub fn begin_outage(&mut self, sim: &mut Sim<'_>, outage: Outage) {
        let mut others = self.world.present();
        let mut victims = Vec::new();
        for _ in 0..outage.nodes {
            victims.push(others.remove(self.world.random_in(0..others.len() as u64) as usize));
        }
        if self.world.plan.scenario == Scenario::Large && self.world.pick(&[false, true]) {
            victims = self.majority_of_a_set();
        }
        self.isolate(
            sim,
            &victims,
            outage.duration.as_millis() as u64,
            outage.partition,
        );
    }

    /// Takes several nodes down, or separates them from the others.
    pub fn isolate(
        &mut self,
        sim: &mut Sim<'_>,
        victims: &[usize],
        duration_ms: u64,
        partition: bool,
    ) {
        let mut others = self.world.present();
        others.retain(|at| !victims.contains(at));
        let names: Vec<String> = victims.iter().copied().map(host).collect();
        self.world.note(&format!(
            "outage of {names:?} for {duration_ms} ms, partition={partition}"
        ));
        for &at in victims {
            if !partition {
                self.restart(sim, at, duration_ms);
                continue;
            }
            self.world.with(|state| {
                state.cut_off = Some(at);
                state.were_cut_off.insert(at);
                // Several victims may have the quorum of the topology, and the other side then misses its changes.
                state
                    .were_cut_off
                    .extend(others.iter().filter(|_| victims.len() > 1));
            });
            for &other in &others {
                self.cut(sim, at, other, duration_ms);
                self.cut(sim, other, at, duration_ms);
            }
        }
    }

    fn cut(&mut self, sim: &mut Sim<'_>, from: usize, to: usize, duration_ms: u64) {
        sim.partition_oneway(host(from), host(to));
        self.schedule(duration_ms, Recovery::Repair(from, to));
    }

    /// Ends every fault, except clock skew.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        let recoveries: Vec<Recovery> =
            std::mem::take(&mut self.recoveries).into_values().collect();
        for recovery in recoveries {
            self.recover(sim, recovery);
        }
        for at in self.world.present() {
            self.world.with(|state| {
                state.nodes[at].disk.clear_faults();
                state.nodes[at].stalled_until = Duration::ZERO;
            });
        }
    }
}
