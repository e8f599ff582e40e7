//! Formats messages for endpoints, with the headers and JSON of CMQ and SNS.
//!
//! A message is identical on every attempt, except for the request ID. A body that is not UTF-8 is base64-encoded in JSON.

use std::collections::BTreeMap;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::{HeaderName, HeaderValue};
use serde_json::{Map, Value, json};

use super::message::PushMessage;
use super::sign::{Signer, SigningError};
use crate::topics::{DeliveryFormat, Subscription, Topics, header};
use leveret_amqp::attributes::{Attribute, TRACE, string_header};
use leveret_base::text::percent_encode;
use leveret_base::uuid::uuid;
use leveret_base::{TimeFormat, Timestamp, UtcTime};
use leveret_core::fifo::SEQUENCE;

/// The `User-Agent` values that CMQ and SNS send.
pub const AGENT_CMQ: &str = "Qcloud Notification Service Agent";
pub const AGENT_SNS: &str = "Amazon Simple Notification Service Agent";

/// Formats the messages of one subscription.
pub struct MessageFormatter {
    /// The subscription.
    pub subscription: Subscription,
    /// The region used in ARNs.
    pub region: String,
    /// The topic's display name, which e-mails and text messages show as their sender.
    pub display_name: Option<String>,
    /// The vhost's account number.
    pub account: String,
    /// The SNS signature version, 1 or 2.
    pub signature_version: u8,
    /// Overrides SNS's default content type.
    pub content_type: Option<String>,
}

/// Formats a time as in `2026-12-17T20:00:00.000Z`.
fn iso_timestamp(moment: Timestamp) -> String {
    UtcTime(Duration::from_millis(moment.0), TimeFormat::Rfc3339Millis).to_string()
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

/// Builds the string to sign: the name and value of each signed field on separate lines, sorted by name.
fn string_to_sign(fields: &Map<String, Value>) -> String {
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
        let value = fields.get(name)?.as_str()?;
        Some(format!("{name}\n{value}\n"))
    });
    lines.collect()
}

impl MessageFormatter {
    fn topic_arn(&self) -> String {
        Topics::arn(&self.region, &self.account, &self.subscription.topic)
    }

    fn arn(&self) -> String {
        format!("{}:{}", self.topic_arn(), self.subscription.name)
    }

    fn link(&self, parameters: &[(&str, &str)]) -> String {
        let pairs = parameters.iter();
        let pairs = pairs.map(|(name, value)| format!("{name}={}", percent_encode(value)));
        let pairs: Vec<String> = pairs.collect();
        format!("{}/?{}", self.subscription.base_url, pairs.join("&"))
    }

    /// Returns the body of a message in the subscription's format.
    ///
    /// # Errors
    /// Signing failed.
    pub async fn body(
        &self,
        message: &PushMessage,
        signer: &Signer,
    ) -> Result<Bytes, SigningError> {
        let content = message.body_for(self.subscription.sns_protocol());
        match self.subscription.format {
            _ if message.token.is_some() => self.notification(message, &content, signer).await,
            DeliveryFormat::Plain => Ok(content),
            DeliveryFormat::Cmq => Ok(self.cmq_body(message, &content)),
            DeliveryFormat::Sns => self.notification(message, &content, signer).await,
        }
    }

    fn cmq_body(&self, message: &PushMessage, content: &Bytes) -> Bytes {
        let subscription = &self.subscription;
        let owner: u64 = self.account.parse().unwrap_or_default();
        let body = json!({
            "TopicOwner": owner,
            "topicName": subscription.topic,
            "subscriptionName": subscription.name,
            "msgId": message.id,
            "msgBody": text(content),
            "publishTime": message.published.0 / 1000,
        });
        body.to_string().into()
    }

