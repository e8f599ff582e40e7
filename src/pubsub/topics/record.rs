//! What is known of a topic and of a subscription, and how a runtime parameter says it.
//!
//! Invariant: what is written is read back the same; names of members are those of [`Topic::value`] and [`Subscription::value`].
//! Not here: whether a text that only one API knows is right.

use std::collections::BTreeMap;

use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldArray, FieldTable, LongString, ShortString};
use leveret_base::{Digest, Millis};

/// The component of topics; a parameter is called as its topic.
pub const TOPICS: &str = "topic";
/// The component of subscriptions; a parameter is called `TOPIC/SUBSCRIPTION`.
pub const SUBSCRIPTIONS: &str = "topic-subscription";
/// What the queues begin with that hold messages for subscriptions.
const PIPE: &str = "subscription:";
/// What the names of FIFO topics end with, as those of FIFO queues, and no others.
pub const FIFO: &str = ".fifo";
/// Bytes, as AMQP has it.
const QUEUE_NAME_MAX: usize = 255;

/// Words that are kept for the variants of an enum.
macro_rules! words {
    ($name:ident, $($variant:ident = $word:literal),+) => {
        impl $name {
            fn word(self) -> &'static str {
                match self { $(Self::$variant => $word),+ }
            }

            fn read(word: &str) -> Option<Self> {
                match word { $($word => Some(Self::$variant),)+ _ => None }
            }
        }
    };
}

/// By what subscriptions choose messages; a topic keeps it for life.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Routing {
    /// By tags, or not at all: a fanout exchange.
    #[default]
    Tags,
    /// By binding keys: a topic exchange.
    Keys,
}
words!(Routing, Tags = "tags", Keys = "keys");

/// Where a subscription's messages go.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// To a queue of the same vhost; its endpoint is the queue's name.
    #[default]
    Queue,
    /// By POST to a URL that begins with `http://` or `https://`.
    Http,
    /// By e-mail to an address: as text if the format is plain, else in its JSON.
    Mail,
}
words!(Protocol, Queue = "queue", Http = "http", Mail = "mail");

/// In what form.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Format {
    /// The message as it is.
    #[default]
    Plain,
    /// In the JSON of CMQ's topics.
    Cmq,
    /// In the JSON of SNS, signed.
    Sns,
}
words!(Format, Plain = "plain", Cmq = "cmq", Sns = "sns");

/// When a delivery that failed is tried again.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Retry {
    /// CMQ's BACKOFF_RETRY: three times, each after 10 to 20 s.
    Backoff,
    /// CMQ's EXPONENTIAL_DECAY_RETRY: for a day, less and less often.
    #[default]
    Decay,
    /// As SNS's delivery policy says: the subscription's text `DeliveryPolicy`, else the topic's, else its defaults.
    Policy,
}
words!(
    Retry,
    Backoff = "backoff",
    Decay = "decay",
    Policy = "policy"
);

/// A topic.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Topic {
    /// Its name, which is also that of its exchange.
    pub name: String,
    /// See [`Routing`].
    pub routing: Routing,
    /// Who made it.
    pub owner: String,
    /// When.
    pub created: Millis,
    /// When it was changed last.
    pub modified: Millis,
    /// Bytes of its longest message, if somebody said so.
    pub size_max: Option<u64>,
    /// What only one API knows, as its clients said it, by its name there.
    pub texts: BTreeMap<String, String>,
    /// For people and their tools.
    pub tags: BTreeMap<String, String>,
}

