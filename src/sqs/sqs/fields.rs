//! Reads the members of a request, whichever form they came in, and says what is wrong with them in SQS's words.
//!
//! Numbers and switches may be texts: in the query form all are.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json_borrow::{KeyStrType, Map, Value};

use super::fault::{self, Fault};
use crate::attributes::{self, Attribute, Attributes};
use crate::xml;

/// Attributes of a message.
const ATTRIBUTES_MAX: usize = 10;
const KIND_BYTES_MAX: usize = 256;

/// The members of a request, or of an entry of its batch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fields<'a>(&'a [(KeyStrType<'a>, Value<'a>)]);

impl<'a> From<&'a Map<'a>> for Fields<'a> {
    fn from(members: &'a Map<'a>) -> Self {
        Self(members.as_vec())
    }
}

fn not(value: &Value, name: &str, what: &str) -> Fault {
    Fault::value(&value.to_string(), name, what)
}

impl<'a> Fields<'a> {
    fn get(self, name: &str) -> Option<&'a Value<'a>> {
        let last = self.0.iter().rfind(|(known, _)| **known == *name);
        last.map(|(_, value)| value)
            .filter(|value| !value.is_null())
    }

    /// A text.
    pub fn text(self, name: &str) -> Result<Option<&'a str>, Fault> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Str(text)) => Ok(Some(text)),
            Some(other) => Err(not(other, name, "Must be a string.")),
        }
    }

    /// A text that must be there and say something.
    pub fn need(self, name: &str) -> Result<&'a str, Fault> {
        let text = self.text(name)?.filter(|text| !text.is_empty());
        text.ok_or_else(|| Fault::missing(name))
    }

    /// A whole number.
    pub fn number(self, name: &str, range: RangeInclusive<u64>) -> Result<Option<u64>, Fault> {
        let Some(given) = self.get(name) else {
            return Ok(None);
        };
        let read = given.as_u64().or_else(|| given.as_str()?.parse().ok());
        match read.filter(|number| range.contains(number)) {
            Some(number) => Ok(Some(number)),
            None => {
                let (least, most) = (range.start(), range.end());
                let reason = match name {
                    "WaitTimeSeconds" => format!("Must be >= {least} and <= {most}, if provided."),
                    "MaxNumberOfMessages" => {
                        format!("Must be between {least} and {most}, if provided.")
                    }
                    _ => format!("{name} must be >= {least} and <= {most}."),
                };
                let shown = given
                    .as_str()
                    .map_or_else(|| given.to_string(), str::to_owned);
                Err(Fault::value(&shown, name, &reason))
            }
        }
    }

    /// Texts.
    pub fn list(self, name: &str) -> Result<Vec<String>, Fault> {
        match self.get(name) {
            None => Ok(Vec::new()),
            Some(Value::Array(items)) => {
                let text = |item: &Value| match item {
                    Value::Str(text) => Ok(text.to_string()),
                    other => Err(not(other, name, "Must be a string.")),
                };
                items.iter().map(text).collect()
            }
            Some(other) => Err(not(other, name, "Must be a list.")),
        }
    }

    fn object(self, name: &str) -> Result<Option<BTreeMap<&'a str, &'a Value<'a>>>, Fault> {
        match self.get(name) {
            None => Ok(None),
            Some(Value::Object(object)) => Ok(Some(object.iter().collect())),
            Some(other) => Err(not(other, name, "Must be a map.")),
        }
    }

    /// Names and texts.
    pub fn map(self, name: &str) -> Result<Vec<(&'a str, &'a str)>, Fault> {
        let pairs = self.object(name)?.into_iter().flatten();
        let pair = |(key, value): (&'a str, &'a Value)| match value {
            Value::Str(text) => Ok((key, &**text)),
            other => Err(not(other, key, "Must be a string.")),
        };
        pairs.map(pair).collect()
    }

    /// The entries of a batch, and what is wrong with all of them; each entry may still be wrong by itself.
    pub fn entries(self, action: &str, max: usize) -> Result<Vec<(&'a str, Self)>, Fault> {
        let entries = match self.get("Entries") {
            None => &[][..],
            Some(Value::Array(entries)) => entries,
            Some(other) => return Err(not(other, "Entries", "Must be a list.")),
        };
        if entries.is_empty() {
            let text = format!("There should be at least one {action}RequestEntry in the request.");
            return Err(Fault::new(fault::EMPTY_BATCH, text));
        }
        if entries.len() > max {
            let text = format!(
                "Maximum number of entries per request are {max}. You have sent {}.",
                entries.len()
            );
            return Err(Fault::new(fault::TOO_MANY_ENTRIES, text));
        }
        let mut all: Vec<(&str, Self)> = Vec::with_capacity(entries.len());
        for entry in entries {
            let Value::Object(entry) = entry else {
                return Err(not(entry, "Entries", "Must be a list of structures."));
            };
            let id = Self::from(entry).text("Id")?.unwrap_or_default();
            let plain = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
            if !(1..=80).contains(&id.len()) || !id.chars().all(plain) {
                let text = "A batch entry id can only contain alphanumeric characters, hyphens and underscores. It can be at most 80 \
                            letters long.";
                return Err(Fault::new(fault::BATCH_ID, text));
            }
            if all.iter().any(|(known, _)| *known == id) {
                return Err(Fault::new(
                    fault::IDS_NOT_DISTINCT,
                    format!("Id {id} repeated."),
                ));
            }
            all.push((id, Self::from(entry)));
        }
        Ok(all)
    }

    /// Attributes of a message.
    pub fn attributes(self, member: &str) -> Result<Attributes, Fault> {
        let mut all = Attributes::new();
        let Some(given) = self.object(member)? else {
            return Ok(all);
        };
        if given.len() > ATTRIBUTES_MAX {
            let text = format!(
                "Number of message attributes [{}] exceeds the allowed maximum [{ATTRIBUTES_MAX}].",
                given.len()
            );
            return Err(Fault::new(fault::VALUE, text));
        }
        for (name, value) in given {
            all.insert(name.to_owned(), attribute(name, value)?);
        }
        Ok(all)
    }
}

