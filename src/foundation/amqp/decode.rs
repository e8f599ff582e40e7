//! Decodes bytes into AMQP frames.
//!
//! All client input passes through here, mostly as publishes. [`FrameDecoder`] parses the buffer in place and splits off only what a frame
//! retains (names, properties, body), so frequent frames need no allocation. Other methods are validated against their layout before
//! `amq-protocol` parses them, because its table parser has no nesting limit.
//!
//! The result does not depend on how the input is chunked. After an error, the decoder always returns that error. As in RabbitMQ, a payload
//! may exceed the legal size by the 8 octets of frame overhead. The session checks the order of frames.

use bytes::{Buf, Bytes, BytesMut};
use nom::IResult;
use nom::bytes::complete::take;
use nom::number::complete::{be_u8, be_u16, be_u32, be_u64};

use super::frame::{ContentHeader, Frame};
use super::layout::{self, LayoutError};
use super::method::{Method, Publish};
use super::properties::{self, RawProperties};
use super::{ProtocolError, ReplyCode, table};
use leveret_base::ChannelId;
use leveret_base::limits::BODY_SIZE_CEILING_BYTES;

/// Last octet of every frame.
pub(super) const FRAME_END: u8 = 0xCE;
/// Octets before the payload.
pub(super) const HEADER_BYTES: usize = 7;
/// Octets around the payload.
pub(super) const FRAME_OVERHEAD_BYTES: usize = HEADER_BYTES + 1;
/// Class, weight and body size of a content header.
pub(super) const CONTENT_HEADER_BYTES: usize = 12;
/// Maximum payload octets shown in an error. More would be truncated from the reply text anyway.
const PRINTED_BYTES_MAX: usize = 256;

type Parsed<'a, T> = IResult<&'a [u8], T, ()>;

/// Incremental decoder of one connection's input.
#[derive(Debug)]
pub struct FrameDecoder {
    frame_max: u32,
    failed: Option<DecodeFailure>,
    failed_header: Option<ChannelId>,
}

/// An error, with the class and method IDs that it concerns (both 0 if none).
type DecodeFailure = (ProtocolError, (u16, u16));

/// A parsed method frame: either the lengths of fields still in the input, or a finished method.
enum MethodParts {
    Publish(PublishParts),
    Get { queue: usize, bits: u8 },
    Done(Method),
}

/// A valid `basic.publish` with its content header and single body frame, at the front of the input.
#[derive(Clone, Copy, Debug)]
pub struct CompletePublish {
    /// The channel of all three frames.
    pub channel: ChannelId,
    pub(super) method: PublishParts,
    properties: usize,
    body: usize,
}

impl CompletePublish {
    /// Returns the total size of the three frames.
    pub(super) fn bytes(self) -> usize {
        self.method.frame_bytes()
            + 2 * FRAME_OVERHEAD_BYTES
            + CONTENT_HEADER_BYTES
            + self.properties
            + self.body
    }

    /// Removes the frames from the input in which they were found, and returns the method, properties and body.
    #[inline]
    pub fn take(self, input: &mut BytesMut) -> (Publish, RawProperties, Bytes) {
        let publish = self.method.take(input);
        let properties = take_properties(input, self.properties);
        (publish, properties, take_body(input, self.body))
    }
}

/// basic.publish, with the lengths of its names.
#[derive(Clone, Copy, Debug)]
pub(super) struct PublishParts {
    exchange: usize,
    routing_key: usize,
    bits: u8,
}

impl PublishParts {
    /// Returns the frame's size. The 9 fixed octets are the IDs, the ticket, two lengths and the flags.
    pub(super) fn frame_bytes(self) -> usize {
        FRAME_OVERHEAD_BYTES + 9 + self.exchange + self.routing_key
    }

    pub(super) fn is_immediate(self) -> bool {
        self.bits & 2 != 0
    }

    /// Removes the frame from `input`.
    #[inline]
    pub(super) fn take(self, input: &mut BytesMut) -> Publish {
        // Ids, ticket and the exchange's length octet come first.
        input.advance(HEADER_BYTES + 7);
        let exchange = take_bytes(input, self.exchange);
        input.advance(1);
        let routing_key = take_bytes(input, self.routing_key);
        input.advance(2);
        Publish {
            exchange,
            routing_key,
            mandatory: self.bits & 1 != 0,
            immediate: self.is_immediate(),
        }
    }
}

/// A `basic.deliver` from another broker. Its strings need not be UTF-8.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "AMQP's own names")]
pub struct DeliverMethod {
    pub delivery_tag: u64,
    pub redelivered: bool,
    pub exchange: Bytes,
    pub routing_key: Bytes,
}

