//! Random faults on real processes under load, followed by a check of everything that the clients observed.
//!
//! The test in this file puts three nodes under a heavy AMQP load. Besides the faults, operators move and spread queues, and nodes join and
//! leave. The test in [`features`] has more nodes, every queue feature, SQS clients and a paced load.
//!
//! Both run briefly by default. For a longer run, with `faults::nothing` or `faults::features` as the filter: `COMPAT_FAULT_MINUTES=30
//! cargo test --release -p compat-tests --test suites faults::features -- --nocapture`.
//!
//! - `COMPAT_FAULT_SEED=…` repeats the faults of the run that printed this seed.
//! - `COMPAT_FAULTS=KillLeader,CutLeader` selects kinds of faults.
//! - `COMPAT_KEEP=1` keeps the directories of a failed run.
//! - `COMPAT_DISCONNECTED_MS=2000` makes unreachable nodes lose their leases during faults. By default, leases mostly outlast them.
//! - `COMPAT_LOG=debug` sets the nodes' log level.
//!
//! Cutting links (network namespaces) and filling disks (a small tmpfs) need root. Moving clocks (a preloaded library) needs a C compiler.
//! Faults that the host does not support are skipped with a message. There are no retries.

mod features;

use crate::common::faults;
use crate::common::load;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use compat_tests::cluster::{ClusterSpec, Net, TestCluster};
use compat_tests::history::History;
use compat_tests::suite::skip;
use compat_tests::{SmallDisk, env_number, skip_on_external_broker};
use faults::{DISK_MIB, Fault, FaultTargets, Nemesis};
use load::queues::{QueueKind, declare_kinds, with_dead_letter_queues};
use load::{Load, LoadPlan, depth, drain};
use rand::SeedableRng;
use rand::rngs::StdRng;

/// A disconnect timeout longer than any fault, so that a lease ends only with its consumer. A redelivery after a committed ack is then a
/// broker bug. The messages held by a permanently lost node are requeued after this time.
const OUTLASTS_FAULTS_MS: u64 = 12_000;
const SHORT: Duration = Duration::from_secs(30);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(40);
const KINDS: [QueueKind; 8] = [
    QueueKind::Plain,
    QueueKind::Plain,
    QueueKind::Plain,
    QueueKind::NoAck,
    QueueKind::NoAck,
    QueueKind::Expires,
    QueueKind::Overflows,
    QueueKind::Refuses,
];
/// Between two faults, every queue must confirm this many messages within the recovery timeout.
const CONFIRMS_BETWEEN: usize = 20;
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time for which a node has been unreachable when that is logged, and the further time until it learns that its leases were revoked.
const UNREACHABLE_BEFORE_LOG_MS: u32 = 3_000;
const REVOCATION_DELAY_MS: u32 = 2_000;
const VIOLATIONS_SHOWN: usize = 10;
const LOG_LINES_SHOWN: usize = 120;

