//! Load reports. Each node reports its resources and the load of the sets that it leads to the controller, and gets a summary of the whole
//! cluster in return. Reports bypass the topology's log.
//!
//! The controller schedules by the reports ([`crate::balance`], [`crate::planner`]). Every node places new queues by the summary,
//! learns the other nodes' alarms from it, and keeps a copy of the controller's recent decisions.

pub(crate) mod history;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use self::history::{LoadHistory, REPORT_VALID};

use crate::options::ClusterOptions;
use crate::options::{BalanceMode, BalanceOptions};
use leveret_base::limits::disk_check_interval;
use leveret_base::{Clock, ClusterLevel, NodeId, QueueId, SetId, Timestamp, WallClock};
use leveret_raft::Group;
use leveret_replication::load_report::{ClusterLoad, Decision, LoadReport, NodeResources};
use leveret_replication::peer::PeerLinks;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::topology_replica::SharedTopology;
use leveret_topology::QueueRecord;

const REPORT_INTERVAL_MAX: Duration = Duration::from_secs(1);
pub(crate) const SAMPLES_PER_WINDOW: u32 = 12;
/// The number of decisions that each node remembers.
const DECISIONS_MAX: usize = 100;
/// The number of queues that a decision names.
const NAMED_MAX: usize = 3;

/// The load figures that [`crate::planner`] uses. Shares are in percent, and unknown values are absent.
#[derive(Clone, Debug, Default)]
pub struct PlannerInput {
    pub disk_used: BTreeMap<NodeId, u8>,
    pub disk_free: BTreeMap<NodeId, u64>,
    /// The average CPU use of each node.
    pub cpu: BTreeMap<NodeId, u8>,
    /// The disk space of one replica of each broker set.
    pub set_bytes: BTreeMap<SetId, u64>,
    pub utilisation: BTreeMap<SetId, u8>,
    /// The bytes per second that each node's clients send to each broker set.
    pub sent: BTreeMap<SetId, BTreeMap<NodeId, u64>>,
    /// Whether `leveret.cluster.balance` is `on`, and the reports are complete.
    pub may_balance: bool,
}

/// This node's part in load reporting.
pub struct LoadMonitor {
    node: NodeId,
    topology: Arc<SharedTopology>,
    topology_group: Group,
    links: PeerLinks,
    balance: BalanceOptions,
    supported_level: ClusterLevel,
    resources: Mutex<NodeResources>,
    alarms_changed: Notify,
    /// The last summary, and the time at which it arrived.
    summary: watch::Sender<Option<(Instant, Arc<ClusterLoad>)>>,
    decisions: Mutex<VecDeque<Decision>>,
    decisions_made: AtomicU64,
    /// Present while this node is the controller.
    history: Mutex<Option<LoadHistory>>,
}

impl LoadMonitor {
    pub(super) fn new(
        options: &ClusterOptions,
        topology: Arc<SharedTopology>,
        topology_group: Group,
    ) -> Self {
        Self {
            node: options.pipe.node,
            topology,
            topology_group,
            links: options.links.clone(),
            balance: options.balance,
            supported_level: options.upgrades.supported,
            resources: Mutex::default(),
            alarms_changed: Notify::new(),
            summary: watch::Sender::default(),
            decisions: Mutex::default(),
            decisions_made: AtomicU64::new(0),
            history: Mutex::default(),
        }
    }

    pub(crate) fn resources(&self) -> NodeResources {
        *self.resources.lock()
    }

    /// Completes when an alarm has been raised or cleared.
    pub(crate) async fn alarms_changed(&self) {
        self.alarms_changed.notified().await;
    }

    pub(crate) fn last_decision(&self) -> Timestamp {
        self.decisions
            .lock()
            .back()
            .map_or(Timestamp(0), |last| last.at)
    }

    fn remember(&self, decision: Decision) {
        let mut decisions = self.decisions.lock();
        if decisions.back().is_none_or(|last| last.at < decision.at) {
            decisions.push_back(decision);
        }
        if decisions.len() > DECISIONS_MAX {
            decisions.pop_front();
        }
    }
}

