//! Creating, listing, updating and deleting subscriptions.
//!
//! Subscribing the same endpoint again returns the existing subscription, provided that the attributes match.

use axum::http::Uri;
use serde_json::{Value, json};

use super::error::SnsError;
use super::topics::{DELIVERY_POLICY, effective_policy};
use super::{ActionResult, SnsCall, respond_with};
use crate::error::uuid;
use leveret_pubsub::push::{DeliveryPolicy, FilterPolicy, is_email_address};
use leveret_pubsub::topics::{
    DeliveryFormat, FIFO_SUFFIX, RetryStrategy, Subscription, SubscriptionProtocol, Topic,
    TopicError,
};

const URL_BYTES_MAX: usize = 2048;
const PENDING: &str = "pending confirmation";
const RAW: &str = "RawMessageDelivery";
const FILTER: &str = "FilterPolicy";
const SCOPE: &str = "FilterPolicyScope";
const REDRIVE: &str = "RedrivePolicy";
/// Stored, but has no effect.
const ROLE: &str = "SubscriptionRoleArn";
/// If this is true, the unsigned unsubscribe link does not work.
pub const AUTHENTICATED: &str = "AuthenticateOnUnsubscribe";

impl SnsCall {
    fn endpoint(&self, vhost: &str, subscription: &Subscription) -> String {
        match subscription.protocol {
            SubscriptionProtocol::Queue => self.queue_arn(vhost, &subscription.endpoint),
            SubscriptionProtocol::Http | SubscriptionProtocol::Mail => {
                subscription.endpoint.clone()
            }
        }
    }

    /// Validates and returns the requested protocol and endpoint.
    fn requested_endpoint(
        &self,
        vhost: &str,
        topic: &Topic,
    ) -> Result<(SubscriptionProtocol, String), SnsError> {
        let protocol = self.require("Protocol")?;
        let endpoint = self.require("Endpoint")?;
        match protocol {
            "sqs" => match self.queue_in_arn(vhost, endpoint) {
                Some(queue) if queue.ends_with(FIFO_SUFFIX) && !topic.is_fifo() => {
                    let text = "Endpoint Reason: FIFO SQS Queues can not be subscribed to standard SNS topics";
                    Err(SnsError::invalid(text))
                }
                Some(queue) => Ok((SubscriptionProtocol::Queue, queue)),
                None => Err(SnsError::invalid("SQS endpoint ARN")),
            },
            "http" | "https" => {
                let prefix = format!("{protocol}://");
                let url = endpoint.parse::<Uri>().ok();
                let url = url
                    .filter(|_| endpoint.starts_with(&prefix) && endpoint.len() <= URL_BYTES_MAX);
                let host = url
                    .as_ref()
                    .and_then(Uri::host)
                    .filter(|host| !host.is_empty());
                let invalid = || SnsError::invalid("Endpoint must match the specified protocol");
                let guard = &self.queues.pushes.options.guard;
                let refused = |reason| SnsError::invalid(format!("Endpoint Reason: {reason}"));
                guard
                    .check_name(host.ok_or_else(invalid)?)
                    .map_err(refused)?;
                Ok((SubscriptionProtocol::Http, endpoint.to_owned()))
            }
            "email" | "email-json" if !self.queues.pushes.sends_mail() => {
                let text = format!(
                    "Protocol Reason: {protocol} needs a mail server: leveret.smtp.url is not set"
                );
                Err(SnsError::invalid(text))
            }
            "email" | "email-json" => match is_email_address(endpoint) {
                true => Ok((SubscriptionProtocol::Mail, endpoint.to_owned())),
                false => Err(SnsError::invalid("Email address")),
            },
            other => {
                let other: String = other.chars().take(40).collect();
                let text = format!(
                    "Protocol Reason: {other} is not supported; use http, https, sqs or email"
                );
                Err(SnsError::invalid(text))
            }
        }
    }

