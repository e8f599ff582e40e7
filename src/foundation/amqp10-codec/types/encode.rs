//! Encodes values. Lists, maps and arrays always take the form with a 32-bit size, which is filled in afterwards.

use bytes::{BufMut, BytesMut};

use super::Value;

const BINARY: u8 = 0xa0;

fn put_sized(out: &mut BytesMut, short_code: u8, length: usize) {
    match u8::try_from(length) {
        Ok(length) => out.put_slice(&[short_code, length]),
        Err(_) => {
            out.put_u8(short_code | 0x10);
            out.put_u32(length as u32);
        }
    }
}

/// Writes what precedes `length` bytes of binary data.
pub fn put_binary_header(out: &mut BytesMut, length: usize) {
    put_sized(out, BINARY, length);
}

/// Writes a symbol, or else a string.
pub fn put_text(out: &mut BytesMut, is_symbol: bool, text: &str) {
    put_sized(out, if is_symbol { 0xa3 } else { 0xa1 }, text.len());
    out.put_slice(text.as_bytes());
}

/// Writes a uint.
pub fn put_uint(out: &mut BytesMut, number: u32) {
    match u8::try_from(number) {
        Ok(0) => out.put_u8(0x43),
        Ok(small) => out.put_slice(&[0x52, small]),
        Err(_) => {
            out.put_u8(0x70);
            out.put_u32(number);
        }
    }
}

fn put_size_and_count(out: &mut BytesMut, items: impl FnOnce(&mut BytesMut) -> usize) {
    let start = out.len();
    out.put_u64(0);
    let count = items(out) as u64;
    let size = (out.len() - start - 4) as u64;
    out[start..start + 8].copy_from_slice(&(size << 32 | count).to_be_bytes());
}

/// Writes a described map, or else a described list. `items` writes the values, and returns their number.
pub fn put_compound(
    out: &mut BytesMut,
    descriptor: u64,
    is_map: bool,
    items: impl FnOnce(&mut BytesMut) -> usize,
) {
    out.put_slice(&[0, 0x53, descriptor as u8, 0xd0 | u8::from(is_map)]);
    put_size_and_count(out, items);
}

impl Value {
    /// Appends the value.
    pub fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Boolean(flag) => out.put_u8(if *flag { 0x41 } else { 0x42 }),
            Self::UInt(number) => put_uint(out, *number),
            Self::ULong(small @ ..256) => out.put_slice(&[0x53, *small as u8]),
            Self::String(text) => put_text(out, false, text),
            Self::Symbol(text) => put_text(out, true, text),
            Self::Binary(bytes) => {
                put_binary_header(out, bytes.len());
                out.put_slice(bytes);
            }
            Self::List(items) if items.is_empty() => out.put_u8(0x45),
            Self::Described(pair) => {
                out.put_u8(0);
                pair.0.encode(out);
                pair.1.encode(out);
            }
            _ => {
                self.put_constructor(out);
                self.put_wide(out);
            }
        }
    }

    /// Writes the constructor that fits every value of this type.
    fn put_constructor(&self, out: &mut BytesMut) {
        out.put_u8(match self {
            Self::Null => 0x40,
            Self::WideBoolean(_) | Self::Boolean(_) => 0x56,
            Self::UByte(_) => 0x50,
            Self::UShort(_) => 0x60,
            Self::UInt(_) => 0x70,
            Self::ULong(_) => 0x80,
            Self::Byte(_) => 0x51,
            Self::Short(_) => 0x61,
            Self::Int(_) => 0x71,
            Self::Long(_) => 0x81,
            Self::Float(_) => 0x72,
            Self::Double(_) => 0x82,
            Self::Decimal(code, _) => *code,
            Self::Char(_) => 0x73,
            Self::Timestamp(_) => 0x83,
            Self::Uuid(_) => 0x98,
            Self::Binary(_) => 0xb0,
            Self::String(_) => 0xb1,
            Self::Symbol(_) => 0xb3,
            Self::List(_) => 0xd0,
            Self::Map(_) => 0xd1,
            Self::Array(_) => 0xf0,
            Self::Described(_) => 0,
        });
        if let Self::Described(pair) = self {
            pair.0.encode(out);
            pair.1.put_constructor(out);
        }
    }

    /// Writes what follows [`Self::put_constructor`].
    fn put_wide(&self, out: &mut BytesMut) {
        let sized = |out: &mut BytesMut, bytes: &[u8]| {
            out.put_u32(bytes.len() as u32);
            out.put_slice(bytes);
        };
        match self {
            Self::Null => {}
            Self::WideBoolean(flag) | Self::Boolean(flag) => out.put_u8((*flag).into()),
            Self::UByte(number) => out.put_u8(*number),
            Self::UShort(number) => out.put_u16(*number),
            Self::UInt(number) => out.put_u32(*number),
            Self::ULong(number) => out.put_u64(*number),
            Self::Byte(number) => out.put_i8(*number),
            Self::Short(number) => out.put_i16(*number),
            Self::Int(number) => out.put_i32(*number),
            Self::Long(number) | Self::Timestamp(number) => out.put_i64(*number),
            Self::Float(number) => out.put_f32(*number),
            Self::Double(number) => out.put_f64(*number),
            Self::Decimal(_, bytes) => out.put_slice(bytes),
            Self::Char(character) => out.put_u32((*character).into()),
            Self::Uuid(bytes) => out.put_slice(bytes),
            Self::Binary(bytes) => sized(out, bytes),
            Self::String(text) | Self::Symbol(text) => sized(out, text.as_bytes()),
            Self::List(items) => put_size_and_count(out, |out| {
                items.iter().for_each(|item| item.encode(out));
                items.len()
            }),
            Self::Map(entries) => put_size_and_count(out, |out| {
                entries
                    .iter()
                    .flat_map(|(key, value)| [key, value])
                    .for_each(|item| item.encode(out));
                entries.len() * 2
            }),
            Self::Array(items) => put_size_and_count(out, |out| {
                items
                    .first()
                    .unwrap_or(&Self::Symbol(String::new()))
                    .put_constructor(out);
                items.iter().for_each(|item| item.put_wide(out));
                items.len()
            }),
            Self::Described(pair) => pair.1.put_wide(out),
        }
    }
}
