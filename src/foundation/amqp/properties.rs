//! The 14 basic properties, kept as the bytes that the client sent and parsed lazily.
//!
//! The broker reads only a few properties and rewrites even fewer. Each getter scans from the first property to the requested one, and each
//! editor copies the bytes once.
//!
//! Bytes from a decoded content header have passed [`check`]; getters treat malformed properties as absent. Continuation flag words, and
//! the unknown properties that they announce, are preserved but not interpreted.

use bytes::Bytes;

use super::table::{
    NameCheck, RawValue, check_table, decode_table, longstr, put_shortstr, put_table, put_value,
    shortstr, split_value, take,
};
use super::{AMQPValue, FieldTable};

/// The property flags (including continuation words) and the property list, in wire format. Immutable, and validated when the content
/// header was decoded, so getters cannot fail.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawProperties(pub Bytes);

/// Delivery mode of messages that are stored on disk.
pub const PERSISTENT: u8 = 2;

/// All properties, decoded. Strings are bytes: the broker does not check them.
#[derive(Clone, Debug, Default, PartialEq)]
#[expect(missing_docs, reason = "AMQP's own names")]
pub struct Properties {
    pub content_type: Option<Bytes>,
    pub content_encoding: Option<Bytes>,
    pub headers: Option<FieldTable>,
    pub delivery_mode: Option<u8>,
    pub priority: Option<u8>,
    pub correlation_id: Option<Bytes>,
    pub reply_to: Option<Bytes>,
    pub expiration: Option<Bytes>,
    pub message_id: Option<Bytes>,
    pub timestamp: Option<u64>,
    pub kind: Option<Bytes>,
    pub user_id: Option<Bytes>,
    pub app_id: Option<Bytes>,
    pub cluster_id: Option<Bytes>,
}

/// Kind of each property from bit 15 down: `s` shortstr, `T` table, `1` octet, `8` u64.
const KINDS: &[u8; 14] = b"ssT11ssss8ssss";
const HEADERS: usize = 2;
const PRIORITY: usize = 4;
const REPLY_TO: usize = 6;
const EXPIRATION: usize = 7;
const MESSAGE_ID: usize = 8;
const TIMESTAMP: usize = 9;
const USER_ID: usize = 11;

/// Returns the first flags word, whether continuation words announce more properties, and the property list.
#[inline]
fn split_flags(bytes: &[u8]) -> Option<(u16, bool, &[u8])> {
    let (first, mut rest) = bytes.split_first_chunk::<2>()?;
    let first = u16::from_be_bytes(*first);
    let mut word = first;
    let mut has_extensions = false;
    while word & 1 != 0 {
        let (next, after) = rest.split_first_chunk::<2>()?;
        word = u16::from_be_bytes(*next);
        has_extensions |= word & !1 != 0;
        rest = after;
    }
    Some((first, has_extensions, rest))
}

/// Splits off one property's value (a table without its length), and returns it with the remaining bytes.
fn split_property(kind: u8, list: &[u8]) -> Option<(&[u8], &[u8])> {
    match kind {
        b's' => shortstr(list),
        b'T' => longstr(list),
        b'1' => take(list, 1),
        _ => take(list, 8),
    }
}

fn has(flags: u16, index: usize) -> bool {
    flags & (0x8000 >> index) != 0
}

/// Whether flags, list and headers are well-formed. One scan, no allocation.
pub(super) fn check(bytes: &[u8]) -> bool {
    let Some((flags, has_extensions, mut list)) = split_flags(bytes) else {
        return false;
    };
    for (index, kind) in KINDS.iter().enumerate() {
        if has(flags, index) {
            let Some((value, rest)) = split_property(*kind, list) else {
                return false;
            };
            if index == HEADERS && !check_table(value, NameCheck::Any, 1) {
                return false;
            }
            list = rest;
        }
    }
    list.is_empty() || has_extensions
}

/// Returns the bytes that follow the 14 properties.
#[inline]
pub(super) fn after_list(bytes: &[u8]) -> Option<&[u8]> {
    let (flags, _, list) = split_flags(bytes)?;
    skip_properties(flags, list, KINDS.len())
}

/// Skips those of the first `count` properties that are present.
#[inline]
fn skip_properties(flags: u16, mut list: &[u8], count: usize) -> Option<&[u8]> {
    let mut present = flags & !(u16::MAX >> count);
    while present != 0 {
        let index = present.leading_zeros();
        list = split_property(KINDS[index as usize], list)?.1;
        present ^= 0x8000 >> index;
    }
    Some(list)
}

