//! Typed access to a request's fields in either protocol, with validation errors in SQS's wording.
//!
//! Numbers and booleans may be strings, as all values are in the query protocol.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json_borrow::{KeyStrType, Map, Value};

use super::error::{self, SqsError};
use crate::attributes::{self, Attribute, Attributes};
use crate::xml;

/// The maximum number of attributes per message.
const ATTRIBUTES_MAX: usize = 10;
const KIND_BYTES_MAX: usize = 256;

/// The fields of a request, or of one entry of a batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fields<'a>(&'a [(KeyStrType<'a>, Value<'a>)]);

impl<'a> From<&'a Map<'a>> for Fields<'a> {
    fn from(members: &'a Map<'a>) -> Self {
        Self(members.as_vec())
    }
}

fn type_error(value: &Value, name: &str, reason: &str) -> SqsError {
    SqsError::value(&value.to_string(), name, reason)
}

fn as_string<'a>(value: &'a Value<'a>, name: &str) -> Result<&'a str, SqsError> {
    let text = value.as_str();
    text.ok_or_else(|| type_error(value, name, "Must be a string."))
}

impl<'a> Fields<'a> {
    fn get(self, name: &str) -> Option<&'a Value<'a>> {
        let last = self.0.iter().rfind(|(key, _)| **key == *name);
        last.map(|(_, value)| value)
            .filter(|value| !value.is_null())
    }

    /// Returns a string field.
    pub fn text(self, name: &str) -> Result<Option<&'a str>, SqsError> {
        self.get(name)
            .map(|value| as_string(value, name))
            .transpose()
    }

    /// Returns a string field that must be present and not empty.
    pub fn require(self, name: &str) -> Result<&'a str, SqsError> {
        let text = self.text(name)?.filter(|text| !text.is_empty());
        text.ok_or_else(|| SqsError::missing(name))
    }

    /// Returns an integer field that must be in `range`.
    pub fn number(self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, SqsError> {
        let Some(value) = self.get(name) else {
            return Ok(None);
        };
        let parsed = value.as_u64().or_else(|| value.as_str()?.parse().ok());
        match parsed.filter(|number| range.contains(number)) {
            Some(number) => Ok(Some(number)),
            None => {
                let (min, max) = (range.start(), range.end());
                let reason = match name {
                    "WaitTimeSeconds" => format!("Must be >= {min} and <= {max}, if provided."),
                    "MaxNumberOfMessages" => {
                        format!("Must be between {min} and {max}, if provided.")
                    }
                    _ => format!("{name} must be >= {min} and <= {max}."),
                };
                let value_text = value
                    .as_str()
                    .map_or_else(|| value.to_string(), str::to_owned);
                Err(SqsError::value(&value_text, name, &reason))
            }
        }
    }

    /// Returns a list of strings.
    pub fn list(self, name: &str) -> Result<Vec<String>, SqsError> {
        match self.get(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => {
                let texts = items.iter().map(|item| as_string(item, name));
                texts.map(|text| text.map(str::to_owned)).collect()
            }
            Some(other) => Err(type_error(other, name, "Must be a list.")),
        }
    }

    fn object(self, name: &str) -> Result<Option<BTreeMap<&'a str, &'a Value<'a>>>, SqsError> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Object(object)) => Ok(Some(object.iter().collect())),
            Some(other) => Err(type_error(other, name, "Must be a map.")),
        }
    }

    /// Returns a map of strings as names and values.
    pub fn map(self, name: &str) -> Result<Vec<(&'a str, &'a str)>, SqsError> {
        let pairs = self.object(name)?.into_iter().flatten();
        pairs
            .map(|(key, value)| Ok((key, as_string(value, key)?)))
            .collect()
    }

    /// Validates a batch as a whole, and returns its entries with their IDs. Individual entries may still be invalid.
    pub fn entries(self, action: &str, max: usize) -> Result<Vec<(&'a str, Self)>, SqsError> {
        let entries = match self.get("Entries") {
            None => &[][..],
            Some(Value::Array(entries)) => entries,
            Some(other) => return Err(type_error(other, "Entries", "Must be a list.")),
        };
        if entries.is_empty() {
            let text = format!("There should be at least one {action}RequestEntry in the request.");
            return Err(SqsError::new(error::EMPTY_BATCH, text));
        }
        if entries.len() > max {
            let text = format!(
                "Maximum number of entries per request are {max}. You have sent {}.",
                entries.len()
            );
            return Err(SqsError::new(error::TOO_MANY_ENTRIES, text));
        }
        let mut all: Vec<(&str, Self)> = Vec::with_capacity(entries.len());
        for entry in entries {
            let Value::Object(entry) = entry else {
                return Err(type_error(
                    entry,
                    "Entries",
                    "Must be a list of structures.",
                ));
            };
            let id = Self::from(entry).text("Id")?.unwrap_or_default();
            let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            if !(1..=80).contains(&id.len()) || !id.chars().all(plain) {
                let text = "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most 80 \
                            letters long.";
                return Err(SqsError::new(error::BATCH_ID, text));
            }
            if all.iter().any(|(key, _)| *key == id) {
                return Err(SqsError::new(
                    error::IDS_NOT_DISTINCT,
                    format!("Id {id} repeated."),
                ));
            }
            all.push((id, Self::from(entry)));
        }
        Ok(all)
    }

    /// Parses the message attributes in the field `member`.
    pub fn attributes(self, member: &str) -> Result<Attributes, SqsError> {
        let mut all = Attributes::new();
        let Some(supplied) = self.object(member)? else {
            return Ok(all);
        };
        if supplied.len() > ATTRIBUTES_MAX {
            let text = format!(
                "Number of message attributes [{}] exceeds the allowed maximum [{ATTRIBUTES_MAX}].",
                supplied.len()
            );
            return Err(SqsError::new(error::VALUE, text));
        }
        for (name, value) in supplied {
            all.insert(name.to_owned(), attribute(name, value)?);
        }
        Ok(all)
    }
}

