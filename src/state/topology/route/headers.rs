//! The headers exchange: matches a binding's arguments against a message's headers.
//!
//! Values are compared by class, not by type tag: all integer widths are one class, and so are strings and byte arrays. The headers are
//! parsed once per message from the raw properties, and then every binding is tried, so the cost is linear in the number of bindings.
//! Malformed properties count as having no headers, and never cause a panic.

use std::cell::OnceCell;

use super::Target;
use crate::table::{Value, erlang_term, lookup, text, view};
use leveret_amqp::value::{table_from_body, type_name};
use leveret_amqp::{AMQPValue, FieldTable, RawProperties};
use leveret_base::{BrokerError, ErrorCode};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MatchMode {
    any: bool,
    with_x: bool,
}

impl MatchMode {
    fn parse(arguments: &FieldTable) -> Option<Self> {
        let (any, with_x) = match lookup(arguments, "x-match") {
            None => (false, false),
            Some(value) => match text(value)? {
                b"all" => (false, false),
                b"any" => (true, false),
                b"all-with-x" => (false, true),
                b"any-with-x" => (true, true),
                _ => return None,
            },
        };
        Some(Self { any, with_x })
    }
}

/// Validates the `x-match` argument of a binding to a headers exchange.
pub(crate) fn check_headers_binding(arguments: &FieldTable) -> Result<(), BrokerError> {
    if MatchMode::parse(arguments).is_some() {
        return Ok(());
    }
    let Some(x_match) = lookup(arguments, "x-match") else {
        return Ok(());
    };
    let shown = erlang_term(x_match);
    let text = if text(x_match).is_some() {
        format!("Invalid x-match field value {shown}; expected all, any, all-with-x, or any-with-x")
    } else {
        let kind = type_name(x_match);
        format!("Invalid x-match field type {kind} (value {shown}); expected longstr")
    };
    Err(BrokerError::new(ErrorCode::PreconditionFailed, text))
}

/// A headers exchange's bindings.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeaderBindings(Vec<HeaderBinding>);

#[derive(Clone, Debug)]
struct HeaderBinding {
    target: Target,
    key: String,
    identity: Vec<u8>,
    any: bool,
    /// The arguments that take part in matching.
    expected: Vec<(String, AMQPValue)>,
}

/// A header of the message that is being routed.
struct MessageHeader<'a> {
    name: &'a [u8],
    value: Value<'a>,
    /// An array or table is decoded when the first binding needs it.
    decoded: OnceCell<Option<Box<AMQPValue>>>,
}

impl HeaderBinding {
    /// `headers` are sorted by name.
    fn matches(&self, headers: &[MessageHeader<'_>]) -> bool {
        let is_satisfied = |(name, value): &(String, AMQPValue)| {
            // As in RabbitMQ (mc_amqpl.erl, routing_headers), the last of several headers with the same name is used.
            let end = headers.partition_point(|header| header.name <= name.as_bytes());
            let last = headers[..end]
                .last()
                .filter(|header| header.name == name.as_bytes());
            last.is_some_and(|header| match (view(value), &header.value) {
                (Value::Void, _) => true,
                // All elements of an array or table must be equal, including their types.
                (Value::Other(expected), Value::Wire(bytes)) => {
                    header.decoded.get_or_init(|| decode(bytes)).as_deref() == Some(expected)
                }
                (expected, actual) => expected == *actual,
            })
        };
        if self.any {
            self.expected.iter().any(is_satisfied)
        } else {
            self.expected.iter().all(is_satisfied)
        }
    }
}

impl HeaderBindings {
    pub(super) fn insert(
        &mut self,
        target: &Target,
        key: &str,
        arguments: &FieldTable,
        identity: &[u8],
    ) {
        let mode = MatchMode::parse(arguments).unwrap_or(MatchMode {
            any: false,
            with_x: false,
        });
        let is_matched = |name: &str| name != "x-match" && (mode.with_x || !name.starts_with("x-"));
        let expected = arguments
            .into_iter()
            .filter(|(name, _)| is_matched(name.as_str()));
        self.0.push(HeaderBinding {
            target: target.clone(),
            key: key.to_owned(),
            identity: identity.to_vec(),
            any: mode.any,
            expected: expected
                .map(|(name, value)| (name.to_string(), value.clone()))
                .collect(),
        });
    }

    pub(super) fn remove(&mut self, target: &Target, key: &str, identity: &[u8]) {
        self.0.retain(|binding| {
            binding.target != *target || binding.key != key || binding.identity != identity
        });
    }

    /// Calls `found` for every binding that matches.
    pub(super) fn matches<'a>(
        &'a self,
        properties: &RawProperties,
        found: &mut impl FnMut(&'a Target),
    ) {
        let mut headers = read_headers(&properties.0).unwrap_or_default();
        headers.sort_by_key(|header| header.name);
        for binding in self.0.iter().filter(|binding| binding.matches(&headers)) {
            found(&binding.target);
        }
    }
}

fn take<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let (head, tail) = rest.split_at_checked(len)?;
    *rest = tail;
    Some(head)
}

