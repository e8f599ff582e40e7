//! The state that outlives a node's crash: its disk, its clock's error, and the history of its clients.
//!
//! One lock protects everything, because there is one thread. Every event goes into a running hash, the trace. Two runs of a
//! seed must end with the same trace.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use leveret::base::{ClusterLevel, Digest, NodeId, QueueId};
use leveret::cluster::{Cluster, Membership};
use leveret::log::faulty_disk::FaultyDisk;
use leveret::model::topology::Topology;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::mpsc;

use crate::backup::Backup;
use crate::exemptions::Exemption;
use crate::history::{Attempt, Delivery, FailoverView, History, Message, MessageId, Placement};
use crate::node::{self, NodeRequest};
use crate::plan::Plan;
use crate::progress::Step;

/// One node, whether it runs or not.
pub struct Node {
    pub disk: FaultyDisk,
    /// Whether this node exists in the run.
    pub present: bool,
    /// The node is no longer a member and waits for an empty disk.
    pub awaits_empty_disk: bool,
    /// An operator has asked the cluster to forget it, so it may exit.
    pub forgotten: bool,
    /// It does not return after it has been forgotten.
    pub departs: bool,
    /// The used share of its disk that it reports, in percent. At 100 it raises the disk alarm.
    pub disk_used: u8,
    /// Its disk was made to return errors since it started, so it may exit.
    pub disk_fault: bool,
    /// The highest feature level that it supports.
    pub max_level: ClusterLevel,
    pub incarnation: u64,
    /// Identifies its disk.
    pub token: u64,
    /// Its identity in the cluster, once it is a member.
    pub membership: Option<Membership>,
    /// Takes clients and requests while the node serves.
    pub orders: Option<mpsc::UnboundedSender<NodeRequest>>,
    /// Set when the node's current incarnation ends. Anything that it does afterwards is ignored.
    pub dead: Arc<AtomicBool>,
    pub exited: bool,
    pub cluster: Weak<Cluster>,
    /// Error of its wall clock, ms.
    pub skew: i64,
    pub stalled_until: Duration,
    /// The time that is added to each write.
    pub write_delay: Duration,
    pub runtime: Option<tokio::runtime::Id>,
    /// Whether the current incarnation has started serving.
    pub started: bool,
}

/// The reason why a node exits by itself.
#[derive(Clone, Copy, Debug)]
pub enum Exit {
    /// The cluster did not admit the new node.
    NotAdmitted,
    /// The node believes that it is no longer a member.
    Removed,
    /// A replica failed or did not start.
    Failed,
}

/// The phases of a run, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// The cluster reaches the newest feature level. An upgrade skips this phase and the next.
    Forming,
    Declaring,
    /// Clients work, and faults occur.
    Load,
    /// All faults have ended, and consumers empty the queues.
    Draining,
    /// Consumers empty a node that was restored from a backup.
    Restoring,
}