/// The location of a property in the encoded bytes.
struct PropertySpan {
    flags: u16,
    /// Offset of the property, or of where it would be.
    start: usize,
    /// Offset just past the property.
    end: usize,
    present: bool,
}

fn locate(bytes: &[u8], index: usize) -> Option<PropertySpan> {
    let (flags, _, list) = split_flags(bytes)?;
    let mut list = skip_properties(flags, list, index)?;
    let start = bytes.len() - list.len();
    let present = has(flags, index);
    if present {
        list = split_property(KINDS[index], list)?.1;
    }
    Some(PropertySpan {
        flags,
        start,
        end: bytes.len() - list.len(),
        present,
    })
}

/// A present property's value, tables without their length.
#[inline]
fn value(bytes: &[u8], index: usize) -> Option<&[u8]> {
    let (flags, _, list) = split_flags(bytes)?;
    if !has(flags, index) {
        return None;
    }
    let list = skip_properties(flags, list, index)?;
    Some(split_property(KINDS[index], list)?.0)
}

/// Returns the delivery mode in encoded properties.
#[must_use]
#[inline]
pub fn delivery_mode(bytes: &[u8]) -> Option<u8> {
    value(bytes, 3)?.first().copied()
}

/// Returns the headers in encoded properties.
#[must_use]
pub fn headers_in(bytes: &[u8]) -> Headers<'_> {
    Headers(value(bytes, HEADERS).unwrap_or_default())
}

#[inline]
pub(super) fn priority(bytes: &[u8]) -> Option<u8> {
    value(bytes, PRIORITY)?.first().copied()
}

/// Whether the properties contain nothing that the broker checks, rewrites or acts on, except a priority. The broker acts on the headers
/// `CC` and `BCC`, and those that start with `x-`.
#[must_use]
#[inline]
pub fn is_plain(bytes: &[u8]) -> bool {
    let mut headers = Headers(value(bytes, HEADERS).unwrap_or_default());
    let absent = |flags| !has(flags, REPLY_TO) && !has(flags, EXPIRATION) && !has(flags, USER_ID);
    split_flags(bytes).is_some_and(|(flags, ..)| absent(flags))
        && !headers.any(|(name, _)| matches!(name, b"CC" | b"BCC" | [b'x', b'-', ..]))
}

impl RawProperties {
    #[inline]
    fn value(&self, index: usize) -> Option<&[u8]> {
        value(&self.0, index)
    }

    #[inline]
    fn text(&self, index: usize) -> Option<Bytes> {
        self.value(index).map(|text| self.0.slice_ref(text))
    }

    /// 2 = persistent.
    #[must_use]
    #[inline]
    pub fn delivery_mode(&self) -> Option<u8> {
        delivery_mode(&self.0)
    }

    /// Priority as sent, 0 to 255.
    #[must_use]
    #[inline]
    pub fn priority(&self) -> Option<u8> {
        priority(&self.0)
    }

    /// Correlation id.
    #[must_use]
    pub fn correlation_id(&self) -> Option<Bytes> {
        self.text(5)
    }

    /// Reply-to.
    #[must_use]
    #[inline]
    pub fn reply_to(&self) -> Option<Bytes> {
        self.text(REPLY_TO)
    }

    /// Expiration: decimal milliseconds by convention, not checked here.
    #[must_use]
    #[inline]
    pub fn expiration(&self) -> Option<Bytes> {
        self.text(EXPIRATION)
    }

    /// Message id.
    #[must_use]
    #[inline]
    pub fn message_id(&self) -> Option<Bytes> {
        self.text(MESSAGE_ID)
    }

    /// Like [`Self::message_id`], but borrows the bytes.
    #[must_use]
    #[inline]
    pub fn message_id_slice(&self) -> Option<&[u8]> {
        self.value(MESSAGE_ID)
    }

    /// Seconds since 1970, by convention.
    #[must_use]
    pub fn timestamp(&self) -> Option<u64> {
        let bytes = self.value(TIMESTAMP)?.try_into().ok()?;
        Some(u64::from_be_bytes(bytes))
    }

    /// User id.
    #[must_use]
    #[inline]
    pub fn user_id(&self) -> Option<Bytes> {
        self.text(USER_ID)
    }

    /// Whether the headers property is present (an empty table counts).
    #[must_use]
    #[inline]
    pub fn has_headers(&self) -> bool {
        split_flags(&self.0).is_some_and(|(flags, _, _)| has(flags, HEADERS))
    }

