//! Decodes values, with time and memory in proportion to the input. Every size is checked against the input before anything is allocated.
//!
//! Each value takes at least one byte of the input, except in an array. Its elements may have no bytes, as nulls do, and they share one
//! descriptor, which each of them gets a copy of. These implied values have a limit of their own.

use bytes::Bytes;

use super::{Value, descriptor};

const DEPTH_MAX: u32 = 32;
/// The most values in one frame, or in one section that is not a body.
const VALUES_MAX: usize = 100_000;
/// The input may imply one value for each of its bytes, and this many more.
const IMPLIED_VALUES_EXTRA: usize = 256;
/// The copy of a symbolic descriptor counts one more value for this many bytes.
const SYMBOL_BYTES_PER_VALUE: usize = 32;

/// The reason why bytes are not a value.
pub type DecodeError = &'static str;

const TRUNCATED: DecodeError = "a value is truncated";
const TOO_MANY_VALUES: DecodeError = "there are more than 100,000 values";

fn take<'a>(input: &mut &'a [u8], length: usize) -> Result<&'a [u8], DecodeError> {
    input.split_off(..length).ok_or(TRUNCATED)
}

fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    bytes.first_chunk().copied().unwrap_or([0; N])
}

/// Reads a size or a count, which takes one byte or four depending on the format code.
fn size(input: &mut &[u8], code: u8) -> Result<usize, DecodeError> {
    Ok(match code & 0x10 {
        0 => take(input, 1)?[0].into(),
        _ => u32::from_be_bytes(array(take(input, 4)?)) as usize,
    })
}

/// Takes the bytes of a value whose format code has been read.
fn content<'a>(input: &mut &'a [u8], code: u8) -> Result<&'a [u8], DecodeError> {
    let length = match code >> 4 {
        4 => 0,
        width @ 5..=9 => 1 << (width - 5),
        10.. => size(input, code)?,
        _ => return Err("a format code is unknown"),
    };
    take(input, length)
}

/// Returns the length of the first value, without looking inside it.
///
/// # Errors
/// It is truncated, or has no valid format code.
pub fn value_length(bytes: &[u8]) -> Result<usize, DecodeError> {
    let (mut input, mut missing) = (bytes, 1);
    while missing > 0 {
        match take(&mut input, 1)?[0] {
            0 => missing += 1,
            code => missing -= content(&mut input, code).map(|_| 1)?,
        }
    }
    Ok(bytes.len() - input.len())
}

/// Returns the entries of an encoded map that is known to be valid: the text of each key, and the bytes of the key and the value together.
pub fn map_entries(mut map: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    let code = take(&mut map, 1).map_or(0, |code| code[0]);
    let mut rest = content(&mut map, code).unwrap_or_default();
    _ = size(&mut rest, code);
    std::iter::from_fn(move || {
        let key_length = value_length(rest).ok()?;
        let text = content(&mut &rest[1..], rest[0]).unwrap_or_default();
        let length = key_length + value_length(&rest[key_length..]).ok()?;
        Some((text, take(&mut rest, length).ok()?))
    })
}

/// Decodes consecutive values.
pub struct ValueDecoder<'a> {
    /// The bytes that have not been decoded.
    pub rest: &'a [u8],
    values_left: usize,
    implied_values_left: usize,
}

impl<'a> ValueDecoder<'a> {
    /// Starts at the beginning of `bytes`.
    #[must_use]
    pub fn new(bytes: &'a [u8]) -> Self {
        Self {
            rest: bytes,
            values_left: VALUES_MAX,
            implied_values_left: bytes.len() + IMPLIED_VALUES_EXTRA,
        }
    }

    /// Decodes the next value.
    ///
    /// # Errors
    /// It is malformed, or exceeds a limit.
    pub fn value(&mut self) -> Result<Value, DecodeError> {
        self.nested(0)
    }

    fn descriptor(&mut self, depth: u32) -> Result<Value, DecodeError> {
        match self.nested(depth + 1)? {
            Value::Symbol(name) => {
                Ok(descriptor::of_symbol(&name).map_or(Value::Symbol(name), Value::ULong))
            }
            code @ Value::ULong(_) => Ok(code),
            _ => Err("a descriptor is neither a symbol nor a ulong"),
        }
    }

    fn nested(&mut self, depth: u32) -> Result<Value, DecodeError> {
        match take(&mut self.rest, 1)?[0] {
            _ if depth > DEPTH_MAX => Err("values are nested more than 32 deep"),
            0 => Ok(Value::Described(Box::new((
                self.descriptor(depth)?,
                self.nested(depth + 1)?,
            )))),
            code => self.of_type(code, depth),
        }
    }

