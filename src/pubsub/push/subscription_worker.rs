//! Delivers one subscription's messages from its queue to its endpoint: a queue, a URL or an e-mail address.
//!
//! The subscription's and topic's records are parsed once into a [`DeliveryPlan`], which is replaced when either changes. A forwarded
//! message is published as the operator, to exactly one queue: its headers cannot send copies elsewhere or delay it again. A message is
//! retried for a day, or for two weeks if its endpoint is a queue.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use super::PushService;
use super::drain::{DeliveryResult, DrainLimits, PushItem, PushTarget};
use super::filter::{FilterPolicy, InvalidFilterPolicy};
use super::format::MessageFormatter;
use super::mail::Email;
use super::message::PushMessage;
use super::order::forward_in_order;
use super::retry::{RetryPhases, RetryPolicyError, RetrySchedule};
use super::stats::DeliveryStats;
use crate::topics::{DeliveryFormat, RetryStrategy, Subscription, SubscriptionProtocol, Topic};
use leveret_amqp::{AMQPValue, PERSISTENT, Properties, RawProperties};
use leveret_base::{Clock, Millis, WallClock};
use leveret_core::{
    DirectClient, LONG_CONFIRM_TIMEOUT, MessageOrigin, Publication, PublishFailure, ReceiveRequest,
    ReceivedMessage, fifo,
};
use leveret_queue::set::Outcome;

/// Longer than one attempt can take. Messages that a failed node had in flight are pushed again after this time.
const LEASE: Millis = Millis(30_000);
/// The duration of a long poll on an empty queue.
const RECEIVE_WAIT: Duration = Duration::from_secs(600);
/// The delay before retrying a queue that could not be read.
const RECEIVE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum total body size that one receive returns.
const BYTES_MAX: usize = 1 << 20;
const HOUR: u64 = 3_600_000;
/// The header that records why a dead-lettered message could not be delivered.
const FAILURE_HEADER: &str = "x-push-failure";
/// The minimum interval between warnings about one failing endpoint.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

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
        region: String,
        account: String,
    ) -> Result<Self, InvalidFilterPolicy> {
        let policy = DeliveryPolicy::effective(topic, &subscription);
        let to_queue = subscription.protocol == SubscriptionProtocol::Queue;
        let schedule = match subscription.retry {
            _ if to_queue => RetrySchedule::Queue,
            _ if subscription.protocol == SubscriptionProtocol::Mail => {
                RetrySchedule::RetryPhases(RetryPhases::MAIL)
            }
            RetryStrategy::Backoff => RetrySchedule::Backoff,
            RetryStrategy::Decay => RetrySchedule::Decay,
            RetryStrategy::Policy => RetrySchedule::RetryPhases(policy.retries.unwrap_or_default()),
        };
        let filter = subscription.filter_policy.as_deref();
        let filter = filter.map(|text| FilterPolicy::read(text, subscription.filters_body));
        let version = topic.attributes.get("SignatureVersion");
        let version = version.filter(|_| subscription.is_sns());
        Ok(Self {
            schedule,
            limits: match to_queue {
                // One delivery at a time, so that no group is split across concurrent deliveries.
                true if subscription.is_fifo() => DrainLimits {
                    in_flight_max: 100,
                    batch_size: 100,
                    rate: None,
                },
                true => DrainLimits {
                    in_flight_max: 400,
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
                region,
                account,
                subscription,
            },
        })
    }

    fn accepts(&self, message: &PushMessage) -> bool {
        let filter_tags = &self.form.subscription.filter_tags;
        let tagged =
            filter_tags.is_empty() || message.tags().iter().any(|tag| filter_tags.contains(tag));
        let filter = self.filter.as_ref();
        message.token.is_some()
            || tagged
                && filter
                    .is_none_or(|filter| filter.accepts(|| message.attributes(), &message.body))
    }
}

/// Connects one subscription's queue to its endpoint, for the drain loop.
pub struct SubscriptionWorker {
    pub shared: Arc<PushService>,
    pub vhost: String,
    pub plan: DeliveryPlan,
    pub stats: Arc<Mutex<DeliveryStats>>,
    /// The time of the last warning about a failed attempt.
    pub last_warning: Mutex<Option<Instant>>,
}

impl SubscriptionWorker {
    fn subscription(&self) -> &Subscription {
        &self.plan.form.subscription
    }

    fn direct(&self) -> DirectClient {
        DirectClient::operator(&self.shared.node, &self.vhost)
    }

    fn count(&self, outcome: &str) {
        let protocol = self.subscription().protocol.word();
        let stats = &self.shared.node.stats;
        stats.pushes.with_label_values(&[protocol, outcome]).inc();
    }

    /// Records an attempt in the node's metrics and in the subscription's statistics.
    fn record_attempt(&self, item: &PushItem, result: &DeliveryResult, now: Millis) {
        let mut stats = self.stats.lock();
        stats.retries += u64::from(item.receive_count > 1 && *result != DeliveryResult::Filtered);
        match result {
            DeliveryResult::Delivered => {
                stats.record_success(now);
                self.count("delivered");
            }
            DeliveryResult::Filtered => {
                stats.filtered += 1;
                self.count("unwanted");
            }
            DeliveryResult::Failed(why) | DeliveryResult::PermanentFailure(why) => {
                stats.record_failure(why, now);
                drop(stats);
                self.count("failed");
                self.log_failure(why);
            }
        }
    }