    /// The headers in the sender's order, duplicates included.
    #[must_use]
    pub fn iter_headers(&self) -> Headers<'_> {
        headers_in(&self.0)
    }

    /// Decodes the first header with this name, without decoding any other.
    #[must_use]
    pub fn header(&self, name: &[u8]) -> Option<AMQPValue> {
        let (_, raw) = self.iter_headers().find(|(n, _)| *n == name)?;
        raw.decode()
    }

    /// Decodes the headers. Keeps the first of duplicate names, and skips names that are not UTF-8.
    #[must_use]
    pub fn headers(&self) -> Option<FieldTable> {
        decode_table(self.value(HEADERS)?, 1)
    }

    /// All properties.
    #[must_use]
    pub fn decode(&self) -> Properties {
        Properties {
            headers: self.headers(),
            ..self.decode_without_headers()
        }
    }

    /// All properties but the headers.
    #[must_use]
    pub fn decode_without_headers(&self) -> Properties {
        Properties {
            content_type: self.text(0),
            content_encoding: self.text(1),
            headers: None,
            delivery_mode: self.delivery_mode(),
            priority: self.priority(),
            correlation_id: self.correlation_id(),
            reply_to: self.reply_to(),
            expiration: self.expiration(),
            message_id: self.message_id(),
            timestamp: self.timestamp(),
            kind: self.text(10),
            user_id: self.user_id(),
            app_id: self.text(12),
            cluster_id: self.text(13),
        }
    }

    /// Returns a copy with one property set to `wire` (which includes its length), or removed.
    fn with_property(&self, index: usize, wire: Option<&[u8]>) -> Self {
        let bytes = match self.0.is_empty() {
            true => &[0, 0],
            false => &self.0[..],
        };
        let Some(span) = locate(bytes, index) else {
            return self.clone();
        };
        if wire.is_none() && !span.present {
            return self.clone();
        }
        let bit = 0x8000 >> index;
        let flags = if wire.is_some() {
            span.flags | bit
        } else {
            span.flags & !bit
        };
        let wire = wire.unwrap_or_default();
        let mut out = Vec::with_capacity(bytes.len() + wire.len());
        out.extend_from_slice(&flags.to_be_bytes());
        out.extend_from_slice(&bytes[2..span.start]);
        out.extend_from_slice(wire);
        out.extend_from_slice(&bytes[span.end..]);
        Self(out.into())
    }

    /// Returns a copy with this reply-to, truncated to 255 octets.
    #[must_use]
    pub fn with_reply_to(&self, reply_to: &[u8]) -> Self {
        self.with_text(REPLY_TO, reply_to)
    }

    /// Returns a copy with this message ID, truncated to 255 octets.
    #[must_use]
    pub fn with_message_id(&self, id: &str) -> Self {
        self.with_text(MESSAGE_ID, id.as_bytes())
    }

    fn with_text(&self, index: usize, text: &[u8]) -> Self {
        let size = text.len().min(255);
        let mut wire = [size as u8; 256];
        wire[1..=size].copy_from_slice(&text[..size]);
        self.with_property(index, Some(&wire[..=size]))
    }

    /// Returns a copy with this timestamp (by convention, seconds since 1970).
    #[must_use]
    pub fn with_timestamp(&self, seconds: u64) -> Self {
        self.with_property(TIMESTAMP, Some(&seconds.to_be_bytes()))
    }

    /// Returns a copy without any header of this name. The headers property stays, even if it is now empty.
    #[must_use]
    pub fn without_header(&self, name: &[u8]) -> Self {
        if !self.iter_headers().any(|(n, _)| n == name) {
            return self.clone();
        }
        let wire = self.headers_without(|n| n == name);
        self.with_property(HEADERS, Some(&finish_table(wire)))
    }

    /// Returns a copy without the headers property if that is an empty table.
    #[must_use]
    pub fn without_empty_headers(&self) -> Self {
        match self.value(HEADERS) {
            Some([]) => self.with_property(HEADERS, None),
            _ => self.clone(),
        }
    }

    /// Returns a copy without the user ID.
    #[must_use]
    pub fn without_user_id(&self) -> Self {
        self.with_property(USER_ID, None)
    }

    /// Returns a copy with these headers replaced or added, in order, after the others. A header is skipped if its name exceeds 255 octets
    /// or its value exceeds the nesting limit.
    #[must_use]
    pub fn with_headers_set(&self, headers: &[(&str, AMQPValue)]) -> Self {
        let mut wire = self.headers_without(|n| headers.iter().any(|(h, _)| h.as_bytes() == n));
        for (name, value) in headers {
            let before = wire.len();
            put_shortstr(&mut wire, name.as_bytes());
            if name.len() > 255 || put_value(&mut wire, value, 1).is_none() {
                wire.truncate(before);
            }
        }
        self.with_property(HEADERS, Some(&finish_table(wire)))
    }

    /// Returns the encoded properties that follow the position of the headers.
    #[must_use]
    pub fn after_headers(&self) -> &[u8] {
        locate(&self.0, HEADERS).map_or(&[], |span| &self.0[span.end..])
    }

    /// Writes these properties to `out` with a string header prepended. They must not already have a header of that name.
    pub fn put_with_header(&self, out: &mut Vec<u8>, name: &[u8], text: &[u8]) {
        let bytes = match self.0.is_empty() {
            true => &[0, 0],
            false => &self.0[..],
        };
        let Some(span) = locate(bytes, HEADERS) else {
            return out.extend_from_slice(bytes);
        };
        let others = match span.present {
            true => &bytes[span.start + 4..span.end],
            false => &[],
        };
        out.extend_from_slice(&(span.flags | 0x8000 >> HEADERS).to_be_bytes());
        out.extend_from_slice(&bytes[2..span.start]);
        let table = 6 + name.len().min(255) + text.len() + others.len();
        out.extend_from_slice(&u32::try_from(table).unwrap_or(u32::MAX).to_be_bytes());
        put_shortstr(out, name);
        out.push(b'S');
        out.extend_from_slice(&u32::try_from(text.len()).unwrap_or(u32::MAX).to_be_bytes());
        out.extend_from_slice(text);
        out.extend_from_slice(others);
        out.extend_from_slice(&bytes[span.end..]);
    }

    /// Returns the encoded headers without the excluded ones. The length is not filled in yet.
    fn headers_without(&self, is_excluded: impl Fn(&[u8]) -> bool) -> Vec<u8> {
        let mut wire = vec![0; 4];
        let mut headers = self.iter_headers();
        loop {
            let before = headers.0;
            let Some((name, _)) = headers.next() else {
                return wire;
            };
            if !is_excluded(name) {
                wire.extend_from_slice(&before[..before.len() - headers.0.len()]);
            }
        }
    }
}

