//! Operations on queues: declarations, moves, spreads, purges, deletes and rewinds.

use std::time::Duration;

use compat_tests::journal::{MessageId, Millis, Properties};
use lapin::options::{QueueDeleteOptions, QueuePurgeOptions};
use rand::RngExt;
use rand::seq::IndexedRandom;
use serde_json::json;
use tokio::time::sleep;

use super::amqp::{Access, Client, is_confirmed, next};
use super::load::with_client_timeout;
use super::queues::{Feature, Queue};
use super::sqs::Request;
use super::{POLL_INTERVAL, Result, Run, ensure, retry};
use crate::common::persistent;

/// Consumers pause for this long, so that an operation finds a backlog.
pub const BACKLOG_TIME: Duration = Duration::from_millis(700);
/// A move or spread is tried on this many random queues, beside those that are meant for it.
const OTHER_QUEUES_PLACED: usize = 3;
const REWIND_SPAN: Millis = 3000;

impl Run {
    fn any_queue_with(&mut self, feature: Feature) -> Queue {
        let queues: Vec<&Queue> = self.queues.iter().filter(|q| q.has(feature)).collect();
        let queue = queues.choose(&mut self.rng);
        (*queue.expect("a queue with each feature")).clone()
    }

    fn any_host(&mut self) -> String {
        let node = self.any_node();
        self.cluster.host(node)
    }

    /// Declares queues, and waits until every node knows them.
    pub(super) async fn declare(&self, queues: &[Queue]) -> Result<()> {
        let host = self.cluster.host(0);
        for queue in queues {
            self.declare_at(&host, queue).await?;
        }
        self.await_topology().await
    }

    pub(super) async fn declare_at(&self, host: &str, queue: &Queue) -> Result<()> {
        retry(async || Client::connect(host).await?.declare(queue).await).await
    }

    /// A queue that one fault uses, and that is not declared yet.
    pub(super) fn temporary_queue(&mut self, purpose: &str, features: &[Feature]) -> Queue {
        self.temporary_queues += 1;
        let prefix = format!("{purpose}{}", self.temporary_queues);
        Queue::new(&prefix, features.to_vec(), self.journal())
    }

    /// Publishes `count` messages to a temporary queue through `node`, and waits for their confirms. Returns the last message.
    pub(super) async fn publish(
        &self,
        node: usize,
        queue: &Queue,
        count: usize,
    ) -> Result<MessageId> {
        let published = retry(async || self.try_publish(node, queue, count).await).await;
        published.map_err(|error| {
            format!("node {node} confirms nothing for {}: {error}", queue.name).into()
        })
    }

    /// One attempt of [`Self::publish`].
    pub(super) async fn try_publish(
        &self,
        node: usize,
        queue: &Queue,
        count: usize,
    ) -> Result<MessageId> {
        let client = Client::connect(&self.cluster.host(node)).await?;
        let (mut confirms, mut last) = (Vec::new(), None);
        for _ in 0..count {
            let id = self.journal().send(queue.id, Properties::default());
            confirms.push((id, client.send(queue, id, persistent()).await?));
        }
        for (id, confirm) in confirms {
            ensure(is_confirmed(confirm).await?, || "a nack".to_owned())?;
            self.journal().confirmed(id);
            last = Some(id);
        }
        Ok(last.expect("at least one message"))
    }

    /// Publishes one more message to a temporary queue through `node`, and consumes the queue there up to that message.
    pub(super) async fn consume_all(&self, node: usize, queue: &Queue) -> Result<()> {
        let (journal, last) = (self.journal(), self.publish(node, queue, 1).await?);
        retry(async || {
            let client = Client::connect(&self.cluster.host(node)).await?;
            let id = journal.add_consumer(queue.id);
            // The consumer of an earlier attempt must be gone, or it would hold some of the messages.
            let mut consumer = client.subscribe(&queue.name, Access::Exclusive).await?;
            loop {
                let delivery = next(&mut consumer).await?;
                let recorded = journal.delivered(id, &delivery.data, delivery.redelivered);
                // Nothing is acknowledged, because the queue is deleted next. A backup must no longer expect the message.
                if let Some((message, record)) = recorded {
                    journal.settle(record);
                    if message == last {
                        return Ok(());
                    }
                }
            }
        })
        .await
        .map_err(|error| format!("node {node} does not deliver {}: {error}", queue.name).into())
    }

    /// Deletes a temporary queue and its dead-letter queue.
    pub(super) async fn delete_temporary(&self, node: usize, queue: &Queue) -> Result<()> {
        for name in queue.names() {
            retry(async || delete(&self.cluster.host(node), &name).await).await?;
        }
        Ok(())
    }