fn fixed<const N: usize>(rest: &mut &[u8]) -> Option<[u8; N]> {
    take(rest, N)?.try_into().ok()
}

fn short<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let [len] = fixed(rest)?;
    take(rest, usize::from(len))
}

fn long<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = u32::from_be_bytes(fixed(rest)?);
    take(rest, usize::try_from(len).ok()?)
}

/// Parses the headers table from raw properties, skipping the flags, content type and content encoding before it.
fn read_headers(properties: &[u8]) -> Option<Vec<MessageHeader<'_>>> {
    let mut rest = properties;
    let flags = u16::from_be_bytes(fixed(&mut rest)?);
    let mut more = flags;
    while more & 1 != 0 {
        more = u16::from_be_bytes(fixed(&mut rest)?);
    }
    for bit in [15, 14] {
        if flags >> bit & 1 != 0 {
            short(&mut rest)?;
        }
    }
    if flags >> 13 & 1 == 0 {
        return None;
    }
    let mut table = long(&mut rest)?;
    let mut headers = Vec::new();
    while !table.is_empty() {
        let name = short(&mut table)?;
        headers.push(MessageHeader {
            name,
            value: wire_value(&mut table)?,
            decoded: OnceCell::new(),
        });
    }
    Some(headers)
}

/// Decodes a value as a table with one unnamed entry.
fn decode(bytes: &[u8]) -> Option<Box<AMQPValue>> {
    let table = table_from_body(&[&[0], bytes].concat()).ok()?;
    table.inner().values().next().cloned().map(Box::new)
}

fn wire_value<'a>(rest: &mut &'a [u8]) -> Option<Value<'a>> {
    let begin = *rest;
    let up_to = |rest: &[u8]| begin.get(..begin.len() - rest.len());
    let [tag] = fixed(rest)?;
    Some(match tag {
        b't' => Value::Bool(fixed::<1>(rest)? != [0]),
        b'b' => Value::Int(i64::from(i8::from_be_bytes(fixed(rest)?))),
        b'B' => Value::Int(i64::from(u8::from_be_bytes(fixed(rest)?))),
        b's' | b'U' => Value::Int(i64::from(i16::from_be_bytes(fixed(rest)?))),
        b'u' => Value::Int(i64::from(u16::from_be_bytes(fixed(rest)?))),
        b'I' => Value::Int(i64::from(i32::from_be_bytes(fixed(rest)?))),
        b'i' => Value::Int(i64::from(u32::from_be_bytes(fixed(rest)?))),
        b'l' | b'L' => Value::Int(i64::from_be_bytes(fixed(rest)?)),
        b'f' => Value::Float(f64::from(f32::from_be_bytes(fixed(rest)?))),
        b'd' => Value::Float(f64::from_be_bytes(fixed(rest)?)),
        b'D' => {
            take(rest, 5)?;
            Value::Wire(up_to(rest)?)
        }
        b'S' | b'x' => Value::Text(long(rest)?),
        b'T' => Value::Time(u64::from_be_bytes(fixed(rest)?)),
        b'A' | b'F' => {
            long(rest)?;
            Value::Wire(up_to(rest)?)
        }
        b'V' => Value::Void,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use leveret_amqp::FieldArray;
    use leveret_amqp::value::table_to_bytes;
    use leveret_base::QueueId;

    fn table(value: AMQPValue) -> FieldTable {
        let mut table = FieldTable::default();
        table.insert("k".into(), value);
        table
    }

    fn list(members: &[&str]) -> AMQPValue {
        let mut list = FieldArray::default();
        for member in members {
            list.push(AMQPValue::LongString((*member).into()));
        }
        AMQPValue::FieldArray(list)
    }

    #[test]
    fn arrays_and_tables_match_if_all_elements_are_equal() {
        let one = || AMQPValue::FieldTable(table(AMQPValue::LongLongInt(1)));
        for (expected, sent, want) in [
            (list(&["a", "b"]), list(&["a", "b"]), true),
            (list(&["a", "b"]), list(&["a"]), false),
            (list(&[]), list(&[]), true),
            (list(&["a"]), AMQPValue::LongString("a".into()), false),
            (one(), one(), true),
            // As in RabbitMQ, integers of different widths are not equal inside a table.
            (
                one(),
                AMQPValue::FieldTable(table(AMQPValue::LongInt(1))),
                false,
            ),
            (AMQPValue::LongLongInt(1), AMQPValue::LongInt(1), true),
            (AMQPValue::Void, list(&["a"]), true),
        ] {
            let mut bindings = HeaderBindings::default();
            let target = Target::Queue(QueueId(1));
            bindings.insert(&target, "", &table(expected.clone()), b"");
            let headers = table_to_bytes(&table(sent.clone())).unwrap();
            let properties = [&(1_u16 << 13).to_be_bytes()[..], &headers].concat();
            let mut found = 0;
            bindings.matches(&RawProperties(properties.into()), &mut |_| found += 1);
            assert_eq!(found == 1, want, "{expected:?} {sent:?}");
        }
    }
}
