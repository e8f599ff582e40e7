//! SNS errors: their codes, statuses, and the messages that clients match on.

use crate::sigv4::SignatureError;
use crate::sqs;
use leveret_base::{BrokerError, ErrorCode};
use leveret_core::PublishFailure;
use leveret_pubsub::topics::TopicError;

/// An error response of the SNS API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnsError {
    pub code: &'static str,
    pub status: u16,
    pub text: String,
}

impl SnsError {
    pub fn new(code: &'static str, status: u16, text: impl Into<String>) -> Self {
        let text = text.into();
        Self { code, status, text }
    }

    /// Whether the error is the client's, which SNS calls a sender fault.
    pub fn is_client_error(&self) -> bool {
        self.status < 500
    }

    /// An invalid parameter, with the reason.
    pub fn invalid(reason: impl std::fmt::Display) -> Self {
        let text = format!("Invalid parameter: {reason}");
        Self::new("InvalidParameter", 400, text)
    }

    pub fn missing(parameter: &str) -> Self {
        Self::invalid(format!(
            "{parameter} Reason: no value for required parameter"
        ))
    }

    pub fn not_found(resource: &str) -> Self {
        Self::new("NotFound", 404, format!("{resource} does not exist"))
    }

    fn denied(text: String) -> Self {
        Self::new("AuthorizationError", 403, text)
    }

    pub fn unavailable(text: String) -> Self {
        Self::new("ServiceUnavailable", 503, text)
    }
}

impl From<SignatureError> for SnsError {
    fn from(reason: SignatureError) -> Self {
        Self::new(reason.code(), 403, reason.message())
    }
}

impl From<BrokerError> for SnsError {
    fn from(error: BrokerError) -> Self {
        match error.code {
            ErrorCode::NotFound => Self::not_found("Topic"),
            ErrorCode::AccessRefused | ErrorCode::NotAllowed => Self::denied(error.text),
            ErrorCode::ConnectionForced | ErrorCode::ResourceError => Self::unavailable(error.text),
            ErrorCode::PreconditionFailed | ErrorCode::ResourceLocked => Self::invalid(error.text),
            _ => Self::new("InternalError", 500, error.text),
        }
    }
}

impl From<TopicError> for SnsError {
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

impl From<PublishFailure> for SnsError {
    fn from(refused: PublishFailure) -> Self {
        match refused {
            PublishFailure::Error(error) => error.into(),
            PublishFailure::Duplicate => {
                Self::invalid("A queue of a subscription already has a message with this key.")
            }
            PublishFailure::Nack => {
                Self::unavailable("A queue of a subscription is full.".to_owned())
            }
            PublishFailure::Timeout(text) => Self::unavailable(text),
        }
    }
}

/// Converts an error about a message attribute, keeping the SQS message.
impl From<sqs::SqsError> for SnsError {
    fn from(error: sqs::SqsError) -> Self {
        Self::new("ParameterValueInvalid", 400, error.text)
    }
}
