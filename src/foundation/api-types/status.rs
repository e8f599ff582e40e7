//! The output of `leveret cluster status`. Nodes and broker sets are given by their IDs.
#![allow(missing_docs, reason = "the names are those of the columns")]

shapes! {
    /// A node's own report has only `replicas` and `snapshots`.
    ClusterStatus {
        nodes: Vec<MemberStatus>, zones: Vec<ZoneStatus>, zoning: Option<ZoningStatus>, homes: Vec<HomeStatus>, sets: Vec<PlacementStatus>,
        replicas: Vec<ReplicaStatus>, snapshots: Vec<SnapshotStatus>, queues: Vec<PartsStatus>, moves: Vec<MoveStatus>,
        pins: Vec<PartsStatus>, balance: Option<BalanceStatus>, loads: Vec<LoadStatus>, resources: Vec<ResourceStatus>,
        decisions: Vec<DecisionStatus>
    }
    /// `here` is `up` or `away`.
    MemberStatus { id: u64, name: String, address: String, state: String, here: String }
    ZoneStatus { node: u64, zone: Option<String>, role: String }
    ZoningStatus { quorum: String, main_zone: Option<String> }
    HomeStatus { set: u32, zone: String }
    PlacementStatus { id: u32, members: Vec<u64>, leader_should_be: u64, queues: u64 }
    /// `group` has the voters, followed by the learners. It is `settled` if no membership change is under way.
    ReplicaStatus {
        set: u32, node: u64, role: String, term: u64, last_entry: u64, committed: u64, applied: u64, group: Vec<u64>, voters: Vec<u64>,
        settled: bool
    }
    SnapshotStatus { set: u32, leader: u64, node: u64, percent: u8, sent_bytes: u64, remaining_seconds: Option<u64> }
    PartsStatus { vhost: String, name: String, parts: String }
    MoveStatus { vhost: String, name: String, from: u32, to: u32, copied_bytes: u64, total_bytes: u64 }
    BalanceStatus { mode: Option<String>, waiting: Option<String> }
    LoadStatus {
        set: u32, state: String, utilisation: Option<u64>, rate: Option<u64>, commit_micros: Option<u64>, message_bytes: Option<u64>,
        log_bytes: Option<u64>, disk_used: Option<u8>
    }
    ResourceStatus { node: u64, cpu: u8, disk_used: u8, disk_headroom: u64 }
    /// `time` is in milliseconds since the epoch.
    DecisionStatus { time: u64, text: String }
}