impl FrameDecoder {
    /// Removes a complete and valid `basic.deliver` frame from the front of `input`. [`Self::decode`] handles all other frames.
    pub fn take_deliver(&self, input: &mut BytesMut) -> Option<DeliverMethod> {
        let mut rest = &input[..];
        let (_, payload) = self.parse_frame(1, &mut rest)?;
        let (_, fields) = table::shortstr(payload.strip_prefix(&[0, 60, 0, 60])?)?;
        let (&[tag @ .., redelivered], fields) = fields.split_first_chunk::<9>()?;
        let (exchange, fields) = table::shortstr(fields)?;
        let (routing_key, _) = table::shortstr(fields)?;
        let (exchange, routing_key) = (exchange.len(), routing_key.len());
        let (names_at, size) = (
            HEADER_BYTES + payload.len() - fields.len() - exchange,
            input.len() - rest.len(),
        );
        let frame = input.split_to(size).freeze();
        Some(DeliverMethod {
            delivery_tag: u64::from_be_bytes(tag),
            redelivered: redelivered & 1 != 0,
            exchange: frame.slice(names_at..names_at + exchange),
            routing_key: frame
                .slice(names_at + exchange + 1..names_at + exchange + 1 + routing_key),
        })
    }

    /// Creates a decoder that accepts payloads of up to `frame_max` octets. 0 means no limit.
    #[must_use]
    pub fn new(frame_max: u32) -> Self {
        Self {
            frame_max,
            failed: None,
            failed_header: None,
        }
    }

    /// Changes the limit for the frames that follow (tune-ok).
    pub fn set_frame_max(&mut self, frame_max: u32) {
        self.frame_max = frame_max;
    }

    /// Removes one frame from the front of `input`. Returns `None` and consumes nothing if the frame is incomplete.
    ///
    /// # Errors
    /// 501 for any malformed frame. Later calls return the same error.
    #[inline]
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, ProtocolError> {
        if let Some((error, _)) = &self.failed {
            return Err(error.clone());
        }
        self.next(input).map_err(|failed| {
            self.failed = Some(failed.clone());
            failed.0
        })
    }

    /// Returns the publish at the front of `input` if it is complete, valid and has one body frame. [`Self::decode`] handles all other
    /// cases.
    #[must_use]
    #[inline]
    pub fn peek_publish(&self, mut input: &[u8]) -> Option<CompletePublish> {
        let (channel, method) = self.parse_frame(1, &mut input)?;
        let ([], method) = publish(method.strip_prefix(&[0, 60, 0, 40])?).ok()? else {
            return None;
        };
        let channel = ChannelId(channel);
        let (properties, body) = self.parse_content(channel, &mut input)?;
        self.failed.is_none().then_some(CompletePublish {
            channel,
            method,
            properties: properties.len(),
            body: body.len(),
        })
    }

    /// Advances past a valid content header and its single body frame, and returns the properties and body.
    #[inline]
    pub(super) fn parse_content<'a>(
        &self,
        ChannelId(channel): ChannelId,
        input: &mut &'a [u8],
    ) -> Option<(&'a [u8], &'a [u8])> {
        let (header_channel, header) = self.parse_frame(2, input)?;
        let (body_channel, body) = self.parse_frame(3, input)?;
        let (size, properties) = header.strip_prefix(&[0, 60, 0, 0])?.split_first_chunk()?;
        let size = u64::from_be_bytes(*size);
        let valid = (header_channel, body_channel) == (channel, channel)
            && size == body.len() as u64
            && (1..=BODY_SIZE_CEILING_BYTES).contains(&size)
            && properties::check(properties);
        valid.then_some((properties, body))
    }

    /// Advances past a complete, well-formed frame of the wanted type, and returns its channel and payload.
    #[inline]
    fn parse_frame<'a>(&self, wanted: u8, input: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
        let (rest, (kind, channel, size)) = envelope(input).ok()?;
        let (payload, rest) = rest.split_at_checked(usize::try_from(size).ok()?)?;
        *input = rest.strip_prefix(&[FRAME_END])?;
        (kind == wanted && self.fits(size)).then_some((channel, payload))
    }

    fn fits(&self, size: u32) -> bool {
        self.frame_max == 0 || size <= self.frame_max
    }

    /// The channel of the frame that could not be decoded, if that was a content header.
    #[must_use]
    pub fn failed_header(&self) -> Option<ChannelId> {
        self.failed_header
    }

    /// Class and method of what could not be decoded, for the close frame.
    #[must_use]
    pub fn failed_method(&self) -> (u16, u16) {
        self.failed.as_ref().map_or((0, 0), |(_, ids)| *ids)
    }

    fn next(&mut self, input: &mut BytesMut) -> Result<Option<Frame>, DecodeFailure> {
        let Ok((rest, (kind, channel, size))) = envelope(input) else {
            return Ok(None);
        };
        if !self.fits(size) {
            let legal = i64::from(self.frame_max) - 8;
            let reason = format!("{{frame_too_large,{size},{legal}}}");
            return Err((frame_error(kind, &[], &reason), (0, 0)));
        }
        let size = usize::try_from(size).unwrap_or(usize::MAX);
        let Some(&end) = rest.get(size) else {
            return Ok(None);
        };
        let payload = &rest[..size];
        if end != FRAME_END {
            let reason = format!("{{invalid_frame_end_marker,{end}}}");
            return Err((frame_error(kind, payload, &reason), (0, 0)));
        }
        let channel = ChannelId(channel);
        match kind {
            1 => {
                let parts = method(payload)?;
                let method = take_method(input, size, parts);
                Ok(Some(Frame::Method { channel, method }))
            }
            2 => {
                let (class_id, weight, body_size) = content_header(payload).map_err(|error| {
                    self.failed_header = Some(channel);
                    (error, (0, 0))
                })?;
                let header = ContentHeader {
                    class_id,
                    weight,
                    body_size,
                    properties: take_properties(input, size - CONTENT_HEADER_BYTES),
                };
                Ok(Some(Frame::Header { channel, header }))
            }
            3 => {
                let body = take_body(input, size);
                Ok(Some(Frame::Body { channel, body }))
            }
            8 if size == 0 => {
                input.advance(HEADER_BYTES + 1);
                Ok(Some(Frame::Heartbeat { channel }))
            }
            _ => Err((frame_error(kind, payload, "unknown_frame"), (0, 0))),
        }
    }
}

