//! The record of one message in an entry. It is written once and read by payload and slot, and every read verifies its CRC.

use std::sync::LazyLock;

use bytes::{BufMut, Bytes, BytesMut};

use leveret_base::Timestamp;
use leveret_base::coding::{Reader, Truncated};

use super::transfer::{FIRST_PLACE_SIZE, HAS_MOVED};
use super::{HEADER_SIZE, MAGIC_BATCH, MAGIC_COMPACTED, MAGIC_TRANSFER, VERSION};

/// Flags that the broker stores with a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageFlags {
    /// The `x-death` headers were written by the broker, not by a client.
    pub dead_lettered: bool,
    /// A dead-letter routing key has replaced the original keys, so the `CC` header is ignored.
    pub rekeyed: bool,
    /// The message is traced, under the ID in its `x-message-uid` header.
    pub traced: bool,
}

/// A message to be written. The body is passed as the slices of its frames.
#[derive(Debug)]
pub struct MessageParts<'a, Part = Bytes> {
    /// Flags.
    pub flags: MessageFlags,
    /// Exchange name, at most 255 bytes.
    pub exchange: &'a [u8],
    /// Routing key, at most 255 bytes.
    pub routing_key: &'a [u8],
    /// The `BCC` routing keys, which are not in the properties.
    pub bcc_keys: &'a [Bytes],
    /// Property flags and list as on the wire.
    pub properties: &'a [u8],
    /// The pieces of the body, in order.
    pub body: &'a [Part],
}

impl<Part: AsRef<[u8]>> MessageParts<'_, Part> {
    #[inline]
    pub(super) fn body_size(&self) -> usize {
        self.body.iter().map(|part| part.as_ref().len()).sum()
    }
}

/// A message read back: slices of its entry's payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// Flags.
    pub flags: MessageFlags,
    /// Exchange it was published to.
    pub exchange: Bytes,
    /// Routing key.
    pub routing_key: Bytes,
    /// The `BCC` routing keys, which are not in the properties.
    pub bcc_keys: Vec<Bytes>,
    /// Property flags and list as on the wire.
    pub properties: Bytes,
    /// Body.
    pub body: Bytes,
}

/// A [`Message`] that borrows from its entry's payload, for callers that only copy it elsewhere.
#[derive(Clone, Copy, Debug)]
pub struct MessageView<'a> {
    /// The entry's payload, which contains all other fields.
    pub payload: &'a Bytes,
    /// The `BCC` keys, each with its length.
    bcc_keys: &'a [u8],
    /// Flags.
    pub flags: MessageFlags,
    /// Exchange it was published to.
    pub exchange: &'a [u8],
    /// Routing key.
    pub routing_key: &'a [u8],
    /// Property flags and list as on the wire.
    pub properties: &'a [u8],
    /// Body.
    pub body: &'a [u8],
}

impl MessageView<'_> {
    /// Returns an owned message that shares the payload's buffer.
    #[must_use]
    pub fn to_message(&self) -> Message {
        let share = |part: &[u8]| self.payload.slice_ref(part);
        let mut bcc_keys = Reader::new(self.bcc_keys);
        Message {
            flags: self.flags,
            exchange: share(self.exchange),
            routing_key: share(self.routing_key),
            bcc_keys: std::iter::from_fn(|| long(&mut bcc_keys).ok())
                .map(share)
                .collect(),
            properties: share(self.properties),
            body: share(self.body),
        }
    }
}

/// An error reading a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// The entry has no such slot, or a compaction dropped it.
    #[error("entry holds no message in slot {0}")]
    Missing(u32),
    /// The message failed its checksum.
    #[error("message in slot {0} fails its checksum")]
    Corrupt(u32),
}

/// Writes a record at the end of `out`; returns its offset and the size of its body.
pub(super) fn encode(
    out: &mut BytesMut,
    parts: &MessageParts<'_, impl AsRef<[u8]>>,
) -> (usize, usize) {
    let start = out.len();
    out.put_u64_le(0);
    let has_bcc = !parts.bcc_keys.is_empty();
    let MessageFlags {
        dead_lettered,
        rekeyed,
        traced,
    } = parts.flags;
    out.put_u8(
        u8::from(dead_lettered)
            | u8::from(has_bcc) << 1
            | u8::from(rekeyed) << 2
            | u8::from(traced) << 3,
    );
    put_short(out, parts.exchange);
    put_short(out, parts.routing_key);
    if has_bcc {
        out.put_u32_le(parts.bcc_keys.len() as u32);
        for key in parts.bcc_keys {
            out.put_u32_le(key.len() as u32);
            out.put_slice(key);
        }
    }
    out.put_u32_le(parts.properties.len() as u32);
    out.put_slice(parts.properties);
    let body = out.len();
    for part in parts.body {
        out.put_slice(part.as_ref());
    }
    let end = out.len();
    let length = u32::try_from(end - start - 8).unwrap_or(u32::MAX);
    out[start + 4..start + 8].copy_from_slice(&length.to_le_bytes());
    let crc = checksum(&out[start + 4..end]);
    out[start..start + 4].copy_from_slice(&crc.to_le_bytes());
    (start, end - body)
}

