//! Matches the rules of a filter policy against a JSON text.
//!
//! A parsed document would take a hundred times the size of its text. Each rule therefore reads the part of the text that it applies to,
//! one value at a time. The memory is bounded by the policy and the longest string, and the time by the text's size times the conditions.

use std::collections::BTreeMap;
use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_json::value::RawValue;

use super::{Condition, Rule};

/// A key and the text of its value. In a body, the key may contain dots.
type JsonField<'a> = (String, &'a RawValue);

/// A value that is not a list.
enum JsonItem<'a> {
    Leaf(Value),
    /// The fields of an object that the rules can ask for.
    Object(Vec<JsonField<'a>>),
}

/// Passes a value to `found`, or the elements of a list and of the lists in it.
struct ItemReader<'r, 'a> {
    /// The rules that select the fields of objects. Without them, the values of all fields are read as further items.
    rules: Option<&'r [Rule]>,
    found: &'r mut dyn FnMut(JsonItem<'a>),
}

impl<'a> ItemReader<'_, 'a> {
    fn read(mut self, json: &'a str) -> serde_json::Result<()> {
        let mut parser = serde_json::Deserializer::from_str(json);
        (&mut self).deserialize(&mut parser)?;
        parser.end()
    }

    fn leaf<E>(&mut self, value: impl Into<Value>) -> Result<(), E> {
        (self.found)(JsonItem::Leaf(value.into()));
        Ok(())
    }
}

impl<'a> DeserializeSeed<'a> for &mut ItemReader<'_, 'a> {
    type Value = ();

    fn deserialize<D: Deserializer<'a>>(self, parser: D) -> Result<(), D::Error> {
        parser.deserialize_any(self)
    }
}

impl<'a> Visitor<'a> for &mut ItemReader<'_, 'a> {
    type Value = ();

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        self.leaf(())
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.leaf(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.leaf(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.leaf(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        self.leaf(value)
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.leaf(value)
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut list: A) -> Result<(), A::Error> {
        while list.next_element_seed(&mut *self)?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'a>>(self, mut object: A) -> Result<(), A::Error> {
        // The last of several fields with the same key counts.
        let mut fields = BTreeMap::new();
        while let Some(key) = object.next_key::<String>()? {
            let Some(rules) = self.rules else {
                object.next_value_seed(&mut *self)?;
                continue;
            };
            let value = object.next_value()?;
            if asks_for(rules, &key) {
                fields.insert(key, value);
            }
        }
        (self.found)(JsonItem::Object(fields.into_iter().collect()));
        Ok(())
    }
}

/// Returns the rest of a key that starts with `outer` and a dot.
fn below<'k>(key: &'k str, outer: &str) -> Option<&'k str> {
    key.strip_prefix(outer)?.strip_prefix('.')
}

fn asks_for(rules: &[Rule], key: &str) -> bool {
    rules.iter().any(|rule| match rule {
        Rule::Field(name, _) => name == key,
        Rule::Nested(name, rules) => {
            name == key || below(key, name).is_some_and(|rest| asks_for(rules, rest))
        }
        Rule::AnyOf(branches) => branches.iter().any(|rules| asks_for(rules, key)),
    })
}

/// Reads the items of a part of a text for which [`is_valid`] holds.
fn for_each_item<'a>(json: &'a str, rules: &[Rule], found: &mut dyn FnMut(JsonItem<'a>)) {
    let rules = Some(rules);
    let read = ItemReader { rules, found }.read(json);
    debug_assert!(read.is_ok(), "{read:?}");
}

fn for_each_item_at<'a>(
    fields: &[JsonField<'a>],
    key: &str,
    rules: &[Rule],
    found: &mut dyn FnMut(JsonItem<'a>),
) {
    for (_, value) in fields.iter().filter(|(name, _)| name == key) {
        for_each_item(value.get(), rules, found);
    }
}

fn matches_field(fields: &[JsonField<'_>], key: &str, conditions: &[Condition]) -> bool {
    let (mut exists, mut matches) = (false, false);
    for_each_item_at(fields, key, &[], &mut |item| {
        if let JsonItem::Leaf(value) = item {
            exists = true;
            matches = matches || conditions.iter().any(|one| one.matches(&value));
        }
    });
    matches || !exists && conditions.contains(&Condition::Exists(false))
}

fn matches_nested(fields: &[JsonField<'_>], key: &str, rules: &[Rule]) -> bool {
    let dotted = fields.iter();
    let dotted = dotted.filter_map(|(name, value)| Some((below(name, key)?.to_owned(), *value)));
    let dotted: Vec<JsonField<'_>> = dotted.collect();
    let (mut first, mut is_list, mut matches) = (None, false, false);
    for_each_item_at(fields, key, rules, &mut |item| match item {
        JsonItem::Object(object) if first.is_none() => first = Some(object),
        JsonItem::Object(object) => {
            is_list = true;
            matches = matches || matches_all(rules, &object);
        }
        JsonItem::Leaf(_) => {}
    });
    // An `exists: false` condition also matches if the enclosing object is missing.
    let first = first.unwrap_or_default();
    if is_list {
        // Dotted keys describe one object, so they do not extend each element of a list.
        matches || matches_all(rules, &first) || !dotted.is_empty() && matches_all(rules, &dotted)
    } else {
        matches_all(rules, &[first, dotted].concat())
    }
}

fn matches_all(rules: &[Rule], fields: &[JsonField<'_>]) -> bool {
    rules.iter().all(|rule| match rule {
        Rule::Field(key, conditions) => matches_field(fields, key, conditions),
        Rule::Nested(key, rules) => matches_nested(fields, key, rules),
        Rule::AnyOf(branches) => branches.iter().any(|rules| matches_all(rules, fields)),
    })
}

/// Returns whether the text is JSON with fewer than 128 levels, which bounds the recursion.
pub(super) fn is_valid(json: &str) -> bool {
    let found = &mut |_| {};
    ItemReader { rules: None, found }.read(json).is_ok()
}

/// Returns whether the text is an object that matches the rules, or a list with such an object.
pub(super) fn matches(rules: &[Rule], json: &str) -> bool {
    let mut matches = false;
    if is_valid(json) {
        for_each_item(json, rules, &mut |item| {
            if let JsonItem::Object(fields) = item {
                matches = matches || matches_all(rules, &fields);
            }
        });
    }
    matches
}
