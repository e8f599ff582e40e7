//! Frames, and the errors that they carry.

use bytes::{BufMut, Bytes, BytesMut};

use crate::fields::FieldIndex;
use leveret_base::{BrokerError, ErrorCause, ErrorCode};

use crate::types::{Value, ValueDecoder, descriptor};

/// The size of a frame's header.
pub const HEADER_BYTES: usize = 8;
/// The standard's limit for a delivery tag and for a transaction ID.
pub const IDENTIFIER_BYTES_MAX: usize = 32;
/// The protocol header that starts the login.
pub const SASL_HEADER: &[u8; 8] = b"AMQP\x03\x01\x00\x00";
/// The protocol header that follows the login.
pub const AMQP_HEADER: &[u8; 8] = b"AMQP\x00\x01\x00\x00";

/// An error condition without its `amqp:` prefix, and a description.
#[derive(Clone, Debug, PartialEq)]
pub struct Amqp10Error {
    /// The condition.
    pub condition: &'static str,
    /// The description.
    pub description: String,
    /// The tag of the delivery that caused it.
    delivery_tag: Option<Bytes>,
    cause: ErrorCause,
}

/// Creates an error.
pub fn error(condition: &'static str, description: impl Into<String>) -> Amqp10Error {
    Amqp10Error {
        condition,
        description: description.into(),
        delivery_tag: None,
        cause: ErrorCause::Other,
    }
}

impl Amqp10Error {
    /// Returns the error as the field of a performative.
    pub fn value(&self) -> Value {
        // The frame must fit into the smallest size that a client may choose.
        let end = self.description.floor_char_boundary(330);
        Value::composite(
            descriptor::ERROR,
            [
                Value::Symbol(format!("amqp:{}", self.condition)),
                Value::string(&self.description[..end]),
                self.delivery_tag.clone().map_or(Value::Null, |tag| {
                    Value::map(Value::Symbol, [("delivery-tag", Value::Binary(tag))])
                }),
            ],
        )
    }

    /// Names the delivery that has caused the error.
    pub fn about_delivery(self, tag: &Value) -> Self {
        Self {
            delivery_tag: tag
                .binary()
                .filter(|tag| tag.len() <= IDENTIFIER_BYTES_MAX)
                .cloned(),
            ..self
        }
    }

    /// Returns whether a permission is missing. As in RabbitMQ, that ends the session rather than the link.
    pub fn is_missing_permission(&self) -> bool {
        self.cause == ErrorCause::MissingPermission
    }
}

impl From<BrokerError> for Amqp10Error {
    fn from(cause: BrokerError) -> Self {
        let condition = match cause.code {
            ErrorCode::AccessRefused => "unauthorized-access",
            ErrorCode::NotFound => "not-found",
            ErrorCode::ResourceLocked => "resource-locked",
            ErrorCode::PreconditionFailed if cause.cause == ErrorCause::WrongUserId => {
                "unauthorized-access"
            }
            ErrorCode::PreconditionFailed => "precondition-failed",
            ErrorCode::ResourceError => "resource-limit-exceeded",
            ErrorCode::NotAllowed => "not-allowed",
            ErrorCode::NotImplemented => "not-implemented",
            _ => "internal-error",
        };
        Self {
            cause: cause.cause,
            ..error(condition, cause.text)
        }
    }
}

/// A decoded frame.
pub struct IncomingFrame {
    /// Whether it belongs to the login.
    pub is_sasl: bool,
    /// Its channel.
    pub channel: u16,
    /// Null in an empty frame.
    pub performative: Value,
    /// The bytes after the performative.
    pub payload: Bytes,
}

/// Takes the next frame from `input`, if it is complete.
///
/// # Errors
/// The frame is malformed or too large.
pub fn take_frame(
    input: &mut BytesMut,
    bytes_max: u32,
) -> Result<Option<IncomingFrame>, Amqp10Error> {
    let Some(&[a, b, c, d, offset, kind, high, low]) = input.first_chunk() else {
        return Ok(None);
    };
    let (size, start) = (u32::from_be_bytes([a, b, c, d]), usize::from(offset) * 4);
    if size > bytes_max {
        return Err(error(
            "connection:framing-error",
            format!("frame size ({size} bytes) > maximum frame size ({bytes_max} bytes)"),
        ));
    }
    if start < HEADER_BYTES || start > size as usize || kind > 1 {
        return Err(error(
            "connection:framing-error",
            "the frame's size, data offset or type is invalid",
        ));
    }
    if input.len() < size as usize {
        return Ok(None);
    }
    let frame = input.split_to(size as usize).freeze();
    let mut decoder = ValueDecoder::new(&frame[start..]);
    let performative = if decoder.rest.is_empty() {
        Value::Null
    } else {
        decoder
            .value()
            .map_err(|reason| error("decode-error", reason))?
    };
    let payload = frame.slice(frame.len() - decoder.rest.len()..);
    Ok(Some(IncomingFrame {
        is_sasl: kind == 1,
        channel: u16::from_be_bytes([high, low]),
        performative,
        payload,
    }))
}

/// Appends a frame whose body `write` produces.
pub fn put_frame(
    out: &mut BytesMut,
    is_sasl: bool,
    channel: u16,
    write: impl FnOnce(&mut BytesMut),
) {
    let start = out.len();
    out.put_slice(&[0, 0, 0, 0, 2, is_sasl.into()]);
    out.put_u16(channel);
    write(out);
    let size = (out.len() - start) as u32;
    out[start..start + 4].copy_from_slice(&size.to_be_bytes());
}

/// Returns a mandatory integer field.
///
/// # Errors
/// The field is missing or out of range.
pub fn required<T: TryFrom<i128>>(
    performative: &Value,
    field: impl FieldIndex,
    name: &str,
) -> Result<T, Amqp10Error> {
    performative.field(field).number().ok_or_else(|| {
        error(
            "invalid-field",
            format!("the field '{name}' is missing or invalid"),
        )
    })
}
