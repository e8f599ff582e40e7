//! Assembles a channel's frames into commands: a method, or basic.publish with its header and body.
//!
//! Framing errors are detected as each frame arrives, even if the channel is busy. A body that will be refused or discarded is counted but
//! not stored. A slice keeps its whole read buffer alive, so only a run of large body frames stays in the input. All else is copied.

use bytes::{Bytes, BytesMut};

use super::Body;
use leveret_amqp::{ContentHeader, Method, ProtocolError, Publish, RawProperties, ReplyCode};
use leveret_base::limits::BODY_SIZE_CEILING_BYTES;
use leveret_transport::HalfRead;

/// Body frames smaller than this are joined in one buffer, except for the last. Each could otherwise keep a read buffer of this size.
const SLICE_BYTES_MIN: usize = 8 * 1024;

const BASIC: u16 = 60;

/// A complete method with its content.
#[derive(Debug)]
pub(super) enum AssembledCommand {
    Method(Method),
    Publish(IncomingPublish),
}

/// A basic.publish as received. If the body was not stored, it is empty although `size` is not 0.
#[derive(Debug)]
pub(super) struct IncomingPublish {
    pub publish: Publish,
    pub properties: RawProperties,
    pub body: Body,
    pub size: u64,
}

/// A frame of a channel.
#[derive(Debug)]
pub(super) enum ChannelFrame {
    Method(Method),
    Header(ContentHeader),
    Body(Bytes),
}

/// The kind of frame that the channel expects next.
#[derive(Debug, Default)]
pub(super) enum Content {
    #[default]
    Method,
    Header(Publish),
    Body(PartialBody),
}

#[derive(Debug)]
pub(super) struct PartialBody {
    incoming: IncomingPublish,
    remaining: u64,
    keep: bool,
    small_frames: BytesMut,
    /// The number of leading parts that are not slices of the input.
    copied_parts: usize,
}

fn unexpected(text: impl Into<String>) -> ProtocolError {
    ProtocolError::new(ReplyCode::UnexpectedFrame, text)
}

impl Content {
    /// Returns the sizes of an incomplete message with its properties. A body that is being discarded does not count.
    pub fn half_read(&self) -> Option<HalfRead> {
        let Self::Body(PartialBody { incoming, keep, .. }) = self else {
            return None;
        };
        let properties = incoming.properties.0.len();
        Some(HalfRead {
            received: properties + incoming.body.size,
            expected: properties + if *keep { incoming.size as usize } else { 0 },
        })
    }

    /// Copies an incomplete body out of the input.
    pub fn release_input(&mut self) {
        if let Self::Body(partial) = self {
            partial.release_input();
        }
    }

    /// Consumes one frame and returns the command that it completes, if any. Bodies above `keep_max` bytes are counted but not stored.
    ///
    /// # Errors
    /// 505 for an unexpected frame and 501 for an invalid body size. Both close the connection.
    pub fn take(
        &mut self,
        frame: ChannelFrame,
        keep_max: u64,
    ) -> Result<Option<AssembledCommand>, ProtocolError> {
        match (std::mem::take(self), frame) {
            (Self::Method, ChannelFrame::Method(Method::Publish(mut publish))) => {
                publish.exchange = Bytes::copy_from_slice(&publish.exchange);
                publish.routing_key = Bytes::copy_from_slice(&publish.routing_key);
                *self = Self::Header(publish);
                Ok(None)
            }
            (Self::Method, ChannelFrame::Method(method)) => {
                Ok(Some(AssembledCommand::Method(method)))
            }
            (Self::Method, _) => Err(unexpected(
                "expected method frame, got non method frame instead",
            )),
            (Self::Header(publish), ChannelFrame::Header(header)) => {
                self.begin_body(publish, header, keep_max)
            }
            (Self::Header(_), _) => Err(unexpected(
                "expected content header for class 60, got non content header frame instead",
            )),
            (Self::Body(partial), ChannelFrame::Body(bytes)) => self.add_body_frame(partial, bytes),
            (Self::Body(_), _) => Err(unexpected(
                "expected content body, got non content body frame instead",
            )),
        }
    }

