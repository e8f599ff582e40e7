//! STOMP frames: an incremental parser and a writer.
//!
//! As in RabbitMQ, the escapes of STOMP 1.2 apply in every version and frame, the first of repeated headers wins, and `content-length` is
//! obeyed only in SEND. No byte is scanned twice, however the input is split.

use std::iter::once;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use memchr::memchr;

use leveret_transport::HalfRead;

/// The most distinct headers in a frame.
pub const HEADERS_MAX: usize = 100;

/// A frame from a client.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StompFrame {
    /// The command.
    pub command: Bytes,
    /// The headers, without escapes.
    pub headers: Vec<(Bytes, Bytes)>,
    /// The body.
    pub body: Bytes,
}

impl StompFrame {
    /// Returns a header's value.
    #[must_use]
    pub fn header(&self, name: &str) -> Option<&Bytes> {
        self.headers
            .iter()
            .find(|(known, _)| known == name.as_bytes())
            .map(|(_, value)| value)
    }

    /// Returns a header's value as text.
    #[must_use]
    pub fn text(&self, name: &str) -> Option<String> {
        self.header(name)
            .map(|value| String::from_utf8_lossy(value).into_owned())
    }

    /// Returns a header's value, if it is one of RabbitMQ's spellings of a boolean.
    #[must_use]
    pub fn flag(&self, name: &str) -> Option<bool> {
        match &self.header(name)?[..] {
            b"true" | b"True" => Some(true),
            b"false" | b"False" => Some(false),
            _ => None,
        }
    }
}

/// The reason why the input is not a frame. The connection cannot continue.
pub type StompFrameError = &'static str;

const TOO_LARGE: StompFrameError = "the frame is larger than the limit";

/// Assembles frames from a byte stream.
#[derive(Debug, Default)]
pub struct StompParser {
    frame: Option<StompFrame>,
    /// Whether the frame's headers have ended.
    is_in_body: bool,
    /// The `content-length` of a SEND whose headers have ended.
    body_bytes: Option<usize>,
    /// The bytes of the frame that have been taken from the input, and those in the input that have been searched.
    taken: usize,
    searched: usize,
    /// How many of the frame's command, header names and values are no longer slices of the input.
    copied: usize,
}

fn unescape(text: Bytes) -> Result<Bytes, StompFrameError> {
    if memchr(b'\\', &text).is_none() {
        return Ok(text);
    }
    let (mut out, mut bytes) = (Vec::with_capacity(text.len()), text.iter());
    while let Some(byte) = bytes.next() {
        out.push(match (*byte == b'\\').then(|| bytes.next()) {
            None => *byte,
            Some(Some(b'n')) => b'\n',
            Some(Some(b'r')) => b'\r',
            Some(Some(b'c')) => b':',
            Some(Some(b'\\')) => b'\\',
            Some(_) => return Err("a header has an undefined escape sequence"),
        });
    }
    Ok(out.into())
}

impl StompParser {
    /// Returns the sizes of the frame that `input` continues.
    pub(crate) fn half_read(&self, input: &[u8]) -> HalfRead {
        HalfRead {
            received: self.taken + input.len(),
            expected: self.body_bytes.map_or(0, |body| self.taken + body),
        }
    }

    /// Copies the incomplete frame's command and headers out of the input, because each could keep a read buffer.
    pub(crate) fn release_input(&mut self) {
        let Some(frame) = &mut self.frame else { return };
        let headers = frame
            .headers
            .iter_mut()
            .flat_map(|(name, value)| [name, value]);
        for text in once(&mut frame.command).chain(headers).skip(self.copied) {
            *text = Bytes::copy_from_slice(text);
            self.copied += 1;
        }
    }

