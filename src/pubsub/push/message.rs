//! A published message as subscriptions see it.

use bytes::Bytes;

use crate::topics::header;
use leveret_amqp::attributes::{self, Attributes, word};
use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldTable, RawProperties};
use leveret_base::Millis;
use leveret_core::Received;
use leveret_core::fifo::{DEDUPLICATION, GROUP, SEQUENCE};

/// See the module's head.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// The same in each try.
    pub id: String,
    /// When it was published.
    pub published: Millis,
    /// As published.
    pub properties: RawProperties,
    /// Those of them that are headers.
    pub headers: FieldTable,
    /// Its body.
    pub body: Bytes,
    /// A question whether the endpoint agrees, with the token of the answer.
    pub token: Option<String>,
    /// It has left, and is asked whether it would rather stay.
    pub left: bool,
}

impl Message {
    /// One that was received from a subscription's queue.
    #[must_use]
    pub fn of(received: &Received) -> Self {
        let got = &received.got;
        let headers = got.properties.headers().unwrap_or_default();
        // What came through the topic's exchange is nobody's question.
        let token = got
            .exchange
            .is_empty()
            .then(|| word(&headers, header::TOKEN));
        Self {
            left: headers.inner().contains_key(header::LEFT),
            id: received.id().into_owned(),
            published: received.published,
            properties: got.properties.clone(),
            headers,
            body: got.body.clone(),
            token: token.flatten(),
        }
    }

    /// The headers by which a FIFO queue orders and knows it.
    #[must_use]
    pub fn names(&self) -> FieldTable {
        let mut names = FieldTable::default();
        for name in [GROUP, DEDUPLICATION, SEQUENCE] {
            if let Some(value) = self.headers.inner().get(name) {
                names.insert(name.into(), value.clone());
            }
        }
        names
    }

    /// Its message group, if it belongs to one.
    #[must_use]
    pub fn group(&self) -> Option<String> {
        let group = self.headers.inner().get(GROUP)?;
        word(&self.headers, GROUP).or_else(|| as_int(group).map(|id| id.to_string()))
    }

    /// SNS's word for what it is.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match (&self.token, self.left) {
            (None, _) => "Notification",
            (Some(_), false) => "SubscriptionConfirmation",
            (Some(_), true) => "UnsubscribeConfirmation",
        }
    }

    /// Its attributes, but for properties.
    #[must_use]
    pub fn attributes(&self) -> Attributes {
        attributes::of(&self.properties, &["All".to_owned()])
    }

    /// CMQ's tags.
    #[must_use]
    pub fn tags(&self) -> Vec<String> {
        let text = |value: &AMQPValue| match value {
            AMQPValue::LongString(text) => {
                Some(String::from_utf8_lossy(text.as_bytes()).into_owned())
            }
            _ => None,
        };
        match self.headers.inner().get(header::TAGS) {
            Some(AMQPValue::FieldArray(tags)) => tags.as_slice().iter().filter_map(text).collect(),
            _ => Vec::new(),
        }
    }

    /// What is said to endpoints of this protocol.
    #[must_use]
    pub fn body_for(&self, protocol: &str) -> Bytes {
        let Some(AMQPValue::FieldTable(wordings)) = self.headers.inner().get(header::WORDINGS)
        else {
            return self.body.clone();
        };
        let own = word(wordings, protocol).or_else(|| word(wordings, "default"));
        own.map_or_else(|| self.body.clone(), Bytes::from)
    }
}
