//! The ID of a traced message across queues and nodes: the text of its `x-message-uid` header.
//!
//! It has at most [`Uid::BYTES_MAX`] bytes, so that it needs no allocation. A longer ID supplied by a client is replaced.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

/// The ID of a traced message.
#[derive(Clone, Copy, Eq, PartialOrd, Ord)]
pub struct Uid {
    length: u8,
    text: [u8; Self::BYTES_MAX],
}

impl Uid {
    /// Maximum length, which fits a UUID with its dashes.
    pub const BYTES_MAX: usize = 39;
    const GENERATED_LEN: u8 = 16;
    /// The header that carries the ID.
    pub const HEADER: &'static str = "x-message-uid";

    /// Generates an ID: 12 random bytes as 16 base64 characters.
    #[must_use]
    pub fn new() -> Self {
        Self::encode(&rand::random::<[u8; 12]>())
    }

    fn encode(bytes: &[u8]) -> Self {
        let mut text = [0; Self::BYTES_MAX];
        let written = URL_SAFE_NO_PAD.encode_slice(bytes, &mut text);
        let length = written.map_or(0, |length| length as u8);
        Self { length, text }
    }

    /// Returns the successor of a generated ID. It is as unlikely to collide as a random ID, and cheaper to compute.
    #[must_use]
    #[inline]
    pub fn next(mut self) -> Self {
        let length = usize::from(self.length);
        for letter in self.text[..length].iter_mut().rev() {
            *letter = match *letter {
                b'Z' => b'a',
                b'z' => b'0',
                b'9' => b'-',
                b'-' => b'_',
                b'_' => b'A',
                other => other + 1,
            };
            if *letter != b'A' {
                break;
            }
        }
        self
    }

    /// Whether the ID has the format that [`Self::new`] generates. Only such IDs have successors and distances.
    #[must_use]
    pub fn is_generated(&self) -> bool {
        let letter = |letter: &u8| letter.is_ascii_alphanumeric() || matches!(letter, b'-' | b'_');
        self.length == Self::GENERATED_LEN && self.text[..16].iter().all(letter)
    }

    /// Returns the ID that is `offset` steps after this generated ID.
    #[must_use]
    pub fn plus(self, offset: u64) -> Self {
        match offset {
            0 => return self,
            1 => return self.next(),
            _ => {}
        }
        let Some(ordinal) = self.ordinal() else {
            return self;
        };
        let target = ordinal.wrapping_add(offset.into()).to_be_bytes();
        Self::encode(&target[4..])
    }

    /// Returns the ID as a number, or `None` if [`Self::new`] cannot have generated it.
    #[must_use]
    pub fn ordinal(&self) -> Option<u128> {
        let mut bytes = [0; 16];
        if self.length != Self::GENERATED_LEN {
            return None;
        }
        URL_SAFE_NO_PAD
            .decode_slice_unchecked(self.as_bytes(), &mut bytes[4..])
            .ok()?;
        Some(u128::from_be_bytes(bytes))
    }

    /// Parses the ID of a message. Returns `None` if it is empty, too long or not printable ASCII.
    #[must_use]
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let printable = bytes.iter().all(u8::is_ascii_graphic);
        if bytes.is_empty() || bytes.len() > Self::BYTES_MAX || !printable {
            return None;
        }
        let mut text = [0; Self::BYTES_MAX];
        text[..bytes.len()].copy_from_slice(bytes);
        Some(Self {
            length: bytes.len() as u8,
            text,
        })
    }

    /// The ID as bytes.
    #[must_use]
    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.text[..usize::from(self.length)]
    }

    /// The ID as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(self.as_bytes()).unwrap_or_default()
    }
}

/// Nearly all IDs are generated, and for those it is enough to compare the first 16 bytes.
impl PartialEq for Uid {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        let first = |uid: &Self| {
            uid.text
                .first_chunk::<16>()
                .copied()
                .map(u128::from_le_bytes)
        };
        first(self) == first(other)
            && self.length == other.length
            && (self.length == Self::GENERATED_LEN || self.text == other.text)
    }
}

impl Default for Uid {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Uid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn successors_are_distinct_and_use_the_same_alphabet() {
        let mut uid = Uid::parse(b"AAAA99999999999z").unwrap();
        let mut known = std::collections::BTreeSet::new();
        let first = uid;
        for offset in 0..10_000 {
            assert!(known.insert(uid));
            assert_eq!(first.plus(offset), uid);
            assert_eq!(
                uid.ordinal(),
                first.ordinal().map(|ordinal| ordinal + u128::from(offset))
            );
            assert!(uid.is_generated());
            uid = uid.next();
            assert_eq!(uid.as_str().len(), 16);
            assert_eq!(
                URL_SAFE_NO_PAD.decode(uid.as_str()).map(|all| all.len()),
                Ok(12)
            );
        }
        let last = Uid::parse(b"A___").unwrap();
        assert_eq!(last.next().as_str(), "BAAA");
        let [last, first] = ["________________", "AAAAAAAAAAAAAAAA"]
            .map(|text| Uid::parse(text.as_bytes()).unwrap());
        assert_eq!([last.next(), last.plus(2)], [first, first.next()]);
        assert_eq!(first.ordinal(), Some(0));
        assert_eq!(Uid::parse(b"order-1").unwrap().ordinal(), None);
    }
}