/// Parses and validates one message attribute. SNS uses the same format.
pub fn attribute(name: &str, value: &Value) -> Result<Attribute, SqsError> {
    let reserved = ["aws.", "amazon."];
    let lower = name.to_ascii_lowercase();
    if !attributes::is_valid_name(name) || reserved.iter().any(|prefix| lower.starts_with(prefix)) {
        let text = format!(
            "The message attribute name '{name}' is invalid. Attribute name can contain A-Z, a-z, 0-9, underscore (_), hyphen (-), \
             and period (.) characters."
        );
        return Err(SqsError::new(error::VALUE, text));
    }
    match value {
        Value::Object(value) => parse_typed_value(name, value.into()),
        _ => Err(type_error(value, name, "Must be a structure.")),
    }
}

fn parse_typed_value(name: &str, fields: Fields<'_>) -> Result<Attribute, SqsError> {
    let invalid = |reason: &str| {
        SqsError::new(
            error::VALUE,
            format!("The message attribute '{name}' {reason}"),
        )
    };
    let kind = fields.text("DataType")?.filter(|kind| !kind.is_empty());
    let kind = kind.ok_or_else(|| invalid("must contain a non-empty message attribute type."))?;
    if kind.len() > KIND_BYTES_MAX || !xml::is_valid_text(kind) {
        return Err(invalid("has an invalid message attribute type."));
    }
    let base = kind.split('.').next().unwrap_or_default();
    let empty = || {
        invalid(&format!(
            "must contain a non-empty message attribute value for message attribute type '{kind}'."
        ))
    };
    let binary = base == "Binary";
    let value = match base {
        "String" | "Number" => {
            let text = fields.text("StringValue")?.filter(|text| !text.is_empty());
            let text = text.ok_or_else(empty)?;
            if !xml::is_valid_text(text) {
                return Err(SqsError::new(
                    error::CONTENTS,
                    format!("The message attribute '{name}' has characters that are not allowed."),
                ));
            }
            if base == "Number" && !text.parse::<f64>().is_ok_and(f64::is_finite) {
                return Err(invalid(&format!(
                    "has a value that is not a number: '{text:.50}'."
                )));
            }
            text.as_bytes().to_vec()
        }
        "Binary" => {
            let text = fields.text("BinaryValue")?.filter(|text| !text.is_empty());
            let bytes = STANDARD.decode(text.ok_or_else(empty)?);
            bytes.map_err(|_| invalid("has a BinaryValue that is not base64."))?
        }
        _ => {
            return Err(invalid(
                "has an invalid message attribute type, the set of supported type prefixes is Binary, Number, and String.",
            ));
        }
    };
    Ok(Attribute {
        kind: kind.to_owned(),
        binary,
        value,
    })
}