/// A subscription. Those who make one fill in what they want and leave the rest as it is by default.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Subscription {
    /// Of which topic.
    pub topic: String,
    /// Its name, which no other one of its topic has.
    pub name: String,
    /// See [`Protocol`].
    pub protocol: Protocol,
    /// A queue's name, a URL, or an address.
    pub endpoint: String,
    /// See [`Format`].
    pub format: Format,
    /// See [`Retry`].
    pub retry: Retry,
    /// Only messages with one of these tags; without any, all.
    pub filter_tags: Vec<String>,
    /// Only messages with a key that fits one of these, if its topic routes by keys.
    pub binding_keys: Vec<String>,
    /// SNS's filter policy, a text of JSON.
    pub filter_policy: Option<String>,
    /// The filter policy is about the message's body, not its attributes.
    pub filters_body: bool,
    /// The queue that gets what could not be delivered.
    pub dead_letter_queue: Option<String>,
    /// Its endpoint has not agreed yet: it gets no messages.
    pub pending: bool,
    /// When its endpoint was asked again whether it agrees; see [`Self::asked_at`].
    pub asked: Millis,
    /// It was ended, and pending it waits for its endpoint to take that back. Nobody else sees it any more.
    pub left: bool,
    /// It has a queue of its own. Kept for life, so that nothing is lost when it is changed.
    pub piped: bool,
    /// What links to this broker begin with in messages to it: the address at which it was subscribed.
    pub base_url: String,
    /// Who made it.
    pub owner: String,
    /// When.
    pub created: Millis,
    /// When it was changed last.
    pub modified: Millis,
    /// What only one API knows, as its clients said it, by its name there.
    pub texts: BTreeMap<String, String>,
}

/// Whether a queue is one that holds messages for a subscription.
#[must_use]
pub fn is_pipe(queue: &str) -> bool {
    queue.starts_with(PIPE)
}

/// The queue of the subscription whose parameter is called so.
#[must_use]
pub fn pipe_of(key: &str) -> String {
    let name = format!("{PIPE}{key}");
    if name.len() <= QUEUE_NAME_MAX {
        return name;
    }
    let mut digest = Digest::default();
    digest.bytes(name.as_bytes());
    let mut end = QUEUE_NAME_MAX - 17;
    while !name.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}~{:016x}", &name[..end], digest.value())
}

impl Subscription {
    /// What its parameter is called.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{}/{}", self.topic, self.name)
    }

    /// When its endpoint was asked last whether it agrees, if it was.
    #[must_use]
    pub fn asked_at(&self) -> Millis {
        self.asked.max(self.created)
    }

    /// Whether its topic keeps the order of messages.
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        self.topic.ends_with(FIFO)
    }

    /// Whether it is one of SNS's, and not of CMQ's: only those have delivery policies.
    #[must_use]
    pub fn is_sns(&self) -> bool {
        self.retry == Retry::Policy
    }

    /// SNS's word for where its messages go.
    #[must_use]
    pub fn sns_protocol(&self) -> &'static str {
        match self.protocol {
            Protocol::Queue => "sqs",
            Protocol::Http if self.endpoint.starts_with("https:") => "https",
            Protocol::Http => "http",
            Protocol::Mail if self.format == Format::Plain => "email",
            Protocol::Mail => "email-json",
        }
    }

    /// The queue that holds its messages until they are delivered, if it has one.
    #[must_use]
    pub fn pipe(&self) -> String {
        pipe_of(&self.key())
    }

    /// Whether a binding to its queue is not all it takes.
    #[must_use]
    pub fn needs_pipe(&self) -> bool {
        self.protocol != Protocol::Queue
            || self.is_fifo()
            || self.format != Format::Plain
            || !self.filter_tags.is_empty()
            || self.filter_policy.is_some()
            || self.dead_letter_queue.is_some()
    }

    /// As its parameter says it.
    #[must_use]
    pub fn value(&self) -> AMQPValue {
        let mut table = Written::default();
        table.text("protocol", self.protocol.word());
        table.text("endpoint", &self.endpoint);
        table.text("format", self.format.word());
        table.text("retry", self.retry.word());
        table.list("filter-tags", &self.filter_tags);
        table.list("binding-keys", &self.binding_keys);
        table.text(
            "filter-policy",
            self.filter_policy.as_deref().unwrap_or_default(),
        );
        table.flag("filters-body", self.filters_body);
        let dead = self.dead_letter_queue.as_deref();
        table.text("dead-letter-queue", dead.unwrap_or_default());
        table.flag("pending", self.pending);
        table.number("asked", self.asked.0);
        table.flag("left", self.left);
        table.flag("piped", self.piped);
        table.text("base-url", &self.base_url);
        table.text("owner", &self.owner);
        table.number("created", self.created.0);
        table.number("modified", self.modified.0);
        table.map("texts", &self.texts);
        AMQPValue::FieldTable(table.0)
    }

    /// Reads a parameter.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn read(key: &str, value: &AMQPValue) -> Result<Self, String> {
        let (topic, name) = key
            .split_once('/')
            .filter(|(topic, name)| !topic.is_empty() && !name.is_empty())
            .ok_or_else(|| format!("'{key}' is not called TOPIC/SUBSCRIPTION"))?;
        let table = Read::new(value)?;
        let some = |text: String| Some(text).filter(|text| !text.is_empty());
        Ok(Self {
            topic: topic.to_owned(),
            name: name.to_owned(),
            protocol: table.word("protocol", Protocol::read)?,
            endpoint: table.text("endpoint")?,
            format: table.word("format", Format::read)?,
            retry: table.word("retry", Retry::read)?,
            filter_tags: table.list("filter-tags")?,
            binding_keys: table.list("binding-keys")?,
            filter_policy: some(table.text("filter-policy")?),
            filters_body: table.flag("filters-body")?,
            dead_letter_queue: some(table.text("dead-letter-queue")?),
            pending: table.flag("pending")?,
            asked: Millis(table.number("asked")?),
            left: table.flag("left")?,
            piped: table.flag("piped")?,
            base_url: table.text("base-url")?,
            owner: table.text("owner")?,
            created: Millis(table.number("created")?),
            modified: Millis(table.number("modified")?),
            texts: table.map("texts")?,
        })
    }
}

