//! What SQS says when something is wrong: each fault's name, the code that the query form and the SDKs know it by, its status.

use crate::sigv4::Unsigned;
use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_core::Refused;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// The shape's name in the JSON form.
    pub name: &'static str,
    /// The query form's code.
    pub code: &'static str,
    /// Of both.
    pub status: u16,
}

const fn kind(name: &'static str, code: &'static str, status: u16) -> Kind {
    Kind { name, code, status }
}

/// One whose code is its name.
const fn plain(name: &'static str, status: u16) -> Kind {
    kind(name, name, status)
}

macro_rules! service {
    ($name:literal, $status:literal) => {
        kind($name, concat!("AWS.SimpleQueueService.", $name), $status)
    };
}

pub const NO_QUEUE: Kind = kind(
    "QueueDoesNotExist",
    "AWS.SimpleQueueService.NonExistentQueue",
    400,
);
pub const QUEUE_EXISTS: Kind = kind("QueueNameExists", "QueueAlreadyExists", 400);
pub const NOT_IN_FLIGHT: Kind = service!("MessageNotInflight", 400);
pub const UNSUPPORTED: Kind = service!("UnsupportedOperation", 400);
pub const IDS_NOT_DISTINCT: Kind = service!("BatchEntryIdsNotDistinct", 400);
pub const BATCH_TOO_LONG: Kind = service!("BatchRequestTooLong", 400);
pub const EMPTY_BATCH: Kind = service!("EmptyBatchRequest", 400);
pub const BATCH_ID: Kind = service!("InvalidBatchEntryId", 400);
pub const TOO_MANY_ENTRIES: Kind = service!("TooManyEntriesInBatchRequest", 400);
pub const PURGING: Kind = service!("PurgeQueueInProgress", 403);
pub const OVER_LIMIT: Kind = plain("OverLimit", 403);
pub const NOT_FOUND: Kind = plain("ResourceNotFoundException", 404);
pub const RECEIPT: Kind = plain("ReceiptHandleIsInvalid", 400);
pub const ATTRIBUTE_NAME: Kind = plain("InvalidAttributeName", 400);
pub const ATTRIBUTE_VALUE: Kind = plain("InvalidAttributeValue", 400);
pub const CONTENTS: Kind = plain("InvalidMessageContents", 400);
pub const VALUE: Kind = plain("InvalidParameterValue", 400);
pub const COMBINATION: Kind = plain("InvalidParameterCombination", 400);
pub const MISSING: Kind = plain("MissingParameter", 400);
pub const ACTION: Kind = plain("InvalidAction", 400);
pub const MALFORMED: Kind = plain("SerializationException", 400);
pub const DENIED: Kind = plain("AccessDenied", 403);
pub const INTERNAL: Kind = plain("InternalError", 500);
pub const UNAVAILABLE: Kind = plain("ServiceUnavailable", 503);

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub kind: Kind,
    pub text: String,
}

impl Fault {
    pub fn new(kind: Kind, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { kind, text }
    }

    /// Whether the client can do something about it.
    pub fn is_senders(&self) -> bool {
        self.kind.status < 500
    }

    pub fn missing(parameter: &str) -> Self {
        let text = format!("The request must contain the parameter {parameter}.");
        Self::new(MISSING, text)
    }

    /// A parameter that may not be so.
    pub fn value(value: &str, parameter: &str, reason: &str) -> Self {
        // What a client sent may be a megabyte.
        let shown: String = value.chars().take(200).collect();
        let text = format!("Value {shown} for parameter {parameter} is invalid. Reason: {reason}");
        Self::new(VALUE, text)
    }

    pub fn no_queue() -> Self {
        Self::new(NO_QUEUE, "The specified queue does not exist.")
    }
}

impl From<Unsigned> for Fault {
    fn from(why: Unsigned) -> Self {
        Self::new(plain(why.code(), 403), why.text())
    }
}

impl From<ProtocolError> for Fault {
    fn from(error: ProtocolError) -> Self {
        let kind = match error.code {
            ReplyCode::NotFound => return Self::no_queue(),
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => DENIED,
            ReplyCode::PreconditionFailed => VALUE,
            ReplyCode::ResourceLocked | ReplyCode::NotImplemented => UNSUPPORTED,
            ReplyCode::ConnectionForced | ReplyCode::ResourceError => UNAVAILABLE,
            _ => INTERNAL,
        };
        Self::new(kind, error.text)
    }
}

impl From<Refused> for Fault {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Error(error) => error.into(),
            Refused::Nack => Self::new(OVER_LIMIT, "The queue is full."),
            Refused::Timeout(text) => Self::new(UNAVAILABLE, text),
        }
    }
}
