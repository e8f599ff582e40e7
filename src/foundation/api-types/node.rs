//! The responses for logs, cluster events, outages, health checks and queue replicas. Times are in ms since the Unix epoch.
#![allow(missing_docs)]

shapes! {
    /// The response of `GET /api/leveret/log`. `next` is the following request's `after`, and `missed` counts the evicted lines.
    LogPage { items: Vec<LogRow>, next: String, missed: u64 }
    LogRow { time: u64, level: String, text: String }
    /// The response of `GET /api/leveret/events`. `next` and `missed` are as in the log.
    EventPage { items: Vec<ClusterEvent>, next: String, missed: u64 }
    /// A change in the cluster's state. `kind` is `node`, `alarm`, `leader` or `policy`. `about` is the subject, and `what` the change.
    ClusterEvent { time: u64, kind: String, about: String, what: String }
    /// The response of `GET /api/leveret/outage`.
    OutageCounts { unreachable_nodes: usize, sets_without_leader: usize, topology_has_leader: bool }
    /// The fields of the health checks on queues. `warning` names the messages that a stop would lose, and `waiting_for` its obstacles.
    QueueHealth {
        #[serde(default, skip_serializing_if = "Option::is_none")] warning: Option<String>,
        #[serde(default, skip_serializing_if = "Option::is_none")] queues: Option<Vec<AffectedQueue>>,
        #[serde(default, skip_serializing_if = "Option::is_none")] waiting_for: Option<Vec<String>>
    }
    AffectedQueue { name: String, readable_name: String, virtual_host: String, r#type: String }
    /// A row of `GET /api/queues/quorum/VHOST/QUEUE/status`. An index is null if the responding node does not know it.
    QuorumMember {
        #[serde(rename = "Node Name")] node: Option<String>, #[serde(rename = "Raft State")] state: String,
        #[serde(rename = "Membership")] membership: String, #[serde(rename = "Term")] term: u64,
        #[serde(rename = "Last Log Index")] last_log: Option<u64>, #[serde(rename = "Last Written")] last_written: Option<u64>,
        #[serde(rename = "Last Applied")] applied: Option<u64>, #[serde(rename = "Commit Index")] committed: Option<u64>,
        #[serde(rename = "Snapshot Index")] snapshot: Option<u64>, #[serde(rename = "Machine Version")] machine_version: u8
    }
}
