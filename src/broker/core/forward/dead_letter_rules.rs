//! The rules by which the dead-letter queue of SQS and CMQ differs from a dead-letter exchange.
//!
//! RabbitMQ drops a dead letter that is unroutable or that would form a cycle. These APIs never drop one.

use tokio::time::Instant;

use leveret_amqp::value::as_int;
use leveret_base::{Feature, QueueId, Timestamp};
use leveret_control::SetHandle;
use leveret_queue::set::DeathReason;
use leveret_topology::{DeadLetterTarget, QueueRecord};

use crate::node::Broker;
use crate::rules::death::ReceiveHistory;
use leveret_runtime::LogLimit;

fn has_dead_letter_queue(record: &QueueRecord) -> bool {
    record.settings.values.contains_key("dead-letter-queue")
}

/// Returns whether a queue keeps each dead letter until its target has accepted it.
pub(super) fn retains(record: &QueueRecord) -> bool {
    record.retains_dead_letters() || has_dead_letter_queue(record)
}

/// Returns whether a dead letter waits for room in a full target. A TTL or a length limit already permits the loss of messages.
pub(super) fn waits_for_room(node: &Broker, record: &QueueRecord, reason: DeathReason) -> bool {
    matches!(reason, DeathReason::Rejected | DeathReason::DeliveryLimit)
        && !record.is_at_most_once()
        && node.has(Feature::FailedMessagesStay)
}

/// Returns whether a queue has `at-least-once` in its broker set, which may have a newer policy than this node's copy of the topology.
pub(super) fn is_at_least_once(handle: &SetHandle, queue: QueueId) -> bool {
    handle.with(|replica| {
        replica
            .machine()
            .view()
            .queue_config(queue)
            .is_some_and(|config| config.at_least_once)
    }) == Some(true)
}

/// Returns whether a dead letter may enter a queue that it has been in before. A message that passes the receive limit was received
/// each time, so it cannot circulate by itself.
pub(super) fn may_cycle(record: &QueueRecord, reason: DeathReason) -> bool {
    reason == DeathReason::DeliveryLimit
        && (has_dead_letter_queue(record) || record.dead_letter.is_none())
}

/// Returns the destination of a dead letter. If an HTTP API has removed the redrive policy while the dead letter was waiting for its
/// dead-letter queue, it returns to its own queue.
pub(super) fn target_of(record: &QueueRecord, reason: DeathReason) -> Option<DeadLetterTarget> {
    let has_settings = !record.settings.values.inner().is_empty();
    if record.dead_letter.is_none() && has_settings && reason == DeathReason::DeliveryLimit {
        return Some(DeadLetterTarget {
            exchange: String::new(),
            routing_key: Some(record.name.clone()),
        });
    }
    record.dead_letter_for(reason).cloned()
}

/// Returns the history of a message that has passed the receive limit.
pub(super) fn receive_history(
    record: &QueueRecord,
    reason: DeathReason,
    published: Option<Timestamp>,
) -> Option<ReceiveHistory> {
    let applies = reason == DeathReason::DeliveryLimit && has_dead_letter_queue(record);
    let limit = record.setting("receive-limit").filter(|_| applies)?;
    Some(ReceiveHistory {
        count: u64::try_from(as_int(limit)?).ok()?,
        sent: published.filter(|stamp| stamp.0 > 0 && !record.has_groups()),
    })
}

/// Logs that a queue keeps a dead letter because nothing takes it.
pub(super) fn warn_of_missing_target(limit: &LogLimit, record: &QueueRecord) {
    if let Some(target) = &record.dead_letter
        && limit.count(Instant::now()).is_some()
    {
        tracing::warn!(
            vhost = &*record.vhost,
            queue = record.name,
            exchange = target.exchange,
            routing_key = target.routing_key,
            "the dead-letter queue does not exist or is not bound; keeping the dead letters until it does"
        );
    }
}
