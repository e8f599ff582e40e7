//! Writes an action's response field by field, in the request's protocol.
//!
//! Strings are written directly into the output, without an intermediate map or copy. XML element names are in [`super::query`].

use json_escape_simd::escape_into;
use serde_json::{Map, Value};

use super::query;
use crate::wire::WireProtocol;
use crate::xml;

/// A partly written response.
#[derive(Debug)]
pub enum ResponseWriter {
    /// A JSON object that has not been closed yet.
    Json(Vec<u8>),
    /// The content of the result element, and the action's name.
    Xml(String, &'static str),
}

/// Writes a JSON key. Keys are fixed names, so they need no escaping.
fn write_key(out: &mut Vec<u8>, name: &str) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

impl ResponseWriter {
    /// Creates an empty response with capacity for `bytes`.
    pub fn new(form: WireProtocol, action: &'static str, bytes: usize) -> Self {
        if form != WireProtocol::SqsJson {
            return Self::Xml(String::with_capacity(bytes), action);
        }
        let mut out = Vec::with_capacity(bytes);
        out.push(b'{');
        Self::Json(out)
    }

    pub fn text(&mut self, name: &'static str, text: &str) {
        match self {
            Self::Json(out) => {
                write_key(out, name);
                escape_into(text, out);
            }
            Self::Xml(out, _) => xml::text(out, name, text),
        }
    }

    pub fn value(&mut self, name: &str, value: &Value) {
        match self {
            Self::Json(out) => {
                write_key(out, name);
                out.extend_from_slice(value.to_string().as_bytes());
            }
            Self::Xml(out, action) => query::write(out, name, value, action),
        }
    }

    pub fn with_fields(mut self, members: &Map<String, Value>) -> Self {
        members
            .iter()
            .for_each(|(name, value)| self.value(name, value));
        self
    }

    /// Writes a list. `write_item` writes each item's fields.
    pub fn list<T>(
        &mut self,
        name: &'static str,
        items: impl IntoIterator<Item = T>,
        mut write_item: impl FnMut(&mut Self, T),
    ) {
        match self {
            Self::Json(out) => {
                write_key(out, name);
                out.push(b'[');
                for (at, item) in items.into_iter().enumerate() {
                    self.raw(&[if at == 0 { "{" } else { ",{" }]);
                    write_item(self, item);
                    self.raw(&["}"]);
                }
                self.raw(&["]"]);
            }
            Self::Xml(_, action) => {
                let (name, _) = query::element_of(name, action);
                for item in items {
                    self.raw(&["<", &name, ">"]);
                    write_item(self, item);
                    self.raw(&["</", &name, ">"]);
                }
            }
        }
    }

    #[inline]
    fn raw(&mut self, raw: &[&str]) {
        for piece in raw {
            match self {
                Self::Json(out) => out.extend_from_slice(piece.as_bytes()),
                Self::Xml(out, _) => out.push_str(piece),
            }
        }
    }

    /// Completes the response and returns its body.
    pub fn into_body(self, request_id: &str) -> Vec<u8> {
        match self {
            Self::Json(mut out) => {
                out.push(b'}');
                out
            }
            Self::Xml(result, action) => {
                query::response_xml(action, Some(&result), request_id).into()
            }
        }
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn any_text_round_trips_through_the_json(text in r#"(?s)(.|["{\\\x00-\x1f]|x{40}){0,60}"#) {
            let mut writer = ResponseWriter::new(WireProtocol::SqsJson, "ReceiveMessage", 0);
            writer.list("Messages", [true, false], |writer, full| if full {
                writer.text("Body", &text);
                writer.value("Attributes", &json!({"a": [1, true]}));
            });
            writer.list("Failed", 0..0, |_, _| {});
            let expected = json!({"Messages": [{"Body": text, "Attributes": {"a": [1, true]}}, {}], "Failed": []});
            prop_assert_eq!(serde_json::from_slice::<Value>(&writer.into_body("r")).unwrap(), expected);
        }
    }
}
