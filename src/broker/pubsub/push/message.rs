//! A published message as subscriptions see it.

use bytes::Bytes;

use crate::topics::header;
use leveret_amqp::attributes::{self, Attributes, TRACE, string_header};
use leveret_amqp::headers::{MESSAGE_KEY, PLUGIN_KEY};
use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldTable, RawProperties};
use leveret_base::Timestamp;
use leveret_core::ReceivedMessage;
use leveret_core::fifo::{DEDUPLICATION, FAIR, GROUP, SEQUENCE};

/// A message from a subscription's queue, ready to be filtered and formatted.
#[derive(Clone, Debug, Default)]
pub struct PushMessage {
    /// The message ID, which is the same on every attempt.
    pub id: String,
    /// When it was published.
    pub published: Timestamp,
    /// The properties that it was published with.
    pub properties: RawProperties,
    /// The decoded headers from those properties.
    pub headers: FieldTable,
    /// Its body.
    pub body: Bytes,
    /// The confirmation token, if the message asks the endpoint to confirm its subscription.
    pub token: Option<String>,
    /// Whether the endpoint has unsubscribed, and the message offers to restore the subscription.
    pub unsubscribed: bool,
}

impl PushMessage {
    /// Converts a message that was received from a subscription's queue.
    #[must_use]
    pub fn from_received(received: &ReceivedMessage) -> Self {
        let fetched = &received.message;
        let headers = fetched.properties.headers().unwrap_or_default();
        // A message that came through the topic's exchange is never a confirmation request, whatever its headers.
        let token = fetched
            .exchange
            .is_empty()
            .then(|| string_header(&headers, header::TOKEN));
        Self {
            unsubscribed: headers.inner().contains_key(header::UNSUBSCRIBED),
            id: received.id().into_owned(),
            published: received.published,
            properties: fetched.properties.clone(),
            headers,
            body: fetched.body.clone(),
            token: token.flatten(),
        }
    }

    /// Returns the headers that stay on a message whose body is wrapped in JSON.
    /// They are for ordering, fair queuing, deduplication, keys and tracing.
    #[must_use]
    pub fn envelope_headers(&self) -> FieldTable {
        let mut kept = FieldTable::default();
        for name in [
            GROUP,
            FAIR,
            DEDUPLICATION,
            SEQUENCE,
            TRACE,
            MESSAGE_KEY,
            PLUGIN_KEY,
        ] {
            if let Some(value) = self.headers.inner().get(name) {
                kept.insert(name.into(), value.clone());
            }
        }
        kept
    }

    /// Its message group, if it belongs to one.
    #[must_use]
    pub fn group(&self) -> Option<String> {
        let group = self.headers.inner().get(GROUP)?;
        string_header(&self.headers, GROUP).or_else(|| as_int(group).map(|id| id.to_string()))
    }

    /// Returns the SNS message type.
    #[must_use]
    pub fn sns_type(&self) -> &'static str {
        match (&self.token, self.unsubscribed) {
            (None, _) => "Notification",
            (Some(_), false) => "SubscriptionConfirmation",
            (Some(_), true) => "UnsubscribeConfirmation",
        }
    }

    /// Returns its message attributes, without those that represent AMQP properties.
    #[must_use]
    pub fn attributes(&self) -> Attributes {
        attributes::from_properties(&self.properties, &["All".to_owned()])
    }

    /// CMQ's tags.
    #[must_use]
    pub fn tags(&self) -> Vec<String> {
        let text = |value: &AMQPValue| {
            Some(String::from_utf8_lossy(value.as_long_string()?.as_bytes()).into_owned())
        };
        match self.headers.inner().get(header::TAGS) {
            Some(AMQPValue::FieldArray(tags)) => tags.as_slice().iter().filter_map(text).collect(),
            _ => Vec::new(),
        }
    }

    /// Returns the body for endpoints of this protocol. The message's own body is the one for queues.
    #[must_use]
    pub fn body_for(&self, protocol: &str) -> Bytes {
        let bodies = self.headers.inner().get(header::PROTOCOL_MESSAGES);
        let Some(AMQPValue::FieldTable(bodies)) = bodies.filter(|_| protocol != "sqs") else {
            return self.body.clone();
        };
        let body = string_header(bodies, protocol).or_else(|| string_header(bodies, "default"));
        body.map_or_else(|| self.body.clone(), Bytes::from)
    }
}
