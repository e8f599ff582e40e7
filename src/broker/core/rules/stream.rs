//! The rules for a stream's consumers: unsupported operations, checks, filters and the offset header.

use leveret_amqp::{AMQPValue, RawProperties};
use leveret_base::{BrokerError, ErrorCode};
use leveret_client::ConsumeRequest;
use leveret_queue::batch::Message;
use leveret_topology::{QueueKind, QueueRecord, StreamFilter};

use crate::rules::answers::channel_error;

/// Fails if the queue is a stream, which does not support `method`.
pub(crate) fn check_not_stream(record: &QueueRecord, method: &str) -> Result<(), BrokerError> {
    if record.kind != QueueKind::Stream {
        return Ok(());
    }
    let text = format!("{method} not supported by stream queues {}", record.title());
    Err(channel_error(ErrorCode::NotImplemented, text))
}

/// Checks the requirements of `basic.consume` for this queue type, in RabbitMQ's order.
pub(crate) fn check_consume(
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
pub(crate) fn matches_stream_filter(filter: &StreamFilter, message: &Message) -> bool {
    let value = RawProperties(message.properties.clone()).header(b"x-stream-filter-value");
    let value = value.as_ref().and_then(|value| match value {
        AMQPValue::LongString(value) => Some(value.as_bytes()),
        _ => None,
    });
    filter.wants(value.filter(|value| !value.is_empty()))
}
