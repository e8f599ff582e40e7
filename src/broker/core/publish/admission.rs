//! Decides whether the broker accepts a message.
//!
//! [`admit`] applies the rules of [`leveret_client::admission`], which an AMQP session calls itself while it assembles a message. A
//! connection stops reading during an alarm or while an outbox is full. An HTTP request cannot be paused like that, so it is refused
//! during an alarm and waits for outbox space until its deadline.

use std::borrow::Cow;

use leveret_amqp::RawProperties;
use leveret_base::{BrokerError, Clock, ErrorCode, WallClock};
use leveret_client::admission;
use leveret_client::admission::Admitted;

use crate::node::caller::Caller;

/// The source of a message, which decides the checks that apply. All sources wait for outbox space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MessageOrigin {
    /// A new message from a client. Every check applies.
    Client,
    /// A stored message that a user moves or copies. Its size and properties passed when it was first published, and its `user_id`
    /// names that publisher. Alarms apply, as they do to a shovel.
    Moved,
    /// A message that the broker forwards itself, such as a topic's delivery to a queue. Like dead-lettering it continues during an
    /// alarm: a refusal would use up its retries and lose a confirmed message.
    Broker,
}

/// Checks a message's size and properties. Returns the properties to store: without `BCC`, and with what the interceptors add.
pub(crate) fn admit<'a>(
    caller: &Caller,
    origin: MessageOrigin,
    properties: &'a RawProperties,
    body_bytes: usize,
) -> Result<(Admitted, Cow<'a, RawProperties>), BrokerError> {
    let (access, user) = (caller.node.access.load(), &caller.user);
    let admitted = if origin == MessageOrigin::Client {
        admission::check_size(body_bytes as u64, access.max_message_size)?;
        admission::check_properties(properties, user.name(), || user.may_impersonate())?
    } else {
        admission::read_stored(properties)?
    };
    if !access.interceptors.rewrites_publishes() && properties.header(b"BCC").is_none() {
        return Ok((admitted, Cow::Borrowed(properties)));
    }
    let (visible, node) = (properties.without_header(b"BCC"), &caller.node.options.name);
    let stored = access
        .interceptors
        .on_publish(visible, node, WallClock.now());
    Ok((admitted, Cow::Owned(stored)))
}

pub(crate) fn alarm_error(reason: &str) -> BrokerError {
    let text = format!(
        "The message was not published: a resource alarm blocks publishers ({reason}). Retry when the alarm has cleared."
    );
    BrokerError::new(ErrorCode::ResourceError, text)
}
