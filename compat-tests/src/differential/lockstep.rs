//! Runs one program on two brokers, step by step.
//!
//! Brokers are asynchronous, so two independently recorded traces would differ by chance. Instead, each step is sent to both, and both are
//! polled until their views match. Only a mismatch that lasts for `CONVERGENCE_TIMEOUT` is a difference. Agreement costs no waiting, and
//! the next step finds both brokers in the same state.
//!
//! A race inside a broker can still cause a difference, so [`reproduce_difference`] repeats the program before it is reported.

use std::fmt::Write as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::alphabet::EXCHANGES;
use super::client::Address;
use super::program::{Action, Step};
use super::side::{Side, View};

/// The time allowed for the two brokers' views to match.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The same for the last run before a difference is reported. It allows for a broker that is slow on a busy host.
const FINAL_CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Longer than the short TTL in [`super::alphabet`], so that such messages have expired on both brokers before they are compared.
const EXPIRY_WAIT: Duration = Duration::from_millis(40);
const POLL_INTERVAL: Duration = Duration::from_millis(4);

/// The oracle, and the broker that is tested.
#[derive(Clone, Debug)]
pub struct BrokerPair {
    /// The oracle.
    pub oracle: Address,
    /// The broker that is tested.
    pub ours: Address,
}

/// The point at which two brokers diverged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Index of the step.
    pub step: usize,
    /// The lines that only the oracle showed, and those that only Leveret showed.
    pub text: String,
    /// Classifies the difference: the first lines that differ, without numbers. Each kind is reported once.
    pub kind: String,
    /// The first differing line of the oracle and of Leveret; empty if a broker has no more lines.
    pub lines: (String, String),
}

/// Runs a program on both brokers.
///
/// # Errors
/// If a broker is unreachable. That aborts the comparison and does not count as a difference.
pub fn run(pair: &BrokerPair, program: &[Step]) -> Result<Option<Difference>, String> {
    run_with_timeout(pair, program, CONVERGENCE_TIMEOUT)
}

/// Whether a program still differs if the brokers have [`FINAL_CONVERGENCE_TIMEOUT`] for each step.
///
/// # Errors
/// As [`run`].
pub(super) fn difference_persists(pair: &BrokerPair, program: &[Step]) -> Result<bool, String> {
    Ok(run_with_timeout(pair, program, FINAL_CONVERGENCE_TIMEOUT)?.is_some())
}

fn run_with_timeout(
    pair: &BrokerPair,
    program: &[Step],
    timeout: Duration,
) -> Result<Option<Difference>, String> {
    static RUNS: AtomicU64 = AtomicU64::new(0);
    let number = RUNS.fetch_add(1, Ordering::Relaxed);
    let prefix = format!("D{:x}x{number:x}-", std::process::id());
    let mut oracle =
        Side::new(&pair.oracle, &prefix).map_err(|error| format!("oracle: {error}"))?;
    let mut ours = Side::new(&pair.ours, &prefix).map_err(|error| format!("ours: {error}"))?;
    let mut found = None;
    let short_lived = program.iter().any(Step::is_short_lived);
    for (index, step) in program.iter().enumerate() {
        oracle
            .perform(step)
            .map_err(|error| format!("oracle: {error}"))?;
        ours.perform(step)
            .map_err(|error| format!("ours: {error}"))?;
        if let Action::Wait(ms) = step.action {
            std::thread::sleep(Duration::from_millis(ms));
        } else if short_lived {
            std::thread::sleep(EXPIRY_WAIT);
        }
        if let Some((theirs, own)) = await_agreement(&mut oracle, &mut ours, timeout) {
            found = Some(difference(index, &theirs, &own));
            break;
        }
    }
    let exchanges: Vec<String> = EXCHANGES.iter().map(|name| (*name).to_owned()).collect();
    oracle.clean_up(&exchanges);
    ours.clean_up(&exchanges);
    Ok(found)
}

/// Polls until the views match. Returns both views if they still differ at the timeout.
fn await_agreement(oracle: &mut Side, ours: &mut Side, timeout: Duration) -> Option<(View, View)> {
    let deadline = Instant::now() + timeout;
    loop {
        oracle.sync();
        ours.sync();
        let (theirs, own) = (oracle.view(), ours.view());
        if theirs == own {
            return None;
        }
        if Instant::now() > deadline {
            return Some((theirs, own));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn difference(step: usize, theirs: &View, own: &View) -> Difference {
    let (mut text, mut kind) = (String::new(), String::new());
    let mut lines = (String::new(), String::new());
    let keys: std::collections::BTreeSet<&String> = theirs.keys().chain(own.keys()).collect();
    for key in keys {
        let empty = Vec::new();
        let (left, right) = (
            theirs.get(key).unwrap_or(&empty),
            own.get(key).unwrap_or(&empty),
        );
        if left == right {
            continue;
        }
        let same = left
            .iter()
            .zip(right)
            .take_while(|(left, right)| left == right)
            .count();
        writeln!(text, "    {key}, after {same} that are equal:").expect("writing to a string");
        for (broker, lines) in [("oracle", left), ("ours  ", right)] {
            let rest = &lines[same..];
            for line in rest.iter().take(4) {
                writeln!(text, "      {broker} {line}").expect("writing to a string");
            }
            if rest.is_empty() {
                writeln!(text, "      {broker} (nothing)").expect("writing to a string");
            }
        }
        let first = |lines: &[String]| {
            lines
                .get(same)
                .map_or_else(|| "nothing".into(), |line| outline(line))
        };
        if kind.is_empty() || !key.starts_with("queue ") {
            kind = format!("{} | {}", first(left), first(right));
            let line = |lines: &[String]| lines.get(same).cloned().unwrap_or_default();
            lines = (line(left), line(right));
        }
    }
    Difference {
        step,
        text,
        kind,
        lines,
    }
}

/// Strips digits, which depend on the seed, from a line and truncates it.
fn outline(line: &str) -> String {
    let line: String = line
        .chars()
        .filter(|letter| !letter.is_ascii_digit())
        .collect();
    let cut = line.find(" text=").map_or(60, |start| start + 70);
    line.chars().take(cut).collect()
}

/// The difference of a program, when it shows in each of `times` runs.
///
/// # Errors
/// As [`run`].
pub fn reproduce_difference(
    pair: &BrokerPair,
    program: &[Step],
    times: usize,
) -> Result<Option<Difference>, String> {
    let mut last = None;
    for _ in 0..times {
        last = run(pair, program)?;
        if last.is_none() {
            break;
        }
    }
    Ok(last)
}

/// Removes every step that is not needed to reproduce the difference. Returns the smaller program and its difference.
///
/// # Errors
/// As [`run`].
pub fn shrink(
    pair: &BrokerPair,
    program: &[Step],
    found: Difference,
) -> Result<(Vec<Step>, Difference), String> {
    let mut program = program[..=found.step].to_vec();
    let mut found = found;
    let mut size = program.len().div_ceil(2);
    while size >= 1 {
        let mut start = 0;
        while start < program.len() && program.len() > 1 {
            let deadline = (start + size).min(program.len());
            let mut fewer = program.clone();
            fewer.drain(start..deadline);
            match run(pair, &fewer)? {
                Some(smaller) if smaller.kind == found.kind => {
                    fewer.truncate(smaller.step + 1);
                    program = fewer;
                    found = smaller;
                }
                _ => start = deadline,
            }
        }
        size /= 2;
    }
    Ok((program, found))
}
