//! The commands and queries of [MQTT shards](crate::set::mqtt).

use super::SetMachine;
use crate::Meta;
use crate::set::machine::parts::QueueView;
use crate::set::model::{MqttAction, Reply};
use crate::set::mqtt::{MqttQuery, MqttShard, MqttView};
use leveret_base::QueueId;

impl SetMachine {
    pub(crate) fn change_mqtt_shard(&mut self, queue: QueueId, action: MqttAction) -> Reply {
        let Some(queue) = self.queues.get_mut(&queue) else {
            return Reply::NoQueue;
        };
        let (id, context) = (queue.id(), &mut self.context);
        let Some(shard) = queue.become_shard() else {
            return Reply::NoQueue;
        };
        let duties = shard.sessions.duties.len();
        let result = shard.apply(
            action,
            Meta {
                index: self.index,
                now: context.now,
            },
            &mut context.live,
        );
        if shard.sessions.duties.len() > duties {
            context.appended_streams.insert(id);
        }
        result.unwrap_or_else(|refusal| refusal)
    }
}

impl<'a> QueueView<'a> {
    /// Returns a shard, if this broker set has it and it has applied a command.
    #[must_use]
    pub fn mqtt_shard(self, queue: QueueId) -> Option<&'a MqttShard> {
        self.queues.get(&queue)?.as_shard()
    }

    /// Answers a query. Returns `None` if this replica does not have the shard.
    #[must_use]
    pub fn view_mqtt_shard(self, queue: QueueId, query: &MqttQuery) -> Option<MqttView> {
        Some(
            self.queues
                .get(&queue)?
                .as_shard()
                .unwrap_or(&MqttShard::default())
                .view(query),
        )
    }
}
