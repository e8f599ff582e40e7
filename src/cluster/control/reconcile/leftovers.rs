//! Replicas on disk that the records no longer assign to this node.
//!
//! Such a replica may still be a voter: the records change first, and the Raft group follows only while it has a quorum.
//! The node therefore starts the replica unless the set's leader confirms that it does not vote. It deletes the directory
//! only when the leader confirms that it is not a learner either, or when the set was removed.
//! It keeps a set's only copy outside one zone until a voter has another, because that zone could be lost before then.
//! The task that starts replicas does this too, so a directory is never deleted while its replica starts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use crate::planner::GroupStatus;
use crate::reconcile::Reconciler;
use crate::sets::Cluster;
use leveret_base::{NodeId, SetId};
use leveret_topology::{Layout, NodeRole, NodeState};

const CHECK_INTERVAL: Duration = Duration::from_secs(3);

/// The sets that have a directory on this node and no running replica.
#[derive(Debug, Default)]
pub(crate) struct Leftovers {
    /// The result of the last check of each set.
    sets: BTreeMap<SetId, Option<LeftoverAction>>,
    checked: Option<Instant>,
}

/// The action to take for a replica that does not run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeftoverAction {
    Start,
    Keep,
    Delete,
}

/// Returns whether all voters are in one zone, and `own` is a storage node of another.
fn is_only_distant_copy(layout: &Layout, group: &GroupStatus, own: NodeId) -> bool {
    let zones: BTreeSet<_> = group.voters.iter().map(|node| layout.zone(*node)).collect();
    let is_elsewhere = |zone: &str| {
        zones.len() == 1
            && zones
                .first()
                .copied()
                .flatten()
                .is_some_and(|only| only != zone)
    };
    layout.role(own) == NodeRole::Storage && layout.zone(own).is_some_and(is_elsewhere)
}

fn choose_action(group: Option<&GroupStatus>, own: NodeId) -> LeftoverAction {
    match group.filter(|group| group.has_leader && group.committed) {
        Some(group) if group.learners.contains(&own) => LeftoverAction::Keep,
        Some(group) if !group.voters.contains(&own) => LeftoverAction::Delete,
        _ => LeftoverAction::Start,
    }
}

impl Leftovers {
    /// Adds a replica that has just stopped.
    pub(crate) fn add(&mut self, set: SetId) {
        self.sets.insert(set, None);
    }

    /// Lists the directories in `sets` whose replica does not run.
    pub(crate) fn find(cluster: &Cluster) -> Self {
        let entries = std::fs::read_dir(cluster.options().data_dir.join("sets"));
        let names = entries.into_iter().flatten().flatten();
        let sets = names.filter_map(|entry| entry.file_name().to_str()?.parse().ok().map(SetId));
        let sets = sets.filter(|set| *set != SetId::TOPOLOGY && cluster.group_of(*set).is_none());
        Self {
            sets: sets.map(|set| (set, None)).collect(),
            checked: None,
        }
    }
}

impl Reconciler {
    /// Starts the leftover replicas that their sets may need, and deletes those that were released.
    pub(crate) async fn check_leftovers(&self, leftovers: &mut Leftovers) {
        leftovers
            .sets
            .retain(|set, _| self.cluster.group_of(*set).is_none());
        let recently = leftovers
            .checked
            .is_some_and(|at| at.elapsed() < CHECK_INTERVAL);
        if leftovers.sets.is_empty() || recently {
            return;
        }
        let groups = self.cluster.reports().group_statuses().await;
        leftovers.checked = Some(Instant::now());
        let own = self.cluster.pipe().node;
        for (set, before) in leftovers.sets.clone() {
            if self
                .cluster
                .topology()
                .read(|topology| topology.members().is_removed(set))
            {
                self.delete_replica(set, leftovers).await;
            }
            let record = self
                .cluster
                .topology()
                .read(|topology| topology.members().set(set).cloned());
            let Some(record) = record.filter(|record| !record.members.contains(&own)) else {
                continue;
            };
            let must_stay = |group| {
                self.cluster.topology().read(|topology| {
                    let is_active = topology
                        .members()
                        .node(own)
                        .is_some_and(|node| node.state == NodeState::Active);
                    is_active
                        && record.home_zone.is_some()
                        && is_only_distant_copy(topology.members().layout(), group, own)
                })
            };
            let action = match choose_action(groups.get(&set), own) {
                LeftoverAction::Delete if groups.get(&set).is_some_and(must_stay) => {
                    LeftoverAction::Keep
                }
                action => action,
            };
            leftovers.sets.insert(set, Some(action));
            match action {
                // One check is not enough, because it may have coincided with an election.
                LeftoverAction::Start if before == Some(LeftoverAction::Start) => {
                    tracing::info!(%set, "starting a reassigned replica, because its set may still need its vote");
                    self.start_replica(&record).await;
                }
                LeftoverAction::Start | LeftoverAction::Keep => {}
                LeftoverAction::Delete => self.delete_replica(set, leftovers).await,
            }
        }
    }