    /// Takes the next frame from `input`, if it is complete.
    ///
    /// # Errors
    /// The frame is malformed, or larger than `bytes_max`.
    pub fn parse(
        &mut self,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<StompFrame>, StompFrameError> {
        while !self.is_in_body {
            if self.frame.is_none() && self.searched == 0 {
                // Heartbeats, and the line ends after a frame.
                input.advance(
                    input
                        .iter()
                        .take_while(|byte| matches!(byte, b'\n' | b'\r' | 0))
                        .count(),
                );
            }
            let Some(mut line) = self.take_until(b'\n', input, bytes_max)? else {
                return Ok(None);
            };
            line.truncate(line.len() - usize::from(line.ends_with(b"\r")));
            self.add_line(line)?;
        }
        let body = match self.body_bytes {
            None => self.take_until(0, input, bytes_max)?,
            Some(length) if length >= bytes_max.saturating_sub(self.taken) => {
                return Err(TOO_LARGE);
            }
            Some(length) => match input.get(length) {
                None => None,
                Some(0) => Some(input.split_to(length + 1).freeze().slice(..length)),
                Some(_) => {
                    return Err("the body does not end with a NUL after content-length bytes");
                }
            },
        };
        Ok(body.and_then(|body| {
            std::mem::take(self)
                .frame
                .map(|frame| StompFrame { body, ..frame })
        }))
    }

    /// Takes the bytes before `end`, and `end` itself.
    fn take_until(
        &mut self,
        end: u8,
        input: &mut BytesMut,
        bytes_max: usize,
    ) -> Result<Option<Bytes>, StompFrameError> {
        let found = memchr(end, &input[self.searched..]).map(|at| self.searched + at);
        if self.taken + found.unwrap_or(input.len()) >= bytes_max {
            return Err(TOO_LARGE);
        }
        self.searched = if found.is_some() { 0 } else { input.len() };
        Ok(found.map(|at| {
            self.taken += at + 1;
            let mut taken = input.split_to(at + 1).freeze();
            taken.truncate(at);
            taken
        }))
    }

    fn add_line(&mut self, mut line: Bytes) -> Result<(), StompFrameError> {
        let Some(frame) = &mut self.frame else {
            self.frame = Some(StompFrame {
                command: line,
                headers: Vec::with_capacity(8),
                body: Bytes::new(),
            });
            return Ok(());
        };
        if line.is_empty() {
            let number = |text: &Bytes| std::str::from_utf8(text).ok()?.trim().parse().ok();
            self.body_bytes = frame
                .header("content-length")
                .filter(|_| frame.command == "SEND")
                .map(|text| number(text).ok_or("content-length is not a number"))
                .transpose()?;
            self.is_in_body = true;
            return Ok(());
        }
        let name = unescape(line.split_to(memchr(b':', &line).ok_or("a header has no colon")?))?;
        line.advance(1);
        let value = unescape(line)?;
        if frame.headers.iter().all(|(known, _)| *known != name) {
            frame.headers.push((name, value));
        }
        if frame.headers.len() > HEADERS_MAX {
            Err("the frame has more than 100 headers")
        } else {
            Ok(())
        }
    }
}

/// Writes one frame.
pub(crate) struct FrameWriter<'a>(&'a mut BytesMut);

impl<'a> FrameWriter<'a> {
    pub fn new(out: &'a mut BytesMut, command: &str) -> Self {
        out.put_slice(command.as_bytes());
        out.put_u8(b'\n');
        Self(out)
    }

    fn put_escaped(&mut self, text: &[u8]) {
        for part in text.split_inclusive(|byte| matches!(byte, b'\n' | b'\r' | b':' | b'\\' | 0)) {
            let escape: &[u8] = match part.last() {
                Some(b'\n') => b"\\n",
                Some(b'\r') => b"\\r",
                Some(b':') => b"\\c",
                Some(b'\\') => b"\\\\",
                // STOMP has no escape for NUL, and clients would take it for the end of the frame.
                Some(0) => "\u{fffd}".as_bytes(),
                _ => b"",
            };
            self.0
                .put_slice(&part[..part.len() - usize::from(!escape.is_empty())]);
            self.0.put_slice(escape);
        }
    }

