//! The records of topics and subscriptions, and their encoding as runtime parameters.
//!
//! Decoding an encoded record returns the same record. [`Topic::value`] and [`Subscription::value`] define the stored field names.
//! API-specific attributes are validated by their API.

use std::collections::BTreeMap;

use super::table::{TableReader, TableWriter};
use leveret_amqp::AMQPValue;
use leveret_base::Timestamp;
use leveret_topology::{Topology, subscription_queue_name};

/// The parameter component for topics. Each parameter is named after its topic.
pub const TOPICS: &str = "topic";
/// The parameter component for subscriptions. Each parameter is named `TOPIC/SUBSCRIPTION`.
pub const SUBSCRIPTIONS: &str = leveret_topology::SUBSCRIPTIONS;
/// The name suffix that marks a FIFO topic, as for FIFO queues.
pub const FIFO_SUFFIX: &str = ".fifo";

/// Defines the stored name of each variant of an enum.
macro_rules! words {
    ($name:ident, $($variant:ident = $word:literal),+) => {
        impl $name {
            /// Returns its name, as it is stored and as the management API shows it.
            #[must_use]
            pub fn word(self) -> &'static str {
                match self { $(Self::$variant => $word),+ }
            }

            fn read(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$variant),)+ _ => None }
            }
        }
    };
}

/// The way in which subscriptions select messages. It is fixed when the topic is created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum TopicRouting {
    /// By tags, or not at all: a fanout exchange.
    #[default]
    Tags,
    /// By binding keys: a topic exchange.
    Keys,
}
words!(TopicRouting, Tags = "tags", Keys = "keys");

/// The kind of endpoint that a subscription delivers to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SubscriptionProtocol {
    /// To a queue of the same vhost; its endpoint is the queue's name.
    #[default]
    Queue,
    /// By POST to a URL that begins with `http://` or `https://`.
    Http,
    /// By e-mail to an address: as text if the format is plain, and otherwise as JSON.
    Mail,
    /// As a text message to a phone number, through the configured gateway.
    Sms,
}
words!(
    SubscriptionProtocol,
    Queue = "queue",
    Http = "http",
    Mail = "mail",
    Sms = "sms"
);

/// The format of delivered messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DeliveryFormat {
    /// The unchanged message.
    #[default]
    Plain,
    /// In the JSON of CMQ's topics.
    Cmq,
    /// In the JSON of SNS, signed.
    Sns,
}
words!(DeliveryFormat, Plain = "plain", Cmq = "cmq", Sns = "sns");

/// The schedule for retrying a failed delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RetryStrategy {
    /// CMQ's BACKOFF_RETRY: three times, each after 10 to 20 s.
    Backoff,
    /// CMQ's EXPONENTIAL_DECAY_RETRY: for a day, less and less often.
    #[default]
    Decay,
    /// The SNS delivery policy: the subscription's `DeliveryPolicy` attribute, otherwise the topic's, otherwise the defaults.
    Policy,
}
words!(
    RetryStrategy,
    Backoff = "backoff",
    Decay = "decay",
    Policy = "policy"
);

/// The reason why a parameter is not a valid topic or subscription.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordError {
    /// The name is not a topic's.
    #[error("'{0}' is not a valid topic name")]
    TopicName(String),
    /// The name is not a subscription's.
    #[error("'{0}' does not have the form TOPIC/SUBSCRIPTION")]
    SubscriptionName(String),
    /// The value is not a table.
    #[error("it is not a table")]
    NotATable,
    /// The field with this name has an invalid value.
    #[error("'{0}' has an invalid value")]
    Field(String),
}

/// A topic.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Topic {
    /// Its name, which is also that of its exchange.
    pub name: String,
    /// See [`TopicRouting`].
    pub routing: TopicRouting,
    /// The region in its ARN and in those of its subscriptions. `None` means the configured region.
    pub region: Option<String>,
    /// The user who created it.
    pub owner: String,
    /// Its creation time.
    pub created: Timestamp,
    /// The time of its last update.
    pub modified: Timestamp,
    /// The maximum message size in bytes, if one is set.
    pub size_max: Option<u64>,
    /// API-specific attributes, under that API's names and as its clients set them.
    pub attributes: BTreeMap<String, String>,
    /// User-defined tags.
    pub tags: BTreeMap<String, String>,
}

