//! Subscriptions: where a topic's messages go, in what form, and which of them.
//!
//! Invariant: one to a queue gets messages as they are, whatever format its client names: SDKs name JSON unless they are told otherwise.

use http::Uri;
use serde_json::{Value, json};

use super::fault::{self, Fault};
use super::topics::id;
use super::{Answer, Call, done, said};
use leveret_pubsub::topics::{Format, Protocol, Retry, Routing, Subscription, Topic};

/// Subscriptions in one answer, at most.
const LISTED_MAX: u64 = 100;
const KEYS_MAX: usize = 5;
const KEY_MAX: usize = 64;

const BACKOFF: &str = "BACKOFF_RETRY";
const DECAY: &str = "EXPONENTIAL_DECAY_RETRY";

/// What may be changed of a subscription; what is not said stays.
struct Changes {
    retry: Option<Retry>,
    format: Option<Format>,
    tags: Vec<String>,
    keys: Vec<String>,
    dead_letter_queue: Option<String>,
}

impl Changes {
    fn apply(self, subscription: &mut Subscription) {
        subscription.retry = self.retry.unwrap_or(subscription.retry);
        if subscription.protocol == Protocol::Http {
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
        Protocol::Queue => "queue",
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

impl Call {
    /// What a request says of a subscription of `topic`.
    fn changes(&self, topic: &Topic) -> Result<Changes, Fault> {
        let given = |name: &str| {
            let text = self.parameters.text(name);
            text.filter(|text| !text.is_empty())
        };
        let retry = match given("notifyStrategy") {
            None => None,
            Some(BACKOFF) => Some(Retry::Backoff),
            Some(DECAY) => Some(Retry::Decay),
            Some(_) => {
                let text = format!("undefined notify retry stragety: it is {BACKOFF} or {DECAY}");
                return Err(Fault::new(fault::STRATEGY, text));
            }
        };
        let format = match given("notifyContentFormat") {
            None => None,
            Some("JSON") => Some(Format::Cmq),
            Some("SIMPLIFIED") => Some(Format::Plain),
            Some(_) => {
                let text = "undefined notify content format: it is JSON or SIMPLIFIED";
                return Err(Fault::new(fault::FORMAT, text));
            }
        };
        let (tags, keys) = (self.tags("filterTag")?, self.keys()?);
        // A topic chooses by one of the two.
        let (tags, keys) = match topic.routing {
            Routing::Tags => (tags, Vec::new()),
            Routing::Keys => (Vec::new(), keys),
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

    fn keys(&self) -> Result<Vec<String>, Fault> {
        let keys = self.parameters.list("bindingKey", KEYS_MAX)?;
        match keys.iter().all(|key| (1..=KEY_MAX).contains(&key.len())) {
            true => Ok(keys.into_iter().map(str::to_owned).collect()),
            false => Err(Fault::range("bindingKey", "a key has 1 to 64 bytes")),
        }
    }

    pub async fn subscribe(&self) -> Answer {
        let (topic, name) = (self.topic()?, self.new_name("subscriptionName")?);
        let protocol = match self.parameters.need("protocol")? {
            "queue" => Protocol::Queue,
            "http" | "https" => Protocol::Http,
            _ => {
                let text = "undefined protocol: it is http or queue";
                return Err(Fault::new(fault::PROTOCOL, text));
            }
        };
        let endpoint = self.parameters.need("endpoint")?;
        if protocol == Protocol::Http && !is_url(endpoint) {
            let text = "endpoint format error: it is a URL that begins with http:// or https://";
            return Err(Fault::new(fault::ENDPOINT, text));
        }
        let changes = self.changes(&topic)?;
        if topic.routing == Routing::Keys && changes.keys.is_empty() {
            return Err(Fault::new(
                fault::NO_BINDING,
                "parameters lack of bindingKey",
            ));
        }
        let mut subscription = Subscription {
            topic: topic.name,
            name: name.to_owned(),
            protocol,
            endpoint: endpoint.to_owned(),
            format: match protocol {
                Protocol::Http => Format::Cmq,
                _ => Format::Plain,
            },
            ..Subscription::default()
        };
        changes.apply(&mut subscription);
        let subscription = self.desk().subscribe(subscription).await?;
        said(json!({"subscriptionId": id("subsc", &self.vhost, &subscription.key())}))
    }

    /// The subscription that `topicName` and `subscriptionName` name.
    fn subscription(&self) -> Result<(Topic, Subscription), Fault> {
        let (topic, name) = (self.topic()?, self.parameters.need("subscriptionName")?);
        let subscription = self.desk().subscription(&topic.name, name)?;
        Ok((topic, subscription))
    }

    pub async fn unsubscribe(&self) -> Answer {
        let (topic, subscription) = self.subscription()?;
        let desk = self.desk();
        desk.unsubscribe(&topic.name, &subscription.name).await?;
        done()
    }

    async fn change(
        &self,
        topic: &Topic,
        subscription: &Subscription,
        change: impl FnOnce(&mut Subscription) + Send,
    ) -> Answer {
        let desk = self.desk();
        let changed = desk.change_subscription(&topic.name, &subscription.name, change);
        changed.await?;
        done()
    }

    pub async fn set_subscription(&self) -> Answer {
        let (topic, subscription) = self.subscription()?;
        let changes = self.changes(&topic)?;
        self.change(&topic, &subscription, |known| changes.apply(known))
            .await
    }

    pub async fn clear_tags(&self) -> Answer {
        let (topic, subscription) = self.subscription()?;
        self.change(&topic, &subscription, |known| known.filter_tags.clear())
            .await
    }

    pub async fn get_subscription(&self) -> Answer {
        let (_, subscription) = self.subscription()?;
        let protocol = protocol(&subscription);
        said(json!({
            "topicOwner": self.queues.account(&self.vhost),
            "msgCount": self.desk().waiting(&subscription).await?,
            "protocol": protocol,
            // As one SDK spells it.
            "protocal": protocol,
            "endpoint": subscription.endpoint,
            "notifyStrategy": match subscription.retry {
                Retry::Decay => DECAY,
                _ => BACKOFF,
            },
            "notifyContentFormat": match subscription.format {
                Format::Plain => "SIMPLIFIED",
                _ => "JSON",
            },
            "createTime": subscription.created.0 / 1000,
            "lastModifyTime": subscription.modified.0 / 1000,
            "filterTags": subscription.filter_tags,
            "bindingKey": subscription.binding_keys,
        }))
    }

    pub fn list_subscriptions(&self) -> Answer {
        let (topic, (offset, limit)) = (self.topic()?, self.page(LISTED_MAX)?);
        let word = self.parameters.text("searchWord").unwrap_or_default();
        let mut all = self.desk().subscriptions(&topic.name)?;
        all.retain(|subscription| subscription.name.contains(word));
        let rows = all.iter().skip(offset).take(limit).map(|subscription| {
            json!({
                "subscriptionId": id("subsc", &self.vhost, &subscription.key()),
                "subscriptionName": subscription.name,
                "protocol": protocol(subscription),
                "endpoint": subscription.endpoint,
            })
        });
        said(json!({"totalCount": all.len(), "subscriptionList": rows.collect::<Value>()}))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_endpoint_is_a_url_with_a_host() {
        for good in [
            "http://h/p",
            "https://example.com:8443/a?b=c",
            "http://[::1]/",
        ] {
            assert!(is_url(good), "{good}");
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
