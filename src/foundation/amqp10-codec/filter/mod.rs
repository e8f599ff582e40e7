//! The filters of a link to a stream. Offsets and filter values become consumer arguments, and the others are evaluated here.

mod jms;
mod sql;
#[cfg(test)]
mod test;

use std::cmp::Ordering;

use crate::fields::HeaderField;
use leveret_amqp::AMQPValue;
use leveret_amqp::value::long_string;
use leveret_base::Timestamp;

pub use self::jms::{JmsHeaders, JmsSelector};
pub use self::sql::SqlFilter;
use crate::message::MessageHead;
use crate::types::{Value, descriptor};

const PROPERTY_FILTER_ENTRIES_MAX: usize = 16;

/// The fields of the properties section, in order.
pub(crate) const PROPERTY_NAMES: [&str; 13] = [
    "message-id",
    "user-id",
    "to",
    "subject",
    "reply-to",
    "correlation-id",
    "content-type",
    "content-encoding",
    "absolute-expiry-time",
    "creation-time",
    "group-id",
    "group-sequence",
    "reply-to-group-id",
];

/// A part of a message that a filter reads.
#[derive(Clone, Debug, PartialEq)]
enum MessageField {
    Priority,
    Property(usize),
    Application(String),
}

impl MessageField {
    fn of<'a>(&self, message: &'a MessageHead) -> Option<&'a Value> {
        match self {
            Self::Priority => Some(message.header.field(HeaderField::Priority))
                .filter(|priority| !priority.is_null())
                .or(Some(&Value::UByte(4))),
            Self::Property(index) => {
                Some(message.properties.field(*index)).filter(|value| !value.is_null())
            }
            Self::Application(name) => message
                .application
                .entries()
                .iter()
                .find(|(key, _)| key.text() == Some(name))
                .map(|(_, value)| value),
        }
    }
}

fn integer(value: &Value) -> Option<i128> {
    if let Value::Timestamp(ms) = value {
        Some((*ms).into())
    } else {
        value.number()
    }
}

fn float(value: &Value) -> Option<f64> {
    match value {
        Value::Float(number) => Some((*number).into()),
        Value::Double(number) => Some(*number),
        _ => integer(value).map(|number| number as f64),
    }
}

/// Orders numbers by value, and texts and binaries by their bytes. Values of unlike types have no order.
fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    let by_integer = || Some(integer(left)?.cmp(&integer(right)?));
    let by_text = || Some(left.text()?.cmp(right.text()?));
    by_integer()
        .or_else(|| float(left)?.partial_cmp(&float(right)?))
        .or_else(by_text)
        .or_else(|| Some(left.binary()?.cmp(right.binary()?)))
}

fn is_equal(left: &Value, right: &Value) -> bool {
    compare(left, right).map_or(left == right, Ordering::is_eq)
}

#[derive(Debug)]
enum PropertyTest {
    Present,
    Equal(Value),
    Prefix(String),
    Suffix(String),
}

impl PropertyTest {
    fn parse(wanted: &Value) -> Option<Self> {
        let modified = if let Value::String(text) = wanted {
            text.strip_prefix('&')
        } else {
            None
        };
        Some(match (wanted, modified) {
            (_, Some(rest)) if rest.starts_with('&') => Self::Equal(Value::string(rest)),
            (_, Some(rest)) => rest
                .strip_prefix("p:")
                .map(|text| Self::Prefix(text.into()))
                .or(rest
                    .strip_prefix("s:")
                    .map(|text| Self::Suffix(text.into())))?,
            (Value::Null, _) => Self::Present,
            (Value::List(_) | Value::Map(_) | Value::Array(_) | Value::Described(_), _) => {
                return None;
            }
            _ => Self::Equal(wanted.clone()),
        })
    }

    fn accepts(&self, value: &Value) -> bool {
        match self {
            Self::Present => true,
            Self::Equal(wanted) => is_equal(wanted, value),
            Self::Prefix(prefix) => value.text().is_some_and(|text| text.starts_with(prefix)),
            Self::Suffix(suffix) => value.text().is_some_and(|text| text.ends_with(suffix)),
        }
    }
}

