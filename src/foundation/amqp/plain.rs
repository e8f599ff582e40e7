//! Runs of consecutive publishes that differ only in content that the broker does not interpret.
//!
//! A busy publisher sends hundreds of these in one read, and they are all routed alike. Their frames stay in one slice of the input, which
//! is validated once and iterated when the messages are stored.
//!
//! Invariant: decoding the same bytes frame by frame gives the same publishes.

use bytes::{Bytes, BytesMut};

use super::decode::{CONTENT_HEADER_BYTES, FRAME_OVERHEAD_BYTES, HEADER_BYTES};
use super::{CompletePublish, FrameDecoder, Publish, properties};

/// Two or more publishes with identical method frames and one body frame each, whose properties need no handling except for a priority.
#[derive(Clone, Debug)]
pub struct PlainPublishes {
    /// The method that all of them share.
    pub method: Publish,
    /// The number of publishes.
    pub count: u64,
    /// All their frames.
    pub frames: Bytes,
    method_bytes: usize,
}

/// The content of one message in a run, such as [`PlainPublishes`].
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
    /// Removes `first` and the matching publishes that follow it from `input`, if there are at least two in total. The run ends before any
    /// body larger than `size_max`.
    pub fn take_plain_publishes(
        &self,
        first: CompletePublish,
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
            && let Some((properties, body)) = self.parse_content(first.channel, &mut after)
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
            method: first.method.take(&mut method),
            count,
            frames: input.split_to(bytes).freeze(),
            method_bytes,
        })
    }
}

impl PlainPublishes {
    /// Iterates over the messages in order.
    #[inline]
    pub fn contents(&self) -> impl Iterator<Item = PlainContent<'_>> {
        let mut rest = &self.frames[..];
        std::iter::from_fn(move || {
            rest = rest.get(self.method_bytes..)?;
            Some(PlainContent {
                properties: next_payload(&mut rest)?.get(CONTENT_HEADER_BYTES..)?,
                body: next_payload(&mut rest)?,
            })
        })
    }
}

/// Advances past an already validated frame and returns its payload.
#[inline]
fn next_payload<'a>(frames: &mut &'a [u8]) -> Option<&'a [u8]> {
    let size = u32::from_be_bytes(*frames.get(..HEADER_BYTES)?.last_chunk()?) as usize;
    let next_payload = frames.get(HEADER_BYTES..HEADER_BYTES + size)?;
    *frames = frames.get(FRAME_OVERHEAD_BYTES + size..)?;
    Some(next_payload)
}