/// A subscription. Callers set the fields that they need, and leave the rest at their defaults.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Subscription {
    /// The name of its topic.
    pub topic: String,
    /// Its name, which is unique within the topic.
    pub name: String,
    /// See [`SubscriptionProtocol`].
    pub protocol: SubscriptionProtocol,
    /// A queue name, a URL, an e-mail address or a phone number.
    pub endpoint: String,
    /// The ARN of the endpoint queue, as an SNS client gave it.
    pub endpoint_arn: Option<String>,
    /// See [`DeliveryFormat`].
    pub format: DeliveryFormat,
    /// See [`RetryStrategy`].
    pub retry: RetryStrategy,
    /// Only messages with one of these tags are delivered. An empty list matches all.
    pub filter_tags: Vec<String>,
    /// If the topic routes by key, only messages that match one of these keys are delivered.
    pub binding_keys: Vec<String>,
    /// The SNS filter policy, as JSON text.
    pub filter_policy: Option<String>,
    /// Whether the filter policy applies to the message body instead of its attributes.
    pub filters_body: bool,
    /// The queue that receives undeliverable messages.
    pub dead_letter_queue: Option<String>,
    /// Whether the endpoint has yet to confirm the subscription. It gets no messages until then.
    pub pending: bool,
    /// The time at which confirmation was last requested again; see [`Self::confirmation_requested_at`].
    pub confirmation_requested: Timestamp,
    /// Whether the endpoint has unsubscribed. The record stays pending so that the endpoint can restore it, and is hidden otherwise.
    pub unsubscribed: bool,
    /// Whether it has its own queue. Once set, this stays set, so that an update loses no messages.
    pub has_queue: bool,
    /// The base URL for links to this broker in its messages: the address that the subscribe request was sent to.
    pub base_url: String,
    /// The user who created it.
    pub owner: String,
    /// Its creation time.
    pub created: Timestamp,
    /// The time of its last update.
    pub modified: Timestamp,
    /// API-specific attributes, under that API's names and as its clients set them.
    pub attributes: BTreeMap<String, String>,
}

impl Subscription {
    /// Returns the stored subscription with this parameter name, unless it is malformed.
    pub(super) fn find(topology: &Topology, vhost: &str, key: &str) -> Option<Self> {
        let parameters = topology.parameter_table();
        Self::read(key, parameters.parameter(SUBSCRIPTIONS, vhost, key)?).ok()
    }

