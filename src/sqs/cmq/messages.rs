//! Messages go in, come out leased to whoever has their receipt handles, and are deleted by these.
//!
//! | delete, when | answer |
//! | --- | --- |
//! | the lease runs, or ended and nobody had the message since | deleted |
//! | somebody had it since, or it is gone | 4430, and nothing happens |
//! | the handle is none, or another queue's | 4000 |

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

use super::fault::{self, Fault};
use super::settings::{MAX_SIZE, SIZE_BYTES};
use super::{Answer, Call, done, said};
use crate::error::uuid;
use crate::given::number;
use crate::messages::{RECEIVED_BYTES_MAX, SENDER, VISIBILITY_S};
use leveret_amqp::{
    AMQPValue, FieldTable, LongString, PERSISTENT, Properties, ProtocolError, ReplyCode,
};
use leveret_base::Millis;
use leveret_base::limits::DELAY_MS_MAX;
use leveret_core::deadline::allow_wait;
use leveret_core::{MessageOrigin, PATIENT_WAIT, Publication, Receive, Received, Redeemed};
use leveret_queue::set::Outcome;
use leveret_topology::QueueRecord;

/// Messages of a batch.
pub const BATCH_MAX: usize = 16;

/// What to do with a receipt that was refused or came too late.
fn deleted(redeemed: Result<Redeemed, ProtocolError>) -> Result<(), Fault> {
    match redeemed {
        Ok(Redeemed::Done) => Ok(()),
        Ok(Redeemed::Over | Redeemed::Taken | Redeemed::Gone) => {
            Err(Fault::new(fault::HANDLE_OVER, "receipt handle is invalid"))
        }
        Err(error) if error.code == ReplyCode::PreconditionFailed => {
            Err(Fault::new(fault::HANDLE, "receiptHandle error"))
        }
        Err(error) => Err(error.into()),
    }
}

impl Call {
    /// The bodies of a batch, which fit together.
    pub fn bodies(&self) -> Result<Vec<&str>, Fault> {
        let bodies = self.parameters.batch("msgBody", BATCH_MAX)?;
        let size: usize = bodies.iter().map(|body| body.len()).sum();
        if size as u64 > SIZE_BYTES {
            let text = format!("total message size exceed 1MB: {size} bytes");
            return Err(Fault::new(fault::BATCH_TOO_LONG, text));
        }
        Ok(bodies)
    }

    /// The one body of a request.
    pub fn body(&self) -> Result<&str, Fault> {
        let body = self.parameters.text("msgBody");
        body.ok_or_else(|| Fault::missing("msgBody"))
    }

    /// Checks a body against CMQ's size limits, which have their own error codes.
    pub fn check_body(&self, body: &str, size_max: u64) -> Result<(), Fault> {
        if body.is_empty() {
            return Err(Fault::new(fault::EMPTY, "message body can't be empty"));
        }
        let size_max = size_max.min(self.queues.node.access.load().session.max_message_size);
        if body.len() as u64 > size_max {
            let text = format!("exceed maximum message size, {size_max} bytes");
            return Err(Fault::new(fault::TOO_LONG, text));
        }
        Ok(())
    }

    /// Headers that each message has.
    pub fn headers(&self) -> FieldTable {
        let mut headers = FieldTable::default();
        let sender = LongString::from(self.user.as_str());
        headers.insert(SENDER.into(), AMQPValue::LongString(sender));
        headers
    }

    /// Publishes bodies to a queue; their ids, when all are there.
    async fn put(&self, queue: &QueueRecord, bodies: &[&str]) -> Result<Vec<String>, Fault> {
        let delay = self
            .parameters
            .number("delaySeconds", 0..=DELAY_MS_MAX / 1000);
        let delay = delay.map_err(|fault| match fault.kind {
            fault::RANGE => Fault::new(fault::DELAY, "delay seconds is out of range"),
            _ => fault,
        })?;
        let delay = delay.map(|seconds| seconds * 1000);
        let delay = delay.or_else(|| number(queue, "delay"));
        let size_max = number(queue, MAX_SIZE).unwrap_or(SIZE_BYTES);
        let mut headers = self.headers();
        if let Some(delay) = delay.filter(|delay| *delay > 0) {
            let delay = i64::try_from(delay).unwrap_or(i64::MAX);
            headers.insert("x-delay".into(), AMQPValue::LongLongInt(delay));
        }
        let (mut publications, mut ids) = (Vec::new(), Vec::new());
        for body in bodies {
            self.check_body(body, size_max)?;
            let id = uuid();
            let properties = Properties {
                headers: Some(headers.clone()),
                delivery_mode: Some(PERSISTENT),
                message_id: Some(id.clone().into()),
                ..Properties::default()
            };
            publications.push(Publication {
                exchange: Bytes::new(),
                routing_key: queue.name.clone().into(),
                properties: properties.encode(),
                body: Bytes::copy_from_slice(body.as_bytes()),
            });
            ids.push(id);
        }
        let sent = self
            .direct()
            .publish_all(MessageOrigin::Client, &publications, PATIENT_WAIT)
            .await;
        for one in sent {
            // It was deleted just now.
            one?.then_some(()).ok_or_else(Fault::no_queue)?;
        }
        Ok(ids)
    }

