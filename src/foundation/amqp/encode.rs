//! Encodes frames into the connection's output buffer.
//!
//! Frequent methods and content are written without allocation, apart from the buffer's growth. The rest use `amq-protocol` and a scratch
//! buffer. Short strings are truncated to 255 octets, and no function here fails. Numbers are appended as arrays, because `BufMut` would
//! call `memcpy` for each.

use bytes::BytesMut;

use super::AMQPClass;
use super::decode::FRAME_END;
use leveret_base::ChannelId;

/// Starts a frame and returns the offset of its size field.
#[inline]
fn begin_frame(out: &mut BytesMut, kind: u8, channel: ChannelId) -> usize {
    let [high, low] = channel.0.to_be_bytes();
    out.extend_from_slice(&[kind, high, low, 0, 0, 0, 0]);
    out.len() - 4
}

/// Ends the frame whose size field is at `size_offset`.
#[inline]
fn end_frame(out: &mut BytesMut, size_offset: usize) {
    let size = u32::try_from(out.len() - size_offset - 4).unwrap_or(u32::MAX);
    out[size_offset..size_offset + 4].copy_from_slice(&size.to_be_bytes());
    out.extend_from_slice(&[FRAME_END]);
}

/// Starts a method frame of class basic.
#[inline]
fn begin_basic_method(out: &mut BytesMut, channel: ChannelId, method_id: u8) -> usize {
    let size_offset = begin_frame(out, 1, channel);
    out.extend_from_slice(&[0, 60, 0, method_id]);
    size_offset
}

#[inline]
fn shortstr(out: &mut BytesMut, text: &[u8]) {
    let n = u8::try_from(text.len()).unwrap_or(u8::MAX);
    out.extend_from_slice(&[n]);
    out.extend_from_slice(&text[..usize::from(n)]);
}

/// Encodes any method. A method that cannot be encoded (a table over 4 GiB, which does not occur in practice) is omitted.
pub fn method(out: &mut BytesMut, channel: ChannelId, class: &AMQPClass) {
    let scratch = Vec::with_capacity(64);
    let written = amq_protocol::protocol::gen_class(class)(scratch.into());
    if let Ok(context) = written {
        let size_offset = begin_frame(out, 1, channel);
        out.extend_from_slice(&context.write);
        end_frame(out, size_offset);
    }
}

/// A heartbeat, on channel 0.
pub fn heartbeat(out: &mut BytesMut) {
    out.extend_from_slice(&[8, 0, 0, 0, 0, 0, 0, FRAME_END]);
}

/// basic.deliver.
#[inline]
pub fn deliver(
    out: &mut BytesMut,
    channel: ChannelId,
    consumer_tag: &[u8],
    delivery_tag: u64,
    redelivered: bool,
    exchange: &[u8],
    routing_key: &[u8],
) {
    out.reserve(32 + consumer_tag.len() + exchange.len() + routing_key.len());
    let size_offset = begin_basic_method(out, channel, 60);
    shortstr(out, consumer_tag);
    out.extend_from_slice(&delivery_tag.to_be_bytes());
    out.extend_from_slice(&[u8::from(redelivered)]);
    shortstr(out, exchange);
    shortstr(out, routing_key);
    end_frame(out, size_offset);
}

/// basic.publish.
pub fn publish(
    out: &mut BytesMut,
    channel: ChannelId,
    exchange: &[u8],
    routing_key: &[u8],
    mandatory: bool,
) {
    let size_offset = begin_basic_method(out, channel, 40);
    out.extend_from_slice(&[0, 0]);
    shortstr(out, exchange);
    shortstr(out, routing_key);
    out.extend_from_slice(&[u8::from(mandatory)]);
    end_frame(out, size_offset);
}

