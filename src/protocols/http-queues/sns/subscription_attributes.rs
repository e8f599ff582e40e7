//! Validating, setting, comparing and returning the attributes of a subscription.

use serde_json::{Value, json};

use super::error::SnsError;
use super::subscriptions::needs_confirmation;
use super::topics::{DELIVERY_POLICY, store_attribute};
use super::{ActionResult, SnsCall, respond_with};
use crate::settings::parse_switch;
use leveret_pubsub::push::{DeliveryPolicy, FilterPolicy};
use leveret_pubsub::topics::{
    DeliveryFormat, FIFO_SUFFIX, Subscription, SubscriptionProtocol, Topic, TopicError,
};

const RAW: &str = "RawMessageDelivery";
const FILTER: &str = "FilterPolicy";
const SCOPE: &str = "FilterPolicyScope";
const REDRIVE: &str = "RedrivePolicy";
/// Stored, but has no effect.
const ROLE: &str = "SubscriptionRoleArn";
/// If this is true, the unsigned unsubscribe link does not work.
pub const AUTHENTICATED: &str = "AuthenticateOnUnsubscribe";

impl SnsCall {
    /// Sets a subscription's attribute. An empty value removes it.
    pub fn set_attribute(
        &self,
        vhost: &str,
        subscription: &mut Subscription,
        name: &str,
        value: &str,
    ) -> Result<(), SnsError> {
        const VALUE_BYTES_MAX: usize = 256 << 10;
        if value.len() > VALUE_BYTES_MAX {
            return Err(SnsError::invalid(format!("{name} Reason: too long")));
        }
        let flag = |value: &str| match value {
            "" => Ok(false),
            value => parse_switch(value)
                .ok_or_else(|| SnsError::invalid(format!("{name} Reason: must be true or false"))),
        };
        match name {
            RAW if !supports_raw_delivery(subscription) => {
                if flag(value)? {
                    let protocol = subscription.sns_protocol();
                    return Err(SnsError::invalid(format!(
                        "{RAW} Reason: {protocol} does not support raw message delivery"
                    )));
                }
            }
            RAW => {
                subscription.format = match flag(value)? {
                    true => DeliveryFormat::Plain,
                    false => DeliveryFormat::Sns,
                };
            }
            FILTER => {
                let policy = Some(value).filter(|value| !matches!(value.trim(), "" | "{}"));
                subscription.filter_policy = policy.map(str::to_owned);
            }
            SCOPE => {
                subscription.filters_body = match value {
                    "MessageBody" => true,
                    "MessageAttributes" => false,
                    _ => return Err(SnsError::invalid("FilterPolicyScope: Invalid value")),
                };
            }
            REDRIVE => {
                subscription.dead_letter_queue = match value.trim() {
                    "" | "{}" => None,
                    value => Some(self.parse_redrive_policy(vhost, value)?),
                };
            }
            DELIVERY_POLICY if !value.is_empty() => {
                DeliveryPolicy::read(value, false).map_err(SnsError::invalid)?;
            }
            DELIVERY_POLICY | ROLE => {}
            _ => return Err(SnsError::invalid("AttributeName")),
        }
        if matches!(name, DELIVERY_POLICY | ROLE | REDRIVE) {
            let text = Some(value).filter(|text| !text.is_empty());
            store_attribute(&mut subscription.attributes, name, text);
        }
        Ok(())
    }

    fn parse_redrive_policy(&self, vhost: &str, policy: &str) -> Result<String, SnsError> {
        let policy: Value = serde_json::from_str(policy).unwrap_or_default();
        let queue = policy["deadLetterTargetArn"].as_str();
        let queue = queue.and_then(|arn| self.queue_in_arn(vhost, arn));
        queue.ok_or_else(|| {
            SnsError::invalid(
                "RedrivePolicy: deadLetterTargetArn must be the ARN of a queue of this account",
            )
        })
    }

    pub fn subscription_attributes(&self) -> ActionResult {
        let (vhost, topic, name) = self.parse_subscription_arn()?;
        let service = self.topic_service(&vhost);
        let missing = |error| match error {
            TopicError::NoTopic => TopicError::NoSubscription,
            error => error,
        };
        let subscription = service.subscription(&topic, &name).map_err(missing)?;
        let topic = service.topic(&topic)?;
        let mut attributes = json!({
            "SubscriptionArn": self.subscription_arn(&vhost, &topic, &subscription),
            "TopicArn": self.topic_arn(&vhost, &topic),
            "Owner": self.queues.account(&vhost),
            "Protocol": subscription.sns_protocol(),
            "Endpoint": self.endpoint(&vhost, &subscription),
            "PendingConfirmation": subscription.pending.to_string(),
            "ConfirmationWasAuthenticated": (!needs_confirmation(subscription.protocol)
                || subscription.attributes.contains_key(AUTHENTICATED)).to_string(),
            RAW: (subscription.format == DeliveryFormat::Plain && supports_raw_delivery(&subscription)).to_string(),
        });
        if let Some(policy) = &subscription.filter_policy {
            attributes[FILTER] = json!(policy);
            attributes[SCOPE] = json!(match subscription.filters_body {
                true => "MessageBody",
                false => "MessageAttributes",
            });
        }
        if matches!(
            subscription.protocol,
            SubscriptionProtocol::Http | SubscriptionProtocol::Sms
        ) {
            attributes["EffectiveDeliveryPolicy"] = json!(effective_policy(&topic, &subscription));
        }
        for name in [DELIVERY_POLICY, REDRIVE, ROLE] {
            if let Some(text) = subscription.attributes.get(name) {
                attributes[name] = json!(text);
            }
        }
        respond_with(json!({"Attributes": attributes}))
    }

