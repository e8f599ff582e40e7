//! Receiving messages. Each message is leased to the holder of its receipt handle.

use std::borrow::Cow;
use std::cell::LazyCell;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use super::error::{self, SqsError};
use super::fields::attributes_to_json;
use super::send::fifo_id;
use super::settings::{is_attribute, is_fifo};
use super::{ActionResult, ITEM_BYTES, ResponseWriter, SqsCall};
use crate::attributes::{self, Attribute, TRACE, string_header};
use crate::messages::{SENDER, receive_request};
use crate::{digest, xml};
use leveret_amqp::FieldTable;
use leveret_core::ReceivedMessage;
use leveret_core::deadline::allow_wait;
use leveret_core::fifo::{DEDUPLICATION, GROUP, SEQUENCE};
use leveret_topology::QueueRecord;

/// The attribute that marks a body as base64, used when the body is not valid XML text.
const ENCODING: &str = "amqp.body-encoding";

const SYSTEM: [&str; 10] = [
    "All",
    "SenderId",
    "SentTimestamp",
    "ApproximateReceiveCount",
    "ApproximateFirstReceiveTimestamp",
    "SequenceNumber",
    "MessageDeduplicationId",
    "MessageGroupId",
    "AWSTraceHeader",
    "DeadLetterQueueSourceArn",
];

/// The attributes that a request wants for each message.
struct RequestedAttributes {
    system: Vec<String>,
    attributes: Vec<String>,
}

/// Returns a body as text, or as base64 if it is not valid XML text.
fn as_text(body: &[u8]) -> Cow<'_, str> {
    let text = simdutf8::basic::from_utf8(body)
        .ok()
        .filter(|text| xml::is_valid_text(text));
    text.map_or_else(|| STANDARD.encode(body).into(), Cow::Borrowed)
}

impl SqsCall {
    pub async fn receive(&mut self) -> ActionResult<ResponseWriter> {
        let (queue, fields) = (self.queue()?, self.fields());
        let count = fields.number("MaxNumberOfMessages", 1..=10)?.unwrap_or(1);
        let visibility = fields.number("VisibilityTimeout", 0..=43_200)?;
        let wait = fields.number("WaitTimeSeconds", 0..=20)?;
        let mut system = fields.list("AttributeNames")?;
        system.extend(fields.list("MessageSystemAttributeNames")?);
        // The API declares `AttributeNames` as a list of queue attributes, so SDKs offer those too. They select nothing.
        let is_known = |name: &str| SYSTEM.contains(&name) || is_attribute(name);
        if let Some(other) = system.iter().find(|name| !is_known(name)) {
            return Err(SqsError::new(
                error::ATTRIBUTE_NAME,
                format!("Unknown Attribute {other}."),
            ));
        }
        let wanted = RequestedAttributes {
            system,
            attributes: fields.list("MessageAttributeNames")?,
        };
        let options = receive_request(&queue, count, visibility, wait);
        let attempt = fifo_id(fields, "ReceiveRequestAttemptId")?.filter(|_| is_fifo(&queue));
        let attempt = attempt.map(str::to_owned);
        self.members = None;
        allow_wait(options.wait);
        let direct = self.direct(&queue.vhost);
        let received = match attempt.as_deref() {
            Some(attempt) => {
                let broadcast =
                    |batch| self.queues.node.broadcast_attempt(queue.id, attempt, batch);
                direct
                    .receive_with_attempt_id(attempt, &queue, &options, broadcast)
                    .await?
            }
            None => direct.receive(&queue.name, &options).await?,
        };
        if received.is_empty() {
            return Ok(Some(self.response_writer(0)));
        }
        let bodies: Vec<_> = received
            .iter()
            .map(|one| as_text(&one.message.body))
            .collect();
        let digests = digest::of_bodies(bodies.iter().map(|body| &**body));
        // Reserve extra space, because escaping a string reserves more than it usually needs.
        let mut writer = self.response_writer(
            bodies
                .iter()
                .map(|body| 2 * (body.len() + ITEM_BYTES))
                .sum(),
        );
        let messages = received.iter().zip(bodies.into_iter().zip(digests));
        writer.list("Messages", messages, |writer, (one, body)| {
            self.write_message(writer, &queue, one, body, &wanted)
        });
        Ok(Some(writer))
    }

    fn write_message(
        &self,
        writer: &mut ResponseWriter,
        queue: &QueueRecord,
        received: &ReceivedMessage,
        (body, md5): (Cow<'_, str>, [u8; 16]),
        wanted: &RequestedAttributes,
    ) {
        let properties = &received.message.properties;
        let mut attributes = attributes::from_properties(properties, &wanted.attributes);
        if let Cow::Owned(_) = body {
            attributes.insert(ENCODING.to_owned(), Attribute::string("base64"));
        }
        writer.text("MessageId", &received.id());
        writer.text("ReceiptHandle", &received.receipt);
        writer.text("MD5OfBody", digest::hex(md5, &mut [0; 32]));
        writer.text("Body", &body);
        let system = self.system_attributes(queue, received, &wanted.system);
        if !system.is_empty() {
            writer.value("Attributes", &system.into());
        }
        if let Some(digest) = digest::of_attributes(&attributes) {
            writer.text("MD5OfMessageAttributes", &digest);
            writer.value("MessageAttributes", &attributes_to_json(&attributes));
        }
    }

    fn system_attributes(
        &self,
        queue: &QueueRecord,
        received: &ReceivedMessage,
        names: &[String],
    ) -> Map<String, Value> {
        if names.is_empty() {
            return Map::new();
        }
        let properties = &received.message.properties;
        let headers = LazyCell::new(|| properties.headers().unwrap_or_default());
        let sender = || {
            string_header(&headers, SENDER).or_else(|| {
                let user = properties.user_id()?;
                Some(String::from_utf8_lossy(&user).into_owned())
            })
        };
        let value = |name: &str| match name {
            "SenderId" => sender(),
            "SentTimestamp" => Some(received.sent_at().0.to_string()),
            "ApproximateReceiveCount" => Some(received.total_receive_count().to_string()),
            "ApproximateFirstReceiveTimestamp" => Some(received.first_received.0.to_string()),
            "SequenceNumber" => string_header(&headers, SEQUENCE),
            "MessageDeduplicationId" => string_header(&headers, DEDUPLICATION),
            "MessageGroupId" => string_header(&headers, GROUP),
            "AWSTraceHeader" => string_header(&headers, TRACE),
            "DeadLetterQueueSourceArn" => self.source_queue(queue, &headers),
            _ => None,
        };
        let wanted = |name: &&str| names.iter().any(|wanted| wanted == "All" || wanted == name);
        let wanted = SYSTEM.into_iter().filter(wanted);
        wanted
            .filter_map(|name| Some((name.to_owned(), Value::from(value(name)?))))
            .collect()
    }

    /// Returns the ARN of the queue from which a message was last dead-lettered, if that is another queue.
    fn source_queue(&self, queue: &QueueRecord, headers: &FieldTable) -> Option<String> {
        let source_queue = string_header(headers, "x-last-death-queue")?;
        (source_queue != queue.name).then(|| self.arn(&queue.vhost, &source_queue))
    }
}
