//! Writes and reads the field tables in which topic and subscription records are stored.

use std::collections::BTreeMap;

use super::record::RecordError;
use leveret_amqp::value::{as_int, long_string};
use leveret_amqp::{AMQPValue, FieldTable, ShortString};

/// Builds a field table, leaving out empty values.
#[derive(Default)]
pub(super) struct TableWriter(pub(super) FieldTable);

impl TableWriter {
    pub(super) fn put(&mut self, name: &str, value: AMQPValue) {
        if let Ok(name) = ShortString::try_new(name.to_owned()) {
            self.0.insert(name, value);
        }
    }

    pub(super) fn text(&mut self, name: &str, text: &str) {
        if !text.is_empty() {
            self.put(name, long_string(text));
        }
    }

    pub(super) fn number(&mut self, name: &str, number: u64) {
        if number > 0 {
            let number = i64::try_from(number).unwrap_or(i64::MAX);
            self.put(name, AMQPValue::LongLongInt(number));
        }
    }

    pub(super) fn flag(&mut self, name: &str, flag: bool) {
        if flag {
            self.put(name, AMQPValue::Boolean(true));
        }
    }

    pub(super) fn list<'a>(&mut self, name: &str, values: impl IntoIterator<Item = &'a String>) {
        let items: Vec<AMQPValue> = values.into_iter().map(|text| long_string(text)).collect();
        if !items.is_empty() {
            self.put(name, AMQPValue::FieldArray(items.into()));
        }
    }

    pub(super) fn map(&mut self, name: &str, entries: &BTreeMap<String, String>) {
        // Stored as a list of pairs, because names may be too long for table keys.
        self.list(name, entries.iter().flat_map(|(name, text)| [name, text]));
    }
}

/// Reads a field table. A missing field has its default value.
pub(super) struct TableReader<'a>(&'a FieldTable);

impl<'a> TableReader<'a> {
    pub(super) fn new(value: &'a AMQPValue) -> Result<Self, RecordError> {
        let table = value.as_field_table();
        table.map(Self).ok_or(RecordError::NotATable)
    }

    fn read<T: Default>(
        &self,
        name: &str,
        read: impl FnOnce(&AMQPValue) -> Option<T>,
    ) -> Result<T, RecordError> {
        match self.0.inner().get(name) {
            None | Some(AMQPValue::Void) => Ok(T::default()),
            Some(value) => read(value).ok_or_else(|| RecordError::Field(name.to_owned())),
        }
    }

    pub(super) fn text(&self, name: &str) -> Result<String, RecordError> {
        self.read(name, text)
    }

    pub(super) fn word<T: Default>(
        &self,
        name: &str,
        read: fn(&str) -> Option<T>,
    ) -> Result<T, RecordError> {
        self.read(name, |value| read(&text(value)?))
    }

    pub(super) fn number(&self, name: &str) -> Result<u64, RecordError> {
        self.read(name, |value| u64::try_from(as_int(value)?).ok())
    }

    pub(super) fn flag(&self, name: &str) -> Result<bool, RecordError> {
        self.read(name, AMQPValue::as_bool)
    }

    pub(super) fn list(&self, name: &str) -> Result<Vec<String>, RecordError> {
        self.read(name, |value| {
            value.as_array()?.as_slice().iter().map(text).collect()
        })
    }

    pub(super) fn map(&self, name: &str) -> Result<BTreeMap<String, String>, RecordError> {
        let values = self.list(name)?;
        let (pairs, _) = values.as_chunks::<2>();
        Ok(pairs.iter().cloned().map(Into::into).collect())
    }
}

fn text(value: &AMQPValue) -> Option<String> {
    String::from_utf8(value.as_long_string()?.as_bytes().to_vec()).ok()
}
