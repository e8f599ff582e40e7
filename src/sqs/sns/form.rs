//! SNS's wire form: parameters with dots as an object of JSON, and answers of JSON as XML.
//!
//! `Tags.member.1.Key=a` is a list, `Attributes.entry.1.key=a&Attributes.entry.1.value=b` a map, and so is what has `Name` and
//! `Value`. Limits: [`PARTS_MAX`] parts of a name; what lies deeper is no parameter of SNS's.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::xml::{element, text};

const NAMESPACE: &str = "http://sns.amazonaws.com/doc/2010-03-31/";
const PARTS_MAX: usize = 8;

/// Parameters by the parts of their names.
#[derive(Default)]
struct Tree {
    value: Option<String>,
    parts: BTreeMap<String, Tree>,
}

impl Tree {
    fn put<'a>(&mut self, mut parts: impl Iterator<Item = &'a str>, value: &str) {
        match parts.next() {
            Some(part) => self
                .parts
                .entry(part.to_owned())
                .or_default()
                .put(parts, value),
            None => self.value = self.value.take().or_else(|| Some(value.to_owned())),
        }
    }

    /// What stands under numbers, in their order.
    fn numbered(self) -> Vec<Self> {
        let items = self.parts.into_iter();
        let items = items.filter_map(|(number, item)| Some((number.parse::<u32>().ok()?, item)));
        let items: BTreeMap<u32, Self> = items.collect();
        items.into_values().collect()
    }

    fn pair(mut self) -> Option<(String, Value)> {
        let mut part = |names: [&str; 2]| {
            let [first, second] = names.map(|name| self.parts.remove(name));
            first.or(second)
        };
        let key = part(["key", "Name"])?.value?;
        let value = part(["value", "Value"]).map_or(Value::from(""), Self::read);
        Some((key, value))
    }

    fn read(mut self) -> Value {
        if let Some(items) = self.parts.remove("member") {
            return items.numbered().into_iter().map(Self::read).collect();
        }
        if let Some(items) = self.parts.remove("entry") {
            return Value::Object(
                items
                    .numbered()
                    .into_iter()
                    .filter_map(Self::pair)
                    .collect(),
            );
        }
        match self.value {
            Some(value) => Value::from(value),
            None => {
                let members = self.parts.into_iter();
                Value::Object(members.map(|(name, part)| (name, part.read())).collect())
            }
        }
    }
}

/// Parameters as members.
pub fn members(parameters: &[(String, String)]) -> Map<String, Value> {
    let mut tree = Tree::default();
    for (name, value) in parameters {
        if name.split('.').count() <= PARTS_MAX {
            tree.put(name.split('.'), value);
        }
    }
    let members = tree.parts.into_iter();
    members.map(|(name, part)| (name, part.read())).collect()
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

/// A good answer.
pub fn answer(action: &str, members: &Map<String, Value>, request: &str) -> String {
    let mut out = format!("<{action}Response xmlns=\"{NAMESPACE}\">");
    element(&mut out, &format!("{action}Result"), |out| {
        members
            .iter()
            .for_each(|(member, value)| write(out, member, value));
    });
    element(&mut out, "ResponseMetadata", |out| {
        text(out, "RequestId", request);
    });
    out.push_str(&format!("</{action}Response>"));
    out
}

/// A fault.
pub fn fault(senders: bool, code: &str, why: &str, request: &str) -> String {
    let mut out = format!("<ErrorResponse xmlns=\"{NAMESPACE}\">");
    element(&mut out, "Error", |out| {
        text(out, "Type", if senders { "Sender" } else { "Receiver" });
        text(out, "Code", code);
        text(out, "Message", why);
    });
    text(&mut out, "RequestId", request);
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
        let want = json!({
            "TopicArn": "t",
            "Tags": [{"Key": "a", "Value": "1"}, {"Key": "b"}, {"Key": "c"}],
            "Attributes": {"DisplayName": "x.y", "Policy": ""},
            "E": [{"MessageAttributes": {"n": {"DataType": "String", "StringValue": "v"}}}],
        });
        assert_eq!(Value::Object(members(&pairs)), want);
    }

    #[test]
    fn answers_have_members_and_entries() {
        let said = json!({"Topics": [{"TopicArn": "a&b"}], "Attributes": {"Owner": "1"}});
        let out = answer("X", said.as_object().unwrap(), "r");
        let want = "<XResult><Attributes><entry><key>Owner</key><value>1</value></entry></Attributes><Topics><member>\
                    <TopicArn>a&amp;b</TopicArn></member></Topics></XResult><ResponseMetadata><RequestId>r</RequestId>";
        assert!(out.contains(want), "{out}");
    }
}
