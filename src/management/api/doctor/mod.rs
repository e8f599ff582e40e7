//! Cluster diagnostics for `leveret doctor`, `GET /api/leveret/doctor` and the metric `leveret_doctor_findings`.
//!
//! Any node can report on the entire cluster within 2 s, even if other nodes are unreachable. [`examine`] requests each member's findings
//! and the leaders that its replicas follow, then adds the cluster-wide findings. A task does this every [`CHECK_INTERVAL`], so that the
//! metric and health checks can use the last report without waiting.
//!
//! Nodes known to be unreachable are skipped. Each node reports at most [`FINDINGS_PER_KIND_MAX`] findings of each kind, and the topology
//! is locked for only a few rows at a time. The rules are in [`findings`], and tracking over time is in [`trends`].

mod catching_up;
mod credentials;
mod discards;
mod divergence;
mod expiries;
mod filled_limits;
mod findings;
mod forwarding;
mod links;
mod placement;
mod scheduling;
mod service;
mod survey;
mod tier;
mod trends;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::json;
use tokio::time::Instant;

use self::findings::{
    Certificate, FailedShovel, Finding, GROWTH_MIN, GrowingQueue, NodeFacts, StuckChannel,
};
pub use self::findings::{FindingKind, Severity, StopObstacle};
pub use self::survey::MemberReport;
use self::survey::Survey;
pub use self::trends::Trends;
use crate::api::web::error::ApiError;
use crate::api::{Api, ApiResponse, Context, HandlerResult, leads};
use leveret_api_types::doctor::{DoctorReport, OutageSummary};
use leveret_api_types::node::OutageCounts;
use leveret_api_types::shovels::ShovelRowState;
use leveret_base::{Clock, ClusterLevel, NodeId, SetId, WallClock};
use leveret_control::peer::control::{PeerRequest, PeerResponse};
use leveret_pubsub::push::FailingSubscription;
use leveret_topology::QueueKind;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// An examination queries every node. While all sets have leaders and no node fails or returns, a large cluster therefore waits
/// this long per node between examinations.
const HEALTHY_INTERVAL_PER_NODE: Duration = Duration::from_millis(500);
/// How long a consumer may acknowledge nothing, a queue keep growing, or a subscription keep failing, before it is reported.
const DEFAULT_STALL_THRESHOLD: Duration = Duration::from_secs(600);
pub const FINDINGS_PER_KIND_MAX: usize = 20;
/// A shovel that is still connecting after this many milliseconds counts as failed.
const SHOVEL_START_MS: u64 = 10_000;
/// Maximum time to wait for a connection to list its consumers.
const DESCRIBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of one examination of the cluster.
#[derive(Clone, Debug, Default)]
struct Report {
    nodes: usize,
    sets: usize,
    leaderless_sets: Vec<SetId>,
    leaders: BTreeMap<SetId, Option<NodeId>>,
    findings: Vec<Finding>,
    outage: Option<OutageSummary>,
}

/// Diagnostics state: the trends and the latest report.
#[derive(Debug, Default)]
pub struct Doctor {
    /// Queue and channel behaviour over time.
    pub trends: Trends,
    placement: placement::PlacementWatch,
    scheduling: scheduling::SchedulingWatch,
    last: Mutex<Option<Report>>,
}

impl Doctor {
    /// Returns the number of findings for each severity and kind. Empty before the first examination.
    pub fn counts(&self) -> Vec<(Severity, FindingKind, usize)> {
        let last = self.last.lock();
        let Some(report) = &*last else {
            return Vec::new();
        };
        let all = Severity::ALL.iter();
        let all =
            all.flat_map(|severity| FindingKind::ALL.iter().map(move |kind| (*severity, *kind)));
        let count = |severity, kind| {
            let found = report.findings.iter();
            let found = found.filter(|one| (one.severity, one.kind) == (severity, kind));
            (severity, kind, found.count())
        };
        all.map(|(severity, kind)| count(severity, kind)).collect()
    }

