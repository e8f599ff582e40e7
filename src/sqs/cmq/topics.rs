//! Topics are made, listed, changed and deleted, and messages published to them.
//!
//! A message that nothing is bound for is refused, as CMQ does it. Tags are compared later, when it is taken for a subscription: one
//! whose tags nobody wants is published all the same.

use serde_json::{Value, json};

use super::fault::{self, Fault};
use super::queues::is_name;
use super::settings::SIZE_BYTES;
use super::{Answer, Call, done, said};
use crate::error::uuid;
use leveret_amqp::{AMQPValue, FieldArray, LongString};
use leveret_pubsub::topics::{Desk, Post, Routing, Subscription, Topic, header};

/// Topics in one answer, at most.
const LISTED_MAX: u64 = 50;
/// Bytes of a message, if nobody says.
const SIZE_INITIAL: u64 = 65_536;
/// How long messages of a topic are kept that an endpoint does not take, in seconds.
const RETENTION_S: u64 = 86_400;
/// Tags of a message or a subscription, and characters of one.
const TAGS_MAX: usize = 5;
const TAG_MAX: usize = 16;
/// Bytes and dots of a routing key.
const KEY_MAX: usize = 64;
const DOTS_MAX: usize = 15;

/// Texts of CMQ's form, which no call takes.
pub fn id(kind: &str, vhost: &str, name: &str) -> String {
    let sum = crc32fast::hash(format!("{vhost}/{name}").as_bytes());
    format!("{kind}-{sum:08x}")
}

impl Call {
    pub fn desk(&self) -> Desk {
        self.queues.topics.desk(&self.user, &self.vhost)
    }

    /// A name of something new.
    pub fn new_name(&self, parameter: &str) -> Result<&str, Fault> {
        let name = self.parameters.need(parameter)?;
        let why = "it is a letter, then letters, digits and -, at most 64";
        let good = is_name(name).then_some(name);
        good.ok_or_else(|| Fault::range(parameter, why))
    }

    /// The topic that `topicName` names.
    pub fn topic(&self) -> Result<Topic, Fault> {
        Ok(self.desk().topic(self.parameters.need("topicName")?)?)
    }

    fn topic_size(&self) -> Result<Option<u64>, Fault> {
        self.parameters.number("maxMsgSize", 1024..=SIZE_BYTES)
    }

    /// `NAME.n` as tags.
    pub fn tags(&self, name: &str) -> Result<Vec<String>, Fault> {
        let tags = self.parameters.list(name, TAGS_MAX)?;
        let good = |tag: &&str| (1..=TAG_MAX).contains(&tag.chars().count());
        match tags.iter().all(good) {
            true => Ok(tags.into_iter().map(str::to_owned).collect()),
            false => Err(Fault::range(name, "a tag has 1 to 16 characters")),
        }
    }

    pub async fn create_topic(&self) -> Answer {
        let name = self.new_name("topicName")?.to_owned();
        let kind = self.parameters.number("filterType", 1..=2)?;
        let topic = Topic {
            name,
            routing: match kind {
                Some(2) => Routing::Keys,
                _ => Routing::Tags,
            },
            size_max: Some(self.topic_size()?.unwrap_or(SIZE_INITIAL)),
            ..Topic::default()
        };
        let topic = self.desk().create(topic).await?;
        said(json!({"topicId": id("topic", &self.vhost, &topic.name)}))
    }

    pub async fn set_topic_attributes(&self) -> Answer {
        let (topic, size) = (self.topic()?, self.topic_size()?);
        let change = |topic: &mut Topic| topic.size_max = size.or(topic.size_max);
        self.desk().change_topic(&topic.name, change).await?;
        done()
    }

