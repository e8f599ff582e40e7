//! Conversion between SQS/SNS message attributes and AMQP headers.
//!
//! | Attribute type | Written as | Read from |
//! | --- | --- | --- |
//! | String | long string | long string, boolean |
//! | Number | `long` if it round-trips exactly, otherwise long string | any number, timestamp |
//! | Binary | byte array | byte array, long string that is not UTF-8 |
//!
//! A type that cannot be inferred from the header is stored in the table `x-attribute-types`. Attributes with reserved names (`x-…`, `CC`,
//! `BCC`) are stored in the table `x-attributes`, so that the broker does not act on them. A message's key is also a header.
//! Headers that start with `x-`, tables, arrays and headers with invalid attribute names stay in the message, but are not returned
//! as attributes.

use std::collections::BTreeMap;

use super::headers::{MESSAGE_KEY, PLUGIN_KEY};
use super::value::as_int;
use super::{AMQPValue, FieldTable, LongString, Properties, RawProperties, ShortString};

const TYPES: &str = "x-attribute-types";
const ATTRIBUTES: &str = "x-attributes";
/// Prefix for requesting an AMQP property as an attribute, as in `amqp.content-type`.
const PROPERTY_PREFIX: &str = "amqp.";
/// The header that carries an AWS X-Ray trace ID.
pub const TRACE: &str = "X-Amzn-Trace-Id";
/// Maximum length of an attribute name, which must fit an AMQP header name.
const NAME_BYTES_MAX: usize = 255;

/// One attribute of a message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    /// `String`, `Number` or `Binary`, optionally followed by `.` and a custom type.
    pub kind: String,
    /// Whether the value is bytes.
    pub binary: bool,
    /// The value; UTF-8 unless it is binary.
    pub value: Vec<u8>,
}

pub type Attributes = BTreeMap<String, Attribute>;

impl Attribute {
    fn text(kind: &str, value: String) -> Self {
        Self {
            kind: kind.to_owned(),
            binary: false,
            value: value.into_bytes(),
        }
    }

    /// Creates a `String` attribute.
    pub fn string(value: &str) -> Self {
        Self::text("String", value.to_owned())
    }

    /// Bytes that the attribute counts towards the message size, excluding its name.
    pub fn size(&self) -> usize {
        self.kind.len() + self.value.len()
    }

    /// Returns the type without its custom suffix.
    fn base_type(&self) -> &str {
        self.kind.split('.').next().unwrap_or_default()
    }

    fn to_header(&self) -> AMQPValue {
        if self.binary {
            return AMQPValue::ByteArray(self.value.clone().into());
        }
        let text = String::from_utf8_lossy(&self.value);
        let number = text.parse::<i64>().ok();
        let number =
            number.filter(|number| self.base_type() == "Number" && number.to_string() == text);
        match number {
            Some(number) => AMQPValue::LongLongInt(number),
            None => AMQPValue::LongString(LongString::from(&*text)),
        }
    }

    /// Converts a header value to an attribute, or returns `None` if it has no equivalent.
    fn from_header(value: &AMQPValue) -> Option<Self> {
        let number = |text: String| Self::text("Number", text);
        Some(match value {
            AMQPValue::LongString(text) => match std::str::from_utf8(text.as_bytes()) {
                Ok(text) => Self::string(text),
                Err(_) => Self::bytes(text.as_bytes()),
            },
            AMQPValue::ByteArray(bytes) => Self::bytes(bytes.as_slice()),
            AMQPValue::Boolean(flag) => Self::string(&flag.to_string()),
            AMQPValue::Float(value) => number(value.to_string()),
            AMQPValue::Double(value) => number(value.to_string()),
            AMQPValue::Timestamp(seconds) => number(seconds.to_string()),
            other => number(as_int(other)?.to_string()),
        })
    }

    fn bytes(value: &[u8]) -> Self {
        Self {
            kind: "Binary".to_owned(),
            binary: true,
            value: value.to_vec(),
        }
    }
}