    /// Returns the subject and text of the e-mail for a message.
    #[must_use]
    pub fn email_content(&self, message: &PushMessage) -> (String, String) {
        let content = text(&message.body_for(self.subscription.sns_protocol()));
        let topic = &self.subscription.topic;
        let fields = self.fields(message, &content);
        let field = |name: &str| fields.get(name).and_then(Value::as_str);
        match field("SubscribeURL") {
            Some(link) => {
                let subject = match message.unsubscribed {
                    false => format!("Confirm your subscription to {topic}"),
                    true => format!("You have unsubscribed from {topic}"),
                };
                (subject, format!("{content}\n\nSubscribeURL: {link}\n"))
            }
            None => {
                let subject = field("Subject").map(str::to_owned);
                let link = field("UnsubscribeURL").unwrap_or_default();
                let text = format!("{content}\n\n--\nTo unsubscribe from {topic}:\n{link}\n");
                (
                    subject.unwrap_or_else(|| format!("Message from {topic}")),
                    text,
                )
            }
        }
    }

    /// Returns the text of the SMS for a message. As in SNS, it starts with the topic's display name.
    #[must_use]
    pub fn sms_text(&self, message: &PushMessage) -> String {
        let content = text(&message.body_for(self.subscription.sns_protocol()));
        match &self.display_name {
            Some(name) => format!("{name}> {content}"),
            None => content,
        }
    }

    async fn notification(
        &self,
        message: &PushMessage,
        content: &Bytes,
        signer: &Signer,
    ) -> Result<Bytes, SigningError> {
        let mut fields = self.fields(message, &text(content));
        match self.subscription.is_fifo() {
            true => {
                let number = string_header(&message.headers, SEQUENCE).unwrap_or_default();
                fields.insert("SequenceNumber".to_owned(), number.into());
            }
            false => self.sign(&mut fields, signer).await?,
        }
        let attributes = message.attributes();
        if !attributes.is_empty() && message.token.is_none() {
            let attributes = attributes.iter();
            let attributes = attributes.map(|(name, one)| (name.clone(), attribute(one)));
            let attributes: BTreeMap<String, Value> = attributes.collect();
            fields.insert("MessageAttributes".to_owned(), json!(attributes));
        }
        Ok(Value::Object(fields).to_string().into())
    }

    /// Returns the fields of an SNS notification, without the signature.
    fn fields(&self, message: &PushMessage, content: &str) -> Map<String, Value> {
        let topic = self.topic_arn();
        let mut fields = Map::new();
        let mut put = |name: &str, value: String| fields.insert(name.to_owned(), value.into());
        put("MessageId", message.id.clone());
        put("TopicArn", topic.clone());
        put("Message", content.to_owned());
        put("Timestamp", iso_timestamp(message.published));
        put("Type", message.sns_type().to_owned());
        match &message.token {
            Some(token) => {
                put("Token", token.clone());
                let action = ("Action", "ConfirmSubscription");
                let link = [action, ("TopicArn", &topic), ("Token", token)];
                put("SubscribeURL", self.link(&link));
            }
            None => {
                if let Some(subject) = string_header(&message.headers, header::SUBJECT) {
                    put("Subject", subject);
                }
                let link = [("Action", "Unsubscribe"), ("SubscriptionArn", &self.arn())];
                put("UnsubscribeURL", self.link(&link));
            }
        }
        fields
    }

    async fn sign(
        &self,
        fields: &mut Map<String, Value>,
        signer: &Signer,
    ) -> Result<(), SigningError> {
        let version = self.signature_version;
        let signature = signer.sign(version, string_to_sign(fields)).await?;
        let certificate = signer.key().await?.certificate_file_name();
        let certificate = format!("{}/{certificate}", self.subscription.base_url);
        for (name, text) in [
            ("SignatureVersion", version.to_string()),
            ("Signature", signature),
            ("SigningCertURL", certificate),
        ] {
            fields.insert(name.to_owned(), text.into());
        }
        Ok(())
    }

