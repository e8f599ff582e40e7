//! Encoding and comparison of the AMQP field tables in commands and snapshots.
//!
//! Replicas must read back exactly the table that a client sent. The encoding has tagged values, varint lengths and sorted names, and is
//! not the AMQP wire format. Nesting is limited to `TABLE_DEPTH_MAX`.
//!
//! [`Value`] compares values as RabbitMQ does: all integer widths are one class, and strings and byte arrays are another.

use std::collections::BTreeMap;

use amq_protocol::types::{ByteArray, DecimalValue};
use bytes::BufMut;

pub(crate) use leveret_amqp::value::as_int as integer;
use leveret_amqp::value::type_name;
use leveret_amqp::{AMQPValue, FieldArray, FieldTable, LongString, ShortString};
use leveret_base::coding::{CodecError, Format, Reader, Writer};
use leveret_base::limits::TABLE_DEPTH_MAX;

/// The encoding of a field table, with its names in byte order.
pub(crate) struct Table;

impl Format<FieldTable> for Table {
    fn put(value: &FieldTable, out: &mut Vec<u8>) {
        put_table(out, value);
    }

    fn get(from: &mut Reader<'_>) -> Result<FieldTable, CodecError> {
        table(from, 0)
    }
}

/// The encoding of one value of a field table.
pub(crate) struct TableValue;

impl Format<AMQPValue> for TableValue {
    fn put(value: &AMQPValue, out: &mut Vec<u8>) {
        put_value(out, value);
    }

    fn get(from: &mut Reader<'_>) -> Result<AMQPValue, CodecError> {
        value(from, 0)
    }
}

fn put_table(out: &mut impl BufMut, table: &FieldTable) {
    out.put_varint(table.inner().len() as u64);
    for (name, value) in table {
        out.put_blob(name.as_str().as_bytes());
        put_value(out, value);
    }
}

fn put_value(out: &mut impl BufMut, value: &AMQPValue) {
    let tag = match value {
        // A short string has no tag on the wire. A peer would read it as a long string.
        AMQPValue::ShortString(_) => b'S',
        other => u8::try_from(other.get_type().get_id()).unwrap_or(b'V'),
    };
    out.put_u8(tag);
    match value {
        AMQPValue::Boolean(v) => out.put_flag(*v),
        AMQPValue::ShortShortInt(v) => out.put_i8(*v),
        AMQPValue::ShortShortUInt(v) => out.put_u8(*v),
        AMQPValue::ShortInt(v) => out.put_i16_le(*v),
        AMQPValue::ShortUInt(v) => out.put_u16_le(*v),
        AMQPValue::LongInt(v) => out.put_i32_le(*v),
        AMQPValue::LongUInt(v) => out.put_u32_le(*v),
        AMQPValue::LongLongInt(v) => out.put_i64_le(*v),
        AMQPValue::Float(v) => out.put_u32_le(v.to_bits()),
        AMQPValue::Double(v) => out.put_u64_le(v.to_bits()),
        AMQPValue::DecimalValue(v) => {
            out.put_u8(v.scale);
            out.put_u32_le(v.value);
        }
        AMQPValue::ShortString(v) => out.put_blob(v.as_str().as_bytes()),
        AMQPValue::LongString(v) => out.put_blob(v.as_bytes()),
        AMQPValue::ByteArray(v) => out.put_blob(v.as_slice()),
        AMQPValue::Timestamp(v) => out.put_u64_le(*v),
        AMQPValue::FieldArray(v) => {
            out.put_varint(v.as_slice().len() as u64);
            for item in v.as_slice() {
                put_value(out, item);
            }
        }
        AMQPValue::FieldTable(v) => put_table(out, v),
        AMQPValue::Void => {}
    }
}

fn table(reader: &mut Reader<'_>, depth: usize) -> Result<FieldTable, CodecError> {
    if depth > TABLE_DEPTH_MAX {
        return Err(CodecError::TooDeep);
    }
    let mut entries = BTreeMap::new();
    for _ in 0..reader.varint()? {
        let name = ShortString::try_new(reader.text()?).map_err(|_| CodecError::NameTooLong)?;
        entries.insert(name, value(reader, depth)?);
    }
    Ok(FieldTable::from(entries))
}