impl Topic {
    /// Whether it keeps the order of messages in their groups, and takes each once.
    #[must_use]
    pub fn is_fifo(&self) -> bool {
        self.name.ends_with(FIFO)
    }

    /// As its parameter says it.
    #[must_use]
    pub fn value(&self) -> AMQPValue {
        let mut table = Written::default();
        table.text("routing", self.routing.word());
        table.text("owner", &self.owner);
        table.number("created", self.created.0);
        table.number("modified", self.modified.0);
        table.number("max-message-size", self.size_max.unwrap_or_default());
        table.map("texts", &self.texts);
        table.map("tags", &self.tags);
        AMQPValue::FieldTable(table.0)
    }

    /// Reads a parameter.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn read(name: &str, value: &AMQPValue) -> Result<Self, String> {
        if name.is_empty() || name.contains('/') {
            return Err(format!("a topic is not called '{name}'"));
        }
        let table = Read::new(value)?;
        Ok(Self {
            name: name.to_owned(),
            routing: table.word("routing", Routing::read)?,
            owner: table.text("owner")?,
            created: Millis(table.number("created")?),
            modified: Millis(table.number("modified")?),
            size_max: Some(table.number("max-message-size")?).filter(|size| *size > 0),
            texts: table.map("texts")?,
            tags: table.map("tags")?,
        })
    }
}

fn long(text: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(text))
}

/// A table on its way; what is empty is left out.
#[derive(Default)]
struct Written(FieldTable);

impl Written {
    fn put(&mut self, name: &str, value: AMQPValue) {
        if let Ok(name) = ShortString::try_new(name.to_owned()) {
            self.0.insert(name, value);
        }
    }

    fn text(&mut self, name: &str, text: &str) {
        if !text.is_empty() {
            self.put(name, long(text));
        }
    }

    fn number(&mut self, name: &str, number: u64) {
        if number > 0 {
            let number = i64::try_from(number).unwrap_or(i64::MAX);
            self.put(name, AMQPValue::LongLongInt(number));
        }
    }

    fn flag(&mut self, name: &str, flag: bool) {
        if flag {
            self.put(name, AMQPValue::Boolean(true));
        }
    }

    fn list(&mut self, name: &str, texts: &[String]) {
        if !texts.is_empty() {
            let mut items = FieldArray::default();
            texts.iter().for_each(|text| items.push(long(text)));
            self.put(name, AMQPValue::FieldArray(items));
        }
    }

    fn map(&mut self, name: &str, texts: &BTreeMap<String, String>) {
        if !texts.is_empty() {
            // Names may be longer than a table's: pairs.
            let mut items = FieldArray::default();
            for text in texts.iter().flat_map(|(name, text)| [name, text]) {
                items.push(long(text));
            }
            self.put(name, AMQPValue::FieldArray(items));
        }
    }
}

/// A table that is read; what is missing is empty.
struct Read<'a>(&'a FieldTable);

impl<'a> Read<'a> {
    fn new(value: &'a AMQPValue) -> Result<Self, String> {
        match value {
            AMQPValue::FieldTable(table) => Ok(Self(table)),
            _ => Err("it is not a table".to_owned()),
        }
    }

