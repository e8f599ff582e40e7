//! The type system of AMQP 1.0.

mod decode;
mod encode;
#[cfg(test)]
mod test;

use crate::fields::FieldIndex;
use bytes::Bytes;

pub use decode::{DecodeError, ValueDecoder, map_entries, value_length};
pub use encode::{put_binary_header, put_compound, put_text, put_uint};

/// A value. All encodings of a type decode to the same variant.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "the standard's own names")]
pub enum Value {
    #[default]
    Null,
    Boolean(bool),
    /// A boolean in the encoding with a byte for its value. It is decoded as `Boolean`.
    WideBoolean(bool),
    UByte(u8),
    UShort(u16),
    UInt(u32),
    ULong(u64),
    Byte(i8),
    Short(i16),
    Int(i32),
    Long(i64),
    Float(f32),
    Double(f64),
    /// A decimal's format code and bytes.
    Decimal(u8, Bytes),
    Char(char),
    Timestamp(i64),
    Uuid([u8; 16]),
    Binary(Bytes),
    String(String),
    Symbol(String),
    List(Vec<Value>),
    Map(Vec<(Value, Value)>),
    Array(Vec<Value>),
    /// A descriptor and a value. The standard's symbolic descriptors are replaced by their codes.
    Described(Box<(Value, Value)>),
}

