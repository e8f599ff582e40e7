//! One subscription's ends: its queue in the broker, and the queue or URL that its messages go to.
//!
//! Shape: what its record and its topic's say is read once, into a [`Plan`]; a change of either makes a new one.
//! Invariants: what is published again is published as nobody's, to one queue: no header of the message sends copies elsewhere or
//! holds it back a second time. Limits: a message is tried for a day, or for two weeks if it goes to a queue.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tokio::time::Instant;

use super::Shared;
use super::drain::{Ends, Item, Pace, Tried};
use super::filter::FilterPolicy;
use super::form::Form;
use super::mail::Letter;
use super::message::Message;
use super::order::in_order;
use super::retry::{Phases, Schedule};
use crate::topics::{Format, Protocol, Retry, Subscription, Topic};
use leveret_amqp::{AMQPValue, PERSISTENT, Properties, RawProperties};
use leveret_base::{Clock, Millis, WallClock};
use leveret_core::{
    Direct, MessageOrigin, PATIENT_WAIT, Publication, Receive, Received, Refused, fifo,
};
use leveret_queue::set::Outcome;

/// Longer than a try may take; what a node had under way that has failed is pushed again after it.
const LEASE: Millis = Millis(30_000);
/// Nobody is asked more often while there is nothing.
const WAIT: Duration = Duration::from_secs(600);
/// Until a queue that cannot be read is looked at again.
const BREATH: Duration = Duration::from_secs(1);
/// Of messages that one subscription has under way, bodies.
const BYTES_MAX: usize = 1 << 20;
const HOUR: u64 = 3_600_000;
/// Says of a dead letter why it was not delivered.
const FAILURE: &str = "x-push-failure";
/// Between two lines of the log about an endpoint that takes nothing.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// A delivery policy, read: what a subscription says counts before what its topic says.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct DeliveryPolicy {
    /// When it is tried again.
    pub retries: Option<Phases>,
    /// Deliveries a second.
    pub rate: Option<u32>,
    /// Of requests.
    pub content_type: Option<String>,
    /// A topic's: subscriptions have no say.
    pub alone: bool,
}

impl DeliveryPolicy {
    /// Reads the attribute of a subscription, or of a topic, whose members stand in `http` and have longer names.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn read(text: &str, of_topic: bool) -> Result<Self, String> {
        let Ok(Value::Object(policy)) = serde_json::from_str(text) else {
            return Err("DeliveryPolicy: not an object of JSON".to_owned());
        };
        let members = match of_topic {
            true => policy.get("http").and_then(Value::as_object).cloned(),
            false => Some(policy),
        };
        let members = members.unwrap_or_default();
        let object = |name: &str, of_topics: &str| -> Result<Option<Map<String, Value>>, String> {
            let name = if of_topic { of_topics } else { name };
            match members.get(name) {
                None | Some(Value::Null) => Ok(None),
                Some(Value::Object(object)) => Ok(Some(object.clone())),
                Some(_) => Err(format!("DeliveryPolicy: {name} must be an object")),
            }
        };
        let retries = object("healthyRetryPolicy", "defaultHealthyRetryPolicy")?;
        let retries = retries.map(|policy| Phases::read(&policy)).transpose();
        let throttle = object("throttlePolicy", "defaultThrottlePolicy")?;
        let rate = match throttle.and_then(|policy| policy.get("maxReceivesPerSecond").cloned()) {
            None | Some(Value::Null) => None,
            Some(rate) => {
                let rate = rate.as_u64().and_then(|rate| u32::try_from(rate).ok());
                let rate = rate.filter(|rate| *rate > 0);
                let wrong = || {
                    "DeliveryPolicy: maxReceivesPerSecond must be a whole number above 0".to_owned()
                };
                Some(rate.ok_or_else(wrong)?)
            }
        };
        let request = object("requestPolicy", "defaultRequestPolicy")?.unwrap_or_default();
        let content_type = request.get("headerContentType").and_then(Value::as_str);
        Ok(Self {
            retries: retries.map_err(|why| format!("DeliveryPolicy: {why}"))?,
            rate,
            content_type: content_type.map(str::to_owned),
            alone: members.get("disableSubscriptionOverrides") == Some(&Value::Bool(true)),
        })
    }

    /// What holds for a subscription.
    #[must_use]
    pub fn effective(topic: &Topic, subscription: &Subscription) -> Self {
        let read = |text: Option<&String>, of_topic| {
            let read = text.and_then(|text| Self::read(text, of_topic).ok());
            read.unwrap_or_default()
        };
        let general = read(topic.texts.get("DeliveryPolicy"), true);
        if general.alone {
            return general;
        }
        let own = read(subscription.texts.get("DeliveryPolicy"), false);
        Self {
            retries: own.retries.or(general.retries),
            rate: own.rate.or(general.rate),
            content_type: own.content_type.or(general.content_type),
            alone: false,
        }
    }
}

