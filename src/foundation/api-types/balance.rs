//! The response of `GET /api/leveret/balance`, and the partitions in a queue's details.

use serde::{Deserialize, Serialize};

/// The controller's scheduling, as the responding node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct BalanceReport {
    /// The controller's `leveret.cluster.balance`, unless the controller has not answered recently.
    pub mode: Option<String>,
    /// The reason why the controller makes no load decisions at present.
    pub waiting: Option<String>,
    /// The broker sets.
    pub sets: Vec<SetBalance>,
    /// The nodes that have reported recently.
    pub nodes: Vec<NodeLoad>,
    /// The queues that an operator has placed.
    pub pinned: Vec<PinnedQueue>,
    /// The recent decisions, oldest first.
    pub decisions: Vec<Decision>,
}

/// The state and the load of a broker set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct SetBalance {
    /// The set's ID.
    pub id: u32,
    /// `normal`, `low_disk`, `retiring`, `disk_alarm`, `no_quorum` or `unavailable`.
    pub state: String,
    /// The used share of its fullest member's disk, in percent.
    pub disk_used: Option<u8>,
    /// Its average load, if that is known.
    pub load: Option<SetLoad>,
}

/// A broker set's load, averaged over the balance window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct SetLoad {
    /// Its utilisation in percent. It can exceed 100 if a capacity is configured.
    pub utilisation: u64,
    /// Publishes and deliveries per second.
    pub rate: u64,
    /// The mean time to write and sync entries, in microseconds.
    pub commit_micros: u64,
    /// The body bytes of its ready and unacknowledged messages.
    pub message_bytes: u64,
}

/// The resources of a node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct NodeLoad {
    /// The node's name.
    pub name: String,
    /// Its CPU time, in percent of its cores.
    pub cpu: u8,
    /// The used share of its disk, in percent. The disk alarm is raised at 100.
    pub disk_used: u8,
    /// The bytes that it can write before the disk alarm is raised.
    pub disk_headroom: u64,
}

/// A queue that the controller leaves where an operator has placed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct PinnedQueue {
    /// Its virtual host.
    pub vhost: String,
    /// Its name.
    pub name: String,
    /// The broker sets of its active partitions.
    pub sets: Vec<u32>,
}

/// A decision of the controller.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct Decision {
    /// Its time, in milliseconds since the Unix epoch.
    pub time: u64,
    /// Its description, with the figures that led to it.
    pub text: String,
}

/// One partition of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct Partition {
    /// Its broker set.
    pub set: u32,
    /// `active`, `draining` or `incoming`.
    pub state: String,
    /// False if the controller has marked its broker set as unavailable.
    pub available: bool,
    /// Whether it stores messages but delivers none until the older partitions have drained.
    pub held: bool,
    /// Its ready and unacknowledged messages, if they could be counted.
    pub messages: Option<u64>,
}
