//! Conversion between JSON and AMQP field values.
//!
//! All integers become `long`. This is safe because declarations compare numeric values, not types. Names are limited to 255 bytes, and
//! nesting to `TABLE_DEPTH_MAX`. Bytes that are not UTF-8 are rendered as base64.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Number, Value};

use super::error::ApiError;
use leveret_amqp::{AMQPValue, FieldArray, FieldTable, LongString, ShortString};
use leveret_base::limits::TABLE_DEPTH_MAX;

/// Converts a JSON value to an AMQP value.
///
/// # Errors
/// 400 if a name is longer than 255 bytes or the nesting is too deep.
pub fn to_amqp(value: &Value) -> Result<AMQPValue, ApiError> {
    convert(value, 0)
}

/// Converts a JSON object to an AMQP table.
///
/// # Errors
/// As for [`to_amqp`].
pub fn to_table(object: &Map<String, Value>) -> Result<FieldTable, ApiError> {
    table(object, 0)
}

fn table(object: &Map<String, Value>, depth: usize) -> Result<FieldTable, ApiError> {
    let mut table = FieldTable::default();
    for (key, value) in object {
        let name = ShortString::try_new(key.clone())
            .map_err(|_| ApiError::bad_request("argument name longer than 255 bytes"))?;
        table.insert(name, convert(value, depth + 1)?);
    }
    Ok(table)
}

fn convert(value: &Value, depth: usize) -> Result<AMQPValue, ApiError> {
    if depth >= TABLE_DEPTH_MAX {
        return Err(ApiError::bad_request("arguments nested too deep"));
    }
    Ok(match value {
        Value::Null => AMQPValue::Void,
        Value::Bool(flag) => AMQPValue::Boolean(*flag),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => AMQPValue::LongLongInt(integer),
            None => AMQPValue::Double(number.as_f64().unwrap_or_default()),
        },
        Value::String(text) => AMQPValue::LongString(LongString::from(text.as_str())),
        Value::Array(items) => {
            let mut array = FieldArray::default();
            for item in items {
                array.push(convert(item, depth + 1)?);
            }
            AMQPValue::FieldArray(array)
        }
        Value::Object(object) => AMQPValue::FieldTable(table(object, depth)?),
    })
}

/// Returns the elements of an array. Any other value has none.
pub fn elements(value: &Value) -> std::slice::Iter<'_, Value> {
    value.as_array().map_or(&[][..], Vec::as_slice).iter()
}

/// Returns the bytes as a string if they are UTF-8, and as base64 otherwise.
pub fn text_or_base64(bytes: &[u8]) -> String {
    std::str::from_utf8(bytes).map_or_else(|_| STANDARD.encode(bytes), str::to_owned)
}

fn float(number: f64) -> Value {
    Number::from_f64(number).map_or(Value::Null, Value::Number)
}

/// Converts a value that was submitted as JSON back to the same JSON.
pub fn from_amqp(value: &AMQPValue) -> Value {
    value_to_json(value, &Value::Null)
}

/// Converts an AMQP value to JSON, with `void` in place of AMQP's void value.
fn value_to_json(value: &AMQPValue, void: &Value) -> Value {
    match value {
        AMQPValue::Boolean(flag) => Value::from(*flag),
        AMQPValue::Float(number) => float(f64::from(*number)),
        AMQPValue::Double(number) => float(*number),
        AMQPValue::DecimalValue(decimal) => {
            float(f64::from(decimal.value) / 10f64.powi(i32::from(decimal.scale)))
        }
        AMQPValue::ShortString(text) => Value::from(text.as_str()),
        AMQPValue::LongString(text) => text_or_base64(text.as_bytes()).into(),
        AMQPValue::ByteArray(bytes) => text_or_base64(bytes.as_slice()).into(),
        AMQPValue::Timestamp(time) => Value::from(*time),
        AMQPValue::FieldArray(items) => {
            let items = items.as_slice().iter();
            items.map(|item| value_to_json(item, void)).collect()
        }
        AMQPValue::FieldTable(table) => table_to_json(table, void),
        AMQPValue::Void => void.clone(),
        integer => leveret_amqp::value::as_int(integer).map_or(Value::Null, Value::from),
    }
}

fn table_to_json(table: &FieldTable, void: &Value) -> Value {
    let entries = table.into_iter();
    let entries = entries.map(|(key, value)| (key.as_str().to_owned(), value_to_json(value, void)));
    Value::Object(entries.collect())
}

/// Converts a client's table to a JSON object. A void value becomes the string `undefined`, as in RabbitMQ.
pub fn from_table(table: &FieldTable) -> Value {
    table_to_json(table, &Value::from("undefined"))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn void_is_undefined_in_client_tables_and_null_in_stored_json() {
        let mut table = FieldTable::default();
        table.insert("none".into(), AMQPValue::Void);
        let rendered = from_table(&table);
        assert_eq!(rendered, serde_json::json!({"none": "undefined"}));
        let stored = from_amqp(&AMQPValue::FieldTable(table));
        assert_eq!(stored, serde_json::json!({"none": null}));
    }
}
