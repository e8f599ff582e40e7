//! Sending, receiving and deleting messages. A received message is leased, and is deleted by its receipt handle.
//!
//! | State at the time of the delete | Response |
//! | --- | --- |
//! | The lease is active, or it expired and the message was not received again | Deleted |
//! | The message was received again, or no longer exists | 4430, with no effect |
//! | The handle is malformed or belongs to another queue | 4000 |

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

use super::error::{self, CmqError};
use super::settings::{MAX_SIZE, SIZE_BYTES};
use super::{ActionResult, CmqCall, empty_response, respond_with};
use crate::error::uuid;
use crate::messages::{SENDER, add_delay, default_visibility, receive_request};
use crate::settings::number_setting;
use leveret_amqp::FieldTable;
use leveret_amqp::headers::{GROUP, MESSAGE_KEY};
use leveret_amqp::value::{long_string, table};
use leveret_base::limits::DELAY_MS_MAX;
use leveret_base::{BrokerError, ErrorCode};
use leveret_core::deadline::allow_wait;
use leveret_core::{
    LONG_CONFIRM_TIMEOUT, MessageOrigin, Publication, ReceiptResult, ReceivedMessage,
};
use leveret_pubsub::persistent_properties;
use leveret_queue::set::Outcome;

/// The maximum number of messages in a batch.
pub const BATCH_MAX: usize = 16;

/// Converts the result of a settlement by receipt to CMQ's result for a delete.
fn delete_result(settled: Result<ReceiptResult, BrokerError>) -> Result<(), CmqError> {
    match settled {
        Ok(ReceiptResult::Done) => Ok(()),
        Ok(ReceiptResult::Expired | ReceiptResult::Redelivered | ReceiptResult::MessageGone) => {
            Err(CmqError::new(
                error::HANDLE_EXPIRED,
                "receipt handle is invalid",
            ))
        }
        Err(error) if error.code == ErrorCode::PreconditionFailed => {
            Err(CmqError::new(error::HANDLE, "receiptHandle error"))
        }
        Err(error) => Err(error.into()),
    }
}

impl CmqCall {
    fn is_batch(&self) -> bool {
        self.action.starts_with("Batch")
    }

    /// Returns the body of a single-message request, or the bodies of a batch after checking their total size.
    pub fn bodies(&self) -> Result<Vec<&str>, CmqError> {
        if !self.is_batch() {
            let body = self.parameters.text("msgBody");
            return Ok(vec![body.ok_or_else(|| CmqError::missing("msgBody"))?]);
        }
        let bodies = self.parameters.batch("msgBody", BATCH_MAX)?;
        let size: usize = bodies.iter().map(|body| body.len()).sum();
        if size as u64 > SIZE_BYTES {
            let text = format!("total message size exceed 1MB: {size} bytes");
            return Err(CmqError::new(error::BATCH_TOO_LONG, text));
        }
        Ok(bodies)
    }

    /// Returns the response that lists the IDs of the request's [bodies](Self::bodies).
    pub fn respond_with_ids(&self, ids: &[String]) -> ActionResult {
        if !self.is_batch() {
            return respond_with(json!({"msgId": ids.first()}));
        }
        let ids = ids.iter().map(|id| json!({"msgId": id}));
        respond_with(json!({"msgList": ids.collect::<Value>()}))
    }

    /// Checks a body against CMQ's size limits, which have their own error codes.
    pub fn check_body(&self, body: &str, size_max: u64) -> Result<(), CmqError> {
        if body.is_empty() {
            return Err(CmqError::new(error::EMPTY, "message body can't be empty"));
        }
        let size_max = size_max.min(self.queues.node.access.load().max_message_size);
        if body.len() as u64 > size_max {
            let text = format!("exceed maximum message size, {size_max} bytes");
            return Err(CmqError::new(error::TOO_LONG, text));
        }
        Ok(())
    }

    /// Returns the headers that are added to every message of the request. CMQ has no groups or keys, so their parameters are Leveret's.
    pub fn headers(&self) -> FieldTable {
        let mut headers = table([(SENDER, long_string(self.user.name()))]);
        for (parameter, header) in [("msgGroupId", GROUP), ("msgKey", MESSAGE_KEY)] {
            if let Some(value) = self.parameters.non_empty(parameter) {
                headers.insert(header.into(), long_string(value));
            }
        }
        headers
    }

