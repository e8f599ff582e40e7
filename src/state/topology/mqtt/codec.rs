//! The encoding of MQTT's commands.

use super::{MqttCommand, MqttSessionChange};
use leveret_base::coding::{Fixed, List};
use leveret_base::variants;

variants!(MqttCommand {
    0 => Session(key, session, change),
    1 => Retain(vhost, message, limits),
    2 => Expire,
    3 => WillsPublished(numbers),
    4 => CreateShards(vhost, sets as List<Fixed>),
    5 => OpenShards(vhost, first),
    6 => Share(key, queue, subscription),
    7 => EndSession(key, before),
    8 => AddClientId(key),
});
variants!(MqttSessionChange {
    0 => Connect { node, clean_start, expiry, will },
    1 => Disconnect { expiry, discards_will, flows },
    2 => SaveFlows(flows),
    3 => Share { queue, subscription },
    4 => AskOwnerToLeave,
});