/// basic.get-ok.
pub fn get_ok(
    out: &mut BytesMut,
    channel: ChannelId,
    delivery_tag: u64,
    redelivered: bool,
    exchange: &[u8],
    routing_key: &[u8],
    message_count: u32,
) {
    let size_offset = begin_basic_method(out, channel, 71);
    out.extend_from_slice(&delivery_tag.to_be_bytes());
    out.extend_from_slice(&[u8::from(redelivered)]);
    shortstr(out, exchange);
    shortstr(out, routing_key);
    out.extend_from_slice(&message_count.to_be_bytes());
    end_frame(out, size_offset);
}

/// basic.ack, as a confirm.
#[inline]
pub fn ack(out: &mut BytesMut, channel: ChannelId, tag: u64, multiple: bool) {
    let size_offset = begin_basic_method(out, channel, 80);
    out.extend_from_slice(&tag.to_be_bytes());
    out.extend_from_slice(&[u8::from(multiple)]);
    end_frame(out, size_offset);
}

/// basic.nack, as a negative confirm.
pub fn nack(out: &mut BytesMut, channel: ChannelId, tag: u64, multiple: bool, requeue: bool) {
    let size_offset = begin_basic_method(out, channel, 120);
    out.extend_from_slice(&tag.to_be_bytes());
    out.extend_from_slice(&[u8::from(multiple) | u8::from(requeue) << 1]);
    end_frame(out, size_offset);
}

/// basic.return.
pub fn basic_return(
    out: &mut BytesMut,
    channel: ChannelId,
    code: u16,
    text: &[u8],
    exchange: &[u8],
    routing_key: &[u8],
) {
    let size_offset = begin_basic_method(out, channel, 50);
    out.extend_from_slice(&code.to_be_bytes());
    shortstr(out, text);
    shortstr(out, exchange);
    shortstr(out, routing_key);
    end_frame(out, size_offset);
}

/// Content header of class 60 with `body_size` octets to follow. Empty `properties` are written as no flags.
#[inline]
pub fn content_header(out: &mut BytesMut, channel: ChannelId, body_size: u64, properties: &[u8]) {
    let properties = &*super::native::without_section(properties);
    out.reserve(24 + properties.len());
    let size_offset = begin_frame(out, 2, channel);
    out.extend_from_slice(&[0, 60, 0, 0]);
    out.extend_from_slice(&body_size.to_be_bytes());
    if properties.is_empty() {
        out.extend_from_slice(&[0, 0]);
    } else {
        out.extend_from_slice(properties);
    }
    end_frame(out, size_offset);
}

/// Encodes a content header and body frames of at most `frame_max - 8` octets each. With `frame_max` 0, the body is one frame. An empty
/// body has no frames.
#[inline]
pub fn content(
    out: &mut BytesMut,
    channel: ChannelId,
    frame_max: u32,
    properties: &[u8],
    body: &[u8],
) {
    out.reserve(32 + properties.len() + body.len());
    content_with(
        out,
        channel,
        frame_max,
        properties,
        body,
        BytesMut::extend_from_slice,
    );
}

/// Like [`content`], but `put_part` appends the payload of each body frame, or arranges to send it at that position.
#[inline]
pub fn content_with(
    out: &mut BytesMut,
    channel: ChannelId,
    frame_max: u32,
    properties: &[u8],
    body: &[u8],
    mut put_part: impl FnMut(&mut BytesMut, &[u8]),
) {
    content_header(out, channel, body.len() as u64, properties);
    if body.is_empty() {
        return;
    }
    let chunk_max = match frame_max {
        0 => body.len(),
        // Write at least one octet per frame, so that the loop ends even if `frame_max` is below the overhead.
        max => usize::try_from(max.saturating_sub(8).max(1)).unwrap_or(usize::MAX),
    };
    for part in body.chunks(chunk_max) {
        let size_offset = begin_frame(out, 3, channel);
        let size = u32::try_from(part.len()).unwrap_or(u32::MAX);
        out[size_offset..].copy_from_slice(&size.to_be_bytes());
        put_part(out, part);
        out.extend_from_slice(&[FRAME_END]);
    }
}
