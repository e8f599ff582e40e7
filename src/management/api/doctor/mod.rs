//! What is wrong, for `leveret doctor`, `GET /api/leveret/doctor` and the metric `leveret_doctor_findings`.
//!
//! Need: one question that any node answers for the cluster, within 2 s, also when others are away. Shape: [`examine`] asks
//! every member for its own findings and whom its replicas follow, and adds what only all together show. A task does so every
//! [`EVERY`], for the metric and for health checks, which wait for nobody. Bounds: a node known to be away is not waited for;
//! at most [`SHOWN_MAX`] findings of a kind from each node; the topology is locked for a few rows at a time.
//! Not here: what is a finding ([`findings`]); what only time tells ([`trends`]).

mod findings;
mod trends;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use self::findings::{
    Certificate, ClusterFacts, FailedShovel, Finding, GAINED_MIN, Growing, Member, MemberFacts,
    NodeFacts, SetFacts, Stuck,
};
pub use self::findings::{FindingKind, Severity};
pub use self::trends::Trends;
use super::error::ApiError;
use super::{Api, ApiResponse, Context, Handled};
use leveret_base::{Clock, ClusterLevel, NodeId, SetId, WallClock};
use leveret_cluster::peer::control::{Ask, Told};
use leveret_core::alarm;
use leveret_shovel::State;
use leveret_topology::QueueKind;

const EVERY: Duration = Duration::from_secs(5);
/// For how long a consumer may ack nothing, and a queue only grow.
const PATIENCE: Duration = Duration::from_secs(600);
const SHOWN_MAX: usize = 20;
/// A shovel that is still connecting after this many milliseconds counts as failed.
const SHOVEL_START_MS: u64 = 10_000;
/// Longest that a connection is waited for that is to say what it consumes.
const DESCRIBE_LIMIT: Duration = Duration::from_millis(500);

/// What the last examination found.
#[derive(Clone, Debug, Default)]
struct Report {
    nodes: usize,
    sets: usize,
    unled: Vec<SetId>,
    leaders: BTreeMap<SetId, Option<NodeId>>,
    findings: Vec<Finding>,
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Doctor {
    /// What only time tells.
    pub trends: Trends,
    last: Mutex<Option<Report>>,
}

impl Doctor {
    /// How many findings there are of each severity and kind; nothing before the first examination.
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

    /// Who led each set when last examined, the topology too.
    pub fn leaders(&self) -> BTreeMap<SetId, Option<NodeId>> {
        let last = self.last.lock();
        last.as_ref()
            .map_or_else(BTreeMap::new, |last| last.leaders.clone())
    }