#[inline]
fn envelope(input: &[u8]) -> Parsed<'_, (u8, u16, u32)> {
    let (&[kind, high, low, size @ ..], rest) = input
        .split_first_chunk::<HEADER_BYTES>()
        .ok_or(nom::Err::Error(()))?;
    Ok((
        rest,
        (
            kind,
            u16::from_be_bytes([high, low]),
            u32::from_be_bytes(size),
        ),
    ))
}

/// Splits off `n` octets. An empty result takes no reference to the buffer.
#[inline]
fn take_bytes(input: &mut BytesMut, n: usize) -> Bytes {
    if n == 0 {
        Bytes::new()
    } else {
        input.split_to(n).freeze()
    }
}

/// Takes a content header with `n` octets of properties off `input`.
#[inline]
fn take_properties(input: &mut BytesMut, n: usize) -> RawProperties {
    input.advance(HEADER_BYTES + CONTENT_HEADER_BYTES);
    let properties = take_bytes(input, n);
    input.advance(1);
    RawProperties(properties)
}

/// Takes a body frame of `n` octets off `input`.
#[inline]
fn take_body(input: &mut BytesMut, n: usize) -> Bytes {
    input.advance(HEADER_BYTES);
    let body = take_bytes(input, n);
    input.advance(1);
    body
}

/// Removes the frame from `input` and builds its method.
fn take_method(input: &mut BytesMut, size: usize, parts: MethodParts) -> Method {
    match parts {
        MethodParts::Publish(parts) => Method::Publish(parts.take(input)),
        MethodParts::Get { queue, bits } => {
            input.advance(HEADER_BYTES + 7);
            let queue = take_bytes(input, queue);
            input.advance(2);
            Method::Get {
                queue,
                no_ack: bits & 1 != 0,
            }
        }
        MethodParts::Done(method) => {
            input.advance(HEADER_BYTES + size + 1);
            method
        }
    }
}

fn method(payload: &[u8]) -> Result<MethodParts, DecodeFailure> {
    let ids: Parsed<'_, (u16, u16)> = be_u16(payload)
        .and_then(|(rest, class)| be_u16(rest).map(|(rest, id)| (rest, (class, id))));
    let Ok((arguments, (class_id, method_id))) = ids else {
        return Err((frame_error(1, payload, "unknown_frame"), (0, 0)));
    };
    let undecodable = || (cannot_decode(arguments), (class_id, method_id));
    if class_id == 60
        && let Some(parsed) = parse_hot_method(method_id, arguments)
    {
        return match parsed {
            Ok(([], MethodParts::Get { queue, .. })) if !is_utf8_queue(arguments, queue) => {
                Err((malformed_utf8(), (0, 0)))
            }
            Ok(([], parts)) => Ok(parts),
            _ => Err(undecodable()),
        };
    }
    let Some(layout) = layout::for_method(class_id, method_id) else {
        return Ok(MethodParts::Done(Method::Unknown {
            class_id,
            method_id,
        }));
    };
    match layout::check(layout, arguments) {
        Ok(()) => {}
        Err(LayoutError::Utf8) => return Err((malformed_utf8(), (0, 0))),
        Err(LayoutError::Malformed) => return Err(undecodable()),
    }
    match amq_protocol::protocol::parse_class(payload) {
        Ok((_, class)) => Ok(MethodParts::Done(Method::Other(Box::new(class)))),
        Err(_) => Err(undecodable()),
    }
}

