//! Read leases on the topology, which make its changes visible on all nodes at once.
//!
//! A node's copy of the topology has every answered change while the node holds a lease. A change is answered when every holder has
//! applied it, or when the leases from before it have ended. The [`leader`] grants the leases, and each node [renews](renewal) its own.
//!
//! A lease counts from the leader's last contact with a quorum, and its holder must first apply the leader's whole log. A node can
//! therefore miss a change only under a lease that began before the change was committed. No change waits longer than one lease.
//!
//! A new leader assumes that every member holds a lease, except those that the log has declared failed. Such a member must therefore
//! commit a command before it uses another lease.

mod grants;
mod leader;
pub(crate) mod renewal;
mod service;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout, timeout_at};

use grants::LeaseGrants;
use leveret_replication::topology_replica::SharedTopology;

/// A lease outlasts an election, even if its renewal was due.
const HEARTBEATS_PER_LEASE: u32 = 25;
const DURATION_MIN: Duration = Duration::from_millis(2500);

/// A node's knowledge of whether its copy of the topology is current.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseStatus {
    /// The copy has every change that has been answered.
    Held,
    /// No reachable node has a lease, but a broker set has a quorum among them. The node serves what it knows to exist.
    NoQuorum,
    /// The same, but the topology may have had a quorum among silent nodes since the lease ended.
    CutOff,
    /// No reachable node has a lease, and no broker set has a quorum among them.
    Isolated,
    /// The node expects a lease soon, has yet to ask its peers, or knows from them that it has missed a change.
    Renewing,
}

impl LeaseStatus {
    /// Returns whether the node may start operations on queues.
    #[must_use]
    #[inline]
    pub fn allows_service(self) -> bool {
        self == Self::Held || self.serves_last_copy()
    }

    /// Returns whether the node serves without a lease.
    #[must_use]
    #[inline]
    pub fn serves_last_copy(self) -> bool {
        matches!(self, Self::NoQuorum | Self::CutOff)
    }
}

/// This node's lease, and the leases that it has granted.
pub struct TopologyLease {
    topology: Arc<SharedTopology>,
    begin: Instant,
    duration: Duration,
    /// The end of the lease, in milliseconds since `begin`.
    held_until: AtomicU64,
    /// The result of the last poll of the peers, and the time at which that becomes outdated.
    polled: Mutex<Option<(LeaseStatus, Instant)>>,
    status_changed: Notify,
    /// The last entry that is known to be visible on all nodes.
    visible: watch::Sender<u64>,
    grants: watch::Sender<Option<LeaseGrants>>,
}

impl TopologyLease {
    pub(super) fn new(topology: Arc<SharedTopology>, heartbeat: Duration) -> Self {
        Self {
            topology,
            begin: Instant::now(),
            duration: DURATION_MIN.max(heartbeat * HEARTBEATS_PER_LEASE),
            held_until: AtomicU64::new(0),
            polled: Mutex::default(),
            status_changed: Notify::new(),
            visible: watch::Sender::default(),
            grants: watch::Sender::default(),
        }
    }

    /// Returns the time after which another node's lease has ended, even if its clock is a tenth slower.
    fn duration_with_drift(&self) -> Duration {
        self.duration * 10 / 9
    }

    fn end(&self) -> Instant {
        self.begin + Duration::from_millis(self.held_until.load(Ordering::Acquire))
    }

    /// Returns the present status. An operation must ask for it before it reads the topology.
    #[must_use]
    #[inline]
    pub fn status(&self) -> LeaseStatus {
        if !self.topology.needs_lease() || Instant::now() < self.end() {
            return LeaseStatus::Held;
        }
        let polled = self
            .polled
            .lock()
            .filter(|(_, until)| Instant::now() < *until);
        polled.map_or(LeaseStatus::Renewing, |(status, _)| status)
    }

    /// Waits for a status that `is_wanted` accepts.
    pub async fn wait_for(&self, is_wanted: fn(LeaseStatus) -> bool) -> LeaseStatus {
        loop {
            let changed = self.status_changed.notified();
            match self.status() {
                status if is_wanted(status) => return status,
                _ => changed.await,
            }
        }
    }

    /// Waits for a renewal that is under way, for at most the time of one lease.
    pub async fn await_renewal(&self) -> LeaseStatus {
        match self.status() {
            LeaseStatus::Renewing => {
                let decided = timeout(
                    self.duration,
                    self.wait_for(|status| status != LeaseStatus::Renewing),
                );
                Box::pin(decided).await.unwrap_or(LeaseStatus::Renewing)
            }
            status => status,
        }
    }

    /// Completes when no node can use a lease without the changes that this node has applied.
    pub async fn await_visible(&self) {
        if let Some((index, at)) = self
            .topology
            .last_change()
            .filter(|_| self.topology.needs_lease())
        {
            let mut visible = self.visible.subscribe();
            drop(
                timeout_at(
                    at + self.duration_with_drift(),
                    visible.wait_for(|visible| *visible >= index),
                )
                .await,
            );
        }
    }
}
