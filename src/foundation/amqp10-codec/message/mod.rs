//! The stored form of an AMQP 1.0 message, and the conversions to and from the other protocols.
//!
//! A message is stored like any other: with AMQP 0-9-1 properties, which the broker and the other protocols read, and with the content of
//! its data sections as the body. Every other byte is in the native section, so that a 1.0 consumer gets the bare message unchanged:
//!
//! | Field | Content |
//! | --- | --- |
//! | u8 | 0 from AMQP 1.0, 1 from the stream protocol, 2 from the stream protocol and not a valid message |
//! | varint | The number of 0-9-1 headers that the message had when it was published |
//! | blob | The sections before the body |
//! | varint | The number of pieces of the body. Each is a blob that precedes the piece, and the piece's length as a varint |
//! | rest | The footer |

mod encoder;
mod forwarding;
mod from_basic;
mod outgoing;
#[cfg(test)]
mod test;
mod to_basic;

use std::borrow::Cow;

use bytes::{Bytes, BytesMut};

use crate::fields::PropertiesField;
use leveret_amqp::native::{self, NativeFormat};
use leveret_amqp::{PlainContent, RawProperties};
use leveret_base::coding::{Reader, Truncated, Writer};

pub use encoder::MessageEncoder;
pub use forwarding::{MessageOverrides, original_route};
pub use from_basic::{from_field, from_table};
pub use outgoing::{DeliveryFacts, bare_sections};
pub use to_basic::{annotation_headers, to_table};

use crate::types::{DecodeError, Value, ValueDecoder, descriptor, value_length};

/// The `type` property of a message whose body is encoded sections rather than data.
const ENCODED_BODY: &[u8] = b"amqp-1.0";

/// The protocol over which a message was published.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageSource {
    /// AMQP 1.0.
    Amqp = 0,
    /// The stream protocol.
    Stream = 1,
    /// The stream protocol does not require its entries to be messages.
    Opaque = 2,
}

/// One section of an encoded message.
#[derive(Clone, Copy)]
pub struct Section<'a> {
    /// Its descriptor.
    pub code: u64,
    /// Its offset in the message.
    start: usize,
    /// The encoded value, without the descriptor.
    value: &'a [u8],
    end: usize,
}

impl Section<'_> {
    /// Decodes its value.
    ///
    /// # Errors
    /// The value is malformed.
    pub fn decode(&self) -> Result<Value, DecodeError> {
        ValueDecoder::new(self.value).value()
    }
}

/// Returns the sections of a message, without decoding their values. It ends after an error.
pub fn sections(message: &[u8]) -> impl Iterator<Item = Result<Section<'_>, DecodeError>> {
    let mut start = 0;
    let section = move |start: usize| {
        let (code, rest) = match &message[start..] {
            [0, 0x53, code, rest @ ..] => (Some(u64::from(*code)), rest),
            [0, rest @ ..] => {
                let mut decoder = ValueDecoder::new(rest);
                let name = decoder.value()?;
                (
                    name.number()
                        .or_else(|| descriptor::of_symbol(name.text()?)),
                    decoder.rest,
                )
            }
            _ => (None, &[][..]),
        };
        let code = code
            .filter(|code| (descriptor::HEADER..=descriptor::FOOTER).contains(code))
            .ok_or("a section is unknown")?;
        let value = &rest[..value_length(rest)?];
        Ok(Section {
            code,
            start,
            value,
            end: message.len() - rest.len() + value.len(),
        })
    };
    std::iter::from_fn(move || {
        let next: Result<Section<'_>, DecodeError> =
            (start < message.len()).then(|| section(start))?;
        start = next.map_or(message.len(), |section| section.end);
        Some(next)
    })
}

/// Decodes a message's first section with this descriptor. One that is absent is null.
///
/// # Errors
/// The value is malformed.
pub fn section_value(message: &[u8], code: u64) -> Result<Value, DecodeError> {
    let found = sections(message).flatten().find(|one| one.code == code);
    found.map_or(Ok(Value::Null), |section| section.decode())
}

