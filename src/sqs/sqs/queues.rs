//! Queues are made, found, listed, emptied and deleted.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::json;

use super::fault::{self, Fault};
use super::moves::sends_to;
use super::names::{self, FIFO};
use super::settings::defaults;
use super::{Answer, Call, said, tags};
use crate::purges::PURGE_LASTS;
use crate::seen::may_see;
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_topology::QueueRecord;

/// A message that comes again within this time is dropped, if its queue is FIFO.
const DEDUPLICATION_MS: i32 = 300_000;
/// Queues in one answer.
const LISTED_MAX: usize = 1000;

/// Where a list goes on: behind this name.
fn token(name: &str) -> String {
    URL_SAFE_NO_PAD.encode(name)
}

impl Call {
    pub async fn create(&self) -> Answer {
        let fields = self.fields();
        let name = fields
            .text("QueueName")?
            .ok_or_else(|| Fault::missing("QueueName"))?;
        let attributes = fields.map("Attributes")?;
        let mut pairs = fields.map("tags")?;
        pairs.extend(fields.map("Tags")?);
        let tags = tags::wanted(&pairs)?;
        // Two who make the same queue at the same time both get it, and the second sees all that the first has set.
        let _turn = self.queues.creating(name).await;
        if let Ok(queue) = self.look_up(&self.vhost, name) {
            return match self.differs(&queue, &attributes) {
                None => said(json!({"QueueUrl": self.url(&queue)})),
                Some(attribute) => {
                    let text = format!(
                        "A queue already exists with the same name and a different value for attribute {attribute}"
                    );
                    Err(Fault::new(fault::QUEUE_EXISTS, text))
                }
            };
        }
        names::check_new(name)?;
        let fifo = attributes
            .iter()
            .any(|(name, value)| *name == "FifoQueue" && *value == "true");
        if fifo != name.ends_with(FIFO) {
            let text = "The name of a FIFO queue ends in .fifo, and only that: it has the attribute FifoQueue=true.";
            return Err(Fault::new(fault::VALUE, text));
        }
        if fifo {
            self.check_groups().await?;
        }
        let given = self.settings((&self.vhost, name), fifo, &attributes)?;
        let mut settings = defaults();
        for (setting, value) in &given {
            settings.insert(setting.clone(), value.clone());
        }
        let (direct, arguments) = (self.direct(&self.vhost), arguments(fifo));
        let made = self.queues.make(&direct, name, arguments, settings, tags);
        said(json!({"QueueUrl": self.url(&made.await?)}))
    }

    /// While a cluster is upgraded there are no message groups: SDKs try again.
    async fn check_groups(&self) -> Result<(), Fault> {
        match self.queues.node.knows_groups(Duration::ZERO).await {
            true => Ok(()),
            false => Err(Fault::new(
                fault::UNAVAILABLE,
                "FIFO queues are there once every node runs a release that knows them.",
            )),
        }
    }

    pub fn get_url(&self) -> Answer {
        let fields = self.fields();
        let queue = self.look_up(&self.vhost_wanted(fields)?, fields.need("QueueName")?)?;
        said(json!({"QueueUrl": self.url(&queue)}))
    }

    pub async fn delete(&self) -> Answer {
        let queue = self.queue()?;
        let direct = self.direct(&queue.vhost);
        direct.delete_queue(&queue.name, false, false).await?;
        Ok(None)
    }

    pub async fn purge(&self) -> Answer {
        let (queue, purges) = (self.queue()?, &self.queues.purges);
        if purges.lock().lasts(queue.id, Instant::now()) {
            let (name, seconds) = (&queue.name, PURGE_LASTS.as_secs());
            let text = format!(
                "Only one PurgeQueue operation on {name} is allowed every {seconds} seconds."
            );
            return Err(Fault::new(fault::PURGING, text));
        }
        self.direct(&queue.vhost).purge(&queue.name).await?;
        if self.queues.options.strict_purge {
            purges.lock().note(queue.id, Instant::now());
        }
        Ok(None)
    }

    /// URLs of queues in the order of their names, from where the last answer ended; and where this one does.
    fn page(
        &self,
        vhost: &str,
        fits: impl Fn(&QueueRecord) -> bool,
    ) -> Result<(Vec<String>, Option<String>), Fault> {
        let fields = self.fields();
        let max = fields.number("MaxResults", 1..=LISTED_MAX as u64)?;
        let after = fields.text("NextToken")?.map(|token| {
            let name = URL_SAFE_NO_PAD.decode(token).ok();
            let name = name.and_then(|name| String::from_utf8(name).ok());
            name.ok_or_else(|| Fault::value(token, "NextToken", "It was not answered before."))
        });
        let after = after.transpose()?;
        let count = max.map_or(LISTED_MAX, |max| usize::try_from(max).unwrap_or(LISTED_MAX));
        let topology = &self.queues.node.cluster.topology;
        let (names, more) = topology.read(|topology| {
            // The first so many names, whatever order they come in.
            let (mut names, mut more) = (BTreeSet::new(), false);
            for queue in topology.queues() {
                let name = queue.name.as_str();
                if *queue.vhost != *vhost
                    || after.as_deref().is_some_and(|after| name <= after)
                    || !fits(queue)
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
            (
                names.into_iter().map(str::to_owned).collect::<Vec<_>>(),
                more,
            )
        });
        let next = names.last().filter(|_| more && max.is_some());
        let next = next.map(|name| token(name));
        let urls = names.iter().map(|name| self.url_of(vhost, name));
        Ok((urls.collect(), next))
    }

    pub fn list(&self) -> Answer {
        let prefix = self.fields().text("QueueNamePrefix")?.unwrap_or_default();
        let (urls, next) = self.page(&self.vhost, |queue| queue.name.starts_with(prefix))?;
        let mut members = serde_json::Map::new();
        if !urls.is_empty() {
            members.insert("QueueUrls".to_owned(), json!(urls));
        }
        if let Some(next) = next {
            members.insert("NextToken".to_owned(), json!(next));
        }
        Ok(Some(members))
    }

    pub fn list_sources(&self) -> Answer {
        let target = self.queue()?;
        let (urls, next) = self.page(&target.vhost, |queue| sends_to(queue, &target))?;
        let mut members = serde_json::Map::new();
        members.insert("queueUrls".to_owned(), json!(urls));
        if let Some(next) = next {
            members.insert("NextToken".to_owned(), json!(next));
        }
        Ok(Some(members))
    }
}

/// What a new queue is declared with, beside its settings: nothing, so that AMQP clients may declare it too; but what a FIFO queue must
/// know from its first message on.
fn arguments(fifo: bool) -> FieldTable {
    let mut arguments = FieldTable::default();
    if fifo {
        arguments.insert("x-message-groups".into(), AMQPValue::Boolean(true));
        let window = AMQPValue::LongInt(DEDUPLICATION_MS);
        arguments.insert("x-deduplication".into(), window);
    }
    arguments
}
