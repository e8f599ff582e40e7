//! The query form: its parameters as the members of the JSON form, and answers of the JSON form as its XML.
//!
//! Parameters say by numbers what JSON says by nesting: `Attribute.1.Name=VisibilityTimeout&Attribute.1.Value=5`. Limits: numbers
//! need not be without a gap; what is not known is kept as a text, and ignored.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::xml::{element, text};

/// How a numbered parameter is written.
enum Shape {
    /// `X.1=a`.
    List,
    /// `X.1.Name=a&X.1.Value=b`, by these two names.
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

/// Parameters as members.
pub fn members(pairs: &[Pair<'_>]) -> Map<String, Value> {
    let mut members = Map::new();
    let mut numbered: BTreeMap<&str, BTreeMap<u32, Vec<Pair<'_>>>> = BTreeMap::new();
    for (name, value) in pairs {
        let place = name.split_once('.').and_then(|(head, rest)| {
            let (number, rest) = rest.split_once('.').unwrap_or((rest, ""));
            Some((head, number.parse::<u32>().ok()?, rest))
        });
        match place {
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
        if head.ends_with(ENTRY) {
            let entries = items
                .values()
                .map(|pairs| Value::Object(self::members(pairs)));
            members.insert("Entries".to_owned(), entries.collect());
        } else if let Some((_, member, shape)) = NUMBERED.iter().find(|(name, ..)| *name == head) {
            members.insert((*member).to_owned(), gathered(shape, &items));
        }
    }
    members
}

fn gathered(shape: &Shape, items: &BTreeMap<u32, Vec<Pair<'_>>>) -> Value {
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

/// A member's element, where it is not called as the member.
pub fn element_of<'a>(
    member: &'a str,
    action: &str,
) -> (std::borrow::Cow<'a, str>, &'static str, &'static str) {
    let (name, key) = match member {
        "QueueUrls" | "queueUrls" => ("QueueUrl", ""),
        "Messages" => ("Message", ""),
        "Attributes" => ("Attribute", "Name"),
        "MessageAttributes" => ("MessageAttribute", "Name"),
        "Tags" => ("Tag", "Key"),
        "Failed" => ("BatchResultErrorEntry", ""),
        "Successful" => return (format!("{action}ResultEntry").into(), "", ""),
        "Results" => return (format!("{action}ResultEntry").into(), "", ""),
        other => (other, ""),
    };
    (name.into(), key, "Value")
}

/// A member as XML.
pub fn write(out: &mut String, member: &str, value: &Value, action: &str) {
    let (name, key, inner) = element_of(member, action);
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
                    write_one(out, inner, value, action);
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

/// A good answer; one that says nothing has no result.
pub fn answer(action: &str, result: Option<&str>, request: &str) -> String {
    let mut out = format!("<?xml version=\"1.0\"?><{action}Response xmlns=\"{NAMESPACE}\">");
    if let Some(result) = result {
        element(&mut out, &format!("{action}Result"), |out| {
            out.push_str(result)
        });
    }
    element(&mut out, "ResponseMetadata", |out| {
        text(out, "RequestId", request)
    });
    out.push_str(&format!("</{action}Response>"));
    out
}

/// A fault.
pub fn fault(senders: bool, code: &str, why: &str, request: &str) -> String {
    let mut out = format!("<?xml version=\"1.0\"?><ErrorResponse xmlns=\"{NAMESPACE}\">");
    element(&mut out, "Error", |out| {
        text(out, "Type", if senders { "Sender" } else { "Receiver" });
        text(out, "Code", code);
        text(out, "Message", why);
        out.push_str("<Detail/>");
    });
    text(&mut out, "RequestId", request);
    out.push_str("</ErrorResponse>");
    out
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;
    use crate::sqs::{Form, Said};

    #[test]
    fn parameters_are_the_members_of_the_other_form() {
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
        let want = json!({
            "QueueUrl": "http://x/0/q",
            "Attributes": {"VisibilityTimeout": "5", "DelaySeconds": "0"},
            "AttributeNames": ["All"],
            "Entries": [
                {"Id": "a", "MessageAttributes": {"n": {"DataType": "Number", "StringValue": "42"}}},
                {"Id": "z"},
            ],
            "Tags": {"k": "v"},
        });
        assert_eq!(Value::Object(members(&pairs)), want);
    }

    #[test]
    fn an_answer_repeats_flat_elements() {
        let members = json!({"Messages": [{
            "Body": "a<b",
            "Attributes": {"SentTimestamp": "1"},
            "MessageAttributes": {"n": {"DataType": "Number", "StringValue": "42"}},
        }]});
        let mut said = Said::new(Form::SqsQuery, "ReceiveMessage", 0);
        said.list("Messages", [&members["Messages"][0]], |said, one| {
            said.value("Attributes", &one["Attributes"]);
            said.text("Body", one["Body"].as_str().unwrap());
            said.value("MessageAttributes", &one["MessageAttributes"]);
        });
        let out = String::from_utf8(said.body("r")).unwrap();
        let want = "<ReceiveMessageResult><Message><Attribute><Name>SentTimestamp</Name><Value>1</Value></Attribute><Body>a&lt;b</Body>\
                    <MessageAttribute><Name>n</Name><Value><DataType>Number</DataType><StringValue>42</StringValue></Value>\
                    </MessageAttribute></Message></ReceiveMessageResult><ResponseMetadata><RequestId>r</RequestId></ResponseMetadata>";
        assert!(out.contains(want), "{out}");
        let failed =
            json!({"Successful": [{"Id": "a"}], "Failed": [{"Id": "b", "SenderFault": true}]});
        let said =
            Said::new(Form::SqsQuery, "DeleteMessageBatch", 0).with(failed.as_object().unwrap());
        let out = String::from_utf8(said.body("r")).unwrap();
        let want = "<BatchResultErrorEntry><Id>b</Id><SenderFault>true</SenderFault></BatchResultErrorEntry>\
                    <DeleteMessageBatchResultEntry><Id>a</Id></DeleteMessageBatchResultEntry>";
        assert!(out.contains(want), "{out}");
        assert!(!answer("DeleteQueue", None, "r").contains("Result"));
    }
}
