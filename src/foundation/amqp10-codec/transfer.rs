//! A codec for `transfer`, the most frequent frame, that allocates nothing.

use bytes::BytesMut;

use crate::types::descriptor;

const TRANSFER: u8 = descriptor::TRANSFER as u8;
const NULL: u8 = 0x40;
const TRUE: u8 = 0x41;
const FALSE: u8 = 0x42;

/// A frame that holds a whole message of format 0, outside any transaction.
#[derive(Debug, PartialEq, Eq)]
pub struct WholeTransfer<'a> {
    /// The size of the frame.
    pub frame_bytes: usize,
    /// Its channel.
    pub channel: u16,
    /// Its link.
    pub handle: u32,
    /// The delivery ID.
    pub id: u32,
    /// Whether the sender expects no outcome.
    pub is_settled: bool,
    /// The encoded message.
    pub message: &'a [u8],
}

#[inline]
fn take_uint(fields: &mut &[u8]) -> Option<u32> {
    let number;
    (number, *fields) = match *fields {
        [0x43, rest @ ..] => (0, rest),
        [0x52, small, rest @ ..] => ((*small).into(), rest),
        [0x70, a, b, c, d, rest @ ..] => (u32::from_be_bytes([*a, *b, *c, *d]), rest),
        _ => return None,
    };
    Some(number)
}

impl<'a> WholeTransfer<'a> {
    /// Parses the first frame of `input`. Returns `None` for any other frame, and for encodings that clients rarely use.
    #[inline]
    pub fn parse(input: &'a [u8], bytes_max: u32) -> Option<Self> {
        let frame_bytes = Some(u32::from_be_bytes(*input.first_chunk()?))
            .filter(|size| *size <= bytes_max)? as usize;
        let [2, 0, high, low, 0, 0x53, TRANSFER, list @ ..] = input.get(4..frame_bytes)? else {
            return None;
        };
        let (size, count, rest) = match list {
            [0xc0, size @ 1..=255, count, rest @ ..] => (size - 1, *count, rest),
            [0xd0, 0, 0, 0, size @ 4..=255, 0, 0, 0, count, rest @ ..] => (size - 4, *count, rest),
            _ => return None,
        };
        let (mut fields, message) = rest.split_at_checked(size.into())?;
        let (handle, id) = (take_uint(&mut fields)?, take_uint(&mut fields)?);
        let [0xa0, tag_length, rest @ ..] = fields else {
            return None;
        };
        let mut flags = rest.get(usize::from(*tag_length)..)?;
        let format = take_uint(&mut flags)?;
        // The remaining fields are settled, more, rcv-settle-mode, state, resume, aborted and batchable.
        let is_usual = |(index, flag): (usize, &u8)| {
            matches!(
                (index, *flag),
                (_, NULL) | (0 | 6, TRUE) | (0 | 1 | 4.., FALSE)
            )
        };
        (format == 0
            && flags.len() + 4 == usize::from(count)
            && flags.iter().enumerate().all(is_usual))
        .then_some(Self {
            frame_bytes,
            channel: u16::from_be_bytes([*high, *low]),
            handle,
            id,
            is_settled: flags.first() == Some(&TRUE),
            message,
        })
    }
}

/// Appends a frame up to its `message_bytes` bytes of a message. The delivery's ID is also its tag.
#[inline]
pub fn put_transfer_header(
    out: &mut BytesMut,
    (channel, handle, id): (u16, u32, u32),
    (is_settled, has_more): (bool, bool),
    message_bytes: usize,
) {
    let mut header = *b"size\x02\0ch\0\x53\x14\xc0\x14\x06\x70hndl\x70dlid\xa0\x04dtag\x43sm";
    let size = (header.len() + message_bytes) as u32;
    for (at, number) in [(0, size), (15, handle), (20, id), (26, id)] {
        header[at..at + 4].copy_from_slice(&number.to_be_bytes());
    }
    header[6..8].copy_from_slice(&channel.to_be_bytes());
    header[31..]
        .copy_from_slice(&[is_settled, has_more].map(|flag| if flag { TRUE } else { FALSE }));
    out.extend_from_slice(&header);
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::frame::{put_frame, take_frame};
    use crate::types::Value::{self, Boolean, Null, UInt};

    /// Returns whether the frame was accepted.
    fn agrees_with_the_general_decoder(mut input: BytesMut) -> bool {
        let copy = input.clone();
        let Some(transfer) = WholeTransfer::parse(&copy, 512) else {
            return false;
        };
        let frame = take_frame(&mut input, 512).unwrap().unwrap();
        let field = |index| frame.performative.field(index);
        let expected = WholeTransfer {
            frame_bytes: copy.len() - input.len(),
            channel: frame.channel,
            handle: field(0).number().unwrap(),
            id: field(1).number().unwrap(),
            is_settled: field(4).is_true(),
            message: &frame.payload,
        };
        assert_eq!(transfer, expected);
        assert_eq!(
            (frame.performative.code(), field(3), field(7)),
            (Some(descriptor::TRANSFER), &UInt(0), &Null)
        );
        assert!(!frame.is_sasl && !field(5).is_true() && !field(9).is_true());
        true
    }

    #[test]
    fn frame_with_any_changed_byte_is_refused_or_parsed_like_the_general_decoder_does() {
        let (mut short, mut long) = (BytesMut::new(), BytesMut::new());
        put_transfer_header(&mut short, (3, 300, 70_000), (true, false), 2);
        short.extend_from_slice(b"ab");
        let parsed = WholeTransfer::parse(&short, 512).unwrap();
        assert_eq!(
            (parsed.channel, parsed.handle, parsed.id, parsed.message),
            (3, 300, 70_000, &b"ab"[..])
        );
        let mut fields = vec![UInt(0), UInt(7), Value::Binary("t".into()), UInt(0)];
        fields.resize(10, Null);
        fields.push(Boolean(true));
        put_frame(&mut long, false, 1, |out| {
            Value::composite(descriptor::TRANSFER, fields).encode(out)
        });
        for frame in [short, long] {
            assert!(agrees_with_the_general_decoder(frame.clone()));
            for (at, byte) in (0..frame.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte)))
            {
                let mut changed = frame.clone();
                changed[at] = byte;
                agrees_with_the_general_decoder(changed);
            }
        }
    }
}