    /// Sets that nobody led when last examined, wherever they are.
    pub fn unled(&self) -> Vec<SetId> {
        let last = self.last.lock();
        last.as_ref()
            .map_or_else(Vec::new, |last| last.unled.clone())
    }
}

/// Examines the cluster again and again until the node stops.
pub async fn watch(api: &Arc<Api>) {
    loop {
        let report = examine(api, PATIENCE).await;
        *api.doctor.last.lock() = Some(report);
        tokio::select! {
            () = tokio::time::sleep(EVERY) => {}
            () = api.node.supervisor.stopping() => return,
        }
    }
}

/// `GET /api/leveret/doctor?patience=SECONDS`
pub async fn answer(context: &Context) -> Handled {
    let patience = match context.request.parameter("patience").map(str::parse) {
        None => PATIENCE,
        Some(Ok(seconds)) => Duration::from_secs(seconds),
        Some(Err(_)) => {
            return Err(ApiError::bad_request(
                "patience must be a whole number of seconds",
            ));
        }
    };
    let report = examine(&context.api, patience).await;
    let worst = report.findings.first();
    Ok(ApiResponse::Json(json!({
        "status": worst.map_or("ok", |worst| worst.severity.name()),
        "node": context.api.names.node,
        "nodes": report.nodes,
        "sets": report.sets,
        "findings": report.findings.iter().map(Finding::to_json).collect::<Value>(),
    })))
}

async fn examine(api: &Arc<Api>, patience: Duration) -> Report {
    let cluster = &api.node.cluster;
    let away = cluster.away();
    let others = cluster.others().into_iter().map(|(node, ..)| node);
    let others: Vec<NodeId> = others.filter(|node| !away.contains_key(node)).collect();
    let question = json!({"what": "doctor", "patience": patience.as_secs()});
    let asked = cluster.ask_figures(question.to_string().into(), Some(&others));
    let (own, answers) = tokio::join!(told(api, &question), asked);
    let mut told = BTreeMap::from([(cluster.node(), own)]);
    told.extend(answers.into_iter().filter_map(|answer| {
        let value = serde_json::from_slice(&answer.answer?).ok()?;
        Some((answer.node, value))
    }));
    let seen = |node: NodeId| match told.get(&node) {
        None => MemberFacts::Away(away.get(&node).copied()),
        Some(told) => read(told).unwrap_or(MemberFacts::Older),
    };
    // A group's leader knows its voters. The record may be ahead of them.
    let led_voters = |set: SetId| {
        let mut lists = told.values();
        let list = lists.find_map(|told| told["voters"][set.to_string()].as_array())?;
        Some(list.iter().filter_map(Value::as_u64).map(NodeId).collect())
    };
    let voters = cluster.topology_group().members().voters;
    let topology = SetFacts {
        id: SetId::TOPOLOGY,
        members: voters.into_keys().collect(),
        queues: 0,
    };
    let mut facts = cluster.topology.read(|topology| ClusterFacts {
        nodes: topology
            .nodes()
            .map(|node| Member {
                id: node.id,
                name: node.name.clone(),
                leaving: node.is_leaving(),
                seen: seen(node.id),
            })
            .collect(),
        sets: topology
            .sets()
            .map(|set| SetFacts {
                id: set.id,
                members: led_voters(set.id).unwrap_or_else(|| set.members.clone()),
                queues: topology.queues_in(set.id),
            })
            .collect(),
        level: topology.level(),
    });
    facts.sets.insert(0, topology);
    let mut found = findings::of_cluster(&facts);
    let theirs = told.values().filter_map(|told| told["findings"].as_array());
    found.extend(theirs.flatten().filter_map(Finding::from_json));
    found.sort();
    Report {
        nodes: facts.nodes.len(),
        sets: facts.sets.len() - 1,
        unled: facts.unled(),
        leaders: facts.leaders(),
        findings: found,
    }
}

/// What a node says of itself; nothing if its release does not know the question.
fn read(told: &Value) -> Option<MemberFacts> {
    let leader = |(set, leader): (&String, &Value)| {
        let set = SetId(set.parse().ok()?);
        Some((set, leader.as_u64().map(NodeId)))
    };
    Some(MemberFacts::Here {
        release: told["release"].as_str()?.to_owned(),
        knows: ClusterLevel(u8::try_from(told["knows"].as_u64()?).ok()?),
        leaders: told["leaders"]
            .as_object()?
            .iter()
            .filter_map(leader)
            .collect(),
    })
}

/// This node's answer.
pub async fn told(api: &Api, question: &Value) -> Value {
    let patience = question["patience"].as_u64();
    let patience = patience.map_or(PATIENCE, Duration::from_secs);
    let cluster = &api.node.cluster;
    let knows = match cluster.told(Ask::Level).await {
        Told::Level(knows) => knows,
        _ => ClusterLevel::FIRST,
    };
    let (mut leaders, mut voters) = (serde_json::Map::new(), serde_json::Map::new());
    for replica in cluster.replicas() {
        let (set, leader) = (replica.set.to_string(), replica.leader);
        if replica.leading {
            let ids = replica.voters.iter().map(|node| node.0);
            voters.insert(set.clone(), ids.collect());
        }
        leaders.insert(set, json!(leader.map(|leader| leader.0)));
    }
    let facts = facts(api, patience).await;
    let findings = findings::of_node(&facts);
    json!({
        "release": env!("CARGO_PKG_VERSION"),
        "knows": knows.0,
        "leaders": leaders,
        "voters": voters,
        "findings": findings.iter().map(Finding::to_json).collect::<Value>(),
    })
}

async fn facts(api: &Api, patience: Duration) -> NodeFacts {
    let usage = alarm::measure(&api.limits.data_dir);
    NodeFacts {
        node: api.names.node.clone(),
        folder: api.limits.data_dir.display().to_string(),
        now_s: i64::try_from(WallClock.now().0 / 1000).unwrap_or(i64::MAX),
        memory: (usage.memory_bytes, api.limits.memory_bytes()),
        disk: (usage.disk_free_bytes, api.limits.disk_free_bytes()),
        certificates: certificates(api),
        stuck: stuck(api, patience).await,
        growing: growing(api, patience),
        held: api.node.clients.held(),
        shovels: failed_shovels(api),
    }
}

fn failed_shovels(api: &Api) -> Vec<FailedShovel> {
    let now = WallClock.now();
    let failed = api.shovels.all().into_iter().filter_map(|view| {
        let waited_ms = now.since(view.since).0;
        let reason = match view.state {
            State::Terminated { reason } => reason,
            // A shovel that was created just now has no start time yet.
            State::Starting if view.since.0 > 0 && waited_ms >= SHOVEL_START_MS => {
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
    failed.take(SHOWN_MAX).collect()
}

/// Every certificate that is served, of listeners and their authorities.
pub fn certificates(api: &Api) -> Vec<Certificate> {
    let mut all = Vec::new();
    for listener in &api.listeners {
        let Some(tls) = &listener.tls else { continue };
        let certificates = tls.certificates();
        for (path, some) in [&certificates.own]
            .into_iter()
            .chain(&certificates.authorities)
        {
            all.extend(some.iter().map(|one| Certificate {
                subject: one.subject.clone(),
                file: path.display().to_string(),
                protocol: listener.protocol,
                ends_s: one.ends_s,
            }));
        }
    }
    all
}

/// The channels of this node that have held messages for longest and acked none.
async fn stuck(api: &Api, patience: Duration) -> Vec<Stuck> {
    let now = Instant::now();
    let mut quiet = api.doctor.trends.quiet(patience, now);
    quiet.sort_by_key(|(channel, quiet)| (quiet.since, *channel));
    quiet.truncate(SHOWN_MAX);
    let told = quiet
        .into_iter()
        .map(|((session, number), quiet)| async move {
            let client = api.node.clients.get(session)?;
            let described = client.describe(DESCRIBE_LIMIT).await.unwrap_or_default();
            let mut channels = described.channels.iter();
            let channel = channels.find(|channel| channel.state.number == number);
            let consumers = channel.into_iter().flat_map(|channel| &channel.consumers);
            let topology = &api.node.cluster.topology;
            let consumers = consumers.take(SHOWN_MAX).map(|one| {
                let title =
                    topology.read(|topology| Some(topology.queue_by_id(one.queue)?.title()));
                format!("{} on {}", one.tag, title.unwrap_or_default())
            });
            Some(Stuck {
                connection: client.name(),
                channel: number,
                user: client.user.to_string(),
                consumers: consumers.collect(),
                unsettled: quiet.unsettled,
                quiet: now.duration_since(quiet.since),
            })
        });
    let told = futures_util::future::join_all(told).await;
    told.into_iter().flatten().collect()
}

/// The queues this node leads that have gained most. A stream is to grow.
fn growing(api: &Api, patience: Duration) -> Vec<Growing> {
    let now = Instant::now();
    let cluster = &api.node.cluster;
    let mut growing = api.doctor.trends.growing(patience, now);
    growing.retain(|(_, _, growth)| growth.peak - growth.from >= GAINED_MIN);
    growing.sort_by_key(|(_, queue, growth)| (Reverse(growth.peak - growth.from), *queue));
    let growing = growing.into_iter().filter_map(|(set, queue, growth)| {
        let handle = cluster.set(set)?;
        if !handle.group().is_none_or(|group| group.is_leader()) {
            return None;
        }
        let title = cluster.topology.read(|topology| {
            let record = topology.queue_by_id(queue)?;
            (record.kind != QueueKind::Stream).then(|| record.title())
        })?;
        let stats = handle.with(|replica| replica.machine().queue_stats(queue));
        Some(Growing {
            title,
            from: growth.from,
            to: growth.peak,
            long: now.duration_since(growth.since),
            consumers: stats.flatten()?.consumers,
        })
    });
    growing.take(SHOWN_MAX).collect()
}
