//! A backup that is taken under load, restored on a new broker and consumed there.
//!
//! While the backup runs, the messages of one queue expire one after another into a dead-letter queue in another broker set. A backup that
//! saves the broker sets at different times would miss some of them.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use compat_tests::journal::{MessageId, Properties};
use compat_tests::{Broker, TempDir, binary};
use futures_util::StreamExt;
use futures_util::stream::select_all;
use lapin::options::BasicAckOptions;
use tokio::time::{sleep, timeout};

use super::amqp::{Access, Client, is_confirmed, next};
use super::load::with_client_timeout;
use super::operations::BACKLOG_TIME;
use super::queues::{Feature, Queue};
use super::{DRAIN_TIMEOUT, POLL_INTERVAL, Result, Run, ensure, retry};
use crate::common::persistent;

const EXPIRING_MESSAGES: usize = 400;
const EXPIRY_INTERVAL_MS: usize = 5;

impl Run {
    pub(super) async fn backup(&mut self) -> Result<String> {
        let node = self.any_node();
        let expiring = self.temporary_queue("expiring", &[Feature::DeadLetters]);
        self.declare(std::slice::from_ref(&expiring)).await?;
        // The dead-letter queue goes to the first broker set and its source to the last. If a move is refused, the test is only weaker.
        let sets = self.cluster.broker_sets();
        for (name, set) in expiring.names().zip([sets.last(), sets.first()]) {
            let set = set.ok_or("there are no sets")?.to_string();
            drop(
                self.cluster
                    .run_cluster_command(node, &["move", &name, &set]),
            );
        }
        self.clients.pause_consumers(true);
        sleep(BACKLOG_TIME).await;
        let mut pending = BTreeSet::new();
        retry(async || self.publish_expiring(node, &expiring, &mut pending).await).await?;
        self.clients.pause_consumers(false);

        let dir = TempDir::new()?;
        let file = dir.path().join("backup");
        let command = format!("leveret backup {}", file.display());
        let (start, end) = retry(async || {
            let start = self.journal().now();
            self.cluster.run_tool(node, &command)?;
            Ok((start, self.journal().now()))
        })
        .await?;
        // Settlements that are recorded in the backup's last millisecond count too.
        sleep(POLL_INTERVAL).await;
        let required = self.journal().required_in_backup(start, end);
        let queues = self.queues.iter().chain([&expiring]);
        let names: Vec<String> = queues.flat_map(Queue::names).collect();
        let restored = consume_restored(&restore(dir, &file)?, &names, &required).await?;
        let missing = required.difference(&restored).count();
        self.journal().backup_restored(start, end, restored);

        retry(async || self.consume_expired(node, &expiring, &mut pending).await).await?;
        self.delete_temporary(node, &expiring).await?;
        let (time, required) = (end - start, required.len());
        Ok(format!(
            "taken on node {node} in {time} ms; {missing} of {required} messages are missing"
        ))
    }

    /// Publishes messages that expire one after another, and adds the confirmed ones to `pending`.
    async fn publish_expiring(
        &self,
        node: usize,
        queue: &Queue,
        pending: &mut BTreeSet<MessageId>,
    ) -> Result<()> {
        let client = Client::connect(&self.cluster.host(node)).await?;
        let expiring_properties = Properties {
            expect_dead_letter: true,
            ..Properties::default()
        };
        let mut confirms = Vec::new();
        for number in 1..=EXPIRING_MESSAGES {
            let id = self.journal().send(queue.id, expiring_properties);
            let expiration = (number * EXPIRY_INTERVAL_MS).to_string();
            let properties = persistent().with_expiration(expiration.into());
            confirms.push((id, client.send(queue, id, properties).await?));
        }
        for (id, confirm) in confirms {
            if is_confirmed(confirm).await? {
                self.journal().confirmed(id);
                pending.insert(id);
            }
        }
        Ok(())
    }

    /// Consumes the dead-letter queue of the running cluster until `pending` is empty.
    async fn consume_expired(
        &self,
        node: usize,
        queue: &Queue,
        pending: &mut BTreeSet<MessageId>,
    ) -> Result<()> {
        let client = Client::connect(&self.cluster.host(node)).await?;
        let name = queue.dead_letter_queue().expect("a dead-letter queue");
        let mut consumer = client.subscribe(&name, Access::Shared).await?;
        while !pending.is_empty() {
            let next = next(&mut consumer).await;
            let delivery = next.map_err(|_| format!("{name} lacks {} messages", pending.len()))?;
            self.journal().dead_lettered(queue.id, &delivery.data);
            if let Some(id) = MessageId::from_body(&delivery.data) {
                pending.remove(&id);
            }
            with_client_timeout(delivery.ack(BasicAckOptions::default())).await?;
        }
        Ok(())
    }
}

/// Restores the backup into `dir`, and starts a broker there.
fn restore(dir: TempDir, file: &Path) -> Result<Broker> {
    let mut command = Command::new(binary());
    command.arg("--data-dir").arg(dir.path().join("data"));
    let output = command.arg("restore").arg(file).output()?;
    ensure(output.status.success(), || {
        let error = String::from_utf8_lossy(&output.stderr);
        format!("`leveret restore` fails: {error}")
    })?;
    // Messages that consumers held come back after this time.
    let settings = [("consumer_disconnected_timeout", "1000")];
    let broker = Broker::try_start_in_dir(dir, &settings);
    Ok(broker.map_err(|refused| format!("the restored broker does not start: {refused:?}"))?)
}

/// Consumes the queues until all of `required` has come, or nothing more comes.
async fn consume_restored(
    broker: &Broker,
    queues: &[String],
    required: &BTreeSet<MessageId>,
) -> Result<BTreeSet<MessageId>> {
    let mut found = BTreeSet::new();
    let consumed = retry(async || {
        let client = Client::connect_to(broker.url()).await?;
        let mut consumers = Vec::new();
        for queue in queues {
            consumers.push(client.subscribe(queue, Access::Shared).await?);
        }
        let mut deliveries = select_all(consumers);
        while !required.is_subset(&found) {
            let Ok(delivery) = timeout(DRAIN_TIMEOUT, deliveries.next()).await else {
                break;
            };
            let delivery = delivery.ok_or("the consumers were cancelled")??;
            let Some(id) = MessageId::from_body(&delivery.data) else {
                return Ok(Err("the backup contains a damaged message".into()));
            };
            found.insert(id);
            with_client_timeout(delivery.ack(BasicAckOptions::default())).await?;
        }
        Ok(Ok(()))
    });
    let consumed: Result<()> = consumed.await?;
    consumed.map(|()| found)
}
