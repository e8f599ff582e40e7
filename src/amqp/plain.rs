//! Publishes that come in a row and differ only in what the broker carries unread.
//!
//! Need: a publisher under load sends hundreds in one read, and all that is decided about them is the same. Shape: their frames stay
//! one slice of the input, which is checked once and walked when they are stored.
//! Invariant: frame by frame, the same publishes come of the same bytes.

use bytes::{Bytes, BytesMut};

use super::decode::{CONTENT_HEADER_BYTES, FRAME_BYTES, HEADER_BYTES};
use super::{FrameDecoder, Publish, WholePublish, properties};

/// Two or more publishes with the same method frame, each with one body frame, whose properties ask for nothing but a priority.
#[derive(Clone, Debug)]
pub struct PlainPublishes {
    /// Of each.
    pub method: Publish,
    /// How many they are.
    pub count: u64,
    /// All their frames.
    pub frames: Bytes,
    method_bytes: usize,
}

/// What one of [`PlainPublishes`] has of its own.
#[derive(Clone, Copy, Debug)]
pub struct PlainContent<'a> {
    /// Property flags and list as on the wire.
    pub properties: &'a [u8],
    /// Its body.
    pub body: &'a [u8],
}

impl PlainContent<'_> {
    /// Priority as sent.
    #[must_use]
    #[inline]
    pub fn priority(&self) -> Option<u8> {
        properties::priority(self.properties)
    }
}

impl FrameDecoder {
    /// Takes `first` off the input in which it was found, with those like it that follow, if there are any; none has a body of more
    /// than `size_max`.
    pub fn plain_publishes(
        &self,
        first: WholePublish,
        size_max: u64,
        input: &mut BytesMut,
    ) -> Option<PlainPublishes> {
        let method_bytes = first.method.frame_bytes();
        let method = input.get(..method_bytes)?;
        if first.method.is_immediate() || !input.get(first.bytes()..)?.starts_with(method) {
            return None;
        }
        let (mut rest, mut count) = (&input[..], 0);
        while let Some(mut after) = rest.strip_prefix(method)
            && let Some((properties, body)) = self.whole_content(first.channel, &mut after)
            && body.len() as u64 <= size_max
            && properties::is_plain(properties)
        {
            (rest, count) = (after, count + 1);
        }
        if count < 2 {
            return None;
        }
        let (mut method, bytes) = (BytesMut::from(method), input.len() - rest.len());
        Some(PlainPublishes {
            method: first.method.keep(&mut method),
            count,
            frames: input.split_to(bytes).freeze(),
            method_bytes,
        })
    }
}

impl PlainPublishes {
    /// In their order.
    pub fn contents(&self) -> impl Iterator<Item = PlainContent<'_>> {
        let mut rest = &self.frames[..];
        std::iter::from_fn(move || {
            rest = rest.get(self.method_bytes..)?;
            Some(PlainContent {
                properties: payload(&mut rest)?.get(CONTENT_HEADER_BYTES..)?,
                body: payload(&mut rest)?,
            })
        })
    }
}

/// Steps over a frame that was checked.
#[inline]
fn payload<'a>(frames: &mut &'a [u8]) -> Option<&'a [u8]> {
    let size = u32::from_be_bytes(*frames.get(..HEADER_BYTES)?.last_chunk()?) as usize;
    let payload = frames.get(HEADER_BYTES..HEADER_BYTES + size)?;
    *frames = frames.get(FRAME_BYTES + size..)?;
    Some(payload)
}
