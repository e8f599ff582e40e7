//! The rules for messages that SQS, SNS and CMQ share.

use std::time::Duration;

use crate::attributes::Attributes;
use crate::settings::number_setting;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::Millis;
use leveret_core::ReceiveRequest;
use leveret_topology::QueueRecord;

/// The header that names the user who sent a message. The `user-id` property is not used, because only that same user could then republish
/// the message unchanged.
pub const SENDER: &str = "x-sender-id";
/// The visibility timeout in seconds, if neither the queue nor the request specifies one.
pub const DEFAULT_VISIBILITY_S: u64 = 30;
/// The maximum total size of the bodies in one response. A single message is returned even if it is larger.
const RECEIVED_BYTES_MAX: usize = 10 << 20;

/// Returns the bytes that attributes add to the size of a message.
pub fn attributes_size(attributes: &Attributes) -> usize {
    let all = attributes.iter();
    all.map(|(name, one)| name.len() + one.size()).sum()
}

/// Adds the header that delays a message. The request's delay takes precedence over the queue's.
pub fn add_delay(headers: &mut FieldTable, requested_s: Option<u64>, queue_ms: Option<u64>) {
    let delay = requested_s.map(|seconds| seconds * 1000).or(queue_ms);
    // A delay of 0 is sent only to override the queue's.
    if let Some(delay) = delay.filter(|delay| *delay > 0 || queue_ms > Some(0)) {
        let delay = i64::try_from(delay).unwrap_or(i64::MAX);
        headers.insert("x-delay".into(), AMQPValue::LongLongInt(delay));
    }
}

/// Returns the visibility timeout of a receive that specifies none.
pub fn default_visibility(queue: &QueueRecord) -> Millis {
    Millis(number_setting(queue, "visibility-timeout").unwrap_or(DEFAULT_VISIBILITY_S * 1000))
}

/// Builds a receive request. The queue's settings supply the times that the client left out.
pub fn receive_request(
    queue: &QueueRecord,
    count: u64,
    visibility_s: Option<u64>,
    wait_s: Option<u64>,
) -> ReceiveRequest {
    let visibility = visibility_s.map(|seconds| Millis(seconds * 1000));
    let wait_ms = wait_s.map(|seconds| seconds * 1000);
    let wait_ms = wait_ms.or_else(|| number_setting(queue, "polling-wait"));
    ReceiveRequest {
        count: u32::try_from(count).unwrap_or(1),
        visibility: Some(visibility.unwrap_or_else(|| default_visibility(queue))),
        wait: Duration::from_millis(wait_ms.unwrap_or_default()),
        bytes_max: RECEIVED_BYTES_MAX,
    }
}
