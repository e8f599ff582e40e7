//! Writes frames, and assembles received frames into methods with their content.

use std::collections::BTreeMap;

use crate::method::{Method, Properties};

/// The first bytes that a client sends.
pub const PROTOCOL_HEADER: &[u8] = b"AMQP\0\0\x09\x01";
/// A whole heartbeat frame.
pub const HEARTBEAT: &[u8] = &[8, 0, 0, 0, 0, 0, 0, END];

pub const METHOD: u8 = 1;
pub const HEADER: u8 = 2;
pub const BODY: u8 = 3;
const END: u8 = 0xCE;
/// The length of a frame's type, channel and size.
const HEAD: usize = 7;
pub const OVERHEAD: usize = HEAD + 1;

/// An event received from the broker.
pub enum Incoming {
    /// A method with its channel and, when it carries one, its content.
    Method(u16, Method, Option<(Properties, Vec<u8>)>),
    /// The stream has ended, with the reason.
    End(String),
    /// The data is not AMQP, with the reason. The client reads no further.
    Malformed(String),
}

/// Returns a frame of any type.
#[must_use]
pub fn frame(kind: u8, channel: u16, payload: &[u8]) -> Vec<u8> {
    let size = u32::try_from(payload.len()).expect("a short frame");
    let (channel, size) = (channel.to_be_bytes(), size.to_be_bytes());
    [&[kind][..], &channel, &size, payload, &[END]].concat()
}

/// A method whose content has not completely arrived.
struct Partial {
    method: Method,
    header: Option<(Properties, u64)>,
    body: Vec<u8>,
}

#[derive(Default)]
pub struct Decoder {
    input: Vec<u8>,
    /// The number of bytes at the start of `input` that are decoded.
    decoded: usize,
    partial: BTreeMap<u16, Partial>,
}

impl Decoder {
    /// The buffer to which received bytes are appended.
    pub fn input(&mut self) -> &mut Vec<u8> {
        self.input.drain(..std::mem::take(&mut self.decoded));
        &mut self.input
    }

    /// The event for the end of the stream.
    pub fn end(&self) -> Incoming {
        match self.input.len() - self.decoded {
            ..HEAD => Incoming::End("socket ended".into()),
            _ => Incoming::End("socket ended in a frame".into()),
        }
    }

    /// Returns the next method, or `None` if it needs more input.
    pub fn next(&mut self) -> Result<Option<Incoming>, String> {
        while let Some((head, rest)) = self.input[self.decoded..].split_first_chunk::<HEAD>() {
            if head.starts_with(b"AMQP") {
                return Err("a protocol header instead of a frame".into());
            }
            let channel = u16::from_be_bytes([head[1], head[2]]);
            let size = u32::from_be_bytes([head[3], head[4], head[5], head[6]]) as usize;
            match rest.get(size) {
                None => break,
                Some(&END) => self.decoded += size + OVERHEAD,
                Some(_) => return Err("a frame without its end".into()),
            }
            if let Some(method) = assemble(&mut self.partial, head[0], channel, &rest[..size])? {
                return Ok(Some(method));
            }
        }
        Ok(None)
    }
}

fn assemble(
    partial: &mut BTreeMap<u16, Partial>,
    kind: u8,
    channel: u16,
    payload: &[u8],
) -> Result<Option<Incoming>, String> {
    let mut content = match kind {
        METHOD => {
            let method = Method::read(payload)?;
            if !["basic.deliver", "basic.get-ok", "basic.return"].contains(&method.name()) {
                return Ok(Some(Incoming::Method(channel, method, None)));
            }
            let (header, body) = (None, Vec::new());
            let content = Partial {
                method,
                header,
                body,
            };
            return match partial.insert(channel, content) {
                Some(_) => Err("a method inside a content".into()),
                None => Ok(None),
            };
        }
        HEADER | BODY => partial.remove(&channel).ok_or("content without a method")?,
        8 => return Ok(None),
        other => return Err(format!("a frame of type {other}")),
    };
    match kind {
        HEADER => content.header = Some(Properties::read(payload)?),
        _ => content.body.extend(payload),
    }
    let received = content.body.len() as u64;
    match content.header {
        None => Err("a body before its header".into()),
        Some((_, size)) if received > size => Err("a body longer than its declared size".into()),
        Some((_, size)) if received < size => {
            partial.insert(channel, content);
            Ok(None)
        }
        Some((properties, _)) => {
            let message = Some((properties, content.body));
            Ok(Some(Incoming::Method(channel, content.method, message)))
        }
    }
}
