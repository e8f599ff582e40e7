//! The short simulation run: a fixed set of seeds, and a determinism check.

use std::io::Read;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, mpsc};
use std::thread;
use std::time::Duration;

/// Any eight consecutive seeds cover all kinds of run. Seed 17 adds an upgrade, 32 a disk that fails reads, and 15 a failover.
const SEEDS: [u64; 14] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 17, 32, 15];
/// Minimum totals over all seeds. A lower count means that a client or a check has stopped working.
const MINIMUM_COUNTS: [(&str, u64); 35] = [
    ("confirmed", 5_000),
    ("ordered", 2_000),
    ("retries", 500),
    ("dead_letters", 500),
    ("sqs", 300),
    ("mqtt", 200),
    ("retained", 10),
    ("amqp10", 100),
    ("stream", 300),
    ("commits", 100),
    ("transfers", 200),
    ("joint_transfers", 5),
    ("results", 50),
    ("ordered_dead_letters", 50),
    ("interrupted_commits", 3),
    ("routed", 50),
    ("limited", 20),
    ("keyed", 10),
    ("prioritised", 100),
    ("auto_acked", 100),
    ("linked", 100),
    ("pooled", 50),
    ("read_faults", 2),
    ("removals", 2),
    ("abandoned", 20),
    ("restored", 300),
    ("block_files", 5),
    ("objects", 10),
    ("moves", 5),
    ("load_moves", 2),
    ("spreads", 1),
    ("failovers", 1),
    ("disk_moves", 1),
    ("crashes", 20),
    ("sick_nodes", 8),
];
/// A seed takes seconds; one that takes this long is stuck.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs one seed. Returns whether it passed, and its summary line. Violations go to standard error.
fn run(seed: u64) -> (bool, String) {
    let mut child = Command::new(env!("CARGO_BIN_EXE_leveret-sim"))
        .env("SIM_SEED", seed.to_string())
        .env("SIM_SECONDS", "8")
        .env("SIM_NODES", "5")
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdout = child.stdout.take().unwrap();
    let (tx, ended) = mpsc::channel();
    let reader = thread::spawn(move || {
        let mut line = String::new();
        stdout.read_to_string(&mut line).unwrap();
        // The receiver may have timed out already.
        tx.send(()).ok();
        line
    });
    if ended.recv_timeout(SEED_TIMEOUT).is_err() {
        child.kill().unwrap();
        eprintln!("seed {seed} is stuck");
    }
    let passed = child.wait().unwrap().success();
    (passed, reader.join().unwrap())
}

/// The word that follows `key` in the last line of a run.
fn word_after<'a>(line: &'a str, key: &str) -> &'a str {
    let rest = line.split(key).nth(1).unwrap();
    rest.split([' ', ',']).next().unwrap()
}

#[test]
fn no_confirmed_message_is_lost_with_any_seed() {
    let (next, lines) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
    let work = || {
        while let Some(&seed) = SEEDS.get(next.fetch_add(1, Ordering::Relaxed)) {
            let (passed, line) = run(seed);
            assert!(passed, "seed {seed}: {line}");
            print!("{line}");
            lines.lock().unwrap().push(line);
        }
    };
    let cores = thread::available_parallelism().map_or(1, usize::from);
    // The scope propagates a panic of any thread.
    thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(work);
        }
    });
    let lines = lines.into_inner().unwrap();
    for (name, minimum) in MINIMUM_COUNTS {
        let count = |line: &String| word_after(line, &format!(" {name}: ")).parse::<u64>();
        let total: u64 = lines.iter().map(|line| count(line).unwrap()).sum();
        assert!(
            total >= minimum,
            "the seeds did too little: {name} is {total}"
        );
    }
}

#[test]
fn trace_is_determined_by_the_seed() {
    // Seed 10 has three nodes, SQS clients and backups.
    let trace = |seed| word_after(&run(seed).1, "trace ").to_owned();
    let (one, again, other) = (trace(10), trace(10), trace(9));
    assert_eq!(one, again);
    assert_ne!(one, other);
}

#[test]
fn routing_check_fails_without_topology_leases() {
    let settings = [
        ("SIM_SEED", "10"),
        ("SIM_SECONDS", "8"),
        ("SIM_WITHOUT_LEASES", "1"),
    ];
    let output = Command::new(env!("CARGO_BIN_EXE_leveret-sim"))
        .envs(settings)
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&output.stderr).contains("outdated route"));
}
