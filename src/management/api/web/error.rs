//! Errors in the format of RabbitMQ's management API: a status and `{"error", "reason"}`.

use axum::http::StatusCode;
use serde_json::{Value, json};

use leveret_api_types::control::ErrorBody;
use leveret_base::{BrokerError, ErrorCause, ErrorCode};
use leveret_core::PublishFailure;
use leveret_core::deadline::RequestTimeout;

/// An error response.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{error}: {reason}")]
pub struct ApiError {
    /// HTTP status.
    pub status: StatusCode,
    /// The kind of error, as RabbitMQ names it.
    pub error: String,
    /// The details of the error.
    pub reason: Value,
    /// The `Allow` header of a 405 response.
    pub allow: Option<String>,
    /// Whether the response prompts the client for credentials.
    pub challenge: bool,
    /// Replaces the standard `{"error", "reason"}` body.
    pub custom_body: Option<Value>,
}

impl ApiError {
    /// Returns the reason if it is a text, and otherwise an empty string.
    #[must_use]
    pub fn reason_text(&self) -> &str {
        self.reason.as_str().unwrap_or_default()
    }

    /// Like [`Self::reason_text`], with single spaces in place of line breaks.
    pub(crate) fn reason_line(&self) -> String {
        let words: Vec<_> = self.reason_text().split_whitespace().collect();
        words.join(" ")
    }

    /// Creates an error with any status.
    pub fn new(status: StatusCode, error: &str, reason: impl Into<Value>) -> Self {
        Self {
            status,
            error: error.to_owned(),
            reason: reason.into(),
            allow: None,
            challenge: false,
            custom_body: None,
        }
    }

    /// 400.
    pub fn bad_request(reason: impl Into<Value>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "bad_request", reason)
    }

    /// 404: the requested object does not exist.
    pub fn not_found() -> Self {
        Self::new(StatusCode::NOT_FOUND, "Object Not Found", "Not Found")
    }

    /// 404: an object that a write depends on does not exist.
    pub fn missing(reason: &str) -> Self {
        Self::new(StatusCode::NOT_FOUND, "not_found", reason)
    }

    /// 401: the user is authenticated but not authorised.
    pub fn not_authorised(reason: &str) -> Self {
        Self::new(StatusCode::UNAUTHORIZED, "not_authorised", reason)
    }

    /// 400: required keys are missing from the body.
    pub fn keys_missing(keys: &[&str]) -> Self {
        let keys: Vec<_> = keys
            .iter()
            .map(|key| format!("{{key_missing,{key}}}"))
            .collect();
        Self::bad_request(format!("[{}]", keys.join(",")))
    }

    /// 503.
    pub fn unavailable(reason: &str) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "unavailable", reason)
    }

    /// Returns the response body, which is empty in the cases where RabbitMQ sends none.
    pub fn body(&self) -> Vec<u8> {
        if self.challenge || self.allow.is_some() {
            return Vec::new();
        }
        if let Some(custom_body) = &self.custom_body {
            return custom_body.to_string().into_bytes();
        }
        let (error, reason) = (self.error.clone(), self.reason.clone());
        json!(ErrorBody { error, reason }).to_string().into_bytes()
    }
}

/// Fails with 404 unless the requested object exists.
pub fn require_found(exists: bool) -> Result<(), ApiError> {
    exists.then_some(()).ok_or_else(ApiError::not_found)
}

/// Fails with 401 unless the user may access the requested object.
pub fn require_allowed(is_allowed: bool) -> Result<(), ApiError> {
    let refusal = || ApiError::not_authorised("User not authorised to access object");
    is_allowed.then_some(()).ok_or_else(refusal)
}

impl From<BrokerError> for ApiError {
    fn from(error: BrokerError) -> Self {
        match error.code {
            ErrorCode::NotFound => Self::not_found(),
            ErrorCode::AccessRefused if error.cause == ErrorCause::MissingPermission => {
                Self::not_authorised("Access refused.")
            }
            ErrorCode::AccessRefused => Self::not_authorised(&error.text),
            ErrorCode::ConnectionForced => Self::unavailable(
                "The request was interrupted because the node is stopping or lost contact with the broker set.",
            ),
            ErrorCode::ResourceError => Self::unavailable(&error.text),
            _ => Self::bad_request(error.text.to_string()),
        }
    }
}

impl From<RequestTimeout> for ApiError {
    fn from(timeout: RequestTimeout) -> Self {
        Self::unavailable(&timeout.0)
    }
}

impl From<PublishFailure> for ApiError {
    fn from(refused: PublishFailure) -> Self {
        match refused {
            PublishFailure::Error(error) => error.into(),
            PublishFailure::Duplicate => {
                Self::bad_request("rejected A queue already has a message with this key.")
            }
            PublishFailure::Nack => {
                Self::bad_request("rejected Unable to publish message. Check queue limits.")
            }
            PublishFailure::Timeout(text) => Self::unavailable(&text),
        }
    }
}