/// Fills in the length of the table at the start of the buffer.
fn finish_table(mut wire: Vec<u8>) -> Vec<u8> {
    let n = u32::try_from(wire.len() - 4).unwrap_or(u32::MAX);
    wire[..4].copy_from_slice(&n.to_be_bytes());
    wire
}

/// Iterator of [`RawProperties::iter_headers`]: name and raw value.
#[derive(Clone, Debug)]
pub struct Headers<'a>(&'a [u8]);

impl<'a> Iterator for Headers<'a> {
    type Item = (&'a [u8], RawValue<'a>);

    fn next(&mut self) -> Option<Self::Item> {
        let (name, rest) = shortstr(self.0)?;
        let (raw, rest) = split_value(rest)?;
        self.0 = rest;
        Some((name, raw))
    }
}

impl Properties {
    /// Encodes the properties. Strings are truncated to 255 octets, and headers that exceed the nesting limit are omitted.
    #[must_use]
    pub fn encode(&self) -> RawProperties {
        let mut out = Vec::with_capacity(128);
        out.extend_from_slice(&[0, 0]);
        let mut flags = 0_u16;
        let texts = [
            &self.content_type,
            &self.content_encoding,
            &None,
            &None,
            &None,
            &self.correlation_id,
            &self.reply_to,
            &self.expiration,
            &self.message_id,
            &None,
            &self.kind,
            &self.user_id,
            &self.app_id,
            &self.cluster_id,
        ];
        for (index, text) in texts.into_iter().enumerate() {
            let before = out.len();
            let put = match (index, text) {
                (_, Some(text)) => {
                    put_shortstr(&mut out, text);
                    Some(())
                }
                (2, _) => (self.headers.as_ref()).and_then(|t| put_table(&mut out, t, 1)),
                (3, _) => self.delivery_mode.map(|v| out.push(v)),
                (4, _) => self.priority.map(|v| out.push(v)),
                (9, _) => (self.timestamp).map(|v| out.extend_from_slice(&v.to_be_bytes())),
                _ => None,
            };
            if put.is_some() {
                flags |= 0x8000 >> index;
            } else {
                out.truncate(before);
            }
        }
        out[..2].copy_from_slice(&flags.to_be_bytes());
        RawProperties(out.into())
    }
}

impl AsRef<[u8]> for RawProperties {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl std::ops::Deref for RawProperties {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}
