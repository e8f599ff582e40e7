//! Queues are made, listed, emptied, taken back in time and deleted.

use std::sync::Arc;

use serde_json::{Value, json};

use super::fault::{self, Fault};
use super::{Answer, Call, done, said};
use crate::seen::may_see;
use leveret_amqp::{FieldTable, ProtocolError, ReplyCode};
use leveret_base::{Clock, Millis, WallClock};
use leveret_queue::set::Rewind;
use leveret_topology::QueueRecord;

const NAME_MAX: usize = 64;
/// Queues in one answer: if it is not said, and at most.
const LISTED: (u64, u64) = (20, 50);

/// Whether a new queue or topic may be called so: a letter, then letters, digits and hyphens.
pub fn is_name(name: &str) -> bool {
    name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'-')
}

/// The id of a queue: texts of CMQ's form, which no call takes.
fn id(queue: &QueueRecord) -> String {
    format!("queue-{:08x}", queue.id.0)
}

/// Why a queue cannot be made.
fn refused(error: ProtocolError) -> Fault {
    match error.code {
        ReplyCode::PreconditionFailed if error.text.contains("queue limit") => {
            Fault::new(fault::QUEUES_MAX, "number of queues has reached the limit")
        }
        _ => error.into(),
    }
}

impl Call {
    /// A queue that the user may know of.
    pub fn queue_named(&self, name: &str) -> Result<Arc<QueueRecord>, Fault> {
        let queue = self.queues.look_up(&self.user, &self.vhost, name)?;
        queue.ok_or_else(Fault::no_queue)
    }

    /// The queue that `queueName` names.
    pub fn queue(&self) -> Result<Arc<QueueRecord>, Fault> {
        self.queue_named(self.parameters.need("queueName")?)
    }

    pub async fn create(&self) -> Answer {
        let name = self.parameters.need("queueName")?;
        // Of two who make the same queue at the same time the second is told so.
        let _turn = self.queues.creating(name).await;
        if self.queue_named(name).is_ok() {
            let text = "queue is already existed,case insensitive";
            return Err(Fault::new(fault::QUEUE_EXISTS, text));
        }
        if !is_name(name) {
            let text = "queue name format error: a letter, then letters, digits and -, at most 64";
            return Err(Fault::new(fault::QUEUE_NAME, text));
        }
        let settings = self.settings(name, None)?;
        let (direct, arguments) = (self.direct(), FieldTable::default());
        let tags = Default::default();
        let made = self.queues.make(&direct, name, arguments, settings, tags);
        let queue = made.await.map_err(refused)?;
        said(json!({"queueId": id(&queue)}))
    }

    pub async fn delete(&self) -> Answer {
        let queue = self.queue()?;
        let direct = self.direct();
        direct.delete_queue(&queue.name, false, false).await?;
        done()
    }

    pub async fn clear(&self) -> Answer {
        let queue = self.queue()?;
        self.direct().purge(&queue.name).await?;
        done()
    }

    pub async fn rewind(&self) -> Answer {
        let queue = self.queue()?;
        let to = self.parameters.whole("startConsumeTime")?;
        let to = to.ok_or_else(|| Fault::missing("startConsumeTime"))?;
        if to > WallClock.now().0 / 1000 {
            let text = "invalid rewind time: startConsumeTime is in the future";
            return Err(Fault::new(fault::REWIND_TIME, text));
        }
        if self.queues.node.cluster.config_of(&queue).keeps.is_none() {
            let text = "your queue cannot be rewinded: it has no rewindSeconds";
            return Err(Fault::new(fault::NO_REWIND, text));
        }
        let to = Rewind::Time(Millis(to * 1000));
        self.direct().rewind(&queue.name, to, false).await?;
        done()
    }

    /// Where a list begins and how long it is, of `most` at most.
    pub fn page(&self, most: u64) -> Result<(usize, usize), Fault> {
        let offset = self.parameters.whole("offset")?.unwrap_or_default();
        let limit = self.parameters.number("limit", 1..=most)?;
        let size = |number: u64| usize::try_from(number).unwrap_or(usize::MAX);
        Ok((size(offset), size(limit.unwrap_or(LISTED.0))))
    }

    pub fn list(&self) -> Answer {
        let (offset, limit) = self.page(LISTED.1)?;
        let word = self.parameters.text("searchWord").unwrap_or_default();
        let topology = &self.queues.node.cluster.topology;
        let (count, rows) = topology.read(|topology| {
            let queues = topology.queues().filter(|queue| {
                *queue.vhost == *self.vhost
                    && queue.name.contains(word)
                    && may_see(topology, &self.user, queue)
            });
            let mut queues: Vec<_> = queues.collect();
            queues.sort_unstable_by_key(|queue| &queue.name);
            let rows = queues.iter().skip(offset).take(limit);
            let rows = rows.map(|queue| json!({"queueId": id(queue), "queueName": queue.name}));
            (queues.len(), rows.collect::<Value>())
        });
        said(json!({"totalCount": count, "queueList": rows}))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_name_begins_with_a_letter() {
        for good in ["a", "a-9", &"n".repeat(64)] {
            assert!(is_name(good), "{good}");
        }
        for bad in ["", "9a", "-a", "a_b", "a.fifo", "ä", &"n".repeat(65)] {
            assert!(!is_name(bad), "{bad}");
        }
    }
}