/// One attribute of a message.
pub fn attribute(name: &str, value: &Value) -> Result<Attribute, Fault> {
    let reserved = ["aws.", "amazon."];
    let lower = name.to_ascii_lowercase();
    if !attributes::is_name(name) || reserved.iter().any(|begin| lower.starts_with(begin)) {
        let text = format!(
            "The message attribute name '{name}' is invalid. Attribute name can contain A-Z, a-z, 0-9, underscore (_), hyphen (-), \
             and period (.) characters."
        );
        return Err(Fault::new(fault::VALUE, text));
    }
    match value {
        Value::Object(value) => typed(name, value.into()),
        _ => Err(not(value, name, "Must be a structure.")),
    }
}

fn typed(name: &str, given: Fields<'_>) -> Result<Attribute, Fault> {
    let wrong = |why: &str| {
        Fault::new(
            fault::VALUE,
            format!("The message attribute '{name}' {why}"),
        )
    };
    let kind = given.text("DataType")?.filter(|kind| !kind.is_empty());
    let kind = kind.ok_or_else(|| wrong("must contain a non-empty message attribute type."))?;
    if kind.len() > KIND_BYTES_MAX || !xml::can_say(kind) {
        return Err(wrong("has an invalid message attribute type."));
    }
    let base = kind.split('.').next().unwrap_or_default();
    let empty = || {
        wrong(&format!(
            "must contain a non-empty message attribute value for message attribute type '{kind}'."
        ))
    };
    let binary = base == "Binary";
    let value = match base {
        "String" | "Number" => {
            let text = given.text("StringValue")?.filter(|text| !text.is_empty());
            let text = text.ok_or_else(empty)?;
            if !xml::can_say(text) {
                return Err(Fault::new(
                    fault::CONTENTS,
                    format!("The message attribute '{name}' has characters that are not allowed."),
                ));
            }
            if base == "Number" && !text.parse::<f64>().is_ok_and(f64::is_finite) {
                return Err(wrong(&format!(
                    "has a value that is no number: '{}'.",
                    text.chars().take(50).collect::<String>()
                )));
            }
            text.as_bytes().to_vec()
        }
        "Binary" => {
            let text = given.text("BinaryValue")?.filter(|text| !text.is_empty());
            let bytes = STANDARD.decode(text.ok_or_else(empty)?);
            bytes.map_err(|_| wrong("has a BinaryValue that is not base64."))?
        }
        _ => {
            return Err(wrong(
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

/// Attributes as they are answered.
pub fn shown(attributes: &Attributes) -> serde_json::Value {
    let one = |attribute: &Attribute| {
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
        .map(|(name, attribute)| (name.clone(), one(attribute)));
    pairs.collect()
}

#[cfg(test)]
mod test {
    use serde_json::{Value, json};

    use super::*;
    use crate::sqs::Members;
    use crate::wire::test::asked;

    fn fields(value: Value) -> Members {
        Members::of(asked(
            "POST",
            "/",
            &[("x-amz-target", "")],
            &value.to_string(),
        ))
        .unwrap()
    }

    #[test]
    fn a_number_may_be_a_text_and_has_a_range() {
        let map =
            fields(json!({"DelaySeconds": "901", "a": 5, "b": "5", "c": -1, "d": 1.5, "e": []}));
        let fault = map.fields().number("DelaySeconds", 0..=900).unwrap_err();
        assert_eq!(
            fault.text,
            "Value 901 for parameter DelaySeconds is invalid. Reason: DelaySeconds must be >= 0 and <= 900."
        );
        for (name, want) in [("a", Ok(Some(5))), ("b", Ok(Some(5))), ("none", Ok(None))] {
            assert_eq!(map.fields().number(name, 0..=9), want);
        }
        for name in ["c", "d", "e"] {
            assert_eq!(
                map.fields().number(name, 0..=9).unwrap_err().kind,
                fault::VALUE
            );
        }
    }

    #[test]
    fn an_attribute_is_of_a_known_type_with_a_value_that_fits() {
        let read = |value: Value| {
            let map = fields(json!({"MessageAttributes": {"n": value}}));
            map.fields().attributes("MessageAttributes")
        };
        let good = json!({"DataType": "Number.int", "StringValue": "42"});
        assert_eq!(read(good.clone()).unwrap()["n"].value, b"42");
        assert_eq!(shown(&read(good.clone()).unwrap()), json!({"n": good}));
        let bytes = json!({"DataType": "Binary", "BinaryValue": "AP8="});
        assert_eq!(read(bytes.clone()).unwrap()["n"].value, [0, 255]);
        assert_eq!(shown(&read(bytes.clone()).unwrap()), json!({"n": bytes}));
        for wrong in [
            json!({}),
            json!({"DataType": "String"}),
            json!({"DataType": "String", "StringValue": ""}),
            json!({"DataType": "Number", "StringValue": "four"}),
            json!({"DataType": "Binary", "BinaryValue": "?"}),
            json!({"DataType": "Text", "StringValue": "a"}),
            json!("a"),
        ] {
            assert_eq!(
                read(wrong.clone()).unwrap_err().kind,
                fault::VALUE,
                "{wrong}"
            );
        }
    }

    #[test]
    fn a_batch_has_entries_with_ids_of_their_own() {
        let kind = |entries: Value| {
            let map = fields(json!({"Entries": entries}));
            let read = map.fields().entries("SendMessageBatch", 2);
            read.map(|entries| entries.len())
                .map_err(|fault| fault.kind)
        };
        assert_eq!(kind(json!([{"Id": "a"}, {"Id": "b"}])), Ok(2));
        assert_eq!(kind(json!([])), Err(fault::EMPTY_BATCH));
        assert_eq!(
            kind(json!([{"Id": "a"}, {"Id": "a"}])),
            Err(fault::IDS_NOT_DISTINCT)
        );
        assert_eq!(
            kind(json!([{"Id": "a"}, {"Id": "b"}, {"Id": "c"}])),
            Err(fault::TOO_MANY_ENTRIES)
        );
        for id in ["", "a b", &"i".repeat(81)] {
            assert_eq!(kind(json!([{"Id": id}])), Err(fault::BATCH_ID), "{id}");
        }
        assert_eq!(kind(json!("a")), Err(fault::VALUE));
    }
}