    /// Returns the HTTP request headers for a message. Values that are not valid in a header are left out.
    #[must_use]
    pub fn headers(&self, message: &PushMessage) -> Vec<(HeaderName, HeaderValue)> {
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
            let value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
            Some((HeaderName::from_static(name), value))
        });
        named.collect()
    }

    fn sns_headers(&self, message: &PushMessage) -> Vec<(&'static str, String)> {
        let own = self.content_type.clone();
        let content_type = own.unwrap_or_else(|| "text/plain; charset=UTF-8".to_owned());
        let mut headers = vec![
            ("content-type", content_type),
            ("user-agent", AGENT_SNS.to_owned()),
            ("x-amz-sns-message-type", message.sns_type().to_owned()),
            ("x-amz-sns-message-id", message.id.clone()),
            ("x-amz-sns-topic-arn", self.topic_arn()),
        ];
        if message.token.is_none() {
            headers.push(("x-amz-sns-subscription-arn", self.arn()));
            headers.extend(
                string_header(&message.headers, TRACE).map(|trace| ("x-amzn-trace-id", trace)),
            );
            if self.subscription.format == DeliveryFormat::Plain {
                headers.push(("x-amz-sns-rawdelivery", "true".to_owned()));
            }
        }
        headers
    }
}

#[cfg(test)]
mod test {
    use leveret_amqp::AMQPValue;

    use super::*;
    use crate::topics::{RetryStrategy, SubscriptionProtocol};

    fn formatter(format: DeliveryFormat, retry: RetryStrategy) -> MessageFormatter {
        MessageFormatter {
            subscription: Subscription {
                topic: "news".to_owned(),
                name: "web".to_owned(),
                protocol: SubscriptionProtocol::Http,
                endpoint: "http://127.0.0.1/".to_owned(),
                format,
                retry,
                base_url: "http://b".to_owned(),
                ..Subscription::default()
            },
            region: "us-east-1".to_owned(),
            display_name: None,
            account: "000000000001".to_owned(),
            signature_version: 1,
            content_type: None,
        }
    }

    #[test]
    fn cmq_format_has_its_json_body_and_user_agent() {
        let message = PushMessage {
            id: "42".to_owned(),
            published: Timestamp(1_797_537_600_123),
            ..PushMessage::default()
        };
        let formatter = formatter(DeliveryFormat::Cmq, RetryStrategy::Decay);
        let body = formatter.cmq_body(&message, &Bytes::from_static("hä".as_bytes()));
        let body: Value = serde_json::from_slice(&body).unwrap();
        let expected = json!({
            "TopicOwner": 1, "topicName": "news", "subscriptionName": "web", "msgId": "42", "msgBody": "hä",
            "publishTime": 1_797_537_600_u64,
        });
        assert_eq!(body, expected);
        let headers = formatter.headers(&message);
        let agent = headers
            .iter()
            .find(|(name, _)| name == "user-agent")
            .unwrap();
        assert_eq!(agent.1, AGENT_CMQ);
    }

    #[test]
    fn cmq_tag_header_keeps_text_that_is_not_ascii() {
        let mut message = PushMessage::default();
        let tags = ["订单", "b"].map(|tag| AMQPValue::LongString(tag.into()));
        let tags = AMQPValue::FieldArray(tags.to_vec().into());
        message.headers.insert(header::TAGS.into(), tags);
        let headers = formatter(DeliveryFormat::Cmq, RetryStrategy::Decay).headers(&message);
        let found = headers.iter().find(|(name, _)| name == "x-cmq-message-tag");
        assert_eq!(found.unwrap().1.as_bytes(), "订单, b".as_bytes());
    }

    #[test]
    fn signed_fields_are_sorted_by_name() {
        let fields = json!({"Type": "Notification", "Message": "a\nb", "MessageId": "1", "TopicArn": "t", "Timestamp": "now",
            "SignatureVersion": "1", "UnsubscribeURL": "u"});
        let text = string_to_sign(fields.as_object().unwrap());
        assert_eq!(
            text,
            "Message\na\nb\nMessageId\n1\nTimestamp\nnow\nTopicArn\nt\nType\nNotification\n"
        );
        assert_eq!(
            iso_timestamp(Timestamp(1_797_537_600_123)),
            "2026-12-17T20:00:00.123Z"
        );
        let link = formatter(DeliveryFormat::Sns, RetryStrategy::Policy).link(&[("A", "arn:a b")]);
        assert_eq!(link, "http://b/?A=arn%3Aa%20b");
    }
}
