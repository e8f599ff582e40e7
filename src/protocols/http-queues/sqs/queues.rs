//! Creating, finding, listing, purging and deleting queues.

use std::collections::BTreeSet;
use std::time::Instant;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Map, Value, json};

use super::error::{self, SqsError};
use super::move_tasks::sends_to;
use super::names::{self, FIFO};
use super::settings::defaults;
use super::{ActionResult, SqsCall, respond_with, tags};
use crate::purges::PURGE_COOLDOWN;
use crate::settings::parse_switch;
use crate::visibility::may_see;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::limits::PARTS_MAX;
use leveret_topology::QueueRecord;

/// The deduplication window of a FIFO queue.
const DEDUPLICATION_MS: i32 = 300_000;
/// The maximum number of queues in one response.
const PAGE_SIZE_MAX: usize = 1000;

impl SqsCall {
    pub async fn create(&self) -> ActionResult {
        let fields = self.fields();
        let name = fields
            .text("QueueName")?
            .ok_or_else(|| SqsError::missing("QueueName"))?;
        let attributes = fields.map("Attributes")?;
        let mut pairs = fields.map("tags")?;
        pairs.extend(fields.map("Tags")?);
        let tags = tags::validate(&pairs)?;
        // Serialise creation, so that concurrent requests both succeed and the second sees all of the first one's settings.
        let lock = self.queues.lock_creation(name).await;
        if let Ok(queue) = self.find_queue(&self.vhost, name) {
            return match self.first_difference(&queue, &attributes) {
                None => respond_with(json!({"QueueUrl": self.url(&queue)})),
                Some(attribute) => {
                    let text = format!(
                        "A queue already exists with the same name and a different value for attribute {attribute}"
                    );
                    Err(SqsError::new(error::QUEUE_EXISTS, text))
                }
            };
        }
        // Only a new queue needs the topology lease.
        let _guard = lock?;
        names::check_new_name(name)?;
        let fifo = attributes
            .iter()
            .any(|(name, value)| *name == "FifoQueue" && parse_switch(value) == Some(true));
        if fifo != name.ends_with(FIFO) {
            let text =
                "A queue name must end in .fifo if and only if the attribute FifoQueue is true.";
            return Err(SqsError::new(error::VALUE, text));
        }
        let requested = self.settings((&self.vhost, name), fifo, &attributes)?;
        let mut settings = defaults(&self.region);
        for (setting, value) in &requested {
            settings.insert(setting.clone(), value.clone());
        }
        if !fifo {
            // A standard queue promises no order, so the controller may spread it.
            settings.insert("max-parts".into(), AMQPValue::LongLongInt(PARTS_MAX as i64));
        }
        let (direct, arguments) = (self.direct(&self.vhost), arguments(fifo));
        let created = self
            .queues
            .create_queue(&direct, name, arguments, settings, tags);
        respond_with(json!({"QueueUrl": self.url(&created.await?)}))
    }

    pub fn get_url(&self) -> ActionResult {
        let fields = self.fields();
        let queue =
            self.find_queue(&self.requested_vhost(fields)?, fields.require("QueueName")?)?;
        respond_with(json!({"QueueUrl": self.url(&queue)}))
    }

    /// Changes a queue's settings and tags with the user's permissions.
    pub async fn update_queue(
        &self,
        queue: &QueueRecord,
        settings: FieldTable,
        tags: tags::Tags,
    ) -> ActionResult {
        let direct = self.direct(&queue.vhost);
        direct
            .update_queue_settings(&queue.name, settings, tags)
            .await?;
        Ok(None)
    }

    pub async fn delete(&self) -> ActionResult {
        let queue = self.queue()?;
        let direct = self.direct(&queue.vhost);
        direct.delete_queue(&queue.name, false, false).await?;
        Ok(None)
    }

    pub async fn purge(&self) -> ActionResult {
        let (queue, purges) = (self.queue()?, &self.queues.purges);
        if purges.lock().is_recent(queue.id, Instant::now()) {
            let (name, seconds) = (&queue.name, PURGE_COOLDOWN.as_secs());
            let text = format!(
                "Only one PurgeQueue operation on {name} is allowed every {seconds} seconds."
            );
            return Err(SqsError::new(error::PURGING, text));
        }
        self.direct(&queue.vhost).purge_all(&queue.name).await?;
        if self.queues.options.strict_purge {
            purges.lock().record(queue.id, Instant::now());
        }
        Ok(None)
    }

    /// Returns one page of queue URLs in name order, starting after `NextToken`, and the response field with the next token, if any.
    fn page_of_urls(
        &self,
        vhost: &str,
        is_match: impl Fn(&QueueRecord) -> bool,
    ) -> Result<(Vec<String>, Map<String, Value>), SqsError> {
        let fields = self.fields();
        let max = fields.number("MaxResults", 1..=PAGE_SIZE_MAX as u64)?;
        let after = fields.text("NextToken")?.map(|token| {
            let name = URL_SAFE_NO_PAD.decode(token).ok();
            let name = name.and_then(|name| String::from_utf8(name).ok());
            name.ok_or_else(|| {
                SqsError::value(token, "NextToken", "It must come from an earlier response.")
            })
        });
        let after = after.transpose()?;
        let count = max.map_or(PAGE_SIZE_MAX, |max| max as usize);
        let topology = self.queues.node.topology();
        let (names, more) = topology.read(|topology| {
            // Keep the `count` smallest names, whatever the iteration order.
            let (mut names, mut more) = (BTreeSet::new(), false);
            for queue in topology.listed_queues() {
                let name = queue.name.as_str();
                if *queue.vhost != *vhost
                    || after.as_deref().is_some_and(|after| name <= after)
                    || !is_match(queue)
                    || !may_see(topology, &self.user, queue)
                {
                    continue;
                }
                names.insert(name);
                if names.len() > count {
                    names.pop_last();
                    more = true;
                }
            }
            let names: Vec<String> = names.into_iter().map(str::to_owned).collect();
            (names, more)
        });
        let mut members = Map::new();
        if let Some(last) = names.last().filter(|_| more && max.is_some()) {
            members.insert("NextToken".to_owned(), URL_SAFE_NO_PAD.encode(last).into());
        }
        let urls = names.iter().map(|name| self.url_of(vhost, name));
        Ok((urls.collect(), members))
    }

    pub fn list(&self) -> ActionResult {
        let prefix = self.fields().text("QueueNamePrefix")?.unwrap_or_default();
        let (urls, mut members) =
            self.page_of_urls(&self.vhost, |queue| queue.name.starts_with(prefix))?;
        if !urls.is_empty() {
            members.insert("QueueUrls".to_owned(), json!(urls));
        }
        Ok(Some(members))
    }

    pub fn list_sources(&self) -> ActionResult {
        let target = self.queue()?;
        let (urls, mut members) =
            self.page_of_urls(&target.vhost, |queue| sends_to(queue, &target))?;
        members.insert("queueUrls".to_owned(), json!(urls));
        Ok(Some(members))
    }
}

/// Returns a new queue's declaration arguments. A standard queue has none, so that AMQP clients can declare it too. A FIFO queue has those
/// that must apply from its first message.
fn arguments(fifo: bool) -> FieldTable {
    let mut arguments = FieldTable::default();
    if fifo {
        arguments.insert("x-message-groups".into(), AMQPValue::Boolean(true));
        let window = AMQPValue::LongInt(DEDUPLICATION_MS);
        arguments.insert("x-deduplication".into(), window);
    }
    arguments
}