fn property_tests(map: &Value, is_application: bool) -> Option<Vec<(MessageField, PropertyTest)>> {
    let test = |(name, wanted): &(Value, Value)| {
        let field = match name.text()? {
            name if is_application => MessageField::Application(name.to_owned()),
            name => MessageField::Property(
                PROPERTY_NAMES
                    .iter()
                    .position(|known| *known == name)
                    .filter(|_| !wanted.is_null())?,
            ),
        };
        Some((field, PropertyTest::parse(wanted)?))
    };
    (1..=PROPERTY_FILTER_ENTRIES_MAX)
        .contains(&map.entries().len())
        .then(|| map.entries().iter().map(test).collect())?
}

fn is_age(text: &str) -> bool {
    text.strip_suffix(['Y', 'M', 'D', 'h', 'm', 's'])
        .is_some_and(|count| count.parse::<u32>().is_ok())
}

/// Returns the consumer argument for one of RabbitMQ's stream filters.
fn stream_argument(name: &str, value: &Value) -> Option<(&'static str, AMQPValue)> {
    Some(match (name.strip_prefix("rabbitmq:stream-")?, value) {
        ("offset-spec", _) => {
            let offset = match (value, value.text()) {
                (Value::Timestamp(ms), _) => AMQPValue::Timestamp(u64::try_from(*ms).ok()? / 1000),
                (_, Some(text @ ("first" | "last" | "next"))) => long_string(text),
                (_, Some(text)) => is_age(text).then(|| long_string(text))?,
                (_, None) => AMQPValue::LongLongInt(value.number().filter(|offset| *offset >= 0)?),
            };
            ("x-stream-offset", offset)
        }
        ("filter", _) => {
            let values: Option<Vec<_>> = value
                .items()
                .iter()
                .map(|one| one.text().map(long_string))
                .collect();
            (
                "x-stream-filter",
                AMQPValue::FieldArray(values.filter(|values| !values.is_empty())?.into()),
            )
        }
        ("match-unfiltered", Value::Boolean(flag)) => {
            ("x-stream-match-unfiltered", AMQPValue::Boolean(*flag))
        }
        _ => return None,
    })
}

/// The filters that are in effect on a link.
#[derive(Debug, Default)]
pub struct LinkFilters {
    /// The entries of the client's filter set that are valid.
    pub accepted: Vec<(Value, Value)>,
    /// The consumer arguments that stand for stream filters.
    pub arguments: Vec<(&'static str, AMQPValue)>,
    properties: Vec<(MessageField, PropertyTest)>,
    sql: Option<SqlFilter>,
}

impl LinkFilters {
    /// Reads a filter set. Of SQL and property filters, the kind that comes first applies.
    pub fn parse(set: &Value) -> Self {
        let mut filters = Self::default();
        for (name, filter) in set.entries() {
            // Some clients send the stream filters without a descriptor, which RabbitMQ accepts.
            let (kind, value) = match filter {
                Value::Described(pair) => (&pair.0, &pair.1),
                plain => (name, plain),
            };
            let is_valid = match (filter.code(), value) {
                (Some(descriptor::SQL_FILTER), Value::String(text))
                    if !filters.reads_messages() =>
                {
                    filters.sql =
                        SqlFilter::parse(text).filter(|_| name.text() == Some("sql-filter"));
                    filters.sql.is_some()
                }
                (
                    Some(
                        code @ (descriptor::PROPERTIES_FILTER
                        | descriptor::APPLICATION_PROPERTIES_FILTER),
                    ),
                    map,
                ) => {
                    let has_room = filters.sql.is_none()
                        && filters.properties.len() < 2 * PROPERTY_FILTER_ENTRIES_MAX;
                    let tests =
                        property_tests(map, code == descriptor::APPLICATION_PROPERTIES_FILTER)
                            .filter(|_| has_room);
                    tests
                        .map(|tests| filters.properties.extend(tests))
                        .is_some()
                }
                (_, value) => kind
                    .text()
                    .and_then(|kind| stream_argument(kind, value))
                    .map(|one| filters.arguments.push(one))
                    .is_some(),
            };
            filters
                .accepted
                .extend(is_valid.then(|| (name.clone(), filter.clone())));
        }
        filters
    }

    /// Returns whether [`Self::accepts`] can be false.
    pub fn reads_messages(&self) -> bool {
        self.sql.is_some() || !self.properties.is_empty()
    }

    /// Returns whether a message passes all filters.
    pub fn accepts(&self, message: &MessageHead, now: &dyn Fn() -> Timestamp) -> bool {
        self.properties
            .iter()
            .all(|(field, test)| field.of(message).is_some_and(|value| test.accepts(value)))
            && self
                .sql
                .as_ref()
                .is_none_or(|sql| sql.accepts(message, now))
    }
}