    pub async fn get_topic_attributes(&self) -> Answer {
        let (topic, desk) = (self.topic()?, self.desk());
        let subscriptions = desk.subscriptions(&topic.name)?;
        let topology = &self.queues.node.cluster.topology;
        let pipes = topology.read(|topology| {
            let pipes = subscriptions.iter().map(Subscription::pipe);
            let pipes = pipes.filter_map(|pipe| topology.queue(&self.vhost, &pipe).cloned());
            pipes.collect::<Vec<_>>()
        });
        let waiting = self.queues.all_figures(&pipes).await;
        let waiting = waiting.iter().map(|stats| stats.ready + stats.unsettled);
        said(json!({
            "msgCount": waiting.sum::<u64>(),
            "maxMsgSize": topic.size_max.unwrap_or(SIZE_BYTES),
            "msgRetentionSeconds": RETENTION_S,
            "createTime": topic.created.0 / 1000,
            "lastModifyTime": topic.modified.0 / 1000,
            "filterType": match topic.routing {
                Routing::Tags => 1,
                Routing::Keys => 2,
            },
        }))
    }

    pub async fn delete_topic(&self) -> Answer {
        let topic = self.topic()?;
        self.desk().delete_topic(&topic.name, false).await?;
        done()
    }

    pub fn list_topics(&self) -> Answer {
        let (offset, limit) = self.page(LISTED_MAX)?;
        let word = self.parameters.text("searchWord").unwrap_or_default();
        let mut topics = self.desk().topics();
        topics.retain(|topic| topic.name.contains(word));
        let rows = topics.iter().skip(offset).take(limit).map(|topic| {
            let id = id("topic", &self.vhost, &topic.name);
            json!({"topicId": id, "topicName": topic.name})
        });
        said(json!({"totalCount": topics.len(), "topicList": rows.collect::<Value>()}))
    }

    /// Publishes bodies to the topic; their ids, when all are safe.
    async fn post(&self, topic: &Topic, bodies: &[&str]) -> Result<Vec<String>, Fault> {
        let key = self.parameters.text("routingKey").unwrap_or_default();
        if key.len() > KEY_MAX || key.matches('.').count() > DOTS_MAX {
            let why = "it has at most 64 bytes and 15 dots";
            return Err(Fault::range("routingKey", why));
        }
        if topic.routing == Routing::Keys && key.is_empty() {
            return Err(Fault::new(
                fault::NO_KEY_GIVEN,
                "parameters lack of routingKey",
            ));
        }
        let mut headers = self.headers();
        let tags = self.tags("msgTag")?;
        if !tags.is_empty() {
            let mut list = FieldArray::default();
            for tag in &tags {
                list.push(AMQPValue::LongString(LongString::from(tag.as_str())));
            }
            headers.insert(header::TAGS.into(), AMQPValue::FieldArray(list));
        }
        let mut posts = Vec::new();
        for body in bodies {
            self.check_body(body, topic.size_max.unwrap_or(SIZE_BYTES))?;
            posts.push(Post {
                id: uuid(),
                routing_key: key.to_owned(),
                headers: headers.clone(),
                body: bytes::Bytes::copy_from_slice(body.as_bytes()),
            });
        }
        let ids: Vec<String> = posts.iter().map(|post| post.id.clone()).collect();
        let desk = self.desk();
        for sent in desk.publish(&topic.name, posts, |_, _| {}).await? {
            if !sent? {
                return Err(match desk.subscriptions(&topic.name)?.is_empty() {
                    true => Fault::new(fault::NOBODY, "topic has no subscription"),
                    false => Fault::new(fault::NO_MATCH, "no bindingKey matches routingKey"),
                });
            }
        }
        Ok(ids)
    }

    pub async fn publish(&self) -> Answer {
        let (topic, body) = (self.topic()?, self.body()?);
        let ids = self.post(&topic, &[body]).await?;
        said(json!({"msgId": ids.concat()}))
    }

    pub async fn publish_batch(&self) -> Answer {
        let (topic, bodies) = (self.topic()?, self.bodies()?);
        let ids = self.post(&topic, &bodies).await?;
        let ids = ids.iter().map(|id| json!({"msgId": id}));
        said(json!({"msgList": ids.collect::<Value>()}))
    }
}