fn value(reader: &mut Reader<'_>, depth: usize) -> Result<AMQPValue, CodecError> {
    let tag = reader.u8()?;
    Ok(match tag {
        b't' => AMQPValue::Boolean(reader.flag()?),
        b'b' => AMQPValue::ShortShortInt(reader.u8()?.cast_signed()),
        b'B' => AMQPValue::ShortShortUInt(reader.u8()?),
        b's' => AMQPValue::ShortInt(reader.u16()?.cast_signed()),
        b'u' => AMQPValue::ShortUInt(reader.u16()?),
        b'I' => AMQPValue::LongInt(reader.u32()?.cast_signed()),
        b'i' => AMQPValue::LongUInt(reader.u32()?),
        b'l' => AMQPValue::LongLongInt(reader.i64()?),
        b'f' => AMQPValue::Float(f32::from_bits(reader.u32()?)),
        b'd' => AMQPValue::Double(f64::from_bits(reader.u64()?)),
        b'D' => AMQPValue::DecimalValue(DecimalValue {
            scale: reader.u8()?,
            value: reader.u32()?,
        }),
        b'S' => AMQPValue::LongString(LongString::from(reader.blob()?)),
        b'x' => AMQPValue::ByteArray(ByteArray::from(reader.blob()?)),
        b'T' => AMQPValue::Timestamp(reader.u64()?),
        b'A' => {
            if depth >= TABLE_DEPTH_MAX {
                return Err(CodecError::TooDeep);
            }
            let mut items = FieldArray::default();
            for _ in 0..reader.varint()? {
                items.push(value(reader, depth + 1)?);
            }
            AMQPValue::FieldArray(items)
        }
        b'F' => AMQPValue::FieldTable(table(reader, depth + 1)?),
        b'V' => AMQPValue::Void,
        other => return Err(CodecError::UnknownTag(other)),
    })
}

/// A value as declarations and header bindings compare it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Value<'a> {
    Int(i64),
    Float(f64),
    Text(&'a [u8]),
    Bool(bool),
    Time(u64),
    Other(&'a AMQPValue),
    /// A nested or decimal value from a message, still in wire format: the tag and the bytes after it.
    Wire(&'a [u8]),
    Void,
}

/// The comparable view of a value.
pub(crate) fn view(value: &AMQPValue) -> Value<'_> {
    match value {
        AMQPValue::Boolean(v) => Value::Bool(*v),
        AMQPValue::Float(v) => Value::Float(f64::from(*v)),
        AMQPValue::Double(v) => Value::Float(*v),
        AMQPValue::ShortString(v) => Value::Text(v.as_str().as_bytes()),
        AMQPValue::LongString(v) => Value::Text(v.as_bytes()),
        AMQPValue::ByteArray(v) => Value::Text(v.as_slice()),
        AMQPValue::Timestamp(v) => Value::Time(*v),
        AMQPValue::Void => Value::Void,
        AMQPValue::DecimalValue(_) | AMQPValue::FieldArray(_) | AMQPValue::FieldTable(_) => {
            Value::Other(value)
        }
        int => integer(int).map_or(Value::Void, Value::Int),
    }
}

/// The bytes of a long string.
pub(crate) fn text(value: &AMQPValue) -> Option<&[u8]> {
    match value {
        AMQPValue::LongString(v) => Some(v.as_bytes()),
        AMQPValue::ShortString(v) => Some(v.as_str().as_bytes()),
        _ => None,
    }
}

/// Formats a value for an error text.
pub(crate) fn format_value(value: &AMQPValue) -> String {
    match view(value) {
        Value::Int(v) => v.to_string(),
        Value::Float(v) => format_float(v),
        Value::Text(v) => String::from_utf8_lossy(v).into_owned(),
        Value::Bool(v) => v.to_string(),
        Value::Time(v) => v.to_string(),
        Value::Void | Value::Wire(_) => "undefined".to_owned(),
        Value::Other(v) => erlang_term(v),
    }
}

/// Formats a float as Erlang does, always with a decimal point.
fn format_float(value: f64) -> String {
    let shown = format!("{value:?}");
    match shown.split_once('e') {
        Some((digits, exponent)) if !digits.contains('.') => format!("{digits}.0e{exponent}"),
        _ => shown,
    }
}

/// Formats a value as an Erlang term, as RabbitMQ does when it does not know the type.
pub(crate) fn erlang_term(value: &AMQPValue) -> String {
    let listed = |items: Vec<String>| format!("[{}]", items.join(","));
    let typed = |value: &AMQPValue| format!("{},{}", type_name(value), erlang_term(value));
    match value {
        AMQPValue::DecimalValue(decimal) => format!("{{{},{}}}", decimal.scale, decimal.value),
        AMQPValue::FieldArray(items) => listed(
            items
                .as_slice()
                .iter()
                .map(|item| format!("{{{}}}", typed(item)))
                .collect(),
        ),
        AMQPValue::FieldTable(table) => listed(
            table
                .inner()
                .iter()
                .map(|(name, item)| {
                    format!(
                        "{{{},{}}}",
                        erlang_binary(name.as_str().as_bytes()),
                        typed(item)
                    )
                })
                .collect(),
        ),
        other => match view(other) {
            Value::Text(bytes) => erlang_binary(bytes),
            _ => format_value(other),
        },
    }
}

/// Formats bytes as an Erlang binary, as RabbitMQ prints them.
pub(crate) fn erlang_binary(bytes: &[u8]) -> String {
    let printable = |byte: &u8| (b' '..=b'~').contains(byte) && *byte != b'"' && *byte != b'\\';
    if !bytes.is_empty() && bytes.iter().all(printable) {
        return format!("<<\"{}\">>", String::from_utf8_lossy(bytes));
    }
    let numbers: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("<<{}>>", numbers.join(","))
}

/// The named value of a table.
pub(crate) fn lookup<'a>(table: &'a FieldTable, name: &str) -> Option<&'a AMQPValue> {
    table.inner().get(name)
}
