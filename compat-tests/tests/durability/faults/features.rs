//! Random faults on a cluster of 3 to 9 nodes whose queues have random combinations of features, under a paced AMQP and SQS load.
//!
//! After each fault, no node may have exited, every member must have a name, every broker set must have a leader, and every queue must
//! deliver new messages. At the end the queues are drained, and [`compat_tests::journal`] checks what the clients observed.
//!
//! `COMPAT_FAULT_NODES` sets the number of nodes (default 5). The seed chooses the queues' features and the faults. The short default run
//! draws from [`OWN_FAULTS`]; a run with `COMPAT_FAULT_MINUTES` or `COMPAT_FAULTS` also draws the faults of the three-node test.

mod abandon;
mod amqp;
mod backup;
mod load;
mod members;
mod operations;
mod queues;
mod sqs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use compat_tests::cluster::{MANAGEMENT_PORT, TestCluster};
use compat_tests::journal::{Journal, Rule, Summary};
use compat_tests::{env_number, skip_on_external_broker};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::common::cmq::AccessKey;
use crate::common::faults::{self, FaultTargets, Nemesis};
use load::{Clients, Load};
use queues::Queue;

/// The short default run starts no fault after this time.
const SHORT: Duration = Duration::from_secs(35);
/// `consumer_disconnected_timeout`. Many faults last longer, so the cluster often declares a node lost.
const DISCONNECTED_TIMEOUT: Duration = Duration::from_secs(4);
/// `leveret.cluster.replace_after`.
const REPLACE_AFTER: Duration = Duration::from_secs(8);
/// `leveret.cluster.heartbeat`: twice the default, so that many nodes keep their leaders on a small, busy host.
const HEARTBEAT_MS: u64 = 200;
/// A cluster without a fault reaches any expected state within this time, even on a busy host.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Messages count as lost when none of the missing ones has arrived for this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

type Error = Box<dyn std::error::Error + Send + Sync>;
type Result<T> = std::result::Result<T, Error>;

/// A fault, or something that an operator does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    /// Several nodes are down for longer than `replace_after`.
    Outage,
    /// A running node is forgotten, and joins again with an empty data directory.
    Forget,
    /// Clients give up purges, gets and sends on a node without a quorum.
    Abandon,
    /// A backup is taken under load, restored and checked.
    Backup,
    /// Queues with a backlog move to other broker sets.
    Move,
    /// Queues are spread over several broker sets, or merged into one.
    Spread,
    Purge,
    /// A queue is deleted and declared again.
    Delete,
    Rewind,
    /// A fault of the three-node test.
    Basic(faults::Fault),
}

const OWN_FAULTS: [Fault; 9] = [
    Fault::Outage,
    Fault::Forget,
    Fault::Abandon,
    Fault::Backup,
    Fault::Move,
    Fault::Spread,
    Fault::Purge,
    Fault::Delete,
    Fault::Rewind,
];

impl Fault {
    fn name(&self) -> String {
        match self {
            Self::Basic(fault) => format!("{fault:?}"),
            _ => format!("{self:?}"),
        }
    }
}

/// The state of one run.
struct Run {
    cluster: TestCluster,
    clients: Arc<Clients>,
    /// The queues under load.
    queues: Vec<Queue>,
    rng: StdRng,
    nemesis: Nemesis,
    /// The number of queues that faults have declared for their own use.
    temporary_queues: usize,
}

