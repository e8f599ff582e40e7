//! Sends large bodies straight from their log entries, without a copy into the output buffer.
//!
//! A body is referenced only until the next write. Whatever the socket does not accept is then copied, because a slow consumer would
//! otherwise keep the memory of whole log entries allocated.

use std::io::IoSlice;

use bytes::{Bytes, BytesMut};

/// A smaller body frame is copied.
const LARGE_PART_BYTES: usize = 16 * 1024;
/// The room for frame headers that is reserved with a copied body.
const FRAMING_BYTES: usize = 256;

/// The payloads of the body frames that are missing from the output buffer.
#[derive(Debug, Default)]
pub struct LargeBodies {
    /// Each payload, with the offset in the output buffer at which it belongs.
    parts: Vec<(usize, Bytes)>,
    bytes: usize,
}

impl LargeBodies {
    /// Returns their size.
    #[must_use]
    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Appends a part of a body to `output`, or notes its place there. `source` must contain it. `remaining` is the size of this and the
    /// body's later parts, none of which may be larger.
    #[inline]
    pub fn put(
        &mut self,
        output: &mut BytesMut,
        part: &[u8],
        source: Option<&Bytes>,
        remaining: usize,
    ) {
        match source {
            Some(source) if part.len() >= LARGE_PART_BYTES => {
                self.parts.push((output.len(), source.slice_ref(part)));
                self.bytes += part.len();
            }
            _ => {
                output.reserve(remaining + FRAMING_BYTES);
                output.extend_from_slice(part);
            }
        }
    }

    /// Offers the complete output to `write`, and leaves the unwritten rest in `output`. Returns the number of bytes written.
    #[inline(never)]
    pub(crate) fn write<E>(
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
        let parts = || entry[3..].chunks(LARGE_PART_BYTES);
        let expected: Vec<u8> = parts()
            .flat_map(|part| [b"a header", part].concat())
            .collect();
        let near_boundaries = (0..40)
            .chain(frame..frame + 40)
            .chain(2 * frame..=expected.len());
        for accepted in near_boundaries {
            let (mut bodies, mut output, mut sent) =
                (LargeBodies::default(), BytesMut::new(), Vec::new());
            for part in parts() {
                output.extend_from_slice(b"a header");
                bodies.put(&mut output, part, Some(&entry), part.len());
            }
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
