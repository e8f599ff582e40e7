//! Cancels or reschedules messages by their key.

use std::sync::Arc;

use leveret_base::{BrokerError, ErrorCode};
use leveret_queue::set::{Command, KeyChange, MessageKey, Reply};
use leveret_topology::{Permission, QueueRecord};

use crate::direct::DirectClient;
use crate::node::caller::Caller;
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
    /// Cancels or reschedules the waiting messages with a key.
    ///
    /// # Errors
    /// 403 without the read permission, 404 without the queue, and 406 if it has no keys.
    pub async fn change_by_key(
        &self,
        queue: &str,
        key: &str,
        change: KeyChange,
    ) -> Result<KeyOutcome, BrokerError> {
        let record = self.0.find_keyed_queue(queue)?;
        let command = Command::ChangeByKey(
            record.id,
            MessageKey::new(key_digest(key.as_bytes())),
            change,
        );
        let replies = self.0.request_every_part(&record, &command).await?;
        if replies.iter().all(|reply| *reply == Reply::NoQueue) {
            return Err(BrokerError::new(
                ErrorCode::ResourceError,
                format!(
                    "{} is being moved or deleted; retry the request",
                    record.title()
                ),
            ));
        }
        Ok(
            match replies
                .iter()
                .map(|reply| {
                    if let Reply::Count(count) = reply {
                        *count
                    } else {
                        0
                    }
                })
                .sum()
            {
                0 if replies.contains(&Reply::InUse) => KeyOutcome::Delivered,
                0 => KeyOutcome::NotFound,
                count => KeyOutcome::Changed(count),
            },
        )
    }
}