/// Polls `attempt` until it succeeds. After [`RECOVERY_TIMEOUT`] its last error is returned.
async fn retry<T>(mut attempt: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > RECOVERY_TIMEOUT => {
                return Err(format!("after {RECOVERY_TIMEOUT:?}: {error}").into());
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

fn ensure(condition: bool, problem: impl FnOnce() -> String) -> Result<()> {
    match condition {
        true => Ok(()),
        false => Err(problem().into()),
    }
}

impl Run {
    fn journal(&self) -> &Journal {
        &self.clients.journal
    }

    fn any_node(&mut self) -> usize {
        self.rng.random_range(0..self.cluster.len())
    }

    /// The faults to draw from.
    fn enabled_faults(&self, long: bool) -> Vec<Fault> {
        use faults::Fault::{CutLeader, Gather, Join, Move, Spread};
        let basic = self.nemesis.enabled();
        let mut enabled_faults = OWN_FAULTS.to_vec();
        if !basic.contains(&CutLeader) {
            println!("skipped: the fault Abandon needs network namespaces");
            enabled_faults.retain(|fault| *fault != Fault::Abandon);
        }
        if self.cluster.len() == 3 {
            println!("skipped: the fault Forget needs more than three nodes");
            enabled_faults.retain(|fault| *fault != Fault::Forget);
        }
        if long || std::env::var("COMPAT_FAULTS").is_ok() {
            // The others act on the queues and clients of the three-node test.
            let usable = |fault: &&faults::Fault| !matches!(fault, Move | Spread | Gather | Join);
            enabled_faults.extend(basic.iter().filter(usable).copied().map(Fault::Basic));
        }
        faults::selected_faults(enabled_faults, Fault::name)
    }

    /// Injects a fault, waits until it is over, and describes it.
    async fn inject(&mut self, fault: Fault) -> Result<String> {
        match fault {
            Fault::Outage => self.outage().await,
            Fault::Forget => self.forget().await,
            Fault::Abandon => self.abandon().await,
            Fault::Backup => self.backup().await,
            Fault::Move => self.change_placement("move").await,
            Fault::Spread => self.change_placement("spread").await,
            Fault::Purge => self.purge().await,
            Fault::Delete => self.delete().await,
            Fault::Rewind => self.rewind().await,
            Fault::Basic(fault) => Ok(self.nemesis.inject(fault, &mut self.cluster).await),
        }
    }

    /// Waits until the cluster is healthy and every queue has delivered a new message.
    async fn recover(&mut self) -> Result<()> {
        let since = self.journal().now();
        self.await_healthy().await?;
        retry(async || {
            let idle = |queue: &&Queue| !self.journal().has_delivered_since(queue.id, since);
            let idle: Vec<&String> = self.queues.iter().filter(idle).map(|q| &q.name).collect();
            ensure(idle.is_empty(), || {
                format!("these queues deliver no new messages: {idle:?}")
            })
        })
        .await
    }

    /// Injects faults for `length`. Every enabled fault occurs once before any is repeated.
    async fn inject_all(
        &mut self,
        length: Duration,
        counts: &mut BTreeMap<String, u32>,
    ) -> Result<()> {
        let enabled_faults = self.enabled_faults(length > SHORT);
        self.recover().await?;
        let (start, mut round) = (Instant::now(), Vec::new());
        while start.elapsed() < length {
            if round.is_empty() {
                round.clone_from(&enabled_faults);
                round.shuffle(&mut self.rng);
            }
            let fault = round.pop().expect("a fault");
            let (name, from) = (fault.name(), self.journal().now());
            *counts.entry(name.clone()).or_default() += 1;
            let injected = self.inject(fault).await;
            let description = injected.map_err(|error| format!("during {name}: {error}"))?;
            let to = self.journal().now();
            println!("{from:>7} to {to:>7} ms: {name}: {description}");
            let recovered = self.recover().await;
            recovered.map_err(|error| format!("after {name}: {error}"))?;
        }
        Ok(())
    }

    /// Waits until nothing is missing, or nothing that is missing arrives any more.
    async fn drain(&self) -> Summary {
        let (mut fewest, mut progress) = (usize::MAX, Instant::now());
        loop {
            let summary = self.journal().check();
            let missing = summary.count(Rule::NoLoss) + summary.count(Rule::Rewind);
            if missing < fewest {
                (fewest, progress) = (missing, Instant::now());
            }
            if missing == 0 || progress.elapsed() > DRAIN_TIMEOUT {
                return summary;
            }
            tokio::time::sleep(POLL_INTERVAL * 5).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_features_keep_their_guarantees_whatever_fails() {
    if skip_on_external_broker("faults") {
        return;
    }
    let length = Duration::from_secs(60 * env_number("COMPAT_FAULT_MINUTES", 0)).max(SHORT);
    // The short default run always makes the same choices, so that a failure points to the change under test.
    let default_seed = if length > SHORT { rand::random() } else { 1 };
    let seed = env_number("COMPAT_FAULT_SEED", default_seed);
    let nodes = usize::try_from(env_number("COMPAT_FAULT_NODES", 5)).expect("a small number");
    assert!(
        (3..=9).contains(&nodes),
        "COMPAT_FAULT_NODES must be 3 to 9"
    );
    let repeat = format!("COMPAT_FAULT_SEED={seed} COMPAT_FAULT_NODES={nodes}");
    println!("{repeat}");

    let mut settings = super::settings(DISCONNECTED_TIMEOUT.as_secs() * 1000);
    let replace_after = REPLACE_AFTER.as_secs().to_string();
    settings.push(("leveret.cluster.replace_after", replace_after));
    settings.push(("leveret.cluster.heartbeat", HEARTBEAT_MS.to_string()));
    let (mut cluster, links, clocks, disks) = super::fault_environment(nodes, &settings);
    cluster.start_all();
    let hosts: Vec<String> = (0..nodes).map(|node| cluster.host(node)).collect();
    let key = AccessKey::create(&format!("{}:{MANAGEMENT_PORT}", hosts[0]));
    let clients = Arc::new(Clients::new(hosts, key));
    let mut rng = StdRng::seed_from_u64(seed);
    let queues = queues::draw(&mut rng, &clients.journal);
    let names: Vec<&str> = queues.iter().map(|queue| queue.name.as_str()).collect();
    println!("queues: {}", names.join(" "));
    let (basic, targets) = (StdRng::from_rng(&mut rng), FaultTargets::default());
    let mut run = Run {
        cluster,
        clients: Arc::clone(&clients),
        queues: queues.clone(),
        rng,
        nemesis: Nemesis::new(basic, Arc::default(), links, clocks, disks, targets),
        temporary_queues: 0,
    };
    run.await_replicated().await.expect("the cluster forms");
    run.declare(&queues).await.expect("the queues are declared");

    let mut load = Load::start(&clients, &queues, &mut run.rng);
    let mut counts = BTreeMap::new();
    let outcome = run.inject_all(length, &mut counts).await;
    load.stop_publishing().await;
    let summary = match outcome {
        Ok(()) => run.drain().await,
        Err(_) => run.journal().check(),
    };
    let total: u32 = counts.values().sum();
    println!("{repeat}\nfaults: {total} {counts:?}\n{summary}");
    if let Err(error) = outcome.and_then(|()| run.check_processes()) {
        let status = run.cluster.run_cluster_command(0, &["status"]);
        println!("{}", status.unwrap_or_else(|error| error));
        panic!(
            "{repeat}: {error} (the queues were not drained, so ignore the count of lost messages)"
        );
    }
    assert!(
        summary.violations.is_empty(),
        "{repeat}: {:?}",
        summary.violations
    );
}
