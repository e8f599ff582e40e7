//! Subscriptions: the endpoint, format and filter for a topic's messages.
//!
//! A queue subscription always receives messages unchanged, whatever format the client specifies, because SDKs specify JSON by default.

use http::Uri;
use serde_json::{Value, json};

use super::error::{self, CmqError};
use super::topics::id;
use super::{ActionResult, CmqCall, empty_response, respond_with};
use leveret_pubsub::push::SmsRefused;
use leveret_pubsub::topics::{
    DeliveryFormat, RetryStrategy, Subscription, SubscriptionProtocol, Topic, TopicRouting,
};

/// The maximum number of subscriptions in one response.
const PAGE_SIZE_MAX: u64 = 100;
const KEYS_MAX: usize = 5;
const KEY_MAX: usize = 64;

const BACKOFF: &str = "BACKOFF_RETRY";
const DECAY: &str = "EXPONENTIAL_DECAY_RETRY";

/// Changes to a subscription. Unspecified attributes keep their values.
struct Changes {
    retry: Option<RetryStrategy>,
    format: Option<DeliveryFormat>,
    tags: Vec<String>,
    keys: Vec<String>,
    dead_letter_queue: Option<String>,
}

impl Changes {
    fn apply(self, subscription: &mut Subscription) {
        subscription.retry = self.retry.unwrap_or(subscription.retry);
        if subscription.protocol == SubscriptionProtocol::Http {
            subscription.format = self.format.unwrap_or(subscription.format);
        }
        if !self.tags.is_empty() {
            subscription.filter_tags = self.tags;
        }
        if !self.keys.is_empty() {
            subscription.binding_keys = self.keys;
        }
        if let Some(queue) = self.dead_letter_queue {
            subscription.dead_letter_queue = Some(queue).filter(|queue| !queue.is_empty());
        }
    }
}

fn protocol(subscription: &Subscription) -> &'static str {
    match subscription.protocol {
        SubscriptionProtocol::Queue => "queue",
        _ => subscription.sns_protocol(),
    }
}

fn is_url(endpoint: &str) -> bool {
    let url = endpoint.parse::<Uri>().ok();
    url.is_some_and(|url| {
        let scheme = matches!(url.scheme_str(), Some("http" | "https"));
        scheme && url.host().is_some_and(|host| !host.is_empty())
    })
}

impl CmqCall {
    /// Parses the request's attributes for a subscription to `topic`.
    fn changes(&self, topic: &Topic) -> Result<Changes, CmqError> {
        let retry = match self.parameters.non_empty("notifyStrategy") {
            None => None,
            Some(BACKOFF) => Some(RetryStrategy::Backoff),
            Some(DECAY) => Some(RetryStrategy::Decay),
            Some(_) => {
                let text =
                    format!("undefined notify retry stragety: it must be {BACKOFF} or {DECAY}");
                return Err(CmqError::new(error::STRATEGY, text));
            }
        };
        let format = match self.parameters.non_empty("notifyContentFormat") {
            None => None,
            Some("JSON") => Some(DeliveryFormat::Cmq),
            Some("SIMPLIFIED") => Some(DeliveryFormat::Plain),
            Some(_) => {
                let text = "undefined notify content format: it must be JSON or SIMPLIFIED";
                return Err(CmqError::new(error::FORMAT, text));
            }
        };
        let (tags, keys) = (self.tags("filterTag")?, self.keys()?);
        // A topic filters by either tags or binding keys, never both.
        let (tags, keys) = match topic.routing {
            TopicRouting::Tags => (tags, Vec::new()),
            TopicRouting::Keys => (Vec::new(), keys),
        };
        let dead_letter_queue = self.parameters.text("deadLetterQueue").map(str::to_owned);
        Ok(Changes {
            retry,
            format,
            tags,
            keys,
            dead_letter_queue,
        })
    }

    fn keys(&self) -> Result<Vec<String>, CmqError> {
        let keys = self.parameters.list("bindingKey", KEYS_MAX)?;
        match keys.iter().all(|key| (1..=KEY_MAX).contains(&key.len())) {
            true => Ok(keys.into_iter().map(str::to_owned).collect()),
            false => Err(CmqError::out_of_range(
                "bindingKey",
                "a key has 1 to 64 bytes",
            )),
        }
    }