    /// Returns the leader of each broker set and of the topology, as of the last examination.
    pub fn leaders(&self) -> BTreeMap<SetId, Option<NodeId>> {
        let last = self.last.lock();
        last.as_ref()
            .map_or_else(BTreeMap::new, |last| last.leaders.clone())
    }

    /// Returns the broker sets that had no leader at the last examination, including those without a replica on this node.
    pub fn leaderless_sets(&self) -> Vec<SetId> {
        let last = self.last.lock();
        last.as_ref()
            .map_or_else(Vec::new, |last| last.leaderless_sets.clone())
    }
}

/// Examines the cluster periodically until the node stops.
pub async fn run_periodic_checks(api: &Arc<Api>) {
    let (mut next, mut unreachable_before) = (tokio::time::Instant::now(), Vec::new());
    loop {
        let unreachable = api.node.cluster.neighbours().unreachable_names();
        if next <= tokio::time::Instant::now() || unreachable != unreachable_before {
            let report = examine(api, DEFAULT_STALL_THRESHOLD).await;
            next = tokio::time::Instant::now();
            if report.leaderless_sets.is_empty() {
                next += HEALTHY_INTERVAL_PER_NODE * u32::try_from(report.nodes).unwrap_or(0);
            }
            *api.doctor.last.lock() = Some(report);
            unreachable_before = unreachable;
        }
        tokio::select! {
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
            () = api.node.supervisor.stopping() => return,
        }
    }
}

/// `GET /api/leveret/doctor?threshold=SECONDS`.
pub async fn get_report(context: &Context) -> HandlerResult {
    let given = context.request.parameter("threshold");
    let threshold = match given.map(str::parse) {
        None => DEFAULT_STALL_THRESHOLD,
        Some(Ok(seconds)) => Duration::from_secs(seconds),
        Some(Err(_)) => {
            return Err(ApiError::bad_request(
                "the threshold must be a whole number of seconds",
            ));
        }
    };
    let report = examine(&context.api, threshold).await;
    Ok(ApiResponse::Json(json!(DoctorReport {
        node: Some(context.api.names.node.clone()),
        nodes: Some(report.nodes),
        sets: Some(report.sets),
        outage: report.outage,
        ..DoctorReport::new(report.findings)
    })))
}

/// `GET /api/leveret/outage`. It asks no other node and names none, so that any user may call it often.
pub async fn get_outage(context: &Context) -> HandlerResult {
    let (peers, leaderless) = (
        context.node().cluster.peers_by_name(),
        context.api.doctor.leaderless_sets(),
    );
    let sets = leaderless.iter().filter(|set| **set != SetId::TOPOLOGY);
    Ok(ApiResponse::Json(json!(OutageCounts {
        unreachable_nodes: peers.values().flatten().count(),
        sets_without_leader: sets.count(),
        topology_has_leader: !leaderless.contains(&SetId::TOPOLOGY),
    })))
}

/// Returns the Raft groups that would be unavailable if this node stopped now.
pub async fn stop_obstacles(api: &Arc<Api>) -> Vec<StopObstacle> {
    let survey = survey::take(api, DEFAULT_STALL_THRESHOLD).await;
    findings::stop_obstacles(&survey.facts, api.node.cluster.node())
}

async fn examine(api: &Arc<Api>, threshold: Duration) -> Report {
    let cluster = &api.node.cluster;
    let Survey {
        facts,
        reports,
        nodes,
        layout,
    } = survey::take(api, threshold).await;
    let mut found = findings::cluster_findings(&facts);
    let watch = &api.doctor.placement;
    found.extend(watch.findings(cluster, nodes, layout, &facts.sets, threshold));
    let scheduling = api.doctor.scheduling.findings(cluster, &reports);
    let outage = findings::outage_summary(&facts, &scheduling);
    found.extend(scheduling);
    found.extend(links::setting_findings(api));
    let checksums = reports
        .iter()
        .map(|(node, report)| (cluster.reports().name_of(*node), &report.checksums));
    found.extend(divergence::findings(checksums));
    found.extend(reports.into_values().flat_map(|report| report.findings));
    // A node's own finding about a replica has more detail.
    let mut voters = findings::unusable_voters(&facts);
    voters.retain(|voter| {
        !found
            .iter()
            .any(|one| (one.kind, &one.subject) == (voter.kind, &voter.subject))
    });
    found.extend(voters);
    found.sort();
    Report {
        nodes: facts.nodes.len(),
        sets: facts.sets.len() - 1,
        leaderless_sets: facts.leaderless(),
        leaders: facts.leaders(),
        findings: found,
        outage,
    }
}