    /// Returns the well-formed subscriptions whose parameter name starts with `prefix`, ordered by that name.
    pub fn with_prefix<'a>(
        topology: &'a Topology,
        vhost: &'a str,
        prefix: &'a str,
    ) -> impl Iterator<Item = Self> {
        let parameters = topology.parameter_table();
        let all = parameters.parameters_with_prefix(SUBSCRIPTIONS, vhost, prefix);
        all.filter_map(|(key, value)| Self::read(key, value).ok())
    }

    /// Returns the name of its parameter.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", self.topic, self.name)
    }

    /// Returns the time of the last confirmation request, which is at least the creation time.
    #[must_use]
    pub fn confirmation_requested_at(&self) -> Timestamp {
        self.confirmation_requested.max(self.created)
    }

    /// Whether its topic keeps the order of messages.
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        self.topic.ends_with(FIFO_SUFFIX)
    }

    /// Returns whether this is an SNS subscription rather than a CMQ one. Only SNS has delivery policies.
    #[must_use]
    pub fn is_sns(&self) -> bool {
        self.retry == RetryStrategy::Policy
    }

    /// Returns SNS's name for its protocol.
    #[must_use]
    pub fn sns_protocol(&self) -> &'static str {
        match self.protocol {
            SubscriptionProtocol::Queue => "sqs",
            SubscriptionProtocol::Http if self.endpoint.starts_with("https:") => "https",
            SubscriptionProtocol::Http => "http",
            SubscriptionProtocol::Mail if self.format == DeliveryFormat::Plain => "email",
            SubscriptionProtocol::Mail => "email-json",
            SubscriptionProtocol::Sms => "sms",
        }
    }

    /// Returns the name of the queue that holds its undelivered messages, if it has one.
    #[must_use]
    pub fn queue_name(&self) -> String {
        subscription_queue_name(&self.key())
    }

    /// Returns whether it needs its own queue, because a plain binding is not enough.
    #[must_use]
    pub fn needs_queue(&self) -> bool {
        self.protocol != SubscriptionProtocol::Queue
            || self.is_fifo()
            || self.format != DeliveryFormat::Plain
            || !self.filter_tags.is_empty()
            || self.filter_policy.is_some()
            || self.dead_letter_queue.is_some()
    }

    /// Encodes it as a parameter value.
    #[must_use]
    pub fn value(&self) -> AMQPValue {
        let mut table = TableWriter::default();
        table.text("protocol", self.protocol.word());
        table.text("endpoint", &self.endpoint);
        table.text(
            "endpoint-arn",
            self.endpoint_arn.as_deref().unwrap_or_default(),
        );
        table.text("format", self.format.word());
        table.text("retry", self.retry.word());
        table.list("filter-tags", &self.filter_tags);
        table.list("binding-keys", &self.binding_keys);
        table.text(
            "filter-policy",
            self.filter_policy.as_deref().unwrap_or_default(),
        );
        table.flag("filters-body", self.filters_body);
        let dead_letter_queue = self.dead_letter_queue.as_deref();
        table.text("dead-letter-queue", dead_letter_queue.unwrap_or_default());
        table.flag("pending", self.pending);
        table.number("asked", self.confirmation_requested.0);
        table.flag("left", self.unsubscribed);
        table.flag("piped", self.has_queue);
        table.text("base-url", &self.base_url);
        table.text("owner", &self.owner);
        table.number("created", self.created.0);
        table.number("modified", self.modified.0);
        table.map("texts", &self.attributes);
        AMQPValue::FieldTable(table.0)
    }

    /// Decodes a parameter.
    ///
    /// # Errors
    /// The name or value is malformed.
    pub fn read(key: &str, value: &AMQPValue) -> Result<Self, RecordError> {
        let (topic, name) = key
            .split_once('/')
            .filter(|(topic, name)| !topic.is_empty() && !name.is_empty())
            .ok_or_else(|| RecordError::SubscriptionName(key.to_owned()))?;
        let table = TableReader::new(value)?;
        Ok(Self {
            topic: topic.to_owned(),
            name: name.to_owned(),
            protocol: table.word("protocol", SubscriptionProtocol::read)?,
            endpoint: table.text("endpoint")?,
            endpoint_arn: non_empty(table.text("endpoint-arn")?),
            format: table.word("format", DeliveryFormat::read)?,
            retry: table.word("retry", RetryStrategy::read)?,
            filter_tags: table.list("filter-tags")?,
            binding_keys: table.list("binding-keys")?,
            filter_policy: non_empty(table.text("filter-policy")?),
            filters_body: table.flag("filters-body")?,
            dead_letter_queue: non_empty(table.text("dead-letter-queue")?),
            pending: table.flag("pending")?,
            confirmation_requested: Timestamp(table.number("asked")?),
            unsubscribed: table.flag("left")?,
            has_queue: table.flag("piped")?,
            base_url: table.text("base-url")?,
            owner: table.text("owner")?,
            created: Timestamp(table.number("created")?),
            modified: Timestamp(table.number("modified")?),
            attributes: table.map("texts")?,
        })
    }
}

impl Topic {
    /// Returns the stored topic with this name, unless it is malformed.
    #[must_use]
    pub fn find(topology: &Topology, vhost: &str, name: &str) -> Option<Self> {
        let parameters = topology.parameter_table();
        Self::read(name, parameters.parameter(TOPICS, vhost, name)?).ok()
    }

