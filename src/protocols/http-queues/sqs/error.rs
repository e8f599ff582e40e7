//! SQS errors: each one's name, the code that the query protocol and the SDKs use, and its status.

use crate::sigv4::SignatureError;
use leveret_base::{BrokerError, ErrorCode};
use leveret_core::PublishFailure;

/// A kind of error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SqsErrorKind {
    /// The shape's name in the JSON protocol.
    pub name: &'static str,
    /// The error code in the query protocol.
    pub code: &'static str,
    /// The HTTP status in both protocols.
    pub status: u16,
}

const fn kind(name: &'static str, code: &'static str, status: u16) -> SqsErrorKind {
    SqsErrorKind { name, code, status }
}

/// Defines a kind whose code equals its name.
const fn plain(name: &'static str, status: u16) -> SqsErrorKind {
    kind(name, name, status)
}

macro_rules! service {
    ($name:literal, $status:literal) => {
        kind($name, concat!("AWS.SimpleQueueService.", $name), $status)
    };
}

pub const NO_QUEUE: SqsErrorKind = kind(
    "QueueDoesNotExist",
    "AWS.SimpleQueueService.NonExistentQueue",
    400,
);
pub const QUEUE_EXISTS: SqsErrorKind = kind("QueueNameExists", "QueueAlreadyExists", 400);
pub const NOT_IN_FLIGHT: SqsErrorKind = service!("MessageNotInflight", 400);
pub const UNSUPPORTED: SqsErrorKind = service!("UnsupportedOperation", 400);
pub const IDS_NOT_DISTINCT: SqsErrorKind = service!("BatchEntryIdsNotDistinct", 400);
pub const BATCH_TOO_LONG: SqsErrorKind = service!("BatchRequestTooLong", 400);
pub const EMPTY_BATCH: SqsErrorKind = service!("EmptyBatchRequest", 400);
pub const BATCH_ID: SqsErrorKind = service!("InvalidBatchEntryId", 400);
pub const TOO_MANY_ENTRIES: SqsErrorKind = service!("TooManyEntriesInBatchRequest", 400);
pub const PURGING: SqsErrorKind = service!("PurgeQueueInProgress", 403);
pub const OVER_LIMIT: SqsErrorKind = plain("OverLimit", 403);
pub const NOT_FOUND: SqsErrorKind = plain("ResourceNotFoundException", 404);
pub const RECEIPT: SqsErrorKind = plain("ReceiptHandleIsInvalid", 400);
pub const ATTRIBUTE_NAME: SqsErrorKind = plain("InvalidAttributeName", 400);
pub const ATTRIBUTE_VALUE: SqsErrorKind = plain("InvalidAttributeValue", 400);
pub const CONTENTS: SqsErrorKind = plain("InvalidMessageContents", 400);
pub const VALUE: SqsErrorKind = plain("InvalidParameterValue", 400);
pub const COMBINATION: SqsErrorKind = plain("InvalidParameterCombination", 400);
pub const MISSING: SqsErrorKind = plain("MissingParameter", 400);
pub const ACTION: SqsErrorKind = plain("InvalidAction", 400);
pub const MALFORMED: SqsErrorKind = plain("SerializationException", 400);
pub const DENIED: SqsErrorKind = plain("AccessDenied", 403);
pub const INTERNAL: SqsErrorKind = plain("InternalError", 500);
pub const UNAVAILABLE: SqsErrorKind = plain("ServiceUnavailable", 503);

/// An error response of the SQS API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SqsError {
    pub kind: SqsErrorKind,
    pub text: String,
}

impl SqsError {
    pub fn new(kind: SqsErrorKind, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { kind, text }
    }

    /// Whether the error is the client's, which SQS calls a sender fault.
    pub fn is_client_error(&self) -> bool {
        self.kind.status < 500
    }

    pub fn missing(parameter: &str) -> Self {
        let text = format!("The request must contain the parameter {parameter}.");
        Self::new(MISSING, text)
    }

    /// A parameter has an invalid value.
    pub fn value(value: &str, parameter: &str, reason: &str) -> Self {
        // Truncate the value, which may be a megabyte long.
        let text =
            format!("Value {value:.200} for parameter {parameter} is invalid. Reason: {reason}");
        Self::new(VALUE, text)
    }

    pub fn no_queue() -> Self {
        Self::new(NO_QUEUE, "The specified queue does not exist.")
    }
}

impl From<SignatureError> for SqsError {
    fn from(error: SignatureError) -> Self {
        Self::new(plain(error.code(), 403), error.message())
    }
}

impl From<BrokerError> for SqsError {
    fn from(error: BrokerError) -> Self {
        let kind = match error.code {
            ErrorCode::NotFound => return Self::no_queue(),
            ErrorCode::AccessRefused | ErrorCode::NotAllowed => DENIED,
            ErrorCode::PreconditionFailed => VALUE,
            ErrorCode::ResourceLocked | ErrorCode::NotImplemented => UNSUPPORTED,
            ErrorCode::ConnectionForced | ErrorCode::ResourceError => UNAVAILABLE,
            _ => INTERNAL,
        };
        Self::new(kind, error.text)
    }
}

impl From<PublishFailure> for SqsError {
    fn from(refused: PublishFailure) -> Self {
        match refused {
            PublishFailure::Error(error) => error.into(),
            PublishFailure::Duplicate => {
                Self::new(VALUE, "The queue already has a message with this key.")
            }
            PublishFailure::Nack => Self::new(OVER_LIMIT, "The queue is full."),
            PublishFailure::Timeout(text) => Self::new(UNAVAILABLE, text),
        }
    }
}
