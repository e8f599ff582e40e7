//! The headers to which every protocol converts its own names for a message's group and key.

/// The message group.
pub const GROUP: &str = "x-group-id";
/// The key by which a queue recognises, cancels or reschedules a message.
pub const MESSAGE_KEY: &str = "x-message-key";
/// The name of the key in RabbitMQ's deduplication plugin.
pub const PLUGIN_KEY: &str = "x-deduplication-header";
