//! Parameters, and the ARNs among them: `arn:aws:sns:REGION:ACCOUNT:TOPIC`, and `:SUBSCRIPTION` behind it.
//!
//! The region in an ARN is not looked at; an account that is no vhost's is that of the key.

use serde_json::{Map, Value};

use super::Call;
use super::fault::Fault;
use leveret_pubsub::topics::{Subscription, Topic, Topics};

/// In one answer.
const LISTED_MAX: usize = 100;

/// Service, account, and all behind it.
fn read(arn: &str) -> Option<(&str, &str, &str)> {
    let mut parts = arn.splitn(6, ':');
    let (head, _, service) = (parts.next()?, parts.next()?, parts.next()?);
    let (_, account, name) = (parts.next()?, parts.next()?, parts.next()?);
    (head == "arn" && !name.is_empty()).then_some((service, account, name))
}

impl Call {
    pub fn text(&self, name: &str) -> Option<&str> {
        self.members.get(name).and_then(Value::as_str)
    }

    /// A text that must be there and say something.
    pub fn need(&self, name: &str) -> Result<&str, Fault> {
        let text = self.text(name).filter(|text| !text.is_empty());
        text.ok_or_else(|| Fault::missing(name))
    }

    pub fn list(&self, name: &str) -> &[Value] {
        let items = self.members.get(name).and_then(Value::as_array);
        items.map_or(&[], Vec::as_slice)
    }

    pub fn texts(&self, name: &str) -> Vec<String> {
        let texts = self.list(name).iter().filter_map(Value::as_str);
        texts.map(str::to_owned).collect()
    }

    /// Names and texts.
    pub fn map(&self, name: &str) -> Vec<(String, String)> {
        let pairs = self.members.get(name).and_then(Value::as_object);
        let pairs = pairs.into_iter().flatten();
        let pairs =
            pairs.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        pairs.collect()
    }

    fn vhost_named(&self, account: &str) -> String {
        let vhost = self.queues.vhost_of(account);
        vhost.unwrap_or_else(|| self.vhost.clone())
    }

    /// Vhost and topic of an ARN.
    pub fn place(&self, arn: &str) -> Result<(String, String), Fault> {
        match read(arn) {
            Some(("sns", account, name)) if !name.contains(':') => {
                Ok((self.vhost_named(account), name.to_owned()))
            }
            _ => Err(Fault::invalid("TopicArn")),
        }
    }

    /// The topic that a parameter names.
    pub fn topic(&self, parameter: &str) -> Result<(String, Topic), Fault> {
        let (vhost, name) = self.place(self.need(parameter)?)?;
        let topic = self.desk(&vhost).topic(&name)?;
        Ok((vhost, topic))
    }

    /// Vhost, topic and subscription that `SubscriptionArn` names.
    pub fn subscription_place(&self) -> Result<(String, String, String), Fault> {
        let arn = self.need("SubscriptionArn")?;
        let wrong = || Fault::invalid("SubscriptionArn Reason: not an ARN of a subscription");
        match read(arn) {
            Some(("sns", account, place)) => {
                let (topic, name) = place.split_once(':').ok_or_else(wrong)?;
                Ok((self.vhost_named(account), topic.to_owned(), name.to_owned()))
            }
            _ => Err(wrong()),
        }
    }

    /// The queue of the same vhost that an ARN names.
    pub fn queue(&self, vhost: &str, arn: &str) -> Option<String> {
        match read(arn) {
            Some(("sqs", account, name)) if self.vhost_named(account) == vhost => {
                Some(name.to_owned())
            }
            _ => None,
        }
    }

    pub fn arn(&self, vhost: &str, topic: &str) -> String {
        let region = &self.queues.options.region;
        Topics::arn(region, &self.queues.account(vhost), topic)
    }

    pub fn arn_of(&self, vhost: &str, subscription: &Subscription) -> String {
        format!(
            "{}:{}",
            self.arn(vhost, &subscription.topic),
            subscription.name
        )
    }

    pub fn queue_arn(&self, vhost: &str, queue: &str) -> String {
        let region = &self.queues.options.region;
        format!(
            "arn:aws:sqs:{region}:{}:{queue}",
            self.queues.account(vhost)
        )
    }

    /// The part of a list that `NextToken` asks for, under this name.
    pub fn page<T>(
        &self,
        name: &str,
        all: Vec<T>,
        row: impl Fn(T) -> Value,
    ) -> Result<Map<String, Value>, Fault> {
        let from = match self.text("NextToken").filter(|token| !token.is_empty()) {
            Some(token) => token
                .parse::<usize>()
                .map_err(|_| Fault::invalid("NextToken"))?,
            None => 0,
        };
        let left = all.len().saturating_sub(from);
        let rows = all.into_iter().skip(from).take(LISTED_MAX).map(row);
        let mut members = Map::new();
        members.insert(name.to_owned(), rows.collect());
        if left > LISTED_MAX {
            let next = (from + LISTED_MAX).to_string();
            members.insert("NextToken".to_owned(), next.into());
        }
        Ok(members)
    }
}

#[cfg(test)]
mod test {
    use super::read;

    #[test]
    fn an_arn_names_service_account_and_the_rest() {
        let arn = "arn:aws:sns:us-east-1:000000000000:news:web";
        assert_eq!(read(arn), Some(("sns", "000000000000", "news:web")));
        for arn in [
            "",
            "news",
            "arn:aws:sns:us-east-1:0",
            "arn:aws:sns:us-east-1:0:",
            "a:b:c:d:e:f",
        ] {
            assert_eq!(read(arn), None, "{arn}");
        }
    }
}
