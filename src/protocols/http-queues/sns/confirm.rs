//! Subscription confirmation: an endpoint is sent a token, and confirms by returning it.
//!
//! A token contains the subscription's name and a MAC that only this cluster can compute, so tokens need not be stored. The confirmation
//! request goes through the subscription's own queue, and is retried like any message. An endpoint that unsubscribes also gets a token,
//! with which it can resubscribe. Tokens are valid for two days.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde_json::json;

use super::error::SnsError;
use super::subscription_attributes::AUTHENTICATED;
use super::{ActionResult, SnsCall, respond_with};
use crate::error::uuid;
use leveret_amqp::{AMQPValue, FieldTable, LongString};
use leveret_base::{Clock, WallClock};
use leveret_core::{DirectClient, LONG_CONFIRM_TIMEOUT, MessageOrigin, Publication};
use leveret_pubsub::persistent_properties;
use leveret_pubsub::topics::{Subscription, Topic, header};

const TOKEN_LIFETIME_MS: u64 = 2 * 24 * 3_600_000;

/// A token is this many hex digits of MAC, followed by the subscription's name, a UUID without its hyphens.
const SEAL_DIGITS: usize = 32;

/// Extracts the subscription's name from a token.
pub fn subscription_name_in(token: &str) -> Option<String> {
    let digits = token.get(SEAL_DIGITS..)?;
    let valid = digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32];
    valid.then(|| parts.map(|part| &digits[part]).join("-"))
}

/// Returns the text that a subscription's token seals.
fn sealed_text(vhost: &str, subscription: &Subscription) -> String {
    format!(
        "confirm\0{vhost}\0{}\0{}",
        subscription.key(),
        subscription.confirmation_requested_at().0
    )
}

impl SnsCall {
    fn token(&self, vhost: &str, subscription: &Subscription) -> String {
        let seal = self
            .queues
            .node
            .seal(sealed_text(vhost, subscription).as_bytes());
        HEXLOWER.encode(&seal) + &subscription.name.replace('-', "")
    }

    /// The caller has found the subscription by the name in the token.
    fn is_valid_token(&self, vhost: &str, subscription: &Subscription, token: &str) -> bool {
        let seal = token
            .get(..SEAL_DIGITS)
            .and_then(|digits| HEXLOWER.decode(digits.as_bytes()).ok());
        seal.is_some_and(|seal| {
            self.queues
                .node
                .is_valid_seal(sealed_text(vhost, subscription).as_bytes(), &seal)
        })
    }

    /// Sends a subscription confirmation request, or an unsubscribe confirmation if the endpoint has unsubscribed.
    pub async fn send_confirmation(
        &self,
        vhost: &str,
        topic: &Topic,
        subscription: &Subscription,
    ) -> Result<(), SnsError> {
        let token = self.token(vhost, subscription);
        let mut headers = FieldTable::default();
        let value = AMQPValue::LongString(LongString::from(token));
        headers.insert(header::TOKEN.into(), value);
        let text = match subscription.unsubscribed {
            false => format!(
                "You have chosen to subscribe to the topic {}.\nTo confirm the subscription, visit the SubscribeURL \
                 included in this message.",
                self.topic_arn(vhost, topic)
            ),
            true => {
                headers.insert(header::UNSUBSCRIBED.into(), AMQPValue::Boolean(true));
                format!(
                    "You have chosen to deactivate subscription {}.\nTo cancel this operation and restore the subscription, visit the \
                     SubscribeURL included in this message.",
                    self.subscription_arn(vhost, topic, subscription)
                )
            }
        };
        let direct = DirectClient::operator(&self.queues.node, vhost);
        let publication = Publication {
            exchange: Bytes::new(),
            routing_key: subscription.queue_name().into(),
            properties: persistent_properties(headers, uuid()),
            body: text.into(),
        };
        direct
            .publish_one(MessageOrigin::Broker, publication, LONG_CONFIRM_TIMEOUT)
            .await?;
        Ok(())
    }

    pub async fn confirm(&self) -> ActionResult {
        let (vhost, topic) = self.parse_topic_arn(self.require("TopicArn")?)?;
        let token = self.require("Token")?;
        let invalid = || SnsError::invalid("Token");
        let name = subscription_name_in(token).ok_or_else(invalid)?;
        let service = self.topic_service(&vhost);
        let topic = service.topic(&topic)?;
        let subscription = service
            .any_subscription(&topic.name, &name)
            .map_err(|_| invalid())?;
        if !self.is_valid_token(&vhost, &subscription, token) {
            return Err(invalid());
        }
        if subscription.pending {
            if subscription.confirmation_requested_at().0 + TOKEN_LIFETIME_MS < WallClock.now().0 {
                return Err(SnsError::invalid(
                    "Token Reason: the token expired after two days",
                ));
            }
            let require_authentication = self.is_set(AUTHENTICATED) && !self.via_link;
            let change = |existing: &mut Subscription| {
                if require_authentication {
                    existing
                        .attributes
                        .insert(AUTHENTICATED.to_owned(), "true".to_owned());
                }
            };
            service
                .confirm_subscription(&topic.name, &name, change)
                .await?;
        }
        respond_with(
            json!({"SubscriptionArn": self.subscription_arn(&vhost, &topic, &subscription)}),
        )
    }
}

#[cfg(test)]
mod test {
    use super::subscription_name_in;

    #[test]
    fn token_ends_with_the_subscription_name() {
        let token = format!("{}{}", "0".repeat(32), "0123456789abcdef0123456789abcdef");
        let name = "01234567-89ab-cdef-0123-456789abcdef";
        assert_eq!(subscription_name_in(&token).as_deref(), Some(name));
        for invalid in [
            "",
            "ä",
            &token[1..],
            &format!("{token}0"),
            &token.replace('f', "g"),
        ] {
            assert_eq!(subscription_name_in(invalid), None, "{invalid}");
        }
    }
}
