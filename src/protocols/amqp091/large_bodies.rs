//! Sends large bodies straight from their log entries, without a copy into the output buffer.
//!
//! A body is referenced only until the next write. Whatever the socket does not accept is then copied, because a slow consumer would
//! otherwise keep the memory of whole log entries allocated.

use std::io::IoSlice;

use bytes::{Bytes, BytesMut};

use leveret_amqp::encode;
use leveret_base::ChannelId;

/// A smaller body frame is copied.
const LARGE_PART_BYTES: usize = 16 * 1024;
/// The room for frame headers that is reserved with a copied body.
const FRAMING_BYTES: usize = 256;

/// The payloads of the body frames that are missing from the output buffer.
#[derive(Debug, Default)]
pub(super) struct LargeBodies {
    /// Each payload, with the offset in the output buffer at which it belongs.
    parts: Vec<(usize, Bytes)>,
    bytes: usize,
}

impl LargeBodies {
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends the header and body frames of a message to the output. `source` must contain `body`.
    #[inline]
    pub fn put_content(
        &mut self,
        output: &mut BytesMut,
        (channel, frame_max): (ChannelId, u32),
        properties: &[u8],
        body: &[u8],
        source: Option<&Bytes>,
    ) {
        let mut remaining = body.len();
        let put_part = |output: &mut BytesMut, part: &[u8]| {
            match source {
                Some(source) if part.len() >= LARGE_PART_BYTES => {
                    self.parts.push((output.len(), source.slice_ref(part)));
                    self.bytes += part.len();
                }
                _ => {
                    // No later frame is larger, so the rest of the body is copied too.
                    output.reserve(remaining + FRAMING_BYTES);
                    output.extend_from_slice(part);
                }
            }
            remaining -= part.len();
        };
        encode::content_with(output, channel, frame_max, properties, body, put_part);
    }

    /// Offers the complete output to `write`, and leaves the unwritten rest in `output`. Returns the number of bytes written.
    #[inline(never)]
    pub fn write<E>(
        &mut self,
        output: &mut BytesMut,
        write: impl FnOnce(&[IoSlice<'_>]) -> Result<usize, E>,
    ) -> Result<usize, E> {
        let (mut slices, mut start) = (Vec::with_capacity(2 * self.parts.len() + 1), 0);
        for (offset, part) in &self.parts {
            slices.extend([IoSlice::new(&output[start..*offset]), IoSlice::new(part)]);
            start = *offset;
        }
        slices.push(IoSlice::new(&output[start..]));
        let written = write(&slices)?;
        let mut unwritten = &mut slices[..];
        IoSlice::advance_slices(&mut unwritten, written);
        if unwritten.is_empty() {
            output.clear();
        } else {
            let mut rest = BytesMut::with_capacity(output.len() + self.bytes - written);
            for slice in unwritten {
                rest.extend_from_slice(slice);
            }
            *output = rest;
        }
        *self = Self::default();
        Ok(written)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn partial_write_leaves_the_rest_in_order_and_releases_the_entry() {
        let frame = LARGE_PART_BYTES + 8;
        let entry: Bytes = (0..2 * frame + 100).map(|at| (at % 251) as u8).collect();
        let (body, mut expected) = (&entry[3..], BytesMut::new());
        encode::content(&mut expected, ChannelId(1), frame as u32, b"", body);
        let near_boundaries = (0..40)
            .chain(frame..frame + 40)
            .chain(2 * frame..=expected.len());
        for accepted in near_boundaries {
            let (mut bodies, mut output, mut sent) =
                (LargeBodies::default(), BytesMut::new(), Vec::new());
            let framing = (ChannelId(1), frame as u32);
            bodies.put_content(&mut output, framing, b"", body, Some(&entry));
            assert_eq!(
                bodies.bytes(),
                2 * LARGE_PART_BYTES,
                "the short last frame is copied"
            );
            assert_eq!(bodies.write(&mut output, |_| Err("reset")), Err("reset"));
            let written = bodies.write(&mut output, |slices| {
                sent.extend(slices.iter().flat_map(|slice| slice.iter()).take(accepted));
                Ok::<_, ()>(accepted)
            });
            assert_eq!(written, Ok(accepted));
            sent.extend_from_slice(&output);
            assert!(sent == expected, "after a write of {accepted} bytes");
            assert!(entry.is_unique() && bodies.bytes() == 0);
        }
    }
}