/// Statistics of a run, printed in its last line.
#[derive(Clone, Copy, Debug, Default)]
pub struct Counts {
    pub confirmed: u64,
    pub refused: u64,
    /// Publishes of a message that was published before.
    pub retries: u64,
    pub deliveries: u64,
    /// Deliveries whose order was checked.
    pub ordered: u64,
    pub dead_letters: u64,
    /// Successful SQS requests.
    pub sqs: u64,
    /// MQTT messages that arrived exactly once.
    pub mqtt: u64,
    /// Retained MQTT messages that their device has read back.
    pub retained: u64,
    /// AMQP 1.0 messages that were accepted with their annotation.
    pub amqp10: u64,
    /// Messages that were read from the stream.
    pub stream: u64,
    /// Transactions that were committed.
    pub commits: u64,
    /// Publishes whose route was checked right after a change.
    pub routed: u64,
    /// Deliveries under a limit, and message keys that were checked.
    pub limited: u64,
    pub keyed: u64,
    /// The bank's transactions.
    pub transfers: u64,
    /// Those that took sums from two broker sets.
    pub joint_transfers: u64,
    /// The pipeline's results and dead letters, and the commits in which its worker stopped.
    pub results: u64,
    pub ordered_dead_letters: u64,
    pub interrupted_commits: u64,
    /// Deliveries of messages with a priority.
    pub prioritised: u64,
    /// Deliveries without acknowledgement.
    pub auto_acked: u64,
    /// Messages that arrived through the shovel and the federation link.
    pub linked: u64,
    /// Deliveries from lease pools.
    pub pooled: u64,
    /// Successful purges, destructive gets and deletes.
    pub removals: u64,
    /// Sends, purges, gets and deletes that failed, or that their client gave up on.
    pub abandoned: u64,
    /// Messages that a backup had to contain.
    pub restored: u64,
    /// Block files at the end of a run.
    pub block_files: u64,
    pub objects: u64,
    pub moves: u64,
    /// Messages that were delivered again after a rewind.
    pub rewound: u64,
    /// Pauses that reached every partition.
    pub pauses: u64,
    /// Decisions of the controller: moves by load, spreads, failovers, and moves by disk space.
    pub load_moves: u64,
    pub spreads: u64,
    pub failovers: u64,
    pub disk_moves: u64,
    pub home_moves: u64,
    pub retired_sets: u64,
    pub joins: u64,
    pub faults: u64,
    pub read_faults: u64,
    pub sick_nodes: u64,
    pub crashes: u64,
    pub exits: u64,
    pub leaders: u64,
    pub compared: u64,
}

/// A publisher that publishes to one queue at a constant rate.
#[derive(Clone, Copy, Debug)]
pub struct SteadyPublisher {
    pub at: usize,
    pub queue: usize,
    /// The time of its last confirm.
    pub confirmed: Duration,
}

pub struct State {
    pub nodes: Vec<Node>,
    pub phase: Phase,
    pub history: History,
    /// A node that the long outage has just cut off from the majority.
    pub cut_off: Option<usize>,
    /// All nodes that an outage may have cut off from the topology's quorum.
    pub were_cut_off: BTreeSet<usize>,
    pub backups: Vec<Backup>,
    /// Messages that the restored node has delivered.
    pub restored: BTreeSet<MessageId>,
    /// The number of backups that have been restored.
    pub restores: u64,
    pub has_bank: bool,
    /// The number of clusters, the original and the restored ones, whose bank has been found exact.
    pub audits: u64,
    /// The last reason why it was not.
    pub audit_problem: String,
    /// Number of disks created so far.
    disks: u64,
    /// Number of publishers and consumers created so far.
    clients: u64,
    pub violations: Vec<String>,
    /// The MQTT messages that have been published and have not arrived yet.
    pub mqtt_outstanding: BTreeSet<u16>,
    /// The other clients that have not received all their messages yet.
    pub unfinished: BTreeSet<&'static str>,
    pub counts: Counts,
    /// The AMQP publishers that still wait for confirms: their node and their number.
    pub busy: BTreeSet<(usize, u64)>,
    pub publishers: BTreeMap<u64, SteadyPublisher>,
    pub checks_progress: bool,
    /// The time at which each step of a job has last succeeded on each node.
    pub progress: BTreeMap<(usize, Step), Duration>,
    /// The queues of the hot spot, with their messages per second.
    pub hot: BTreeMap<usize, u64>,
    /// The time and the text of the controller's last decision or change to a broker set.
    pub last_decision: (Duration, String),
    /// The end of the last fault in which a disk fails reads.
    pub one_disk_fails_until: Duration,
    /// The end of the last time in which two disks do, or the only one.
    pub reads_fail_until: Duration,
    rng: StdRng,
    digest: u64,
    pub now: Duration,
}

#[derive(Clone)]
pub struct World {
    pub seed: u64,
    pub plan: Arc<Plan>,
    print_trace: bool,
    state: Arc<Mutex<State>>,
}