/// Builds this node's report: its release, feature level, leaders, voters, checksums and findings.
pub async fn local_report(api: &Api, threshold: Duration) -> MemberReport {
    let cluster = &api.node.cluster;
    let supported_level = match cluster.handle_request(PeerRequest::Level).await {
        PeerResponse::Level(supported_level) => supported_level,
        _ => ClusterLevel::FIRST,
    };
    let (mut leaders, mut voters) = (BTreeMap::new(), BTreeMap::new());
    let (mut lagging, mut changing) = (Vec::new(), Vec::new());
    for replica in cluster.reports().replicas() {
        let is_current = replica.has_caught_up_once
            && replica.lag < catching_up::LAG_MIN
            && !replica.is_receiving;
        lagging.extend((!is_current).then_some(replica.set.0));
        changing.extend((replica.leading && !replica.members_settled).then_some(replica.set.0));
        let (set, leader) = (replica.set.0, replica.leader);
        if replica.leading {
            let ids = replica.voters.iter().map(|node| node.0);
            voters.insert(set, ids.collect::<Vec<_>>());
        }
        leaders.insert(set, leader.map(|leader| leader.0));
    }
    let facts = collect_node_facts(api, threshold).await;
    let findings = [
        findings::node_findings(&facts),
        api.doctor.trends.expiries.findings(cluster, threshold),
        api.doctor
            .trends
            .filled_limits
            .findings(cluster, threshold, WallClock.now()),
        forwarding::findings(&api.node, threshold),
        api.doctor.trends.discards.findings(cluster),
        links::link_findings(api),
        links::configuration_findings(api),
        links::backend_findings(api),
        tier::tier_findings(api),
        catching_up::findings(api),
        credentials::findings(api),
        service::findings(api),
        links::relay_findings(api),
    ]
    .concat();
    let relayed = Vec::from_iter(cluster.monitor().health().relayed().keys().map(|id| id.0));
    MemberReport {
        release: env!("CARGO_PKG_VERSION").to_owned(),
        max_level: supported_level.0,
        leaders,
        voters,
        lagging,
        changing,
        relayed,
        holds_level: cluster.membership().holds_level(),
        checksums: divergence::local_checksums(cluster),
        findings,
        held: scheduling::held_queues(cluster),
    }
}

async fn collect_node_facts(api: &Api, threshold: Duration) -> NodeFacts {
    let usage = api.node.alarms.counted_usage(&api.limits);
    NodeFacts {
        node: api.names.node.clone(),
        data_dir: api.limits.data_dir.display().to_string(),
        now_s: i64::try_from(WallClock.now().0 / 1000).unwrap_or(i64::MAX),
        memory: (usage.memory_bytes, api.limits.memory_bytes()),
        disk: (usage.disk_free_bytes, api.limits.disk_free_bytes()),
        certificates: certificates(api),
        stuck: stuck_channels(api, threshold).await,
        growing: growing_queues(api, threshold),
        held: api.node.clients.held_count(),
        shovels: failed_shovels(api),
        subscriptions: failing_subscriptions(api, threshold),
    }
}

fn failing_subscriptions(api: &Api, threshold: Duration) -> Vec<FailingSubscription> {
    let mut failing = api
        .push_stats
        .failing(WallClock.now(), FINDINGS_PER_KIND_MAX);
    failing.retain(|one| one.duration >= threshold);
    failing
}

fn failed_shovels(api: &Api) -> Vec<FailedShovel> {
    let now = WallClock.now();
    let failed = api.shovels.all().into_iter().filter_map(|view| {
        let waited_ms = now.since(view.since).0;
        let reason = match view.state {
            ShovelRowState::Terminated { reason } => reason,
            // A shovel that was created just now has no start time yet.
            ShovelRowState::Starting if view.since.0 > 0 && waited_ms >= SHOVEL_START_MS => {
                format!("it has been connecting for {} s", waited_ms / 1000)
            }
            _ => return None,
        };
        Some(FailedShovel {
            vhost: view.vhost,
            name: view.name,
            reason,
        })
    });
    failed.take(FINDINGS_PER_KIND_MAX).collect()
}