    pub async fn set_subscription(&self) -> ActionResult {
        let (vhost, topic, name) = self.parse_subscription_arn()?;
        let service = self.topic_service(&vhost);
        let mut requested = service.subscription(&topic, &name)?;
        let attribute = self.require("AttributeName")?;
        let value = self.text("AttributeValue").unwrap_or_default();
        self.set_attribute(&vhost, &mut requested, attribute, value)?;
        if matches!(attribute, FILTER | SCOPE) {
            check_filter(&requested)?;
        }
        check_dead_letters(&requested)?;
        service
            .update_subscription(&topic, &name, |existing| {
                // Update only this attribute, because other requests may be changing the others.
                match attribute {
                    RAW => existing.format = requested.format,
                    FILTER => existing.filter_policy = requested.filter_policy,
                    SCOPE => existing.filters_body = requested.filters_body,
                    REDRIVE => existing.dead_letter_queue = requested.dead_letter_queue,
                    _ => {}
                }
                let text = requested.attributes.get(attribute).map(String::as_str);
                store_attribute(&mut existing.attributes, attribute, text);
            })
            .await?;
        respond_with(Value::Null)
    }
}

pub fn check_filter(subscription: &Subscription) -> Result<(), SnsError> {
    let Some(policy) = &subscription.filter_policy else {
        return Ok(());
    };
    FilterPolicy::check(policy, subscription.filters_body).map_err(SnsError::invalid)
}

/// Checks that a FIFO queue's subscription has a FIFO dead-letter queue, because a standard queue would lose the order.
pub fn check_dead_letters(subscription: &Subscription) -> Result<(), SnsError> {
    let loses_order = |queue: &String| {
        subscription.endpoint.ends_with(FIFO_SUFFIX) && !queue.ends_with(FIFO_SUFFIX)
    };
    let to_queue = subscription.protocol == SubscriptionProtocol::Queue;
    match to_queue
        && subscription
            .dead_letter_queue
            .as_ref()
            .is_some_and(loses_order)
    {
        true => Err(SnsError::invalid(
            "RedrivePolicy: must use a FIFO queue as DLQ for a FIFO Subscription to a FIFO Topic.",
        )),
        false => Ok(()),
    }
}

/// Returns whether an existing subscription has the requested value for this attribute. JSON is compared by its content.
pub fn has_same_attribute(existing: &Subscription, requested: &Subscription, name: &str) -> bool {
    let content =
        |text: &String| serde_json::from_str(text).unwrap_or_else(|_| Value::from(text.as_str()));
    let value = |one: &Subscription| match name {
        RAW => Some(json!(one.format == DeliveryFormat::Plain)),
        SCOPE => Some(json!(one.filters_body)),
        FILTER => one.filter_policy.as_ref().map(content),
        name => one.attributes.get(name).map(content),
    };
    value(existing) == value(requested)
}

fn supports_raw_delivery(subscription: &Subscription) -> bool {
    matches!(
        subscription.protocol,
        SubscriptionProtocol::Queue | SubscriptionProtocol::Http
    )
}

/// Returns the delivery policy that a subscription's deliveries follow, under the field names of a subscription's policy.
fn effective_policy(topic: &Topic, subscription: &Subscription) -> String {
    let DeliveryPolicy {
        retries,
        rate,
        content_type,
        ..
    } = DeliveryPolicy::effective(topic, subscription);
    let retries = retries.unwrap_or_default();
    let policy = json!({
        "healthyRetryPolicy": {
            "minDelayTarget": retries.min_delay,
            "maxDelayTarget": retries.max_delay,
            "numRetries": retries.retries,
            "numNoDelayRetries": retries.no_delay_retries,
            "numMinDelayRetries": retries.min_delay_retries,
            "numMaxDelayRetries": retries.max_delay_retries,
            "backoffFunction": if retries.geometric { "geometric" } else { "linear" },
        },
        "sicklyRetryPolicy": null,
        "throttlePolicy": rate.map(|rate| json!({"maxReceivesPerSecond": rate})),
        "requestPolicy": {"headerContentType": content_type.as_deref().unwrap_or("text/plain; charset=UTF-8")},
        "guaranteed": false,
    });
    policy.to_string()
}