    fn of_type(&mut self, code: u8, depth: u32) -> Result<Value, DecodeError> {
        self.values_left = self.values_left.checked_sub(1).ok_or(TOO_MANY_VALUES)?;
        let bytes = content(&mut self.rest, code)?;
        let text = || String::from_utf8(bytes.to_vec()).map_err(|_| "a string is not UTF-8");
        Ok(match code {
            0x40 => Value::Null,
            0x41 | 0x42 => Value::Boolean(code == 0x41),
            0x43 => Value::UInt(0),
            0x44 => Value::ULong(0),
            0x45 => Value::List(Vec::new()),
            0x50 => Value::UByte(bytes[0]),
            0x51 => Value::Byte(bytes[0].cast_signed()),
            0x52 => Value::UInt(bytes[0].into()),
            0x53 => Value::ULong(bytes[0].into()),
            0x54 => Value::Int(bytes[0].cast_signed().into()),
            0x55 => Value::Long(bytes[0].cast_signed().into()),
            0x56 => Value::Boolean(bytes[0] != 0),
            0x60 => Value::UShort(u16::from_be_bytes(array(bytes))),
            0x61 => Value::Short(i16::from_be_bytes(array(bytes))),
            0x70 => Value::UInt(u32::from_be_bytes(array(bytes))),
            0x71 => Value::Int(i32::from_be_bytes(array(bytes))),
            0x72 => Value::Float(f32::from_be_bytes(array(bytes))),
            0x73 => Value::Char(
                char::from_u32(u32::from_be_bytes(array(bytes)))
                    .ok_or("a char is not a Unicode character")?,
            ),
            0x74 | 0x84 | 0x94 => Value::Decimal(code, Bytes::copy_from_slice(bytes)),
            0x80 => Value::ULong(u64::from_be_bytes(array(bytes))),
            0x81 => Value::Long(i64::from_be_bytes(array(bytes))),
            0x82 => Value::Double(f64::from_be_bytes(array(bytes))),
            0x83 => Value::Timestamp(i64::from_be_bytes(array(bytes))),
            0x98 => Value::Uuid(array(bytes)),
            0xa0 | 0xb0 => Value::Binary(Bytes::copy_from_slice(bytes)),
            0xa1 | 0xb1 => Value::String(text()?),
            0xa3 | 0xb3 => Value::Symbol(text()?),
            0xc0 | 0xd0 | 0xc1 | 0xd1 | 0xe0 | 0xf0 => {
                let after = std::mem::replace(&mut self.rest, bytes);
                let compound = self.compound(code, depth + 1)?;
                self.rest = after;
                compound
            }
            _ => return Err("a format code is unknown"),
        })
    }

    /// Counts the values that an array of `count` elements has no bytes for.
    fn count_implied_values(
        &mut self,
        count: usize,
        element: u8,
        descriptor: Option<&Value>,
    ) -> Result<(), DecodeError> {
        if count > self.values_left {
            return Err(TOO_MANY_VALUES);
        }
        let of_descriptor = descriptor.map_or(0, |name| {
            1 + name.text().map_or(0, str::len) / SYMBOL_BYTES_PER_VALUE
        });
        let has_no_bytes = element >> 4 == 4;
        self.implied_values_left = self
            .implied_values_left
            .checked_sub(count.saturating_mul(of_descriptor + usize::from(has_no_bytes)))
            .ok_or("an array has too many elements for its size")?;
        Ok(())
    }

    fn compound(&mut self, code: u8, depth: u32) -> Result<Value, DecodeError> {
        let count = size(&mut self.rest, code)?;
        let mut items = Vec::with_capacity(count.min(16));
        if code < 0xe0 {
            for _ in 0..count {
                items.push(self.nested(depth)?);
            }
        } else if count > 0 {
            let descriptor = match self.rest.strip_prefix(&[0]) {
                _ if depth > DEPTH_MAX => return Err("values are nested more than 32 deep"),
                Some(rest) => {
                    self.rest = rest;
                    Some(self.descriptor(depth)?)
                }
                None => None,
            };
            let element = take(&mut self.rest, 1)?[0];
            self.count_implied_values(count, element, descriptor.as_ref())?;
            for _ in 0..count {
                let item = self.of_type(element, depth)?;
                items.push(match &descriptor {
                    Some(descriptor) => Value::Described(Box::new((descriptor.clone(), item))),
                    None => item,
                });
            }
        }
        Ok(match code & !0x10 {
            0xc0 => Value::List(items),
            0xe0 => Value::Array(items),
            _ if count % 2 == 1 => return Err("a map has a key without a value"),
            _ => {
                let mut items = items.into_iter();
                Value::Map(std::iter::from_fn(|| Some((items.next()?, items.next()?))).collect())
            }
        })
    }
}