/// Returns the CRC of a record. `crc32fast::hash` would detect the CPU's features again for every message.
#[inline]
pub(super) fn checksum(bytes: &[u8]) -> u32 {
    static HASHER: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);
    let mut hasher = HASHER.clone();
    hasher.update(bytes);
    hasher.finalize()
}

#[inline]
fn put_short(out: &mut BytesMut, bytes: &[u8]) {
    let len = bytes.len().min(255);
    out.put_u8(len as u8);
    out.put_slice(&bytes[..len]);
}

/// Returns the leader's timestamp in an entry's payload.
#[must_use]
#[inline]
pub fn stamp(payload: &[u8]) -> Option<Timestamp> {
    let stamp = payload.get(8..)?.first_chunk()?;
    Some(Timestamp(u64::from_le_bytes(*stamp)))
}

/// The message in `slot` of an entry's payload.
///
/// # Errors
/// [`MessageError::Missing`] if there is none, [`MessageError::Corrupt`] if its bytes changed.
#[inline]
pub fn message(payload: &Bytes, slot: u32) -> Result<Message, MessageError> {
    view(payload, slot).map(|view| view.to_message())
}

/// Like [`message`], but borrows from the payload.
///
/// # Errors
/// The same as for [`message`].
#[inline]
pub fn view(payload: &Bytes, slot: u32) -> Result<MessageView<'_>, MessageError> {
    let offset = find_record(payload, slot).ok_or(MessageError::Missing(slot))?;
    let corrupt = MessageError::Corrupt(slot);
    let record = verified_record(payload, offset).ok_or(corrupt)?;
    decode(payload, Reader::new(&record[8..])).map_err(|Truncated| corrupt)
}

#[inline]
fn long<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], Truncated> {
    reader.u32().and_then(|len| reader.bytes(len as usize))
}

#[inline]
fn decode<'a>(payload: &'a Bytes, mut reader: Reader<'a>) -> Result<MessageView<'a>, Truncated> {
    let short = |reader: &mut Reader<'a>| reader.u8().and_then(|len| reader.bytes(len.into()));
    let flags = reader.u8()?;
    if flags & HAS_MOVED != 0 {
        reader.bytes(FIRST_PLACE_SIZE)?;
    }
    let (exchange, routing_key) = (short(&mut reader)?, short(&mut reader)?);
    let bcc_count = if flags & 2 == 0 { 0 } else { reader.u32()? };
    let rest = reader.rest();
    for _ in 0..bcc_count {
        long(&mut reader)?;
    }
    let bcc_keys = &rest[..rest.len() - reader.rest().len()];
    Ok(MessageView {
        payload,
        bcc_keys,
        flags: MessageFlags {
            dead_lettered: flags & 1 != 0,
            rekeyed: flags & 4 != 0,
            traced: flags & 8 != 0,
        },
        exchange,
        routing_key,
        properties: long(&mut reader)?,
        body: reader.rest(),
    })
}

/// Returns the record at `offset`, including its CRC and length, if the CRC is valid.
#[inline]
pub(super) fn verified_record(payload: &[u8], offset: usize) -> Option<&[u8]> {
    let mut reader = Reader::new(payload.get(offset..)?);
    let crc = reader.u32().ok()?;
    let length = reader.u32().ok()? as usize;
    let verified_record = payload.get(offset..offset.checked_add(8)?.checked_add(length)?)?;
    (checksum(&verified_record[4..]) == crc).then_some(verified_record)
}

/// Looks up the offset of a slot's record in the directory.
#[inline]
pub(super) fn find_record(payload: &[u8], slot: u32) -> Option<usize> {
    let mut header = Reader::new(payload.get(..HEADER_SIZE)?);
    let magic = header.u8().ok()?;
    if header.u8().ok()? != VERSION {
        return None;
    }
    header.bytes(14).ok()?;
    let slots = header.u32().ok()?;
    let directory = payload.get(header.u32().ok()? as usize..)?;
    let word = |index: usize| {
        directory
            .get(index * 4..index * 4 + 4)?
            .first_chunk()
            .map(|word| u32::from_le_bytes(*word))
    };
    match magic {
        MAGIC_BATCH if slot < slots => word(slot as usize).map(|offset| offset as usize),
        MAGIC_COMPACTED | MAGIC_TRANSFER | super::MAGIC_TIER => {
            // The slots are usually consecutive.
            let guess = slot.checked_sub(word(0)?)?;
            if guess < slots && word(guess as usize * 2)? == slot {
                return word(guess as usize * 2 + 1).map(|offset| offset as usize);
            }
            let (mut low, mut high) = (0usize, slots as usize);
            while low < high {
                let middle = low.midpoint(high);
                let found = word(middle * 2)?;
                if found == slot {
                    return word(middle * 2 + 1).map(|offset| offset as usize);
                }
                if found < slot {
                    low = middle + 1
                } else {
                    high = middle
                }
            }
            None
        }
        _ => None,
    }
}
