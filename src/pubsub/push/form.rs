//! What endpoints are sent: CMQ's and SNS's headers and JSON.
//!
//! Invariant: a message looks the same in each try, but for what says that it is another request. A body that is no text goes
//! into JSON as base64.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use serde_json::{Map, Value, json};

use super::message::Message;
use super::sign::Signer;
use crate::topics::{Format, Subscription, Topics, header};
use leveret_amqp::attributes::{Attribute, word};
use leveret_base::text::escaped;
use leveret_base::uuid::uuid;
use leveret_base::{Millis, civil};
use leveret_core::fifo::SEQUENCE;

/// One who sends in these words.
pub const AGENT_CMQ: &str = "Qcloud Notification Service Agent";
pub const AGENT_SNS: &str = "Amazon Simple Notification Service Agent";

/// What is the same for all messages of a subscription.
pub struct Form {
    /// The subscription.
    pub subscription: Subscription,
    /// In ARNs.
    pub region: String,
    /// The vhost's account number.
    pub account: String,
    /// 1 or 2.
    pub signature_version: u8,
    /// In place of SNS's.
    pub content_type: Option<String>,
}

/// `2026-12-17T20:00:00.000Z`.
fn iso(moment: Millis) -> String {
    let seconds = moment.0 / 1000;
    let (year, month, day) = civil(seconds / 86_400);
    let (h, m, s) = (seconds / 3600 % 24, seconds / 60 % 60, seconds % 60);
    let ms = moment.0 % 1000;
    format!("{year:04}-{month:02}-{day:02}T{h:02}:{m:02}:{s:02}.{ms:03}Z")
}

fn text(body: &Bytes) -> String {
    match std::str::from_utf8(body) {
        Ok(text) => text.to_owned(),
        Err(_) => STANDARD.encode(body),
    }
}

fn attribute(attribute: &Attribute) -> Value {
    let value = match attribute.binary {
        true => STANDARD.encode(&attribute.value),
        false => String::from_utf8_lossy(&attribute.value).into_owned(),
    };
    json!({"Type": attribute.kind, "Value": value})
}

/// What is signed: names and values of these members in the order of their names, each on its line.
fn signed_text(members: &Map<String, Value>) -> String {
    let signed = [
        "Message",
        "MessageId",
        "Subject",
        "SubscribeURL",
        "Timestamp",
        "Token",
        "TopicArn",
        "Type",
    ];
    let lines = signed.into_iter().filter_map(|name| {
        let value = members.get(name)?.as_str()?;
        Some(format!("{name}\n{value}\n"))
    });
    lines.collect()
}

impl Form {
    fn topic_arn(&self) -> String {
        Topics::arn(&self.region, &self.account, &self.subscription.topic)
    }

    fn arn(&self) -> String {
        format!("{}:{}", self.topic_arn(), self.subscription.name)
    }

    fn link(&self, parameters: &[(&str, &str)]) -> String {
        let pairs = parameters.iter();
        let pairs = pairs.map(|(name, value)| format!("{name}={}", escaped(value)));
        let pairs: Vec<String> = pairs.collect();
        format!("{}/?{}", self.subscription.base_url, pairs.join("&"))
    }

    /// The body of a message in the subscription's format.
    ///
    /// # Errors
    /// It cannot be signed.
    pub async fn body(&self, message: &Message, signer: &Signer) -> Result<Bytes, String> {
        let said = message.body_for(self.subscription.sns_protocol());
        match self.subscription.format {
            _ if message.token.is_some() => self.notification(message, &said, signer).await,
            Format::Plain => Ok(said),
            Format::Cmq => Ok(self.cmq(message, &said)),
            Format::Sns => self.notification(message, &said, signer).await,
        }
    }

    fn cmq(&self, message: &Message, said: &Bytes) -> Bytes {
        let subscription = &self.subscription;
        let owner: u64 = self.account.parse().unwrap_or_default();
        let body = json!({
            "TopicOwner": owner,
            "topicName": subscription.topic,
            "subscriptionName": subscription.name,
            "msgId": message.id,
            "msgBody": text(said),
            "publishTime": message.published.0 / 1000,
        });
        body.to_string().into()
    }

    /// Subject and text of an e-mail with a message.
    #[must_use]
    pub fn letter(&self, message: &Message) -> (String, String) {
        let said = text(&message.body_for(self.subscription.sns_protocol()));
        let topic = &self.subscription.topic;
        let members = self.members(message, &said);
        let member = |name: &str| members.get(name).and_then(Value::as_str);
        match member("SubscribeURL") {
            Some(link) => {
                let subject = match message.left {
                    false => format!("Confirm your subscription to {topic}"),
                    true => format!("You have left {topic}"),
                };
                (subject, format!("{said}\n\nSubscribeURL: {link}\n"))
            }
            None => {
                let subject = member("Subject").map(str::to_owned);
                let link = member("UnsubscribeURL").unwrap_or_default();
                let text = format!("{said}\n\n--\nTo get no more messages of {topic}:\n{link}\n");
                (
                    subject.unwrap_or_else(|| format!("Message of {topic}")),
                    text,
                )
            }
        }
    }

    async fn notification(
        &self,
        message: &Message,
        said: &Bytes,
        signer: &Signer,
    ) -> Result<Bytes, String> {
        let mut members = self.members(message, &text(said));
        match self.subscription.is_fifo() {
            true => {
                let number = word(&message.headers, SEQUENCE).unwrap_or_default();
                members.insert("SequenceNumber".to_owned(), number.into());
            }
            false => self.sign(&mut members, signer).await?,
        }
        let attributes = message.attributes();
        if !attributes.is_empty() && message.token.is_none() {
            let attributes = attributes.iter();
            let attributes = attributes.map(|(name, one)| (name.clone(), attribute(one)));
            let attributes: BTreeMap<String, Value> = attributes.collect();
            members.insert("MessageAttributes".to_owned(), json!(attributes));
        }
        Ok(Value::Object(members).to_string().into())
    }

