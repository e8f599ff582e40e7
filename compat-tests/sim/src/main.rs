//! A deterministic simulation of a cluster: one to fifty nodes in one thread, with one seed and virtual time.
//!
//! Each node runs the real broker without its listeners, with real Raft groups and real logs, over tonic on turmoil's network and over a
//! disk in memory. The seed chooses the cluster and its queues ([`plan`]). The [`clients`] of five protocols then work while [`faults`] occur and
//! an [`operator`] changes the cluster. After all faults have ended, the cluster must recover and deliver every confirmed message. One node
//! then becomes sick while the others must make [`progress`]. Finally the backups are restored and checked.
//! A panic in any task fails the run.
//!
//! - `SIM_SEED=n` runs one seed. Otherwise `SIM_SEEDS` seeds (20) run, starting at `SIM_FIRST` (1). Each gets its own process, because the
//!   seed controls the process-wide RNG.
//! - `SIM_SECONDS` is the duration of the load and the faults (20).
//! - `SIM_TRACE=1` prints every event, and `SIM_LOG=leveret=debug` prints the nodes' logs.
//! - `SIM_TINY` overrides the seed's choice of [`tiny`] limits: `none`, `quarter`, `all`, or a list of texts with commas. A limit is then
//!   tiny if the `file:line` of its declaration contains one of them.
//! - `SIM_NODES` overrides the number of nodes in the scheduling scenario.
//! - `SIM_IDLE=1` only measures the traffic between idle nodes that have default settings, and the cost of a binding.
//! - `SIM_WITHOUT_LEASES=1` turns topology leases off, so that the check of [`routing`] fails.
//! - `SIM_KEEP` overrides the number of log bytes that are kept behind a snapshot.
//!
//! The simulation does not cover real sockets, TLS, initial peer discovery or older binaries.

mod amqp;
mod amqp10;
mod backup;
mod bank;
mod bucket;
mod clients;
mod consumer;
mod disk;
mod exemptions;
mod faults;
mod history;
mod invariants;
mod jobs;
mod links;
mod mqtt;
mod net;
mod node;
mod operator;
mod pipeline;
mod placement;
mod plan;
mod progress;
mod publisher;
mod queues;
mod removals;
mod routing;
mod run;
mod socket;
mod sqs;
mod stall;
mod stream;
mod tiny;
mod transactions;
mod world;

use std::collections::BTreeMap;
use std::process::{ExitCode, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use leveret::base::Timestamp;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use crate::world::World;

static WORLD: OnceLock<World> = OnceLock::new();

fn env_number(name: &str, default: u64) -> u64 {
    let set = std::env::var(name).ok().and_then(|text| text.parse().ok());
    set.unwrap_or(default)
}

fn wall() -> Timestamp {
    WORLD.get().map_or(Timestamp(0), node::wall)
}

fn main() -> ExitCode {
    match std::env::var("SIM_SEED")
        .ok()
        .and_then(|text| text.parse().ok())
    {
        Some(seed) => run_seed(seed),
        None => run_seeds(env_number("SIM_FIRST", 1), env_number("SIM_SEEDS", 20)),
    }
}

/// Runs seeds one after the other, each in its own process.
fn run_seeds(first: u64, count: u64) -> ExitCode {
    let Ok(own) = std::env::current_exe() else {
        return ExitCode::FAILURE;
    };
    let (mut failed, mut exempted) = (Vec::new(), BTreeMap::<String, u64>::new());
    for seed in first..first + count {
        let ran = std::process::Command::new(&own)
            .env("SIM_SEED", seed.to_string())
            .stderr(Stdio::inherit())
            .output();
        if let Ok(output) = &ran {
            let line = String::from_utf8_lossy(&output.stdout);
            print!("{line}");
            for (name, count) in exemptions::parse(&line) {
                *exempted.entry(name.to_owned()).or_default() += count;
            }
        }
        if !ran.is_ok_and(|output| output.status.success()) {
            eprintln!(
                "seed {seed} failed; again: SIM_SEED={seed} SIM_TRACE=1 {}",
                own.display()
            );
            failed.push(seed);
        }
    }
    eprintln!("all exemptions: {exempted:?}");
    eprintln!("{count} seeds from {first}, failed: {failed:?}");
    match failed.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

/// Timestamps the nodes' log lines with the simulated time.
struct SimulatedTimer;

impl FormatTime for SimulatedTimer {
    fn format_time(&self, out: &mut Writer<'_>) -> std::fmt::Result {
        let now = turmoil::sim_elapsed().unwrap_or_default();
        write!(out, "{:>10.3}", now.as_secs_f64())
    }
}

fn run_seed(seed: u64) -> ExitCode {
    let tiny = tiny::choose(seed);
    // Exit on any panic, because tokio would continue without the panicked task.
    std::panic::set_hook(Box::new(move |panic| {
        eprintln!("seed {seed}: {panic}");
        tiny::report(seed);
        std::process::exit(101);
    }));
    if let Ok(filter) = std::env::var("SIM_LOG") {
        // Initialise logging on another thread and before the RNG is seeded, so that logging does not change the run.
        let begin = std::thread::spawn(move || {
            tracing_subscriber::fmt()
                .with_env_filter(filter)
                .with_timer(SimulatedTimer)
                .with_ansi(false)
                .with_writer(std::io::stderr)
                .init();
        });
        begin.join().expect("a valid log filter");
    }
    mad_turmoil::rand::set_rng(rand::SeedableRng::seed_from_u64(seed));
    let _clocks = mad_turmoil::time::SimClocksGuard::init();
    let load = Duration::from_secs(env_number("SIM_SECONDS", 20));
    if leveret::base::SIMULATED.set(wall).is_err()
        || leveret::cluster::peer::wire::DIAL.set(net::dial).is_err()
    {
        return ExitCode::FAILURE;
    }
    leveret::cluster::peer::wire::WITHOUT_LEASES.store(
        env_number("SIM_WITHOUT_LEASES", 0) > 0,
        std::sync::atomic::Ordering::Relaxed,
    );
    let world = WORLD.get_or_init(|| World::new(seed, load)).clone();
    let begun = uptime();
    if let Err(violation) = run::run(&world) {
        world.violation(violation);
    }
    let took = uptime() - begun;
    let (violations, counts, now) =
        world.with(|state| (state.violations.clone(), state.counts, state.now));
    for violation in violations.iter().take(10) {
        eprintln!("seed {seed}: {violation}");
    }
    if !violations.is_empty() {
        tiny::report(seed);
    }
    println!(
        "seed {seed} {:?} of {} tiny {tiny} trace {:016x} simulated {:.1} s in {took:.1} s {counts:?} {} violations {}",
        world.plan.scenario,
        world.plan.founders,
        world.trace(),
        now.as_secs_f64(),
        exemptions::summary(),
        violations.len(),
    );
    match violations.is_empty() {
        true => ExitCode::SUCCESS,
        false => ExitCode::FAILURE,
    }
}

/// Returns real elapsed seconds from `/proc/uptime`, because the process's clocks are simulated.
fn uptime() -> f64 {
    let text = std::fs::read_to_string("/proc/uptime").unwrap_or_default();
    let first = text.split(' ').next().and_then(|word| word.parse().ok());
    first.unwrap_or(0.0)
}