type Settings = Vec<(&'static str, String)>;

fn settings(disconnected_ms: u64) -> Settings {
    let mut settings = vec![
        // Small, so that segments are sealed and snapshots taken while faults happen.
        ("leveret.segment_size", "1MiB".to_owned()),
        ("leveret.snapshot_every", "2MiB".to_owned()),
        ("disk_free_limit.absolute", "1MB".to_owned()),
        ("consumer_disconnected_timeout", disconnected_ms.to_string()),
    ];
    if let Ok(level) = std::env::var("COMPAT_LOG") {
        settings.push(("log.console.level", level));
    }
    settings
}

/// Creates a cluster that supports as many kinds of faults as the host allows. Also returns whether links can be cut, whether clocks can be
/// moved, and the small disks.
fn fault_environment(
    nodes: usize,
    settings: &Settings,
) -> (TestCluster, bool, bool, Vec<SmallDisk>) {
    // Leave room for a node that joins later.
    let net = Net::namespaces(nodes + 1);
    let links = net.is_some();
    let disks: Vec<SmallDisk> = (0..nodes)
        .map_while(|_| SmallDisk::mount(DISK_MIB))
        .collect();
    let mut spec = ClusterSpec {
        nodes,
        settings: settings.clone(),
        ..ClusterSpec::default()
    };
    if disks.len() == nodes {
        spec.data = disks.iter().map(|disk| disk.create_dir().keep()).collect();
    }
    let net = net.unwrap_or_else(|| Net::loopback(nodes + 1));
    let mut cluster = TestCluster::on(net, &spec);
    let clocks = cluster.enable_clock_skew();
    if let Err(reason) = &clocks {
        skip("clocks", &format!("clocks cannot be moved: {reason}"));
    }
    let disks = if disks.len() == nodes {
        disks
    } else {
        Vec::new()
    };
    (cluster, links, clocks.is_ok(), disks)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_confirmed_is_lost_whatever_fails() {
    if skip_on_external_broker("faults") {
        return;
    }
    let seed = env_number("COMPAT_FAULT_SEED", rand::random());
    println!("COMPAT_FAULT_SEED={seed}");
    let minutes = env_number("COMPAT_FAULT_MINUTES", 0);
    let length = if minutes == 0 {
        SHORT
    } else {
        Duration::from_secs(60 * minutes)
    };
    let disconnected_ms = env_number("COMPAT_DISCONNECTED_MS", OUTLASTS_FAULTS_MS);
    let settings = settings(disconnected_ms);
    let (mut cluster, links, clocks, disks) = fault_environment(3, &settings);
    cluster.start_all();
    cluster.wait_balanced();
    let names = declare_kinds(&cluster.url(0), "fault", &KINDS).await;
    let queues = with_dead_letter_queues(&names, &KINDS);
    let history = Arc::new(History::default());
    let urls = (0..4).map(|node| cluster.url(node)).collect();
    let mut plan = LoadPlan::new(urls, names, &[0, 1, 2]);
    plan.kinds = KINDS.to_vec();
    (plan.publishers, plan.consumers) = (2, 2);
    plan.timeout = Duration::from_secs(20);
    plan.requeue_one_in = 97;
    plan.rules.disconnect_ends_leases = disconnected_ms < OUTLASTS_FAULTS_MS;
    let mut load = Load::start(plan.clone(), Arc::clone(&history));
    let rng = StdRng::seed_from_u64(seed);
    let mut new_node_clients = plan.clone();
    (new_node_clients.publish_at, new_node_clients.consume_at) = (vec![3], vec![3]);
    (new_node_clients.publishers, new_node_clients.consumers) = (1, 1);
    let targets = FaultTargets::new(queues.clone(), KINDS.len(), settings, new_node_clients);
    let mut nemesis = Nemesis::new(rng, Arc::clone(&history), links, clocks, disks, targets);
    wait_for_recovery(&load, "before the first fault").await;
    let begin = Instant::now();
    let mut slowest: BTreeMap<Fault, u32> = BTreeMap::new();
    while begin.elapsed() < length {
        let left = length.saturating_sub(begin.elapsed());
        let (fault, description) = nemesis.inject_next(&mut cluster, left).await;
        let recovered = wait_for_recovery(&load, &description).await;
        let slowest = slowest.entry(fault).or_default();
        *slowest = recovered.max(*slowest);
        println!(
            "{:>4} s: {description}; all queues confirm after {recovered} ms",
            begin.elapsed().as_secs()
        );
    }
    let errors = load.errors().len();
    load.stop_publishing().await;
    let drained = Instant::now();
    wait_until_empty(&cluster, &queues, DRAIN_TIMEOUT).await;
    let mut report = drain(&mut load, DRAIN_TIMEOUT).await;
    let ended = record_lease_revocations(&cluster, &history, &nemesis);
    if ended > 0 {
        println!("leases of unreachable nodes were revoked {ended} times");
        plan.rules.disconnect_ends_leases = true;
        report = compat_tests::history::check(&history, plan.rules);
    }
    println!("faults: {:?}", nemesis.counts);
    println!("slowest recovery after each, ms: {slowest:?}");
    println!("{report}");
    println!(
        "{errors} connections broke; drained in {} ms",
        drained.elapsed().as_millis()
    );
    if !report.is_clean() {
        diagnose_loss(&cluster, plan, &history).await;
        for (message, text) in report.violations.iter().take(VIOLATIONS_SHOWN) {
            println!("  {message:?}: {text}");
        }
    }
    assert!(report.is_clean(), "seed {seed}");
    cluster.wait_caught_up(RECOVERY_TIMEOUT);
    for queue in &queues {
        for node in 0..3 {
            assert_eq!(
                depth(&cluster.url(node), queue).await,
                0,
                "{queue} at {node}"
            );
        }
    }
}

/// Waits until all queues are empty. It gives up after `limit`, because the history check reports what is wrong.
async fn wait_until_empty(cluster: &TestCluster, queues: &[String], limit: Duration) {
    let begin = Instant::now();
    for queue in queues {
        while begin.elapsed() < limit && depth(&cluster.url(0), queue).await > 0 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Helps to tell lost messages from stuck ones: prints the nodes' state, and tries again with new consumers.
async fn diagnose_loss(cluster: &TestCluster, mut plan: LoadPlan, history: &Arc<History>) {
    for node in 0..cluster.len() {
        for queue in &plan.queues {
            let ready = depth(&plan.urls[node], queue).await;
            println!("  node {node}, {queue}: {ready} ready");
        }
        println!("  {:?}", cluster.sets(node));
        for command in [
            "rabbitmqctl -q list_queues name messages_ready messages_unacknowledged consumers",
            "rabbitmqctl -q list_consumers",
        ] {
            match cluster.run_tool(node, command) {
                Ok(output) | Err(output) => println!("{output}"),
            }
        }
        // Leave out the hundreds of lines about connections.
        let log = cluster.log(node);
        let lines = log.lines().filter(|line| !line.contains("connection"));
        let lines: Vec<&str> = lines.collect();
        let from = lines.len().saturating_sub(LOG_LINES_SHOWN);
        println!("node {node} logged\n{}", lines[from..].join("\n"));
    }
    plan.publishers = 0;
    let mut again = Load::start(plan, Arc::clone(history));
    let report = drain(&mut again, Duration::from_secs(20)).await;
    println!("with new consumers: {report}");
}

/// Records in the history the lease revocations found in the logs, and returns their number. On a busy host, the controller may declare a
/// node unreachable without an injected fault, which explains the redeliveries at that time.
fn record_lease_revocations(cluster: &TestCluster, history: &History, nemesis: &Nemesis) -> usize {
    let mut count = 0;
    for log in (0..cluster.len()).map(|node| cluster.log(node)) {
        for line in log.lines() {
            let Some((_, rest)) = line.split_once("a node is unreachable; ending its leases node=")
            else {
                continue;
            };
            let id = rest
                .split(' ')
                .next()
                .and_then(|id| id.parse::<u64>().ok())
                .and_then(|id| nemesis.node_by_id(id));
            if let (Some(node), Some(at)) = (id, history.time_of_log_line(line)) {
                history.record_past_fault(
                    node,
                    at.saturating_sub(UNREACHABLE_BEFORE_LOG_MS),
                    at + REVOCATION_DELAY_MS,
                );
                count += 1;
            }
        }
    }
    count
}

/// Waits until every queue confirms again. Returns the elapsed milliseconds.
async fn wait_for_recovery(load: &Load, after: &str) -> u32 {
    let from = load.now_ms();
    let begin = Instant::now();
    while load.min_confirms_since(from) < CONFIRMS_BETWEEN {
        assert!(
            begin.elapsed() < RECOVERY_TIMEOUT,
            "no confirms after {after}"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    load.now_ms() - from
}
