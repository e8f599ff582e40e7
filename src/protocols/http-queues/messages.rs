//! Constants for messages that SQS, SNS and CMQ share.

/// The header that names the user who sent a message. The `user-id` property is not used, because only that same user could then republish
/// the message unchanged.
pub const SENDER: &str = "x-sender-id";
/// The visibility timeout in seconds, if neither the queue nor the request specifies one.
pub const DEFAULT_VISIBILITY_S: u64 = 30;
/// The maximum total size of the bodies in one response. A single message is returned even if it is larger.
pub const RECEIVED_BYTES_MAX: usize = 10 << 20;
