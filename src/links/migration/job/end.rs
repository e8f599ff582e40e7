//! Ends a migration, after checking once more that no message is left behind.

use leveret_api_types::migration::MigrationPhase;
use leveret_core::DirectClient;
use leveret_endpoint::{BrokerUri, Endpoint};
use leveret_topology::QueueRecord;

use super::Job;
use crate::source::{CONNECTION_NAME, QueueKey, SourceQueue};
use crate::{definitions, hold};

/// A holding queue with its current counts.
struct HoldingQueue {
    record: QueueRecord,
    /// The queue that its messages belong to, unless that was deleted or is no part of this migration.
    owner: Option<QueueKey>,
    messages: u64,
    delayed: u64,
}

impl Job<'_> {
    /// Ends the migration if nothing remains to be moved. Otherwise the quiet period starts again.
    pub(super) async fn end(
        &mut self,
        listed: &[SourceQueue],
        uri: &BrokerUri,
    ) -> Result<(), String> {
        let is_aborting = self.is_aborting();
        // The source may not have requeued the deliveries of a bridge that could not close its connection.
        let is_done = self.stop_bridges().await
            && (self.count_source(listed, uri).await? == 0 || is_aborting)
            && self.remove_holding_queues().await?;
        if !is_done {
            self.quiet_since = None;
            return Ok(());
        }
        if !is_aborting {
            let document = definitions::read(&self.source, listed).await?;
            self.copier.copy(self.node, self.host, &document).await?;
        }
        for HoldingQueue {
            record, messages, ..
        } in self.holding_queues().await?
        {
            self.copier.problems.push(format!(
                "{} keeps {messages} held messages, because their queue was deleted or is no part of this migration",
                record.title()
            ));
        }
        self.copier
            .end_pause(self.node, self.host, !is_aborting)
            .await?;
        self.status.phase = if is_aborting {
            MigrationPhase::Aborted
        } else {
            MigrationPhase::Finished
        };
        Ok(())
    }

    /// Counts the source's ready messages over AMQP, because the management API's counts may be old or missing.
    async fn count_source(
        &mut self,
        listed: &[SourceQueue],
        uri: &BrokerUri,
    ) -> Result<u64, String> {
        let (is_aborting, mut ready) = (self.is_aborting(), 0);
        let mut connection: Option<(String, Endpoint)> = None;
        for queue in listed
            .iter()
            .filter(|queue| queue.skip_reason().is_none() && !queue.is_stream())
        {
            let key = queue.key();
            let endpoint = match connection.take().filter(|(vhost, _)| *vhost == key.0) {
                Some((_, endpoint)) => endpoint,
                None => {
                    let uri = BrokerUri {
                        vhost: key.0.clone(),
                        ..uri.clone()
                    };
                    Endpoint::connect(self.node, "source", &uri, CONNECTION_NAME)
                        .await
                        .map_err(|error| error.to_string())?
                }
            };
            let (_, endpoint) = connection.insert((key.0.clone(), endpoint));
            let counts = endpoint
                .inspect_queue(&key.1)
                .await
                .map_err(|error| error.to_string())?;
            if let Some(queue) = self.queues.get_mut(&key) {
                (queue.status.source.ready, queue.status.source.consumers) =
                    (counts.ready, counts.consumers);
                queue.status.source.unacknowledged *= u64::from(counts.consumers > 0);
                queue.has_unlisted_messages = counts.ready > 0 && !is_aborting;
                if !queue.has_unlisted_messages {
                    (if is_aborting { "returned" } else { "done" })
                        .clone_into(&mut queue.status.state);
                }
            }
            ready += counts.ready;
        }
        Ok(ready)
    }

    /// Returns the number of messages in this cluster's delayed-message exchanges.
    pub(super) async fn delayed_here(&self) -> Result<u64, String> {
        let records: Vec<_> = self.node.topology().read(|topology| {
            topology
                .queues()
                .filter(|queue| queue.is_delayed_queue())
                .cloned()
                .collect()
        });
        let stats = self.host.queue_stats(&records).await;
        let stats = stats.ok_or("a delayed exchange in this cluster is unavailable")?;
        Ok(stats
            .iter()
            .map(|stats| stats.delayed + stats.dead_letters)
            .sum())
    }

    async fn holding_queues(&self) -> Result<Vec<HoldingQueue>, String> {
        let (records, owners): (Vec<_>, Vec<_>) = self.node.topology().read(|topology| {
            let queues = topology.queues().filter_map(|queue| {
                let owner = topology.queue_by_id(queue.held_queue()?);
                let owner = owner.map(|owner| (owner.vhost.to_string(), owner.name.clone()));
                Some((
                    queue.clone(),
                    owner.filter(|key| self.queues.contains_key(key)),
                ))
            });
            queues.unzip()
        });
        if records.is_empty() {
            return Ok(Vec::new());
        }
        let stats = self.host.queue_stats(&records).await;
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

    /// Returns whether any held message has yet to reach its queue, and explains the wait for delayed ones in that queue's state.
    pub(super) async fn has_held_messages(&mut self) -> Result<bool, String> {
        let mut has_messages = false;
        for holding in self.holding_queues().await? {
            if let Some(queue) = holding.owner.and_then(|key| self.queues.get_mut(&key)) {
                has_messages |= holding.messages > 0;
                if holding.delayed > 0 {
                    queue.status.state =
                        format!("{} held messages are not due yet", holding.delayed);
                }
            }
        }
        Ok(has_messages)
    }

    /// Ends all holds, and deletes the empty holding queues. Returns false if a message has yet to reach its queue.
    async fn remove_holding_queues(&self) -> Result<bool, String> {
        hold::end_all(self.node).await?;
        for HoldingQueue { record, owner, .. } in self.holding_queues().await? {
            // After this, no publish can reach the holding queue. A count through its log also waits until this node has applied the last.
            if !self.node.flush_publishers(&record).await {
                return Err("a node in this cluster does not respond".to_owned());
            }
            let client = DirectClient::operator(self.node, &record.vhost);
            let [ready, unsettled, _] = client.counts(&record).await.map_err(|error| error.text)?;
            if ready + unsettled > 0 && owner.is_some() {
                return Ok(false);
            }
        }
        for holding in self.holding_queues().await? {
            if holding.messages == 0 {
                DirectClient::operator(self.node, &holding.record.vhost)
                    .delete_queue(&holding.record.name, false, true)
                    .await
                    .map_err(|error| error.text)?;
            } else if holding.owner.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