/// See the module's head.
pub struct Plan {
    pub form: Form,
    pub schedule: Schedule,
    pub pace: Pace,
    filter: Option<FilterPolicy>,
}

impl Plan {
    /// # Errors
    /// The filter policy cannot be read: it came in before it was checked.
    pub fn new(
        topic: &Topic,
        subscription: Subscription,
        region: String,
        account: String,
    ) -> Result<Self, String> {
        let policy = DeliveryPolicy::effective(topic, &subscription);
        let to_queue = subscription.protocol == Protocol::Queue;
        let schedule = match subscription.retry {
            _ if to_queue => Schedule::Queue,
            _ if subscription.protocol == Protocol::Mail => Schedule::Phases(Phases::MAIL),
            Retry::Backoff => Schedule::Backoff,
            Retry::Decay => Schedule::Decay,
            Retry::Policy => Schedule::Phases(policy.retries.unwrap_or_default()),
        };
        let filter = subscription.filter_policy.as_deref();
        let filter = filter.map(|text| FilterPolicy::read(text, subscription.filters_body));
        let version = topic.texts.get("SignatureVersion");
        let version = version.filter(|_| subscription.is_sns());
        Ok(Self {
            schedule,
            pace: match to_queue {
                // One delivery at a time, so that a group is in no two of them.
                true if subscription.is_fifo() => Pace {
                    at_once: 100,
                    together: 100,
                    rate: None,
                },
                true => Pace {
                    at_once: 400,
                    together: 100,
                    rate: None,
                },
                false => Pace {
                    at_once: 20,
                    together: 1,
                    rate: policy.rate,
                },
            },
            filter: filter.transpose()?,
            form: Form {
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

    fn wants(&self, message: &Message) -> bool {
        let wanted = &self.form.subscription.filter_tags;
        let tagged = wanted.is_empty() || message.tags().iter().any(|tag| wanted.contains(tag));
        let filter = self.filter.as_ref();
        message.token.is_some()
            || tagged
                && filter.is_none_or(|filter| filter.wants(|| message.attributes(), &message.body))
    }
}

/// See the module's head.
pub struct Post {
    pub shared: Arc<Shared>,
    pub vhost: String,
    pub plan: Plan,
    /// When the log was last told that a try failed.
    pub told: Mutex<Option<Instant>>,
}

impl Post {
    fn subscription(&self) -> &Subscription {
        &self.plan.form.subscription
    }

    fn direct(&self) -> Direct {
        Direct::operator(&self.shared.node, &self.vhost)
    }

    fn count(&self, outcome: &str) {
        let protocol = match self.subscription().protocol {
            Protocol::Queue => "queue",
            Protocol::Http => "http",
            Protocol::Mail => "mail",
        };
        let stats = &self.shared.node.stats;
        stats.pushes.with_label_values(&[protocol, outcome]).inc();
    }

    /// Why a try failed, though not of each.
    fn tell(&self, why: &str) {
        let (vhost, subscription) = (&self.vhost, self.subscription().key());
        let mut told = self.told.lock();
        if told.is_none_or(|told| told.elapsed() > TELL_EVERY) {
            *told = Some(Instant::now());
            tracing::warn!(vhost, subscription, why, "a message was not delivered");
        } else {
            tracing::debug!(vhost, subscription, why, "a message was not delivered");
        }
    }

    /// A message as a queue gets it.
    async fn publication(&self, message: &Message, queue: &str) -> Result<Publication, String> {
        let body = self.plan.form.body(message, &self.shared.signer).await?;
        let properties = match self.subscription().format {
            Format::Plain => passed_on(&message.properties),
            Format::Cmq | Format::Sns => Properties {
                headers: Some(message.names()),
                delivery_mode: Some(PERSISTENT),
                message_id: Some(message.id.clone().into()),
                ..Properties::default()
            }
            .encode(),
        };
        let properties = match self.subscription().is_fifo() {
            true => self.scoped(&properties, queue),
            false => properties,
        };
        Ok(Publication {
            exchange: Bytes::new(),
            routing_key: Bytes::copy_from_slice(queue.as_bytes()),
            properties,
            body,
        })
    }

    /// A queue knows repeats as it is set to, whatever the topic does.
    fn scoped(&self, properties: &RawProperties, queue: &str) -> RawProperties {
        let scope = self.direct().queue(queue);
        let scope = scope.and_then(|(_, queue)| queue.setting("text.DeduplicationScope").cloned());
        match scope {
            Some(scope) => properties.with_headers_set(&[(fifo::SCOPE, scope)]),
            None => properties.without_header(fifo::SCOPE.as_bytes()),
        }
    }

    async fn forward(&self, wanted: Vec<&Message>) -> Vec<Tried> {
        let queue = &self.subscription().endpoint;
        let count = wanted.len();
        let mut publications = Vec::with_capacity(count);
        for message in wanted {
            match self.publication(message, queue).await {
                Ok(publication) => publications.push(publication),
                Err(why) => return vec![Tried::Failed(why); count],
            }
        }
        let direct = self.direct();
        let answers = direct
            .publish_all(MessageOrigin::Broker, &publications, PATIENT_WAIT)
            .await;
        let answers = answers.into_iter().map(|answer| match answer {
            Ok(true) => Tried::Delivered,
            Ok(false) => Tried::Hopeless(format!("there is no queue '{queue}'")),
            Err(refused) => Tried::Failed(said(&refused)),
        });
        answers.collect()
    }

    async fn mail(&self, message: &Message) -> Tried {
        let Some(mailer) = &self.shared.mailer else {
            return Tried::Failed("leveret.smtp.url names no mail server".to_owned());
        };
        let (subject, mut text) = self.plan.form.letter(message);
        if self.subscription().format != Format::Plain {
            match self.plan.form.body(message, &self.shared.signer).await {
                Ok(body) => text = String::from_utf8_lossy(&body).into_owned(),
                Err(why) => return Tried::Failed(why),
            }
        }
        let letter = Letter {
            to: &self.subscription().endpoint,
            subject,
            text,
            id: &message.id,
        };
        mailer.send(letter).await
    }

    async fn push(&self, message: &Message) -> Tried {
        let body = match self.plan.form.body(message, &self.shared.signer).await {
            Ok(body) => body,
            Err(why) => return Tried::Failed(why),
        };
        let (url, headers) = (
            &self.subscription().endpoint,
            self.plan.form.headers(message),
        );
        match self.shared.client.post(url, headers, body).await {
            Ok(status) if status.is_success() => Tried::Delivered,
            Ok(status) => {
                let why = format!("the endpoint answered {}", status.as_u16());
                // SNS takes what is the sender's fault for a last word.
                let last = status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS;
                match last && self.subscription().is_sns() {
                    true => Tried::Hopeless(why),
                    false => Tried::Failed(why),
                }
            }
            Err(why) => Tried::Failed(why),
        }
    }
}

/// Properties of a message that is published again, to one queue and at once.
fn passed_on(properties: &RawProperties) -> RawProperties {
    properties.without_header(b"CC").without_header(b"x-delay")
}

fn said(refused: &Refused) -> String {
    match refused {
        Refused::Error(error) => error.text.clone(),
        Refused::Nack => "the queue is full".to_owned(),
        Refused::Timeout(text) => text.clone(),
    }
}

impl Ends for Post {
    async fn receive(&self, count: u32) -> Vec<Item> {
        let wish = Receive {
            count,
            visibility: Some(LEASE),
            wait: WAIT,
            bytes_max: BYTES_MAX,
        };
        let pipe = self.subscription().pipe();
        let received = match self.direct().receive(&pipe, &wish).await {
            Ok(received) => received,
            Err(error) => {
                // It is being made, or has just gone: then this ends soon.
                tracing::debug!(queue = pipe, %error, "a subscription's messages cannot be had");
                tokio::time::sleep(BREATH).await;
                return Vec::new();
            }
        };
        let oldest = match self.subscription().protocol {
            Protocol::Queue => 14 * 24 * HOUR,
            Protocol::Http | Protocol::Mail => 25 * HOUR,
        };
        let now = WallClock.now().0;
        let item = |received: Received| Item {
            receives: received.receives,
            overdue: received.published.0 + oldest < now,
            message: Message::of(&received),
            receipt: received.receipt,
        };
        received.into_iter().map(item).collect()
    }

    async fn deliver(&self, items: &[Item]) -> Vec<Tried> {
        let wanted: Vec<bool> = items
            .iter()
            .map(|item| self.plan.wants(&item.message))
            .collect();
        let chosen = items.iter().zip(&wanted).filter(|(_, wanted)| **wanted);
        let chosen: Vec<&Message> = chosen.map(|(item, _)| &item.message).collect();
        let tried = match (self.subscription().protocol, chosen.as_slice()) {
            (_, []) => Vec::new(),
            (Protocol::Queue, _) if self.subscription().is_fifo() => {
                in_order(chosen, |round| self.forward(round)).await
            }
            (Protocol::Queue, _) => self.forward(chosen).await,
            (protocol, _) => {
                let mut tried = Vec::with_capacity(chosen.len());
                for message in chosen {
                    tried.push(match protocol {
                        Protocol::Mail => self.mail(message).await,
                        _ => self.push(message).await,
                    });
                }
                tried
            }
        };
        let mut tried = tried.into_iter();
        let result = |wanted: bool| match wanted {
            true => tried
                .next()
                .unwrap_or(Tried::Failed("no answer".to_owned())),
            false => Tried::Unwanted,
        };
        let results: Vec<Tried> = wanted.into_iter().map(result).collect();
        for tried in &results {
            match tried {
                Tried::Delivered => self.count("delivered"),
                Tried::Unwanted => self.count("unwanted"),
                Tried::Failed(why) | Tried::Hopeless(why) => {
                    self.count("failed");
                    self.tell(why);
                }
            }
        }
        results
    }

    async fn give_up(&self, item: &Item, why: &str) -> bool {
        let subscription = self.subscription();
        let (vhost, name) = (&self.vhost, subscription.key());
        let Some(queue) = subscription.dead_letter_queue.as_deref() else {
            tracing::warn!(vhost, subscription = name, why, "a message was given up");
            self.count("dropped");
            return true;
        };
        let sent = match self.publication(&item.message, queue).await {
            Ok(mut publication) => {
                let why = AMQPValue::LongString(why.into());
                publication.properties = publication.properties.with_headers_set(&[(FAILURE, why)]);
                let direct = self.direct();
                let sent = direct.publish_one(MessageOrigin::Broker, publication, PATIENT_WAIT);
                sent.await.map_err(|refused| said(&refused))
            }
            Err(why) => Err(why),
        };
        match sent {
            Ok(true) => self.count("dead-lettered"),
            Ok(false) => {
                tracing::warn!(
                    vhost,
                    subscription = name,
                    queue,
                    "a message was given up, and its dead-letter queue is not there"
                );
                self.count("dropped");
            }
            Err(why) => {
                tracing::warn!(
                    vhost,
                    subscription = name,
                    queue,
                    why,
                    "a dead letter has to wait"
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
        for redeemed in self.direct().redeem_all(None, &receipts).await {
            if let Err(error) = redeemed {
                // Its lease ends, and it comes again.
                tracing::warn!(subscription = self.subscription().key(), %error, "a delivery was not noted");
            }
        }
    }
}
