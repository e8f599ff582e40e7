//! Parses and validates the keys of a shovel's parameter.
//!
//! The whole table is parsed, and all errors are reported together. The meaning of the keys is described in `definition`.

use std::sync::Arc;
use std::time::Duration;

use super::definition::{
    AckMode, DeleteAfter, InvalidDefinition, ShovelDefinition, ShovelDestination, ShovelSource,
};
use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_amqp10_codec::message::MessageOverrides;
use leveret_base::limits::VISIBILITY_TIMEOUT_MS_MAX;
use leveret_core::IGNORE_LIMITS_ARGUMENT;
use leveret_core::MessageFilter;
use leveret_endpoint::BrokerUri;
use leveret_topology::route::KeyPattern;

/// The default number of messages in flight between source and destination.
const DEFAULT_PREFETCH: u16 = 1000;
/// The default delay between two attempts.
const DEFAULT_RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// The keys that are valid with any protocol.
const COMMON_KEYS: &[&str] = &[
    "ack-mode",
    "add-forward-headers",
    "add-timestamp-header",
    "delete-after",
    "dest-add-count-header",
    "dest-add-forward-headers",
    "dest-add-timestamp-header",
    "dest-protocol",
    "dest-uri",
    "filter",
    "prefetch-count",
    "publish-properties",
    "rate",
    "reconnect-delay",
    "src-delete-after",
    "src-prefetch-count",
    "src-protocol",
    "src-uri",
];
/// The AMQP 0-9-1 keys of the source and of the destination.
const KEYS_091: [&[&str]; 2] = [
    &[
        "src-consumer-args",
        "src-exchange",
        "src-exchange-key",
        "src-predeclared",
        "src-queue",
        "src-queue-args",
        "src-rewind-to",
    ],
    &[
        "dest-exchange",
        "dest-exchange-key",
        "dest-home",
        "dest-original-queue",
        "dest-predeclared",
        "dest-publish-properties",
        "dest-queue",
        "dest-queue-args",
    ],
];
/// The AMQP 1.0 keys of the source and of the destination.
const KEYS_10: [&[&str]; 2] = [
    &["src-address"],
    &[
        "dest-address",
        "dest-application-properties",
        "dest-message-annotations",
        "dest-properties",
    ],
];
/// AMQP 1.0.
const AMQP10: &str = "amqp10";
/// The consumer argument that sets how long it may hold a message.
const VISIBILITY_TIMEOUT_ARGUMENT: &str = "x-visibility-timeout";

/// Properties that may be set, and whether they are numbers.
const PROPERTIES: &[(&str, bool)] = &[
    ("app_id", false),
    ("cluster_id", false),
    ("content_encoding", false),
    ("content_type", false),
    ("correlation_id", false),
    ("delivery_mode", true),
    ("expiration", false),
    ("message_id", false),
    ("priority", true),
    ("reply_to", false),
    ("timestamp", true),
    ("type", false),
    ("user_id", false),
];

/// A table being parsed, and the errors found so far.
struct DefinitionParser<'a> {
    table: &'a FieldTable,
    errors: Vec<String>,
}

impl ShovelDefinition {
    /// Parses the parameter value of the shovel called `name`.
    ///
    /// # Errors
    /// Lists every problem, using RabbitMQ's wording where that is plain English.
    pub fn parse(name: &str, value: &AMQPValue) -> Result<Self, InvalidDefinition> {
        let empty = FieldTable::default();
        let mut parser = DefinitionParser {
            table: value.as_field_table().unwrap_or(&empty),
            errors: Vec::new(),
        };
        if value.as_field_table().is_none() {
            parser.type_error(name, "an object", value);
        }
        let read = parser.definition(name);
        match parser.errors.is_empty() {
            true => Ok(read),
            false => Err(InvalidDefinition(parser.errors)),
        }
    }
}

