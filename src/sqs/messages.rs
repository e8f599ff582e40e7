//! Constants for messages that SQS, SNS and CMQ share.

/// Header with the user who sent a message. Not the property `user-id`: who publishes a message again as it came would have to be
/// the same user.
pub const SENDER: &str = "x-sender-id";
/// How long a message is with who received it, in seconds, if neither the queue nor the request says.
pub const VISIBILITY_S: u64 = 30;
/// Bytes of bodies in one answer, but always one message.
pub const RECEIVED_BYTES_MAX: usize = 10 << 20;
