//! Creating, listing, purging, rewinding and deleting queues.

use std::sync::Arc;

use serde_json::{Value, json};

use super::error::{self, CmqError};
use super::{ActionResult, CmqCall, empty_response, respond_with};
use crate::visibility::may_see;
use leveret_amqp::FieldTable;
use leveret_base::{BrokerError, Clock, ErrorCause, Timestamp, WallClock};
use leveret_queue::set::Rewind;
use leveret_topology::QueueRecord;

const NAME_MAX: usize = 64;
/// The default and the maximum number of queues in one response.
const PAGE_SIZES: (u64, u64) = (20, 50);

/// Whether a name is valid for a new queue or topic: a letter, followed by letters, digits and hyphens.
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
}

/// Returns a queue ID in CMQ's format. No action accepts it as input.
fn id(queue: &QueueRecord) -> String {
    format!("queue-{:08x}", queue.id.0)
}

/// Converts an error from creating a queue.
fn creation_error(error: BrokerError) -> CmqError {
    match error.cause {
        ErrorCause::QueueLimit => {
            CmqError::new(error::QUEUES_MAX, "number of queues has reached the limit")
        }
        _ => error.into(),
    }
}

impl CmqCall {
    /// Looks up a queue that the user may see.
    pub fn queue_named(&self, name: &str) -> Result<Arc<QueueRecord>, CmqError> {
        let queue = self.queues.find_queue(&self.user, &self.vhost, name)?;
        queue.ok_or_else(CmqError::no_queue)
    }

    /// The queue that `queueName` names.
    pub fn queue(&self) -> Result<Arc<QueueRecord>, CmqError> {
        self.queue_named(self.parameters.require("queueName")?)
    }

    pub async fn create(&self) -> ActionResult {
        let name = self.parameters.require("queueName")?;
        // Serialise creation, so that the second of two concurrent requests is refused as a duplicate.
        let _guard = self.queues.lock_creation(name).await?;
        if self.queue_named(name).is_ok() {
            let text = "queue is already existed,case insensitive";
            return Err(CmqError::new(error::QUEUE_EXISTS, text));
        }
        if !is_valid_name(name) {
            let text = "queue name format error: a letter, then letters, digits and -, at most 64";
            return Err(CmqError::new(error::QUEUE_NAME, text));
        }
        let settings = self.settings(name, None)?;
        if self
            .parameters
            .text("transaction")
            .is_some_and(|value| !["", "0", "false"].contains(&value))
        {
            return Err(CmqError::new(
                error::INVALID,
                "transactional queues are not supported",
            ));
        }
        let (direct, arguments) = (self.direct(), FieldTable::default());
        let tags = Default::default();
        let created = self
            .queues
            .create_queue(&direct, name, arguments, settings, tags);
        let queue = created.await.map_err(creation_error)?;
        respond_with(json!({"queueId": id(&queue)}))
    }

    pub async fn delete(&self) -> ActionResult {
        let queue = self.queue()?;
        let direct = self.direct();
        direct.delete_queue(&queue.name, false, false).await?;
        empty_response()
    }

    pub async fn clear(&self) -> ActionResult {
        let queue = self.queue()?;
        self.direct().purge_all(&queue.name).await?;
        empty_response()
    }

    pub async fn rewind(&self) -> ActionResult {
        let queue = self.queue()?;
        let to = self.parameters.integer("startConsumeTime")?;
        let to = to.ok_or_else(|| CmqError::missing("startConsumeTime"))?;
        if to > WallClock.now().0 / 1000 {
            let text = "invalid rewind time: startConsumeTime is in the future";
            return Err(CmqError::new(error::REWIND_TIME, text));
        }
        if self.queues.node.queue_config(&queue).retain.is_none() {
            let text = "your queue cannot be rewinded: it has no rewindSeconds";
            return Err(CmqError::new(error::NO_REWIND, text));
        }
        let to = Rewind::Time(Timestamp(to * 1000));
        self.direct().rewind(&queue.name, to, false).await?;
        empty_response()
    }

    /// Returns the offset and limit of a list request. The limit may not exceed `max_limit`.
    pub fn page(&self, max_limit: u64) -> Result<(usize, usize), CmqError> {
        let offset = self.parameters.integer("offset")?.unwrap_or_default();
        let limit = self.parameters.number("limit", 1..=max_limit)?;
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        Ok((size(offset), size(limit.unwrap_or(PAGE_SIZES.0))))
    }

    pub fn list(&self) -> ActionResult {
        let (offset, limit) = self.page(PAGE_SIZES.1)?;
        let search_word = self.parameters.text("searchWord").unwrap_or_default();
        let topology = self.queues.node.topology();
        let (count, rows) = topology.read(|topology| {
            let queues = topology.listed_queues().filter(|queue| {
                *queue.vhost == *self.vhost
                    && queue.name.contains(search_word)
                    && may_see(topology, &self.user, queue)
            });
            let mut queues: Vec<_> = queues.collect();
            queues.sort_unstable_by_key(|queue| &queue.name);
            let rows = queues.iter().skip(offset).take(limit);
            let rows = rows.map(|queue| json!({"queueId": id(queue), "queueName": queue.name}));
            (queues.len(), rows.collect::<Value>())
        });
        respond_with(json!({"totalCount": count, "queueList": rows}))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_name_begins_with_a_letter() {
        for valid in ["a", "a-9", &"n".repeat(64)] {
            assert!(is_valid_name(valid), "{valid}");
        }
        for bad in ["", "9a", "-a", "a_b", "a.fifo", "ä", &"n".repeat(65)] {
            assert!(!is_valid_name(bad), "{bad}");
        }
    }
}