    pub async fn send(&self) -> Answer {
        let (queue, body) = (self.queue()?, self.body()?);
        let ids = self.put(&queue, &[body]).await?;
        said(json!({"msgId": ids.concat()}))
    }

    pub async fn send_batch(&self) -> Answer {
        let (queue, bodies) = (self.queue()?, self.bodies()?);
        let ids = self.put(&queue, &bodies).await?;
        let ids = ids.iter().map(|id| json!({"msgId": id}));
        said(json!({"msgList": ids.collect::<Value>()}))
    }

    pub async fn receive(&self) -> Answer {
        let queue = self.queue()?;
        let batch = self.action.starts_with("Batch");
        let count = match batch {
            true => {
                let count = self.parameters.number("numOfMsg", 1..=BATCH_MAX as u64)?;
                count.ok_or_else(|| Fault::missing("numOfMsg"))?
            }
            false => 1,
        };
        let wait = self.parameters.number("pollingWaitSeconds", 0..=30)?;
        let wait = wait.map(|seconds| seconds * 1000);
        let wait = wait.or_else(|| number(&queue, "polling-wait"));
        let visibility = number(&queue, "visibility-timeout").unwrap_or(VISIBILITY_S * 1000);
        let wish = Receive {
            count: u32::try_from(count).unwrap_or(1),
            visibility: Some(Millis(visibility)),
            wait: Duration::from_millis(wait.unwrap_or_default()),
            bytes_max: RECEIVED_BYTES_MAX,
        };
        allow_wait(wish.wait);
        let received = self.direct().receive(&queue.name, &wish).await?;
        let mut messages = received.iter().map(|one| message(one, visibility));
        if batch && !received.is_empty() {
            return said(json!({"msgInfoList": messages.collect::<Value>()}));
        }
        let none = || Fault::new(fault::NO_MESSAGE, "no message");
        said(messages.next().ok_or_else(none)?)
    }

    /// Deletes by handles, all at once; the results in their order.
    async fn redeem(&self, handles: &[&str]) -> Result<Vec<Result<(), Fault>>, Fault> {
        let queue = self.queue()?;
        let wishes = handles.iter();
        let wishes: Vec<_> = wishes.map(|handle| (*handle, Outcome::Delete)).collect();
        let direct = self.direct();
        let redeemed = direct.redeem_all(Some(&queue.name), &wishes).await;
        Ok(redeemed.into_iter().map(deleted).collect())
    }

    pub async fn delete_message(&self) -> Answer {
        let handle = self.parameters.need("receiptHandle")?;
        let results = self.redeem(&[handle]).await?;
        results.into_iter().collect::<Result<(), Fault>>()?;
        done()
    }

    pub async fn delete_messages(&self) -> Answer {
        let handles = self.parameters.batch("receiptHandle", BATCH_MAX)?;
        let results = self.redeem(&handles).await?;
        let failed = handles.iter().zip(&results).filter_map(|(handle, result)| {
            let fault = result.as_ref().err()?;
            let (code, message) = (fault.kind.0, fault.message());
            Some(json!({"code": code, "message": message, "receiptHandle": handle}))
        });
        let failed: Vec<Value> = failed.collect();
        let (kind, text) = match failed.len() {
            0 => return done(),
            all if all == handles.len() => (fault::ALL_FAILED, "batch delete message failed"),
            _ => (fault::SOME_FAILED, "delete message partially failed"),
        };
        Err(Fault::new(kind, text).with("errorList", failed.into()))
    }
}

fn message(received: &Received, visibility: u64) -> Value {
    let body = match std::str::from_utf8(&received.got.body) {
        Ok(text) => text.to_owned(),
        Err(_) => STANDARD.encode(&received.got.body),
    };
    json!({
        "msgBody": body,
        "msgId": received.id(),
        "receiptHandle": received.receipt,
        "enqueueTime": received.published.0 / 1000,
        "firstDequeueTime": received.first_received.0 / 1000,
        "nextVisibleTime": (received.at.0 + visibility) / 1000,
        "dequeueCount": received.receives,
    })
}
