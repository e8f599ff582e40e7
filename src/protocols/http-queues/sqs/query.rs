//! The SQS query protocol: converts its parameters to the JSON protocol's fields, and JSON results to XML.
//!
//! Parameters use indexes where JSON uses nesting: `Attribute.1.Name=VisibilityTimeout&Attribute.1.Value=5`. Indexes may have gaps. Unknown
//! parameters are kept as strings and ignored.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::error::fault_side;
use crate::xml::{element, text};

/// How a numbered parameter is written.
enum Shape {
    /// `X.1=a`.
    List,
    /// `X.1.Name=a&X.1.Value=b`, with these two field names.
    Pairs(&'static str, &'static str),
    /// `X.1.Name=a&X.1.Value.DataType=b&…`.
    Typed,
}

const NUMBERED: [(&str, &str, Shape); 12] = [
    ("Attribute", "Attributes", Shape::Pairs("Name", "Value")),
    ("Tag", "Tags", Shape::Pairs("Key", "Value")),
    ("Tags", "Tags", Shape::Pairs("Key", "Value")),
    ("TagKey", "TagKeys", Shape::List),
    ("AttributeName", "AttributeNames", Shape::List),
    (
        "MessageSystemAttributeName",
        "MessageSystemAttributeNames",
        Shape::List,
    ),
    ("MessageAttributeName", "MessageAttributeNames", Shape::List),
    ("MessageAttribute", "MessageAttributes", Shape::Typed),
    (
        "MessageSystemAttribute",
        "MessageSystemAttributes",
        Shape::Typed,
    ),
    ("AWSAccountId", "AWSAccountIds", Shape::List),
    ("ActionName", "Actions", Shape::List),
    ("Entries", "Entries", Shape::List),
];
const ENTRY: &str = "RequestEntry";

type Pair<'a> = (&'a str, &'a str);

fn value_of<'a>(pairs: &[Pair<'a>], name: &str) -> Option<&'a str> {
    let found = pairs.iter().find(|(known, _)| *known == name);
    found.map(|(_, value)| *value)
}

/// Converts parameters to the fields of the JSON protocol.
pub fn members(pairs: &[Pair<'_>]) -> Map<String, Value> {
    fields(pairs, false)
}

/// Converts the parameters of a request or of one of its entries. An entry has no entries, which bounds the recursion.
fn fields(pairs: &[Pair<'_>], is_entry: bool) -> Map<String, Value> {
    let mut members = Map::new();
    let mut numbered: BTreeMap<&str, BTreeMap<u32, Vec<Pair<'_>>>> = BTreeMap::new();
    for (name, value) in pairs {
        let indexed = name.split_once('.').and_then(|(head, rest)| {
            let (number, rest) = rest.split_once('.').unwrap_or((rest, ""));
            Some((head, number.parse::<u32>().ok()?, rest))
        });
        // A list's only member may lack its number.
        let (head, rest) = name.split_once('.').unwrap_or((name, ""));
        let is_list = NUMBERED.iter().any(|(known, ..)| *known == head) || head.ends_with(ENTRY);
        match indexed
            .or((is_list && !(rest.is_empty() && value.is_empty())).then_some((head, 0, rest)))
        {
            Some((head, number, rest)) => {
                let items = numbered.entry(head).or_default();
                items.entry(number).or_default().push((rest, value));
            }
            None => {
                members.insert((*name).to_owned(), Value::from(*value));
            }
        }
    }
    for (head, items) in numbered {
        if head.ends_with(ENTRY) && !is_entry {
            let entries = items
                .values()
                .map(|pairs| Value::Object(fields(pairs, true)));
            members.insert("Entries".to_owned(), entries.collect());
        } else if let Some((_, member, shape)) = NUMBERED.iter().find(|(name, ..)| *name == head) {
            members.insert((*member).to_owned(), collect_items(shape, &items));
        }
    }
    members
}

fn collect_items(shape: &Shape, items: &BTreeMap<u32, Vec<Pair<'_>>>) -> Value {
    match shape {
        Shape::List => {
            let texts = items.values().filter_map(|pairs| value_of(pairs, ""));
            texts.map(Value::from).collect()
        }
        Shape::Pairs(key, value) => {
            let pair = |pairs: &Vec<Pair<'_>>| {
                let text = value_of(pairs, value).unwrap_or_default();
                Some((value_of(pairs, key)?.to_owned(), Value::from(text)))
            };
            Value::Object(items.values().filter_map(pair).collect())
        }
        Shape::Typed => {
            let typed = |pairs: &Vec<Pair<'_>>| {
                let parts = pairs.iter();
                let parts = parts.filter_map(|(name, text)| {
                    Some((name.strip_prefix("Value.")?.to_owned(), Value::from(*text)))
                });
                Some((
                    value_of(pairs, "Name")?.to_owned(),
                    Value::Object(parts.collect()),
                ))
            };
            Value::Object(items.values().filter_map(typed).collect())
        }
    }
}

