//! The encodings that a field can have instead of the default one of its type.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::marker::PhantomData;

use super::{CodecError, Reader, Stored, Writer};
use crate::{Millis, NodeId, PipeId, Position, SetId, Timestamp, fields};

/// An encoding of `T`. A field names it with `as`.
pub trait Format<T> {
    /// Appends the value.
    fn put(value: &T, out: &mut Vec<u8>);

    /// Reads a value.
    ///
    /// # Errors
    /// The input does not begin with such a value.
    fn get(from: &mut Reader<'_>) -> Result<T, CodecError>;
}

/// The default encoding, inside another format.
pub struct Plain;

impl<T: Stored> Format<T> for Plain {
    #[inline]
    fn put(value: &T, out: &mut Vec<u8>) {
        value.put(out);
    }
    #[inline]
    fn get(from: &mut Reader<'_>) -> Result<T, CodecError> {
        T::get(from)
    }
}

/// A little-endian number of its full width.
pub struct Fixed;

macro_rules! fixed {
    ($($type:ident),* ; $($id:ident),*) => {
        $(impl Format<$type> for Fixed {
            #[inline]
            fn put(value: &$type, out: &mut Vec<u8>) { out.extend_from_slice(&value.to_le_bytes()); }
            #[inline]
            fn get(from: &mut Reader<'_>) -> Result<$type, CodecError> { Ok(from.$type()?) }
        })*
        $(impl Format<$id> for Fixed {
            #[inline]
            fn put(value: &$id, out: &mut Vec<u8>) { Self::put(&value.0, out); }
            #[inline]
            fn get(from: &mut Reader<'_>) -> Result<$id, CodecError> { Self::get(from).map($id) }
        })*
    };
}
fixed!(u8, u16, u32, u64, i64; SetId, NodeId, Position);
fields!(Fixed for PipeId { node as Fixed, incarnation as Fixed });

/// A length and that many bytes.
pub struct Raw;

impl Format<Vec<u8>> for Raw {
    fn put(value: &Vec<u8>, out: &mut Vec<u8>) {
        out.put_blob(value);
    }
    fn get(from: &mut Reader<'_>) -> Result<Vec<u8>, CodecError> {
        Ok(from.blob()?.to_vec())
    }
}

/// A length, and then the value. A reader skips the fields at its end that it does not know.
pub struct Nested;

impl<T: Stored> Format<T> for Nested {
    fn put(value: &T, out: &mut Vec<u8>) {
        out.put_blob(&value.to_bytes());
    }
    fn get(from: &mut Reader<'_>) -> Result<T, CodecError> {
        T::from_bytes(from.blob()?)
    }
}

/// A field at the end of a message, which an earlier release does not write. If the input has ended, it has its default value.
pub struct Trailing<F = Plain>(PhantomData<F>);

impl<T: Default, F: Format<T>> Format<T> for Trailing<F> {
    fn put(value: &T, out: &mut Vec<u8>) {
        F::put(value, out);
    }
    fn get(from: &mut Reader<'_>) -> Result<T, CodecError> {
        if from.is_empty() {
            return Ok(T::default());
        }
        F::get(from)
    }
}

/// A flag, and the value if there is one.
pub struct Maybe<F>(PhantomData<F>);

impl<T, F: Format<T>> Format<Option<T>> for Maybe<F> {
    fn put(value: &Option<T>, out: &mut Vec<u8>) {
        out.put_flag(value.is_some());
        value.iter().for_each(|value| F::put(value, out));
    }
    fn get(from: &mut Reader<'_>) -> Result<Option<T>, CodecError> {
        from.flag()?.then(|| F::get(from)).transpose()
    }
}

/// An optional value whose type's default, such as 0 or the empty text, stands for `None`.
pub struct DefaultIsNone<F = Plain>(PhantomData<F>);

impl<T: Default + PartialEq, F: Format<T>> Format<Option<T>> for DefaultIsNone<F> {
    fn put(value: &Option<T>, out: &mut Vec<u8>) {
        F::put(value.as_ref().unwrap_or(&T::default()), out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Option<T>, CodecError> {
        Ok(Some(F::get(from)?).filter(|value| *value != T::default()))
    }
}

/// An optional number as one varint: the number plus one, or 0 for `None`.
pub struct PlusOne;

macro_rules! plus_one {
    ($($type:ty: $to:expr, $from:expr;)*) => {$(
        impl Format<Option<$type>> for PlusOne {
            #[inline]
            fn put(value: &Option<$type>, out: &mut Vec<u8>) {
                out.put_varint(value.map($to).map_or(0, |number: u64| number.saturating_add(1)));
            }
            #[inline]
            fn get(from: &mut Reader<'_>) -> Result<Option<$type>, CodecError> {
                Ok(from.varint()?.checked_sub(1).map($from))
            }
        }
    )*};
}
plus_one! {
    u64: u64::from, u64::from;
    u32: u64::from, |number| u32::try_from(number).unwrap_or(u32::MAX);
    u8: u64::from, |number| u8::try_from(number).unwrap_or(u8::MAX);
    Millis: |span| span.0, Millis;
    Timestamp: |time| time.0, Timestamp;
}

/// The value in a `Box`.
pub struct Boxed<F>(PhantomData<F>);

impl<T, F: Format<T>> Format<Box<T>> for Boxed<F> {
    fn put(value: &Box<T>, out: &mut Vec<u8>) {
        F::put(value, out);
    }
    fn get(from: &mut Reader<'_>) -> Result<Box<T>, CodecError> {
        F::get(from).map(Box::new)
    }
}

/// A count, and that many items.
pub struct List<F>(PhantomData<F>);

macro_rules! list {
    ($type:ident, $add:ident $(, $bound:ident)?) => {
        impl<T $(: $bound)?, F: Format<T>> Format<$type<T>> for List<F> {
            fn put(list: &$type<T>, out: &mut Vec<u8>) {
                list.len().put(out);
                list.iter().for_each(|item| F::put(item, out));
            }
            fn get(from: &mut Reader<'_>) -> Result<$type<T>, CodecError> {
                let mut list = $type::new();
                for _ in 0..from.varint()? {
                    list.$add(F::get(from)?);
                }
                Ok(list)
            }
        }
    };
}
list!(Vec, push);
list!(VecDeque, push_back);
list!(BTreeSet, insert, Ord);

/// A count, and that many keys with their values.
pub struct Map<K, V>(PhantomData<(K, V)>);

impl<A: Ord, B, K: Format<A>, V: Format<B>> Format<BTreeMap<A, B>> for Map<K, V> {
    fn put(map: &BTreeMap<A, B>, out: &mut Vec<u8>) {
        map.len().put(out);
        for (key, value) in map {
            K::put(key, out);
            V::put(value, out);
        }
    }
    fn get(from: &mut Reader<'_>) -> Result<BTreeMap<A, B>, CodecError> {
        let mut map = BTreeMap::new();
        for _ in 0..from.varint()? {
            map.insert(K::get(from)?, V::get(from)?);
        }
        Ok(map)
    }
}

macro_rules! tuple {
    ($($at:tt $type:ident $format:ident),*) => {
        impl<$($type, $format: Format<$type>),*> Format<($($type),*)> for ($($format),*) {
            fn put(value: &($($type),*), out: &mut Vec<u8>) { $($format::put(&value.$at, out);)* }
            fn get(from: &mut Reader<'_>) -> Result<($($type),*), CodecError> { Ok(($($format::get(from)?),*)) }
        }
    };
}
tuple!(0 A F, 1 B G);
tuple!(0 A F, 1 B G, 2 C H);

/// A group of flags in one byte, from the lowest bit up.
pub struct Bits;

macro_rules! bits {
    (@bool $at:tt) => { bool };
    ($([$($at:tt)*])*) => {$(
        impl Format<($(bits!(@bool $at)),*)> for Bits {
            #[inline]
            fn put(value: &($(bits!(@bool $at)),*), out: &mut Vec<u8>) { out.push($(u8::from(value.$at) << $at)|*); }
            #[inline]
            fn get(from: &mut Reader<'_>) -> Result<($(bits!(@bool $at)),*), CodecError> {
                let byte = from.u8()?;
                Ok(($(byte & (1 << $at) != 0),*))
            }
        }
    )*};
}
bits!([0 1] [0 1 2] [0 1 2 3 4] [0 1 2 3 4 5] [0 1 2 3 4 5 6]);