/// The decoded sections before the body. One that is absent is null.
#[derive(Default)]
pub struct MessageHead {
    /// The header.
    pub header: Value,
    /// The message annotations.
    pub annotations: Value,
    /// The properties.
    pub properties: Value,
    /// The application properties.
    pub application: Value,
    /// The size of the stored properties that they were read from. It bounds the work of a filter.
    pub stored_bytes: usize,
}

impl MessageHead {
    fn add(&mut self, section: &Section<'_>) -> Result<(), DecodeError> {
        let (field, is_list) = match section.code {
            descriptor::HEADER => (&mut self.header, true),
            descriptor::MESSAGE_ANNOTATIONS => (&mut self.annotations, false),
            descriptor::PROPERTIES => (&mut self.properties, true),
            descriptor::APPLICATION_PROPERTIES => (&mut self.application, false),
            _ => return Ok(()),
        };
        *field = section.decode()?;
        match (field, is_list) {
            (Value::List(_), true) | (Value::Map(_), false) | (Value::Null, _) => Ok(()),
            _ => Err("a section has the wrong type"),
        }
    }
}

/// The parts of a native section.
struct NativeParts<'a> {
    source: u8,
    header_count: u64,
    head: &'a [u8],
    /// The pieces and the footer.
    layout: &'a [u8],
}

impl<'a> NativeParts<'a> {
    fn of(properties: &'a [u8]) -> Option<Self> {
        let reader = &mut Reader::new(native::section(properties, NativeFormat::Amqp10)?);
        Some(Self {
            source: reader.u8().ok()?,
            header_count: reader.varint().ok()?,
            head: reader.blob().ok()?,
            layout: reader.rest(),
        })
    }

    /// Appends the bytes from the first body section on. If a piece of the body ends the message, it is returned instead of appended.
    #[inline]
    fn put_body<'b>(&self, out: &mut BytesMut, mut body: &'b [u8]) -> Result<&'b [u8], Truncated> {
        let reader = &mut Reader::new(self.layout);
        for _ in 0..reader.varint()? {
            out.extend_from_slice(reader.blob()?);
            let piece = body
                .split_off(..reader.varint()? as usize)
                .ok_or(Truncated)?;
            if reader.is_empty() {
                return Ok(piece);
            }
            out.extend_from_slice(piece);
        }
        out.extend_from_slice(reader.rest());
        Ok(&[])
    }
}

/// A message from a client, ready to be published.
#[derive(Clone, Debug, Default)]
pub struct IncomingMessage {
    /// The properties to store.
    pub properties: RawProperties,
    /// The body to store.
    pub body: Bytes,
    /// The property `to`.
    pub to: Value,
    /// The property `subject`.
    pub subject: Option<String>,
}

/// The reason why a message is not accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageError {
    /// It cannot be decoded.
    Malformed(DecodeError),
    /// The annotation `x-cc` is not a list of strings.
    InvalidCc,
}

/// Converts the messages of one publisher. It reuses its last result if only the content of the body differs.
#[derive(Default)]
pub struct MessageConverter {
    /// The last message, without its body.
    last: IncomingMessage,
    /// Its bytes before the body's content.
    prefix: Vec<u8>,
    /// Its length, if its conversion can be reused.
    length: Option<usize>,
    /// The user of a stream publisher.
    user: Box<str>,
}

impl MessageConverter {
    /// Creates the converter of a stream publisher.
    #[must_use]
    pub fn for_stream_user(user: &str) -> Self {
        Self {
            user: user.into(),
            ..Self::default()
        }
    }

    /// Converts a message that arrived over AMQP 1.0.
    ///
    /// # Errors
    /// [`MessageError`].
    pub fn convert(&mut self, message: &Bytes) -> Result<IncomingMessage, MessageError> {
        self.convert_from(message, MessageSource::Amqp, None)
    }

