//! A cluster of three processes: the guarantees for clients and operators when a node starts, stops or is paused.
//!
//! - To kill the leader fifty times: `COMPAT_LEADER_KILLS=50 cargo test --release -p compat-tests --test suites a_killed_leader --
//!   --nocapture`.
//! - To kill nodes repeatedly during startup: `COMPAT_START_KILLS=100 cargo test --release -p compat-tests --test suites killed_soon_after
//!   -- --nocapture`. The timing comes from the printed seed, `COMPAT_START_SEED=…`.
//! - `COMPAT_KEEP=1` keeps the directories of a failed run.

mod delayed_exchange;
mod divergence;
mod failed_node;
mod idle;
mod lagging;
mod lost_node;
use crate::common::load;
mod moving;
mod observed;
mod ordered_move;
mod over_http;
mod pausing;
mod policies;
mod queue_statistics;
mod routing;
mod shovelling;
mod stalled_subscriber;
mod stopping;

use std::sync::Arc;
use std::time::Duration;

use crate::common::{RESPONSE_TIMEOUT, channel_with_queue, connect, publish_confirmed};
use compat_tests::cluster::{ClusterSpec, TestCluster};
use compat_tests::history::History;
use compat_tests::{env_number, eventually, skip_on_external_broker};
use lapin::options::{BasicAckOptions, BasicGetOptions};
use lapin::types::FieldTable;
use load::{Load, LoadPlan, declare, depth, drain};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// The maximum failover time when the test has the host to itself (`COMPAT_LEADER_KILLS`).
const FAILOVER_MS_MAX: u32 = 5000;
/// The maximum failover time when other tests may starve the nodes. It is still far below every timeout that declares a node lost.
const BUSY_FAILOVER_MS_MAX: u32 = 15_000;
/// The maximum startup time of a node once its peers are running again.
const START_MAX: Duration = Duration::from_secs(60);
/// A leader that is paused for this long has lost its lease (`election_timeout_max`, 800 ms).
const LEASE_LOST: Duration = Duration::from_millis(850);
/// The number of confirms per queue that a test waits for before it continues.
const MIN_CONFIRMS: usize = 100;

fn urls(cluster: &TestCluster) -> Vec<String> {
    (0..cluster.len()).map(|node| cluster.url(node)).collect()
}

/// The cluster ID that a node logged last.
fn cluster_id(cluster: &TestCluster, node: usize) -> String {
    let log = cluster.log(node);
    let (_, id) = log
        .rsplit_once("cluster=")
        .expect("the node logs its cluster ID");
    id.chars().take(16).collect()
}

async fn wait_for_confirms(load: &Load, count: usize) {
    let from = load.now_ms();
    compat_tests::eventually_async(Duration::from_secs(60), || async {
        tokio::time::sleep(Duration::from_millis(20)).await;
        (load.min_confirms_since(from) >= count).then_some(())
    })
    .await;
}

