//! AMQP clients that record what they do in the journal.

use std::sync::Mutex;
use std::time::Duration;

use compat_tests::cluster::AMQP_PORT;
use compat_tests::journal::{Journal, MessageId};
use futures_util::StreamExt;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, BasicRejectOptions,
    ConfirmSelectOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};
use lapin::{Consumer, PublisherConfirm};
use tokio::time::Instant;

use super::Result;
use super::load::{PUBLISH_INTERVAL, Publisher, Session, with_client_timeout};
use super::queues::{Feature, Queue};
use crate::common::persistent;

/// A publisher sends this many messages before it waits for their confirms.
const BURST: usize = 4;
/// A consumer collects deliveries for this long before it settles them, so it nearly always holds some.
const HOLD: Duration = Duration::from_millis(150);
const PREFETCH: u16 = 30;

/// Whether a queue may have other consumers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    Shared,
    Exclusive,
}

/// A connection with one channel in confirm mode. The connection is closed when this is dropped.
pub struct Client {
    connection: Option<Connection>,
    /// Kept until the connection is closed, because lapin cancels a consumer that is dropped. The next single active consumer would
    /// then rightly start while the cancelled one still holds its prefetched messages.
    consumers: Mutex<Vec<Consumer>>,
    pub channel: Channel,
}

impl Drop for Client {
    fn drop(&mut self) {
        if let Some(connection) = self.connection.take() {
            let consumers = std::mem::take(&mut self.consumers);
            tokio::spawn(async move {
                // The node may be down, so the result does not matter.
                drop(with_client_timeout(connection.close(200, "done".into())).await);
                drop(consumers);
            });
        }
    }
}

impl Client {
    /// Connects to a node of the cluster.
    pub async fn connect(host: &str) -> Result<Self> {
        Self::connect_to(&format!("amqp://guest:guest@{host}:{AMQP_PORT}/%2f")).await
    }

    pub async fn connect_to(url: &str) -> Result<Self> {
        let connection =
            with_client_timeout(Connection::connect(url, ConnectionProperties::default())).await?;
        let client = Self {
            channel: with_client_timeout(connection.create_channel()).await?,
            connection: Some(connection),
            consumers: Mutex::default(),
        };
        let confirms = ConfirmSelectOptions::default();
        with_client_timeout(client.channel.confirm_select(confirms)).await?;
        Ok(client)
    }

    /// Declares a queue and its dead-letter queue.
    pub async fn declare(&self, queue: &Queue) -> Result<()> {
        let dead_letters = queue.dead_letter_queue();
        let dead_letters = dead_letters.map(|name| (name, FieldTable::default()));
        let own = (queue.name.clone(), queue.arguments());
        for (name, arguments) in dead_letters.into_iter().chain([own]) {
            let (name, durable) = (name.as_str().into(), QueueDeclareOptions::durable());
            with_client_timeout(self.channel.queue_declare(name, durable, arguments)).await?;
        }
        Ok(())
    }

    /// Declares a queue passively. The reply also shows that the broker has processed this channel's earlier settlements.
    pub async fn inspect(&self, queue: &str) -> Result<lapin::Queue> {
        let passive = QueueDeclareOptions {
            passive: true,
            ..QueueDeclareOptions::durable()
        };
        let (name, arguments) = (queue.into(), FieldTable::default());
        with_client_timeout(self.channel.queue_declare(name, passive, arguments)).await
    }

    pub async fn send(
        &self,
        queue: &Queue,
        id: MessageId,
        properties: BasicProperties,
    ) -> Result<PublisherConfirm> {
        let (key, body) = (queue.name.as_str().into(), id.body());
        let (options, body) = (BasicPublishOptions::default(), body.as_bytes());
        let sending = self
            .channel
            .basic_publish("".into(), key, options, body, properties);
        with_client_timeout(sending).await
    }

    pub async fn subscribe(&self, queue: &str, access: Access) -> Result<Consumer> {
        let options = BasicConsumeOptions {
            exclusive: access == Access::Exclusive,
            ..BasicConsumeOptions::default()
        };
        let (name, arguments) = (queue.into(), FieldTable::default());
        let subscribing = self
            .channel
            .basic_consume(name, "".into(), options, arguments);
        let consumer = with_client_timeout(subscribing).await?;
        self.consumers.lock().unwrap().push(consumer.clone());
        Ok(consumer)
    }
}

/// Waits for a confirm. Returns false for a nack.
pub async fn is_confirmed(confirm: PublisherConfirm) -> Result<bool> {
    Ok(matches!(
        with_client_timeout(confirm).await?,
        Confirmation::Ack(_)
    ))
}