    /// Converts an entry of the stream protocol, with the filter value that its publisher has given.
    pub fn convert_stream_entry(
        &mut self,
        entry: &Bytes,
        filter: Option<&[u8]>,
    ) -> IncomingMessage {
        self.convert_from(entry, MessageSource::Stream, filter)
            .unwrap_or_else(|_| {
                let layout = ([(&[][..], entry.len())], &[][..]);
                let properties = stored_properties(
                    &MessageHead::default(),
                    (MessageSource::Opaque, false, filter),
                    &[],
                    (&layout.0, layout.1),
                    "",
                );
                IncomingMessage {
                    properties,
                    body: entry.clone(),
                    to: Value::Null,
                    subject: None,
                }
            })
    }

    /// Converts a message without copying it. Returns `None` if it is invalid, or has several data sections or large properties.
    #[inline]
    pub fn borrow<'a>(
        &'a mut self,
        message: &'a [u8],
        source: MessageSource,
    ) -> Option<PlainContent<'a>> {
        let body = self
            .body_of_repeat(message)
            .or_else(|| self.parse_to_borrow(message, source))?;
        Some(PlainContent {
            properties: &self.last.properties.0,
            body,
        })
    }

    fn parse_to_borrow<'a>(
        &mut self,
        message: &'a [u8],
        source: MessageSource,
    ) -> Option<&'a [u8]> {
        match self.parse(message, source, None).ok()? {
            Cow::Borrowed(body) if self.last.properties.0.len() <= KEPT_PROPERTIES_BYTES_MAX => {
                Some(body)
            }
            _ => {
                *self = Self::default();
                None
            }
        }
    }

    /// Returns the body of a message that differs from the last one only in that.
    #[inline]
    fn body_of_repeat<'a>(&self, message: &'a [u8]) -> Option<&'a [u8]> {
        (self.length == Some(message.len())).then(|| message.strip_prefix(&self.prefix[..]))?
    }

    fn convert_from(
        &mut self,
        message: &Bytes,
        source: MessageSource,
        filter: Option<&[u8]>,
    ) -> Result<IncomingMessage, MessageError> {
        let body = match self.body_of_repeat(message).filter(|_| filter.is_none()) {
            Some(body) => message.slice_ref(body),
            None => match self.parse(message, source, filter)? {
                Cow::Borrowed(body) => message.slice_ref(body),
                Cow::Owned(body) => body.into(),
            },
        };
        let converted = match self.length {
            Some(_) => self.last.clone(),
            None => std::mem::take(&mut self.last),
        };
        Ok(IncomingMessage { body, ..converted })
    }

    /// Converts a message into `self.last`, and returns its body.
    fn parse<'a>(
        &mut self,
        message: &'a [u8],
        source: MessageSource,
        filter: Option<&[u8]>,
    ) -> Result<Cow<'a, [u8]>, MessageError> {
        let ScannedMessage {
            head,
            body_start,
            data,
            footer_start,
        } = scan(message).map_err(MessageError::Malformed)?;
        if !to_basic::has_valid_cc(&head) {
            return Err(MessageError::InvalidCc);
        }
        let (body, pieces, footer) = match &data[..] {
            [] => (
                Cow::Borrowed(&message[body_start..]),
                vec![(&[][..], message.len() - body_start)],
                &[][..],
            ),
            _ => {
                let body = if let [(_, content)] = data[..] {
                    Cow::Borrowed(content)
                } else {
                    data.iter()
                        .flat_map(|(_, content)| *content)
                        .copied()
                        .collect()
                };
                (
                    body,
                    data.iter()
                        .map(|(prefix, content)| (*prefix, content.len()))
                        .collect(),
                    &message[footer_start..],
                )
            }
        };
        let properties = stored_properties(
            &head,
            (source, data.is_empty(), filter),
            &message[..body_start],
            (&pieces, footer),
            &self.user,
        );
        let text = |field: PropertiesField| head.properties.field(field).text();
        self.last = IncomingMessage {
            properties,
            body: Bytes::new(),
            to: text(PropertiesField::To).map_or(Value::Null, Value::string),
            subject: text(PropertiesField::Subject).map(str::to_owned),
        };
        let prefix_length = message.len() - body.len();
        let is_reusable = data.len() == 1
            && footer.is_empty()
            && filter.is_none()
            && prefix_length <= REUSED_PREFIX_BYTES_MAX;
        self.length = is_reusable.then(|| {
            message[..prefix_length].clone_into(&mut self.prefix);
            message.len()
        });
        Ok(body)
    }
}