    pub async fn subscribe(&self) -> ActionResult {
        let (topic, name) = (self.topic()?, self.new_name("subscriptionName")?);
        let protocol = match self.parameters.require("protocol")? {
            "queue" => SubscriptionProtocol::Queue,
            "http" | "https" => SubscriptionProtocol::Http,
            "sms" => SubscriptionProtocol::Sms,
            _ => {
                let text = "undefined protocol: it must be http, queue or sms";
                return Err(CmqError::new(error::PROTOCOL, text));
            }
        };
        let endpoint = self.parameters.require("endpoint")?;
        if protocol == SubscriptionProtocol::Http && !is_url(endpoint) {
            let text =
                "endpoint format error: it must be a URL that begins with http:// or https://";
            return Err(CmqError::new(error::ENDPOINT, text));
        }
        if protocol == SubscriptionProtocol::Sms {
            let checked = self.queues.pushes.check_sms_endpoint(endpoint);
            checked.map_err(|reason| match reason {
                SmsRefused::Number => {
                    CmqError::new(error::ENDPOINT, format!("endpoint format error: {reason}"))
                }
                _ => CmqError::new(error::PROTOCOL, reason.to_string()),
            })?;
        }
        let changes = self.changes(&topic)?;
        if topic.routing == TopicRouting::Keys && changes.keys.is_empty() {
            return Err(CmqError::new(
                error::NO_BINDING,
                "parameters lack of bindingKey",
            ));
        }
        let mut subscription = Subscription {
            topic: topic.name,
            name: name.to_owned(),
            protocol,
            endpoint: endpoint.to_owned(),
            format: match protocol {
                SubscriptionProtocol::Http => DeliveryFormat::Cmq,
                _ => DeliveryFormat::Plain,
            },
            ..Subscription::default()
        };
        changes.apply(&mut subscription);
        let subscription = self.topic_service().subscribe(subscription).await?;
        respond_with(json!({"subscriptionId": id("subsc", &self.vhost, &subscription.key())}))
    }

    /// The subscription that `topicName` and `subscriptionName` name.
    fn subscription(&self) -> Result<(Topic, Subscription), CmqError> {
        let (topic, name) = (self.topic()?, self.parameters.require("subscriptionName")?);
        let subscription = self.topic_service().subscription(&topic.name, name)?;
        Ok((topic, subscription))
    }

    pub async fn unsubscribe(&self) -> ActionResult {
        let (topic, subscription) = self.subscription()?;
        let service = self.topic_service();
        service.unsubscribe(&topic.name, &subscription.name).await?;
        empty_response()
    }

    async fn change(
        &self,
        topic: &Topic,
        subscription: &Subscription,
        change: impl FnOnce(&mut Subscription) + Send,
    ) -> ActionResult {
        let service = self.topic_service();
        let changed = service.update_subscription(&topic.name, &subscription.name, change);
        changed.await?;
        empty_response()
    }

    pub async fn set_subscription(&self) -> ActionResult {
        let (topic, subscription) = self.subscription()?;
        let changes = self.changes(&topic)?;
        self.change(&topic, &subscription, |existing| changes.apply(existing))
            .await
    }

    pub async fn clear_tags(&self) -> ActionResult {
        let (topic, subscription) = self.subscription()?;
        self.change(&topic, &subscription, |existing| {
            existing.filter_tags.clear()
        })
        .await
    }

    pub async fn get_subscription(&self) -> ActionResult {
        let (_, subscription) = self.subscription()?;
        let protocol = protocol(&subscription);
        respond_with(json!({
            "topicOwner": self.queues.account(&self.vhost),
            "msgCount": self.topic_service().backlog(&subscription).await?,
            "protocol": protocol,
            // One SDK reads this misspelling.
            "protocal": protocol,
            "endpoint": subscription.endpoint_without_password(),
            "notifyStrategy": match subscription.retry {
                RetryStrategy::Decay => DECAY,
                _ => BACKOFF,
            },
            "notifyContentFormat": match subscription.format {
                DeliveryFormat::Plain => "SIMPLIFIED",
                _ => "JSON",
            },
            "createTime": subscription.created.0 / 1000,
            "lastModifyTime": subscription.modified.0 / 1000,
            "filterTags": subscription.filter_tags,
            "bindingKey": subscription.binding_keys,
        }))
    }

    pub fn list_subscriptions(&self) -> ActionResult {
        let (topic, (offset, limit)) = (self.topic()?, self.page(PAGE_SIZE_MAX)?);
        let search_word = self.parameters.text("searchWord").unwrap_or_default();
        let mut all = self.topic_service().subscriptions(&topic.name)?;
        all.retain(|subscription| subscription.name.contains(search_word));
        let rows = all.iter().skip(offset).take(limit).map(|subscription| {
            json!({
                "subscriptionId": id("subsc", &self.vhost, &subscription.key()),
                "subscriptionName": subscription.name,
                "protocol": protocol(subscription),
                "endpoint": subscription.endpoint_without_password(),
            })
        });
        respond_with(json!({"totalCount": all.len(), "subscriptionList": rows.collect::<Value>()}))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_endpoint_is_a_url_with_a_host() {
        for valid in [
            "http://h/p",
            "https://example.com:8443/a?b=c",
            "http://[::1]/",
        ] {
            assert!(is_url(valid), "{valid}");
        }
        for bad in [
            "",
            "h",
            "/p",
            "http://",
            "ftp://h/",
            "http:/h",
            "http://a b/",
        ] {
            assert!(!is_url(bad), "{bad}");
        }
    }
}
