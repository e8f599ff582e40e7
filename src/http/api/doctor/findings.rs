//! From facts to findings: what is wrong, how bad it is, and the next step to take.
//!
//! Need: whoever is woken at night reads what to do, not figures. Shape: pure functions. Each node judges itself
//! ([`of_node`]) and tells its findings to whoever asks; the one that was asked adds what only all together show
//! ([`of_cluster`]). So nodes of two releases understand each other: a finding is text, and a kind that is not known is
//! [`FindingKind::Other`]. Invariant: a healthy cluster has none. Not here: how facts are had.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};

use crate::base::{ClusterLevel, NodeId, SetId};

/// Free disk space that is little whatever the limit is, bytes.
const DISK_LITTLE: u64 = 1 << 30;
/// A certificate is to be renewed so long before its end, seconds.
const RENEW_S: i64 = 30 * 86_400;
/// A queue that gained fewer messages is not worth a word.
pub const GAINED_MIN: u64 = 1_000;

/// How bad it is; the worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Clients are held up, or soon will be.
    Critical,
    /// Nothing is held up yet.
    Warning,
}

/// What is wrong, as a label.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FindingKind {
    /// A broker set, or the topology, is led by nobody.
    Majority,
    /// A node does not answer.
    Node,
    /// Disk space.
    Disk,
    /// Memory.
    Memory,
    /// A certificate ends.
    Certificate,
    /// A consumer acks nothing.
    Consumer,
    /// A queue only grows.
    Queue,
    /// Somebody holds clients back.
    Connection,
    /// Releases or levels differ.
    Release,
    /// Something a newer release knows.
    Other,
}

impl Severity {
    /// Both.
    pub const ALL: [Self; 2] = [Self::Critical, Self::Warning];

    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Critical => "critical",
            Self::Warning => "warning",
        }
    }
}

impl FindingKind {
    /// All of them.
    pub const ALL: [Self; 10] = [
        Self::Majority,
        Self::Node,
        Self::Disk,
        Self::Memory,
        Self::Certificate,
        Self::Consumer,
        Self::Queue,
        Self::Connection,
        Self::Release,
        Self::Other,
    ];

    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Majority => "majority",
            Self::Node => "node",
            Self::Disk => "disk",
            Self::Memory => "memory",
            Self::Certificate => "certificate",
            Self::Consumer => "consumer",
            Self::Queue => "queue",
            Self::Connection => "connection",
            Self::Release => "release",
            Self::Other => "other",
        }
    }
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Finding {
    /// How bad.
    pub severity: Severity,
    /// Of which kind.
    pub kind: FindingKind,
    /// What it is about: a node, a set, a queue.
    pub about: String,
    /// What is wrong with it.
    pub what: String,
    /// What to do next.
    pub next: String,
}

impl Finding {
    fn new(severity: Severity, kind: FindingKind, about: impl Into<String>, what: String) -> Self {
        Self {
            severity,
            kind,
            about: about.into(),
            what,
            next: String::new(),
        }
    }

    fn next(mut self, next: impl Into<String>) -> Self {
        self.next = next.into();
        self
    }

    /// As programs and other nodes read it.
    pub fn to_json(&self) -> Value {
        json!({
            "severity": self.severity.name(),
            "kind": self.kind.name(),
            "about": self.about,
            "what": self.what,
            "next": self.next,
        })
    }

    /// Another node's.
    pub fn from_json(value: &Value) -> Option<Self> {
        let text = |key: &str| value[key].as_str();
        let severity = text("severity")?;
        let severity = Severity::ALL.into_iter().find(|one| one.name() == severity);
        let kind = text("kind")?;
        let kind = FindingKind::ALL.into_iter().find(|one| one.name() == kind);
        Some(Self {
            severity: severity.unwrap_or(Severity::Warning),
            kind: kind.unwrap_or(FindingKind::Other),
            about: text("about")?.to_owned(),
            what: text("what")?.to_owned(),
            next: text("next")?.to_owned(),
        })
    }
}

/// A certificate that is served.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// Its subject.
    pub subject: String,
    /// Its file.
    pub file: String,
    /// The protocol it is served to.
    pub protocol: &'static str,
    /// Seconds since 1970.
    pub ends_s: i64,
}