const REUSED_PREFIX_BYTES_MAX: usize = 1024;
/// A converter keeps borrowed properties until its publisher's next message, so it lends no larger ones.
const KEPT_PROPERTIES_BYTES_MAX: usize = 16 * 1024;

struct ScannedMessage<'a> {
    head: MessageHead,
    body_start: usize,
    /// The bytes before the content, and the content, of each data section.
    data: Vec<(&'a [u8], &'a [u8])>,
    footer_start: usize,
}

/// Checks the order of the sections, and decodes those before the body.
fn scan(message: &[u8]) -> Result<ScannedMessage<'_>, DecodeError> {
    let (mut head, mut data, mut last_code) = (MessageHead::default(), Vec::new(), 0);
    let (mut body, mut footer_start) = (None, message.len());
    for section in sections(message) {
        let section = section?;
        let may_repeat = matches!(section.code, descriptor::DATA | descriptor::SEQUENCE);
        if section.code < last_code || (section.code == last_code && !may_repeat) {
            return Err("the sections are out of order");
        }
        last_code = section.code;
        head.add(&section)?;
        if section.code == descriptor::FOOTER {
            footer_start = section.start;
        } else if section.code >= descriptor::DATA
            && body.get_or_insert((section.start, section.code)).1 != section.code
        {
            return Err("the body has sections of different types");
        }
        if section.code == descriptor::DATA {
            let ([0xa0, _, content @ ..] | [0xb0, _, _, _, _, content @ ..] | [0x40, content @ ..]) =
                section.value
            else {
                return Err("a data section is not binary");
            };
            data.push((
                &message[section.start..section.end - content.len()],
                content,
            ));
            if data.len() > DATA_SECTIONS_MAX {
                return Err("there are more than 10,000 data sections");
            }
        }
    }
    let (body_start, _) = body.ok_or("the message has no body")?;
    Ok(ScannedMessage {
        head,
        body_start,
        data,
        footer_start,
    })
}

const DATA_SECTIONS_MAX: usize = 10_000;

fn stored_properties(
    head: &MessageHead,
    (source, is_encoded, filter): (MessageSource, bool, Option<&[u8]>),
    head_bytes: &[u8],
    (pieces, footer): (&[(&[u8], usize)], &[u8]),
    user: &str,
) -> RawProperties {
    let mut basic = to_basic::properties(head, source, is_encoded, filter);
    // The stream protocol accepts any user ID, and other protocols present it as checked.
    basic
        .user_id
        .take_if(|id| !matches!(source, MessageSource::Amqp) && *id != user);
    let mut native = Vec::with_capacity(head_bytes.len() + 24);
    native.push(source as u8);
    native.put_varint(
        basic
            .headers
            .as_ref()
            .map_or(0, |headers| headers.inner().len() as u64),
    );
    native.put_blob(head_bytes);
    native.put_varint(pieces.len() as u64);
    for (prefix, length) in pieces {
        native.put_blob(prefix);
        native.put_varint(*length as u64);
    }
    native.extend_from_slice(footer);
    native::with_section(&basic.encode(), NativeFormat::Amqp10, &native)
}