    /// Runs `leveret cluster move` or `spread` on queues that have a backlog. The broker may refuse; the journal check finds out whether it
    /// should have. The next fault may hit while the queues are still moving.
    pub(super) async fn change_placement(&mut self, command: &str) -> Result<String> {
        // Any other queue would lose its order when it is spread, and rightly so.
        let spreadable = |queue: &&Queue| {
            queue.has(Feature::Spread) || queue.features.iter().any(|one| one.forbids_spread())
        };
        let target_feature = match command {
            "move" => Feature::Movable,
            _ => Feature::Spread,
        };
        let (mut chosen, mut others): (Vec<&Queue>, Vec<&Queue>) = self
            .queues
            .iter()
            .partition(|queue| queue.has(target_feature));
        others.retain(|queue| command == "move" || spreadable(queue));
        chosen.extend(others.sample(&mut self.rng, OTHER_QUEUES_PLACED));
        let (sets, mut results) = (self.cluster.broker_sets(), Vec::new());
        self.clients.pause_consumers(self.rng.random_ratio(2, 3));
        sleep(BACKLOG_TIME).await;
        for queue in chosen {
            let target = match command {
                "move" => sets.choose(&mut self.rng).copied().unwrap_or(1),
                _ => self.rng.random_range(1..=3),
            };
            let node = self.rng.random_range(0..self.cluster.len());
            let args = [command, &queue.name, &target.to_string()];
            let refused = self.cluster.run_cluster_command(node, &args).err();
            let refused = refused.map(|reason| format!(" ({})", reason.trim()));
            let (name, refused) = (&queue.name, refused.unwrap_or_default());
            results.push(format!("\n    {name} to {target}{refused}"));
        }
        sleep(BACKLOG_TIME).await;
        self.clients.pause_consumers(false);
        Ok(results.concat())
    }

    /// Purges a queue that has a backlog, over AMQP, SQS or the management API.
    pub(super) async fn purge(&mut self) -> Result<String> {
        let (queue, host) = (self.any_queue_with(Feature::Removals), self.any_host());
        let by_http = self.rng.random_bool(0.5);
        self.clients.pause_consumers(true);
        sleep(BACKLOG_TIME).await;
        let removal = self.journal().begin_removal(queue.id);
        let purge = async {
            let request = match (by_http, queue.has(Feature::Sqs)) {
                (true, true) => Request::sqs(&self.clients, &host, &queue, "PurgeQueue", &[]),
                (true, false) => {
                    let path = format!("/queues/%2F/{}/contents", queue.name);
                    Request::api(&host, "DELETE", &path, None)
                }
                (false, _) => {
                    let client = Client::connect(&host).await?;
                    let (name, options) = (queue.name.as_str(), QueuePurgeOptions::default());
                    let purged =
                        with_client_timeout(client.channel.queue_purge(name.into(), options)).await;
                    return purged.map(drop);
                }
            };
            request.success().await.map(drop)
        };
        // Without a reply, the purge may take effect at any later time.
        let purged = purge.await.map(|()| self.journal().end_removal(removal));
        self.clients.pause_consumers(false);
        Ok(format!("{} at {host}: {purged:?}", queue.name))
    }

    /// Deletes a queue while its clients use it, and declares it again.
    pub(super) async fn delete(&mut self) -> Result<String> {
        let (queue, host) = (self.any_queue_with(Feature::Removals), self.any_host());
        let removal = self.journal().begin_removal(queue.id);
        let deleted = delete(&host, &queue.name).await;
        if deleted.is_err() {
            // The request may still be on its way. The same node handles the next one after it.
            retry(async || delete(&host, &queue.name).await).await?;
        }
        // A node confirms and drops messages for this queue until it knows the new one.
        self.declare(std::slice::from_ref(&queue)).await?;
        sleep(POLL_INTERVAL).await;
        if deleted.is_ok() {
            self.journal().end_removal(removal);
        }
        Ok(format!("{} at {host}: {deleted:?}", queue.name))
    }

    /// Rewinds a queue by a few seconds.
    pub(super) async fn rewind(&mut self) -> Result<String> {
        let (queue, host) = (self.any_queue_with(Feature::Rewind), self.any_host());
        let path = format!("/leveret/queues/%2F/{}/rewind", queue.name);
        let body = json!({"to": format!("{}s", REWIND_SPAN / 1000)});
        let request = Request::api(&host, "POST", &path, Some(body));
        let rewind = self.journal().begin_rewind(queue.id);
        let rewound = request.success().await;
        if rewound.is_ok() {
            self.journal().end_rewind(rewind, REWIND_SPAN);
        }
        let reply = rewound.unwrap_or_else(|error| error.to_string());
        Ok(format!("{} at {host}: {}", queue.name, reply.trim()))
    }
}

async fn delete(host: &str, queue: &str) -> Result<()> {
    let client = Client::connect(host).await?;
    let options = QueueDeleteOptions::default();
    with_client_timeout(client.channel.queue_delete(queue.into(), options)).await?;
    Ok(())
}
