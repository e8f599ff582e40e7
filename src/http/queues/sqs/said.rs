//! What an action answers, before it is known in which form, and its JSON.
//!
//! Shape: members in the order in which they were added. Rare answers are made of a JSON object; those with an item for each message are
//! put together here, without a map or a copy of any name or text. Not here: XML ([`super::query`]).

use std::borrow::Cow;

use json_escape_simd::escape_into;
use serde_json::{Map, Value};

/// The members of an answer, or of an item in it.
#[derive(Debug, Default)]
pub struct Said(pub Vec<(Cow<'static, str>, SaidValue)>);

/// The value of a member.
#[derive(Debug)]
pub enum SaidValue {
    One(Value),
    Items(Vec<Said>),
}

impl From<Map<String, Value>> for Said {
    fn from(members: Map<String, Value>) -> Self {
        let member = |(name, value)| (Cow::Owned(name), SaidValue::One(value));
        Self(members.into_iter().map(member).collect())
    }
}

impl Said {
    /// Of nothing but lists.
    pub fn lists<const N: usize>(lists: [(&'static str, Vec<Self>); N]) -> Self {
        Self(
            lists
                .map(|(name, items)| (name.into(), SaidValue::Items(items)))
                .into(),
        )
    }

    /// Adds a member, or gives it another value.
    pub fn set(&mut self, name: &'static str, value: impl Into<Value>) {
        let value = SaidValue::One(value.into());
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, known)) => *known = value,
            None => self.0.push((name.into(), value)),
        }
    }

    /// As an object of JSON.
    pub fn json(&self) -> Vec<u8> {
        // A text asks for room for more than it mostly needs.
        let mut out = Vec::with_capacity(self.text_bytes() * 2 + 1024);
        self.write(&mut out);
        out
    }

    fn text_bytes(&self) -> usize {
        let sizes = self.0.iter().map(|(_, value)| match value {
            SaidValue::One(value) => value.as_str().map_or(0, str::len),
            SaidValue::Items(items) => items.iter().map(Self::text_bytes).sum(),
        });
        sizes.sum()
    }

    fn write(&self, out: &mut Vec<u8>) {
        joined(out, *b"{}", &self.0, |(name, value), out| {
            escape_into(name, out);
            out.push(b':');
            match value {
                SaidValue::One(Value::String(text)) => escape_into(text, out),
                SaidValue::One(other) => out.extend_from_slice(other.to_string().as_bytes()),
                SaidValue::Items(items) => joined(out, *b"[]", items, Self::write),
            }
        });
    }
}

fn joined<T>(
    out: &mut Vec<u8>,
    [open, close]: [u8; 2],
    all: &[T],
    write: impl Fn(&T, &mut Vec<u8>),
) {
    out.push(open);
    for (at, one) in all.iter().enumerate() {
        if at > 0 {
            out.push(b',');
        }
        write(one, out);
    }
    out.push(close);
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    proptest! {
        #[test]
        fn any_text_is_read_back_from_the_json(text in r#"(?s)(.|["\\\x00-\x1f]|x{40}){0,60}"#) {
            let mut item = Said::default();
            item.set("Body", "replaced");
            item.set("Attributes", json!({"a": [1, true]}));
            item.set("Body", text.as_str());
            let said = Said::lists([("Messages", vec![item, Said::default()]), ("Failed", Vec::new())]);
            let want = json!({"Messages": [{"Body": text, "Attributes": {"a": [1, true]}}, {}], "Failed": []});
            prop_assert_eq!(serde_json::from_slice::<Value>(&said.json()).unwrap(), want);
        }
    }
}
