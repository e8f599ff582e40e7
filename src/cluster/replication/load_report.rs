//! The load report that each node sends to the controller, and the summary that it gets in return.

use leveret_base::coding::Trailing;
use leveret_base::fields;
use leveret_base::{NodeId, QueueId, SetId, Timestamp};

/// The state of a node's CPU, disk and alarms.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeResources {
    /// The process's CPU time, in percent of its cores.
    pub cpu: u8,
    /// The used share of the disk, in percent. The disk alarm is raised at 100.
    pub disk_used: u8,
    /// The bytes that can be written before the disk alarm is raised.
    pub disk_free: u64,
    /// Whether the memory alarm is raised.
    pub memory_alarm: bool,
    /// Whether the disk alarm is raised.
    pub disk_alarm: bool,
}

impl NodeResources {
    /// Returns `false` until a starting node has taken its first measurement.
    #[must_use]
    pub fn is_measured(&self) -> bool {
        self.disk_used > 0 || self.disk_free > 0
    }
}

/// The load of a broker set, as its leader measures it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SetLoad {
    /// The broker set.
    pub set: SetId,
    /// The larger of the time spent applying and the rate against `set_capacity`, in percent. In a summary, the disk time and the CPU of
    /// the set's busiest member count too.
    pub utilisation: u64,
    /// Publishes and deliveries per second.
    pub rate: u64,
    /// The mean time to write and sync entries, in microseconds.
    pub commit_micros: u64,
    /// The body bytes of its ready and leased messages.
    pub live_bytes: u64,
    /// The disk space that one replica's log uses.
    pub log_bytes: u64,
}

/// The load of one partition of a queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLoad {
    pub queue: QueueId,
    /// Publishes and deliveries per second, rounded up.
    pub rate: u64,
    pub has_publishes: bool,
    pub has_exclusive_consumer: bool,
    pub is_empty: bool,
}

/// A node's measurements over one sampling interval.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadSample {
    /// The sets that it leads, each with its busiest queues.
    pub sets: Vec<(SetLoad, Vec<QueueLoad>)>,
    /// The bytes per second that its clients sent to each set.
    pub sent: Vec<(SetId, u64)>,
}

/// A node's report to the controller.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LoadReport {
    /// The sender.
    pub node: NodeId,
    /// Its resources.
    pub resources: NodeResources,
    /// The broker sets that it leads now.
    pub leads: Vec<SetId>,
    /// A new sample, if one is due.
    pub sample: Option<LoadSample>,
    /// The time of the newest decision that the sender knows.
    pub last_decision: Timestamp,
    /// The share of time in which each busy replica writes and syncs its log, in percent.
    pub disk_times: Vec<(SetId, u64)>,
    /// The sets whose pipes are full, so that the node's publishers wait.
    pub blocked_by: Vec<SetId>,
}

/// A decision of the controller, with the figures that led to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// The time of the decision. No two decisions have the same.
    pub at: Timestamp,
    /// The description that was logged.
    pub text: String,
}

/// The controller's view of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterLoad {
    /// The controller's `leveret.cluster.balance`.
    pub mode: String,
    /// The reason why the controller makes no load decisions at present. Empty if there is none.
    pub waiting: String,
    /// The nodes that have reported recently.
    pub nodes: Vec<(NodeId, NodeResources)>,
    /// The average load of the broker sets for which there are samples.
    pub sets: Vec<SetLoad>,
}

impl ClusterLoad {
    /// Returns the resources of a node that has reported recently.
    #[must_use]
    pub fn node(&self, node: NodeId) -> Option<&NodeResources> {
        let found = self.nodes.iter().find(|(id, _)| *id == node);
        found.map(|(_, resources)| resources)
    }

    /// Returns the load of a broker set.
    #[must_use]
    pub fn set(&self, set: SetId) -> Option<&SetLoad> {
        self.sets.iter().find(|load| load.set == set)
    }

    /// Returns the used share of the fullest disk among `members`. It is 100 exactly if one of them has a disk alarm.
    #[must_use]
    pub fn disk_used(&self, members: &[NodeId]) -> u8 {
        let used = |node: &NodeResources| match node.disk_alarm {
            true => 100,
            false => node.disk_used.min(99),
        };
        let members = members.iter().filter_map(|node| self.node(*node));
        members.map(used).max().unwrap_or(0)
    }
}

// A report must be the end of its request, because its last fields are optional.
fields!(LoadReport { node, resources, leads, sample, last_decision, disk_times as Trailing, blocked_by as Trailing });
fields!(NodeResources {
    cpu,
    disk_used,
    disk_free,
    memory_alarm,
    disk_alarm
});
fields!(SetLoad {
    set,
    utilisation,
    rate,
    commit_micros,
    live_bytes,
    log_bytes
});
fields!(QueueLoad {
    queue,
    rate,
    has_publishes,
    has_exclusive_consumer,
    is_empty
});
fields!(LoadSample { sets, sent });
fields!(Decision { at, text });
fields!(ClusterLoad {
    mode,
    waiting,
    nodes,
    sets
});

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::coding::{Reader, Stored};

    #[test]
    fn the_cpu_average_from_before_a_restart_is_no_measurement() {
        let restarted = NodeResources {
            cpu: 7,
            ..NodeResources::default()
        };
        assert!(!restarted.is_measured());
        for (disk_used, disk_free) in [(100, 0), (0, 1 << 40)] {
            assert!(
                NodeResources {
                    disk_used,
                    disk_free,
                    ..restarted
                }
                .is_measured()
            );
        }
    }

    #[test]
    fn a_report_survives_encoding_and_a_truncated_one_is_an_error() {
        let set = SetLoad {
            set: SetId(7),
            utilisation: 180,
            rate: 9_000,
            commit_micros: 400,
            live_bytes: 1 << 40,
            log_bytes: 1 << 41,
        };
        let queue = QueueLoad {
            queue: QueueId(300),
            rate: 8_000,
            has_publishes: true,
            ..QueueLoad::default()
        };
        let report = LoadReport {
            node: NodeId(2_000),
            resources: NodeResources {
                cpu: 3,
                disk_used: 99,
                disk_free: 5,
                memory_alarm: false,
                disk_alarm: true,
            },
            leads: vec![SetId(7)],
            sample: Some(LoadSample {
                sets: vec![(set, vec![queue])],
                sent: vec![(SetId(1), 77)],
            }),
            last_decision: Timestamp(1 << 42),
            disk_times: vec![(SetId(7), 90)],
            blocked_by: vec![SetId(8)],
        };
        let mut bytes = Vec::new();
        report.put(&mut bytes);
        assert_eq!(
            LoadReport::get(&mut Reader::new(&bytes)),
            Ok(report.clone())
        );
        // This is the report of feature level 6.
        bytes.truncate(bytes.len() - 5);
        assert_eq!(
            LoadReport::get(&mut Reader::new(&bytes)),
            Ok(LoadReport {
                disk_times: Vec::new(),
                blocked_by: Vec::new(),
                ..report
            })
        );
        for length in 0..bytes.len() {
            assert!(LoadReport::get(&mut Reader::new(&bytes[..length])).is_err());
        }
    }
}