impl LoadMonitor {
    /// Sets the resources that this node reports. A change of an alarm is reported at once.
    pub fn set_resources(&self, now: NodeResources) {
        let before = std::mem::replace(&mut *self.resources.lock(), now);
        if (before.memory_alarm, before.disk_alarm) != (now.memory_alarm, now.disk_alarm) {
            self.alarms_changed.notify_one();
        }
    }

    /// Returns whether this node's disk alarm is raised.
    pub(crate) fn has_disk_alarm(&self) -> bool {
        self.resources.lock().disk_alarm
    }

    /// Returns the controller's view of the cluster, unless the controller has not responded recently.
    #[must_use]
    pub fn summary(&self) -> Option<Arc<ClusterLoad>> {
        let (at, summary) = self.summary.borrow().clone()?;
        (at.elapsed() < REPORT_VALID).then_some(summary)
    }

    /// Completes when the next summary has arrived.
    pub async fn summary_updated(&self) {
        // The sender lives as long as `self`.
        drop(self.summary.subscribe().changed().await);
    }

    /// Returns the controller's recent decisions, oldest first.
    #[must_use]
    pub fn decisions(&self) -> Vec<Decision> {
        self.decisions.lock().iter().cloned().collect()
    }

    /// Remembers a decision of this node's controller for `leveret cluster status` and the API. The caller logs it.
    pub(super) fn record_decision(&self, text: String) {
        let at = WallClock.now().max(Timestamp(self.last_decision().0 + 1));
        self.remember(Decision { at, text });
        self.decisions_made.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of decisions that this node has made as the controller since it started.
    #[must_use]
    pub fn decisions_made(&self) -> u64 {
        self.decisions_made.load(Ordering::Relaxed)
    }

    pub(super) fn report_interval(&self) -> Duration {
        (self.balance.window / SAMPLES_PER_WINDOW).min(REPORT_INTERVAL_MAX)
    }

    /// The answer to a report carries the other nodes' alarms, so it is needed sooner while any node's disk is close to its alarm.
    pub(crate) fn time_to_next_report(&self) -> Duration {
        let summary = self.summary();
        let nodes = summary.iter().flat_map(|summary| &summary.nodes);
        // The headroom is 0 during an alarm, and before the first measurement.
        let headroom = nodes
            .map(|(_, node)| node.disk_free)
            .filter(|free| *free > 0);
        let interval = headroom.min().map_or(Duration::MAX, disk_check_interval);
        interval.min(self.report_interval())
    }

    /// Reads the reports. Returns `None` unless this node is the controller.
    pub(super) fn with_history<T>(&self, read: impl FnOnce(&LoadHistory) -> T) -> Option<T> {
        self.history.lock().as_ref().map(read)
    }

    /// Returns the load figures for the planner. They are empty unless this node is the controller.
    pub(super) fn planner_input(&self) -> PlannerInput {
        let input = self.with_history(|history| {
            let summary = self.summarise(history);
            let mut input = PlannerInput {
                sent: history.sent(),
                may_balance: summary.waiting.is_empty() && self.balance.mode == BalanceMode::On,
                ..PlannerInput::default()
            };
            for (node, resources) in &summary.nodes {
                input.disk_used.insert(*node, summary.disk_used(&[*node]));
                input.disk_free.insert(*node, resources.disk_free);
                input.cpu.insert(*node, resources.cpu);
            }
            // Another leader would not relieve the members, so only the load of each set itself counts here.
            for load in history.sets().map(|set| set.load) {
                input.set_bytes.insert(load.set, load.log_bytes);
                input
                    .utilisation
                    .insert(load.set, u8::try_from(load.utilisation).unwrap_or(u8::MAX));
            }
            input
        });
        input.unwrap_or_default()
    }

    /// Starts, trims or drops the history, depending on whether this node is the controller.
    pub(crate) fn advance_history(&self) {
        let sets: Vec<SetId> = self
            .topology
            .read(|topology| topology.members().sets().map(|set| set.id).collect());
        let (mut history, now) = (self.history.lock(), Instant::now());
        if !self.topology_group.is_leader() {
            *history = None;
            return;
        }
        let window = self.balance.window;
        history
            .get_or_insert_with(|| LoadHistory::new(now, window))
            .advance(&sets, now);
    }

    pub(super) fn summarise(&self, history: &LoadHistory) -> ClusterLoad {
        let nodes = history.nodes(Instant::now());
        let (members, level) = self.topology.read(|topology| {
            let members = topology.members().nodes().filter(|node| !node.is_leaving());
            (members.count(), topology.level())
        });
        let missing = members.saturating_sub(nodes.len());
        let waiting = if history.since.elapsed() < self.balance.window {
            "the controller is collecting its first load reports".to_owned()
        } else if level < self.supported_level {
            "an upgrade is in progress".to_owned()
        } else if missing * 10 > members {
            format!("{missing} of {members} nodes send no load reports")
        } else {
            String::new()
        };
        let (busy, mut sets): (_, Vec<_>) = (
            history.busy_nodes(Instant::now()),
            history.sets().map(|set| set.load).collect(),
        );
        self.topology.read(|topology| {
            for load in &mut sets {
                let members = topology
                    .members()
                    .set(load.set)
                    .into_iter()
                    .flat_map(|set| &set.members);
                load.utilisation = members
                    .filter_map(|node| Some(busy.get(node)?.average))
                    .fold(load.utilisation, u64::max);
            }
        });
        ClusterLoad {
            mode: self.balance.mode.name().to_owned(),
            waiting,
            nodes,
            sets,
        }
    }

    pub(crate) async fn send_report(&self, report: LoadReport) -> Option<()> {
        let leader = self.topology_group.leader()?;
        let response = if leader == self.node {
            self.handle_load_report(report)
        } else {
            let request = PeerRequest::Load(Box::new(report));
            self.links
                .ask(leader, request, REPORT_INTERVAL_MAX)
                .await
                .ok()?
        };
        if let PeerResponse::Load(summary, decisions) = response {
            decisions
                .into_iter()
                .for_each(|decision| self.remember(decision));
            self.summary
                .send_replace(Some((Instant::now(), Arc::new(*summary))));
        }
        Some(())
    }

    /// Handles [`PeerRequest::Load`]. A new controller sends no summary until all nodes have had time to report their alarms.
    pub(super) fn handle_load_report(&self, report: LoadReport) -> PeerResponse {
        let mut history = self.history.lock();
        let Some(history) = history.as_mut() else {
            return PeerResponse::Refused("this node does not lead the topology".to_owned());
        };
        let mut decisions = self.decisions();
        decisions.retain(|decision| decision.at > report.last_decision);
        history.record(report, Instant::now());
        let members = self
            .topology
            .read(|topology| topology.members().nodes().count());
        if history.since.elapsed() < REPORT_VALID && history.nodes(Instant::now()).len() < members {
            return PeerResponse::Acknowledged;
        }
        PeerResponse::Load(Box::new(self.summarise(history)), decisions)
    }

    /// Logs and remembers a decision. The text follows "the controller".
    pub(super) fn log_decision(&self, text: String) {
        // A queue's name may contain line breaks and tabs.
        let text = format!("the controller {text}").replace(char::is_control, " ");
        tracing::info!("{text}");
        self.record_decision(text);
    }

    /// Names queues in a text of bounded length.
    pub(super) fn describe_queues(&self, queues: &[QueueId]) -> String {
        let mut names: Vec<String> = self.topology.read(|topology| {
            let records = queues.iter().filter_map(|id| topology.queue_by_id(*id));
            records.take(NAMED_MAX).map(QueueRecord::title).collect()
        });
        match queues.len() - names.len() {
            0 => {}
            1 => names.push("1 other queue".to_owned()),
            more => names.push(format!("{more} other queues")),
        }
        names.join(", ")
    }
}
