//! The delivery plan of a subscription: its format, filter, retry schedule and limits, parsed from its record and its topic's.

use serde_json::Value;

use super::drain::DrainLimits;
use super::filter::{FilterPolicy, InvalidFilterPolicy};
use super::format::MessageFormatter;
use super::message::PushMessage;
use super::retry::{RetryPhases, RetryPolicyError, RetrySchedule};
use crate::topics::{RetryStrategy, Subscription, SubscriptionProtocol, Topic};

/// A parsed SNS delivery policy. A subscription's settings take precedence over its topic's.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeliveryPolicy {
    /// The retry schedule.
    pub retries: Option<RetryPhases>,
    /// The maximum number of deliveries per second.
    pub rate: Option<u32>,
    /// The content type of requests.
    pub content_type: Option<String>,
    /// Whether a topic's policy forbids overrides by its subscriptions.
    pub disables_overrides: bool,
}

/// The reason why a delivery policy is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryPolicyError {
    /// The text is not a JSON object.
    #[error("DeliveryPolicy: not a JSON object")]
    NotJson,
    /// The field with this name is not an object.
    #[error("DeliveryPolicy: {0} must be an object")]
    NotAnObject(String),
    /// The rate is not a positive number.
    #[error("DeliveryPolicy: maxReceivesPerSecond must be a whole number above 0")]
    Rate,
    /// The retry policy is invalid.
    #[error("DeliveryPolicy: {0}")]
    Retries(#[from] RetryPolicyError),
}

impl DeliveryPolicy {
    /// Parses the `DeliveryPolicy` attribute of a subscription or topic. A topic's fields are nested under `http`, and their names start
    /// with `default`.
    ///
    /// # Errors
    /// The policy is invalid.
    pub fn read(text: &str, is_topic_policy: bool) -> Result<Self, DeliveryPolicyError> {
        let Ok(Value::Object(policy)) = serde_json::from_str(text) else {
            return Err(DeliveryPolicyError::NotJson);
        };
        let members = match is_topic_policy {
            true => policy.get("http").and_then(Value::as_object).cloned(),
            false => Some(policy),
        };
        let members = members.unwrap_or_default();
        let object = |name: &str, topic_name: &str| {
            let name = if is_topic_policy { topic_name } else { name };
            match members.get(name) {
                None | Some(Value::Null) => Ok(None),
                Some(Value::Object(object)) => Ok(Some(object.clone())),
                Some(_) => Err(DeliveryPolicyError::NotAnObject(name.to_owned())),
            }
        };
        let retries = object("healthyRetryPolicy", "defaultHealthyRetryPolicy")?;
        let retries = retries.map(|policy| RetryPhases::read(&policy)).transpose();
        let throttle = object("throttlePolicy", "defaultThrottlePolicy")?;
        let rate = match throttle.and_then(|policy| policy.get("maxReceivesPerSecond").cloned()) {
            None | Some(Value::Null) => None,
            Some(rate) => {
                let rate = rate.as_u64().and_then(|rate| u32::try_from(rate).ok());
                let rate = rate.filter(|rate| *rate > 0);
                Some(rate.ok_or(DeliveryPolicyError::Rate)?)
            }
        };
        let request = object("requestPolicy", "defaultRequestPolicy")?.unwrap_or_default();
        let content_type = request.get("headerContentType").and_then(Value::as_str);
        Ok(Self {
            retries: retries?,
            rate,
            content_type: content_type.map(str::to_owned),
            disables_overrides: members.get("disableSubscriptionOverrides")
                == Some(&Value::Bool(true)),
        })
    }

    /// Returns the policy in effect for a subscription.
    #[must_use]
    pub fn effective(topic: &Topic, subscription: &Subscription) -> Self {
        let read = |text: Option<&String>, is_topic_policy| {
            let read = text.and_then(|text| Self::read(text, is_topic_policy).ok());
            read.unwrap_or_default()
        };
        let topic_policy = read(topic.attributes.get("DeliveryPolicy"), true);
        if topic_policy.disables_overrides {
            return topic_policy;
        }
        let subscription_policy = read(subscription.attributes.get("DeliveryPolicy"), false);
        Self {
            retries: subscription_policy.retries.or(topic_policy.retries),
            rate: subscription_policy.rate.or(topic_policy.rate),
            content_type: subscription_policy
                .content_type
                .or(topic_policy.content_type),
            disables_overrides: false,
        }
    }
}

/// The format, filter, retry schedule and limits of one subscription, parsed from its records.
pub struct DeliveryPlan {
    pub form: MessageFormatter,
    pub schedule: RetrySchedule,
    pub limits: DrainLimits,
    filter: Option<FilterPolicy>,
}

impl DeliveryPlan {
    /// # Errors
    /// The filter policy is invalid, because it was stored without validation.
    pub fn new(
        topic: &Topic,
        subscription: Subscription,
        default_region: &str,
        account: String,
    ) -> Result<Self, InvalidFilterPolicy> {
        let policy = DeliveryPolicy::effective(topic, &subscription);
        let to_queue = subscription.protocol == SubscriptionProtocol::Queue;
        let schedule = match subscription.retry {
            _ if to_queue => RetrySchedule::Queue,
            _ if subscription.protocol == SubscriptionProtocol::Mail => {
                RetrySchedule::Phases(match subscription.dead_letter_queue {
                    Some(_) => RetryPhases::MAIL,
                    None => RetryPhases::ENDLESS_MAIL,
                })
            }
            RetryStrategy::Backoff => RetrySchedule::Backoff,
            RetryStrategy::Decay => RetrySchedule::Decay,
            RetryStrategy::Policy => RetrySchedule::Phases(policy.retries.unwrap_or_default()),
        };
        let filter = subscription.filter_policy.as_deref();
        let filter = filter.map(|text| FilterPolicy::read(text, subscription.filters_body));
        let version = topic.attributes.get("SignatureVersion");
        let version = version.filter(|_| subscription.is_sns());
        Ok(Self {
            schedule,
            limits: match to_queue {
                true => DrainLimits {
                    // A FIFO subscription has one delivery at a time, so that no group is split across concurrent deliveries.
                    in_flight_max: if subscription.is_fifo() { 100 } else { 400 },
                    batch_size: 100,
                    rate: None,
                },
                false => DrainLimits {
                    in_flight_max: 20,
                    batch_size: 1,
                    rate: policy.rate,
                },
            },
            filter: filter.transpose()?,
            form: MessageFormatter {
                signature_version: if version.is_some_and(|version| version == "2") {
                    2
                } else {
                    1
                },
                content_type: policy.content_type,
                region: topic.region.as_deref().unwrap_or(default_region).to_owned(),
                display_name: topic.attributes.get("DisplayName").cloned(),
                account,
                subscription,
            },
        })
    }

    /// Returns the [cost](FilterPolicy::cost) of [`Self::accepts`].
    pub fn filter_cost(&self, message: &PushMessage) -> usize {
        let cost =
            |filter: &FilterPolicy| filter.cost(message.properties.0.len(), message.body.len());
        self.filter.as_ref().map_or(0, cost)
    }

    /// Returns whether the subscription's filter lets a message through.
    pub fn accepts(&self, message: &PushMessage) -> bool {
        let filter_tags = &self.form.subscription.filter_tags;
        let tagged =
            filter_tags.is_empty() || message.tags().iter().any(|tag| filter_tags.contains(tag));
        let matches =
            |filter: &FilterPolicy| filter.accepts(|| message.attributes(), &message.body);
        message.token.is_some() || (tagged && self.filter.as_ref().is_none_or(matches))
    }
}
