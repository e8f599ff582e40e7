//! The checks of basic.publish that need no topology, and the rewriting of its properties.
//!
//! A message with several errors is refused for the one that RabbitMQ would find first: `immediate` and the size, then the broker's checks
//! (write permission, existence of the exchange), then invalid properties.

use super::admission::{self, check_size};
use super::content::IncomingPublish;
use super::{PublishRequest, core::Core};
use leveret_amqp::{ProtocolError, ReplyCode};

/// The pseudo-queue of direct reply-to.
pub(super) const REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// The flags of the properties that are inspected on publish: headers, reply-to, expiration and user-id.
const INSPECTED_FLAGS: u16 = 1 << 13 | 1 << 9 | 1 << 8 | 1 << 4;

/// The reason that a publish is refused, and when to report it.
pub(super) enum PublishCheckError {
    /// Reported at once, before any other error.
    Immediate(ProtocolError),
    /// Reported only if the exchange exists and the user may publish to it.
    AfterAuthorization(Box<PublishRequest>, ProtocolError),
}

/// Validates a publish and builds its request. The caller sets `confirm`.
///
/// # Errors
/// 540, or 406 with RabbitMQ's texts.
#[inline]
pub(super) fn check(
    incoming: IncomingPublish,
    reply_token: Option<&str>,
    core: &Core,
) -> Result<PublishRequest, PublishCheckError> {
    if incoming.publish.immediate {
        let error = ProtocolError::new(ReplyCode::NotImplemented, "immediate=true");
        return Err(PublishCheckError::Immediate(error));
    }
    check_size(incoming.size, core.config.max_message_size)
        .map_err(|error| PublishCheckError::Immediate(error.into()))?;
    let mut request = PublishRequest {
        exchange: incoming.publish.exchange,
        routing_key: incoming.publish.routing_key,
        extra_keys: Vec::new(),
        bcc_count: 0,
        mandatory: incoming.publish.mandatory,
        properties: incoming.properties,
        body: incoming.body,
        ttl_ms: None,
        confirm: None,
        link: None,
    };
    if let [high, low, ..] = request.properties.0[..]
        && u16::from_be_bytes([high, low]) & INSPECTED_FLAGS != 0
        && let Err(error) = check_properties(&mut request, reply_token, core)
    {
        return Err(PublishCheckError::AfterAuthorization(
            Box::new(request),
            error,
        ));
    }
    let config = &core.config;
    request.properties =
        (config.stamps).on_publish(request.properties, &config.node_name, core.now());
    Ok(request)
}

fn check_properties(
    request: &mut PublishRequest,
    reply_token: Option<&str>,
    core: &Core,
) -> Result<(), ProtocolError> {
    let properties = &request.properties;
    let rewritten = if properties.reply_to().as_deref() == Some(REPLY_TO.as_bytes()) {
        let token = reply_token.ok_or_else(|| {
            ProtocolError::new(
                ReplyCode::PreconditionFailed,
                "fast reply consumer does not exist",
            )
        })?;
        Some(properties.with_reply_to(format!("{REPLY_TO}.{token}").as_bytes()))
    } else {
        None
    };
    let admitted = admission::check_properties(properties, &core.user, || core.impersonator)?;
    request.ttl_ms = admitted.ttl_ms;
    (request.extra_keys, request.bcc_count) = (admitted.extra_keys, admitted.bcc_count);
    if let Some(rewritten) = rewritten {
        request.properties = rewritten;
    }
    if request.properties.has_headers() {
        request.properties = request.properties.without_header(b"BCC");
    }
    Ok(())
}
