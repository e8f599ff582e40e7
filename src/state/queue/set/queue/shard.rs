//! An internal queue that has no messages, and holds an [MQTT shard](crate::set::mqtt).

use super::header::QueueHeader;
use crate::set::mqtt::MqttShard;

/// A shard, with the header by which it is placed, moved and deleted as a queue.
pub(crate) struct ShardQueue {
    pub(super) header: QueueHeader,
    pub(super) state: MqttShard,
}
