//! The rows of `GET /api/leveret/sets`, and the replica reports from which a node builds them.

use serde::{Deserialize, Serialize};

use crate::balance::SetLoad;

/// A broker set, or the topology.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct SetStatus {
    /// The set's ID. The topology has 0.
    pub id: u32,
    /// Its display name.
    pub name: String,
    /// The name of its leader, if one is known.
    pub leader: Option<String>,
    /// The name of the node that should lead it.
    pub preferred_leader: Option<String>,
    /// Its home zone. That of the topology is the main zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub home_zone: Option<String>,
    /// The highest term that a replica reported.
    pub term: Option<u64>,
    /// The number of its queues.
    pub queues: u64,
    /// Whether it takes no new queues, and will be removed once it has none.
    pub retiring: bool,
    /// The size of its log, on the leader if that is reachable.
    pub log_bytes: Option<u64>,
    /// How that replica uses its disk. The topology has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<DiskBytes>,
    /// Its members, including those that are joining or leaving.
    pub members: Vec<MemberStatus>,
    /// Its state, as in [`crate::balance::SetBalance`]. The topology has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// The used share of its fullest member's disk, in percent, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_used: Option<u8>,
    /// Its average load, if that is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load: Option<SetLoad>,
}

/// The disk space of one replica of a broker set, or a queue's share of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct DiskBytes {
    /// The space of the messages that are still needed.
    pub live: u64,
    /// The space of messages that are gone, which the node frees in the background.
    pub reclaimable: u64,
    /// The sum of both.
    pub total: u64,
}

impl std::ops::AddAssign for DiskBytes {
    fn add_assign(&mut self, other: Self) {
        self.live += other.live;
        self.reclaimable += other.reclaimable;
        self.total += other.total;
    }
}

/// A member of a broker set.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(ts_rs::TS))]
#[serde(default)]
pub struct MemberStatus {
    /// The node's name, unless the node has left the cluster.
    pub node: Option<String>,
    /// `leader`, `follower`, `learner`, `starting`, or `away` if the node did not respond.
    pub state: String,
    /// The number of log entries that it lacks.
    pub entries_behind: Option<u64>,
    /// The time since its last response to the leader.
    pub last_contact_ms: Option<u64>,
    /// The index of its last log entry.
    pub last_entry: Option<u64>,
    /// The last index that it has applied.
    pub last_applied: Option<u64>,
    /// The size of its log.
    pub log_bytes: Option<u64>,
}

/// One replica, as its node reports it to another node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaStatus {
    /// The ID of its broker set.
    pub set: u32,
    /// Whether it is the leader.
    pub leading: bool,
    /// The leader's node ID, if the replica knows one.
    pub leader: Option<u64>,
    /// Its term.
    pub term: u64,
    /// The index of its last log entry.
    pub last: Option<u64>,
    /// The last index that it has applied.
    pub applied: Option<u64>,
    /// The size of its log.
    pub log_bytes: Option<u64>,
    /// How it uses its disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<DiskBytes>,
    /// The node IDs of the voting members.
    pub voters: Vec<u64>,
    /// The node IDs of the members that do not vote.
    pub learners: Vec<u64>,
    /// The progress of each member. Empty unless the replica is the leader.
    pub progress: Vec<ReplicationProgress>,
}

/// The progress of one member, as the leader sees it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicationProgress {
    /// The member's node ID.
    pub node: u64,
    /// The number of log entries that it lacks.
    pub behind: u64,
    /// The time since its last response. The leader itself has none.
    #[serde(rename = "silent_ms")]
    pub last_contact_ms: Option<u64>,
}