/// Returns a field's XML element name and, for a map, the name of its key element.
pub fn element_of<'a>(member: &'a str, action: &str) -> (Cow<'a, str>, &'static str) {
    let (name, key) = match member {
        "QueueUrls" | "queueUrls" => ("QueueUrl", ""),
        "Messages" => ("Message", ""),
        "Attributes" => ("Attribute", "Name"),
        "MessageAttributes" => ("MessageAttribute", "Name"),
        "Tags" => ("Tag", "Key"),
        "Failed" => ("BatchResultErrorEntry", ""),
        "Successful" | "Results" => return (format!("{action}ResultEntry").into(), ""),
        other => (other, ""),
    };
    (name.into(), key)
}

/// Writes a field as XML.
pub fn write(out: &mut String, member: &str, value: &Value, action: &str) {
    let (name, key) = element_of(member, action);
    match value {
        Value::Array(items) => {
            for item in items {
                write_one(out, &name, item, action);
            }
        }
        Value::Object(pairs) if !key.is_empty() => {
            for (one, value) in pairs {
                element(out, &name, |out| {
                    text(out, key, one);
                    write_one(out, "Value", value, action);
                });
            }
        }
        value => write_one(out, &name, value, action),
    }
}

fn write_one(out: &mut String, name: &str, value: &Value, action: &str) {
    match value {
        Value::Object(members) => element(out, name, |out| {
            members
                .iter()
                .for_each(|(member, value)| write(out, member, value, action));
        }),
        Value::String(string) => text(out, name, string),
        other => text(out, name, &other.to_string()),
    }
}

const NAMESPACE: &str = "http://queue.amazonaws.com/doc/2012-11-05/";

/// Formats a successful response. Without `result`, there is no result element.
pub fn response_xml(action: &str, result: Option<&str>, request_id: &str) -> String {
    let mut out = format!("<?xml version=\"1.0\"?><{action}Response xmlns=\"{NAMESPACE}\">");
    if let Some(result) = result {
        element(&mut out, &format!("{action}Result"), |out| {
            out.push_str(result)
        });
    }
    element(&mut out, "ResponseMetadata", |out| {
        text(out, "RequestId", request_id)
    });
    out.push_str(&format!("</{action}Response>"));
    out
}

