//! The scheduler's view of broker sets and queues, for `leveret cluster status`, the management API and the doctor.

use crate::rules::QueueRules;
use crate::rules::has_room_at_home;
use crate::rules::{DISK_ALARM, DISK_FULL};
use crate::sets::placement::has_quorum;
use crate::sets::services::ClusterReports;
use leveret_base::SetId;
use leveret_replication::load_report::SetLoad;
use leveret_topology::{FailoverMode, QueueRecord, Topology};

/// The state of a broker set. If several apply, the first one counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetState {
    /// The controller has marked it as unavailable, and its queues fail over.
    Unavailable,
    /// This node cannot reach a majority of its members.
    NoQuorum,
    /// A member has a disk alarm.
    DiskAlarm,
    /// It is being emptied and removed.
    Retiring,
    /// A member's disk is so full that other sets are preferred.
    DiskFull,
    /// None of the above.
    Normal,
}

impl SetState {
    /// Returns the name that commands and the API show.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Unavailable => "unavailable",
            Self::NoQuorum => "no_quorum",
            Self::DiskAlarm => "disk_alarm",
            Self::Retiring => "retiring",
            Self::DiskFull => "low_disk",
            Self::Normal => "normal",
        }
    }
}

/// The state and the load of a broker set.
#[derive(Clone, Copy, Debug)]
pub struct SetCondition {
    /// The broker set.
    pub set: SetId,
    /// Its state.
    pub state: SetState,
    /// Its average load, unless it is unavailable or the controller has no samples.
    pub load: Option<SetLoad>,
    /// The used share of its fullest member's disk, in percent, if any member reports.
    pub disk_used: Option<u8>,
}

impl SetCondition {
    /// Returns whether the controller would move queues of this set's home zone here from another set.
    #[must_use]
    pub fn accepts_returns(&self, from: &Self) -> bool {
        matches!(self.state, SetState::Normal | SetState::DiskFull)
            && has_room_at_home(self.disk_used.unwrap_or(0), from.disk_used.unwrap_or(0))
    }
}

/// The effect that a queue's options `max-parts` and `failover` have, given its other features.
#[derive(Clone, Debug)]
pub struct QueueScheduling {
    /// The reason why the controller never spreads the queue, if there is one.
    pub spread_limit: Option<String>,
    /// The failover mode that is in effect.
    pub failover: FailoverMode,
    /// The reason why that differs from the queue's `failover` policy, if it does.
    pub failover_limit: Option<String>,
}

impl ClusterReports<'_> {
    /// Returns the condition of every broker set, ordered by ID.
    #[must_use]
    pub fn set_conditions(self) -> Vec<SetCondition> {
        let load = self.cluster.load().summary().unwrap_or_default();
        let unreachable = self.cluster.monitor().health().unreachable();
        self.cluster.topology.read(|topology| {
            let conditions = topology.members().sets().map(|set| {
                let disk_used = load.disk_used(&set.members);
                let state = match disk_used {
                    _ if topology.scheduling().is_unavailable(set.id) => SetState::Unavailable,
                    _ if !has_quorum(&set.members, &unreachable) => SetState::NoQuorum,
                    DISK_ALARM.. => SetState::DiskAlarm,
                    _ if topology.members().is_retiring(set.id) => SetState::Retiring,
                    used if used > DISK_FULL => SetState::DiskFull,
                    _ => SetState::Normal,
                };
                let mut reports = set.members.iter().filter_map(|node| load.node(*node));
                let is_reported = reports.any(|node| node.is_measured());
                let average = load.set(set.id).copied();
                SetCondition {
                    set: set.id,
                    state,
                    load: average.filter(|_| state != SetState::Unavailable),
                    disk_used: is_reported.then_some(disk_used),
                }
            });
            conditions.collect()
        })
    }

    /// The used share of a disk, in percent, above which the controller prefers other broker sets.
    pub const DISK_FULL: u8 = DISK_FULL;

    /// Returns how the controller may spread the queue and fail it over.
    #[must_use]
    pub fn queue_scheduling(self, topology: &Topology, record: &QueueRecord) -> QueueScheduling {
        let config = record.config(&self.cluster.options.queue_defaults, topology.level());
        let rules = QueueRules::of(record, &config, topology);
        QueueScheduling {
            spread_limit: rules.spread_limit(),
            failover: rules.failover,
            failover_limit: rules.failover_limit(),
        }
    }
}

impl ClusterReports<'_> {
    /// Returns the controller's balance mode if it is known, and the reason why the controller makes no load decisions if there is one.
    #[must_use]
    pub fn balance_status(self) -> (Option<String>, Option<String>) {
        let Some(load) = self.cluster.load().summary() else {
            let reason = "this node has no recent answer from the controller";
            return (None, Some(reason.to_owned()));
        };
        let waiting = Some(load.waiting.clone()).filter(|reason| !reason.is_empty());
        (Some(load.mode.clone()), waiting)
    }
}
