//! Access to parameters, and to the ARNs among them: `arn:aws:sns:REGION:ACCOUNT:TOPIC`, followed by `:SUBSCRIPTION` for a subscription.
//!
//! A topic keeps the region that it was created in, but is found by an ARN with any region. An account ID that belongs to no virtual host
//! means the access key's virtual host.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value};

use super::SnsCall;
use super::error::SnsError;
use crate::settings::parse_switch;
use leveret_pubsub::topics::{Subscription, SubscriptionProtocol, Topic, Topics};

/// The maximum number of items in one response.
const PAGE_SIZE: usize = 100;

/// Splits an ARN into its service, account and resource.
fn parse_arn(arn: &str) -> Option<(&str, &str, &str)> {
    let mut parts = arn.splitn(6, ':');
    let (head, _, service) = (parts.next()?, parts.next()?, parts.next()?);
    let (_, account, name) = (parts.next()?, parts.next()?, parts.next()?);
    (head == "arn" && !name.is_empty()).then_some((service, account, name))
}

impl SnsCall {
    pub fn text(&self, name: &str) -> Option<&str> {
        self.members.get(name).and_then(Value::as_str)
    }

    /// Returns a parameter that must be present and not empty.
    pub fn require(&self, name: &str) -> Result<&str, SnsError> {
        let text = self.text(name).filter(|text| !text.is_empty());
        text.ok_or_else(|| SnsError::missing(name))
    }

    /// Returns whether a boolean parameter is true.
    pub fn is_set(&self, name: &str) -> bool {
        self.text(name).and_then(parse_switch) == Some(true)
    }

    pub fn list(&self, name: &str) -> &[Value] {
        let items = self.members.get(name).and_then(Value::as_array);
        items.map_or(&[], Vec::as_slice)
    }

    pub fn texts(&self, name: &str) -> Vec<String> {
        let texts = self.list(name).iter().filter_map(Value::as_str);
        texts.map(str::to_owned).collect()
    }

    /// Returns a map parameter as names and values.
    pub fn map(&self, name: &str) -> Vec<(String, String)> {
        let pairs = self.members.get(name).and_then(Value::as_object);
        let pairs = pairs.into_iter().flatten();
        let pairs =
            pairs.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        pairs.collect()
    }

    fn vhost_for_account(&self, account: &str) -> String {
        self.queues.vhost_of_account(account, &self.vhost)
    }

    /// Returns the virtual host and topic name in an ARN.
    pub fn parse_topic_arn(&self, arn: &str) -> Result<(String, String), SnsError> {
        match parse_arn(arn) {
            Some(("sns", account, name)) if !name.contains(':') => {
                Ok((self.vhost_for_account(account), name.to_owned()))
            }
            _ => Err(SnsError::invalid("TopicArn")),
        }
    }

    /// The topic that a parameter names.
    pub fn topic(&self, parameter: &str) -> Result<(String, Topic), SnsError> {
        let (vhost, name) = self.parse_topic_arn(self.require(parameter)?)?;
        let topic = self.topic_service(&vhost).topic(&name)?;
        Ok((vhost, topic))
    }

    /// Returns the virtual host, topic and subscription that `SubscriptionArn` names.
    pub fn parse_subscription_arn(&self) -> Result<(String, String, String), SnsError> {
        let arn = self.require("SubscriptionArn")?;
        let invalid = || SnsError::invalid("SubscriptionArn Reason: not an ARN of a subscription");
        match parse_arn(arn) {
            Some(("sns", account, resource)) => {
                let (topic, name) = resource.split_once(':').ok_or_else(invalid)?;
                Ok((
                    self.vhost_for_account(account),
                    topic.to_owned(),
                    name.to_owned(),
                ))
            }
            _ => Err(invalid()),
        }
    }

    /// Returns the queue name in an ARN, if the queue is in `vhost`.
    pub fn queue_in_arn(&self, vhost: &str, arn: &str) -> Option<String> {
        match parse_arn(arn) {
            Some(("sqs", account, name)) if self.vhost_for_account(account) == vhost => {
                Some(name.to_owned())
            }
            _ => None,
        }
    }

    pub fn topic_arn(&self, vhost: &str, topic: &Topic) -> String {
        let region = topic.region.as_ref().unwrap_or(&self.queues.options.region);
        Topics::arn(region, &self.queues.account(vhost), &topic.name)
    }

    pub fn subscription_arn(
        &self,
        vhost: &str,
        topic: &Topic,
        subscription: &Subscription,
    ) -> String {
        format!("{}:{}", self.topic_arn(vhost, topic), subscription.name)
    }

    /// Returns a subscription's endpoint as clients see it.
    pub fn endpoint(&self, vhost: &str, subscription: &Subscription) -> String {
        if subscription.protocol != SubscriptionProtocol::Queue {
            return subscription.endpoint_without_password();
        }
        subscription.endpoint_arn.clone().unwrap_or_else(|| {
            let (region, account) = (&self.queues.options.region, self.queues.account(vhost));
            format!("arn:aws:sqs:{region}:{account}:{}", subscription.endpoint)
        })
    }

    /// Returns the page of a list that `NextToken` selects, as the field `name`. A token is the key of the previous page's last item, so
    /// items that are added or removed between two requests do not shift the others.
    pub fn page<T>(
        &self,
        name: &str,
        all: impl Iterator<Item = (String, T)>,
        row: impl Fn(T) -> Value,
    ) -> Result<Map<String, Value>, SnsError> {
        let after = URL_SAFE_NO_PAD
            .decode(self.text("NextToken").unwrap_or_default())
            .ok();
        let after = after.and_then(|key| String::from_utf8(key).ok());
        let after = after.ok_or_else(|| SnsError::invalid("NextToken"))?;
        let mut items: Vec<(String, T)> = all.filter(|(key, _)| *key > after).collect();
        items.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
        let mut members = Map::new();
        if items.len() > PAGE_SIZE {
            let next = URL_SAFE_NO_PAD.encode(&items[PAGE_SIZE - 1].0);
            members.insert("NextToken".to_owned(), next.into());
        }
        let rows = items.into_iter().take(PAGE_SIZE).map(|(_, item)| row(item));
        members.insert(name.to_owned(), rows.collect());
        Ok(members)
    }
}

#[cfg(test)]
mod test {
    use super::parse_arn;

    #[test]
    fn arn_is_split_into_service_account_and_resource() {
        let arn = "arn:aws:sns:us-east-1:000000000000:news:web";
        assert_eq!(parse_arn(arn), Some(("sns", "000000000000", "news:web")));
        for arn in [
            "",
            "news",
            "arn:aws:sns:us-east-1:0",
            "arn:aws:sns:us-east-1:0:",
            "a:b:c:d:e:f",
        ] {
            assert_eq!(parse_arn(arn), None, "{arn}");
        }
    }
}
