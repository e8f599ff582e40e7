//! Takes one run through its phases: forming, load with faults, draining, a sick node, and restoring the backups.

mod costs;
mod events;
mod sickness;

use std::time::Duration;

use turmoil::Sim;

use crate::exemptions::Exemption;
use crate::faults::{Faults, Recovery};
use crate::invariants::{self, InvariantChecker};
use crate::node::{self, LogSettings};
use crate::operator::Operator;
use crate::placement::{self, PlacementChecker};
use crate::plan::Scenario;
use crate::world::{Phase, World};
use crate::{bank, clients, env_number};

const TICK: Duration = Duration::from_millis(1);
/// Ticks between two decisions of the faults and the operator.
const ROUND: u64 = 100;
/// Longest time for the cluster to form, or to recover and deliver everything.
const DEADLINE: Duration = Duration::from_secs(90);
/// Longest time for a confirmed message to turn up after the queues are empty.
const LOSS_DEADLINE: Duration = Duration::from_secs(20);

struct Run<'a> {
    world: World,
    sim: Sim<'a>,
    faults: Faults,
    operator: Operator,
    checker: InvariantChecker,
    placement: PlacementChecker,
}

/// Returns the violation that ended the run. Other violations are recorded in the world.
pub fn run(world: &World) -> Result<(), String> {
    world.note(&format!("{:#?}", world.plan));
    let mut run = Run {
        world: world.clone(),
        sim: hosts(world),
        faults: Faults::new(world),
        operator: Operator::new(world),
        checker: InvariantChecker::default(),
        placement: PlacementChecker::default(),
    };
    if world.plan.idle {
        return run.measure_costs();
    }
    run.form()?;
    match world.plan.scenario {
        Scenario::Scheduling => run.run_events()?,
        _ => run.load()?,
    }
    run.drain()?;
    run.check_sick_node()?;
    run.restore()
}

fn hosts<'a>(world: &World) -> Sim<'a> {
    // A single node fills and recycles many segments between its power cuts.
    let single = world.plan.scenario == Scenario::Single;
    let log_settings = LogSettings {
        direct: world.pick(&[false, true]),
        segment_bytes: match single {
            true => 16 << 10,
            false => world.pick(&[32 << 10, 64 << 10]),
        },
        snapshot_every_bytes: match single {
            true => 32 << 10,
            false => world.pick(&[64 << 10, 256 << 10]),
        },
        keep_log_bytes: env_number("SIM_KEEP", world.pick(&[0, 0, 64 << 10, 1 << 20])),
    };
    let mut sim = turmoil::Builder::new()
        .rng_seed(world.seed)
        .tick_duration(TICK)
        .simulation_duration(Duration::from_secs(1 << 20))
        .min_message_latency(Duration::from_micros(100))
        .max_message_latency(Duration::from_millis(5))
        .tcp_capacity(1 << 16)
        .ephemeral_ports(1024..=25_000)
        .enable_random_order()
        .build();
    for at in 0..=world.plan.restore_node() {
        let host = world.clone();
        sim.host(node::name(at), move || {
            node::run_node(host.clone(), at, log_settings)
        });
        if at >= world.plan.founders {
            // A crashed host costs no time until it is started.
            sim.crash(node::name(at));
        }
    }
    let world = world.clone();
    sim.host("clients", move || clients::run_all(world.clone()));
    sim
}

