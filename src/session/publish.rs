//! The checks of basic.publish that need no topology, and what of the content is rewritten (§15.1, §18, §19).
//!
//! A message with two faults is refused for the one RabbitMQ meets first: `immediate` and the size, then the broker's own
//! checks (write permission, exchange exists), then what is wrong with the properties.

use super::admission::{self, check_size, precondition};
use super::content::Incoming;
use super::{PublishRequest, core::Core};
use leveret_amqp::{ProtocolError, ReplyCode};

/// The pseudo-queue of direct reply-to.
pub(super) const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// Property flags the broker looks at on the way in: headers, reply-to, expiration, user-id.
const LOOKED_AT: u16 = 1 << 13 | 1 << 9 | 1 << 8 | 1 << 4;

/// Why a publish goes nowhere.
pub(super) enum PublishFault {
    /// Whatever else may be wrong with it.
    First(ProtocolError),
    /// If the broker finds nothing wrong with its exchange and the right to publish there.
    AfterRights(Box<PublishRequest>, ProtocolError),
}

/// Checks a publish; its `confirm` is still to be set.
///
/// # Errors
/// 540, or 406 with RabbitMQ's texts.
#[inline]
pub(super) fn check(
    incoming: Incoming,
    reply_token: Option<&str>,
    core: &Core,
) -> Result<PublishRequest, PublishFault> {
    if incoming.publish.immediate {
        let error = ProtocolError::new(ReplyCode::NotImplemented, "immediate=true");
        return Err(PublishFault::First(error));
    }
    check_size(incoming.size, core.config.max_message_size).map_err(PublishFault::First)?;
    let mut request = PublishRequest {
        exchange: incoming.publish.exchange,
        routing_key: incoming.publish.routing_key,
        more_keys: Vec::new(),
        blind: 0,
        mandatory: incoming.publish.mandatory,
        properties: incoming.properties,
        body: incoming.body,
        ttl_ms: None,
        confirm: None,
    };
    if let [high, low, ..] = request.properties.0[..]
        && u16::from_be_bytes([high, low]) & LOOKED_AT != 0
        && let Err(error) = check_properties(&mut request, reply_token, core)
    {
        return Err(PublishFault::AfterRights(Box::new(request), error));
    }
    let config = &core.config;
    request.properties =
        (config.stamps).on_publish(request.properties, &config.node_name, core.now);
    Ok(request)
}

fn check_properties(
    request: &mut PublishRequest,
    reply_token: Option<&str>,
    core: &Core,
) -> Result<(), ProtocolError> {
    let properties = &request.properties;
    let replied = if properties.reply_to().as_deref() == Some(REPLY_TO.as_bytes()) {
        let token =
            reply_token.ok_or_else(|| precondition("fast reply consumer does not exist"))?;
        Some(properties.with_reply_to(format!("{REPLY_TO}.{token}").as_bytes()))
    } else {
        None
    };
    let admitted = admission::check_properties(properties, &core.user, || core.impersonator)?;
    request.ttl_ms = admitted.ttl_ms;
    (request.more_keys, request.blind) = (admitted.more_keys, admitted.blind);
    if let Some(replied) = replied {
        request.properties = replied;
    }
    if request.properties.has_headers() {
        request.properties = request.properties.without_header(b"BCC");
    }
    Ok(())
}
