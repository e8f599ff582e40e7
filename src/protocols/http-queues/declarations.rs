//! Creates the queues and topics that the configuration declares.
//!
//! Each step is an ordinary SQS or SNS action that skips only the signature check, so the same rules apply as for a client. All steps are
//! idempotent, because every node runs them at every start.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Request;
use serde_json::json;
use tokio::time::Instant;

use super::QueueApi;
use super::access::holder_without_key;
use super::listener::dispatch_request;
use super::signer_cache::KeyHolder;
use super::wire::{QueueRequest, SNS_VERSION, SQS_VERSION};
use leveret_base::text::percent_encode;
use leveret_pubsub::topics::{FIFO_SUFFIX, SubscriptionProtocol};

/// The time for which actions are retried while the cluster is unavailable.
const RETRY_LIMIT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The queues and topics to create at startup.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Declarations {
    /// The queues.
    pub queues: Vec<DeclaredSqsQueue>,
    /// The topics.
    pub topics: Vec<DeclaredSnsTopic>,
}

/// An SQS queue in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredSqsQueue {
    /// Its name. A name that ends in `.fifo` makes it a FIFO queue.
    pub name: String,
    /// Attributes, as `CreateQueue` takes them.
    pub attributes: BTreeMap<String, String>,
    /// The name of the dead-letter queue, and the number of receives after which a message moves there.
    pub dead_letter: Option<(String, u64)>,
}

/// An SNS topic in the configuration.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredSnsTopic {
    /// Its name. A name that ends in `.fifo` makes it a FIFO topic.
    pub name: String,
    /// Attributes, as `CreateTopic` takes them.
    pub attributes: BTreeMap<String, String>,
    /// The names of the queues that subscribe to it.
    pub queues: Vec<String>,
    /// The attributes of those subscriptions, as `Subscribe` takes them.
    pub subscription_attributes: BTreeMap<String, String>,
}

/// A declared queue or topic could not be created.
#[derive(Debug, thiserror::Error)]
#[error("cannot create the configured {object}: {reason}")]
pub struct DeclarationError {
    object: String,
    reason: String,
    /// The cause is an unavailable cluster, not the configuration.
    pub is_temporary: bool,
}

type Parameters = Vec<(String, String)>;

struct Declarer {
    api: Arc<QueueApi>,
    holder: KeyHolder,
    deadline: Instant,
}

fn parameters<const N: usize>(pairs: [(&str, &str); N]) -> Parameters {
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into()
}

/// Appends attributes as the numbered parameters `PREFIX.N.NAME` and `PREFIX.N.VALUE`.
fn add_attributes(
    to: &mut Parameters,
    [prefix, name, value]: [&str; 3],
    attributes: &BTreeMap<String, String>,
) {
    for (number, attribute) in (1..).zip(attributes) {
        to.push((format!("{prefix}.{number}.{name}"), attribute.0.clone()));
        to.push((format!("{prefix}.{number}.{value}"), attribute.1.clone()));
    }
}

/// Returns the text of the first element with this name in one of the API's own responses.
fn element(xml: &str, name: &str) -> String {
    let text = xml
        .split_once(&format!("<{name}>"))
        .and_then(|(_, rest)| rest.split_once('<'));
    let text = text.map_or("", |(text, _)| text);
    let text = text
        .replace("&quot;", "\"")
        .replace("&lt;", "<")
        .replace("&gt;", ">");
    text.replace("&amp;", "&")
}

impl QueueApi {
    /// Creates the missing queues, topics and subscriptions as `user` in `vhost`, and sets the declared attributes of existing ones.
    ///
    /// # Errors
    /// The first action that was refused.
    pub async fn declare(
        self: &Arc<Self>,
        declarations: &Declarations,
        user: &str,
        vhost: &str,
    ) -> Result<(), DeclarationError> {
        let user = self.node.access_key_user(user);
        let declarer = Declarer {
            api: Arc::clone(self),
            holder: holder_without_key(user, vhost, &self.options.region),
            deadline: Instant::now() + RETRY_LIMIT,
        };
        // Queues may name each other as dead-letter queues, so all of them must exist before any attribute is set.
        for queue in &declarations.queues {
            declarer.create_queue(&queue.name).await?;
        }
        for queue in &declarations.queues {
            declarer.configure_queue(queue).await?;
        }
        for topic in &declarations.topics {
            declarer.declare_topic(topic).await?;
        }
        Ok(())
    }
}