    /// Publishes one message or a batch to a queue, and responds once all are confirmed.
    pub async fn send(&self) -> ActionResult {
        let (queue, bodies) = (self.queue()?, self.bodies()?);
        let delay = self
            .parameters
            .number("delaySeconds", 0..=DELAY_MS_MAX / 1000);
        let delay = delay.map_err(|error| match error.kind {
            error::RANGE => CmqError::new(error::DELAY, "delay seconds is out of range"),
            _ => error,
        })?;
        let size_max = number_setting(&queue, MAX_SIZE).unwrap_or(SIZE_BYTES);
        let mut headers = self.headers();
        add_delay(&mut headers, delay, number_setting(&queue, "delay"));
        let (mut publications, mut ids) = (Vec::new(), Vec::new());
        for body in bodies {
            self.check_body(body, size_max)?;
            let id = uuid();
            publications.push(Publication {
                exchange: Bytes::new(),
                routing_key: queue.name.clone().into(),
                properties: persistent_properties(headers.clone(), id.clone()),
                body: Bytes::copy_from_slice(body.as_bytes()),
            });
            ids.push(id);
        }
        let sent = self
            .direct()
            .publish_all(MessageOrigin::Client, &publications, LONG_CONFIRM_TIMEOUT)
            .await;
        for item in sent {
            // An unrouted message means that the queue has just been deleted.
            item?.then_some(()).ok_or_else(CmqError::no_queue)?;
        }
        self.respond_with_ids(&ids)
    }

    pub async fn receive(&self) -> ActionResult {
        let queue = self.queue()?;
        let count = match self.is_batch() {
            true => {
                let count = self.parameters.number("numOfMsg", 1..=BATCH_MAX as u64)?;
                count.ok_or_else(|| CmqError::missing("numOfMsg"))?
            }
            false => 1,
        };
        let wait = self.parameters.number("pollingWaitSeconds", 0..=30)?;
        let options = receive_request(&queue, count, None, wait);
        let visibility = default_visibility(&queue).0;
        allow_wait(options.wait);
        let received = self.direct().receive(&queue.name, &options).await?;
        let mut messages = received
            .iter()
            .map(|item| message_to_json(item, visibility));
        if self.is_batch() && !received.is_empty() {
            return respond_with(json!({"msgInfoList": messages.collect::<Value>()}));
        }
        let no_message = || CmqError::new(error::NO_MESSAGE, "no message");
        respond_with(messages.next().ok_or_else(no_message)?)
    }

    /// Deletes messages by their receipt handles in one batch. The results are in the same order.
    async fn delete_by_receipts(
        &self,
        handles: &[&str],
    ) -> Result<Vec<Result<(), CmqError>>, CmqError> {
        let queue = self.queue()?;
        let requests = handles.iter();
        let requests: Vec<_> = requests.map(|handle| (*handle, Outcome::Delete)).collect();
        let direct = self.direct();
        let settled = direct
            .settle_by_receipts(Some(&queue.name), &requests)
            .await;
        Ok(settled.into_iter().map(delete_result).collect())
    }

    pub async fn delete_message(&self) -> ActionResult {
        let handle = self.parameters.require("receiptHandle")?;
        let results = self.delete_by_receipts(&[handle]).await?;
        results.into_iter().collect::<Result<(), CmqError>>()?;
        empty_response()
    }

    pub async fn delete_messages(&self) -> ActionResult {
        let handles = self.parameters.batch("receiptHandle", BATCH_MAX)?;
        let results = self.delete_by_receipts(&handles).await?;
        let failed = handles.iter().zip(&results).filter_map(|(handle, result)| {
            let error = result.as_ref().err()?;
            let (code, message) = (error.kind.0, error.message());
            Some(json!({"code": code, "message": message, "receiptHandle": handle}))
        });
        let failed: Vec<Value> = failed.collect();
        let (kind, text) = match failed.len() {
            0 => return empty_response(),
            all if all == handles.len() => (error::ALL_FAILED, "batch delete message failed"),
            _ => (error::SOME_FAILED, "delete message partially failed"),
        };
        let mut error = CmqError::new(kind, text);
        error.fields.insert("errorList".to_owned(), failed.into());
        Err(error)
    }
}

fn message_to_json(received: &ReceivedMessage, visibility: u64) -> Value {
    let body = match std::str::from_utf8(&received.message.body) {
        Ok(text) => text.to_owned(),
        Err(_) => STANDARD.encode(&received.message.body),
    };
    json!({
        "msgBody": body,
        "msgId": received.id(),
        "receiptHandle": received.receipt,
        "enqueueTime": received.published.0 / 1000,
        "firstDequeueTime": received.first_received.0 / 1000,
        "nextVisibleTime": (received.at.0 + visibility) / 1000,
        "dequeueCount": received.receive_count,
    })
}
