//! What goes wrong, by the seed: when, to whom, for how long.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret::log::faulty_disk::FaultyDisk;
use turmoil::Sim;

use crate::plan::{Outage, Scenario};
use crate::world::World;

/// What ends a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mend {
    Start(usize),
    /// It gets an empty disk, and is another node from then on.
    Renew(usize),
    Repair(usize, usize),
    Release(usize, usize),
    Latency,
    Disk(usize),
}

/// Faults under way.
pub struct Faults {
    world: World,
    mends: BTreeMap<(Duration, u64), Mend>,
    count: u64,
    down: Vec<bool>,
    /// Of 1000 tenths of a second, those with a fault.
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
            mends: BTreeMap::new(),
            count: 0,
            down: vec![false; world.plan.restore_node() + 1],
            rate,
        }
    }

    pub fn later(&mut self, after_ms: u64, mend: Mend) {
        self.count += 1;
        let at = self.world.with(|state| state.now) + Duration::from_millis(after_ms);
        self.mends.insert((at, self.count), mend);
    }

    /// Ends nodes that must stop, or whose power went; ends faults whose time has come.
    pub fn step(&mut self, sim: &mut Sim<'_>) {
        for at in self.world.present() {
            let ended = self.world.with(|state| {
                let node = &state.nodes[at];
                node.exited || node.disk.is_off()
            });
            if ended && !self.down[at] {
                let after = match self.world.plan.scenario {
                    Scenario::Single => self.world.roll(1..50),
                    _ => self.world.roll(200..3000),
                };
                self.crash(sim, at, after);
            }
        }
        let now = self.world.with(|state| state.now);
        while let Some((key, mend)) = self
            .mends
            .first_key_value()
            .map(|(key, mend)| (*key, *mend))
        {
            if key.0 > now {
                break;
            }
            self.mends.remove(&key);
            self.mend(sim, mend);
        }
    }

    /// Ends a node, if it runs, and starts it later.
    pub fn restart(&mut self, sim: &mut Sim<'_>, at: usize, down_ms: u64) {
        if !self.down[at] {
            self.crash(sim, at, down_ms);
        }
    }

    fn crash(&mut self, sim: &mut Sim<'_>, at: usize, down_ms: u64) {
        self.stop(sim, at);
        self.later(down_ms, Mend::Start(at));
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
        self.world.with(|state| {
            let node = &mut state.nodes[at];
            node.disk = node.disk.crash();
            (node.exited, node.disk_fault) = (false, false);
            node.stalled_until = Duration::ZERO;
        });
        self.down[at] = true;
    }

    pub fn mend(&mut self, sim: &mut Sim<'_>, mend: Mend) {
        self.world.note(&format!("{mend:?}"));
        match mend {
            Mend::Start(at) => {
                self.down[at] = false;
                sim.bounce(host(at));
            }
            Mend::Renew(at) => {
                self.restart(sim, at, 200);
                self.world.renew(at);
            }
            Mend::Repair(a, b) => {
                sim.repair_oneway(host(a), host(b));
            }
            Mend::Release(a, b) => sim.release(host(a), host(b)),
            Mend::Latency => sim.set_max_message_latency(Duration::from_millis(5)),
            Mend::Disk(at) => self.world.with(|state| state.nodes[at].disk.mend()),
        }
    }

    /// Perhaps begins a fault; called every tenth of a second.
    pub fn perhaps(&mut self, sim: &mut Sim<'_>) {
        if self.world.roll(0..1000) >= self.rate {
            return;
        }
        if self.world.plan.scenario == Scenario::Single {
            return self.cut_power(0, 0..120);
        }
        let present = self.world.present();
        let count = present.len() as u64;
        let first = self.world.roll(0..count);
        let second = (first + 1 + self.world.roll(0..count - 1)) % count;
        let (at, other) = (present[first as usize], present[second as usize]);
        let span = self.world.roll(300..8000);
        let kind = self.world.roll(0..16);
        self.world.note(&format!(
            "fault {kind} n{} n{} {span} ms",
            at + 1,
            other + 1
        ));
        self.world.with(|state| state.counts.faults += 1);
        let up = !self.down[at];
        match kind {
            0 | 1 if up => self.crash(sim, at, span),
            2 => {
                for at in present {
                    self.restart(sim, at, span + at as u64 * 100);
                }
            }
            3 | 4 => self.cut_power(at, 0..60),
            5 => {
                for other in present.into_iter().filter(|other| *other != at) {
                    self.cut(sim, at, other, span);
                    self.cut(sim, other, at, span);
                }
            }
            6 => {
                self.cut(sim, at, other, span);
                self.cut(sim, other, at, span);
            }
            7 | 8 => self.cut(sim, at, other, span),
            9 => {
                sim.hold(host(at), host(other));
                self.later(span, Mend::Release(at, other));
            }
            10 => {
                let most = self.world.roll(20..400);
                sim.set_max_message_latency(Duration::from_millis(most));
                self.later(span, Mend::Latency);
            }
            11 => self.world.with(|state| {
                let until = state.now + Duration::from_millis(span);
                state.nodes[at].stalled_until = until;
            }),
            12 if up => {
                let after = self.world.roll(0..20);
                self.faulty_disk(at).fill_after(after);
                self.later(span, Mend::Disk(at));
            }
            13 if up => {
                let after = self.world.roll(0..20);
                self.faulty_disk(at).fail_syncs_after(after);
                self.later(span, Mend::Disk(at));
            }
            14 if up && self.world.with(|state| state.nodes[at].started) => {
                let after = self.world.roll(0..5);
                self.faulty_disk(at).flip_read_after(after);
            }
            15 => {
                let skew = self.world.roll(0..1_200_000) as i64 - 600_000;
                self.world.with(|state| {
                    state.nodes[at].skew = skew;
                    state.history.clocks_jumped = true;
                });
            }
            _ => {}
        }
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
            let after = self.world.roll(operations);
            let disk = self.world.with(|state| state.nodes[at].disk.clone());
            match self.world.roll(0..3) {
                // Renames that precede the sync may be lost.
                0 => disk.power_off_after_dir_syncs(self.world.roll(0..4)),
                _ => disk.power_off_after(after),
            }
        }
    }

    /// Takes several nodes down, or separates them from the others.
    pub fn begin_outage(&mut self, sim: &mut Sim<'_>, outage: Outage) {
        let mut others = self.world.present();
        let mut victims = Vec::new();
        for _ in 0..outage.nodes {
            victims.push(others.remove(self.world.roll(0..others.len() as u64) as usize));
        }
        let names: Vec<String> = victims.iter().copied().map(host).collect();
        self.world.note(&format!("{outage:?} of {names:?}"));
        let span = outage.lasts.as_millis() as u64;
        for &at in &victims {
            if !outage.partition {
                self.restart(sim, at, span);
                continue;
            }
            self.world.with(|state| state.cut_off = Some(at));
            for &other in &others {
                self.cut(sim, at, other, span);
                self.cut(sim, other, at, span);
            }
        }
    }

    fn cut(&mut self, sim: &mut Sim<'_>, from: usize, to: usize, span: u64) {
        sim.partition_oneway(host(from), host(to));
        self.later(span, Mend::Repair(from, to));
    }

    /// Ends every fault; the clocks stay wrong.
    pub fn heal(&mut self, sim: &mut Sim<'_>) {
        let mends: Vec<Mend> = std::mem::take(&mut self.mends).into_values().collect();
        for mend in mends {
            self.mend(sim, mend);
        }
        for at in self.world.present() {
            self.world.with(|state| {
                state.nodes[at].disk.mend();
                state.nodes[at].stalled_until = Duration::ZERO;
            });
        }
    }
}
