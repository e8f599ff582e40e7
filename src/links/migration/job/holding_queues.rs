//! Counts the messages in the holding queues, and deletes these queues at the end of a migration.

use std::sync::Arc;

use leveret_core::{Broker, DirectClient};
use leveret_topology::QueueRecord;

use crate::source::QueueKey;
use crate::{MigrationHost, hold};

/// Says whether a queue is part of the migration.
pub(super) type IsMigrated<'a> = &'a (dyn Fn(&QueueKey) -> bool + Sync);

/// A holding queue with its current counts.
pub(super) struct HoldingQueue {
    pub record: QueueRecord,
    /// The queue that its messages belong to, unless that was deleted or is no part of this migration.
    pub owner: Option<QueueKey>,
    pub messages: u64,
    pub delayed: u64,
}

pub(super) async fn list(
    node: &Arc<Broker>,
    host: &dyn MigrationHost,
    is_migrated: IsMigrated<'_>,
) -> Result<Vec<HoldingQueue>, String> {
    let (records, owners): (Vec<_>, Vec<_>) = node.topology().read(|topology| {
        let queues = topology.queues().filter_map(|queue| {
            let owner = topology.queue_by_id(queue.held_queue()?);
            let owner = owner.map(|owner| (owner.vhost.to_string(), owner.name.clone()));
            Some((queue.clone(), owner.filter(is_migrated)))
        });
        queues.unzip()
    });
    if records.is_empty() {
        return Ok(Vec::new());
    }
    let stats = host.queue_stats(&records).await;
    let stats = stats.ok_or("a holding queue in this cluster is unavailable")?;
    let queues = records.into_iter().zip(owners).zip(stats);
    Ok(queues
        .map(|((record, owner), stats)| HoldingQueue {
            record,
            owner,
            messages: stats.ready + stats.unsettled + stats.delayed + stats.dead_letters,
            delayed: stats.delayed,
        })
        .collect())
}

/// Ends all holds, and deletes the empty holding queues. Returns false if a message has yet to reach its queue.
pub(super) async fn remove(
    node: &Arc<Broker>,
    host: &dyn MigrationHost,
    is_migrated: IsMigrated<'_>,
) -> Result<bool, String> {
    hold::end_all(node).await?;
    for HoldingQueue { record, owner, .. } in list(node, host, is_migrated).await? {
        // After this, no publish can reach the holding queue. A count through its log also waits until this node has applied the last.
        if !node.flush_publishers(&record).await {
            return Err("a node in this cluster does not respond".to_owned());
        }
        let client = DirectClient::operator(node, &record.vhost);
        let [ready, unsettled, _] = client.counts(&record).await.map_err(|error| error.text)?;
        if ready + unsettled > 0 && owner.is_some() {
            return Ok(false);
        }
    }
    for holding in list(node, host, is_migrated).await? {
        if holding.messages == 0 {
            DirectClient::operator(node, &holding.record.vhost)
                .delete_queue(&holding.record.name, false, true)
                .await
                .map_err(|error| error.text)?;
        } else if holding.owner.is_some() {
            return Ok(false);
        }
    }
    Ok(true)
}
