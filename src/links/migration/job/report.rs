//! The last step of a migration: it reports the messages that have stayed behind, and starts or drops the paused links.

use std::sync::Arc;

use leveret_api_types::migration::{MigrationPhase, MigrationStatus, QueueState};
use leveret_core::Broker;
use leveret_topology::QueueRecord;

use super::holding_queues;
use crate::MigrationHost;
use crate::definitions::DefinitionCopier;

pub(super) async fn conclude(
    node: &Arc<Broker>,
    host: &dyn MigrationHost,
    status: &mut MigrationStatus,
    copier: &mut DefinitionCopier,
) -> Result<(), String> {
    let is_aborting = status.phase == MigrationPhase::Aborting;
    status.left_behind = if is_aborting {
        left_here(node, host).await?
    } else {
        left_at_source(status)
    };
    status
        .left_behind
        .extend((status.delayed > 0).then(|| format!("{} delayed messages", status.delayed)));
    let uncounted = std::mem::take(&mut status.uncounted_nodes).into_iter();
    status.left_behind.extend(
        uncounted
            .filter(|_| !is_aborting)
            .map(|node| format!("any delayed messages on {node}")),
    );
    for holding in holding_queues::list(node, host, &|_| false).await? {
        let cause =
            "they are not due, or their queue is full, deleted or no part of this migration";
        copier.problems.push(format!(
            "{} keeps {} held messages, because {cause}",
            holding.record.title(),
            holding.messages
        ));
    }
    copier.end_pause(node, host, !is_aborting).await?;
    status.problems.clone_from(&copier.problems);
    status.phase = if is_aborting {
        MigrationPhase::Aborted
    } else {
        MigrationPhase::Finished
    };
    for messages in &status.left_behind {
        tracing::warn!("the migration has left messages behind: {messages}");
    }
    Ok(())
}

fn left_at_source(status: &MigrationStatus) -> Vec<String> {
    let left = status.queues.iter().filter_map(|queue| {
        let messages = match (queue.next_offset, queue.source.messages()) {
            (Some(offset), _) if queue.state == QueueState::Ended => {
                format!("any messages from offset {offset} on")
            }
            (_, 0) if queue.state == QueueState::Unavailable => {
                "an unknown number of messages".to_owned()
            }
            (_, count @ 1..) if queue.state == QueueState::Deleted => {
                format!("up to {count} messages, lost by the deletion or expiry")
            }
            (Some(_), _) | (None, 0) => return None,
            (None, count) => format!("{count} messages"),
        };
        Some(format!(
            "{messages} of queue '{}' in vhost '{}' at the source",
            queue.name, queue.vhost
        ))
    });
    left.collect()
}

/// This includes the streams, and the queues that the source does not have.
async fn left_here(node: &Broker, host: &dyn MigrationHost) -> Result<Vec<String>, String> {
    let records: Vec<_> = node.topology().read(|topology| {
        topology
            .queues()
            .filter(|queue| !QueueRecord::is_internal_name(&queue.name))
            .cloned()
            .collect()
    });
    let stats = host
        .queue_stats(&records)
        .await
        .ok_or("a queue in this cluster is unavailable")?;
    let counts = stats
        .iter()
        .map(|stats| stats.ready + stats.unsettled + stats.delayed + stats.dead_letters);
    let left = records.iter().zip(counts).filter(|(_, count)| *count > 0);
    Ok(left
        .map(|(record, count)| format!("{count} messages of {} in this cluster", record.title()))
        .collect())
}
