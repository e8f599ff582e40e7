//! Subscriptions are made, found, listed, changed and ended.
//!
//! Invariant: subscribing the same endpoint again answers the same subscription, whose attributes must be the same too.

use axum::http::Uri;
use serde_json::{Value, json};

use super::fault::Fault;
use super::topics::{DELIVERY_POLICY, effective_policy};
use super::{Answer, Call, said};
use crate::error::uuid;
use leveret_pubsub::push::{DeliveryPolicy, FilterPolicy, is_address};
use leveret_pubsub::topics::{FIFO, Format, Protocol, Retry, Subscription, Topic, TopicError};

const URL_BYTES_MAX: usize = 2048;
const PENDING: &str = "pending confirmation";
const RAW: &str = "RawMessageDelivery";
const FILTER: &str = "FilterPolicy";
const SCOPE: &str = "FilterPolicyScope";
const REDRIVE: &str = "RedrivePolicy";
/// Kept, and has no effect.
const ROLE: &str = "SubscriptionRoleArn";
/// Who may end it by its link: anybody, unless this is true.
pub const AUTHENTICATED: &str = "AuthenticateOnUnsubscribe";

impl Call {
    fn endpoint(&self, vhost: &str, subscription: &Subscription) -> String {
        match subscription.protocol {
            Protocol::Queue => self.queue_arn(vhost, &subscription.endpoint),
            Protocol::Http | Protocol::Mail => subscription.endpoint.clone(),
        }
    }

    /// Where messages are to go, if that can be.
    fn wanted_endpoint(&self, vhost: &str, topic: &Topic) -> Result<(Protocol, String), Fault> {
        let protocol = self.need("Protocol")?;
        let endpoint = self.need("Endpoint")?;
        match protocol {
            "sqs" => match self.queue(vhost, endpoint) {
                Some(queue) if queue.ends_with(FIFO) && !topic.is_fifo() => {
                    let text = "Endpoint Reason: FIFO SQS Queues can not be subscribed to standard SNS topics";
                    Err(Fault::invalid(text))
                }
                Some(queue) => Ok((Protocol::Queue, queue)),
                None => Err(Fault::invalid("SQS endpoint ARN")),
            },
            "http" | "https" => {
                let begin = format!("{protocol}://");
                let url = endpoint.parse::<Uri>().ok();
                let url =
                    url.filter(|_| endpoint.starts_with(&begin) && endpoint.len() <= URL_BYTES_MAX);
                let host = url
                    .as_ref()
                    .and_then(Uri::host)
                    .filter(|host| !host.is_empty());
                let wrong = || Fault::invalid("Endpoint must match the specified protocol");
                let guard = &self.queues.pushes.options.guard;
                let refused = |why| Fault::invalid(format!("Endpoint Reason: {why}"));
                guard.check_name(host.ok_or_else(wrong)?).map_err(refused)?;
                Ok((Protocol::Http, endpoint.to_owned()))
            }
            "email" | "email-json" if !self.queues.pushes.sends_mail() => {
                let text = format!(
                    "Protocol Reason: {protocol} needs a mail server: leveret.smtp.url names none"
                );
                Err(Fault::invalid(text))
            }
            "email" | "email-json" => match is_address(endpoint) {
                true => Ok((Protocol::Mail, endpoint.to_owned())),
                false => Err(Fault::invalid("Email address")),
            },
            other => {
                let other: String = other.chars().take(40).collect();
                let text = format!(
                    "Protocol Reason: {other} is not served here: http, https, sqs and email are"
                );
                Err(Fault::invalid(text))
            }
        }
    }

    /// Gives a subscription an attribute; an empty one is taken away.
    fn set(
        &self,
        vhost: &str,
        subscription: &mut Subscription,
        name: &str,
        value: &str,
    ) -> Result<(), Fault> {
        let flag = |value: &str| match value.to_ascii_lowercase().as_str() {
            "true" => Ok(true),
            "false" | "" => Ok(false),
            _ => Err(Fault::invalid(format!(
                "{name} Reason: must be true or false"
            ))),
        };
        match name {
            RAW if subscription.protocol == Protocol::Mail => {
                if flag(value)? {
                    let text =
                        format!("{RAW} Reason: e-mail does not support raw message delivery");
                    return Err(Fault::invalid(text));
                }
            }
            RAW => {
                subscription.format = match flag(value)? {
                    true => Format::Plain,
                    false => Format::Sns,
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
                    _ => return Err(Fault::invalid("FilterPolicyScope: Invalid value")),
                };
            }
            REDRIVE => {
                subscription.dead_letter_queue = match value.trim() {
                    "" | "{}" => None,
                    value => Some(self.dead_letters(vhost, value)?),
                };
            }
            DELIVERY_POLICY if !value.is_empty() => {
                DeliveryPolicy::read(value, false).map_err(Fault::invalid)?;
            }
            DELIVERY_POLICY | ROLE => {}
            _ => return Err(Fault::invalid("AttributeName")),
        }
        if matches!(name, DELIVERY_POLICY | ROLE | REDRIVE) {
            match value {
                "" => drop(subscription.texts.remove(name)),
                value => drop(subscription.texts.insert(name.to_owned(), value.to_owned())),
            }
        }
        Ok(())
    }