/// Returns the certificates of all TLS listeners, including their CA certificates.
pub fn certificates(api: &Api) -> Vec<Certificate> {
    let mut all = Vec::new();
    for listener in api.listeners() {
        let Some(tls) = &listener.tls else { continue };
        let certificates = tls.certificates();
        for (path, chain) in [&certificates.own]
            .into_iter()
            .chain(&certificates.authorities)
        {
            all.extend(chain.iter().map(|one| Certificate {
                subject: one.subject.clone(),
                file: path.display().to_string(),
                protocol: listener.protocol,
                expires_s: one.expires_s,
            }));
        }
    }
    all
}

/// Returns this node's channels that have held messages the longest without acknowledging any.
async fn stuck_channels(api: &Api, threshold: Duration) -> Vec<StuckChannel> {
    let now = Instant::now();
    let mut quiet = api.doctor.trends.stalled(threshold, now);
    quiet.sort_by_key(|(channel, quiet)| (quiet.since, *channel));
    quiet.truncate(FINDINGS_PER_KIND_MAX);
    let lookups = quiet
        .into_iter()
        .map(|((session, number), quiet)| async move {
            let client = api.node.clients.get(session)?;
            let described = client.describe(DESCRIBE_TIMEOUT).await.unwrap_or_default();
            let mut channels = described.channels.iter();
            let channel = channels.find(|channel| channel.state.number == number);
            let consumers = channel.into_iter().flat_map(|channel| &channel.consumers);
            let consumers = consumers.take(FINDINGS_PER_KIND_MAX).map(|one| {
                let title =
                    api.read_topology(|topology| Some(topology.queue_by_id(one.queue)?.title()));
                format!("{} on {}", one.tag, title.unwrap_or_default())
            });
            Some(StuckChannel {
                connection: client.name(),
                channel: number,
                user: client.user.to_string(),
                consumers: consumers.collect(),
                unsettled: quiet.unsettled,
                idle_for: now.duration_since(quiet.since),
            })
        });
    let lookups = futures_util::future::join_all(lookups).await;
    lookups.into_iter().flatten().collect()
}

/// Returns the queues led by this node that have grown the most. Streams are excluded, because they are expected to grow.
fn growing_queues(api: &Api, threshold: Duration) -> Vec<GrowingQueue> {
    let now = Instant::now();
    let cluster = &api.node.cluster;
    let mut growing_queues = api.doctor.trends.growing(threshold, now);
    growing_queues.retain(|(_, _, growth)| growth.peak - growth.from >= GROWTH_MIN);
    growing_queues.sort_by_key(|(_, queue, growth)| (Reverse(growth.peak - growth.from), *queue));
    let growing_queues = growing_queues
        .into_iter()
        .filter_map(|(set, queue, growth)| {
            let handle = cluster.set(set)?;
            if !leads(handle) {
                return None;
            }
            let (title, paused) = cluster.topology().read(|topology| {
                let record = topology.queue_by_id(queue)?;
                (record.kind != QueueKind::Stream).then(|| (record.title(), record.is_paused()))
            })?;
            let stats = handle.with(|replica| replica.machine().view().queue_stats(queue));
            // A backlog is the purpose of a delivery limit. Without consumers, the limit of one group does not explain it.
            let stats = stats.flatten().filter(|stats| {
                paused
                    || stats.reached_limit.is_none_or(|limit| {
                        limit == leveret_core::ReachedLimit::Group && stats.consumers == 0
                    })
            })?;
            Some(GrowingQueue {
                title,
                from: growth.from,
                to: growth.peak,
                duration: now.duration_since(growth.since),
                consumers: stats.consumers,
                paused,
            })
        });
    growing_queues.take(FINDINGS_PER_KIND_MAX).collect()
}