    fn record_dropped(&self) {
        self.count("dropped");
        self.stats.lock().dropped += 1;
    }

    /// Logs a failed attempt, as a warning at most once per [`WARN_INTERVAL`].
    fn log_failure(&self, why: &str) {
        let (vhost, subscription) = (&self.vhost, self.subscription().key());
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|last_warning| last_warning.elapsed() > WARN_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(vhost, subscription, why, "a message was not delivered");
        } else {
            tracing::debug!(vhost, subscription, why, "a message was not delivered");
        }
    }

    /// Builds the publication that forwards a message to a queue.
    async fn publication(&self, message: &PushMessage, queue: &str) -> Result<Publication, String> {
        let body = self.plan.form.body(message, &self.shared.signer).await;
        let body = body.map_err(|error| error.to_string())?;
        let properties = match self.subscription().format {
            DeliveryFormat::Plain => forwarded_properties(&message.properties),
            DeliveryFormat::Cmq | DeliveryFormat::Sns => Properties {
                headers: Some(message.fifo_headers()),
                delivery_mode: Some(PERSISTENT),
                message_id: Some(message.id.clone().into()),
                ..Properties::default()
            }
            .encode(),
        };
        let properties = match self.subscription().is_fifo() {
            true => self.with_queue_deduplication_scope(&properties, queue),
            false => properties,
        };
        Ok(Publication {
            exchange: Bytes::new(),
            routing_key: Bytes::copy_from_slice(queue.as_bytes()),
            properties,
            body,
        })
    }

    /// Applies the destination queue's deduplication scope instead of the topic's.
    fn with_queue_deduplication_scope(
        &self,
        properties: &RawProperties,
        queue: &str,
    ) -> RawProperties {
        let scope = self.direct().queue(queue);
        let scope = scope.and_then(|(_, queue)| queue.setting("text.DeduplicationScope").cloned());
        match scope {
            Some(scope) => properties.with_headers_set(&[(fifo::SCOPE, scope)]),
            None => properties.without_header(fifo::SCOPE.as_bytes()),
        }
    }

    async fn forward(&self, messages: Vec<&PushMessage>) -> Vec<DeliveryResult> {
        let queue = &self.subscription().endpoint;
        let count = messages.len();
        let mut publications = Vec::with_capacity(count);
        for message in messages {
            match self.publication(message, queue).await {
                Ok(publication) => publications.push(publication),
                Err(why) => return vec![DeliveryResult::Failed(why); count],
            }
        }
        let direct = self.direct();
        let answers = direct
            .publish_all(MessageOrigin::Broker, &publications, LONG_CONFIRM_TIMEOUT)
            .await;
        let answers = answers.into_iter().map(|answer| match answer {
            Ok(true) => DeliveryResult::Delivered,
            Ok(false) => DeliveryResult::PermanentFailure(format!("there is no queue '{queue}'")),
            Err(failure) => DeliveryResult::Failed(failure_text(&failure)),
        });
        answers.collect()
    }

    async fn mail(&self, message: &PushMessage) -> DeliveryResult {
        let Some(mailer) = &self.shared.mailer else {
            return DeliveryResult::Failed("leveret.smtp.url is not set".to_owned());
        };
        let (subject, mut text) = self.plan.form.email_content(message);
        if self.subscription().format != DeliveryFormat::Plain {
            match self.plan.form.body(message, &self.shared.signer).await {
                Ok(body) => text = String::from_utf8_lossy(&body).into_owned(),
                Err(error) => return DeliveryResult::Failed(error.to_string()),
            }
        }
        let letter = Email {
            to: &self.subscription().endpoint,
            subject,
            text,
            id: &message.id,
        };
        mailer.send(letter).await
    }

    async fn push(&self, message: &PushMessage) -> DeliveryResult {
        let body = match self.plan.form.body(message, &self.shared.signer).await {
            Ok(body) => body,
            Err(error) => return DeliveryResult::Failed(error.to_string()),
        };
        let (url, headers) = (
            &self.subscription().endpoint,
            self.plan.form.headers(message),
        );
        match self.shared.client.post(url, headers, body).await {
            Ok(status) if status.is_success() => DeliveryResult::Delivered,
            Ok(status) => {
                let why = format!("the endpoint answered {}", status.as_u16());
                // SNS treats a 4xx response other than 429 as a permanent failure.
                let permanent = status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS;
                match permanent && self.subscription().is_sns() {
                    true => DeliveryResult::PermanentFailure(why),
                    false => DeliveryResult::Failed(why),
                }
            }
            Err(error) => DeliveryResult::Failed(error.to_string()),
        }
    }
}

/// Removes the headers that would copy or delay a forwarded message.
fn forwarded_properties(properties: &RawProperties) -> RawProperties {
    properties.without_header(b"CC").without_header(b"x-delay")
}