impl Run<'_> {
    fn round(&mut self) -> Result<(), String> {
        let world = &self.world;
        // The restored node is another cluster, with terms and indexes of its own.
        let check_invariants = world.phase() < Phase::Restoring;
        for tick in 0..ROUND {
            let stepped = self.sim.step();
            stepped.map_err(|error| format!("a node ended with {error}"))?;
            world.with(|state| state.now = self.sim.elapsed());
            self.faults.step(&mut self.sim);
            if check_invariants && tick.is_multiple_of(5) {
                self.checker.check_leaders(world);
                InvariantChecker::check_replaced_states(world);
            }
        }
        if check_invariants {
            if (world.now().as_millis() as u64).is_multiple_of(2 * ROUND) {
                self.checker.check_states(world);
            }
            self.checker.check_checksums(world);
            self.checker.check_members(world);
            self.placement.check(world);
            self.operator
                .replace_removed_nodes(&mut self.sim, &mut self.faults);
        }
        self.operator.maybe_resume();
        Ok(())
    }

    /// Runs until a check passes. After `limit`, returns the check's error.
    fn run_until(
        &mut self,
        limit: Duration,
        check: impl Fn(&World) -> Result<(), String>,
    ) -> Result<(), String> {
        let end = self.world.now() + limit;
        loop {
            self.round()?;
            let checked = check(&self.world);
            if checked.is_ok() || self.world.now() > end {
                return checked;
            }
        }
    }

    fn run_for(&mut self, duration: Duration) -> Result<(), String> {
        let end = self.world.now() + duration;
        while self.world.now() < end {
            self.round()?;
        }
        Ok(())
    }

    fn form(&mut self) -> Result<(), String> {
        if self.world.plan.upgrades() {
            // Faults also hit the cluster while it forms.
            self.world.enter(Phase::Load);
            return Ok(());
        }
        let formed = self.run_until(DEADLINE, invariants::formed);
        formed.map_err(|reason| format!("the cluster does not form: {reason}"))?;
        self.world.enter(Phase::Declaring);
        self.run_until(DEADLINE, |world| match world.phase() {
            Phase::Load => Ok(()),
            _ => Err("the queues were not declared".to_owned()),
        })
    }

    fn load(&mut self) -> Result<(), String> {
        let (began, mut outage) = (self.world.now(), self.world.plan.outage);
        while self.world.now() < began + self.world.plan.load {
            self.round()?;
            if let Some(outage) = outage.take_if(|one| self.world.now() >= began + one.after) {
                self.faults.begin_outage(&mut self.sim, outage);
            }
            if !self.world.plan.only_outage {
                self.faults.maybe_inject(&mut self.sim);
                self.operator.maybe_act(&mut self.sim, &mut self.faults);
            }
        }
        Ok(())
    }

    fn drain(&mut self) -> Result<(), String> {
        self.world.enter(Phase::Draining);
        self.faults.heal(&mut self.sim);
        let recovered = self.run_until(DEADLINE, invariants::drained);
        recovered.map_err(|reason| format!("not recovered: {reason}"))?;
        self.run_until(LOSS_DEADLINE, |world| {
            invariants::drained(world).and_then(|()| invariants::consumed(world))
        })?;
        self.run_until(DEADLINE, bank::audited)?;
        // The controller balances the load only in an upgraded cluster.
        while self.operator.upgrade(&mut self.sim, &mut self.faults) {
            let recovered = self.run_until(DEADLINE, invariants::drained);
            recovered.map_err(|reason| format!("not recovered from an upgrade: {reason}"))?;
        }
        self.run_until(DEADLINE, invariants::expired)?;
        let settled = self.run_until(DEADLINE, placement::settled);
        settled.map_err(|reason| format!("not settled: {reason}"))?;
        let cleaned = self.run_until(DEADLINE, invariants::cleaned);
        cleaned.map_err(|reason| format!("disk space is not freed: {reason}"))?;
        invariants::count_exemptions(&self.world);
        self.run_until(DEADLINE, invariants::transactions_forgotten)?;
        // Leaders may check their sources only once a minute, so only every third seed waits for that.
        if self.world.seed.is_multiple_of(3) {
            self.run_until(2 * DEADLINE, invariants::sources_forgotten)?;
        } else if invariants::sources_forgotten(&self.world).is_err() {
            Exemption::SkipForgettingSources.count();
        }
        self.checker.check_states(&self.world);
        Ok(())
    }

    fn restore(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        let at = world.plan.restore_node();
        world.enter(Phase::Restoring);
        // Nothing that was scheduled for the old nodes applies any more.
        self.faults = Faults::new(&world);
        for backup in world.with(|state| std::mem::take(&mut state.backups)) {
            for old in world.present() {
                self.faults.stop(&mut self.sim, old);
                world.with(|state| state.nodes[old].present = false);
            }
            world.with(|state| state.nodes[at].present = true);
            // Consumers read what the stopped nodes had written.
            self.round()?;
            let restored = backup.restore(&world);
            restored.map_err(|reason| format!("a backup cannot be restored: {reason}"))?;
            self.faults.recover(&mut self.sim, Recovery::Start(at));
            let drained = self.run_until(DEADLINE, invariants::drained);
            drained.map_err(|reason| format!("the restored node does not drain: {reason}"))?;
            // Messages that were on their way to a consumer without acks count as neither ready nor unsettled. They return once the
            // restored node has given up on that consumer's node.
            self.run_until(LOSS_DEADLINE, |world| backup.check(world))?;
            let audited = self.run_until(DEADLINE, bank::audited);
            audited.map_err(|reason| format!("in a backup, {reason}"))?;
            backup.count_restored(&world);
        }
        Ok(())
    }
}
