//! Options for starting a replica.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::cleaner::CleanerTurns;
use super::transport::{NoPeersTransport, Transport};
use leveret_base::{NodeId, SetId};
use leveret_log::{Disk, LogOptions};

/// Called once, from any thread, with the reason that the replica has failed. The process must then exit.
pub type OnFatal = Arc<dyn Fn(SetId, &str) + Send + Sync>;

/// The settings of one replica.
#[derive(Clone)]
pub struct GroupOptions {
    /// The set this replica belongs to.
    pub set: SetId,
    /// This node.
    pub node: NodeId,
    /// The replica's directory, which holds its log segments, hard state and snapshots.
    pub dir: PathBuf,
    /// The initial voters of a new group, with their addresses. Ignored once the log has an entry.
    pub voters: Vec<(NodeId, String)>,
    /// The nodes that hold replicas, with their addresses. Data that this replica has lost is fetched from them.
    pub peers: Vec<(NodeId, String)>,
    /// The last entry that this replica is known to have acknowledged. A replica with a shorter log is an outdated copy.
    pub acknowledged: Option<u64>,
    /// Options of the log.
    pub log: LogOptions,
    /// The disk the log writes to.
    pub disk: Arc<dyn Disk>,
    /// The transport to the other members.
    pub transport: Arc<dyn Transport>,
    /// Log bytes after which a snapshot is taken.
    pub snapshot_every_bytes: u64,
    /// Time after which a snapshot is taken if anything was applied since the last one. If it would free disk space, a quarter of
    /// this time suffices.
    pub snapshot_every: Duration,
    /// Bytes of log kept before a snapshot, so that a briefly unreachable member can catch up from the log.
    pub keep_log_bytes: u64,
    /// The turns of the cleaners. All replicas on one disk should share them.
    pub cleaner_turns: CleanerTurns,
    /// The leader's heartbeat interval.
    pub heartbeat: Duration,
    /// Minimum time without contact with the leader before a follower starts an election.
    pub election_timeout_min: Duration,
    /// Maximum time without contact with the leader before a follower starts an election. Also the leader's lease.
    pub election_timeout_max: Duration,
    /// How long a leader's write or sync may take before it transfers the leadership.
    pub stall_limit: Duration,
    /// How long a leader may go without a quorum, or without progress on its proposals, before it transfers the leadership.
    pub stuck_limit: Duration,
    /// How long a follower may neither answer entries nor report their progress before they are sent over a new stream.
    pub append_limit: Duration,
    /// Maximum number of proposals in flight. Above it, [`super::Group::propose`] returns `Busy`.
    pub proposals_in_flight_max: usize,
    /// Called with the reason if the replica fails.
    pub on_fatal: OnFatal,
}

impl GroupOptions {
    /// Returns the defaults for a single replica on `disk`, with no failure callback.
    #[must_use]
    pub fn new(set: SetId, node: NodeId, dir: PathBuf, disk: Arc<dyn Disk>) -> Self {
        Self {
            set,
            node,
            dir,
            voters: vec![(node, String::new())],
            peers: Vec::new(),
            acknowledged: None,
            log: LogOptions::default(),
            disk,
            transport: Arc::new(NoPeersTransport),
            snapshot_every_bytes: 256 * 1024 * 1024,
            snapshot_every: Duration::from_secs(60),
            keep_log_bytes: 64 * 1024 * 1024,
            cleaner_turns: CleanerTurns::default(),
            heartbeat: Duration::from_millis(100),
            election_timeout_min: Duration::from_millis(500),
            election_timeout_max: Duration::from_millis(800),
            stall_limit: Duration::from_secs(1),
            stuck_limit: Duration::from_secs(4),
            append_limit: Duration::from_secs(30),
            proposals_in_flight_max: 1024,
            on_fatal: Arc::new(|_, _| {}),
        }
    }

    /// Sets the heartbeat interval and scales the other timeouts with it, so distant sites need a longer one.
    /// All members must use the same value.
    #[must_use]
    pub fn with_heartbeat(mut self, heartbeat: Duration) -> Self {
        self.heartbeat = heartbeat;
        self.election_timeout_min = heartbeat * 5;
        self.election_timeout_max = heartbeat * 8;
        self.stuck_limit = self.stuck_limit.max(heartbeat * 16);
        self
    }
}
