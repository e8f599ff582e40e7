//! Creating, listing and deleting subscriptions.
//!
//! Subscribing the same endpoint again returns the existing subscription, provided that it has the attributes that the request gives.

use axum::http::Uri;
use serde_json::{Value, json};

use super::error::SnsError;
use super::subscription_attributes::{
    AUTHENTICATED, check_dead_letters, check_filter, has_same_attribute,
};
use super::{ActionResult, SnsCall, respond_with};
use crate::error::uuid;
use leveret_pubsub::push::{SmsRefused, is_email_address};
use leveret_pubsub::topics::{
    DeliveryFormat, FIFO_SUFFIX, RetryStrategy, Subscription, SubscriptionProtocol, Topic,
    TopicError,
};

const URL_BYTES_MAX: usize = 2048;
const PENDING: &str = "pending confirmation";

impl SnsCall {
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
                    // SNS repeats the prefix in this message.
                    let text = "Invalid parameter: Endpoint Reason: FIFO SQS Queues can not be subscribed to standard SNS topics";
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
            "sms" => match self.queues.pushes.check_sms_endpoint(endpoint) {
                Ok(()) => Ok((SubscriptionProtocol::Sms, endpoint.to_owned())),
                Err(SmsRefused::Number) => Err(SnsError::new(
                    "InvalidParameter",
                    400,
                    format!("Invalid SMS endpoint: {endpoint:.40}"),
                )),
                Err(reason) => Err(SnsError::invalid(format!("Protocol Reason: {reason}"))),
            },
            other => {
                let text = format!(
                    "Protocol Reason: {other:.40} is not supported; use http, https, sqs, email or sms"
                );
                Err(SnsError::invalid(text))
            }
        }
    }

    pub async fn subscribe(&self) -> ActionResult {
        let (vhost, topic) = self.topic("TopicArn")?;
        let (protocol, endpoint) = self.requested_endpoint(&vhost, &topic)?;
        let mut requested = Subscription {
            topic: topic.name.clone(),
            name: uuid(),
            protocol,
            endpoint,
            endpoint_arn: self
                .text("Endpoint")
                .filter(|_| protocol == SubscriptionProtocol::Queue)
                .map(str::to_owned),
            format: match self.require("Protocol")? {
                "email" | "sms" => DeliveryFormat::Plain,
                _ => DeliveryFormat::Sns,
            },
            retry: RetryStrategy::Policy,
            pending: needs_confirmation(protocol),
            base_url: self.base_url.clone(),
            ..Subscription::default()
        };
        let attributes = self.map("Attributes");
        for (name, value) in &attributes {
            self.set_attribute(&vhost, &mut requested, name, value)?;
        }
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
                if attributes
                    .iter()
                    .all(|(name, _)| has_same_attribute(&existing, &requested, name)) =>
            {
                existing
            }
            Some(_) => {
                let text =
                    "Attributes Reason: Subscription already exists with different attributes";
                return Err(SnsError::invalid(text));
            }
            None => {
                check_filter(&requested)?;
                check_dead_letters(&requested)?;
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
        if subscription.format == DeliveryFormat::Sns && !topic.is_fifo() {
            self.queues.pushes.prepare_signing_key().await;
        }
        if subscription.pending {
            self.send_confirmation(&vhost, &topic, &subscription)
                .await?;
        }
        let return_arn = self.is_set("ReturnSubscriptionArn") || !subscription.pending;
        let arn = match return_arn {
            true => self.subscription_arn(&vhost, &topic, &subscription),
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
        let notify =
            needs_confirmation(existing.protocol) && existing.is_sns() && !existing.pending;
        let record = service.topic(&topic)?;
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
                if let Err(send_error) =
                    self.send_confirmation(&vhost, &record, &unsubscribed).await
                {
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

    fn row(&self, vhost: &str, topic: &Topic, subscription: &Subscription) -> Value {
        let arn = match subscription.pending {
            true => "PendingConfirmation".to_owned(),
            false => self.subscription_arn(vhost, topic, subscription),
        };
        json!({
            "SubscriptionArn": arn,
            "Owner": self.queues.account(vhost),
            "Protocol": subscription.sns_protocol(),
            "Endpoint": self.endpoint(vhost, subscription),
            "TopicArn": self.topic_arn(vhost, topic),
        })
    }

    /// Returns one page of these topics' subscriptions.
    fn subscription_page(&self, vhost: &str, topics: &[Topic]) -> ActionResult {
        let service = self.topic_service(vhost);
        let all = topics.iter().flat_map(|topic| {
            let subscriptions = service.subscriptions(&topic.name).unwrap_or_default();
            subscriptions
                .into_iter()
                .map(move |one| (one.key(), (topic, one)))
        });
        self.page("Subscriptions", all, |(topic, one)| {
            self.row(vhost, topic, &one)
        })
    }

    pub fn list_subscriptions(&self) -> ActionResult {
        self.subscription_page(&self.vhost, &self.topic_service(&self.vhost).topics())
    }

    pub fn list_by_topic(&self) -> ActionResult {
        let (vhost, topic) = self.topic("TopicArn")?;
        self.subscription_page(&vhost, &[topic])
    }
}

/// Whether an endpoint must confirm its subscription before it gets messages.
pub fn needs_confirmation(protocol: SubscriptionProtocol) -> bool {
    matches!(
        protocol,
        SubscriptionProtocol::Http | SubscriptionProtocol::Mail
    )
}

/// Whether two subscriptions use the same protocol. `email` and `email-json` count as different protocols.
fn same_protocol(existing: &Subscription, requested: &Subscription) -> bool {
    let same_format =
        existing.protocol != SubscriptionProtocol::Mail || existing.format == requested.format;
    existing.protocol == requested.protocol && same_format
}
