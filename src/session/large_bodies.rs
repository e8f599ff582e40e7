//! Sends large bodies straight from their log entries, without a copy into the output buffer.
//!
//! A body is referenced only until the next write. Whatever the socket does not accept is then copied, because a slow consumer would
//! otherwise keep the memory of whole log entries allocated.

use std::io::IoSlice;

use bytes::{Bytes, BytesMut};

/// A smaller body frame is copied.
pub(super) const LARGE_PART_BYTES: usize = 16 * 1024;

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

    /// Appends the payload of a body frame to the output. `source` must contain it.
    #[inline]
    pub fn put(&mut self, output: &mut BytesMut, part: &[u8], source: Option<&Bytes>) {
        match source {
            Some(source) if part.len() >= LARGE_PART_BYTES => {
                self.parts.push((output.len(), source.slice_ref(part)));
                self.bytes += part.len();
            }
            _ => output.extend_from_slice(part),
        }
    }

    /// Offers the complete output to `write`, and leaves the unwritten rest in `output`. Returns the number of bytes written.
    #[inline(never)]
    pub fn write(
        &mut self,
        output: &mut BytesMut,
        write: impl FnOnce(&[IoSlice<'_>]) -> usize,
    ) -> usize {
        let Self { parts, bytes } = std::mem::take(self);
        let (mut slices, mut start) = (Vec::with_capacity(2 * parts.len() + 1), 0);
        for (offset, part) in &parts {
            slices.extend([IoSlice::new(&output[start..*offset]), IoSlice::new(part)]);
            start = *offset;
        }
        slices.push(IoSlice::new(&output[start..]));
        let written = write(&slices);
        let mut unwritten = &mut slices[..];
        IoSlice::advance_slices(&mut unwritten, written);
        if unwritten.is_empty() {
            output.clear();
            return written;
        }
        let mut rest = BytesMut::with_capacity(output.len() + bytes - written);
        for slice in unwritten {
            rest.extend_from_slice(slice);
        }
        *output = rest;
        written
    }
}

#[cfg(test)]
mod test {
    use leveret_amqp::encode;
    use leveret_base::ChannelId;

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
            let put_part =
                |output: &mut BytesMut, part: &[u8]| bodies.put(output, part, Some(&entry));
            encode::content_with(&mut output, ChannelId(1), frame as u32, b"", body, put_part);
            assert_eq!(
                bodies.bytes(),
                2 * LARGE_PART_BYTES,
                "the short last frame is copied"
            );
            bodies.write(&mut output, |slices| {
                sent.extend(slices.iter().flat_map(|slice| slice.iter()).take(accepted));
                accepted
            });
            sent.extend_from_slice(&output);
            assert!(sent == expected, "after a write of {accepted} bytes");
            assert!(entry.is_unique() && bodies.bytes() == 0);
        }
    }
}