/// Parses the frequent methods of class `basic`. Returns `None` for the others.
fn parse_hot_method(method_id: u16, arguments: &[u8]) -> Option<Parsed<'_, MethodParts>> {
    match method_id {
        10 => Some(qos(arguments)),
        40 => Some(publish(arguments).map(|(rest, parts)| (rest, MethodParts::Publish(parts)))),
        70 => Some(get(arguments)),
        80 => Some(settle(arguments, |delivery_tag, bits| Method::Ack {
            delivery_tag,
            multiple: bits & 1 != 0,
        })),
        90 => Some(settle(arguments, |delivery_tag, bits| Method::Reject {
            delivery_tag,
            requeue: bits & 1 != 0,
        })),
        120 => Some(settle(arguments, |delivery_tag, bits| Method::Nack {
            delivery_tag,
            multiple: bits & 1 != 0,
            requeue: bits & 2 != 0,
        })),
        _ => None,
    }
}

#[inline]
fn publish(input: &[u8]) -> Parsed<'_, PublishParts> {
    let (input, _ticket) = take(2_usize)(input)?;
    let (input, exchange) = shortstr(input)?;
    let (input, routing_key) = shortstr(input)?;
    let (input, bits) = be_u8(input)?;
    let parts = PublishParts {
        exchange: exchange.len(),
        routing_key: routing_key.len(),
        bits,
    };
    Ok((input, parts))
}

fn get(input: &[u8]) -> Parsed<'_, MethodParts> {
    let (input, _ticket) = take(2_usize)(input)?;
    let (input, queue) = shortstr(input)?;
    let (input, bits) = be_u8(input)?;
    let queue = queue.len();
    Ok((input, MethodParts::Get { queue, bits }))
}

fn qos(input: &[u8]) -> Parsed<'_, MethodParts> {
    let (input, prefetch_size) = be_u32(input)?;
    let (input, prefetch_count) = be_u16(input)?;
    let (input, bits) = be_u8(input)?;
    let global = bits & 1 != 0;
    Ok((
        input,
        MethodParts::Done(Method::Qos {
            prefetch_size,
            prefetch_count,
            global,
        }),
    ))
}

fn settle(input: &[u8], method: impl Fn(u64, u8) -> Method) -> Parsed<'_, MethodParts> {
    let (input, delivery_tag) = be_u64(input)?;
    let (input, bits) = be_u8(input)?;
    Ok((input, MethodParts::Done(method(delivery_tag, bits))))
}

#[inline]
fn shortstr(input: &[u8]) -> Parsed<'_, &[u8]> {
    let (text, rest) = table::shortstr(input).ok_or(nom::Err::Error(()))?;
    Ok((rest, text))
}

/// Whether the queue of basic.get, which follows ticket and length, is UTF-8.
fn is_utf8_queue(arguments: &[u8], queue: usize) -> bool {
    arguments
        .get(3..3 + queue)
        .is_some_and(|name| std::str::from_utf8(name).is_ok())
}

fn content_header(payload: &[u8]) -> Result<(u16, u16, u64), ProtocolError> {
    let fields = |input| -> Parsed<'_, (u16, u16, u64)> {
        let (input, class_id) = be_u16(input)?;
        let (input, weight) = be_u16(input)?;
        let (input, body_size) = be_u64(input)?;
        Ok((input, (class_id, weight, body_size)))
    };
    let Ok((list, header)) = fields(payload) else {
        return Err(frame_error(2, payload, "unknown_frame"));
    };
    // The session rejects other classes, so their properties are not validated here.
    if header.0 == 60 && !properties::check(list) {
        return Err(cannot_decode(list));
    }
    Ok(header)
}

fn format_octets(bytes: &[u8]) -> String {
    let printed: Vec<String> = bytes.iter().map(u8::to_string).collect();
    format!("<<{}>>", printed.join(","))
}

fn frame_error(kind: u8, payload: &[u8], reason: &str) -> ProtocolError {
    let which = if payload.len() <= 16 {
        "all"
    } else {
        "first 16"
    };
    let shown = format_octets(&payload[..payload.len().min(16)]);
    let text = format!("type {kind}, {which} octets = {shown}: {reason}");
    ProtocolError::new(ReplyCode::FrameError, text)
}

fn cannot_decode(bytes: &[u8]) -> ProtocolError {
    let shown = format_octets(&bytes[..bytes.len().min(PRINTED_BYTES_MAX)]);
    ProtocolError::new(ReplyCode::FrameError, format!("cannot decode {shown}"))
}

fn malformed_utf8() -> ProtocolError {
    ProtocolError::new(ReplyCode::FrameError, "Malformed UTF-8 in shortstr")
}