/// A channel that holds messages and settles none.
#[derive(Clone, Debug)]
pub struct Stuck {
    /// The connection's name.
    pub connection: String,
    /// The channel's number.
    pub channel: u16,
    /// Whose it is.
    pub user: String,
    /// Tags and queues of its consumers.
    pub consumers: Vec<String>,
    /// What it holds.
    pub unsettled: u64,
    /// For how long it has settled nothing.
    pub quiet: Duration,
}

/// A queue that only grows.
#[derive(Clone, Debug)]
pub struct Growing {
    /// `queue 'q' in vhost '/'`
    pub title: String,
    /// Its length when that began.
    pub from: u64,
    /// And by now.
    pub to: u64,
    /// For how long.
    pub long: Duration,
    /// Its consumers.
    pub consumers: u32,
}

/// What a node knows of itself.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    /// Its name.
    pub node: String,
    /// Its data folder.
    pub folder: String,
    /// Seconds since 1970.
    pub now_s: i64,
    /// Memory in use and the watermark, bytes.
    pub memory: (u64, u64),
    /// Free disk space and its limit, bytes.
    pub disk: (u64, u64),
    /// Certificates of its listeners, the one for peers too.
    pub certificates: Vec<Certificate>,
    /// Of its connections.
    pub stuck: Vec<Stuck>,
    /// Of the sets it leads.
    pub growing: Vec<Growing>,
    /// Connections whose publishes somebody holds back.
    pub held: usize,
}

/// What is known of a member.
#[derive(Clone, Debug)]
pub enum MemberFacts {
    /// It gives no answer; for how long, if that is known.
    Away(Option<Duration>),
    /// It answers, and its release does not know the question.
    Older,
    /// It answers.
    Here {
        /// Its release.
        release: String,
        /// The highest level it knows.
        knows: ClusterLevel,
        /// Its replicas, and who leads each as far as it knows.
        leaders: BTreeMap<SetId, Option<NodeId>>,
    },
}

/// A member of the cluster.
#[derive(Clone, Debug)]
pub struct Member {
    /// Its id.
    pub id: NodeId,
    /// Its name.
    pub name: String,
    /// What it says.
    pub seen: MemberFacts,
}

/// A broker set, or the topology.
#[derive(Clone, Debug)]
pub struct SetFacts {
    /// Its id.
    pub id: SetId,
    /// Who votes.
    pub members: Vec<NodeId>,
    /// Queues in it.
    pub queues: u64,
}

/// What the node that was asked knows of all.
#[derive(Clone, Debug)]
pub struct ClusterFacts {
    /// Every member.
    pub nodes: Vec<Member>,
    /// Every set.
    pub sets: Vec<SetFacts>,
    /// The level the cluster is at.
    pub level: ClusterLevel,
}

/// In the unit that says enough.
fn span(span: Duration) -> String {
    let s = span.as_secs();
    match s {
        0..120 => format!("{s} s"),
        120..7_200 => format!("{} min", s / 60),
        7_200..172_800 => format!("{} h", s / 3_600),
        _ => format!("{} days", s / 86_400),
    }
}

fn mib(bytes: u64) -> String {
    format!("{} MiB", bytes >> 20)
}

/// What is wrong with a node by itself.
pub fn of_node(facts: &NodeFacts) -> Vec<Finding> {
    let disk = disk(facts).into_iter();
    let mut all: Vec<Finding> = disk.chain(memory(facts)).collect();
    let ends = |one| certificate(facts, one);
    all.extend(facts.certificates.iter().filter_map(ends));
    all.extend(facts.stuck.iter().map(|one| stuck(&facts.node, one)));
    all.extend(facts.growing.iter().map(growing));
    all.extend(held(facts));
    all
}

fn held(facts: &NodeFacts) -> Option<Finding> {
    let what = match facts.held {
        0 => return None,
        1 => "a connection is held back: what it publishes waits".to_owned(),
        count => format!("{count} connections are held back: what they publish waits"),
    };
    let next = "Let them go when the reason is over: on the management page, Connections has them by held!=";
    Some(
        Finding::new(
            Severity::Warning,
            FindingKind::Connection,
            &facts.node,
            what,
        )
        .next(next),
    )
}

fn disk(facts: &NodeFacts) -> Option<Finding> {
    let (free, limit) = facts.disk;
    let (severity, then) = match free {
        _ if free < limit => (Severity::Critical, "publishers are blocked on every node"),
        _ if free < DISK_LITTLE.max(limit.saturating_mul(2)) => {
            (Severity::Warning, "publishers are blocked below it")
        }
        _ => return None,
    };
    let (free, limit) = (mib(free), mib(limit));
    let what = format!("{free} of disk space are free, the limit is {limit}: {then}");
    let next = format!(
        "Make room where {} is, or make that disk larger. Messages that nobody takes: rabbitmqctl list_queues name messages message_bytes",
        facts.folder
    );
    Some(Finding::new(severity, FindingKind::Disk, &facts.node, what).next(next))
}

