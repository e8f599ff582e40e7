//! What SNS says when something is wrong: codes, statuses, and the words that clients look for.

use crate::sigv4::Unsigned;
use crate::sqs;
use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_core::Refused;
use leveret_pubsub::topics::TopicError;

/// What went wrong.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fault {
    pub code: &'static str,
    pub status: u16,
    pub text: String,
}

impl Fault {
    pub fn new(code: &'static str, status: u16, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { code, status, text }
    }

    /// Whether the client can do something about it.
    pub fn is_senders(&self) -> bool {
        self.status < 500
    }

    /// A parameter that may not be so, and why.
    pub fn invalid(why: impl AsRef<str>) -> Self {
        let text = format!("Invalid parameter: {}", why.as_ref());
        Self::new("InvalidParameter", 400, text)
    }

    pub fn missing(parameter: &str) -> Self {
        Self::invalid(format!(
            "{parameter} Reason: no value for required parameter"
        ))
    }

    pub fn not_found(what: &str) -> Self {
        Self::new("NotFound", 404, format!("{what} does not exist"))
    }

    fn denied(text: String) -> Self {
        Self::new("AuthorizationError", 403, text)
    }

    pub fn unavailable(text: String) -> Self {
        Self::new("ServiceUnavailable", 503, text)
    }
}

impl From<Unsigned> for Fault {
    fn from(why: Unsigned) -> Self {
        Self::new(why.code(), 403, why.text())
    }
}

impl From<ProtocolError> for Fault {
    fn from(error: ProtocolError) -> Self {
        match error.code {
            ReplyCode::NotFound => Self::not_found("Topic"),
            ReplyCode::AccessRefused | ReplyCode::NotAllowed => Self::denied(error.text),
            ReplyCode::ConnectionForced | ReplyCode::ResourceError => Self::unavailable(error.text),
            ReplyCode::PreconditionFailed | ReplyCode::ResourceLocked => Self::invalid(error.text),
            _ => Self::new("InternalError", 500, error.text),
        }
    }
}

impl From<TopicError> for Fault {
    fn from(error: TopicError) -> Self {
        match error {
            TopicError::NoTopic => Self::not_found("Topic"),
            TopicError::NoSubscription => Self::not_found("Subscription"),
            TopicError::TooManySubscriptions => {
                Self::new("SubscriptionLimitExceeded", 403, error.to_string())
            }
            TopicError::Refused(error) => error.into(),
            other => Self::invalid(other.to_string()),
        }
    }
}

impl From<Refused> for Fault {
    fn from(refused: Refused) -> Self {
        match refused {
            Refused::Error(error) => error.into(),
            Refused::Nack => Self::unavailable("A queue of a subscription is full.".to_owned()),
            Refused::Timeout(text) => Self::unavailable(text),
        }
    }
}

/// What is wrong with an attribute of a message, in the words of SQS.
impl From<sqs::Fault> for Fault {
    fn from(fault: sqs::Fault) -> Self {
        Self::new("ParameterValueInvalid", 400, fault.text)
    }
}