    /// Deletes the files of a replica that does not run. If that fails, [`Self::check_leftovers`] tries again.
    pub(crate) async fn delete_replica(&self, set: SetId, leftovers: &mut Leftovers) {
        debug_assert_ne!(set, SetId::TOPOLOGY);
        debug_assert!(
            self.cluster.group_of(set).is_none(),
            "the replica of set {set} still runs"
        );
        let path = self.cluster.options().set_dir(set);
        let directory = path.display();
        let cause = match self
            .cluster
            .topology()
            .read(|topology| topology.members().is_removed(set))
        {
            true => "of a set that was removed",
            false => "that was reassigned to another node",
        };
        match remove(path.clone()).await {
            Ok(()) => {
                tracing::info!(%set, %directory, "deleted a replica {cause}");
                leftovers.sets.remove(&set);
            }
            Err(error) => {
                tracing::warn!(%set, %directory, %error, "cannot delete a replica {cause}");
                leftovers.sets.insert(set, None);
            }
        }
    }
}

async fn remove(directory: PathBuf) -> std::io::Result<()> {
    if leveret_base::is_simulated() {
        return leveret_log::directory::remove(&directory);
    }
    let removing = tokio::task::spawn_blocking(move || leveret_log::directory::remove(&directory));
    removing.await.map_err(std::io::Error::other)?
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_topology::NodeProfile;

    #[test]
    fn a_replica_is_the_only_distant_copy_while_all_voters_are_in_one_other_zone() {
        let group = GroupStatus {
            has_leader: true,
            committed: true,
            voters: [1, 2, 3].map(NodeId).into(),
            learners: BTreeSet::new(),
        };
        for (zones, expected) in [
            ("aaab", true),
            ("aabb", false),
            ("aacb", false),
            ("aaaa", false),
            ("aaa", false),
        ] {
            let mut layout = Layout::default();
            for (node, zone) in (1..).map(NodeId).zip(zones.chars()) {
                layout.profiles.insert(
                    node,
                    NodeProfile {
                        zone: Some(zone.to_string()),
                        ..NodeProfile::default()
                    },
                );
            }
            assert_eq!(
                is_only_distant_copy(&layout, &group, NodeId(4)),
                expected,
                "{zones}"
            );
        }
    }

    #[test]
    fn a_replica_is_started_unless_a_leader_has_released_it() {
        let group = |has_leader, committed| GroupStatus {
            has_leader,
            committed,
            voters: [1, 2, 3].map(NodeId).into(),
            learners: [NodeId(4)].into(),
        };
        let of = |group: GroupStatus| [3, 4, 5].map(|own| choose_action(Some(&group), NodeId(own)));
        let released = [
            LeftoverAction::Start,
            LeftoverAction::Keep,
            LeftoverAction::Delete,
        ];
        assert_eq!(of(group(true, true)), released);
        assert_eq!(of(group(false, true)), [LeftoverAction::Start; 3]);
        assert_eq!(of(group(true, false)), [LeftoverAction::Start; 3]);
        assert_eq!(choose_action(None, NodeId(5)), LeftoverAction::Start);
    }
}