fn memory(facts: &NodeFacts) -> Option<Finding> {
    let (used, limit) = facts.memory;
    let (severity, then) = match used {
        _ if used > limit => (Severity::Critical, "publishers are blocked on every node"),
        _ if used > limit / 10 * 9 => (Severity::Warning, "publishers are blocked above it"),
        _ => return None,
    };
    let (used, limit) = (mib(used), mib(limit));
    let what = format!("{used} of memory are in use, the watermark is {limit}: {then}");
    let next = "Give the node more memory, or raise vm_memory_high_watermark; fewer connections and channels need less";
    Some(Finding::new(severity, FindingKind::Memory, &facts.node, what).next(next))
}

fn certificate(facts: &NodeFacts, one: &Certificate) -> Option<Finding> {
    let left_s = one.ends_s - facts.now_s;
    let ended = left_s <= 0;
    let severity = match (ended, left_s < RENEW_S) {
        (true, _) => Severity::Critical,
        (_, true) => Severity::Warning,
        _ => return None,
    };
    let ago = span(Duration::from_secs(left_s.unsigned_abs()));
    let when = match ended {
        true => format!("ended {ago} ago"),
        false => format!("ends in {ago}"),
    };
    let whose = match one.protocol {
        "clustering" => "between nodes",
        protocol => protocol,
    };
    let what = format!("the certificate {} ({whose}) {when}", one.subject);
    let next = format!(
        "Put a new one into {}, then send the process a SIGHUP",
        one.file
    );
    Some(Finding::new(severity, FindingKind::Certificate, &facts.node, what).next(next))
}

fn stuck(node: &str, one: &Stuck) -> Finding {
    let consumers = match one.consumers.is_empty() {
        true => String::new(),
        false => format!(" ({})", one.consumers.join(", ")),
    };
    let what = format!(
        "channel {} of {}, user {}, holds {} messages and has acked none for {}{consumers}",
        one.channel,
        one.connection,
        one.user,
        one.unsettled,
        span(one.quiet)
    );
    let next = format!(
        "Look what that client is at. To give its messages to others: rabbitmqctl close_connection \"{}\" stuck",
        one.connection
    );
    Finding::new(Severity::Warning, FindingKind::Consumer, node, what).next(next)
}

fn growing(one: &Growing) -> Finding {
    let what = format!(
        "it has only grown for {}, from {} to {} messages, with {} consumers",
        span(one.long),
        one.from,
        one.to,
        one.consumers
    );
    let next = match one.consumers {
        0 => "Start a consumer, or delete the queue if nobody wants its messages",
        _ => "Start more consumers, or see why these are slow",
    };
    let next = format!("{next}; a policy with max-length or message-ttl bounds it");
    Finding::new(Severity::Warning, FindingKind::Queue, &one.title, what).next(next)
}

/// What is wrong with the cluster as a whole.
pub fn of_cluster(facts: &ClusterFacts) -> Vec<Finding> {
    let sets = facts.sets.iter().filter_map(|set| majority(facts, set));
    let nodes = facts.nodes.iter().filter_map(away);
    sets.chain(nodes).chain(release(facts)).collect()
}

fn away(member: &Member) -> Option<Finding> {
    let MemberFacts::Away(long) = &member.seen else {
        return None;
    };
    let long = long.map_or_else(String::new, |long| format!(" for {}", span(long)));
    let next = format!(
        "See whether its process runs and its port for peers can be reached, and read its log. If it never comes back: \
         rabbitmqctl forget_cluster_node {}",
        member.name
    );
    let what = format!("it has given no answer{long}");
    Some(Finding::new(Severity::Warning, FindingKind::Node, &member.name, what).next(next))
}

impl ClusterFacts {
    fn is_here(&self, node: NodeId) -> bool {
        let mut here = self.nodes.iter();
        here.any(|one| one.id == node && !matches!(one.seen, MemberFacts::Away(_)))
    }

