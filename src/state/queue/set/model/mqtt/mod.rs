//! The commands of an [MQTT shard](crate::set::mqtt), and the records that they carry.

mod action;
mod record;

pub use self::action::{
    MqttAction, MqttConnect, MqttDisconnect, MqttDutyId, MqttDutyKind, MqttRetain, RetainedLimits,
    RetainedWriter,
};
pub use self::record::{MqttMessage, MqttSessionRecord, MqttWill, OwnerNode};
