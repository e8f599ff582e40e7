//! Creating, listing, updating and deleting topics, and publishing to them.
//!
//! As in CMQ, a message that matches no binding is refused. Tags are matched later, on delivery to each subscription, so a message whose
//! tags match no subscription is still accepted.

use serde_json::{Value, json};

use super::error::{self, CmqError};
use super::queues::is_valid_name;
use super::settings::SIZE_BYTES;
use super::{ActionResult, CmqCall, empty_response, respond_with};
use crate::error::uuid;
use leveret_amqp::AMQPValue;
use leveret_amqp::value::long_string;
use leveret_pubsub::topics::{
    Subscription, Topic, TopicMessage, TopicRouting, TopicService, header,
};

/// The maximum number of topics in one response.
const PAGE_SIZE_MAX: u64 = 50;
/// The default maximum message size, in bytes.
const DEFAULT_MESSAGE_SIZE_MAX: u64 = 65_536;
/// How long undeliverable messages of a topic are retained, in seconds.
const RETENTION_S: u64 = 86_400;
/// The maximum number of tags per message or subscription, and of characters per tag.
const TAGS_MAX: usize = 5;
const TAG_MAX: usize = 16;
/// The maximum number of bytes and of dots in a routing key.
const KEY_MAX: usize = 64;
const DOTS_MAX: usize = 15;

/// Returns a resource ID in CMQ's format. No action accepts it as input.
pub fn id(kind: &str, vhost: &str, name: &str) -> String {
    let sum = crc32fast::hash(format!("{vhost}/{name}").as_bytes());
    format!("{kind}-{sum:08x}")
}

impl CmqCall {
    pub fn topic_service(&self) -> TopicService {
        self.queues.topics.service(&self.user, &self.vhost)
    }

    /// Returns and validates the name of a new topic or subscription.
    pub fn new_name(&self, parameter: &str) -> Result<&str, CmqError> {
        let name = self.parameters.require(parameter)?;
        let reason = "it must be a letter followed by letters, digits and -, at most 64 characters";
        let valid = is_valid_name(name).then_some(name);
        valid.ok_or_else(|| CmqError::out_of_range(parameter, reason))
    }

    /// The topic that `topicName` names.
    pub fn topic(&self) -> Result<Topic, CmqError> {
        Ok(self
            .topic_service()
            .topic(self.parameters.require("topicName")?)?)
    }

    fn topic_size(&self) -> Result<Option<u64>, CmqError> {
        self.parameters.number("maxMsgSize", 1024..=SIZE_BYTES)
    }

    /// Parses the list `NAME.n` as tags.
    pub fn tags(&self, name: &str) -> Result<Vec<String>, CmqError> {
        let tags = self.parameters.list(name, TAGS_MAX)?;
        let valid = |tag: &&str| (1..=TAG_MAX).contains(&tag.chars().count());
        match tags.iter().all(valid) {
            true => Ok(tags.into_iter().map(str::to_owned).collect()),
            false => Err(CmqError::out_of_range(name, "a tag has 1 to 16 characters")),
        }
    }

    pub async fn create_topic(&self) -> ActionResult {
        let name = self.new_name("topicName")?.to_owned();
        let kind = self.parameters.number("filterType", 1..=2)?;
        let topic = Topic {
            name,
            routing: match kind {
                Some(2) => TopicRouting::Keys,
                _ => TopicRouting::Tags,
            },
            size_max: Some(self.topic_size()?.unwrap_or(DEFAULT_MESSAGE_SIZE_MAX)),
            ..Topic::default()
        };
        let topic = self.topic_service().create(topic).await?;
        respond_with(json!({"topicId": id("topic", &self.vhost, &topic.name)}))
    }

    pub async fn set_topic_attributes(&self) -> ActionResult {
        let (topic, size) = (self.topic()?, self.topic_size()?);
        let change = |topic: &mut Topic| topic.size_max = size.or(topic.size_max);
        self.topic_service()
            .update_topic(&topic.name, change)
            .await?;
        empty_response()
    }