    fn begin_body(
        &mut self,
        publish: Publish,
        header: ContentHeader,
        keep_max: u64,
    ) -> Result<Option<AssembledCommand>, ProtocolError> {
        if header.class_id != BASIC {
            return Err(unexpected(format!(
                "expected content header for class 60, got one for class {} instead",
                header.class_id
            )));
        }
        if header.weight != 0 {
            return Err(unexpected(
                "expected content header for class 60, got non content header frame instead",
            ));
        }
        let size = header.body_size;
        if size > BODY_SIZE_CEILING_BYTES {
            return Err(ProtocolError::new(
                ReplyCode::FrameError,
                format!(
                    "content body size {size} exceeds maximum allowed size {BODY_SIZE_CEILING_BYTES}"
                ),
            ));
        }
        let incoming = IncomingPublish {
            publish,
            properties: RawProperties(Bytes::copy_from_slice(&header.properties.0)),
            body: Body::default(),
            size,
        };
        if size == 0 {
            return Ok(Some(AssembledCommand::Publish(incoming)));
        }
        *self = Self::Body(PartialBody {
            incoming,
            remaining: size,
            keep: size <= keep_max,
            small_frames: BytesMut::new(),
            copied_parts: 0,
        });
        Ok(None)
    }

    fn add_body_frame(
        &mut self,
        mut partial: PartialBody,
        bytes: Bytes,
    ) -> Result<Option<AssembledCommand>, ProtocolError> {
        let Some(remaining) = partial.remaining.checked_sub(bytes.len() as u64) else {
            return Err(ProtocolError::new(
                ReplyCode::FrameError,
                "content body frame exceeds remaining content size",
            ));
        };
        partial.remaining = remaining;
        if partial.keep {
            partial.add(bytes);
        }
        if remaining > 0 {
            *self = Self::Body(partial);
            return Ok(None);
        }
        Ok(Some(AssembledCommand::Publish(partial.incoming)))
    }
}

impl PartialBody {
    fn add(&mut self, bytes: Bytes) {
        self.incoming.body.size += bytes.len();
        if bytes.len() < SLICE_BYTES_MIN && self.remaining > 0 {
            self.release_input();
            self.small_frames.extend_from_slice(&bytes);
        } else {
            self.flush_small_frames();
            self.incoming.body.parts.push(bytes);
        }
    }

    fn release_input(&mut self) {
        for part in &mut self.incoming.body.parts[self.copied_parts..] {
            *part = Bytes::copy_from_slice(part);
            self.copied_parts += 1;
        }
    }