impl World {
    pub fn new(seed: u64, load: Duration) -> Self {
        let plan = Arc::new(Plan::new(seed, load));
        let mut rng = StdRng::seed_from_u64(seed ^ 0x5eed);
        let slot = |at: usize| Node {
            disk: FaultyDisk::new(seed ^ ((at as u64 + 1) << 56)),
            present: at < plan.founders,
            awaits_empty_disk: false,
            forgotten: false,
            departs: false,
            disk_used: 0,
            disk_fault: false,
            max_level: match plan.upgrades() && at < plan.founders && rng.random_range(0..3) > 0 {
                true => ClusterLevel::OLDEST_SERVED,
                false => ClusterLevel::NEWEST,
            },
            incarnation: 0,
            token: at as u64 + 1,
            membership: (at < plan.founders).then(|| node::founder(at, &plan)),
            orders: None,
            dead: Arc::default(),
            exited: false,
            cluster: Weak::new(),
            skew: 0,
            stalled_until: Duration::ZERO,
            write_delay: Duration::ZERO,
            runtime: None,
            started: false,
        };
        let nodes: Vec<Node> = (0..=plan.restore_node()).map(slot).collect();
        let state = State {
            disks: nodes.len() as u64,
            nodes,
            phase: Phase::Forming,
            history: History::new(Arc::clone(&plan)),
            cut_off: None,
            were_cut_off: BTreeSet::new(),
            backups: Vec::new(),
            restored: BTreeSet::new(),
            restores: 0,
            has_bank: false,
            audits: 0,
            audit_problem: String::new(),
            clients: 0,
            violations: Vec::new(),
            mqtt_outstanding: BTreeSet::new(),
            unfinished: BTreeSet::new(),
            counts: Counts::default(),
            busy: BTreeSet::new(),
            publishers: BTreeMap::new(),
            checks_progress: false,
            progress: BTreeMap::new(),
            hot: BTreeMap::new(),
            last_decision: Default::default(),
            one_disk_fails_until: Duration::ZERO,
            reads_fail_until: Duration::ZERO,
            rng,
            digest: 0,
            now: Duration::ZERO,
        };
        Self {
            seed,
            plan,
            print_trace: std::env::var_os("SIM_TRACE").is_some(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    pub fn with<T>(&self, access: impl FnOnce(&mut State) -> T) -> T {
        access(&mut self.state.lock())
    }

    pub fn now(&self) -> Duration {
        self.state.lock().now
    }

    pub fn phase(&self) -> Phase {
        self.state.lock().phase
    }

    pub fn enter(&self, phase: Phase) {
        self.note(&format!("{phase:?}"));
        self.state.lock().phase = phase;
    }

    /// Adds an event to the trace.
    pub fn note(&self, text: &str) {
        let now = turmoil::sim_elapsed();
        let mut state = self.state.lock();
        let now = now.unwrap_or(state.now);
        // A restore uses real threads, so the trace ends before it.
        if state.phase < Phase::Restoring {
            let mut digest = Digest::default();
            digest.word(state.digest);
            digest.word(now.as_micros() as u64);
            digest.bytes(text.as_bytes());
            state.digest = digest.value();
        }
        if self.print_trace {
            eprintln!("{:>10.3} {text}", now.as_secs_f64());
        }
    }

    pub fn trace(&self) -> u64 {
        self.state.lock().digest
    }

    pub fn violation(&self, text: String) {
        self.note(&format!("VIOLATION {text}"));
        self.state.lock().violations.push(text);
    }

    /// Records that a node exits by itself. That is a violation unless a fault or an operator gave it a reason.
    pub fn exited(&self, at: usize, exit: Exit, reason: &str) {
        let text = format!("n{} exited ({exit:?}): {reason}", at + 1);
        let expected = self.with(|state| {
            state.counts.exits += 1;
            let node = &mut state.nodes[at];
            node.dead.store(true, Ordering::Release);
            let already_exited = std::mem::replace(&mut node.exited, true);
            already_exited
                || match exit {
                    Exit::NotAdmitted => Exemption::ExitNotAdmitted.applies_if(true),
                    Exit::Removed => node.forgotten,
                    Exit::Failed => Exemption::ExitAfterDiskFault
                        .applies_if(node.disk_fault || node.disk.is_off()),
                }
        });
        match expected {
            true => self.note(&text),
            false => self.violation(text),
        }
    }

    /// Returns the next random number from the seeded generator.
    pub fn random_in(&self, range: std::ops::Range<u64>) -> u64 {
        self.state.lock().rng.random_range(range)
    }

    /// Picks one item with the seeded generator.
    pub fn pick<T: Copy>(&self, items: &[T]) -> T {
        items[self.random_in(0..items.len() as u64) as usize]
    }

    /// Returns the indexes of the nodes that exist.
    pub fn present(&self) -> Vec<usize> {
        let state = self.state.lock();
        let present = (0..state.nodes.len()).filter(|at| state.nodes[*at].present);
        present.collect()
    }

    pub fn any_node(&self) -> usize {
        self.pick(&self.present())
    }

    /// Returns the index of the node that has this ID now.
    pub fn index_of(&self, id: NodeId) -> Option<usize> {
        let has_id = |node: &Node| node.membership.as_ref().is_some_and(|one| one.node == id);
        self.with(|state| state.nodes.iter().position(has_id))
    }

    pub fn set_disk_used(&self, at: usize, used: u8) {
        self.note(&format!("the disk of n{} is {used} % full", at + 1));
        self.with(|state| state.nodes[at].disk_used = used);
    }

    /// The cluster as a node sees it, if the node serves.
    pub fn cluster(&self, at: usize) -> Option<Arc<Cluster>> {
        self.with(|state| state.nodes[at].cluster.upgrade())
    }

    /// [`Self::cluster`] of every node that serves.
    pub fn serving(&self) -> Vec<(usize, Arc<Cluster>)> {
        let state = self.state.lock();
        let nodes = state.nodes.iter().enumerate();
        let serving = nodes.filter_map(|(at, node)| Some((at, node.cluster.upgrade()?)));
        serving.collect()
    }

    /// Gives a node that is down an empty disk. The cluster sees a new node.
    pub fn replace_disk(&self, at: usize) {
        self.note(&format!("n{} has an empty disk", at + 1));
        let mut state = self.state.lock();
        state.disks += 1;
        let token = state.disks;
        let node = &mut state.nodes[at];
        node.disk = FaultyDisk::new(self.seed ^ (token << 56));
        node.token = token;
        (node.membership, node.incarnation, node.awaits_empty_disk) = (None, 0, false);
    }

    /// The id of a queue, as a node knows it.
    pub fn queue_id(&self, at: usize, queue: usize) -> Option<QueueId> {
        let name = &self.plan.queues[queue].name;
        let id = |topology: &Topology| topology.queue("/", name).map(|record| record.id);
        self.cluster(at)?.topology().read(id)
    }

    fn place(&self, node: usize, queue: usize) -> Option<Placement> {
        let incarnation =
            self.with(|state| (state.nodes[node].token, state.nodes[node].incarnation));
        self.cluster(node)?.topology().read(|topology| {
            let record = topology.queue("/", &self.plan.queues[queue].name)?;
            (record.active_sets().count() == 1).then(|| Placement {
                node,
                instance: incarnation,
                version: topology.parts_version(),
            })
        })
    }

    fn failover_view(&self, at: usize, queue: usize) -> FailoverView {
        let has_failed_over = self.cluster(at).is_some_and(|cluster| {
            cluster.topology().read(|topology| {
                let record = topology.queue("/", &self.plan.queues[queue].name);
                record.is_some_and(|record| {
                    record.parts.len() > 1
                        && record
                            .sets()
                            .any(|set| topology.scheduling().is_unavailable(set))
                })
            })
        });
        if has_failed_over {
            FailoverView::Known
        } else if self.with(|state| state.were_cut_off.contains(&at)) {
            FailoverView::MayHaveMissed
        } else {
            FailoverView::None
        }
    }

    /// Whether a queue may hold new messages back until an older partition has delivered its backlog.
    fn holds_messages(&self, at: usize, queue: usize) -> Option<bool> {
        let queue = &self.plan.queues[queue];
        self.cluster(at)?.topology().read(|topology| {
            let record = topology.queue("/", &queue.name)?;
            let lost = record
                .sets()
                .filter(|set| topology.scheduling().is_unavailable(*set));
            let failed_over_once = record.parts.len() == 2 && lost.count() == 1;
            Some(record.may_need_holds() && !(queue.stays_available() && failed_over_once))
        })
    }

    /// Numbers a new publisher or consumer.
    pub fn client(&self) -> u64 {
        let mut state = self.state.lock();
        state.clients += 1;
        state.clients
    }

    /// Records an attempt to publish a message through a node.
    pub fn published(&self, at: usize, message: Message) {
        let id = message.id;
        self.note(&format!("publish {id} at n{}", at + 1));
        // A dead letter is dropped while its target queue does not exist.
        let is_declared = |queue| self.with(|state| state.history.declared.contains(&queue));
        let has_target = !self.plan.queues[id.queue].dead_letters()
            || self
                .queue_id(at, self.plan.dead_letter_queue())
                .is_some_and(is_declared);
        let attempt = Attempt {
            failover: self.failover_view(at, id.queue),
            queue: self.queue_id(at, id.queue).filter(|_| has_target),
            placement: self.place(at, id.queue),
        };
        self.with(|state| state.history.published(message, &attempt, state.now));
    }

    pub fn confirmed(&self, at: usize, id: MessageId) {
        self.note(&format!("confirm {id}"));
        let holds = self.holds_messages(at, id.queue) == Some(true);
        if self.failover_view(at, id.queue) == FailoverView::Known {
            self.with(|state| state.history.confirmed_after_failover(id));
        }
        let checked = self.with(|state| {
            state.counts.confirmed += 1;
            state.history.confirmed(at, id, holds, state.now)
        });
        if let Err(violation) = checked {
            self.violation(violation);
        }
    }

    /// Reads the id of a message that a client has received.
    pub fn identify(&self, body: &[u8]) -> Option<MessageId> {
        let id = MessageId::from_body(body);
        if id.is_none() {
            self.violation("a client received a body that was never published".to_owned());
        }
        id
    }

    pub fn delivered(&self, delivery: &Delivery) {
        let (id, consumer, redelivered) = (delivery.id, delivery.consumer, delivery.redelivered);
        self.note(&format!(
            "deliver {id} to {consumer} redelivered={redelivered}"
        ));
        if Exemption::SkipDeliveryFromBackup.applies_if(self.phase() == Phase::Restoring) {
            self.with(|state| state.restored.insert(id));
            return;
        }
        let before = self.with(|state| state.history.placement(id));
        let moved = before.is_none_or(|before| self.place(before.node, id.queue) != Some(before));
        let checked = self.with(|state| {
            state.counts.deliveries += 1;
            state.counts.dead_letters += u64::from(delivery.queue != id.queue);
            let checked = state.history.delivered(delivery, moved, state.now);
            state.counts.prioritised += u64::from(state.history.priority(id) > 0);
            state.counts.ordered = state.history.ordered;
            checked
        });
        if let Err(violation) = checked {
            self.violation(violation);
        }
    }

    /// Records that a client consumed a message at the given time.
    pub fn consumed(&self, id: MessageId, at: Duration) {
        self.with(|state| state.history.consumed(id, at));
    }
}
