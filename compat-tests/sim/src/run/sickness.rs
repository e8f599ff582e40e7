//! Makes one node of a settled cluster half-alive, and checks that the clients of the other nodes keep making [progress](crate::progress).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret::base::SetId;
use leveret::raft::Group;

use super::{DEADLINE, Run};
use crate::exemptions::Exemption;
use crate::placement;
use crate::progress::STEPS;
use crate::world::World;

/// The longest wait of a healthy node's client. The sick node's topology lease and an election take most of it.
const WAIT_MAX: Duration = Duration::from_secs(10);
const SICKNESS_DURATION: Duration = Duration::from_secs(14);
/// The time for which a node is down before it catches up, and for which addresses are swapped.
const DOWN_MS: u64 = 3000;
/// The duration of a write when all disks are slow.
const SLOW_WRITE: Duration = Duration::from_millis(2500);

#[derive(Clone, Copy, Debug)]
enum Sickness {
    HungDisk,
    /// Each write takes this many milliseconds.
    ThrottledDisk(u64),
    /// The node restarts, and catches up on a disk whose writes take this many milliseconds.
    SlowCatchUp(u64),
    /// Two nodes restart, and the name of each leads to the other for a while.
    SwappedAddresses,
    /// All disks are slow, so no node is sick.
    AllDisksSlow,
}

impl Run<'_> {
    pub(super) fn check_sick_node(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        let voters = placement::voters(&world);
        if Exemption::SkipSickNode.applies_if(voters.values().any(|voters| voters.len() < 3)) {
            return Ok(());
        }
        let delay_ms = world.pick(&[100, 400, 1500, 3000]);
        let sickness = world.pick(&[
            Sickness::HungDisk,
            Sickness::HungDisk,
            Sickness::ThrottledDisk(delay_ms),
            Sickness::ThrottledDisk(delay_ms),
            Sickness::SlowCatchUp(delay_ms),
            Sickness::SwappedAddresses,
            Sickness::AllDisksSlow,
        ]);
        world.with(|state| state.checks_progress = true);
        self.await_progress(DEADLINE)?;
        let result = self.suffer(sickness);
        world.with(|state| (state.checks_progress, state.counts.sick_nodes) = (false, 1));
        result.map_err(|reason| {
            format!(
                "{sickness:?}: {reason}; {}",
                crate::invariants::drained(&world).err().unwrap_or_default()
            )
        })
    }

    fn suffer(&mut self, sickness: Sickness) -> Result<(), String> {
        let world = self.world.clone();
        let (mut healthy, duration_ms) = (world.present(), SICKNESS_DURATION.as_millis() as u64);
        let at = healthy.remove(world.random_in(0..healthy.len() as u64) as usize);
        world.note(&format!("{sickness:?} of n{}", at + 1));
        match sickness {
            Sickness::HungDisk => self.faults.stall_disk(at, duration_ms),
            Sickness::ThrottledDisk(delay_ms) => {
                self.faults.throttle_disk(at, delay_ms, duration_ms)
            }
            Sickness::SlowCatchUp(delay_ms) => {
                self.faults.restart(&mut self.sim, at, DOWN_MS);
                self.faults.throttle_disk(at, delay_ms, duration_ms);
            }
            Sickness::SwappedAddresses => {
                self.faults
                    .swap_addresses(&mut self.sim, at, world.pick(&healthy), DOWN_MS);
                self.run_for(Duration::from_millis(DOWN_MS))?;
                return self.await_progress(WAIT_MAX);
            }
            Sickness::AllDisksSlow => return self.slow_down_all_disks(),
        }
        let began = world.now();
        while world.now() < began + SICKNESS_DURATION {
            self.round()?;
            let overdue = world.now().saturating_sub(WAIT_MAX);
            if overdue > began {
                check_progress(&world, &healthy, overdue)?;
            }
        }
        self.await_progress(DEADLINE)
    }

    /// No node may count as stalled, and only the controller may change a leader.
    fn slow_down_all_disks(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        // Leaders may still be returning to their preferred nodes.
        self.run_until(DEADLINE, placement::settled)?;
        self.run_for(WAIT_MAX / 2)?;
        // Two kinds of write end early, so that their disk rightly looks fast: one that has begun, and the blocking sync of a snapshot,
        // which the simulation cannot delay.
        let (began, mut known_terms) = (world.now(), terms(&world));
        let writing = replicas(&world, |group| group.log().busy_for()).into_iter();
        let mut early_writes: BTreeMap<_, _> = writing
            .filter_map(|(replica, busy)| busy.map(|_| (replica, began)))
            .collect();
        for at in world.present() {
            self.faults.throttle_disk(
                at,
                SLOW_WRITE.as_millis() as u64,
                WAIT_MAX.as_millis() as u64,
            );
        }
        let snapshot_indexes = || replicas(&world, |group| group.metrics().snapshot);
        let (mut snapshots, mut excused) = (snapshot_indexes(), BTreeSet::new());
        let mut elected = BTreeSet::new();
        while world.now() < began + WAIT_MAX {
            self.round()?;
            for (replica, index) in snapshot_indexes() {
                if snapshots.insert(replica, index) != Some(index) {
                    early_writes.insert(replica, world.now());
                }
            }
            for (at, cluster) in world.serving() {
                // A node may withdraw if the test writes of two others have ended early during its own.
                let look_fast = early_writes.iter().filter(|((other, set), time)| {
                    *set == SetId::TOPOLOGY
                        && *other != at
                        && world.now() <= **time + SLOW_WRITE + Duration::from_millis(500)
                });
                if cluster.monitor().is_stalled()
                    && excused.insert(at)
                    && !Exemption::StalledDiskAfterEarlyWrites.applies_if(look_fast.count() >= 2)
                {
                    return Err(format!("n{} counts as stalled", at + 1));
                }
            }
            for (set, term) in terms(&world) {
                // The leader of a set may resign if a member has looked fast before.
                let wrote_early = || early_writes.keys().any(|(_, other)| *other == set);
                if known_terms.insert(set, term) != Some(term)
                    && !Exemption::TermAfterEarlyWrite.applies_if(wrote_early())
                {
                    elected.insert(set);
                }
            }
        }
        let has_decided = world.with(|state| state.last_decision.0 + WAIT_MAX > began);
        if !elected.is_empty()
            && !Exemption::TermAfterStalledDisk.applies_if(!excused.is_empty())
            && !Exemption::TermAfterDecision.applies_if(has_decided)
        {
            return Err(format!("the sets {elected:?} have held an election"));
        }
        self.await_progress(DEADLINE)
    }

    /// Waits until the clients of all nodes have done a whole job.
    fn await_progress(&mut self, limit: Duration) -> Result<(), String> {
        let began = self.world.now();
        self.run_until(limit, |world| {
            check_progress(world, &world.present(), began)
        })
    }
}

