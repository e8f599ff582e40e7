//! The content of ERROR frames. The texts are RabbitMQ's.

use leveret_base::BrokerError;

/// An ERROR frame's `message` header and body.
#[derive(Debug)]
pub(crate) struct StompError {
    pub message: String,
    pub detail: String,
    /// Whether the connection is closed afterwards. As in RabbitMQ, most errors leave it open.
    pub is_fatal: bool,
}

impl StompError {
    pub fn new(message: &str, detail: impl Into<String>) -> Self {
        Self {
            message: message.to_owned(),
            detail: detail.into(),
            is_fatal: false,
        }
    }

    pub fn fatal(self) -> Self {
        Self {
            is_fatal: true,
            ..self
        }
    }

    /// The error for a header with an unusable value. RabbitMQ's body does not name the header.
    pub fn processing(header: &str) -> Self {
        Self::new(
            "Processing error",
            format!("Processing error: the value of '{header}' is invalid"),
        )
    }
}

impl From<BrokerError> for StompError {
    fn from(error: BrokerError) -> Self {
        let name = error.code.name();
        Self::new(&name.to_lowercase(), format!("{name} - {}", error.text)).fatal()
    }
}