/// Whether `name` is a valid attribute name: up to 255 letters, digits, `_`, `-` and `.`, with no leading, trailing or consecutive dots.
pub fn is_valid_name(name: &str) -> bool {
    let plain = |c: char| c.is_ascii_alphanumeric() || "_-.".contains(c);
    (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.chars().all(plain)
        && !name.starts_with('.')
        && !name.ends_with('.')
        && !name.contains("..")
}

/// Whether a header with this name is reserved for the broker.
fn is_reserved(name: &str) -> bool {
    name.starts_with("x-") || matches!(name, "CC" | "BCC" | TRACE)
}

/// Inserts a field. Names that are too long were rejected earlier.
fn put(table: &mut FieldTable, name: &str, value: AMQPValue) {
    if let Ok(name) = ShortString::try_new(name.to_owned()) {
        table.insert(name, value);
    }
}

/// Adds attributes to a message's headers.
pub fn add_to_headers(headers: &mut FieldTable, attributes: &Attributes) {
    let (mut types, mut reserved) = (FieldTable::default(), FieldTable::default());
    for (name, attribute) in attributes {
        let value = attribute.to_header();
        if Attribute::from_header(&value).is_none_or(|decoded| decoded.kind != attribute.kind) {
            let kind = LongString::from(attribute.kind.as_str());
            put(&mut types, name, AMQPValue::LongString(kind));
        }
        if [MESSAGE_KEY, PLUGIN_KEY].contains(&name.as_str()) {
            put(headers, name, value.clone());
        }
        let table = if is_reserved(name) {
            &mut reserved
        } else {
            &mut *headers
        };
        put(table, name, value);
    }
    for (name, table) in [(TYPES, types), (ATTRIBUTES, reserved)] {
        if !table.inner().is_empty() {
            put(headers, name, AMQPValue::FieldTable(table));
        }
    }
}

/// Returns a header's value if it is a long string.
pub fn string_header(headers: &FieldTable, name: &str) -> Option<String> {
    match headers.inner().get(name)? {
        AMQPValue::LongString(text) => Some(String::from_utf8_lossy(text.as_bytes()).into_owned()),
        _ => None,
    }
}

/// Returns the attributes selected by `names`. Each is an exact name, `All`, `.*`, or a prefix pattern such as `bar.*`.
pub fn from_properties(properties: &RawProperties, names: &[String]) -> Attributes {
    if names.is_empty() {
        return Attributes::new();
    }
    let wanted = |name: &str| {
        names.iter().any(|wanted| match wanted.strip_suffix(".*") {
            Some(prefix) => name.starts_with(prefix),
            None => wanted == "All" || wanted == "*" || wanted == name,
        })
    };
    let headers = properties.headers().unwrap_or_default();
    let table = |name: &str| match headers.inner().get(name) {
        Some(AMQPValue::FieldTable(table)) => table.clone(),
        _ => FieldTable::default(),
    };
    let (types, reserved) = (table(TYPES), table(ATTRIBUTES));
    let plain = headers
        .into_iter()
        .filter(|(name, _)| !is_reserved(name.as_str()));
    let mut attributes = Attributes::new();
    for (name, value) in plain.chain(&reserved) {
        let name = name.as_str();
        if !is_valid_name(name) || !wanted(name) {
            continue;
        }
        if let Some(mut attribute) = Attribute::from_header(value) {
            if let Some(kind) = string_header(&types, name) {
                attribute.kind = kind;
            }
            attributes.insert(name.to_owned(), attribute);
        }
    }
    let requested = names
        .iter()
        .filter(|name| name.starts_with(PROPERTY_PREFIX));
    let mut requested = requested.peekable();
    if requested.peek().is_some() {
        let decoded = properties.decode();
        for name in requested {
            let value = property(&decoded, &name[PROPERTY_PREFIX.len()..]);
            attributes.extend(value.map(|value| (name.clone(), Attribute::string(&value))));
        }
    }
    attributes
}

fn property(properties: &Properties, name: &str) -> Option<String> {
    let text = match name {
        "content-type" => &properties.content_type,
        "content-encoding" => &properties.content_encoding,
        "correlation-id" => &properties.correlation_id,
        "reply-to" => &properties.reply_to,
        "expiration" => &properties.expiration,
        "message-id" => &properties.message_id,
        "type" => &properties.kind,
        "user-id" => &properties.user_id,
        "app-id" => &properties.app_id,
        "priority" => return properties.priority.map(|priority| priority.to_string()),
        "timestamp" => return properties.timestamp.map(|seconds| seconds.to_string()),
        _ => return None,
    };
    let text = text.as_ref().filter(|text| !text.is_empty())?;
    Some(String::from_utf8_lossy(text).into_owned())
}

#[cfg(test)]
mod test {
    use super::*;

    fn all() -> Vec<String> {
        vec!["All".to_owned()]
    }

    fn message(headers: FieldTable) -> RawProperties {
        let properties = Properties {
            headers: Some(headers),
            content_type: Some("text/plain".into()),
            ..Properties::default()
        };
        properties.encode()
    }

    #[test]
    fn attributes_round_trip_through_headers_with_their_types() {
        let mut sent = Attributes::new();
        for (name, kind, value) in [
            ("s", "String", "héllo"),
            ("n", "Number", "42"),
            ("padded", "Number", "042"),
            ("price", "Number", "1.50"),
            ("custom", "Number.int", "7"),
            ("list", "String.Array", "[1]"),
            ("x-delay", "Number", "100000"),
            ("CC", "String", "other"),
            (MESSAGE_KEY, "String", "order-1"),
        ] {
            sent.insert(name.to_owned(), Attribute::text(kind, value.to_owned()));
        }
        sent.insert("b".to_owned(), Attribute::bytes(&[0, 255]));
        let mut headers = FieldTable::default();
        add_to_headers(&mut headers, &sent);
        assert_eq!(headers.inner().get("n"), Some(&AMQPValue::LongLongInt(42)));
        assert_eq!(
            string_header(&headers, MESSAGE_KEY).as_deref(),
            Some("order-1")
        );
        for reserved in ["x-delay", "CC"] {
            assert_eq!(
                headers.inner().get(reserved),
                None,
                "{reserved} is reserved"
            );
        }
        assert_eq!(from_properties(&message(headers.clone()), &all()), sent);
        let some = |name: &str| from_properties(&message(headers.clone()), &[name.to_owned()]);
        assert_eq!(
            some("p.*").into_keys().collect::<Vec<_>>(),
            ["padded", "price"]
        );
        assert_eq!(some("n").len(), 1);
        assert_eq!(some("amqp.content-type").len(), 1);
        assert!(from_properties(&message(headers), &[]).is_empty());
    }

    #[test]
    fn representable_amqp_headers_become_attributes() {
        let mut headers = FieldTable::default();
        for (name, value) in [
            ("flag", AMQPValue::Boolean(true)),
            ("ratio", AMQPValue::Double(0.5)),
            ("short", AMQPValue::ShortInt(-3)),
            ("none", AMQPValue::Void),
            ("x-death", AMQPValue::LongInt(1)),
            ("not a name", AMQPValue::LongInt(1)),
        ] {
            headers.insert(name.into(), value);
        }
        let got = from_properties(&message(headers), &all());
        let got: Vec<_> = got
            .iter()
            .map(|(name, one)| (name.as_str(), one.kind.as_str(), one.value.as_slice()))
            .collect();
        let want: [(&str, &str, &[u8]); 3] = [
            ("flag", "String", b"true"),
            ("ratio", "Number", b"0.5"),
            ("short", "Number", b"-3"),
        ];
        assert_eq!(got, want);
    }

    #[test]
    fn attribute_names_are_validated() {
        for valid in ["a", "A.b-c_9", &"n".repeat(255)] {
            assert!(is_valid_name(valid), "{valid}");
        }
        for bad in ["", ".a", "a.", "a..b", "ä", "a b", &"n".repeat(256)] {
            assert!(!is_valid_name(bad), "{bad}");
        }
    }
}
