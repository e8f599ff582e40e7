//! The services of a [`Cluster`]. Each has the state that only it changes, and borrows the cluster for the sets and the topology.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::health::lag_max;
use super::placement::Placement;
use super::policies::AppliedPolicies;
use super::presence::Presence;
use crate::health::Absences;
use crate::{Cluster, ClusterOptions, SharedTopology, TopologyLease};
use leveret_base::SetId;

/// The state that is reachable only through its service.
pub(super) struct ServiceState {
    absences: Mutex<Absences>,
    /// The start and the duration of the last test write that the disk has stored.
    last_test_write: Mutex<Option<(Instant, Duration)>>,
    has_caught_up_once: AtomicBool,
    lag_max: Duration,
    applied_policies: AppliedPolicies,
    placement: Placement,
}

impl ServiceState {
    pub fn new(options: &ClusterOptions) -> Self {
        Self {
            absences: Mutex::default(),
            last_test_write: Mutex::default(),
            has_caught_up_once: false.into(),
            lag_max: lag_max(options.group_options(SetId::TOPOLOGY).heartbeat),
            applied_policies: AppliedPolicies::default(),
            placement: Placement::new(options.pipe.node),
        }
    }
}

/// Declares each service with its fields, and the method of [`Cluster`] that returns it.
macro_rules! services {
    ($cluster:ident; $(#[$doc:meta] $visibility:vis fn $method:ident -> $name:ident { $($field:ident: $type:ty = $value:expr),+ })+) => {
        $(
            #[$doc]
            #[derive(Clone, Copy)]
            $visibility struct $name<'a> { $(pub(crate) $field: $type),+ }
        )+
        impl Cluster {$(
            #[$doc]
            #[must_use]
            #[inline]
            $visibility fn $method(&self) -> $name<'_> {
                let $cluster = self;
                $name { $($field: $value),+ }
            }
        )+}
    };
}

services! { all;
    /// Judges whether the nodes, and this node's disk and replicas, are healthy.
    pub fn monitor -> HealthMonitor {
        cluster: &'a Cluster = all,
        absences: &'a Mutex<Absences> = &all.services.absences,
        last_test_write: &'a Mutex<Option<(Instant, Duration)>> = &all.services.last_test_write,
        has_caught_up_once: &'a AtomicBool = &all.services.has_caught_up_once,
        lag_max: Duration = all.services.lag_max
    }
    /// Grants and renews the leases on the topology.
    pub fn lease_service -> LeaseService { cluster: &'a Cluster = all, lease: &'a TopologyLease = &all.lease }
    /// Turns policies into the configurations of queues.
    pub fn policies -> PolicyService {
        cluster: &'a Cluster = all,
        applied_policies: &'a AppliedPolicies = &all.services.applied_policies
    }
    /// Chooses the broker sets of new queues.
    pub fn placer -> QueuePlacer { cluster: &'a Cluster = all, placement: &'a Placement = &all.services.placement }
    /// Keeps this node's message leases valid, and notices when another node's lapse.
    pub fn check_ins -> CheckIns { cluster: &'a Cluster = all, presence: &'a Presence = &all.presence }
    /// Seals and opens values with the cluster's secret.
    pub fn secrets -> ClusterSecrets {
        options: &'a ClusterOptions = &all.options,
        topology: &'a Arc<SharedTopology> = &all.topology
    }
    /// Looks after the cluster's directories in the bucket.
    pub fn tiering -> Tiering { cluster: &'a Cluster = all }
    /// Decides whether this node stays in its cluster, and whether it holds the feature level.
    pub fn membership -> OwnMembership { cluster: &'a Cluster = all }
    /// Describes the replicas and the broker sets to operators.
    pub fn reports -> ClusterReports { cluster: &'a Cluster = all }
    /// Waits until a broker set has applied what the nodes have sent to it.
    pub fn flusher -> PipeFlusher { cluster: &'a Cluster = all }
}
