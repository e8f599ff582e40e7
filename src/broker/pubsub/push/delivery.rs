//! One attempt to deliver messages to an endpoint: a queue, a URL, an e-mail address or a phone number.
//!
//! A forwarded message is published as the operator, to exactly one queue. Its headers cannot send copies elsewhere or delay it again, but
//! the queue's own delay and size limit apply.

use bytes::Bytes;
use http::StatusCode;

use super::PushService;
use super::drain::DeliveryResult;
use super::mail::Email;
use super::message::PushMessage;
use super::order::forward_in_order;
use super::plan::DeliveryPlan;
use super::sms::TEXT_CHARS_MAX;
use crate::persistent_properties;
use crate::topics::{DeliveryFormat, Subscription, SubscriptionProtocol};
use leveret_amqp::RawProperties;
use leveret_base::ErrorCode;
use leveret_core::{
    DirectClient, LONG_CONFIRM_TIMEOUT, MessageOrigin, Publication, PublishFailure, fifo,
};

/// Delivers messages according to one plan.
pub struct DeliveryAttempt<'a> {
    pub shared: &'a PushService,
    pub direct: DirectClient,
    pub plan: &'a DeliveryPlan,
}

impl DeliveryAttempt<'_> {
    fn subscription(&self) -> &Subscription {
        &self.plan.form.subscription
    }

    /// Delivers the messages, and returns their results in the same order.
    pub async fn deliver(&self, messages: Vec<&PushMessage>) -> Vec<DeliveryResult> {
        let mut results = Vec::with_capacity(messages.len());
        match self.subscription().protocol {
            _ if messages.is_empty() => {}
            SubscriptionProtocol::Queue if self.subscription().is_fifo() => {
                results = forward_in_order(messages, |round| self.forward(round)).await;
            }
            SubscriptionProtocol::Queue => results = self.forward(messages).await,
            protocol => {
                for message in messages {
                    results.push(match protocol {
                        SubscriptionProtocol::Mail => self.mail(message).await,
                        SubscriptionProtocol::Sms => self.sms(message).await,
                        _ => self.push(message).await,
                    });
                }
            }
        }
        results
    }

    /// Builds the publication that forwards a message to a queue.
    pub async fn publication(
        &self,
        message: &PushMessage,
        queue: &str,
    ) -> Result<Publication, String> {
        let body = self.plan.form.body(message, &self.shared.signer).await;
        let body = body.map_err(|error| error.to_string())?;
        let properties = match self.subscription().format {
            DeliveryFormat::Plain => forwarded_properties(&message.properties),
            DeliveryFormat::Cmq | DeliveryFormat::Sns => {
                persistent_properties(message.envelope_headers(), message.id.clone())
            }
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
        let scope = self.direct.queue(queue);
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
        let answers = self
            .direct
            .publish_all(MessageOrigin::Broker, &publications, LONG_CONFIRM_TIMEOUT)
            .await;
        let answers = answers
            .into_iter()
            .map(|answer| publish_result(queue, answer));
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
            sender_name: self.plan.form.display_name.as_deref(),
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
            Ok(status) => self.status_result("endpoint", status),
            Err(error) => DeliveryResult::Failed(error.to_string()),
        }
    }

    async fn sms(&self, message: &PushMessage) -> DeliveryResult {
        let gateway = &self.shared.options.sms;
        let Some(url) = gateway.url() else {
            return DeliveryResult::Failed("leveret.sms.url is not set".to_owned());
        };
        let text = self.plan.form.sms_text(message);
        if text.chars().count() > TEXT_CHARS_MAX {
            return DeliveryResult::PermanentFailure(format!(
                "the text is longer than {TEXT_CHARS_MAX} characters"
            ));
        }
        let Some((headers, body)) =
            gateway.request(&self.subscription().endpoint, &text, &message.id)
        else {
            return DeliveryResult::PermanentFailure(
                "the endpoint is not a phone number".to_owned(),
            );
        };
        match self.shared.client.post(url, headers, body).await {
            // The gateway refused the broker's credentials, not the message.
            Ok(status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)) => {
                DeliveryResult::Failed(format!(
                    "the SMS gateway answered {}; check its credentials",
                    status.as_u16()
                ))
            }
            Ok(status) => self.status_result("SMS gateway", status),
            Err(error) => DeliveryResult::Failed(format!("the SMS gateway: {error}")),
        }
    }

    fn status_result(&self, server: &str, status: StatusCode) -> DeliveryResult {
        if status.is_success() {
            return DeliveryResult::Delivered;
        }
        let why = format!("the {server} answered {}", status.as_u16());
        // SNS treats a 4xx response other than 429 as a permanent failure.
        let permanent = status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS;
        match permanent && self.subscription().is_sns() {
            true => DeliveryResult::PermanentFailure(why),
            false => DeliveryResult::Failed(why),
        }
    }
}

/// Removes the headers that would copy or delay a forwarded message.
fn forwarded_properties(properties: &RawProperties) -> RawProperties {
    properties.without_header(b"CC").without_header(b"x-delay")
}

/// Classifies the outcome of a publish to a queue.
pub fn publish_result(queue: &str, outcome: Result<bool, PublishFailure>) -> DeliveryResult {
    match outcome {
        Ok(true) | Err(PublishFailure::Duplicate) => DeliveryResult::Delivered,
        Ok(false) => DeliveryResult::PermanentFailure(format!("there is no queue '{queue}'")),
        // The queue does not accept this message, for example because of its size.
        Err(PublishFailure::Error(error)) if error.code == ErrorCode::PreconditionFailed => {
            DeliveryResult::PermanentFailure(error.text)
        }
        Err(PublishFailure::Error(error)) => DeliveryResult::Failed(error.text),
        Err(PublishFailure::Nack) => DeliveryResult::Failed("the queue is full".to_owned()),
        Err(PublishFailure::Timeout(text)) => DeliveryResult::Failed(text),
    }
}