fn failure_text(failure: &PublishFailure) -> String {
    match failure {
        PublishFailure::Error(error) => error.text.clone(),
        PublishFailure::Nack => "the queue is full".to_owned(),
        PublishFailure::Timeout(text) => text.clone(),
    }
}

impl PushTarget for SubscriptionWorker {
    async fn receive(&self, count: u32) -> Vec<PushItem> {
        let request = ReceiveRequest {
            count,
            visibility: Some(LEASE),
            wait: RECEIVE_WAIT,
            bytes_max: BYTES_MAX,
        };
        let queue_name = self.subscription().queue_name();
        let received = match self.direct().receive(&queue_name, &request).await {
            Ok(received) => received,
            Err(error) => {
                // The queue is being created, or was just deleted. In that case this task is about to be stopped.
                tracing::debug!(queue = queue_name, %error, "failed to receive from a subscription's queue");
                tokio::time::sleep(RECEIVE_RETRY_DELAY).await;
                return Vec::new();
            }
        };
        let max_age = match self.subscription().protocol {
            SubscriptionProtocol::Queue => 14 * 24 * HOUR,
            SubscriptionProtocol::Http | SubscriptionProtocol::Mail => 25 * HOUR,
        };
        let now = WallClock.now().0;
        let item = |received: ReceivedMessage| PushItem {
            receive_count: received.receive_count,
            overdue: received.published.0 + max_age < now,
            message: PushMessage::from_received(&received),
            receipt: received.receipt,
        };
        received.into_iter().map(item).collect()
    }

    async fn deliver(&self, items: &[PushItem]) -> Vec<DeliveryResult> {
        let accepted: Vec<bool> = items
            .iter()
            .map(|item| self.plan.accepts(&item.message))
            .collect();
        let selected = items
            .iter()
            .zip(&accepted)
            .filter(|(_, accepted)| **accepted);
        let selected: Vec<&PushMessage> = selected.map(|(item, _)| &item.message).collect();
        let attempts = match (self.subscription().protocol, selected.as_slice()) {
            (_, []) => Vec::new(),
            (SubscriptionProtocol::Queue, _) if self.subscription().is_fifo() => {
                forward_in_order(selected, |round| self.forward(round)).await
            }
            (SubscriptionProtocol::Queue, _) => self.forward(selected).await,
            (protocol, _) => {
                let mut attempts = Vec::with_capacity(selected.len());
                for message in selected {
                    attempts.push(match protocol {
                        SubscriptionProtocol::Mail => self.mail(message).await,
                        _ => self.push(message).await,
                    });
                }
                attempts
            }
        };
        let mut attempts = attempts.into_iter();
        let result = |accepted: bool| match accepted {
            true => attempts
                .next()
                .unwrap_or(DeliveryResult::Failed("no answer".to_owned())),
            false => DeliveryResult::Filtered,
        };
        let results: Vec<DeliveryResult> = accepted.into_iter().map(result).collect();
        let now = WallClock.now();
        for (item, result) in items.iter().zip(&results) {
            self.record_attempt(item, result, now);
        }
        results
    }

    async fn give_up(&self, item: &PushItem, why: &str) -> bool {
        let subscription = self.subscription();
        let (vhost, name) = (&self.vhost, subscription.key());
        let Some(queue) = subscription.dead_letter_queue.as_deref() else {
            tracing::warn!(
                vhost,
                subscription = name,
                why,
                "dropped an undeliverable message"
            );
            self.record_dropped();
            return true;
        };
        let sent = match self.publication(&item.message, queue).await {
            Ok(mut publication) => {
                let why = AMQPValue::LongString(why.into());
                publication.properties = publication
                    .properties
                    .with_headers_set(&[(FAILURE_HEADER, why)]);
                let direct = self.direct();
                let sent =
                    direct.publish_one(MessageOrigin::Broker, publication, LONG_CONFIRM_TIMEOUT);
                sent.await.map_err(|failure| failure_text(&failure))
            }
            Err(why) => Err(why),
        };
        match sent {
            Ok(true) => {
                self.count("dead-lettered");
                self.stats.lock().dead_lettered += 1;
            }
            Ok(false) => {
                tracing::warn!(
                    vhost,
                    subscription = name,
                    queue,
                    "dropped an undeliverable message because its dead-letter queue does not exist"
                );
                self.record_dropped();
            }
            Err(why) => {
                tracing::warn!(
                    vhost,
                    subscription = name,
                    queue,
                    why,
                    "failed to dead-letter an undeliverable message; retrying later"
                );
                return false;
            }
        }
        true
    }

    async fn settle(&self, receipts: Vec<(String, Outcome)>) {
        let receipts: Vec<_> = receipts
            .iter()
            .map(|(receipt, outcome)| (receipt.as_str(), *outcome))
            .collect();
        for result in self.direct().settle_by_receipts(None, &receipts).await {
            if let Err(error) = result {
                // The lease will expire, and the message will be delivered again.
                let subscription = self.subscription().key();
                tracing::warn!(subscription, %error, "failed to settle a pushed message; it will be delivered again");
            }
        }
    }
}
