//! Turns facts into findings: the problem, its severity, and the next step to take.
//!
//! An on-call operator needs instructions rather than raw metrics. All functions here are pure, and the facts are gathered elsewhere. Each
//! node checks itself ([`node_findings`]) and reports its findings on request. The node that received the request adds those that need data
//! from all nodes ([`cluster_findings`]).
//!
//! A finding is plain text, and an unknown kind becomes [`FindingKind::Other`], so nodes of different releases understand each other. A
//! healthy cluster has no findings.

mod cluster;
mod homes;
mod layout;
mod safe_stop;
mod scheduling;

use std::time::Duration;

pub use leveret_api_types::doctor::{Finding, FindingKind, OutageSummary, Severity};

pub use self::cluster::{
    ClusterFacts, ClusterMember, MemberFacts, SetFacts, cluster_findings, outage_summary,
};
pub use self::homes::{HomeFacts, HomeObstacle, home_findings};
pub use self::layout::{LayoutFacts, UnmetRequest, layout_findings, misplaced_voters};
pub use self::safe_stop::{StopObstacle, stop_obstacles, unusable_voters};
pub use self::scheduling::{
    FullDisk, QueueList, UnavailableSet, UnusedOption, full_disk, unavailable_set, unused_option,
};
use leveret_pubsub::push::FailingSubscription;

/// Free disk space below this many bytes is low, whatever the configured limit.
const DISK_LOW_BYTES: u64 = 1 << 30;
/// A certificate should be renewed this many seconds before it expires.
const RENEW_BEFORE_S: i64 = 30 * 86_400;
/// A queue that grew by fewer messages is not reported.
pub const GROWTH_MIN: u64 = 1_000;

/// A certificate that a listener serves.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// Its subject.
    pub subject: String,
    /// Its file.
    pub file: String,
    /// The protocol of its listener.
    pub protocol: &'static str,
    /// Its expiry time, in seconds since the Unix epoch.
    pub expires_s: i64,
}

/// A channel that holds messages and settles none.
#[derive(Clone, Debug)]
pub struct StuckChannel {
    /// The connection's name.
    pub connection: String,
    /// The channel's number.
    pub channel: u16,
    /// The connection's user.
    pub user: String,
    /// Tags and queues of its consumers.
    pub consumers: Vec<String>,
    /// The number of unsettled messages.
    pub unsettled: u64,
    /// The time since it last settled a message.
    pub idle_for: Duration,
}

