//! Encoding of the kinds of fields that commands and configurations share.

use bytes::BytesMut;

use leveret_base::coding::{Reader, Truncated, Writer};

pub(super) fn get_varint_u32(reader: &mut Reader<'_>) -> Result<u32, Truncated> {
    u32::try_from(reader.varint()?).map_err(|_| Truncated)
}

/// Writes an optional number as a varint: the value plus one, or 0 for `None`.
pub(super) fn put_option(out: &mut BytesMut, value: Option<u64>) {
    out.put_varint(value.map_or(0, |value| value.saturating_add(1)));
}

pub(super) fn get_option(reader: &mut Reader<'_>) -> Result<Option<u64>, Truncated> {
    Ok(reader.varint()?.checked_sub(1))
}
