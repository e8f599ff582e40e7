//! WebSocket framing (RFC 6455) for a server, without extensions.
//!
//! MQTT and STOMP treat messages as a byte stream. A data frame's payload is therefore passed on as it arrives, and only a control frame,
//! which has at most 125 bytes, is buffered.

use bytes::{Buf, BufMut, BytesMut};

const CONTINUATION: u8 = 0;
pub(crate) const TEXT: u8 = 1;
pub(crate) const BINARY: u8 = 2;
const CLOSE: u8 = 8;
const PING: u8 = 9;
const PONG: u8 = 10;
const FINAL: u8 = 0x80;
const MASKED: u8 = 0x80;
const CONTROL_BYTES_MAX: u64 = 125;

/// The status in a close frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CloseCode {
    /// The connection has served its purpose.
    Normal = 1000,
    /// A frame or an MQTT packet is malformed.
    ProtocolError = 1002,
    /// A text message, where only binary ones are allowed.
    UnsupportedData = 1003,
    /// A STOMP frame is malformed.
    InvalidPayload = 1007,
}

pub(crate) fn put_frame_header(out: &mut BytesMut, opcode: u8, length: usize) {
    out.put_u8(FINAL | opcode);
    match length {
        0..=125 => out.put_u8(length as u8),
        126..=0xffff => {
            out.put_u8(126);
            out.put_u16(length as u16);
        }
        _ => {
            out.put_u8(127);
            out.put_u64(length as u64);
        }
    }
}

pub(crate) fn put_close(out: &mut BytesMut, code: CloseCode) {
    put_frame_header(out, CLOSE, 2);
    out.put_u16(code as u16);
}

/// Extracts the byte stream from a client's frames.
#[derive(Debug, Default)]
pub struct WebSocketDecoder {
    /// The bytes from the socket that have not been decoded.
    pub received: BytesMut,
    /// Whether text messages are refused.
    pub binary_only: bool,
    /// The payload bytes that the current data frame still has, and the mask for the next of them.
    remaining: u64,
    mask: [u8; 4],
    is_in_message: bool,
}

impl WebSocketDecoder {
    /// Moves the received payload to `stream`, and answers pings in `output`.
    ///
    /// # Errors
    /// The code to close with, because the client has closed the connection or violated the protocol.
    pub fn decode(
        &mut self,
        stream: &mut BytesMut,
        output: &mut BytesMut,
    ) -> Result<(), CloseCode> {
        loop {
            let count = usize::try_from(self.remaining)
                .unwrap_or(usize::MAX)
                .min(self.received.len());
            self.unmask(count, stream);
            self.remaining -= count as u64;
            let Some((first, length)) = self.take_header()? else {
                return Ok(());
            };
            let mut payload = BytesMut::new();
            match (first & 0x0f, self.is_in_message) {
                (TEXT, false) if self.binary_only => return Err(CloseCode::UnsupportedData),
                (TEXT | BINARY, false) | (CONTINUATION, true) => {
                    (self.remaining, self.is_in_message) = (length, first & FINAL == 0)
                }
                (CLOSE, _) => return Err(CloseCode::Normal),
                (PING, _) => {
                    self.unmask(length as usize, &mut payload);
                    put_frame_header(output, PONG, payload.len());
                    output.extend_from_slice(&payload);
                }
                (PONG, _) => self.received.advance(length as usize),
                _ => return Err(CloseCode::ProtocolError),
            }
        }
    }

    fn unmask(&mut self, count: usize, out: &mut BytesMut) {
        let start = out.len();
        out.extend_from_slice(&self.received[..count]);
        self.received.advance(count);
        let (words, rest) = out[start..].as_chunks_mut::<4>();
        let mask = u32::from_ne_bytes(self.mask);
        words
            .iter_mut()
            .for_each(|word| *word = (u32::from_ne_bytes(*word) ^ mask).to_ne_bytes());
        rest.iter_mut()
            .zip(self.mask)
            .for_each(|(byte, mask)| *byte ^= mask);
        self.mask.rotate_left(count % 4);
    }