macro_rules! descriptors {
    ($($name:ident = $code:literal $symbol:literal,)*) => {
        /// The codes of the standard's descriptors.
        pub mod descriptor {
            $(#[doc = $symbol] pub const $name: u64 = $code;)*

            pub(crate) fn of_symbol(symbol: &str) -> Option<u64> {
                let name = symbol.strip_prefix("amqp:")?;
                let name = name.rsplit_once(':').map_or(name, |(name, _)| name);
                [$(($symbol, $name)),*].into_iter().find(|(known, _)| *known == name).map(|(_, code)| code)
            }
        }
    };
}

descriptors! {
    OPEN = 0x10 "open", BEGIN = 0x11 "begin", ATTACH = 0x12 "attach", FLOW = 0x13 "flow", TRANSFER = 0x14 "transfer",
    DISPOSITION = 0x15 "disposition", DETACH = 0x16 "detach", END = 0x17 "end", CLOSE = 0x18 "close", ERROR = 0x1d "error",
    RECEIVED = 0x23 "received", ACCEPTED = 0x24 "accepted", REJECTED = 0x25 "rejected", RELEASED = 0x26 "released",
    MODIFIED = 0x27 "modified", SOURCE = 0x28 "source", TARGET = 0x29 "target", DELETE_ON_CLOSE = 0x2b "delete-on-close",
    COORDINATOR = 0x30 "coordinator", DECLARE = 0x31 "declare", DISCHARGE = 0x32 "discharge", DECLARED = 0x33 "declared",
    TRANSACTIONAL_STATE = 0x34 "transactional-state",
    SASL_MECHANISMS = 0x40 "sasl-mechanisms", SASL_INIT = 0x41 "sasl-init", SASL_OUTCOME = 0x44 "sasl-outcome",
    HEADER = 0x70 "header", DELIVERY_ANNOTATIONS = 0x71 "delivery-annotations", MESSAGE_ANNOTATIONS = 0x72 "message-annotations",
    PROPERTIES = 0x73 "properties", APPLICATION_PROPERTIES = 0x74 "application-properties", DATA = 0x75 "data",
    SEQUENCE = 0x76 "amqp-sequence", VALUE = 0x77 "amqp-value", FOOTER = 0x78 "footer",
    SQL_FILTER = 0x120 "sql-filter", PROPERTIES_FILTER = 0x173 "properties-filter",
    APPLICATION_PROPERTIES_FILTER = 0x174 "application-properties-filter",
}

static NULL: Value = Value::Null;

impl Value {
    /// Builds a string.
    pub fn string(text: impl Into<String>) -> Self {
        Self::String(text.into())
    }

    /// Builds a symbol.
    pub fn symbol(text: impl Into<String>) -> Self {
        Self::Symbol(text.into())
    }

    /// Builds an array of symbols.
    pub fn symbols(names: &[&str]) -> Self {
        Self::Array(names.iter().copied().map(Self::symbol).collect())
    }

    /// Adds a numeric descriptor to a value.
    pub fn described(code: u64, value: Self) -> Self {
        Self::Described(Box::new((Self::ULong(code), value)))
    }

    /// Builds a described list, without its trailing nulls.
    pub fn composite(code: u64, fields: impl Into<Vec<Self>>) -> Self {
        let mut fields = fields.into();
        fields.truncate(
            fields
                .iter()
                .rposition(|field| !field.is_null())
                .map_or(0, |last| last + 1),
        );
        Self::described(code, Self::List(fields))
    }

    /// Builds a map whose keys are made by `key`.
    pub fn map<'a>(
        key: fn(String) -> Self,
        entries: impl IntoIterator<Item = (&'a str, Self)>,
    ) -> Self {
        Self::Map(
            entries
                .into_iter()
                .map(|(name, value)| (key(name.to_owned()), value))
                .collect(),
        )
    }

    /// Returns whether this is null.
    pub fn is_null(&self) -> bool {
        matches!(self, Self::Null)
    }

    /// Returns the numeric descriptor.
    #[must_use]
    pub fn code(&self) -> Option<u64> {
        match self {
            Self::Described(pair) => pair.0.number(),
            _ => None,
        }
    }

    /// Returns the value without its descriptor.
    pub fn inner(&self) -> &Self {
        if let Self::Described(pair) = self {
            &pair.1
        } else {
            self
        }
    }

    /// Returns the items of a list or an array. A single value stands for an array of one, as in a field with `multiple`.
    pub fn items(&self) -> &[Self] {
        match self {
            Self::List(items) | Self::Array(items) => items,
            Self::Null => &[],
            single => std::slice::from_ref(single),
        }
    }

    /// Returns a field of a list, which may be described. A field that is left out is null.
    #[must_use]
    pub fn field(&self, field: impl FieldIndex) -> &Self {
        if let Self::List(fields) = self.inner() {
            fields.get(field.index()).unwrap_or(&NULL)
        } else {
            &NULL
        }
    }

    /// Returns the entries of a map, which may be described.
    pub fn entries(&self) -> &[(Self, Self)] {
        if let Self::Map(entries) = self.inner() {
            entries
        } else {
            &[]
        }
    }

    /// Returns a map's value for a string or symbol key, or null.
    pub fn get(&self, key: &str) -> &Self {
        self.entries()
            .iter()
            .find(|(known, _)| known.text() == Some(key))
            .map_or(&NULL, |(_, value)| value)
    }

    /// Returns a string or a symbol.
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::String(text) | Self::Symbol(text) => Some(text),
            _ => None,
        }
    }

    /// Returns the bytes of a binary.
    pub fn binary(&self) -> Option<&Bytes> {
        if let Self::Binary(bytes) = self {
            Some(bytes)
        } else {
            None
        }
    }

    /// Returns whether this is the boolean true.
    pub fn is_true(&self) -> bool {
        matches!(self, Self::Boolean(true))
    }

    /// Returns whether a field with `multiple` has this symbol.
    pub fn has_symbol(&self, name: &str) -> bool {
        self.items().iter().any(|item| item.text() == Some(name))
    }

    /// Returns an integer of any type, if it fits.
    pub fn number<T: TryFrom<i128>>(&self) -> Option<T> {
        let wide: i128 = match *self {
            Self::UByte(number) => number.into(),
            Self::UShort(number) => number.into(),
            Self::UInt(number) => number.into(),
            Self::ULong(number) => number.into(),
            Self::Byte(number) => number.into(),
            Self::Short(number) => number.into(),
            Self::Int(number) => number.into(),
            Self::Long(number) => number.into(),
            _ => return None,
        };
        T::try_from(wide).ok()
    }
}