    pub fn header(&mut self, name: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> &mut Self {
        self.put_escaped(name.as_ref());
        self.0.put_u8(b':');
        self.put_escaped(value.as_ref());
        self.0.put_u8(b'\n');
        self
    }

    pub fn end(&mut self, body: &[u8], trailing_lf: bool) {
        if !body.is_empty() {
            self.header("content-length", body.len().to_string());
        }
        self.0.reserve(body.len() + 3);
        self.0.put_u8(b'\n');
        self.0.put_slice(body);
        self.0.put_slice(if trailing_lf { b"\0\n" } else { b"\0" });
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn parse_all(
        bytes: &[u8],
        read_size: usize,
        bytes_max: usize,
    ) -> Result<Vec<StompFrame>, StompFrameError> {
        let (mut parser, mut input, mut frames) =
            (StompParser::default(), BytesMut::new(), Vec::new());
        for chunk in bytes.chunks(read_size) {
            input.extend_from_slice(chunk);
            while let Some(frame) = parser.parse(&mut input, bytes_max)? {
                frames.push(frame);
            }
            assert!(input.len() < bytes_max);
        }
        Ok(frames)
    }

    #[test]
    fn a_half_read_frame_releases_the_buffer_of_its_headers() {
        let mut parser = StompParser::default();
        for lines in ["SEND\na:1\n", "b:2\n"] {
            let mut input = BytesMut::from(lines);
            assert_eq!(parser.parse(&mut input, 100), Ok(None));
            assert!(!input.try_reclaim(lines.len()));
            parser.release_input();
            assert!(input.try_reclaim(lines.len()));
        }
        let frame = parser.parse(&mut "\n\0".into(), 100).unwrap().unwrap();
        assert_eq!(frame.command, "SEND");
        assert_eq!(["a", "b"].map(|name| frame.text(name).unwrap()), ["1", "2"]);
    }

    #[test]
    fn first_header_wins_and_content_length_applies_only_to_send() {
        let frames = parse_all(
            b"\n\0SEND\r\na:1:2\r\na:3\ncontent-length:1\n\n\0\0\nACK\ncontent-length:5\n\n\0",
            3,
            100,
        )
        .unwrap();
        assert_eq!(
            (
                frames[0].text("a").unwrap(),
                &frames[0].body[..],
                &frames[1].command[..]
            ),
            ("1:2".into(), &b"\0"[..], &b"ACK"[..])
        );
    }

    #[test]
    fn malformed_and_oversized_frames_are_refused_before_they_end() {
        let many: String = (0..=HEADERS_MAX)
            .map(|number| format!("{number}:\n"))
            .collect();
        for bytes in [
            "SEND\na\n",
            "SEND\na:\\t\n",
            "SEND\ncontent-length:-1\n\n",
            "SEND\ncontent-length:1\n\nab",
            "SEND\ncontent-length:999\n\n",
        ] {
            assert!(parse_all(bytes.as_bytes(), 1, 1000).is_err(), "{bytes}");
        }
        assert!(parse_all(format!("SEND\n{many}").as_bytes(), 1, 1000).is_err());
        assert_eq!(
            parse_all(format!("SEND\n{}", "a:b\n".repeat(300)).as_bytes(), 1, 1000),
            Err(TOO_LARGE)
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn written_frame_is_parsed_back(
            name in "[a:\\\\\r\n]{1,4}", value in "[a:\\\\\r\n ]{0,6}", body: Vec<u8>, read_size in 1..40usize
        ) {
            let mut bytes = BytesMut::new();
            FrameWriter::new(&mut bytes, "SEND").header(&name, &value).end(&body, true);
            let frames = parse_all(&bytes, read_size, 1000).unwrap();
            prop_assert_eq!((frames.len(), frames[0].text(&name), &frames[0].body[..]), (1, Some(value), &body[..]));
        }

        #[test]
        fn result_does_not_depend_on_how_the_input_is_split(
            text in "(SEND|content-length|[:\\\\\r\n\0n1]|\n\n){0,30}", read_size in 1..9usize
        ) {
            prop_assert_eq!(parse_all(text.as_bytes(), read_size, 40).ok(), parse_all(text.as_bytes(), 1, 40).ok());
        }
    }
}
