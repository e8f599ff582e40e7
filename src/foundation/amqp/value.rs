//! Helpers for reading and storing field values, such as declaration arguments.
//!
//! A round trip through [`table_to_bytes`] and [`table_from_bytes`] is lossless, except that a `ShortString` value, which has no wire form,
//! becomes a `LongString`.

use super::table::{NameCheck, check_table, decode_table, longstr, put_table};
use super::{AMQPValue, FieldTable, ProtocolError, ReplyCode};

/// The type's name in RabbitMQ's reply texts.
#[must_use]
pub fn type_name(value: &AMQPValue) -> &'static str {
    match value {
        AMQPValue::Boolean(_) => "bool",
        AMQPValue::ShortShortInt(_) => "byte",
        AMQPValue::ShortShortUInt(_) => "unsignedbyte",
        AMQPValue::ShortInt(_) => "short",
        AMQPValue::ShortUInt(_) => "unsignedshort",
        AMQPValue::LongInt(_) => "signedint",
        AMQPValue::LongUInt(_) => "unsignedint",
        AMQPValue::LongLongInt(_) => "long",
        AMQPValue::Float(_) => "float",
        AMQPValue::Double(_) => "double",
        AMQPValue::DecimalValue(_) => "decimal",
        AMQPValue::ShortString(_) | AMQPValue::LongString(_) => "longstr",
        AMQPValue::FieldArray(_) => "array",
        AMQPValue::Timestamp(_) => "timestamp",
        AMQPValue::FieldTable(_) => "table",
        AMQPValue::ByteArray(_) => "binary",
        AMQPValue::Void => "void",
    }
}

/// Returns the value of an integer of any width. Returns `None` for other types, including decimals and timestamps.
#[must_use]
pub fn as_int(value: &AMQPValue) -> Option<i64> {
    Some(match value {
        AMQPValue::ShortShortInt(v) => i64::from(*v),
        AMQPValue::ShortShortUInt(v) => i64::from(*v),
        AMQPValue::ShortInt(v) => i64::from(*v),
        AMQPValue::ShortUInt(v) => i64::from(*v),
        AMQPValue::LongInt(v) => i64::from(*v),
        AMQPValue::LongUInt(v) => i64::from(*v),
        AMQPValue::LongLongInt(v) => *v,
        _ => return None,
    })
}

/// Returns a string value.
#[must_use]
pub fn long_string(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

/// Returns the text of a string value, if it is UTF-8.
#[must_use]
pub fn as_text(value: &AMQPValue) -> Option<&str> {
    match value {
        AMQPValue::LongString(text) => std::str::from_utf8(text.as_bytes()).ok(),
        AMQPValue::ShortString(text) => Some(text.as_str()),
        _ => None,
    }
}

/// Builds a table. The names must be at most 255 bytes long.
pub fn table<'a>(entries: impl IntoIterator<Item = (&'a str, AMQPValue)>) -> FieldTable {
    let mut table = FieldTable::default();
    for (name, value) in entries {
        table.insert(name.into(), value);
    }
    table
}

/// Whether `text` is a textual form of `value`.
#[must_use]
pub fn matches_text(value: &AMQPValue, text: &str) -> bool {
    match value {
        AMQPValue::LongString(value) => value.as_bytes() == text.as_bytes(),
        AMQPValue::ShortString(value) => value.as_str() == text,
        AMQPValue::Boolean(value) => text.parse() == Ok(*value),
        AMQPValue::Double(value) => text.parse() == Ok(*value),
        AMQPValue::Float(value) => text.parse() == Ok(*value),
        AMQPValue::Timestamp(value) => text.parse() == Ok(*value),
        value => as_int(value).is_some_and(|value| text.parse() == Ok(value)),
    }
}

/// The table as on the wire, its 4 length octets included.
///
/// # Errors
/// 502 if it nests deeper than [`leveret_base::limits::TABLE_DEPTH_MAX`].
pub fn table_to_bytes(table: &FieldTable) -> Result<Vec<u8>, ProtocolError> {
    let mut out = Vec::new();
    match put_table(&mut out, table, 1) {
        Some(()) => Ok(out),
        None => Err(malformed()),
    }
}

/// The reverse of [`table_to_bytes`].
///
/// # Errors
/// 502 if the bytes are not exactly one table with UTF-8 names within the depth limit.
pub fn table_from_bytes(bytes: &[u8]) -> Result<FieldTable, ProtocolError> {
    match longstr(bytes) {
        Some((body, [])) => table_from_body(body),
        _ => Err(malformed()),
    }
}

/// A table without its length octets, as AMQPLAIN sends its response.
///
/// # Errors
/// As [`table_from_bytes`].
pub fn table_from_body(body: &[u8]) -> Result<FieldTable, ProtocolError> {
    if !check_table(body, NameCheck::Utf8, 1) {
        return Err(malformed());
    }
    decode_table(body, 1).ok_or_else(malformed)
}

fn malformed() -> ProtocolError {
    ProtocolError::new(ReplyCode::SyntaxError, "malformed field table")
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_table_nested_past_the_limit_is_neither_written_nor_read() {
        let nest = |levels: usize| {
            let mut table = FieldTable::default();
            for _ in 1..levels {
                let mut outer = FieldTable::default();
                outer.insert("t".into(), AMQPValue::FieldTable(table));
                table = outer;
            }
            table
        };
        let deepest = nest(leveret_base::limits::TABLE_DEPTH_MAX);
        let bytes = table_to_bytes(&deepest).unwrap();
        assert_eq!(table_from_bytes(&bytes).unwrap(), deepest);
        assert!(table_to_bytes(&nest(leveret_base::limits::TABLE_DEPTH_MAX + 1)).is_err());
        let mut deeper = b"\x01tF".to_vec();
        deeper.extend_from_slice(&bytes);
        assert!(table_from_body(&deeper).is_err());
        assert!(!check_table(&deeper, NameCheck::Any, 1));
    }

    #[test]
    fn specification_tag_for_short_integers_is_accepted() {
        let table = table_from_body(b"\x01aU\xff\xfe").unwrap();
        assert_eq!(table.inner().get("a"), Some(&AMQPValue::ShortInt(-2)));
    }
}