impl Declarer {
    /// Performs an action and returns its XML response. `object` names the queue or topic in an error.
    async fn call(
        &self,
        object: &str,
        version: &str,
        action: &str,
        mut fields: Parameters,
    ) -> Result<String, DeclarationError> {
        fields.extend(parameters([("Action", action), ("Version", version)]));
        let fields = fields
            .iter()
            .map(|(name, value)| format!("{name}={}", percent_encode(value)));
        let form = fields.collect::<Vec<_>>().join("&");
        loop {
            let (parts, ()) = Request::new(()).into_parts();
            let mut request = QueueRequest::new(
                parts,
                form.clone().into(),
                "http",
                (Ipv4Addr::LOCALHOST, 0).into(),
            );
            "localhost:9324".clone_into(&mut request.host);
            request.authenticated = Some(Box::new(self.holder.clone()));
            let response = dispatch_request(Arc::clone(&self.api), request).await;
            let status = response.status();
            let body = axum::body::to_bytes(response.into_body(), RESPONSE_BYTES_MAX).await;
            let body = String::from_utf8_lossy(&body.unwrap_or_default()).into_owned();
            if status.is_success() {
                return Ok(body);
            }
            if !status.is_server_error() || Instant::now() >= self.deadline {
                return Err(DeclarationError {
                    object: object.to_owned(),
                    reason: element(&body, "Message"),
                    is_temporary: status.is_server_error(),
                });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    async fn create_queue(&self, name: &str) -> Result<(), DeclarationError> {
        let mut fields = parameters([("QueueName", name)]);
        if name.ends_with(FIFO_SUFFIX) {
            fields.extend(parameters([
                ("Attribute.1.Name", "FifoQueue"),
                ("Attribute.1.Value", "true"),
            ]));
        }
        let object = format!("queue '{name}'");
        self.call(&object, SQS_VERSION, "CreateQueue", fields)
            .await
            .map(drop)
    }

    async fn configure_queue(&self, queue: &DeclaredSqsQueue) -> Result<(), DeclarationError> {
        let mut attributes = queue.attributes.clone();
        if let Some((target, receives)) = &queue.dead_letter {
            let policy =
                json!({"deadLetterTargetArn": self.queue_arn(target), "maxReceiveCount": receives});
            attributes.insert("RedrivePolicy".to_owned(), policy.to_string());
        }
        if attributes.is_empty() {
            return Ok(());
        }
        let object = format!("queue '{}'", queue.name);
        let url = percent_encode(&queue.name);
        let mut fields = parameters([("QueueName", &queue.name), ("QueueUrl", &url)]);
        add_attributes(&mut fields, ["Attribute", "Name", "Value"], &attributes);
        // This succeeds without a write if the queue already has the attributes.
        if self
            .call(&object, SQS_VERSION, "CreateQueue", fields.clone())
            .await
            .is_err()
        {
            self.call(&object, SQS_VERSION, "SetQueueAttributes", fields)
                .await?;
        }
        Ok(())
    }

    fn queue_arn(&self, name: &str) -> String {
        self.api.queue_arn(&self.holder.vhost, name)
    }

    async fn declare_topic(&self, topic: &DeclaredSnsTopic) -> Result<(), DeclarationError> {
        let object = &format!("topic '{}'", topic.name);
        let mut fields = parameters([("Name", &topic.name)]);
        if topic.name.ends_with(FIFO_SUFFIX) {
            fields.extend(parameters([
                ("Attributes.entry.1.key", "FifoTopic"),
                ("Attributes.entry.1.value", "true"),
            ]));
        }
        let arn = &element(
            &self
                .call(object, SNS_VERSION, "CreateTopic", fields)
                .await?,
            "TopicArn",
        );
        for (name, value) in topic
            .attributes
            .iter()
            .filter(|(name, _)| *name != "FifoTopic")
        {
            let fields = parameters([
                ("TopicArn", arn),
                ("AttributeName", name),
                ("AttributeValue", value),
            ]);
            self.call(object, SNS_VERSION, "SetTopicAttributes", fields)
                .await?;
        }
        for queue in &topic.queues {
            self.subscribe(topic, arn, queue).await?;
        }
        Ok(())
    }

    async fn subscribe(
        &self,
        topic: &DeclaredSnsTopic,
        topic_arn: &str,
        queue: &str,
    ) -> Result<(), DeclarationError> {
        let object = &format!("subscription of queue '{queue}' to topic '{}'", topic.name);
        let service = self
            .api
            .topics
            .service(&self.holder.user, &self.holder.vhost);
        let existing = || {
            let all = service
                .subscriptions(&topic.name)
                .unwrap_or_default()
                .into_iter();
            let of_queue = all
                .filter(|one| one.protocol == SubscriptionProtocol::Queue && one.endpoint == queue);
            let mut names: Vec<String> = of_queue.map(|one| one.name).collect();
            names.sort();
            names
        };
        let is_new = existing().is_empty();
        if is_new {
            let mut fields = parameters([
                ("TopicArn", topic_arn),
                ("Protocol", "sqs"),
                ("Endpoint", &self.queue_arn(queue)),
            ]);
            add_attributes(
                &mut fields,
                ["Attributes.entry", "key", "value"],
                &topic.subscription_attributes,
            );
            self.call(object, SNS_VERSION, "Subscribe", fields).await?;
        }
        // Nodes that start together may each have subscribed. All of them keep the first subscription by name.
        for (index, name) in existing().iter().enumerate() {
            let arn = &format!("{topic_arn}:{name}");
            if index > 0 {
                // Another node may be removing it too.
                drop(service.unsubscribe(&topic.name, name).await);
            } else if !is_new {
                // In reverse, so that `FilterPolicyScope` is set before the `FilterPolicy` that depends on it.
                for (name, value) in topic.subscription_attributes.iter().rev() {
                    let fields = parameters([
                        ("SubscriptionArn", arn),
                        ("AttributeName", name),
                        ("AttributeValue", value),
                    ]);
                    let changed = self
                        .call(object, SNS_VERSION, "SetSubscriptionAttributes", fields)
                        .await;
                    if existing().iter().any(|kept| arn.ends_with(kept)) {
                        changed?;
                    }
                }
            }
        }
        Ok(())
    }
}