    /// Sets a subscription's attribute. An empty value removes it.
    fn set_attribute(
        &self,
        vhost: &str,
        subscription: &mut Subscription,
        name: &str,
        value: &str,
    ) -> Result<(), SnsError> {
        let flag = |value: &str| match value.to_ascii_lowercase().as_str() {
            "true" => Ok(true),
            "false" | "" => Ok(false),
            _ => Err(SnsError::invalid(format!(
                "{name} Reason: must be true or false"
            ))),
        };
        match name {
            RAW if subscription.protocol == SubscriptionProtocol::Mail => {
                if flag(value)? {
                    let text =
                        format!("{RAW} Reason: e-mail does not support raw message delivery");
                    return Err(SnsError::invalid(text));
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
            match value {
                "" => drop(subscription.attributes.remove(name)),
                value => drop(
                    subscription
                        .attributes
                        .insert(name.to_owned(), value.to_owned()),
                ),
            }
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

    pub async fn subscribe(&self) -> ActionResult {
        let (vhost, topic) = self.topic("TopicArn")?;
        let (protocol, endpoint) = self.requested_endpoint(&vhost, &topic)?;
        let mut requested = Subscription {
            topic: topic.name.clone(),
            name: uuid(),
            protocol,
            endpoint,
            format: match self.require("Protocol")? {
                "email" => DeliveryFormat::Plain,
                _ => DeliveryFormat::Sns,
            },
            retry: RetryStrategy::Policy,
            pending: protocol != SubscriptionProtocol::Queue,
            base_url: self.base_url.clone(),
            ..Subscription::default()
        };
        for (name, value) in &self.map("Attributes") {
            self.set_attribute(&vhost, &mut requested, name, value)?;
        }
        check_filter(&requested)?;
        check_dead_letters(&requested)?;
        let service = self.topic_service(&vhost);
        // Serialise concurrent requests for the same endpoint, so that they get one subscription.
        let _guard = self
            .queues
            .lock_creation(&format!("{vhost}/{}", topic.name))
            .await;
        let existing = service.subscriptions(&topic.name)?;
        let mut existing = existing.into_iter();
        let existing = existing.find(|existing| {
            existing.endpoint == requested.endpoint && same_protocol(existing, &requested)
        });
        let subscription = match existing {
            Some(existing)
                if self.map("Attributes").is_empty() || same_attributes(&existing, &requested) =>
            {
                existing
            }
            Some(_) => {
                let text =
                    "Attributes Reason: Subscription already exists with different attributes";
                return Err(SnsError::invalid(text));
            }
            None => {
                // The queue may be created later.
                let missing = |error: &TopicError| matches!(error, TopicError::NoQueue(queue) if *queue == requested.endpoint);
                match service.subscribe(requested.clone()).await {
                    Err(error) if missing(&error) => {
                        requested.has_queue = true;
                        service.subscribe(requested).await?
                    }
                    subscribed => subscribed?,
                }
            }
        };
        if subscription.pending {
            self.send_confirmation(&vhost, &subscription).await?;
        }
        let return_arn =
            self.text("ReturnSubscriptionArn") == Some("true") || !subscription.pending;
        let arn = match return_arn {
            true => self.subscription_arn(&vhost, &subscription),
            false => PENDING.to_owned(),
        };
        respond_with(json!({"SubscriptionArn": arn}))
    }

    pub async fn unsubscribe(&self) -> ActionResult {
        let (vhost, topic, name) = self.parse_subscription_arn()?;
        let service = self.topic_service(&vhost);
        let existing = match service.subscription(&topic, &name) {
            Ok(existing) => existing,
            Err(TopicError::NoTopic | TopicError::NoSubscription) => {
                return respond_with(Value::Null);
            }
            Err(error) => return Err(error.into()),
        };
        if self.via_link {
            let requires_authentication = existing
                .attributes
                .get(AUTHENTICATED)
                .is_some_and(|text| text == "true");
            if requires_authentication || !existing.is_sns() {
                let text = "Unsubscribing from this subscription requires a signed request.";
                return Err(SnsError::new("AuthorizationError", 403, text));
            }
        }
        // Notify a confirmed endpoint, so that it can resubscribe if this was a mistake.
        let notify = existing.protocol != SubscriptionProtocol::Queue
            && existing.is_sns()
            && !existing.pending;
        let ended = match notify {
            true => service
                .unsubscribe_restorably(&topic, &name)
                .await
                .map(Some),
            false => service.unsubscribe(&topic, &name).await.map(|()| None),
        };
        match ended {
            Ok(None) | Err(TopicError::NoTopic | TopicError::NoSubscription) => {}
            Ok(Some(unsubscribed)) => {
                if let Err(send_error) = self.send_confirmation(&vhost, &unsubscribed).await {
                    // The unsubscription has still taken effect.
                    tracing::warn!(
                        vhost,
                        subscription = unsubscribed.key(),
                        why = send_error.text,
                        "failed to send the unsubscribe confirmation to an endpoint"
                    );
                }
            }
            Err(error) => return Err(error.into()),
        }
        respond_with(Value::Null)
    }

    fn row(&self, vhost: &str, subscription: &Subscription) -> Value {
        let arn = match subscription.pending {
            true => "PendingConfirmation".to_owned(),
            false => self.subscription_arn(vhost, subscription),
        };
        json!({
            "SubscriptionArn": arn,
            "Owner": self.queues.account(vhost),
            "Protocol": subscription.sns_protocol(),
            "Endpoint": self.endpoint(vhost, subscription),
            "TopicArn": self.topic_arn(vhost, &subscription.topic),
        })
    }

    pub fn list_subscriptions(&self) -> ActionResult {
        let service = self.topic_service(&self.vhost);
        let topics = service.topics().into_iter();
        let all = topics.filter_map(|topic| service.subscriptions(&topic.name).ok());
        let all = all.flatten().collect();
        self.page("Subscriptions", all, |one| self.row(&self.vhost, &one))
    }

    pub fn list_by_topic(&self) -> ActionResult {
        let (vhost, topic) = self.topic("TopicArn")?;
        let all = self.topic_service(&vhost).subscriptions(&topic.name)?;
        self.page("Subscriptions", all, |one| self.row(&vhost, &one))
    }

    pub fn subscription_attributes(&self) -> ActionResult {
        let (vhost, topic, name) = self.parse_subscription_arn()?;
        let service = self.topic_service(&vhost);
        let missing = |error| match error {
            TopicError::NoTopic => TopicError::NoSubscription,
            error => error,
        };
        let subscription = service.subscription(&topic, &name).map_err(missing)?;
        let mut attributes = json!({
            "SubscriptionArn": self.subscription_arn(&vhost, &subscription),
            "TopicArn": self.topic_arn(&vhost, &topic),
            "Owner": self.queues.account(&vhost),
            "Protocol": subscription.sns_protocol(),
            "Endpoint": self.endpoint(&vhost, &subscription),
            "PendingConfirmation": subscription.pending.to_string(),
            "ConfirmationWasAuthenticated": (subscription.protocol == SubscriptionProtocol::Queue
                || subscription.attributes.contains_key(AUTHENTICATED)).to_string(),
            RAW: (subscription.format == DeliveryFormat::Plain && subscription.protocol != SubscriptionProtocol::Mail).to_string(),
        });
        if let Some(policy) = &subscription.filter_policy {
            attributes[FILTER] = json!(policy);
            attributes[SCOPE] = json!(match subscription.filters_body {
                true => "MessageBody",
                false => "MessageAttributes",
            });
        }
        if subscription.protocol == SubscriptionProtocol::Http {
            let topic = service.topic(&topic)?;
            attributes["EffectiveDeliveryPolicy"] =
                json!(effective_policy(topic.attributes.get(DELIVERY_POLICY)));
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
        check_filter(&requested)?;
        check_dead_letters(&requested)?;
        service
            .update_subscription(&topic, &name, |existing| {
                // Update only this attribute, because other requests may be changing the others.
                match attribute {
                    RAW => existing.format = requested.format,
                    FILTER => existing.filter_policy = requested.filter_policy,
                    SCOPE => existing.filters_body = requested.filters_body,
                    _ => {}
                }
                if attribute == REDRIVE {
                    existing.dead_letter_queue = requested.dead_letter_queue;
                }
                match requested.attributes.remove(attribute) {
                    Some(text) => drop(existing.attributes.insert(attribute.to_owned(), text)),
                    None => drop(existing.attributes.remove(attribute)),
                }
            })
            .await?;
        respond_with(Value::Null)
    }
}

/// Whether two subscriptions use the same protocol. `email` and `email-json` count as different protocols.
fn same_protocol(existing: &Subscription, requested: &Subscription) -> bool {
    let same_format =
        existing.protocol != SubscriptionProtocol::Mail || existing.format == requested.format;
    existing.protocol == requested.protocol && same_format
}

fn check_filter(subscription: &Subscription) -> Result<(), SnsError> {
    let Some(policy) = &subscription.filter_policy else {
        return Ok(());
    };
    let read = FilterPolicy::read(policy, subscription.filters_body);
    read.map(drop).map_err(SnsError::invalid)
}

/// Checks that a FIFO queue's subscription has a FIFO dead-letter queue, because a standard queue would lose the order.
fn check_dead_letters(subscription: &Subscription) -> Result<(), SnsError> {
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

fn same_attributes(existing: &Subscription, requested: &Subscription) -> bool {
    let attributes = |one: &Subscription| {
        let texts = [DELIVERY_POLICY, REDRIVE, ROLE].map(|name| one.attributes.get(name).cloned());
        (
            one.format,
            one.filter_policy.clone(),
            one.filters_body,
            texts,
        )
    };
    attributes(existing) == attributes(requested)
}