    /// Returns the next frame's first byte and payload length, once its header has arrived, or all of a control frame.
    fn take_header(&mut self) -> Result<Option<(u8, u64)>, CloseCode> {
        let Some((&[first, second], rest)) = self.received.split_first_chunk() else {
            return Ok(None);
        };
        let (is_control, short) = (first & CLOSE != 0, u64::from(second & !MASKED));
        if first & 0x70 != 0
            || second & MASKED == 0
            || (is_control && (first & FINAL == 0 || short > CONTROL_BYTES_MAX))
        {
            return Err(CloseCode::ProtocolError);
        }
        let length_bytes = [0, 2, 8][short.saturating_sub(CONTROL_BYTES_MAX) as usize];
        let Some((mask, payload)) = rest.get(length_bytes..).and_then(<[u8]>::split_first_chunk)
        else {
            return Ok(None);
        };
        let length = if length_bytes == 0 {
            short
        } else {
            (&rest[..]).get_uint(length_bytes)
        };
        if is_control && (payload.len() as u64) < length {
            return Ok(None);
        }
        self.mask = *mask;
        self.received.advance(2 + length_bytes + 4);
        Ok(Some((first, length)))
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn client_frame(first: u8, payload: &[u8]) -> Vec<u8> {
        let (mut frame, mask) = (BytesMut::new(), [1, 2, 3, 4]);
        put_frame_header(&mut frame, 0, payload.len());
        (frame[0], frame[1]) = (first, frame[1] | MASKED);
        frame
            .iter()
            .copied()
            .chain(mask)
            .chain(
                payload
                    .iter()
                    .zip(mask.iter().cycle())
                    .map(|(byte, mask)| byte ^ mask),
            )
            .collect()
    }

    fn decode(bytes: &[u8], read_size: usize) -> (Result<(), CloseCode>, BytesMut, BytesMut) {
        let (mut decoder, mut stream, mut output) = (
            WebSocketDecoder {
                binary_only: true,
                ..Default::default()
            },
            BytesMut::new(),
            BytesMut::new(),
        );
        let result = bytes.chunks(read_size).try_for_each(|chunk| {
            decoder.received.extend_from_slice(chunk);
            decoder.decode(&mut stream, &mut output)
        });
        (result, stream, output)
    }

    #[test]
    fn invalid_frames_get_their_close_code() {
        for (bytes, code) in [
            (client_frame(FINAL | TEXT, b"x"), CloseCode::UnsupportedData),
            (
                client_frame(FINAL | CONTINUATION, b"x"),
                CloseCode::ProtocolError,
            ),
            (
                client_frame(FINAL | 0x40 | BINARY, b"x"),
                CloseCode::ProtocolError,
            ),
            (client_frame(PING, b""), CloseCode::ProtocolError),
            (
                client_frame(FINAL | PING, &[0; 126]),
                CloseCode::ProtocolError,
            ),
            (client_frame(FINAL | 3, b""), CloseCode::ProtocolError),
            (vec![FINAL | BINARY, 0], CloseCode::ProtocolError),
            (client_frame(FINAL | CLOSE, b"\x03\xe8"), CloseCode::Normal),
        ] {
            assert_eq!(decode(&bytes, 1).0, Err(code), "{bytes:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn stream_is_the_same_however_it_is_split(lengths in [0..300usize, 65_530..65_540usize], read_size in 1..70_000usize) {
            let [one, two] = lengths.map(|length| (0..length).map(|at| at as u8).collect::<Vec<_>>());
            let frames = [client_frame(BINARY, &one), client_frame(FINAL | PING, b"hi"), client_frame(FINAL | CONTINUATION, &two)].concat();
            let (result, stream, output) = decode(&frames, read_size);
            prop_assert_eq!((result, &stream[..], &output[..]), (Ok(()), &[one, two].concat()[..], &b"\x8a\x02hi"[..]));
        }

        #[test]
        fn stream_is_never_longer_than_the_input(bytes in prop::collection::vec(any::<u8>(), 0..64), read_size in 1..8usize) {
            prop_assert!(decode(&bytes, read_size).1.len() <= bytes.len());
        }
    }
}
