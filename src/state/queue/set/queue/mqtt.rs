//! A queue's side of an [MQTT shard](crate::set::mqtt).

use super::Queue;
use crate::set::mqtt::{MqttShard, RetainedTopic};

impl Queue {
    pub fn mqtt(&self) -> Option<&MqttShard> {
        self.mqtt.as_deref()
    }

    pub fn mqtt_mut(&mut self) -> &mut Option<Box<MqttShard>> {
        &mut self.mqtt
    }

    pub fn retained_topics(&self) -> impl Iterator<Item = RetainedTopic> {
        self.mqtt().into_iter().flat_map(MqttShard::retained)
    }
}
