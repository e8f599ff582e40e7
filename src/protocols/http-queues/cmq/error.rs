//! CMQ errors. Each has a code, which clients act on, and a subcode at the start of its message.

use serde_json::{Map, Value};

use leveret_base::{BrokerError, ErrorCode};
use leveret_core::PublishFailure;
use leveret_pubsub::topics::TopicError;

/// A code and its subcode, which is 0 if there is none.
pub type CmqErrorCode = (u16, u16);

pub const INVALID: CmqErrorCode = (4000, 10000);
pub const QUEUE_NAME: CmqErrorCode = (4000, 10020);
pub const EMPTY: CmqErrorCode = (4000, 10120);
pub const RANGE: CmqErrorCode = (4000, 10350);
pub const TYPE: CmqErrorCode = (4000, 10360);
pub const BATCH: CmqErrorCode = (4000, 10370);
pub const LIST_GAP: CmqErrorCode = (4000, 10380);
pub const MISSING: CmqErrorCode = (4000, 10390);
pub const REQUEST_TOO_LARGE: CmqErrorCode = (4000, 10420);
pub const ACTION: CmqErrorCode = (4000, 10430);
pub const SECRET_ID: CmqErrorCode = (4000, 10450);
pub const DENIED: CmqErrorCode = (4000, 10461);
pub const HANDLE: CmqErrorCode = (4000, 10470);
pub const ENDPOINT: CmqErrorCode = (4000, 10500);
pub const PROTOCOL: CmqErrorCode = (4000, 10510);
pub const STRATEGY: CmqErrorCode = (4000, 10520);
pub const FORMAT: CmqErrorCode = (4000, 10530);
pub const HAS_SUBSCRIPTIONS: CmqErrorCode = (4000, 10540);
pub const REWIND_TIME: CmqErrorCode = (4000, 10680);
pub const DELAY: CmqErrorCode = (4000, 10692);
pub const REWIND_SECONDS: CmqErrorCode = (4000, 10700);
pub const MISSING_ROUTING_KEY: CmqErrorCode = (4000, 10700);
pub const NO_BINDING: CmqErrorCode = (4000, 10710);
pub const SIGNATURE: CmqErrorCode = (4100, 10030);
pub const UNKNOWN_SECRET_ID: CmqErrorCode = (4100, 10270);
pub const TOO_LONG: CmqErrorCode = (4400, 10230);
pub const FULL: CmqErrorCode = (4410, 10240);
pub const THROTTLED: CmqErrorCode = (4420, 10250);
pub const HANDLE_EXPIRED: CmqErrorCode = (4430, 10260);
pub const NO_QUEUE: CmqErrorCode = (4440, 10100);
pub const NO_TOPIC: CmqErrorCode = (4440, 10600);
pub const NO_SUBSCRIPTION: CmqErrorCode = (4440, 0);
pub const QUEUES_MAX: CmqErrorCode = (4450, 10220);
pub const QUEUE_EXISTS: CmqErrorCode = (4460, 0);
pub const TOPIC_EXISTS: CmqErrorCode = (4460, 10550);
pub const BATCH_TOO_LONG: CmqErrorCode = (4470, 10300);
pub const SUBSCRIPTION_EXISTS: CmqErrorCode = (4490, 10470);
pub const SUBSCRIPTIONS_MAX: CmqErrorCode = (4500, 10480);
pub const INTERNAL: CmqErrorCode = (6000, 10050);
pub const SOME_FAILED: CmqErrorCode = (6010, 10150);
pub const ALL_FAILED: CmqErrorCode = (6020, 10290);
pub const NO_SUBSCRIBERS: CmqErrorCode = (6030, 10650);
pub const NO_MATCH: CmqErrorCode = (6030, 10730);
pub const NO_REWIND: CmqErrorCode = (6050, 10670);
pub const NO_MESSAGE: CmqErrorCode = (7000, 10200);

/// An error response of the CMQ API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CmqError {
    pub kind: CmqErrorCode,
    text: String,
    /// The response's fields other than the code and the message.
    pub fields: Map<String, Value>,
}

impl CmqError {
    pub fn new(kind: CmqErrorCode, text: impl Into<String>) -> Self {
        Self {
            kind,
            text: text.into(),
            fields: Map::new(),
        }
    }

    pub fn missing(parameter: &str) -> Self {
        let text = format!("lacked of required parameter {parameter}");
        Self::new(MISSING, text)
    }

    /// A parameter has the wrong type.
    pub fn wrong_type(parameter: &str) -> Self {
        Self::new(TYPE, format!("parameter {parameter} error type"))
    }

    pub fn out_of_range(parameter: &str, reason: &str) -> Self {
        let text = format!("parameter {parameter} value or length is out of range: {reason}");
        Self::new(RANGE, text)
    }

    pub fn no_queue() -> Self {
        Self::new(NO_QUEUE, "queue is not existed, or deleted")
    }

    /// Returns the response's message, prefixed with the subcode.
    pub fn message(&self) -> String {
        match self.kind {
            (_, 0) => self.text.clone(),
            (_, subcode) => format!("({subcode}){}", self.text),
        }
    }
}

impl From<BrokerError> for CmqError {
    fn from(error: BrokerError) -> Self {
        let kind = match error.code {
            ErrorCode::NotFound => return Self::no_queue(),
            ErrorCode::AccessRefused | ErrorCode::NotAllowed => DENIED,
            ErrorCode::PreconditionFailed
            | ErrorCode::ResourceLocked
            | ErrorCode::NotImplemented => INVALID,
            // On this code, clients back off and retry.
            ErrorCode::ResourceError => THROTTLED,
            _ => INTERNAL,
        };
        Self::new(kind, error.text)
    }
}

impl From<TopicError> for CmqError {
    fn from(error: TopicError) -> Self {
        let (kind, text) = match error {
            TopicError::Refused(error) => return error.into(),
            TopicError::NoQueue(_) => return Self::no_queue(),
            TopicError::NoTopic => (NO_TOPIC, "topic is not existed, or deleted"),
            TopicError::NoSubscription => {
                (NO_SUBSCRIPTION, "subscription is not existed, or deleted")
            }
            TopicError::TopicExists(_) => (TOPIC_EXISTS, "topic is already existed"),
            TopicError::SubscriptionExists(_) => {
                (SUBSCRIPTION_EXISTS, "subscribtion is already existed")
            }
            TopicError::FifoRequiresQueue => return Self::new(PROTOCOL, error.to_string()),
            TopicError::HasSubscriptions => (
                HAS_SUBSCRIPTIONS,
                "there exists subscriptions under this topic, delete them first",
            ),
            TopicError::TooManySubscriptions => (
                SUBSCRIPTIONS_MAX,
                "number of subscription has reached the limit",
            ),
        };
        Self::new(kind, text)
    }
}

impl From<PublishFailure> for CmqError {
    fn from(refused: PublishFailure) -> Self {
        match refused {
            PublishFailure::Error(error) => error.into(),
            PublishFailure::Duplicate => {
                Self::new(INVALID, "the queue already has a message with this key")
            }
            PublishFailure::Nack => Self::new(FULL, "reach maximum retention number of message"),
            PublishFailure::Timeout(text) => Self::new(INTERNAL, text),
        }
    }
}
