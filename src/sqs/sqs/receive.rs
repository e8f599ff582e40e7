//! Messages come out, each leased to whoever has its receipt handle.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value};

use super::fault::{self, Fault};
use super::fields::shown;
use super::send::id;
use super::settings::is_fifo;
use super::{Answer, Call, ITEM_BYTES, Said};
use crate::attributes::{self, Attribute, TRACE, word};
use crate::given::number;
use crate::messages::{RECEIVED_BYTES_MAX, SENDER, VISIBILITY_S};
use crate::{digest, xml};
use leveret_amqp::FieldTable;
use leveret_base::Millis;
use leveret_core::deadline::allow_wait;
use leveret_core::fifo::{DEDUPLICATION, GROUP, SEQUENCE};
use leveret_core::{Receive, Received};
use leveret_management::api;
use leveret_topology::QueueRecord;

/// Says that a body is base64, because it is no text that XML has.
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

/// What a request wants to know of each message.
struct Wanted {
    system: Vec<String>,
    attributes: Vec<String>,
}

/// A body itself, or its base64 if it is no text that XML has.
fn as_text(body: &[u8]) -> Cow<'_, str> {
    let text = simdutf8::basic::from_utf8(body)
        .ok()
        .filter(|text| xml::can_say(text));
    text.map_or_else(|| STANDARD.encode(body).into(), Cow::Borrowed)
}

impl Call {
    pub async fn receive(&mut self) -> Answer<Said> {
        let (queue, fields) = (self.queue()?, self.fields());
        let count = fields.number("MaxNumberOfMessages", 1..=10)?.unwrap_or(1);
        let visibility = fields.number("VisibilityTimeout", 0..=43_200)?;
        let wait = fields.number("WaitTimeSeconds", 0..=20)?;
        let mut system = fields.list("AttributeNames")?;
        system.extend(fields.list("MessageSystemAttributeNames")?);
        if let Some(other) = system.iter().find(|name| !SYSTEM.contains(&name.as_str())) {
            return Err(Fault::new(
                fault::ATTRIBUTE_NAME,
                format!("Unknown Attribute {other}."),
            ));
        }
        let wanted = Wanted {
            system,
            attributes: fields.list("MessageAttributeNames")?,
        };
        let milliseconds = |seconds: u64| seconds * 1000;
        let visibility = visibility
            .map(milliseconds)
            .or_else(|| number(&queue, "visibility-timeout"));
        let wait = wait
            .map(milliseconds)
            .or_else(|| number(&queue, "polling-wait"));
        let wish = Receive {
            count: u32::try_from(count).unwrap_or(1),
            visibility: Some(Millis(visibility.unwrap_or(VISIBILITY_S * 1000))),
            wait: Duration::from_millis(wait.unwrap_or_default()),
            bytes_max: RECEIVED_BYTES_MAX,
        };
        let attempt = id(fields, "ReceiveRequestAttemptId")?.filter(|_| is_fifo(&queue));
        let attempt = attempt.map(str::to_owned);
        self.members = None;
        allow_wait(wish.wait);
        let direct = self.direct(&queue.vhost);
        let received = match attempt.as_deref() {
            Some(attempt) => {
                let tell = |given| api::tell_attempt(&self.queues.api, queue.id, attempt, given);
                direct.receive_as(attempt, &queue, &wish, tell).await?
            }
            None => direct.receive(&queue.name, &wish).await?,
        };
        if received.is_empty() {
            return Ok(Some(self.say(0)));
        }
        let bodies: Vec<_> = received.iter().map(|one| as_text(&one.got.body)).collect();
        let digests = digest::of_bodies(bodies.iter().map(|body| &**body));
        // A text asks for room for more than it mostly needs.
        let mut said = self.say(
            bodies
                .iter()
                .map(|body| 2 * (body.len() + ITEM_BYTES))
                .sum(),
        );
        let messages = received.iter().zip(bodies.into_iter().zip(digests));
        said.list("Messages", messages, |said, (one, body)| {
            self.message(said, &queue, one, body, &wanted)
        });
        Ok(Some(said))
    }

    fn message(
        &self,
        said: &mut Said,
        queue: &QueueRecord,
        received: &Received,
        (body, md5): (Cow<'_, str>, [u8; 16]),
        wanted: &Wanted,
    ) {
        let properties = &received.got.properties;
        let mut attributes = attributes::of(properties, &wanted.attributes);
        if let Cow::Owned(_) = body {
            attributes.insert(ENCODING.to_owned(), Attribute::string("base64"));
        }
        said.text("MessageId", &received.id());
        said.text("ReceiptHandle", &received.receipt);
        said.text("MD5OfBody", digest::hex(md5, &mut [0; 32]));
        said.text("Body", &body);
        let system = self.system(queue, received, &wanted.system);
        if !system.is_empty() {
            said.value("Attributes", &system.into());
        }
        if let Some(digest) = digest::of_attributes(&attributes) {
            said.text("MD5OfMessageAttributes", &digest);
            said.value("MessageAttributes", &shown(&attributes));
        }
    }

    fn system(
        &self,
        queue: &QueueRecord,
        received: &Received,
        names: &[String],
    ) -> Map<String, Value> {
        if names.is_empty() {
            return Map::new();
        }
        let properties = &received.got.properties;
        let headers = LazyCell::new(|| properties.headers().unwrap_or_default());
        let sender = || {
            word(&headers, SENDER).or_else(|| {
                let user = properties.user_id()?;
                Some(String::from_utf8_lossy(&user).into_owned())
            })
        };
        let value = |name: &str| match name {
            "SenderId" => sender(),
            "SentTimestamp" => Some(received.published.0.to_string()),
            "ApproximateReceiveCount" => Some(received.receives.to_string()),
            "ApproximateFirstReceiveTimestamp" => Some(received.first_received.0.to_string()),
            "SequenceNumber" => word(&headers, SEQUENCE),
            "MessageDeduplicationId" => word(&headers, DEDUPLICATION),
            "MessageGroupId" => word(&headers, GROUP),
            "AWSTraceHeader" => word(&headers, TRACE),
            "DeadLetterQueueSourceArn" => self.source(queue, &headers),
            _ => None,
        };
        let wanted = |name: &&str| names.iter().any(|wanted| wanted == "All" || wanted == name);
        let wanted = SYSTEM.into_iter().filter(wanted);
        wanted
            .filter_map(|name| Some((name.to_owned(), Value::from(value(name)?))))
            .collect()
    }

    /// The queue in which a message died last, if it has come from there.
    fn source(&self, queue: &QueueRecord, headers: &FieldTable) -> Option<String> {
        let source = word(headers, "x-last-death-queue")?;
        (source != queue.name).then(|| self.arn(&queue.vhost, &source))
    }
}
