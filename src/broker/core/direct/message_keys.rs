//! Cancels or reschedules messages by their key.

use std::sync::Arc;

use leveret_base::{BrokerError, ErrorCode, Position};
use leveret_queue::set::{Command, KeyChange, MessageKey, Reply};
use leveret_topology::{Permission, QueueRecord};

use crate::direct::DirectClient;
use crate::node::caller::Caller;
use crate::node::deadline::record_progress;
use crate::publish::message_keys::key_digest;
use crate::rules::answers::channel_error;

/// The result of a change by key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyOutcome {
    /// This many waiting messages were changed.
    Changed(u64),
    /// The message has been delivered, and is not acknowledged yet.
    Delivered,
    /// The queue has no message with that key.
    NotFound,
}

impl Caller {
    /// Returns a queue whose messages the caller may change by key. As for a purge, that needs the read permission.
    pub(crate) fn find_keyed_queue(&self, name: &str) -> Result<Arc<QueueRecord>, BrokerError> {
        let record = self.find_any_queue(name, Permission::Read)?;
        if self.node.queue_config(&record).keys.is_none() {
            return Err(channel_error(
                ErrorCode::PreconditionFailed,
                format!(
                    "{} has no message keys; set x-message-keys or the policy key message-keys",
                    record.title()
                ),
            ));
        }
        Ok(record)
    }
}

impl DirectClient {
    /// Cancels or reschedules the waiting messages with a key, in as many steps as they need.
    ///
    /// # Errors
    /// 403 without the read permission, 404 without the queue, and 406 if it has no keys.
    pub async fn change_by_key(
        &self,
        queue: &str,
        key: &str,
        change: KeyChange,
    ) -> Result<KeyOutcome, BrokerError> {
        let mut record = self.0.find_keyed_queue(queue)?;
        let key = MessageKey::new(key_digest(key.as_bytes()));
        let start = Some(Position(0));
        let (mut from, mut changed, mut is_delivered) = (start, 0, false);
        loop {
            let command = Command::ChangeByKey(record.id, key, change, from);
            let replies = self.0.request_every_part(&record, &command).await?;
            if replies.iter().all(|reply| *reply == Reply::NoQueue) {
                let text = format!(
                    "{} is being moved or deleted; retry the request",
                    record.title()
                );
                return Err(BrokerError::new(ErrorCode::ResourceError, text));
            }
            let is_continuation = std::mem::take(&mut from) != start;
            for reply in replies {
                match reply {
                    Reply::Count(count) => changed += count,
                    Reply::PartlyChanged { count, next } => {
                        changed += count;
                        from = Some(from.map_or(next, |from| from.min(next)));
                    }
                    reply => is_delivered |= reply == Reply::InUse,
                }
            }
            let moved = self
                .0
                .node
                .record_of(record.id)
                .filter(|now| !now.sets().eq(record.sets()));
            if let Some(moved) = moved.filter(|_| is_continuation || from.is_some()) {
                // Its messages have other positions now.
                (record, from) = (moved.into(), start);
            }
            if from.is_none() {
                break;
            }
            record_progress();
        }
        Ok(match changed {
            0 if is_delivered => KeyOutcome::Delivered,
            0 => KeyOutcome::NotFound,
            count => KeyOutcome::Changed(count),
        })
    }
}