    /// What every notification says, but for its signature.
    fn members(&self, message: &Message, said: &str) -> Map<String, Value> {
        let topic = self.topic_arn();
        let mut members = Map::new();
        let mut put = |name: &str, value: String| members.insert(name.to_owned(), value.into());
        put("MessageId", message.id.clone());
        put("TopicArn", topic.clone());
        put("Message", said.to_owned());
        put("Timestamp", iso(message.published));
        put("Type", message.kind().to_owned());
        match &message.token {
            Some(token) => {
                put("Token", token.clone());
                let action = ("Action", "ConfirmSubscription");
                let link = [action, ("TopicArn", &topic), ("Token", token)];
                put("SubscribeURL", self.link(&link));
            }
            None => {
                if let Some(subject) = word(&message.headers, header::SUBJECT) {
                    put("Subject", subject);
                }
                let link = [("Action", "Unsubscribe"), ("SubscriptionArn", &self.arn())];
                put("UnsubscribeURL", self.link(&link));
            }
        }
        members
    }

    async fn sign(&self, members: &mut Map<String, Value>, signer: &Signer) -> Result<(), String> {
        let version = self.signature_version;
        let signature = signer.sign(version, signed_text(members)).await?;
        let certificate = signer.key().await?.name();
        let certificate = format!("{}/{certificate}", self.subscription.base_url);
        for (name, text) in [
            ("SignatureVersion", version.to_string()),
            ("Signature", signature),
            ("SigningCertURL", certificate),
        ] {
            members.insert(name.to_owned(), text.into());
        }
        Ok(())
    }

    /// The headers of a request with a message. What a header cannot say is left out.
    #[must_use]
    pub fn headers(&self, message: &Message) -> Vec<(HeaderName, HeaderValue)> {
        let named = match self.subscription.is_sns() {
            true => self.sns_headers(message),
            false => {
                let mut headers = vec![
                    ("content-type", "text/plain".to_owned()),
                    ("user-agent", AGENT_CMQ.to_owned()),
                    ("x-cmq-request-id", uuid()),
                    ("x-cmq-message-id", message.id.clone()),
                ];
                let tags = message.tags();
                if !tags.is_empty() {
                    headers.push(("x-cmq-message-tag", tags.join(", ")));
                }
                headers
            }
        };
        let named = named.into_iter();
        let named = named.filter_map(|(name, value)| {
            let value = HeaderValue::from_str(&value).ok()?;
            Some((HeaderName::from_static(name), value))
        });
        named.collect()
    }

    fn sns_headers(&self, message: &Message) -> Vec<(&'static str, String)> {
        let own = self.content_type.clone();
        let content_type = own.unwrap_or_else(|| "text/plain; charset=UTF-8".to_owned());
        let mut headers = vec![
            ("content-type", content_type),
            ("user-agent", AGENT_SNS.to_owned()),
            ("x-amz-sns-message-type", message.kind().to_owned()),
            ("x-amz-sns-message-id", message.id.clone()),
            ("x-amz-sns-topic-arn", self.topic_arn()),
        ];
        if message.token.is_none() {
            headers.push(("x-amz-sns-subscription-arn", self.arn()));
            if self.subscription.format == Format::Plain {
                headers.push(("x-amz-sns-rawdelivery", "true".to_owned()));
            }
        }
        headers
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::topics::{Protocol, Retry};

    fn form(format: Format, retry: Retry) -> Form {
        Form {
            subscription: Subscription {
                topic: "news".to_owned(),
                name: "web".to_owned(),
                protocol: Protocol::Http,
                endpoint: "http://127.0.0.1/".to_owned(),
                format,
                retry,
                base_url: "http://b".to_owned(),
                ..Subscription::default()
            },
            region: "us-east-1".to_owned(),
            account: "000000000001".to_owned(),
            signature_version: 1,
            content_type: None,
        }
    }

    #[test]
    fn cmq_is_told_in_its_json() {
        let message = Message {
            id: "42".to_owned(),
            published: Millis(1_797_537_600_123),
            ..Message::default()
        };
        let form = form(Format::Cmq, Retry::Decay);
        let body = form.cmq(&message, &Bytes::from_static("hä".as_bytes()));
        let body: Value = serde_json::from_slice(&body).unwrap();
        let want = json!({
            "TopicOwner": 1, "topicName": "news", "subscriptionName": "web", "msgId": "42", "msgBody": "hä",
            "publishTime": 1_797_537_600_u64,
        });
        assert_eq!(body, want);
        let headers = form.headers(&message);
        let agent = headers
            .iter()
            .find(|(name, _)| name == "user-agent")
            .unwrap();
        assert_eq!(agent.1, AGENT_CMQ);
    }

    #[test]
    fn what_is_signed_is_in_the_order_of_names() {
        let members = json!({"Type": "Notification", "Message": "a\nb", "MessageId": "1", "TopicArn": "t", "Timestamp": "now",
            "SignatureVersion": "1", "UnsubscribeURL": "u"});
        let text = signed_text(members.as_object().unwrap());
        assert_eq!(
            text,
            "Message\na\nb\nMessageId\n1\nTimestamp\nnow\nTopicArn\nt\nType\nNotification\n"
        );
        assert_eq!(iso(Millis(1_797_537_600_123)), "2026-12-17T20:00:00.123Z");
        let link = form(Format::Sns, Retry::Policy).link(&[("A", "arn:a b")]);
        assert_eq!(link, "http://b/?A=arn%3Aa%20b");
    }
}