    fn flush_small_frames(&mut self) {
        if !self.small_frames.is_empty() {
            let bytes = std::mem::take(&mut self.small_frames).freeze();
            self.incoming.body.parts.push(bytes);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn publish() -> ChannelFrame {
        ChannelFrame::Method(Method::Publish(Publish {
            exchange: Bytes::new(),
            routing_key: Bytes::from_static(b"q"),
            mandatory: false,
            immediate: false,
        }))
    }

    fn header(body_size: u64) -> ContentHeader {
        ContentHeader {
            class_id: BASIC,
            weight: 0,
            body_size,
            properties: RawProperties(Bytes::from_static(&[0, 0])),
        }
    }

    fn run(frames: Vec<ChannelFrame>) -> Result<Option<AssembledCommand>, String> {
        let mut content = Content::default();
        let mut last = Ok(None);
        for frame in frames {
            assert!(matches!(last, Ok(None)), "a frame after the end");
            last = content
                .take(frame, 1 << 20)
                .map_err(|error| error.to_string());
        }
        last
    }

    fn body_part_sizes(frames: Vec<ChannelFrame>) -> Vec<usize> {
        match run(frames) {
            Ok(Some(AssembledCommand::Publish(incoming))) => {
                assert_eq!(incoming.body.size as u64, incoming.size);
                incoming.body.parts.iter().map(Bytes::len).collect()
            }
            other => panic!("no publish: {other:?}"),
        }
    }

    #[test]
    fn an_empty_body_has_no_body_frame() {
        assert!(body_part_sizes(vec![publish(), ChannelFrame::Header(header(0))]).is_empty());
    }

    #[test]
    fn small_body_frames_are_joined() {
        let mut frames = vec![publish(), ChannelFrame::Header(header(20_000))];
        for size in [9000, 500, 400, 0, 7100, 3000] {
            frames.push(ChannelFrame::Body(Bytes::from(vec![7; size])));
        }
        assert_eq!(body_part_sizes(frames), [9000, 8000, 3000]);
    }

    #[test]
    fn a_body_is_the_same_after_its_input_was_released_at_any_frame() {
        let frames = (1..).zip([9000, 10, 20, 9000, 9000, 30, 40]);
        let frames: Vec<Vec<u8>> = frames.map(|(byte, size)| vec![byte; size]).collect();
        let sent = frames.concat();
        for released_before in 0..frames.len() {
            let mut content = Content::default();
            content.take(publish(), u64::MAX).unwrap();
            let mut last = content.take(ChannelFrame::Header(header(sent.len() as u64)), u64::MAX);
            for (at, frame) in frames.iter().enumerate() {
                if at == released_before {
                    content.release_input();
                }
                last = content.take(ChannelFrame::Body(frame.clone().into()), u64::MAX);
            }
            let Ok(Some(AssembledCommand::Publish(incoming))) = last else {
                panic!("no publish: {last:?}");
            };
            assert!(incoming.body.parts.concat() == sent, "{released_before}");
        }
    }

    #[test]
    fn framing_errors_have_their_texts() {
        let table: Vec<(Vec<ChannelFrame>, &str)> = vec![
            (
                vec![ChannelFrame::Header(header(1))],
                "505 UNEXPECTED_FRAME - expected method frame, got non method frame instead",
            ),
            (
                vec![ChannelFrame::Body(Bytes::new())],
                "505 UNEXPECTED_FRAME - expected method frame, got non method frame instead",
            ),
            (
                vec![publish(), publish()],
                "505 UNEXPECTED_FRAME - expected content header for class 60, got non content header frame instead",
            ),
            (
                vec![
                    publish(),
                    ChannelFrame::Header(ContentHeader {
                        weight: 1,
                        ..header(0)
                    }),
                ],
                "505 UNEXPECTED_FRAME - expected content header for class 60, got non content header frame instead",
            ),
            (
                vec![
                    publish(),
                    ChannelFrame::Header(ContentHeader {
                        class_id: 50,
                        ..header(0)
                    }),
                ],
                "505 UNEXPECTED_FRAME - expected content header for class 60, got one for class 50 instead",
            ),
            (
                vec![publish(), ChannelFrame::Header(header(5)), publish()],
                "505 UNEXPECTED_FRAME - expected content body, got non content body frame instead",
            ),
            (
                vec![
                    publish(),
                    ChannelFrame::Header(header(2)),
                    ChannelFrame::Body(Bytes::from_static(b"abc")),
                ],
                "501 FRAME_ERROR - content body frame exceeds remaining content size",
            ),
            (
                vec![publish(), ChannelFrame::Header(header(536_870_913))],
                "501 FRAME_ERROR - content body size 536870913 exceeds maximum allowed size 536870912",
            ),
        ];
        for (frames, text) in table {
            assert_eq!(run(frames).unwrap_err(), text);
        }
    }

    #[test]
    fn a_body_too_large_is_read_to_its_end_but_not_kept() {
        let mut content = Content::default();
        content.take(publish(), 10).unwrap();
        content.take(ChannelFrame::Header(header(11)), 10).unwrap();
        content
            .take(ChannelFrame::Body(Bytes::from_static(b"0123456789")), 10)
            .unwrap();
        match content.take(ChannelFrame::Body(Bytes::from_static(b"a")), 10) {
            Ok(Some(AssembledCommand::Publish(incoming))) => {
                assert_eq!((incoming.size, incoming.body.size), (11, 0));
            }
            other => panic!("no publish: {other:?}"),
        }
    }
}
