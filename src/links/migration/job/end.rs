//! Ends a migration, after checking once more that no message is left behind.

use leveret_api_types::migration::QueueState;
use leveret_endpoint::Endpoint;

use super::connections::SourceConnections;
use super::{Job, holding_queues, report};
use crate::definitions;
use crate::source::SourceQueue;

impl Job<'_> {
    /// Ends the migration if nothing remains to be moved. Otherwise the quiet period starts again.
    pub(super) async fn end(
        &mut self,
        listed: &[SourceQueue],
        connections: &mut SourceConnections,
    ) -> Result<(), String> {
        let is_aborting = self.is_aborting();
        // The source may not have requeued the deliveries of a bridge that could not close its connection.
        let is_done = self.stop_all().await
            && (self.count_source(listed, connections).await? == 0 || is_aborting)
            && holding_queues::remove(self.node, self.host, &|key| self.queues.contains_key(key))
                .await?;
        if !is_done {
            self.quiet_since = None;
            return Ok(());
        }
        if !is_aborting {
            let document = definitions::read(&self.source, listed).await?;
            self.copier.copy(self.node, self.host, &document).await?;
        }
        self.collect_status();
        report::conclude(self.node, self.host, &mut self.status, &mut self.copier).await
    }

    /// Counts the source's ready messages over AMQP, because the management API's counts may be old or missing.
    async fn count_source(
        &mut self,
        listed: &[SourceQueue],
        connections: &mut SourceConnections,
    ) -> Result<u64, String> {
        let (is_aborting, mut ready) = (self.is_aborting(), 0);
        let mut connection: Option<(String, Endpoint)> = None;
        let mut counted: Vec<_> = listed
            .iter()
            .filter(|queue| {
                queue.skip_reason().is_none() && !queue.is_stream() && !queue.is_unavailable()
            })
            .collect();
        counted.sort_by_cached_key(|queue| queue.key());
        for queue in counted {
            let key = queue.key();
            let endpoint = match connection.take().filter(|(vhost, _)| *vhost == key.0) {
                Some((_, endpoint)) => endpoint,
                None => {
                    connections.keep(|vhost| vhost == key.0);
                    let shared = connections.of(&key.0);
                    let mut opened = Endpoint::open_channel(self.node, "source", &shared).await;
                    if opened.is_err() {
                        // The previous connection may still have counted towards the user's limit.
                        tokio::time::sleep(super::RETRY_INTERVAL).await;
                        opened = Endpoint::open_channel(self.node, "source", &shared).await;
                    }
                    opened.map_err(|error| error.to_string())?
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
                    let state = if is_aborting { "returned" } else { "done" };
                    queue.status.state = QueueState::Other(state.to_owned());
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

    /// Returns whether any held message has yet to reach its queue, and explains the wait for delayed ones in that queue's state.
    pub(super) async fn has_held_messages(&mut self) -> Result<bool, String> {
        let mut has_messages = false;
        let all = holding_queues::list(self.node, self.host, &|key| self.queues.contains_key(key))
            .await?;
        for holding in all {
            if let Some(queue) = holding.owner.and_then(|key| self.queues.get_mut(&key)) {
                has_messages |= holding.messages > 0;
                if holding.delayed > 0 {
                    let state = format!("{} held messages are not due yet", holding.delayed);
                    queue.status.state = QueueState::Other(state);
                }
            }
        }
        Ok(has_messages)
    }
}