    fn dead_letters(&self, vhost: &str, policy: &str) -> Result<String, Fault> {
        let policy: Value = serde_json::from_str(policy).unwrap_or_default();
        let queue = policy["deadLetterTargetArn"].as_str();
        let queue = queue.and_then(|arn| self.queue(vhost, arn));
        queue.ok_or_else(|| {
            Fault::invalid(
                "RedrivePolicy: deadLetterTargetArn must be the ARN of a queue of this account",
            )
        })
    }

    pub async fn subscribe(&self) -> Answer {
        let (vhost, topic) = self.topic("TopicArn")?;
        let (protocol, endpoint) = self.wanted_endpoint(&vhost, &topic)?;
        let mut wanted = Subscription {
            topic: topic.name.clone(),
            name: uuid(),
            protocol,
            endpoint,
            format: match self.need("Protocol")? {
                "email" => Format::Plain,
                _ => Format::Sns,
            },
            retry: Retry::Policy,
            pending: protocol != Protocol::Queue,
            base_url: self.base.clone(),
            ..Subscription::default()
        };
        for (name, value) in &self.map("Attributes") {
            self.set(&vhost, &mut wanted, name, value)?;
        }
        check_filter(&wanted)?;
        check_dead_letters(&wanted)?;
        let desk = self.desk(&vhost);
        // Two who subscribe the same endpoint at once get one subscription.
        let _turn = self
            .queues
            .creating(&format!("{vhost}/{}", topic.name))
            .await;
        let known = desk.subscriptions(&topic.name)?;
        let mut known = known.into_iter();
        let known =
            known.find(|known| known.endpoint == wanted.endpoint && is_alike(known, &wanted));
        let subscription = match known {
            Some(known) if self.map("Attributes").is_empty() || is_same(&known, &wanted) => known,
            Some(_) => {
                let text =
                    "Attributes Reason: Subscription already exists with different attributes";
                return Err(Fault::invalid(text));
            }
            None => {
                // A queue that is not there may come.
                let missing = |error: &TopicError| matches!(error, TopicError::NoQueue(queue) if *queue == wanted.endpoint);
                match desk.subscribe(wanted.clone()).await {
                    Err(error) if missing(&error) => {
                        wanted.piped = true;
                        desk.subscribe(wanted).await?
                    }
                    subscribed => subscribed?,
                }
            }
        };
        if subscription.pending {
            self.ask(&vhost, &subscription).await?;
        }
        let told = self.text("ReturnSubscriptionArn") == Some("true") || !subscription.pending;
        let arn = match told {
            true => self.arn_of(&vhost, &subscription),
            false => PENDING.to_owned(),
        };
        said(json!({"SubscriptionArn": arn}))
    }

    pub async fn unsubscribe(&self) -> Answer {
        let (vhost, topic, name) = self.subscription_place()?;
        let desk = self.desk(&vhost);
        let known = match desk.subscription(&topic, &name) {
            Ok(known) => known,
            Err(TopicError::NoTopic | TopicError::NoSubscription) => return said(Value::Null),
            Err(error) => return Err(error.into()),
        };
        if self.linked {
            let closed = known
                .texts
                .get(AUTHENTICATED)
                .is_some_and(|text| text == "true");
            if closed || !known.is_sns() {
                let text = "This subscription is ended by requests that are signed.";
                return Err(Fault::new("AuthorizationError", 403, text));
            }
        }
        // Whoever has agreed is told, and may have done it by mistake.
        let told = known.protocol != Protocol::Queue && known.is_sns() && !known.pending;
        let ended = match told {
            true => desk.leave(&topic, &name).await.map(Some),
            false => desk.unsubscribe(&topic, &name).await.map(|()| None),
        };
        match ended {
            Ok(None) | Err(TopicError::NoTopic | TopicError::NoSubscription) => {}
            Ok(Some(left)) => {
                if let Err(fault) = self.ask(&vhost, &left).await {
                    // It has left all the same.
                    tracing::warn!(
                        vhost,
                        subscription = left.key(),
                        why = fault.text,
                        "an endpoint cannot be told that it has left"
                    );
                }
            }
            Err(error) => return Err(error.into()),
        }
        said(Value::Null)
    }

    fn row(&self, vhost: &str, subscription: &Subscription) -> Value {
        let arn = match subscription.pending {
            true => "PendingConfirmation".to_owned(),
            false => self.arn_of(vhost, subscription),
        };
        json!({
            "SubscriptionArn": arn,
            "Owner": self.queues.account(vhost),
            "Protocol": subscription.sns_protocol(),
            "Endpoint": self.endpoint(vhost, subscription),
            "TopicArn": self.arn(vhost, &subscription.topic),
        })
    }

