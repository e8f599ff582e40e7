//! What an action answers, written member by member in the form that it was asked in.
//!
//! Shape: a text goes from where it is into the answer, with no map and no copy between. Not here: what XML calls things
//! ([`super::query`]).

use json_escape_simd::escape_into;
use serde_json::{Map, Value};

use super::query;
use crate::wire::Form;
use crate::xml;

/// The members of an answer so far.
#[derive(Debug)]
pub enum Said {
    /// An object that is not closed yet.
    Json(Vec<u8>),
    /// What is inside the result of this action.
    Xml(String, &'static str),
}

/// Names are ours, and need no escapes.
fn member(out: &mut Vec<u8>, name: &str) {
    if out.last() != Some(&b'{') {
        out.push(b',');
    }
    out.push(b'"');
    out.extend_from_slice(name.as_bytes());
    out.extend_from_slice(b"\":");
}

impl Said {
    /// No member yet, and room for so many bytes.
    pub fn new(form: Form, action: &'static str, bytes: usize) -> Self {
        if form != Form::SqsJson {
            return Self::Xml(String::with_capacity(bytes), action);
        }
        let mut out = Vec::with_capacity(bytes);
        out.push(b'{');
        Self::Json(out)
    }

    pub fn text(&mut self, name: &'static str, text: &str) {
        match self {
            Self::Json(out) => {
                member(out, name);
                escape_into(text, out);
            }
            Self::Xml(out, _) => xml::text(out, name, text),
        }
    }

    pub fn value(&mut self, name: &str, value: &Value) {
        match self {
            Self::Json(out) => {
                member(out, name);
                out.extend_from_slice(value.to_string().as_bytes());
            }
            Self::Xml(out, action) => query::write(out, name, value, action),
        }
    }

    pub fn with(mut self, members: &Map<String, Value>) -> Self {
        members
            .iter()
            .for_each(|(name, value)| self.value(name, value));
        self
    }

    /// A list; `say` gives each item its members.
    pub fn list<T>(
        &mut self,
        name: &'static str,
        items: impl IntoIterator<Item = T>,
        mut say: impl FnMut(&mut Self, T),
    ) {
        match self {
            Self::Json(out) => {
                member(out, name);
                out.push(b'[');
                for (at, item) in items.into_iter().enumerate() {
                    self.marks(&[if at == 0 { "{" } else { ",{" }]);
                    say(self, item);
                    self.marks(&["}"]);
                }
                self.marks(&["]"]);
            }
            Self::Xml(_, action) => {
                let (name, ..) = query::element_of(name, action);
                for item in items {
                    self.marks(&["<", &name, ">"]);
                    say(self, item);
                    self.marks(&["</", &name, ">"]);
                }
            }
        }
    }

    #[inline]
    fn marks(&mut self, marks: &[&str]) {
        for mark in marks {
            match self {
                Self::Json(out) => out.extend_from_slice(mark.as_bytes()),
                Self::Xml(out, _) => out.push_str(mark),
            }
        }
    }

    /// The whole answer to the request of this id.
    pub fn body(self, request: &str) -> Vec<u8> {
        match self {
            Self::Json(mut out) => {
                out.push(b'}');
                out
            }
            Self::Xml(result, action) => query::answer(action, Some(&result), request).into(),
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
        fn any_text_is_read_back_from_the_json(text in r#"(?s)(.|["{\\\x00-\x1f]|x{40}){0,60}"#) {
            let mut said = Said::new(Form::SqsJson, "ReceiveMessage", 0);
            said.list("Messages", [true, false], |said, full| if full {
                said.text("Body", &text);
                said.value("Attributes", &json!({"a": [1, true]}));
            });
            said.list("Failed", 0..0, |_, _| {});
            let want = json!({"Messages": [{"Body": text, "Attributes": {"a": [1, true]}}, {}], "Failed": []});
            prop_assert_eq!(serde_json::from_slice::<Value>(&said.body("r")).unwrap(), want);
        }
    }
}