    /// Returns whether it keeps the order within message groups and drops duplicates.
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        self.name.ends_with(FIFO_SUFFIX)
    }

    /// Encodes it as a parameter value.
    #[must_use]
    pub fn value(&self) -> AMQPValue {
        let mut table = TableWriter::default();
        table.text("routing", self.routing.word());
        table.text("region", self.region.as_deref().unwrap_or_default());
        table.text("owner", &self.owner);
        table.number("created", self.created.0);
        table.number("modified", self.modified.0);
        table.number("max-message-size", self.size_max.unwrap_or_default());
        table.map("texts", &self.attributes);
        table.map("tags", &self.tags);
        AMQPValue::FieldTable(table.0)
    }

    /// Decodes a parameter.
    ///
    /// # Errors
    /// The name or value is malformed.
    pub fn read(name: &str, value: &AMQPValue) -> Result<Self, RecordError> {
        if name.is_empty() || name.contains('/') {
            return Err(RecordError::TopicName(name.to_owned()));
        }
        let table = TableReader::new(value)?;
        Ok(Self {
            name: name.to_owned(),
            routing: table.word("routing", TopicRouting::read)?,
            region: non_empty(table.text("region")?),
            owner: table.text("owner")?,
            created: Timestamp(table.number("created")?),
            modified: Timestamp(table.number("modified")?),
            size_max: Some(table.number("max-message-size")?).filter(|size| *size > 0),
            attributes: table.map("texts")?,
            tags: table.map("tags")?,
        })
    }
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_amqp::value::long_string;
    use leveret_topology::QueueRecord;

    fn string_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn records_round_trip() {
        let topic = Topic {
            name: "news".to_owned(),
            routing: TopicRouting::Keys,
            region: Some("eu-central-1".to_owned()),
            owner: "guest".to_owned(),
            created: Timestamp(5),
            modified: Timestamp(6),
            size_max: Some(1024),
            attributes: string_map(&[("DisplayName", "Näws"), ("Policy", "")]),
            tags: string_map(&[("k", "")]),
        };
        assert_eq!(Topic::read("news", &topic.value()), Ok(topic));
        let bare = Subscription {
            topic: "news".to_owned(),
            name: "web/1".to_owned(),
            ..Subscription::default()
        };
        assert_eq!(
            Subscription::read("news/web/1", &bare.value()),
            Ok(bare.clone())
        );
        assert!(!bare.needs_queue());
        let ordered = Subscription {
            topic: "news.fifo".to_owned(),
            ..bare.clone()
        };
        assert!(ordered.needs_queue());
        let full = Subscription {
            protocol: SubscriptionProtocol::Http,
            endpoint: "http://127.0.0.1/".to_owned(),
            endpoint_arn: Some("arn".to_owned()),
            format: DeliveryFormat::Sns,
            retry: RetryStrategy::Policy,
            filter_tags: vec!["a".to_owned()],
            binding_keys: vec!["a.#".to_owned(), "b".to_owned()],
            filter_policy: Some("{}".to_owned()),
            filters_body: true,
            dead_letter_queue: Some("dead".to_owned()),
            pending: true,
            confirmation_requested: Timestamp(7),
            unsubscribed: true,
            has_queue: true,
            base_url: "http://x".to_owned(),
            owner: "guest".to_owned(),
            created: Timestamp(5),
            modified: Timestamp(6),
            attributes: string_map(&[("DeliveryPolicy", "{}")]),
            ..bare
        };
        assert_eq!(
            Subscription::read(&full.key(), &full.value()),
            Ok(full.clone())
        );
        assert!(full.needs_queue() && QueueRecord::is_subscription_name(&full.queue_name()));
        let long_queue_name = |name: &str| {
            let (topic, name) = ("ä".repeat(200), name.to_owned());
            let one = Subscription {
                topic,
                name,
                ..Subscription::default()
            };
            one.queue_name()
        };
        assert!(long_queue_name("a").len() <= 255 && long_queue_name("a") != long_queue_name("b"));
    }

    #[test]
    fn malformed_parameter_is_refused() {
        let table = |name: &str, value| {
            let mut table = TableWriter::default();
            table.put(name, value);
            AMQPValue::FieldTable(table.0)
        };
        for value in [
            AMQPValue::Void,
            table("protocol", long_string("pigeon")),
            table("pending", long_string("yes")),
            table("created", AMQPValue::LongLongInt(-1)),
            table("filter-tags", long_string("a")),
        ] {
            assert!(Subscription::read("a/b", &value).is_err(), "{value:?}");
        }
        let good = Subscription::default().value();
        for key in ["", "a", "/", "a/", "/b"] {
            assert!(Subscription::read(key, &good).is_err(), "{key}");
        }
        assert!(Topic::read("a/b", &Topic::default().value()).is_err());
    }
}