    pub async fn get_topic_attributes(&self) -> ActionResult {
        let (topic, topic_service) = (self.topic()?, self.topic_service());
        let subscriptions = topic_service.subscriptions(&topic.name)?;
        let topology = self.queues.node.topology();
        let pipes = topology.read(|topology| {
            let pipes = subscriptions.iter().map(Subscription::queue_name);
            let pipes = pipes.filter_map(|pipe| topology.queue(&self.vhost, &pipe).cloned());
            pipes.collect::<Vec<_>>()
        });
        let waiting = self.queues.services.queue_stats(&pipes).await;
        let waiting = waiting.iter().map(|stats| stats.ready + stats.unsettled);
        respond_with(json!({
            "msgCount": waiting.sum::<u64>(),
            "maxMsgSize": topic.size_max.unwrap_or(SIZE_BYTES),
            "msgRetentionSeconds": RETENTION_S,
            "createTime": topic.created.0 / 1000,
            "lastModifyTime": topic.modified.0 / 1000,
            "filterType": match topic.routing {
                TopicRouting::Tags => 1,
                TopicRouting::Keys => 2,
            },
        }))
    }

    pub async fn delete_topic(&self) -> ActionResult {
        let topic = self.topic()?;
        self.topic_service()
            .delete_topic(&topic.name, false)
            .await?;
        empty_response()
    }

    pub fn list_topics(&self) -> ActionResult {
        let (offset, limit) = self.page(PAGE_SIZE_MAX)?;
        let search_word = self.parameters.text("searchWord").unwrap_or_default();
        let mut topics = self.topic_service().topics();
        topics.retain(|topic| topic.name.contains(search_word));
        let rows = topics.iter().skip(offset).take(limit).map(|topic| {
            let id = id("topic", &self.vhost, &topic.name);
            json!({"topicId": id, "topicName": topic.name})
        });
        respond_with(json!({"totalCount": topics.len(), "topicList": rows.collect::<Value>()}))
    }

    /// Publishes one message or a batch to a topic, and responds once all are confirmed.
    pub async fn publish(&self) -> ActionResult {
        let (topic, bodies) = (self.topic()?, self.bodies()?);
        let key = self.parameters.text("routingKey").unwrap_or_default();
        if key.len() > KEY_MAX || key.matches('.').count() > DOTS_MAX {
            let reason = "it may have at most 64 bytes and 15 dots";
            return Err(CmqError::out_of_range("routingKey", reason));
        }
        if topic.routing == TopicRouting::Keys && key.is_empty() {
            return Err(CmqError::new(
                error::MISSING_ROUTING_KEY,
                "parameters lack of routingKey",
            ));
        }
        let mut headers = self.headers();
        let tags = self.tags("msgTag")?;
        if !tags.is_empty() {
            let list: Vec<AMQPValue> = tags.iter().map(|tag| long_string(tag)).collect();
            headers.insert(header::TAGS.into(), AMQPValue::FieldArray(list.into()));
        }
        let mut posts = Vec::new();
        for body in bodies {
            self.check_body(body, topic.size_max.unwrap_or(SIZE_BYTES))?;
            posts.push(TopicMessage {
                id: uuid(),
                routing_key: key.to_owned(),
                headers: headers.clone(),
                body: bytes::Bytes::copy_from_slice(body.as_bytes()),
            });
        }
        let ids: Vec<String> = posts.iter().map(|post| post.id.clone()).collect();
        let topic_service = self.topic_service();
        for sent in topic_service.publish(&topic.name, posts, |_, _| {}).await? {
            if !sent? {
                return Err(match topic_service.subscriptions(&topic.name)?.is_empty() {
                    true => CmqError::new(error::NO_SUBSCRIBERS, "topic has no subscription"),
                    false if topic.routing == TopicRouting::Tags => CmqError::new(
                        error::NO_MATCH,
                        "every subscribed queue is missing or has a smaller maxMsgSize",
                    ),
                    false => CmqError::new(error::NO_MATCH, "no bindingKey matches routingKey"),
                });
            }
        }
        self.respond_with_ids(&ids)
    }
}
