//! Finds the dead letters, delayed messages and committed publishes that this node cannot forward, and names what holds them up.

use std::cmp::Reverse;
use std::time::Duration;

use super::FINDINGS_PER_KIND_MAX;
use super::findings::{Finding, FindingKind, Severity, format_duration};
use leveret_base::QueueId;
use leveret_core::{Broker, HeldUpList, Obstacle};
use leveret_topology::Topology;

/// A target that is briefly full or elects a leader is no finding. A shorter threshold of the operator lowers this.
const THRESHOLD_MAX: Duration = Duration::from_secs(10);

pub(super) fn findings(node: &Broker, threshold: Duration) -> Vec<Finding> {
    let mut lists = node.held_up_lists();
    lists.retain(|list| list.since.elapsed() >= threshold.min(THRESHOLD_MAX));
    lists.sort_by_key(|list| Reverse(list.messages));
    lists.truncate(FINDINGS_PER_KIND_MAX);
    node.topology()
        .read(|topology| lists.iter().map(|list| finding(topology, list)).collect())
}

fn finding(topology: &Topology, held_up: &HeldUpList) -> Finding {
    let source = topology
        .queue_by_id(held_up.list.queue)
        .or_else(|| topology.deleted_queues().get(held_up.list.queue));
    let (subject, kind) = match source.map(|record| (record, record.delayed_exchange())) {
        Some((record, Some(exchange))) => (
            format!("exchange '{exchange}' in vhost '{}'", record.vhost),
            "due messages",
        ),
        Some((record, None)) if topology.queue_by_id(record.id).is_none() => {
            (format!("the deleted {}", record.title()), "dead letters")
        }
        Some((record, None)) => (record.title(), "dead letters"),
        None => (
            format!("set {}", held_up.set),
            "messages of committed transactions",
        ),
    };
    let title = |queue: QueueId| {
        topology
            .queue_table()
            .governing_queue(queue)
            .map_or_else(|| "a deleted queue".to_owned(), |record| record.title())
    };
    let (cause, action) = match held_up.obstacle {
        Obstacle::Full(queue) => (
            format!("{} is full", title(queue)),
            "Consume from that queue, or raise its length limit",
        ),
        Obstacle::Unresponsive(queue) => (
            format!("the broker set of {} does not respond", title(queue)),
            "Check its nodes with `leveret cluster status`",
        ),
        Obstacle::Paused(queue) => (
            format!("{} takes no publishes now", title(queue)),
            "Wait for the end of its move or its migration",
        ),
        Obstacle::DiskAlarm(queue) => (
            format!("the broker set of {} has a disk alarm", title(queue)),
            "Free some disk space, or give up the waiting messages by unbinding or deleting that queue",
        ),
        Obstacle::NoRoute => (
            "the dead-letter exchange routes them to no queue".to_owned(),
            "Declare that exchange, and bind a queue to it",
        ),
        Obstacle::Unreadable => (
            "they cannot be read from the disk or the bucket".to_owned(),
            "Look for the cause in this node's log. A dead letter without any intact copy is given up only with its queue",
        ),
        Obstacle::Topology => (
            "this node does not reach the topology's quorum".to_owned(),
            "Check the nodes with `leveret cluster status`",
        ),
    };
    let (count, duration) = (held_up.messages, format_duration(held_up.since.elapsed()));
    let problem = format!(
        "has {count} {kind} waiting to be forwarded, because {cause}. That began {duration} ago"
    );
    Finding::new(Severity::Warning, FindingKind::Queue, subject, problem).with_action(action)
}
