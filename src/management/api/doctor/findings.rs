//! From facts to findings: what is wrong, how bad it is, and the next step to take.
//!
//! Need: whoever is woken at night reads what to do, not figures. Shape: pure functions. Each node judges itself
//! ([`of_node`]) and tells its findings to whoever asks; the one that was asked adds what only all together show
//! ([`of_cluster`]). So nodes of two releases understand each other: a finding is text, and a kind that is not known is
//! [`FindingKind::Other`]. Invariant: a healthy cluster has none. Not here: how facts are had.

mod cluster;

use std::time::Duration;

use serde_json::{Value, json};

pub use self::cluster::{ClusterFacts, Member, MemberFacts, SetFacts, of_cluster};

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
    /// A broker set, or the topology, has fewer voters than it should.
    Voters,
    /// A shovel does not run.
    Shovel,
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
    pub const ALL: [Self; 12] = [
        Self::Majority,
        Self::Node,
        Self::Disk,
        Self::Memory,
        Self::Certificate,
        Self::Consumer,
        Self::Queue,
        Self::Connection,
        Self::Release,
        Self::Voters,
        Self::Shovel,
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
            Self::Voters => "voters",
            Self::Shovel => "shovel",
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

/// A shovel that has failed, or has not managed to connect.
#[derive(Clone, Debug)]
pub struct FailedShovel {
    /// Its virtual host.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The reason why it does not run.
    pub reason: String,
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
    /// The shovels on this node that do not run.
    pub shovels: Vec<FailedShovel>,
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
    all.extend(facts.shovels.iter().map(shovel));
    all
}

fn shovel(one: &FailedShovel) -> Finding {
    let about = format!("shovel '{}' in vhost '{}'", one.name, one.vhost);
    let what = format!("it is not running and moves no messages: {}", one.reason);
    let next = "Check its URIs, credentials and queues, then correct or delete it. To see its state: rabbitmqctl shovel_status";
    Finding::new(Severity::Warning, FindingKind::Shovel, about, what).next(next)
}

fn held(facts: &NodeFacts) -> Option<Finding> {
    let what = match facts.held {
        0 => return None,
        1 => "an operator has blocked publishing on 1 connection".to_owned(),
        count => format!("an operator has blocked publishing on {count} connections"),
    };
    let next = "Unblock them when the reason has passed. The Connections page of the web UI lists them with the filter held!=";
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
        _ if free < DISK_LITTLE.max(limit.saturating_mul(2)) => (
            Severity::Warning,
            "publishers will be blocked below the limit",
        ),
        _ => return None,
    };
    let (free, limit) = (mib(free), mib(limit));
    let what = format!("{free} of disk space is free and the limit is {limit}: {then}");
    let next = format!(
        "Free space on the disk that holds {}, or enlarge it. To find large queues: rabbitmqctl list_queues name messages message_bytes",
        facts.folder
    );
    Some(Finding::new(severity, FindingKind::Disk, &facts.node, what).next(next))
}

fn memory(facts: &NodeFacts) -> Option<Finding> {
    let (used, limit) = facts.memory;
    let (severity, then) = match used {
        _ if used > limit => (Severity::Critical, "publishers are blocked on every node"),
        _ if used > limit / 10 * 9 => (
            Severity::Warning,
            "publishers will be blocked above the watermark",
        ),
        _ => return None,
    };
    let (used, limit) = (mib(used), mib(limit));
    let what = format!("{used} of memory is in use and the watermark is {limit}: {then}");
    let next = "Give the node more memory, raise vm_memory_high_watermark, or use fewer connections and channels";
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
        true => format!("expired {ago} ago"),
        false => format!("expires in {ago}"),
    };
    let whose = match one.protocol {
        "clustering" => "between nodes",
        protocol => protocol,
    };
    let what = format!("the certificate {} ({whose}) {when}", one.subject);
    let next = format!(
        "Replace the certificate in {}, then send the process a SIGHUP",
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
        "channel {} of {}, user {}, holds {} messages and has acknowledged none for {}{consumers}",
        one.channel,
        one.connection,
        one.user,
        one.unsettled,
        span(one.quiet)
    );
    let next = format!(
        "Check why the client does not acknowledge. To requeue its messages: rabbitmqctl close_connection \"{}\" stuck",
        one.connection
    );
    Finding::new(Severity::Warning, FindingKind::Consumer, node, what).next(next)
}

fn growing(one: &Growing) -> Finding {
    let what = format!(
        "it has grown steadily for {}, from {} to {} messages, with {} consumers",
        span(one.long),
        one.from,
        one.to,
        one.consumers
    );
    let next = match one.consumers {
        0 => "Start a consumer, or delete the queue if its messages are not needed",
        _ => "Start more consumers, or find out why the existing ones are slow",
    };
    let next = format!("{next}. A policy with max-length or message-ttl limits its size");
    Finding::new(Severity::Warning, FindingKind::Queue, &one.title, what).next(next)
}

#[cfg(test)]
mod test;
