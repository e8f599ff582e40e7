//! SNS's wire format: converts dotted parameters to a JSON object, and JSON results to XML.
//!
//! `Tags.member.1.Key=a` is a list. `Attributes.entry.1.key=a&Attributes.entry.1.value=b` is a map, whose entries may also use `Name` and
//! `Value`. Names with more than [`PARTS_MAX`] segments are ignored, because no SNS parameter is that deep.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::error::fault_side;
use crate::xml::{element, text};

const NAMESPACE: &str = "http://sns.amazonaws.com/doc/2010-03-31/";
const PARTS_MAX: usize = 8;

/// Parameters as a tree, keyed by the segments of their names.
#[derive(Default)]
struct Tree {
    value: Option<String>,
    parts: BTreeMap<String, Tree>,
}

impl Tree {
    fn insert<'a>(&mut self, mut parts: impl Iterator<Item = &'a str>, value: &str) {
        match parts.next() {
            Some(part) => self
                .parts
                .entry(part.to_owned())
                .or_default()
                .insert(parts, value),
            None => self.value = self.value.take().or_else(|| Some(value.to_owned())),
        }
    }

    /// Returns the children with numeric keys, in numeric order.
    fn into_ordered_items(self) -> impl Iterator<Item = Self> {
        let items = self.parts.into_iter();
        let items = items.filter_map(|(number, item)| Some((number.parse::<u32>().ok()?, item)));
        let items: BTreeMap<u32, Self> = items.collect();
        items.into_values()
    }

    fn into_entry(mut self) -> Option<(String, Value)> {
        let mut part = |names: [&str; 2]| {
            let [first, second] = names.map(|name| self.parts.remove(name));
            first.or(second)
        };
        let key = part(["key", "Name"])?.value?;
        let value = part(["value", "Value"]).map_or(Value::from(""), Self::into_json);
        Some((key, value))
    }

    fn into_json(mut self) -> Value {
        if let Some(items) = self.parts.remove("member") {
            return items.into_ordered_items().map(Self::into_json).collect();
        }
        if let Some(items) = self.parts.remove("entry") {
            return Value::Object(
                items
                    .into_ordered_items()
                    .filter_map(Self::into_entry)
                    .collect(),
            );
        }
        match self.value {
            Some(value) => Value::from(value),
            None => Value::Object(self.into_fields()),
        }
    }

    fn into_fields(self) -> Map<String, Value> {
        let parts = self.parts.into_iter();
        parts.map(|(name, part)| (name, part.into_json())).collect()
    }
}

/// Converts parameters to a JSON object.
pub fn parameter_fields(parameters: &[(String, String)]) -> Map<String, Value> {
    let mut tree = Tree::default();
    for (name, value) in parameters {
        if name.split('.').count() <= PARTS_MAX {
            tree.insert(name.split('.'), value);
        }
    }
    tree.into_fields()
}

fn write(out: &mut String, name: &str, value: &Value) {
    match value {
        Value::Array(items) => element(out, name, |out| {
            items.iter().for_each(|item| write(out, "member", item));
        }),
        Value::Object(pairs) if name == "Attributes" => element(out, name, |out| {
            for (key, value) in pairs {
                element(out, "entry", |out| {
                    text(out, "key", key);
                    write(out, "value", value);
                });
            }
        }),
        Value::Object(members) => element(out, name, |out| {
            members
                .iter()
                .for_each(|(member, value)| write(out, member, value));
        }),
        Value::String(string) => text(out, name, string),
        other => text(out, name, &other.to_string()),
    }
}

/// Formats a successful response.
pub fn response_xml(action: &str, members: &Map<String, Value>, request_id: &str) -> String {
    let mut out = format!("<{action}Response xmlns=\"{NAMESPACE}\">");
    element(&mut out, &format!("{action}Result"), |out| {
        members
            .iter()
            .for_each(|(member, value)| write(out, member, value));
    });
    element(&mut out, "ResponseMetadata", |out| {
        text(out, "RequestId", request_id);
    });
    out.push_str(&format!("</{action}Response>"));
    out
}

/// Formats an error response.
pub fn error_xml(client_error: bool, code: &str, message: &str, request_id: &str) -> String {
    let mut out = format!("<ErrorResponse xmlns=\"{NAMESPACE}\">");
    element(&mut out, "Error", |out| {
        text(out, "Type", fault_side(client_error));
        text(out, "Code", code);
        text(out, "Message", message);
    });
    text(&mut out, "RequestId", request_id);
    out.push_str("</ErrorResponse>");
    out
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    #[test]
    fn parameters_are_lists_and_maps() {
        let pairs = [
            ("TopicArn", "t"),
            ("Tags.member.2.Key", "b"),
            ("Tags.member.10.Key", "c"),
            ("Tags.member.1.Key", "a"),
            ("Tags.member.1.Value", "1"),
            ("Attributes.entry.1.key", "DisplayName"),
            ("Attributes.entry.1.value", "x.y"),
            ("Attributes.entry.2.key", "Policy"),
            ("E.member.1.MessageAttributes.entry.1.Name", "n"),
            (
                "E.member.1.MessageAttributes.entry.1.Value.DataType",
                "String",
            ),
            (
                "E.member.1.MessageAttributes.entry.1.Value.StringValue",
                "v",
            ),
            ("a.b.c.d.e.f.g.h.i", "too deep"),
        ];
        let pairs = pairs.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let expected = json!({
            "TopicArn": "t",
            "Tags": [{"Key": "a", "Value": "1"}, {"Key": "b"}, {"Key": "c"}],
            "Attributes": {"DisplayName": "x.y", "Policy": ""},
            "E": [{"MessageAttributes": {"n": {"DataType": "String", "StringValue": "v"}}}],
        });
        assert_eq!(Value::Object(parameter_fields(&pairs)), expected);
    }

    #[test]
    fn responses_use_member_and_entry_elements() {
        let result = json!({"Topics": [{"TopicArn": "a&b"}], "Attributes": {"Owner": "1"}});
        let out = response_xml("X", result.as_object().unwrap(), "r");
        let expected = "<XResult><Attributes><entry><key>Owner</key><value>1</value></entry></Attributes><Topics><member>\
                    <TopicArn>a&amp;b</TopicArn></member></Topics></XResult><ResponseMetadata><RequestId>r</RequestId>";
        assert!(out.contains(expected), "{out}");
    }
}