/// A queue that keeps growing.
#[derive(Clone, Debug)]
pub struct GrowingQueue {
    /// `queue 'q' in vhost '/'`
    pub title: String,
    /// Its length when the growth began.
    pub from: u64,
    /// Its current length.
    pub to: u64,
    /// The duration of the growth.
    pub duration: Duration,
    /// The number of its consumers.
    pub consumers: u32,
    /// Whether an operator has paused its deliveries.
    pub paused: bool,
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

/// The facts that a node gathers about itself.
#[derive(Clone, Debug)]
pub struct NodeFacts {
    /// Its name.
    pub node: String,
    /// Its data directory.
    pub data_dir: String,
    /// The current time, in seconds since the Unix epoch.
    pub now_s: i64,
    /// Memory in use and the watermark, bytes.
    pub memory: (u64, u64),
    /// Free disk space and its limit, bytes.
    pub disk: (u64, u64),
    /// The certificates of its listeners, including the inter-node listener.
    pub certificates: Vec<Certificate>,
    /// The stuck channels of its connections.
    pub stuck: Vec<StuckChannel>,
    /// The growing queues in the broker sets that it leads.
    pub growing: Vec<GrowingQueue>,
    /// The number of connections on which an operator has blocked publishing.
    pub held: usize,
    /// The shovels on this node that do not run.
    pub shovels: Vec<FailedShovel>,
    /// The subscriptions that it serves and whose deliveries keep failing.
    pub subscriptions: Vec<FailingSubscription>,
}

/// Formats a duration in a suitable unit.
pub(super) fn format_duration(duration: Duration) -> String {
    let s = duration.as_secs();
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

/// Returns the findings that concern a single node.
pub fn node_findings(facts: &NodeFacts) -> Vec<Finding> {
    let disk = disk(facts).into_iter();
    let mut all: Vec<Finding> = disk.chain(memory(facts)).collect();
    let expiry_finding = |one| certificate(facts, one);
    all.extend(facts.certificates.iter().filter_map(expiry_finding));
    all.extend(facts.stuck.iter().map(|one| stuck(&facts.node, one)));
    all.extend(facts.growing.iter().map(growing));
    all.extend(held(facts));
    all.extend(facts.shovels.iter().map(shovel));
    all.extend(facts.subscriptions.iter().map(subscription));
    all
}

fn subscription(one: &FailingSubscription) -> Finding {
    let subject = format!(
        "subscription '{}' of topic '{}' in vhost '{}'",
        one.name, one.topic, one.vhost
    );
    let problem = format!(
        "every delivery has failed for {}: {}",
        format_duration(one.duration),
        one.reason
    );
    let action = "Repair the endpoint, or delete the subscription. The Subscriptions page of the web UI shows its backlog";
    Finding::new(
        Severity::Warning,
        FindingKind::Subscription,
        subject,
        problem,
    )
    .with_action(action)
}

fn shovel(one: &FailedShovel) -> Finding {
    let subject = format!("shovel '{}' in vhost '{}'", one.name, one.vhost);
    let problem = format!("it is not running and moves no messages: {}", one.reason);
    let action = "Check its URIs, credentials and queues, then correct or delete it. To see its state: leveret ctl shovel_status";
    Finding::new(Severity::Warning, FindingKind::Shovel, subject, problem).with_action(action)
}

fn held(facts: &NodeFacts) -> Option<Finding> {
    let problem = match facts.held {
        0 => return None,
        1 => "an operator has blocked publishing on 1 connection".to_owned(),
        count => format!("an operator has blocked publishing on {count} connections"),
    };
    let action = "Unblock them when the reason has passed. The Connections page of the web UI lists them with the filter held!=";
    Some(
        Finding::new(
            Severity::Warning,
            FindingKind::Connection,
            &facts.node,
            problem,
        )
        .with_action(action),
    )
}

fn disk(facts: &NodeFacts) -> Option<Finding> {
    let (free, limit) = facts.disk;
    let (severity, consequence) = match free {
        _ if free < limit => (
            Severity::Critical,
            "publishers to its broker sets are blocked",
        ),
        _ if free < DISK_LOW_BYTES.max(limit.saturating_mul(2)) => (
            Severity::Warning,
            "publishers to its broker sets will be blocked below the limit",
        ),
        _ => return None,
    };
    let (free, limit) = (mib(free), mib(limit));
    let problem = format!("{free} of disk space is free and the limit is {limit}: {consequence}");
    let action = format!(
        "Free space on the disk that holds {}, or enlarge it. To find large queues: \
         leveret ctl list_queues name messages message_bytes messages_delayed message_bytes_dlx",
        facts.data_dir
    );
    Some(Finding::new(severity, FindingKind::Disk, &facts.node, problem).with_action(action))
}

fn memory(facts: &NodeFacts) -> Option<Finding> {
    let (used, limit) = facts.memory;
    let (severity, consequence) = match used {
        _ if used > limit => (Severity::Critical, "publishers are blocked on every node"),
        _ if used > limit / 10 * 9 => (
            Severity::Warning,
            "publishers will be blocked above the watermark",
        ),
        _ => return None,
    };
    let (used, limit) = (mib(used), mib(limit));
    let problem = format!("{used} of memory is in use and the watermark is {limit}: {consequence}");
    let action = "Give the node more memory, raise vm_memory_high_watermark, or use fewer connections and channels";
    Some(Finding::new(severity, FindingKind::Memory, &facts.node, problem).with_action(action))
}

fn certificate(facts: &NodeFacts, one: &Certificate) -> Option<Finding> {
    let left_s = one.expires_s - facts.now_s;
    let expired = left_s <= 0;
    let severity = match (expired, left_s < RENEW_BEFORE_S) {
        (true, _) => Severity::Critical,
        (_, true) => Severity::Warning,
        _ => return None,
    };
    let ago = format_duration(Duration::from_secs(left_s.unsigned_abs()));
    let when = match expired {
        true => format!("expired {ago} ago"),
        false => format!("expires in {ago}"),
    };
    let usage = match one.protocol {
        "clustering" => "between nodes",
        protocol => protocol,
    };
    let problem = format!("the certificate {} ({usage}) {when}", one.subject);
    let action = format!("Replace the certificate in {}", one.file);
    Some(Finding::new(severity, FindingKind::Certificate, &facts.node, problem).with_action(action))
}

fn stuck(node: &str, one: &StuckChannel) -> Finding {
    let consumers = match one.consumers.is_empty() {
        true => String::new(),
        false => format!(" ({})", one.consumers.join(", ")),
    };
    let problem = format!(
        "channel {} of {}, user {}, holds {} messages and has acknowledged none for {}{consumers}",
        one.channel,
        one.connection,
        one.user,
        one.unsettled,
        format_duration(one.idle_for)
    );
    let action = format!(
        "Check why the client does not acknowledge. To requeue its messages: leveret ctl close_connection \"{}\" stuck",
        one.connection
    );
    Finding::new(Severity::Warning, FindingKind::Consumer, node, problem).with_action(action)
}

fn growing(one: &GrowingQueue) -> Finding {
    let circumstance = if one.paused {
        "and its deliveries are paused".to_owned()
    } else {
        format!("with {} consumers", one.consumers)
    };
    let problem = format!(
        "it has grown steadily for {}, from {} to {} messages, {circumstance}",
        format_duration(one.duration),
        one.from,
        one.to,
    );
    let action = match one.consumers {
        _ if one.paused => {
            "Resume the queue with `leveret resume` when the reason for the pause has passed"
        }
        0 => "Start a consumer, or delete the queue if its messages are not needed",
        _ => "Start more consumers, or find out why the existing ones are slow",
    };
    let action = format!("{action}. A policy with max-length or message-ttl limits its size");
    Finding::new(Severity::Warning, FindingKind::Queue, &one.title, problem).with_action(action)
}

#[cfg(test)]
mod test;