    /// Whether somebody who is here knows a leader who is here. Nodes of an older release do not say whom they follow: where
    /// only they have the set, a majority of its members is taken for one that has a leader.
    fn is_led(&self, set: &SetFacts) -> bool {
        let mut told = false;
        for member in &self.nodes {
            if let MemberFacts::Here { leaders, .. } = &member.seen
                && let Some(leader) = leaders.get(&set.id)
            {
                told = true;
                if leader.is_some_and(|leader| self.is_here(leader)) {
                    return true;
                }
            }
        }
        !told && self.present(set) > set.members.len() / 2
    }

    /// Who leads each set, as most who are here say: one that was cut off may still follow the last leader.
    pub fn leaders(&self) -> BTreeMap<SetId, Option<NodeId>> {
        let leader = |set: &SetFacts| {
            let mut said: BTreeMap<NodeId, usize> = BTreeMap::new();
            for member in &self.nodes {
                if let MemberFacts::Here { leaders, .. } = &member.seen
                    && let Some(Some(leader)) = leaders.get(&set.id)
                    && self.is_here(*leader)
                {
                    *said.entry(*leader).or_default() += 1;
                }
            }
            let most = said.into_iter().max_by_key(|(_, count)| *count);
            most.map(|(leader, _)| leader)
        };
        self.sets.iter().map(|set| (set.id, leader(set))).collect()
    }

    fn present(&self, set: &SetFacts) -> usize {
        let members = set.members.iter();
        members.filter(|node| self.is_here(**node)).count()
    }

    /// Sets that do nothing for want of a leader.
    pub fn unled(&self) -> Vec<SetId> {
        let unled = self.sets.iter().filter(|set| !self.is_led(set));
        unled.map(|set| set.id).collect()
    }
}

fn majority(facts: &ClusterFacts, set: &SetFacts) -> Option<Finding> {
    if facts.is_led(set) {
        return None;
    }
    let (present, all) = (facts.present(set), set.members.len());
    let (about, stops) = match set.id {
        SetId::TOPOLOGY => (
            "the topology".to_owned(),
            "nothing can be declared or changed".to_owned(),
        ),
        id => (
            format!("set {id}"),
            format!("its {} queues stand still", set.queues),
        ),
    };
    if present > all / 2 {
        let what = format!("{present} of {all} members answer and none leads: {stops}");
        let next = "A new leader comes within seconds. If this stays so, read the logs of its members: leveret cluster status";
        let finding = Finding::new(Severity::Warning, FindingKind::Majority, about, what);
        return Some(finding.next(next));
    }
    let away = facts
        .nodes
        .iter()
        .filter(|node| set.members.contains(&node.id) && matches!(node.seen, MemberFacts::Away(_)));
    let away: Vec<&str> = away.map(|node| node.name.as_str()).collect();
    let what = format!("no majority, {present} of {all} members answer: {stops}");
    let next = format!(
        "Get {} of these running and reachable again: {}. Restarting a node that answers does not help. If they are lost for good: \
         leveret rescue --others-are-lost",
        all / 2 + 1 - present,
        away.join(", ")
    );
    Some(Finding::new(Severity::Critical, FindingKind::Majority, about, what).next(next))
}

fn release(facts: &ClusterFacts) -> Option<Finding> {
    let (mut releases, mut known) = (BTreeMap::<&str, Vec<&str>>::new(), Vec::new());
    for member in &facts.nodes {
        let release: &str = match &member.seen {
            MemberFacts::Away(_) => continue,
            MemberFacts::Older => "an older one",
            MemberFacts::Here { release, knows, .. } => {
                known.push(*knows);
                release
            }
        };
        releases.entry(release).or_default().push(&member.name);
    }
    let finding = |what| Finding::new(Severity::Warning, FindingKind::Release, "the cluster", what);
    if releases.len() > 1 {
        let releases = releases.iter();
        let releases =
            releases.map(|(release, nodes)| format!("{release} on {}", nodes.join(", ")));
        let releases = releases.collect::<Vec<_>>().join("; ");
        let next = "Finish the upgrade: every node is to run the newest of these";
        return Some(finding(format!("its nodes run different releases: {releases}")).next(next));
    }
    let level = facts.level;
    let least = known.iter().min().filter(|least| **least > level)?;
    // Who is away might come back and not know it.
    if known.len() < facts.nodes.len() {
        return None;
    }
    let what = format!("it is at level {level}, and all its nodes know {least}");
    let next =
        "It is raised by itself within minutes, or at once by: rabbitmqctl enable_feature_flag all";
    Some(finding(what).next(next))
}

#[cfg(test)]
mod test;
