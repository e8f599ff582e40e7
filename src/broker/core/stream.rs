//! A connection's handling of streams: unsupported operations, consumer checks, filters and the offset header.
//!
//! Filters are applied per message, whereas RabbitMQ applies them per chunk. A message that does not match is settled without being sent,
//! which returns its credit. The broker set's state machine handles offsets and retention.

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{BrokerError, ErrorCode};
use leveret_client::ConsumeRequest;
use leveret_queue::batch::Message;
use leveret_queue::set::Delivery;
use leveret_topology::{QueueKind, QueueRecord, StreamFilter};

use super::SettleOutcome;
use super::connection::Connection;
use super::queues::channel_error;
use super::settle::settle_command;

/// Fails if the queue is a stream, which does not support `method`.
pub(super) fn check_not_stream(record: &QueueRecord, method: &str) -> Result<(), BrokerError> {
    if record.kind != QueueKind::Stream {
        return Ok(());
    }
    let text = format!("{method} not supported by stream queues {}", record.title());
    Err(channel_error(ErrorCode::NotImplemented, text))
}

/// Checks the requirements of `basic.consume` for this queue type, in RabbitMQ's order.
pub(super) fn check_consume(
    record: &QueueRecord,
    request: &ConsumeRequest,
) -> Result<(), BrokerError> {
    let title = record.title();
    let refuse = |code, text| Err(channel_error(code, text));
    if record.kind == QueueKind::Stream {
        if request.prefetch == 0 && request.credit.is_none() {
            let text = format!("consumer prefetch count is not set for stream {title}");
            return refuse(ErrorCode::PreconditionFailed, text);
        }
        if request.no_ack {
            let text = format!("automatic acknowledgement not supported by stream {title}");
            return refuse(ErrorCode::NotImplemented, text);
        }
    }
    if record.kind != QueueKind::Classic && request.channel_limited {
        let text = format!("{title} does not support global qos");
        return refuse(ErrorCode::NotImplemented, text);
    }
    Ok(())
}

/// Returns the properties with the `x-stream-offset` header added.
pub(super) fn with_offset(message: &Message, offset: u64) -> bytes::Bytes {
    let offset = AMQPValue::LongLongInt(i64::try_from(offset).unwrap_or(i64::MAX));
    RawProperties(message.properties.clone())
        .with_headers_set(&[("x-stream-offset", offset)])
        .0
}

/// Returns whether the message passes a consumer's stream filter.
pub(super) fn matches_stream_filter(filter: &StreamFilter, message: &Message) -> bool {
    let value = RawProperties(message.properties.clone()).header(b"x-stream-filter-value");
    let value = value.as_ref().and_then(|value| match value {
        AMQPValue::LongString(value) => Some(value.as_bytes()),
        _ => None,
    });
    filter.wants(value.filter(|value| !value.is_empty()))
}

impl Connection {
    /// Settles messages that were filtered out or could not be read. Stream leases have no deadline, so their credit would otherwise be
    /// lost.
    pub(super) fn settle_skipped(&mut self, delivery: &Delivery, count: u32) {
        if count == 0 {
            return;
        }
        let Some(entry) = self
            .consumers
            .all
            .get(&delivery.consumer)
            .filter(|entry| entry.cursor.is_none())
        else {
            return;
        };
        if entry.no_ack {
            // Advance the window of a consumer that does not acknowledge.
            return self.record_sent(delivery.consumer, count, 0);
        }
        let leases = delivery.first_no - u64::from(count)..=delivery.first_no - 1;
        let settle = settle_command(delivery.consumer, leases, SettleOutcome::Ack);
        self.context.push(entry.set, &settle);
    }
}