#[test]
fn a_cluster_forms_in_any_order_of_starts() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    for order in [[0, 1, 2], [2, 0, 1], [1, 2, 0]] {
        let mut cluster = TestCluster::new(&ClusterSpec::default());
        for node in order {
            cluster.spawn(node);
            eventually(RESPONSE_TIMEOUT, || {
                cluster
                    .log(node)
                    .contains("started the inter-node listener")
                    .then_some(())
            });
            let all = (0..3).all(|node| cluster.is_running(node));
            assert!(
                all || !cluster.is_ready(node),
                "the cluster must not form before all nodes run"
            );
        }
        cluster.start_all();
        let id = cluster_id(&cluster, 0);
        assert!(
            (1..3).all(|node| cluster_id(&cluster, node) == id),
            "{order:?}"
        );
        cluster.kill(order[0]);
        cluster.start_all();
        assert_eq!(cluster_id(&cluster, order[0]), id, "after a restart");
        assert_eq!(cluster.broker_sets().len(), 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_published_on_one_node_are_consumed_in_order_on_another() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let applied = |cluster: &TestCluster| -> Vec<u64> {
        let sets = cluster.sets(0).expect("metrics");
        cluster
            .broker_sets()
            .iter()
            .map(|set| sets[set].applied)
            .collect()
    };
    let queues = declare(&cluster.url(0), "cross", 6).await;
    let before = applied(&cluster);
    let history = Arc::new(History::default());
    let plan = LoadPlan::new(urls(&cluster), queues, &[0, 1, 2]);
    let mut load = Load::start(plan, history);
    wait_for_confirms(&load, MIN_CONFIRMS).await;
    load.stop_publishing().await;
    let report = drain(&mut load, RESPONSE_TIMEOUT).await;
    println!("{report}");
    assert!(report.is_clean(), "{:?}", report.violations);
    assert!(report.duplicates.is_empty(), "{report}");
    assert!(load.errors().is_empty(), "{:?}", load.errors());
    let after = applied(&cluster);
    assert!(
        before
            .iter()
            .zip(&after)
            .all(|(before, after)| after > before),
        "{before:?} {after:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_without_client_errors_and_catches_up_after_restart() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let queues = declare(&cluster.url(0), "kill", 6).await;
    let history = Arc::new(History::default());
    let mut times = Vec::new();
    let rounds = env_number("COMPAT_LEADER_KILLS", 2);
    for round in 0..rounds {
        cluster.wait_balanced();
        let victim = usize::try_from(round % 3).unwrap();
        let led = cluster.led_by(victim);
        assert!(led.iter().any(|set| *set != 0), "{victim} leads {led:?}");
        let others: Vec<usize> = (0..3).filter(|node| *node != victim).collect();
        let plan = LoadPlan::new(urls(&cluster), queues.clone(), &others);
        let mut load = Load::start(plan, Arc::clone(&history));
        wait_for_confirms(&load, MIN_CONFIRMS).await;
        let at = load.now_ms();
        cluster.kill(victim);
        wait_for_confirms(&load, MIN_CONFIRMS).await;
        let gaps = load.longest_confirm_gaps(at);
        let back = gaps.iter().map(|(end, _)| end - at).max().unwrap();
        let next = gaps.iter().max_by_key(|(_, gap)| gap).unwrap().0 - at;
        println!(
            "round {round}: node {victim} led {led:?}; confirms of all queues after {next} ms (last longest gap ends at {back})"
        );
        times.push(next);
        cluster.start_all();
        let caught = cluster.wait_caught_up(Duration::from_secs(60));
        println!("  caught up {} ms after it was ready", caught.as_millis());
        load.stop_publishing().await;
        let report = drain(&mut load, RESPONSE_TIMEOUT).await;
        assert!(report.is_clean(), "{report} {:?}", report.violations);
        assert!(load.errors().is_empty(), "{:?}", load.errors());
        if round + 1 == rounds {
            println!("{report}");
        }
    }
    times.sort_unstable();
    let (p50, max) = (times[times.len() / 2], times[times.len() - 1]);
    println!("{rounds} leaders killed: next confirm after p50 {p50} ms, max {max} ms");
    let dedicated_host = std::env::var_os("COMPAT_LEADER_KILLS").is_some();
    assert!(
        max <= if dedicated_host {
            FAILOVER_MS_MAX
        } else {
            BUSY_FAILOVER_MS_MAX
        }
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_loses_nothing_and_keeps_confirming() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let queues = declare(&cluster.url(0), "roll", 6).await;
    let mut plan = LoadPlan::new(urls(&cluster), queues.clone(), &[0, 1, 2]);
    (plan.publishers, plan.consumers) = (2, 2);
    let history = Arc::new(History::default());
    let mut load = Load::start(plan, Arc::clone(&history));
    wait_for_confirms(&load, MIN_CONFIRMS).await;
    let begin = load.now_ms();
    for node in 0..3 {
        let from = load.now_ms();
        // A client that waits for a reply may notice the end of its connection only at its timeout.
        history.fault_begins(node);
        cluster.terminate(node);
        cluster.wait_for_clean_exit(node);
        history.fault_ends(node);
        let down = load.now_ms();
        cluster.start_all();
        println!(
            "node {node}: {} ms to stop, {} ms to start",
            down - from,
            load.now_ms() - down
        );
        cluster.wait_caught_up(Duration::from_secs(60));
        wait_for_confirms(&load, MIN_CONFIRMS).await;
    }
    let longest = load
        .longest_confirm_gaps(begin)
        .iter()
        .map(|(_, gap)| *gap)
        .max()
        .unwrap();
    load.stop_publishing().await;
    let report = drain(&mut load, RESPONSE_TIMEOUT).await;
    println!("longest time without a confirm of a queue: {longest} ms; {report}");
    assert!(report.is_clean(), "{:?}", report.violations);
    assert!(longest <= BUSY_FAILOVER_MS_MAX, "{longest} ms");
    for queue in queues {
        assert_eq!(depth(&cluster.url(0), &queue).await, 0, "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_nodes_killed_at_once_keep_what_they_confirmed() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let queues = declare(&cluster.url(0), "all", 3).await;
    let history = Arc::new(History::default());
    let mut plan = LoadPlan::new(urls(&cluster), queues, &[0, 1, 2]);
    plan.consumers = 2;
    let mut load = Load::start(plan, Arc::clone(&history));
    wait_for_confirms(&load, MIN_CONFIRMS).await;
    for node in 0..3 {
        history.fault_begins(node);
        cluster.kill(node);
    }
    cluster.start_all();
    for node in 0..3 {
        history.fault_ends(node);
    }
    wait_for_confirms(&load, MIN_CONFIRMS).await;
    load.stop_publishing().await;
    let report = drain(&mut load, RESPONSE_TIMEOUT).await;
    println!("{report}");
    assert!(report.is_clean(), "{:?}", report.violations);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_secret_or_cluster_is_refused_and_logged() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let mut cluster = TestCluster::start();
    let join = |cluster: &TestCluster| vec![("leveret.cluster.join", cluster.peer_address(0))];
    let mut intruder = TestCluster::new(&ClusterSpec {
        nodes: 1,
        secret: "guessed",
        settings: join(&cluster),
        ..ClusterSpec::default()
    });
    intruder.spawn(0);
    eventually(RESPONSE_TIMEOUT, || {
        let here = cluster
            .log(0)
            .contains("a peer without the shared secret was refused");
        let there = intruder
            .log(0)
            .contains("the shared secret is not this cluster's");
        (here && there).then_some(())
    });
    assert!(!intruder.is_ready(0));
    drop(intruder);

    let mut other = TestCluster::new(&ClusterSpec {
        nodes: 1,
        ..ClusterSpec::default()
    });
    other.start_all();
    let (id, other_id) = (cluster_id(&cluster, 0), cluster_id(&other, 0));
    assert_ne!(id, other_id);
    other.run_tool(0, "rabbitmqctl add_vhost used").unwrap();
    other.terminate(0);
    other.wait_for_clean_exit(0);
    cluster.kill(2);
    let own = cluster.data_dir(2).to_owned();
    cluster.set_data_dir(2, other.data_dir(0).to_owned());
    cluster.spawn(2);
    // Both other nodes contact it, but the log names only one of them every ten seconds.
    let expected_lines = [1, 2].map(|node| {
        format!("a node of another cluster was refused node={node} theirs={id} own={other_id}")
    });
    eventually(RESPONSE_TIMEOUT, || {
        let log = cluster.log(2);
        expected_lines
            .iter()
            .any(|expected_lines| log.contains(expected_lines))
            .then_some(())
    });
    let channel = channel_with_queue(
        &connect(&cluster.url(0)).await,
        "ours",
        FieldTable::default(),
    )
    .await;
    assert!(
        publish_confirmed(&channel, "ours", b"still here")
            .await
            .expect("published")
    );
    cluster.kill(2);
    cluster.set_data_dir(2, own);
    cluster.start_all();
    cluster.wait_caught_up(RESPONSE_TIMEOUT);
    assert_eq!(depth(&cluster.url(2), "ours").await, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_leader_serves_no_stale_reads() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let cluster = TestCluster::start();
    let queues = declare(&cluster.url(0), "still", 6).await;
    let first = connect(&cluster.url(0)).await;
    let other = connect(&cluster.url(1)).await;
    let mut paused_channels = Vec::new();
    for queue in &queues {
        let channel = channel_with_queue(&other, queue, FieldTable::default()).await;
        for number in 0..5_u8 {
            assert!(
                publish_confirmed(&channel, queue, &[number])
                    .await
                    .expect("published")
            );
        }
        paused_channels.push(channel_with_queue(&first, queue, FieldTable::default()).await);
    }
    cluster.pause(0);
    // The paused node finds one `basic.get` per queue in its sockets when it resumes.
    let gets: Vec<_> = queues
        .iter()
        .zip(paused_channels)
        .map(|(queue, channel)| {
            let queue = queue.clone();
            tokio::spawn(async move {
                let got = channel
                    .basic_get(queue.as_str().into(), BasicGetOptions { no_ack: true })
                    .await;
                got.expect("answered").map(|got| got.delivery.data.clone())
            })
        })
        .collect();
    let mut longest_wait = Duration::ZERO;
    for queue in &queues {
        let begin = std::time::Instant::now();
        let channel = channel_with_queue(&other, queue, FieldTable::default()).await;
        for number in 0..5_u8 {
            let got = channel
                .basic_get(queue.as_str().into(), BasicGetOptions::default())
                .await
                .expect("answered")
                .expect("a message");
            assert_eq!(got.delivery.data[..], [number]);
            got.delivery
                .ack(BasicAckOptions::default())
                .await
                .expect("acked");
        }
        assert!(
            publish_confirmed(&channel, queue, b"new")
                .await
                .expect("published")
        );
        longest_wait = longest_wait.max(begin.elapsed());
    }
    println!("longest wait for a queue while a leader is paused: {longest_wait:?}");
    assert!(
        longest_wait.as_millis() <= u128::from(BUSY_FAILOVER_MS_MAX),
        "{longest_wait:?}"
    );
    cluster.unpause(0);
    for get in gets {
        let got = get.await.expect("a task");
        assert_eq!(got.as_deref(), Some(&b"new"[..]), "stale read");
    }
    for queue in &queues {
        assert_eq!(depth(&cluster.url(0), queue).await, 0);
    }
}

/// Random timing of the faults during a startup, from a seed.
struct FaultTiming(StdRng);

impl FaultTiming {
    async fn sleep_up_to(&mut self, longest_ms: u64) {
        let span = Duration::from_millis(self.0.random_range(0..=longest_ms));
        tokio::time::sleep(span).await;
    }

    /// A node other than `victim`, one that leads a broker set if there is one.
    fn peer(&mut self, cluster: &TestCluster, victim: usize) -> usize {
        let others: Vec<usize> = (0..cluster.len()).filter(|node| *node != victim).collect();
        let leads = |node: &usize| cluster.led_by(*node).iter().any(|set| *set != 0);
        let leading: Vec<usize> = others.iter().copied().filter(leads).collect();
        let from = if leading.is_empty() { others } else { leading };
        *from.choose(&mut self.0).expect("another node")
    }

    /// Starts `victim` while `peer` is paused most of the time, each time for longer than a leader's lease.
    async fn start_with_peer_paused(
        &mut self,
        cluster: &mut TestCluster,
        victim: usize,
        peer: usize,
    ) {
        let member = |cluster: &TestCluster| cluster.log(victim).matches("member of a").count();
        let before = member(cluster);
        cluster.pause(peer);
        self.sleep_up_to(600).await;
        cluster.spawn(victim);
        eventually(RESPONSE_TIMEOUT, || {
            (member(cluster) > before).then_some(())
        });
        for _ in 0..4 {
            tokio::time::sleep(LEASE_LOST).await;
            self.sleep_up_to(300).await;
            cluster.unpause(peer);
            self.sleep_up_to(150).await;
            if cluster.is_ready(victim) {
                return;
            }
            cluster.pause(peer);
        }
        tokio::time::sleep(LEASE_LOST).await;
        cluster.unpause(peer);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_killed_soon_after_startup_restarts_while_a_leader_is_repeatedly_paused() {
    if skip_on_external_broker("starting a cluster") {
        return;
    }
    let seed = env_number("COMPAT_START_SEED", rand::random());
    println!("COMPAT_START_SEED={seed}");
    let mut timing = FaultTiming(StdRng::seed_from_u64(seed));
    let mut cluster = TestCluster::start();
    let queues = declare(&cluster.url(0), "start", 6).await;
    let history = Arc::new(History::default());
    let mut plan = LoadPlan::new(urls(&cluster), queues.clone(), &[0, 1, 2]);
    plan.timeout = Duration::from_secs(20);
    // No node runs long enough to take a snapshot, so everything published is replayed at each start.
    (plan.window, plan.pause) = (4, Duration::from_millis(50));
    let mut load = Load::start(plan, Arc::clone(&history));
    wait_for_confirms(&load, MIN_CONFIRMS).await;
    let rounds = env_number("COMPAT_START_KILLS", 4);
    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        let victim = timing.0.random_range(0..cluster.len());
        history.fault_begins(victim);
        cluster.kill(victim);
        cluster.spawn(victim);
        timing.sleep_up_to(5000).await;
        cluster.kill(victim);
        let peer = timing.peer(&cluster, victim);
        history.fault_begins(peer);
        timing
            .start_with_peer_paused(&mut cluster, victim, peer)
            .await;
        let begin = std::time::Instant::now();
        eventually(START_MAX, || cluster.is_ready(victim).then_some(()));
        history.fault_ends(victim);
        history.fault_ends(peer);
        let took = begin.elapsed();
        slowest = slowest.max(took);
        println!("round {round}: node {victim} beside {peer}, ready {took:?} after its peer ran");
        let client = connect(&cluster.url(victim)).await;
        for queue in &queues {
            let probe_queue = format!("{queue}-beside");
            let channel = channel_with_queue(&client, &probe_queue, FieldTable::default()).await;
            let put = tokio::time::timeout(
                RESPONSE_TIMEOUT,
                publish_confirmed(&channel, &probe_queue, b"through it"),
            )
            .await;
            assert!(put.expect("an answer in time").expect("published"));
        }
        wait_for_confirms(&load, MIN_CONFIRMS).await;
    }
    load.stop_publishing().await;
    let report = drain(&mut load, RESPONSE_TIMEOUT).await;
    println!("{rounds} starts, the slowest ready {slowest:?} after its peer ran; {report}");
    assert!(report.is_clean(), "{:?}", report.violations);
}
