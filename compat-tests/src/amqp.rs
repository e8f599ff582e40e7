//! Helpers for the tests that use lapin: connecting, declaring, and publishing with a confirm.

use std::time::Duration;

use lapin::options::{BasicPublishOptions, ConfirmSelectOptions, QueueDeclareOptions};
use lapin::types::FieldTable;
use lapin::{BasicProperties, Channel, Confirmation, Connection, ConnectionProperties};

/// A healthy broker responds to any single request within this time.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to `url`.
pub async fn connect(url: &str) -> Connection {
    Connection::connect(url, ConnectionProperties::default())
        .await
        .expect("connected")
}

/// A channel in confirm mode, on which the durable `queue` is declared with `arguments`.
pub async fn channel_with_queue(
    connection: &Connection,
    queue: &str,
    arguments: FieldTable,
) -> Channel {
    let channel = connection.create_channel().await.expect("a channel");
    channel
        .confirm_select(ConfirmSelectOptions::default())
        .await
        .expect("confirm mode");
    channel
        .queue_declare(queue.into(), QueueDeclareOptions::durable(), arguments)
        .await
        .expect("declared");
    channel
}

/// Publishes a persistent message to `queue` by the default exchange; true when it was confirmed by an ack.
pub async fn publish_confirmed(channel: &Channel, queue: &str, body: &[u8]) -> lapin::Result<bool> {
    let confirm = channel
        .basic_publish(
            "".into(),
            queue.into(),
            BasicPublishOptions::default(),
            body,
            persistent(),
        )
        .await?
        .await?;
    Ok(matches!(confirm, Confirmation::Ack(_)))
}

/// Properties of a message that survives a restart.
pub fn persistent() -> BasicProperties {
    BasicProperties::default().with_delivery_mode(2)
}