    fn read<T: Default>(
        &self,
        name: &str,
        read: impl FnOnce(&AMQPValue) -> Option<T>,
    ) -> Result<T, String> {
        match self.0.inner().get(name) {
            None | Some(AMQPValue::Void) => Ok(T::default()),
            Some(value) => read(value).ok_or_else(|| format!("'{name}' may not be so")),
        }
    }

    fn text(&self, name: &str) -> Result<String, String> {
        self.read(name, text)
    }

    fn word<T: Default>(&self, name: &str, read: fn(&str) -> Option<T>) -> Result<T, String> {
        self.read(name, |value| read(&text(value)?))
    }

    fn number(&self, name: &str) -> Result<u64, String> {
        self.read(name, |value| u64::try_from(as_int(value)?).ok())
    }

    fn flag(&self, name: &str) -> Result<bool, String> {
        self.read(name, |value| match value {
            AMQPValue::Boolean(flag) => Some(*flag),
            _ => None,
        })
    }

    fn list(&self, name: &str) -> Result<Vec<String>, String> {
        self.read(name, |value| match value {
            AMQPValue::FieldArray(items) => items.as_slice().iter().map(text).collect(),
            _ => None,
        })
    }

    fn map(&self, name: &str) -> Result<BTreeMap<String, String>, String> {
        let texts = self.list(name)?;
        let pairs = texts.chunks_exact(2);
        Ok(pairs
            .map(|pair| (pair[0].clone(), pair[1].clone()))
            .collect())
    }
}

fn text(value: &AMQPValue) -> Option<String> {
    match value {
        AMQPValue::LongString(text) => String::from_utf8(text.as_bytes().to_vec()).ok(),
        _ => None,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn texts(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        let owned = |(name, text): &(&str, &str)| ((*name).to_owned(), (*text).to_owned());
        pairs.iter().map(owned).collect()
    }

    #[test]
    fn what_is_kept_is_read_back_the_same() {
        let topic = Topic {
            name: "news".to_owned(),
            routing: Routing::Keys,
            owner: "guest".to_owned(),
            created: Millis(5),
            modified: Millis(6),
            size_max: Some(1024),
            texts: texts(&[("DisplayName", "Näws"), ("Policy", "")]),
            tags: texts(&[("k", "")]),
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
        assert!(!bare.needs_pipe());
        let ordered = Subscription {
            topic: "news.fifo".to_owned(),
            ..bare.clone()
        };
        assert!(ordered.needs_pipe());
        let full = Subscription {
            protocol: Protocol::Http,
            endpoint: "http://127.0.0.1/".to_owned(),
            format: Format::Sns,
            retry: Retry::Policy,
            filter_tags: vec!["a".to_owned()],
            binding_keys: vec!["a.#".to_owned(), "b".to_owned()],
            filter_policy: Some("{}".to_owned()),
            filters_body: true,
            dead_letter_queue: Some("dead".to_owned()),
            pending: true,
            asked: Millis(7),
            left: true,
            piped: true,
            base_url: "http://x".to_owned(),
            owner: "guest".to_owned(),
            created: Millis(5),
            modified: Millis(6),
            texts: texts(&[("DeliveryPolicy", "{}")]),
            ..bare
        };
        assert_eq!(
            Subscription::read(&full.key(), &full.value()),
            Ok(full.clone())
        );
        assert!(full.needs_pipe() && is_pipe(&full.pipe()));
        let long = |name: &str| {
            let (topic, name) = ("ä".repeat(200), name.to_owned());
            let one = Subscription {
                topic,
                name,
                ..Subscription::default()
            };
            one.pipe()
        };
        assert!(long("a").len() <= 255 && long("a") != long("b"));
    }

    #[test]
    fn a_parameter_that_is_none_of_ours_is_refused() {
        let table = |name: &str, value| {
            let mut table = Written::default();
            table.put(name, value);
            AMQPValue::FieldTable(table.0)
        };
        for value in [
            AMQPValue::Void,
            table("protocol", long("pigeon")),
            table("pending", long("yes")),
            table("created", AMQPValue::LongLongInt(-1)),
            table("filter-tags", long("a")),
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
