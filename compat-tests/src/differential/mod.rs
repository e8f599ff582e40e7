//! The differential test: runs the same programs on Leveret and on RabbitMQ, and compares the results.
//!
//! No written list of RabbitMQ's rules is complete, so RabbitMQ itself is the oracle. [`generate`] makes programs from seeds, and
//! [`lockstep`] runs one on both brokers and compares after each step. [`side`] is one broker's run, [`known`] lists the accepted
//! differences, and [`framing`] has fixed cases of malformed frames. [`compare`] runs many seeds and shrinks the failures.
//!
//! A difference counts only if every repetition reproduces it. The test covers what a client sees over AMQP 0-9-1, on one node and without
//! restarts.

pub mod alphabet;
pub mod client;
pub mod framing;
pub mod generate;
pub mod known;
pub mod lockstep;
pub mod names;
pub mod observer;
pub mod program;
pub mod rng;
pub mod side;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use lockstep::{BrokerPair, Difference, difference_persists, reproduce_difference, run, shrink};
use program::Step;

/// The number of runs that must reproduce a difference.
const REPETITIONS: usize = 3;
/// The number of programs shrunk for each kind of difference.
const SHRUNK_PER_KIND: usize = 1;

/// The results of many programs.
#[derive(Default)]
pub struct Report {
    /// Programs that were run.
    pub programs: u64,
    /// Steps of those programs.
    pub steps: u64,
    /// Programs that differed once and not again.
    pub flaky: Vec<u64>,
    /// Seeds whose difference is listed in [`known::EXPLAINED`], by its description.
    pub explained: BTreeMap<&'static str, Vec<u64>>,
    /// For each kind of difference, its seeds and the text of a shrunk program.
    pub kinds: BTreeMap<String, (Vec<u64>, String)>,
}

/// Runs the programs of `count` seeds from `first` on, each pair in a thread of its own.
///
/// # Panics
/// When a broker cannot be reached.
#[must_use]
pub fn compare(pairs: &[BrokerPair], first: u64, count: u64) -> Report {
    let next = AtomicU64::new(first);
    let report = Mutex::new(Report::default());
    std::thread::scope(|scope| {
        for pair in pairs {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + count {
                        break;
                    }
                    compare_seed(pair, seed, &report);
                }
            });
        }
    });
    report.into_inner().unwrap_or_else(PoisonError::into_inner)
}

fn lock(report: &Mutex<Report>) -> MutexGuard<'_, Report> {
    report.lock().unwrap_or_else(PoisonError::into_inner)
}

fn compare_seed(pair: &BrokerPair, seed: u64, report: &Mutex<Report>) {
    let program = generate::program(seed);
    let found = run(pair, &program).unwrap_or_else(|error| panic!("seed {seed}: {error}"));
    {
        let mut report = lock(report);
        report.programs += 1;
        report.steps += program.len() as u64;
    }
    let Some(found) = found else { return };
    let already_shrunk = {
        let mut report = lock(report);
        let entry = report.kinds.get_mut(&found.kind);
        entry.is_some_and(|(seeds, _)| {
            let already_shrunk = seeds.len() >= SHRUNK_PER_KIND;
            if already_shrunk {
                seeds.push(seed);
            }
            already_shrunk
        })
    };
    if already_shrunk {
        return;
    }
    match confirm_and_shrink(pair, &program).unwrap_or_else(|error| panic!("seed {seed}: {error}"))
    {
        None => {
            println!("seed {seed}: differed once and not again\n{}", found.text);
            lock(report).flaky.push(seed);
        }
        Some((program, found)) => {
            if let Some(row) = known::explained(&program, &found) {
                let mut report = lock(report);
                report
                    .explained
                    .entry(row.description)
                    .or_default()
                    .push(seed);
                return;
            }
            let text = format!("{}  differs:\n{}", program::text(&program), found.text);
            println!("seed {seed}: {}\n{text}", found.kind);
            let mut report = lock(report);
            let entry = report.kinds.entry(found.kind).or_insert((Vec::new(), text));
            entry.0.push(seed);
        }
    }
}

/// Shrinks a program, provided that it differs in every repetition.
fn confirm_and_shrink(
    pair: &BrokerPair,
    program: &[Step],
) -> Result<Option<(Vec<Step>, Difference)>, String> {
    let Some(found) = reproduce_difference(pair, program, REPETITIONS - 1)? else {
        return Ok(None);
    };
    let (program, found) = shrink(pair, program, found)?;
    let is_confirmed = reproduce_difference(pair, &program, REPETITIONS)?.is_some()
        && (known::explained(&program, &found).is_some() || difference_persists(pair, &program)?);
    Ok(is_confirmed.then_some((program, found)))
}

impl std::fmt::Display for Report {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(
            out,
            "{} programs, {} steps, {} flaky {:?}, {} kinds of differences",
            self.programs,
            self.steps,
            self.flaky.len(),
            self.flaky,
            self.kinds.len()
        )?;
        for (description, seeds) in &self.explained {
            writeln!(
                out,
                "explained, {} seeds {seeds:?}: {description}",
                seeds.len()
            )?;
        }
        for (kind, (seeds, text)) in &self.kinds {
            let shown = &seeds[..seeds.len().min(8)];
            writeln!(out, "\n{} seeds, {shown:?}: {kind}\n{text}", seeds.len())?;
        }
        Ok(())
    }
}