    pub fn list_subscriptions(&self) -> Answer {
        let desk = self.desk(&self.vhost);
        let topics = desk.topics().into_iter();
        let all = topics.filter_map(|topic| desk.subscriptions(&topic.name).ok());
        let all = all.flatten().collect();
        self.page("Subscriptions", all, |one| self.row(&self.vhost, &one))
    }

    pub fn list_by_topic(&self) -> Answer {
        let (vhost, topic) = self.topic("TopicArn")?;
        let all = self.desk(&vhost).subscriptions(&topic.name)?;
        self.page("Subscriptions", all, |one| self.row(&vhost, &one))
    }

    pub fn subscription_attributes(&self) -> Answer {
        let (vhost, topic, name) = self.subscription_place()?;
        let desk = self.desk(&vhost);
        let missing = |error| match error {
            TopicError::NoTopic => TopicError::NoSubscription,
            error => error,
        };
        let subscription = desk.subscription(&topic, &name).map_err(missing)?;
        let mut attributes = json!({
            "SubscriptionArn": self.arn_of(&vhost, &subscription),
            "TopicArn": self.arn(&vhost, &topic),
            "Owner": self.queues.account(&vhost),
            "Protocol": subscription.sns_protocol(),
            "Endpoint": self.endpoint(&vhost, &subscription),
            "PendingConfirmation": subscription.pending.to_string(),
            "ConfirmationWasAuthenticated": (subscription.protocol == Protocol::Queue
                || subscription.texts.contains_key(AUTHENTICATED)).to_string(),
            RAW: (subscription.format == Format::Plain && subscription.protocol != Protocol::Mail).to_string(),
        });
        if let Some(policy) = &subscription.filter_policy {
            attributes[FILTER] = json!(policy);
            attributes[SCOPE] = json!(match subscription.filters_body {
                true => "MessageBody",
                false => "MessageAttributes",
            });
        }
        if subscription.protocol == Protocol::Http {
            let topic = desk.topic(&topic)?;
            attributes["EffectiveDeliveryPolicy"] =
                json!(effective_policy(topic.texts.get(DELIVERY_POLICY)));
        }
        for name in [DELIVERY_POLICY, REDRIVE, ROLE] {
            if let Some(text) = subscription.texts.get(name) {
                attributes[name] = json!(text);
            }
        }
        said(json!({"Attributes": attributes}))
    }

    pub async fn set_subscription(&self) -> Answer {
        let (vhost, topic, name) = self.subscription_place()?;
        let desk = self.desk(&vhost);
        let mut wanted = desk.subscription(&topic, &name)?;
        let attribute = self.need("AttributeName")?;
        let value = self.text("AttributeValue").unwrap_or_default();
        self.set(&vhost, &mut wanted, attribute, value)?;
        check_filter(&wanted)?;
        check_dead_letters(&wanted)?;
        desk.change_subscription(&topic, &name, |known| {
            // Only this one: others may be changed at the same time.
            match attribute {
                RAW => known.format = wanted.format,
                FILTER => known.filter_policy = wanted.filter_policy,
                SCOPE => known.filters_body = wanted.filters_body,
                _ => {}
            }
            if attribute == REDRIVE {
                known.dead_letter_queue = wanted.dead_letter_queue;
            }
            match wanted.texts.remove(attribute) {
                Some(text) => drop(known.texts.insert(attribute.to_owned(), text)),
                None => drop(known.texts.remove(attribute)),
            }
        })
        .await?;
        said(Value::Null)
    }
}

/// An address may get both forms of e-mail; a queue or URL gets one form.
fn is_alike(known: &Subscription, wanted: &Subscription) -> bool {
    let one_form = known.protocol != Protocol::Mail || known.format == wanted.format;
    known.protocol == wanted.protocol && one_form
}

fn check_filter(subscription: &Subscription) -> Result<(), Fault> {
    let Some(policy) = &subscription.filter_policy else {
        return Ok(());
    };
    let read = FilterPolicy::read(policy, subscription.filters_body);
    read.map(drop).map_err(Fault::invalid)
}

/// Order that ends in a queue without any would be for nothing.
fn check_dead_letters(subscription: &Subscription) -> Result<(), Fault> {
    let loses = |queue: &String| subscription.endpoint.ends_with(FIFO) && !queue.ends_with(FIFO);
    let to_queue = subscription.protocol == Protocol::Queue;
    match to_queue && subscription.dead_letter_queue.as_ref().is_some_and(loses) {
        true => Err(Fault::invalid(
            "RedrivePolicy: must use a FIFO queue as DLQ for a FIFO Subscription to a FIFO Topic.",
        )),
        false => Ok(()),
    }
}

fn is_same(known: &Subscription, wanted: &Subscription) -> bool {
    let told = |one: &Subscription| {
        let texts = [DELIVERY_POLICY, REDRIVE, ROLE].map(|name| one.texts.get(name).cloned());
        (
            one.format,
            one.filter_policy.clone(),
            one.filters_body,
            texts,
        )
    };
    told(known) == told(wanted)
}