/// Returns the next delivery, which must arrive within the client timeout.
pub async fn next(consumer: &mut Consumer) -> Result<Delivery> {
    with_client_timeout(async { consumer.next().await.transpose() })
        .await?
        .ok_or_else(|| "the consumer was cancelled".into())
}

/// The next delivery, or `None` if none comes before `deadline`.
async fn next_before(consumer: &mut Consumer, deadline: Instant) -> Result<Option<Delivery>> {
    match tokio::time::timeout_at(deadline, consumer.next()).await {
        Ok(delivery) => Ok(Some(delivery.ok_or("the consumer was cancelled")??)),
        Err(_) => Ok(None),
    }
}

fn properties(journal: &Journal, queue: &Queue, id: MessageId) -> BasicProperties {
    let recorded_properties = journal.properties(id);
    let mut headers = FieldTable::default();
    if queue.has(Feature::MessageGroups) {
        let group = AMQPValue::LongString(recorded_properties.group.to_string().into());
        headers.insert("x-group-id".into(), group);
    }
    if recorded_properties.delay > 0 {
        headers.insert(
            "x-delay".into(),
            AMQPValue::LongInt(recorded_properties.delay.into()),
        );
    }
    let message_id = id.0.to_string().into();
    persistent()
        .with_message_id(message_id)
        .with_headers(headers)
}

/// Publishes until the session ends.
pub async fn publish(session: &Session<'_>, publisher: &mut Publisher) -> Result<()> {
    let (journal, queue) = (&session.clients.journal, session.queue);
    let client = Client::connect(session.host).await?;
    while session.is_open() {
        let mut confirms = Vec::new();
        for id in publisher.next_burst(session, BURST) {
            let properties = properties(journal, queue, id);
            confirms.push((id, client.send(queue, id, properties).await?));
        }
        for (id, confirm) in confirms {
            publisher.replied(journal, id, is_confirmed(confirm).await?);
        }
        tokio::time::sleep(PUBLISH_INTERVAL).await;
    }
    Ok(())
}

/// Consumes until the session ends. It rejects the messages that are meant to be dead-lettered, and acknowledges the others.
pub async fn consume(session: &Session<'_>) -> Result<()> {
    let (journal, queue) = (&session.clients.journal, session.queue);
    let client = Client::connect(session.host).await?;
    // With a prefetch limit, a node may pool messages and return them unsent. A second consumer then gets them late and without
    // the redelivered flag, which the check would take for a wrong order. That cannot happen with a single active consumer.
    if queue.has(Feature::SingleActive) {
        let options = BasicQosOptions::default();
        with_client_timeout(client.channel.basic_qos(PREFETCH, options)).await?;
    }
    let id = journal.add_consumer(queue.id);
    let mut consumer = client.subscribe(&queue.name, Access::Shared).await?;
    // A consumer has one message of each group at a time, so it must settle sooner to keep up.
    let hold = match queue.has(Feature::MessageGroups) {
        true => HOLD / 5,
        false => HOLD,
    };
    while session.may_consume() {
        let (deadline, mut held) = (Instant::now() + hold, Vec::new());
        while let Some(delivery) = next_before(&mut consumer, deadline).await? {
            let recorded = journal.delivered(id, &delivery.data, delivery.redelivered);
            held.extend(recorded.map(|(message, record)| (message, record, delivery)));
        }
        for (message, record, delivery) in &held {
            journal.settle(*record);
            match journal.properties(*message).expect_dead_letter {
                true => {
                    with_client_timeout(delivery.reject(BasicRejectOptions { requeue: false }))
                        .await?
                }
                false => with_client_timeout(delivery.ack(BasicAckOptions::default())).await?,
            };
        }
        if !held.is_empty() {
            client.inspect(&queue.name).await?;
        }
        for (_, record, _) in held {
            journal.settlement_committed(record);
        }
    }
    Ok(())
}

/// Consumes the dead-letter queue until the session ends.
pub async fn consume_dead_letters(session: &Session<'_>) -> Result<()> {
    let (journal, queue) = (&session.clients.journal, session.queue);
    let name = queue.dead_letter_queue().expect("a dead-letter queue");
    let client = Client::connect(session.host).await?;
    let mut consumer = client.subscribe(&name, Access::Shared).await?;
    while session.may_consume() {
        if let Some(delivery) = next_before(&mut consumer, Instant::now() + HOLD).await? {
            journal.dead_lettered(queue.id, &delivery.data);
            with_client_timeout(delivery.ack(BasicAckOptions::default())).await?;
        }
    }
    Ok(())
}
