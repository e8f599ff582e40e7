//! Queue creation for the SQS and CMQ APIs, and access to queue settings, which hold the attributes that AMQP lacks.

use std::collections::BTreeMap;

use super::QueueApi;
use leveret_amqp::value::as_int;
use leveret_amqp::{AMQPValue, FieldTable, LongString, ShortString};
use leveret_base::BrokerError;
use leveret_core::DirectClient;
use leveret_topology::QueueRecord;

/// The name of the dead-letter queue.
pub const DEAD_LETTER_QUEUE: &str = "dead-letter-queue";
/// The number of receives after which a message is dead-lettered.
pub const RECEIVE_LIMIT: &str = "receive-limit";

/// The region that the request which created the queue was signed for.
pub const REGION: &str = "text.Region";

/// Inserts a setting.
pub fn put_setting(settings: &mut FieldTable, name: &str, value: AMQPValue) {
    if let Ok(name) = ShortString::try_new(name.to_owned()) {
        settings.insert(name, value);
    }
}

/// Converts text to a setting's value. Empty text removes the setting.
pub fn text_value(text: &str) -> AMQPValue {
    match text {
        "" => AMQPValue::Void,
        text => AMQPValue::LongString(LongString::from(text)),
    }
}

/// Parses a boolean parameter or attribute. AWS ignores its case.
pub fn parse_switch(text: &str) -> Option<bool> {
    let is = |word: &str| text.eq_ignore_ascii_case(word);
    (is("true") || is("false")).then(|| is("true"))
}

/// Returns a numeric setting.
pub fn number_setting(queue: &QueueRecord, setting: &str) -> Option<u64> {
    u64::try_from(queue.setting(setting).and_then(as_int)?).ok()
}

/// Returns a text setting.
pub fn text_setting(queue: &QueueRecord, setting: &str) -> Option<String> {
    let text = queue.setting(setting)?.as_long_string()?;
    Some(String::from_utf8_lossy(text.as_bytes()).into_owned())
}

impl QueueApi {
    /// Creates a durable queue with settings and tags. If they cannot be applied, a new queue is deleted again.
    ///
    /// # Errors
    /// The same errors that an AMQP client would get.
    pub(super) async fn create_queue(
        &self,
        direct: &DirectClient,
        name: &str,
        arguments: FieldTable,
        settings: FieldTable,
        tags: BTreeMap<String, Option<String>>,
    ) -> Result<QueueRecord, BrokerError> {
        let existed = direct.has_queue(name).await?;
        direct
            .declare_queue(name.to_owned(), true, false, arguments)
            .await?;
        let configured = direct.update_queue_settings(name, settings, tags).await;
        if configured.is_err() && !existed {
            // Do not leave a queue that lacks the requested settings.
            direct.delete_queue(name, false, false).await?;
        }
        let queue = configured?;
        self.topics.bind_new_queue(&queue.vhost, name).await?;
        Ok(queue)
    }
}
