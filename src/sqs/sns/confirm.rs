//! Whether an endpoint wants to get messages: it is sent a token, and says it back.
//!
//! Shape: a token names the subscription, under a seal that only this cluster can make, so that none is stored. The question goes
//! through the subscription's own queue, and is repeated as messages are. Who leaves is asked too, and comes back by its answer.
//! Limits: a token is good for two days.

use bytes::Bytes;
use data_encoding::HEXLOWER;
use serde_json::json;

use super::fault::Fault;
use super::subscriptions::AUTHENTICATED;
use super::{Answer, Call, said};
use crate::error::uuid;
use leveret_amqp::{AMQPValue, FieldTable, LongString, PERSISTENT, Properties};
use leveret_base::{Clock, WallClock};
use leveret_core::{Direct, MessageOrigin, PATIENT_WAIT, Publication};
use leveret_pubsub::topics::{Subscription, header};

const GOOD_FOR_MS: u64 = 2 * 24 * 3_600_000;

/// Hex digits of a seal, and then the name without its hyphens, which is a UUID.
const SEAL_DIGITS: usize = 32;

/// The name that a token ends with.
fn name_in(token: &str) -> Option<String> {
    let digits = token.get(SEAL_DIGITS..)?;
    let good = digits.len() == 32 && digits.bytes().all(|byte| byte.is_ascii_hexdigit());
    let parts = [0..8, 8..12, 12..16, 16..20, 20..32];
    good.then(|| parts.map(|part| &digits[part]).join("-"))
}

impl Call {
    fn token(&self, vhost: &str, subscription: &Subscription) -> String {
        let about = format!(
            "confirm\0{vhost}\0{}\0{}",
            subscription.key(),
            subscription.asked_at().0
        );
        let seal = self.queues.node.cluster.seal(about.as_bytes());
        HEXLOWER.encode(&seal) + &subscription.name.replace('-', "")
    }

    /// Sends the question; to an endpoint that has left, whether it would rather stay.
    pub async fn ask(&self, vhost: &str, subscription: &Subscription) -> Result<(), Fault> {
        let token = self.token(vhost, subscription);
        let mut headers = FieldTable::default();
        let value = AMQPValue::LongString(LongString::from(token));
        headers.insert(header::TOKEN.into(), value);
        let text = match subscription.left {
            false => format!(
                "You have chosen to subscribe to the topic {}.\nTo confirm the subscription, visit the SubscribeURL \
                 included in this message.",
                self.arn(vhost, &subscription.topic)
            ),
            true => {
                headers.insert(header::LEFT.into(), AMQPValue::Boolean(true));
                format!(
                    "You have chosen to deactivate subscription {}.\nTo cancel this operation and restore the subscription, visit the \
                     SubscribeURL included in this message.",
                    self.arn_of(vhost, subscription)
                )
            }
        };
        let properties = Properties {
            headers: Some(headers),
            delivery_mode: Some(PERSISTENT),
            message_id: Some(uuid().into()),
            ..Properties::default()
        };
        let direct = Direct::operator(&self.queues.node, vhost);
        let publication = Publication {
            exchange: Bytes::new(),
            routing_key: subscription.pipe().into(),
            properties: properties.encode(),
            body: text.into(),
        };
        direct
            .publish_one(MessageOrigin::Broker, publication, PATIENT_WAIT)
            .await?;
        Ok(())
    }

    pub async fn confirm(&self) -> Answer {
        let (vhost, topic) = self.place(self.need("TopicArn")?)?;
        let token = self.need("Token")?;
        let wrong = || Fault::invalid("Token");
        let name = name_in(token).ok_or_else(wrong)?;
        let desk = self.desk(&vhost);
        desk.topic(&topic)?;
        let subscription = desk.any_subscription(&topic, &name).map_err(|_| wrong())?;
        if self.token(&vhost, &subscription) != token {
            return Err(wrong());
        }
        if subscription.pending {
            if subscription.asked_at().0 + GOOD_FOR_MS < WallClock.now().0 {
                return Err(Fault::invalid("Token Reason: it was good for two days"));
            }
            let closed = self.text(AUTHENTICATED) == Some("true") && !self.linked;
            let change = |known: &mut Subscription| {
                if closed {
                    known
                        .texts
                        .insert(AUTHENTICATED.to_owned(), "true".to_owned());
                }
            };
            desk.agree(&topic, &name, change).await?;
        }
        said(json!({"SubscriptionArn": self.arn_of(&vhost, &subscription)}))
    }
}

#[cfg(test)]
mod test {
    use super::name_in;

    #[test]
    fn a_token_ends_with_the_name() {
        let token = format!("{}{}", "0".repeat(32), "0123456789abcdef0123456789abcdef");
        let name = "01234567-89ab-cdef-0123-456789abcdef";
        assert_eq!(name_in(&token).as_deref(), Some(name));
        for wrong in [
            "",
            "ä",
            &token[1..],
            &format!("{token}0"),
            &token.replace('f', "g"),
        ] {
            assert_eq!(name_in(wrong), None, "{wrong}");
        }
    }
}