impl DefinitionParser<'_> {
    fn definition(&mut self, name: &str) -> ShovelDefinition {
        let protocols = ["src-protocol", "dest-protocol"];
        let protocols =
            protocols.map(|key| self.one_of(key, &["amqp091", "local", AMQP10], "amqp091"));
        let source = match protocols[0] {
            AMQP10 => ShovelSource::Address(self.address("src-address", name)),
            _ => self.source(),
        };
        let destination = match protocols[1] {
            AMQP10 => ShovelDestination::Address(self.address("dest-address", name)),
            _ => self.destination(),
        };
        let protocol_keys = protocols.iter().zip(KEYS_091).zip(KEYS_10);
        let protocol_keys = protocol_keys.map(|((protocol, known), keys_10)| match *protocol {
            AMQP10 => keys_10,
            _ => known,
        });
        let known: Vec<&str> = protocol_keys
            .chain([COMMON_KEYS])
            .flatten()
            .copied()
            .collect();
        let unknown = self.table.inner().keys().map(|key| key.as_str());
        let unknown: Vec<&str> = unknown.filter(|key| !known.contains(key)).collect();
        if !unknown.is_empty() {
            let unknown = unknown.join(", ");
            self.reject(format!("Unrecognised terms [{unknown}] in {name}"));
        }
        let destination_uris = self.uris("dest-uri", name);
        let source_uris = self.uris("src-uri", name);
        let ack_mode = match self.one_of(
            "ack-mode",
            &["no-ack", "on-publish", "on-confirm"],
            "on-confirm",
        ) {
            "no-ack" => AckMode::NoAck,
            "on-publish" => AckMode::OnPublish,
            _ => AckMode::OnConfirm,
        };
        let delete_after = self.delete_after();
        if ack_mode == AckMode::NoAck && matches!(delete_after, DeleteAfter::Messages(_)) {
            self.reject("Cannot specify 'no-ack' and numerical 'delete-after'");
        }
        if protocols[0] == AMQP10 && delete_after == DeleteAfter::QueueLength {
            self.reject("Cannot specify 'queue-length' for an AMQP 1.0 source");
        }
        let rewind_to = self.rewind_to();
        let filter = self.filter();
        let extensions = [
            (
                "dest-original-queue",
                destination == ShovelDestination::OriginalQueue,
            ),
            ("filter", filter.is_some()),
            ("src-rewind-to", rewind_to.is_some()),
        ];
        for (key, _) in extensions.into_iter().filter(|(_, present)| *present) {
            if ack_mode != AckMode::OnConfirm {
                self.reject(format!(
                    "Cannot specify '{key}' without the ack-mode 'on-confirm'"
                ));
            }
            if key != "dest-original-queue" && !matches!(source, ShovelSource::Queue { .. }) {
                self.reject(format!("Cannot specify '{key}' without 'src-queue'"));
            }
        }
        let mut consumer_arguments = self.table_of("src-consumer-args");
        let reads = rewind_to.is_some() || consumer_arguments.contains_key("x-stream-offset");
        if filter.is_some() && !reads && delete_after == DeleteAfter::Never {
            // A shovel that never ends would hold the skipped messages forever, so no other consumer could get them.
            self.reject("Cannot specify 'filter' without 'src-delete-after'");
        }
        let holds = filter.is_some() || destination == ShovelDestination::OriginalQueue;
        if holds && !reads && !consumer_arguments.contains_key(VISIBILITY_TIMEOUT_ARGUMENT) {
            let longest = i64::try_from(VISIBILITY_TIMEOUT_MS_MAX).unwrap_or(i64::MAX);
            consumer_arguments.insert(
                VISIBILITY_TIMEOUT_ARGUMENT.into(),
                AMQPValue::LongLongInt(longest),
            );
        }
        // A shovel that ends is an operator's move. One that stays feeds workers, whom the limits are meant for.
        if delete_after != DeleteAfter::Never
            && !reads
            && !consumer_arguments.contains_key(IGNORE_LIMITS_ARGUMENT)
        {
            consumer_arguments.insert(IGNORE_LIMITS_ARGUMENT.into(), AMQPValue::Boolean(true));
        }
        if let Some(to) = rewind_to {
            consumer_arguments.insert("x-rewind-to".into(), AMQPValue::LongLongInt(to));
        }
        let prefetch = self.number(&["src-prefetch-count", "prefetch-count"]);
        let delay = self.number(&["reconnect-delay"]);
        ShovelDefinition {
            source_uris,
            destination_uris,
            source,
            destination,
            source_predeclared: self.optional_flag(&["src-predeclared"]),
            destination_predeclared: self.optional_flag(&["dest-predeclared"]),
            consumer_arguments,
            rewind_to,
            read_only: reads,
            filter,
            prefetch: prefetch.map_or(DEFAULT_PREFETCH, clamp_prefetch),
            ack_mode,
            delete_after,
            reconnect_delay: match delay {
                None => Some(DEFAULT_RECONNECT_DELAY),
                Some(0) => None,
                Some(seconds) => Some(Duration::from_secs(u64::try_from(seconds).unwrap_or(0))),
            },
            rate: self.rate(),
            properties: self.properties(),
            overrides: self.overrides(),
            declarations: Default::default(),
            forward_headers: self.flag(&["dest-add-forward-headers", "add-forward-headers"]),
            count_header: self.flag(&["dest-add-count-header"]),
            timestamp_header: self.flag(&["dest-add-timestamp-header", "add-timestamp-header"]),
        }
    }

    fn get(&self, key: &str) -> Option<&AMQPValue> {
        self.table.inner().get(key)
    }

    fn reject(&mut self, problem: impl Into<String>) {
        self.errors.push(problem.into());
    }

    fn type_error(&mut self, key: &str, expected: &str, value: &AMQPValue) {
        let actual = describe_value(value);
        self.reject(format!("{key} should be {expected}, actually was {actual}"));
    }

    fn address(&mut self, key: &str, name: &str) -> String {
        if self.get(key).is_none() {
            self.reject(format!("Key \"{key}\" not found in {name}"));
        }
        self.text(key).unwrap_or_default()
    }

    fn source(&mut self) -> ShovelSource {
        let queue = self.short_string("src-queue");
        let exchange = self.short_string("src-exchange");
        let key = self.short_string("src-exchange-key").unwrap_or_default();
        let arguments = self.table_of("src-queue-args");
        match (queue, exchange) {
            (Some(_), Some(_)) => self.reject("Cannot specify 'src-exchange' and 'src-queue'"),
            (Some(name), None) => return ShovelSource::Queue { name, arguments },
            (None, Some(name)) => return ShovelSource::Exchange { name, key },
            (None, None) => self.reject("Must specify 'src-exchange' or 'src-queue'"),
        }
        let name = String::new();
        ShovelSource::Exchange { name, key }
    }

    fn destination(&mut self) -> ShovelDestination {
        let queue = self.short_string("dest-queue");
        let exchange = self.short_string("dest-exchange");
        let key = self.short_string("dest-exchange-key");
        let arguments = self.table_of("dest-queue-args");
        // The redrives that earlier releases have stored use the second name.
        if self.flag(&["dest-original-queue", "dest-home"]) {
            if queue.is_some() || exchange.is_some() || key.is_some() {
                self.reject("Cannot specify 'dest-original-queue' and another destination");
            }
            return ShovelDestination::OriginalQueue;
        }
        match (queue, exchange) {
            (Some(name), None) => return ShovelDestination::Queue { name, arguments },
            (Some(_), Some(_)) => self.reject("Cannot specify 'dest-exchange' and 'dest-queue'"),
            (None, name) => return ShovelDestination::Exchange { name, key },
        }
        ShovelDestination::Exchange { name: None, key }
    }

    /// Reads a string that must fit in an AMQP short string.
    fn short_string(&mut self, key: &str) -> Option<String> {
        let text = self.text(key)?;
        if text.len() > 255 {
            self.reject(format!("{key} is longer than 255 bytes"));
            return None;
        }
        Some(text)
    }

    fn text(&mut self, key: &str) -> Option<String> {
        match self.get(key)?.clone() {
            AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes()).into()),
            other => {
                self.type_error(key, "binary", &other);
                None
            }
        }
    }

    fn one_of<'k>(&mut self, key: &str, words: &[&'k str], default: &'k str) -> &'k str {
        let Some(value) = self.get(key).cloned() else {
            return default;
        };
        let text = value.as_long_string().map(|text| text.as_bytes());
        let known = words.iter().find(|word| text == Some(word.as_bytes()));
        if known.is_none() {
            self.type_error(key, &format!("one of [{}]", words.join(", ")), &value);
        }
        known.copied().unwrap_or(default)
    }

    /// Returns the first of these keys that is present, with its value.
    fn first_present(&self, keys: &[&'static str]) -> Option<(&'static str, AMQPValue)> {
        keys.iter()
            .find_map(|key| Some((*key, self.get(key)?.clone())))
    }

    fn number(&mut self, keys: &[&'static str]) -> Option<i64> {
        let (key, value) = self.first_present(keys)?;
        let number = as_int(&value);
        if number.is_none() {
            self.type_error(key, "a number", &value);
        }
        number
    }

    fn rate(&mut self) -> Option<u32> {
        let rate = self.number(&["rate"])?;
        let known = u32::try_from(rate).ok().filter(|rate| *rate > 0);
        if known.is_none() {
            self.reject(format!(
                "rate should be a number of messages a second, actually was {rate}"
            ));
        }
        known
    }

    /// Reads `src-rewind-to`: seconds ago, or milliseconds since the Unix epoch.
    fn rewind_to(&mut self) -> Option<i64> {
        let to = self.number(&["src-rewind-to"])?;
        if to < 0 {
            self.reject(format!(
                "src-rewind-to should be seconds ago or a Unix timestamp, actually was {to}"
            ));
        }
        Some(to)
    }

    fn filter(&mut self) -> Option<Arc<MessageFilter>> {
        let table = match self.get("filter").cloned()? {
            AMQPValue::FieldTable(table) if !table.inner().is_empty() => table,
            other => {
                self.type_error("filter", "a non-empty object", &other);
                return None;
            }
        };
        let mut filter = MessageFilter::default();
        for (key, value) in table.inner() {
            let text = match value {
                AMQPValue::LongString(text) => String::from_utf8_lossy(text.as_bytes()),
                other => {
                    self.type_error(&format!("{key} of filter"), "text", other);
                    continue;
                }
            };
            match key.as_str() {
                "routing-key" => filter.routing_key = Some(KeyPattern::new(text.as_bytes())),
                "message-id" => filter.message_id = Some(text.into_owned()),
                "correlation-id" => filter.correlation_id = Some(text.into_owned()),
                "text" => filter.text = Some(text.into_owned()),
                "header" => match MessageFilter::parse_header(&text) {
                    Some(pair) => filter.header = Some(pair),
                    None => self.type_error("header of filter", "NAME=VALUE", value),
                },
                _ => {
                    self.reject(format!("Unrecognised terms [{key}] in filter"));
                }
            }
        }
        Some(Arc::new(filter))
    }

    fn optional_flag(&mut self, keys: &[&'static str]) -> Option<bool> {
        match self.first_present(keys)? {
            (_, AMQPValue::Boolean(flag)) => Some(flag),
            (key, other) => {
                self.type_error(key, "boolean", &other);
                None
            }
        }
    }

    fn flag(&mut self, keys: &[&'static str]) -> bool {
        self.optional_flag(keys).unwrap_or(false)
    }

    fn table_of(&mut self, key: &'static str) -> FieldTable {
        match self.get(key).cloned() {
            Some(AMQPValue::FieldTable(table)) => return table,
            // Some exports write an empty JSON object as an empty array.
            Some(AMQPValue::FieldArray(array)) if array.as_slice().is_empty() => {}
            Some(other) => self.reject(format!("{key} not a list {}", describe_value(&other))),
            None => {}
        }
        FieldTable::default()
    }

    fn properties(&mut self) -> FieldTable {
        let keys = ["dest-publish-properties", "publish-properties"];
        let Some((key, _)) = self.first_present(&keys) else {
            return FieldTable::default();
        };
        let table = self.table_of(key);
        for (property, value) in table.inner() {
            let known = PROPERTIES
                .iter()
                .find(|(name, _)| *name == property.as_str());
            match (known, value) {
                (None, _) => self.reject(format!("Unrecognised terms [{property}] in {key}")),
                (Some((_, true)), value) if as_int(value).is_none() => {
                    self.type_error(property.as_str(), "a number", value);
                }
                (Some((_, false)), value) if !is_short_string(value) => {
                    self.type_error(property.as_str(), "binary", value);
                }
                _ => {}
            }
        }
        table
    }

    fn overrides(&mut self) -> MessageOverrides {
        let [annotations, properties, application] = [
            "dest-message-annotations",
            "dest-properties",
            "dest-application-properties",
        ]
        .map(|key| self.table_of(key));
        MessageOverrides::new(&annotations, &properties, &application).unwrap_or_else(|name| {
            self.reject(format!(
                "the destination's property {name} is unknown, or its value has the wrong type"
            ));
            MessageOverrides::default()
        })
    }

    fn delete_after(&mut self) -> DeleteAfter {
        let Some((key, value)) = self.first_present(&["src-delete-after", "delete-after"]) else {
            return DeleteAfter::Never;
        };
        let count = as_int(&value).and_then(|count| u64::try_from(count).ok());
        match (&value, count) {
            (AMQPValue::LongString(text), _) if text.as_bytes() == b"never" => DeleteAfter::Never,
            (AMQPValue::LongString(text), _) if text.as_bytes() == b"queue-length" => {
                DeleteAfter::QueueLength
            }
            (_, Some(count)) => DeleteAfter::Messages(count),
            _ => {
                let expected = "a number greater than or equal to 0, \"never\" or \"queue-length\"";
                self.type_error(key, expected, &value);
                DeleteAfter::Never
            }
        }
    }

    fn uris(&mut self, key: &str, name: &str) -> Vec<BrokerUri> {
        let texts = match self.get(key).cloned() {
            None => {
                self.reject(format!("Key \"{key}\" not found in {name}"));
                return Vec::new();
            }
            Some(AMQPValue::FieldArray(array)) => array.as_slice().to_vec(),
            Some(one) => vec![one],
        };
        let mut uris = Vec::new();
        for text in &texts {
            let AMQPValue::LongString(text) = text else {
                self.type_error(key, "list", text);
                continue;
            };
            match BrokerUri::parse(&String::from_utf8_lossy(text.as_bytes())) {
                Ok(uri) => uris.push(uri),
                Err(error) => self.reject(error.to_string()),
            }
        }
        uris
    }
}

/// Replaces an unlimited prefetch with the default, and caps it at the protocol's maximum.
fn clamp_prefetch(prefetch: i64) -> u16 {
    match prefetch {
        ..=0 => DEFAULT_PREFETCH,
        _ => u16::try_from(prefetch).unwrap_or(u16::MAX),
    }
}

fn is_short_string(value: &AMQPValue) -> bool {
    matches!(value, AMQPValue::LongString(text) if text.as_bytes().len() <= 255)
}

/// Formats a value for an error message.
fn describe_value(value: &AMQPValue) -> String {
    match value {
        AMQPValue::LongString(text) => format!("\"{}\"", String::from_utf8_lossy(text.as_bytes())),
        AMQPValue::Boolean(flag) => flag.to_string(),
        AMQPValue::FieldTable(_) => "an object".to_owned(),
        AMQPValue::FieldArray(_) => "a list".to_owned(),
        AMQPValue::Double(number) => number.to_string(),
        other => as_int(other).map_or_else(|| "null".to_owned(), |number| number.to_string()),
    }
}
