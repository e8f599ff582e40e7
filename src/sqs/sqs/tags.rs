//! Tags of queues: for people and their tools.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::fault::{self, Fault};
use super::{Answer, Call, said};
use leveret_amqp::FieldTable;
use leveret_topology::QueueRecord;

const TAGS_MAX: usize = 50;
const KEY_MAX: usize = 128;
const VALUE_MAX: usize = 256;

pub type Tags = BTreeMap<String, Option<String>>;

/// Tags that are to be added.
///
/// # Errors
/// For one that may not be.
pub fn wanted(pairs: &[(&str, &str)]) -> Result<Tags, Fault> {
    let one = |(key, value): &(&str, &str)| {
        if !(1..=KEY_MAX).contains(&key.chars().count()) {
            return Err(key_fault());
        }
        if value.chars().count() > VALUE_MAX {
            let text =
                format!("Tag values must be between 0 and {VALUE_MAX} characters in length.");
            return Err(Fault::new(fault::VALUE, text));
        }
        Ok(((*key).to_owned(), Some((*value).to_owned())))
    };
    pairs.iter().map(one).collect()
}

fn key_fault() -> Fault {
    let text = format!("Tag keys must be between 1 and {KEY_MAX} characters in length.");
    Fault::new(fault::VALUE, text)
}

impl Call {
    async fn give_tags(&self, queue: &QueueRecord, tags: Tags) -> Answer {
        let direct = self.direct(&queue.vhost);
        direct
            .give_queue(&queue.name, FieldTable::default(), tags)
            .await?;
        Ok(None)
    }

    pub async fn tag(&self) -> Answer {
        let (queue, pairs) = (self.queue()?, self.fields().map("Tags")?);
        if pairs.is_empty() {
            return Err(Fault::missing("Tags"));
        }
        let tags = wanted(&pairs)?;
        let more = tags
            .keys()
            .filter(|key| !queue.given.tags.contains_key(*key));
        if queue.given.tags.len() + more.count() > TAGS_MAX {
            let text = format!("Too many tags added for queue {}.", queue.name);
            return Err(Fault::new(fault::VALUE, text));
        }
        self.give_tags(&queue, tags).await
    }

    pub async fn untag(&self) -> Answer {
        let (queue, keys) = (self.queue()?, self.fields().list("TagKeys")?);
        if keys.is_empty() {
            return Err(key_fault());
        }
        self.give_tags(&queue, keys.into_iter().map(|key| (key, None)).collect())
            .await
    }

    pub fn list_tags(&self) -> Answer {
        let queue = self.queue()?;
        let tags = queue.given.tags.iter();
        let tags: Map<String, Value> = tags
            .map(|(key, value)| (key.clone(), json!(value)))
            .collect();
        match tags.is_empty() {
            true => said(json!({})),
            false => said(json!({"Tags": tags})),
        }
    }
}
