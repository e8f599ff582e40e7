//! The default encoding of each kind of value.
//!
//! Lists are read item by item, so a corrupt count cannot cause a large allocation.

use std::any::Any;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::{CodecError, Format, List, Map, Maybe, Plain, Reader, Writer};
use crate::{
    ClusterLevel, ConsumerId, Millis, NodeId, PipeId, Position, PositionRun, QueueId, SessionId,
    SetId, Timestamp, fields, newtypes, stored_as,
};

/// A value that is stored, or sent to another node. [`fields!`] and [`variants!`](crate::variants) implement it.
pub trait Stored: Sized {
    /// Appends the value.
    fn put(&self, out: &mut Vec<u8>);

    /// Reads a value, and leaves the bytes after it unread.
    ///
    /// # Errors
    /// The input does not begin with such a value.
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError>;

    /// Returns the encoding.
    #[must_use]
    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        self.put(&mut out);
        out
    }

    /// Reads a value. Bytes after it are ignored, so that a later release can add fields.
    ///
    /// # Errors
    /// The bytes do not begin with such a value.
    fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        Self::get(&mut Reader::new(bytes))
    }
}

/// Converts the times and positions that another broker set has written.
pub trait Translation: Any + Sync + std::fmt::Debug {
    /// Returns the value under the reader's clock.
    fn time(&self, old: Timestamp) -> Timestamp;
    /// Returns a duration, which only the rules of an earlier release change.
    fn duration(&self, old: Millis) -> Millis;
    /// Returns the position in the reader's log.
    fn position(&self, old: Position) -> Position;
}

/// Appends a count and that many values, as a `Vec` of them would.
pub fn put_all<'a, T: Stored + 'a>(out: &mut Vec<u8>, items: impl Iterator<Item = &'a T> + Clone) {
    items.clone().count().put(out);
    items.for_each(|item| item.put(out));
}

macro_rules! varint {
    ($($type:ty),*) => {$(
        impl Stored for $type {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) { out.put_varint(*self as u64); }
            #[inline]
            fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
                Self::try_from(from.varint()?).map_err(|_| CodecError::Inconsistent)
            }
        }
    )*};
}
varint!(u8, u16, u32, u64, usize);

newtypes!(SetId, QueueId, ConsumerId, SessionId, NodeId);
stored_as!(i32 as u32, |value| value.cast_unsigned(), u32::cast_signed);
stored_as!(
    Duration as u64,
    |value| value.as_millis() as u64,
    Self::from_millis
);
fields!(PipeId { node, incarnation });
fields!(PositionRun { first, count });

impl Stored for ClusterLevel {
    fn put(&self, out: &mut Vec<u8>) {
        out.push(self.0);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self(from.u8()?))
    }
}

impl Stored for Timestamp {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }
    #[inline]
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let value = Self(from.varint()?);
        Ok(from.translation.map_or(value, |to| to.time(value)))
    }
}

impl Stored for Millis {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }
    #[inline]
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let value = Self(from.varint()?);
        Ok(from.translation.map_or(value, |to| to.duration(value)))
    }
}

impl Stored for Position {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }
    #[inline]
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        let value = Self(from.varint()?);
        Ok(from.translation.map_or(value, |to| to.position(value)))
    }
}

impl Stored for bool {
    #[inline]
    fn put(&self, out: &mut Vec<u8>) {
        out.put_flag(*self);
    }
    #[inline]
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(from.flag()?)
    }
}

impl Stored for u128 {
    fn put(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.to_le_bytes());
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(from.u128()?)
    }
}

impl Stored for Bytes {
    fn put(&self, out: &mut Vec<u8>) {
        out.put_blob(self);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Ok(Self::copy_from_slice(from.blob()?))
    }
}

macro_rules! text {
    ($($type:ty),*) => {$(
        impl Stored for $type {
            fn put(&self, out: &mut Vec<u8>) { out.put_blob(self.as_bytes()); }
            fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
                std::str::from_utf8(from.blob()?).map(Self::from).map_err(|_| CodecError::Inconsistent)
            }
        }
    )*};
}
text!(String, Arc<str>);

macro_rules! pointer {
    ($($type:ident),*) => {$(
        impl<T: Stored> Stored for $type<T> {
            fn put(&self, out: &mut Vec<u8>) { (**self).put(out); }
            fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> { T::get(from).map(Self::new) }
        }
    )*};
}
pointer!(Box, Arc);

impl<T: Stored> Stored for Reverse<T> {
    fn put(&self, out: &mut Vec<u8>) {
        self.0.put(out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        T::get(from).map(Self)
    }
}

/// A container has the layout of its [`Format`], with the default encoding of its items.
macro_rules! container {
    ($([$($generics:tt)*] $type:ty as $format:ty;)*) => {$(
        impl<$($generics)*> Stored for $type {
            fn put(&self, out: &mut Vec<u8>) { <$format as Format<Self>>::put(self, out); }
            fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> { <$format>::get(from) }
        }
    )*};
}
container! {
    [T: Stored] Option<T> as Maybe<Plain>;
    [T: Stored] Vec<T> as List<Plain>;
    [T: Stored] VecDeque<T> as List<Plain>;
    [T: Stored + Ord] BTreeSet<T> as List<Plain>;
    [K: Stored + Ord, V: Stored] BTreeMap<K, V> as Map<Plain, Plain>;
    [A: Stored, B: Stored] (A, B) as (Plain, Plain);
    [A: Stored, B: Stored, C: Stored] (A, B, C) as (Plain, Plain, Plain);
}

impl<T: Stored> Stored for [T; 3] {
    fn put(&self, out: &mut Vec<u8>) {
        self.iter().for_each(|item| item.put(out));
    }
    fn get(from: &mut Reader<'_>) -> Result<Self, CodecError> {
        Stored::get(from).map(<(T, T, T)>::into)
    }
}