/// Formats an error response.
pub fn error_xml(client_error: bool, code: &str, message: &str, request_id: &str) -> String {
    let mut out = format!("<?xml version=\"1.0\"?><ErrorResponse xmlns=\"{NAMESPACE}\">");
    element(&mut out, "Error", |out| {
        text(out, "Type", fault_side(client_error));
        text(out, "Code", code);
        text(out, "Message", message);
        out.push_str("<Detail/>");
    });
    text(&mut out, "RequestId", request_id);
    out.push_str("</ErrorResponse>");
    out
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;
    use crate::sqs::{ResponseWriter, WireProtocol};

    #[test]
    fn parameters_convert_to_the_json_protocol_fields() {
        let pairs = [
            ("QueueUrl", "http://x/0/q"),
            ("Attribute.2.Name", "DelaySeconds"),
            ("Attribute.1.Name", "VisibilityTimeout"),
            ("Attribute.1.Value", "5"),
            ("Attribute.2.Value", "0"),
            ("AttributeName.1", "All"),
            ("SendMessageBatchRequestEntry.10.Id", "z"),
            ("SendMessageBatchRequestEntry.2.Id", "a"),
            (
                "SendMessageBatchRequestEntry.2.MessageAttribute.1.Name",
                "n",
            ),
            (
                "SendMessageBatchRequestEntry.2.MessageAttribute.1.Value.DataType",
                "Number",
            ),
            (
                "SendMessageBatchRequestEntry.2.MessageAttribute.1.Value.StringValue",
                "42",
            ),
            ("Tag.1.Key", "k"),
            ("Tag.1.Value", "v"),
        ];
        let expected = json!({
            "QueueUrl": "http://x/0/q",
            "Attributes": {"VisibilityTimeout": "5", "DelaySeconds": "0"},
            "AttributeNames": ["All"],
            "Entries": [
                {"Id": "a", "MessageAttributes": {"n": {"DataType": "Number", "StringValue": "42"}}},
                {"Id": "z"},
            ],
            "Tags": {"k": "v"},
        });
        assert_eq!(Value::Object(members(&pairs)), expected);
    }

    #[test]
    fn deeply_nested_entries_do_not_overflow_the_stack() {
        let name = "RequestEntry.1.".repeat(200_000) + "Id";
        assert_eq!(
            Value::Object(members(&[(&name, "a")])),
            json!({"Entries": [{}]})
        );
    }

    #[test]
    fn lists_are_written_as_repeated_elements() {
        let members = json!({"Messages": [{
            "Body": "a<b",
            "Attributes": {"SentTimestamp": "1"},
            "MessageAttributes": {"n": {"DataType": "Number", "StringValue": "42"}},
        }]});
        let mut writer = ResponseWriter::new(WireProtocol::SqsQuery, "ReceiveMessage", 0);
        writer.list("Messages", [&members["Messages"][0]], |writer, one| {
            writer.value("Attributes", &one["Attributes"]);
            writer.text("Body", one["Body"].as_str().unwrap());
            writer.value("MessageAttributes", &one["MessageAttributes"]);
        });
        let out = String::from_utf8(writer.into_body("r")).unwrap();
        let expected = "<ReceiveMessageResult><Message><Attribute><Name>SentTimestamp</Name><Value>1</Value></Attribute><Body>a&lt;b</Body>\
                    <MessageAttribute><Name>n</Name><Value><DataType>Number</DataType><StringValue>42</StringValue></Value>\
                    </MessageAttribute></Message></ReceiveMessageResult><ResponseMetadata><RequestId>r</RequestId></ResponseMetadata>";
        assert!(out.contains(expected), "{out}");
        let failed =
            json!({"Successful": [{"Id": "a"}], "Failed": [{"Id": "b", "SenderFault": true}]});
        let writer = ResponseWriter::new(WireProtocol::SqsQuery, "DeleteMessageBatch", 0)
            .with_fields(failed.as_object().unwrap());
        let out = String::from_utf8(writer.into_body("r")).unwrap();
        let expected = "<BatchResultErrorEntry><Id>b</Id><SenderFault>true</SenderFault></BatchResultErrorEntry>\
                    <DeleteMessageBatchResultEntry><Id>a</Id></DeleteMessageBatchResultEntry>";
        assert!(out.contains(expected), "{out}");
        assert!(!response_xml("DeleteQueue", None, "r").contains("Result"));
    }

    #[test]
    fn the_only_member_of_a_list_needs_no_number() {
        let fields = members(&[
            ("AttributeName", "All"),
            ("Attribute.Name", "DelaySeconds"),
            ("Attribute.Value", "5"),
        ]);
        assert_eq!(
            Value::Object(fields),
            json!({"AttributeNames": ["All"], "Attributes": {"DelaySeconds": "5"}})
        );
    }
}