/// Renders message attributes for a response.
pub fn attributes_to_json(attributes: &Attributes) -> serde_json::Value {
    let render = |attribute: &Attribute| {
        let (member, text) = match attribute.binary {
            true => ("BinaryValue", STANDARD.encode(&attribute.value)),
            false => (
                "StringValue",
                String::from_utf8_lossy(&attribute.value).into_owned(),
            ),
        };
        serde_json::json!({"DataType": attribute.kind, member: text})
    };
    let pairs = attributes
        .iter()
        .map(|(name, attribute)| (name.clone(), render(attribute)));
    pairs.collect()
}

#[cfg(test)]
mod test {
    use serde_json::{Value, json};

    use super::*;
    use crate::sqs::ParsedRequest;
    use crate::wire::test::test_request;

    fn fields(value: Value) -> ParsedRequest {
        ParsedRequest::from_request(test_request(
            "POST",
            "/",
            &[("x-amz-target", "")],
            &value.to_string(),
        ))
        .unwrap()
    }

    #[test]
    fn number_may_be_a_string_and_must_be_in_range() {
        let map =
            fields(json!({"DelaySeconds": "901", "a": 5, "b": "5", "c": -1, "d": 1.5, "e": []}));
        let error = map.fields().number("DelaySeconds", 0..=900).unwrap_err();
        assert_eq!(
            error.text,
            "Value 901 for parameter DelaySeconds is invalid. Reason: DelaySeconds must be >= 0 and <= 900."
        );
        for (name, expected) in [("a", Ok(Some(5))), ("b", Ok(Some(5))), ("none", Ok(None))] {
            assert_eq!(map.fields().number(name, 0..=9), expected);
        }
        for name in ["c", "d", "e"] {
            assert_eq!(
                map.fields().number(name, 0..=9).unwrap_err().kind,
                error::VALUE
            );
        }
    }

    #[test]
    fn attribute_needs_a_known_type_and_a_matching_value() {
        let read = |value: Value| {
            let map = fields(json!({"MessageAttributes": {"n": value}}));
            map.fields().attributes("MessageAttributes")
        };
        let valid = json!({"DataType": "Number.int", "StringValue": "42"});
        assert_eq!(read(valid.clone()).unwrap()["n"].value, b"42");
        assert_eq!(
            attributes_to_json(&read(valid.clone()).unwrap()),
            json!({"n": valid})
        );
        let bytes = json!({"DataType": "Binary", "BinaryValue": "AP8="});
        assert_eq!(read(bytes.clone()).unwrap()["n"].value, [0, 255]);
        assert_eq!(
            attributes_to_json(&read(bytes.clone()).unwrap()),
            json!({"n": bytes})
        );
        for invalid in [
            json!({}),
            json!({"DataType": "String"}),
            json!({"DataType": "String", "StringValue": ""}),
            json!({"DataType": "Number", "StringValue": "four"}),
            json!({"DataType": "Binary", "BinaryValue": "?"}),
            json!({"DataType": "Text", "StringValue": "a"}),
            json!("a"),
        ] {
            assert_eq!(
                read(invalid.clone()).unwrap_err().kind,
                error::VALUE,
                "{invalid}"
            );
        }
    }

    #[test]
    fn batch_entries_need_distinct_valid_ids() {
        let kind = |entries: Value| {
            let map = fields(json!({"Entries": entries}));
            let read = map.fields().entries("SendMessageBatch", 2);
            read.map(|entries| entries.len())
                .map_err(|error| error.kind)
        };
        assert_eq!(kind(json!([{"Id": "a"}, {"Id": "b"}])), Ok(2));
        assert_eq!(kind(json!([])), Err(error::EMPTY_BATCH));
        assert_eq!(
            kind(json!([{"Id": "a"}, {"Id": "a"}])),
            Err(error::IDS_NOT_DISTINCT)
        );
        assert_eq!(
            kind(json!([{"Id": "a"}, {"Id": "b"}, {"Id": "c"}])),
            Err(error::TOO_MANY_ENTRIES)
        );
        for id in ["", "a b", &"i".repeat(81)] {
            assert_eq!(kind(json!([{"Id": id}])), Err(error::BATCH_ID), "{id}");
        }
        assert_eq!(kind(json!("a")), Err(error::VALUE));
    }
}