/// Checks that each step has succeeded on each of the nodes after `since`.
fn check_progress(world: &World, nodes: &[usize], since: Duration) -> Result<(), String> {
    let last_success = |key: &(usize, _)| {
        world
            .with(|state| state.progress.get(key).copied())
            .unwrap_or_default()
    };
    let steps = nodes.iter().flat_map(|at| STEPS.map(|step| (*at, step)));
    match steps
        .min_by_key(last_success)
        .filter(|key| last_success(key) <= since)
    {
        Some(key @ (at, step)) => Err(format!(
            "n{} has had no {step:?} since {:?}",
            at + 1,
            last_success(&key)
        )),
        None => Ok(()),
    }
}

/// Returns the highest term of each broker set.
fn terms(world: &World) -> BTreeMap<SetId, u64> {
    let mut terms = BTreeMap::new();
    for ((_, set), term) in replicas(world, |group| group.metrics().term) {
        let highest = terms.entry(set).or_default();
        *highest = term.max(*highest);
    }
    terms.remove(&SetId::TOPOLOGY);
    terms
}

/// Returns a value of each replica, by its node and its set.
fn replicas<T>(world: &World, read: impl Fn(&Group) -> T) -> BTreeMap<(usize, SetId), T> {
    let mut values = BTreeMap::new();
    for (at, cluster) in world.serving() {
        let sets = cluster
            .sets()
            .filter_map(|(set, handle)| Some((set, handle.group()?)));
        for (set, group) in sets.chain([(SetId::TOPOLOGY, cluster.topology_group().clone())]) {
            values.insert((at, set), read(&group));
        }
    }
    values
}
