//! Chooses the broker sets for a new durable queue: among those with a quorum and disk space, the ones with the fewest queues, weighted by
//! their utilisation.
//!
//! Every set in use costs its own entries, writes and packets. New queues therefore go to the sets of rank 0. The
//! [controller](crate::balance) brings the others into use, by moving queues away from a busy set.
//!
//! A queue with a home zone goes to the sets of that zone, unless they are worse off than others or too few for its partitions.
//!
//! A set can lose its quorum while the topology keeps its own only in a cluster with more nodes than a set has replicas.
//! There a set must answer a probe before the queue's record names it. Once the record exists, clients may publish to the
//! set, so the choice can no longer be withdrawn.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::options::BalanceMode;
use crate::rules::{DISK_ALARM, DISK_FULL};
use crate::sets::services::QueuePlacer;
use leveret_base::{NodeId, SetId};
use leveret_topology::{DeclareQueue, QueueRecord, SetRecord};

/// A declaration that waits this long for a set is placed in another one.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// A set that answered this recently is not probed again.
const PROBE_VALID: Duration = Duration::from_millis(250);
/// A set that failed a probe is avoided for this long.
const AVOID_FOR: Duration = Duration::from_secs(30);
/// Rounds of probes for one declaration.
const ROUNDS_MAX: usize = 3;

/// The state that this node keeps between declarations.
#[derive(Debug)]
pub(crate) struct Placement {
    /// Counts placements, to rotate among broker sets with equally many queues.
    rotation: AtomicUsize,
    /// The time and the success of the last probe of each set.
    probes: Mutex<BTreeMap<SetId, (Instant, bool)>>,
}

impl Placement {
    pub(crate) fn new(node: NodeId) -> Self {
        Self {
            rotation: AtomicUsize::new(node.0 as usize),
            probes: Mutex::default(),
        }
    }

    fn probed_within(&self, set: SetId, limit: Duration, succeeded: bool) -> bool {
        let last = self.probes.lock().get(&set).copied();
        last.is_some_and(|(at, result)| result == succeeded && at.elapsed() < limit)
    }
}

/// Returns true if a majority of `voters` is reachable.
pub(crate) fn has_quorum(voters: &[NodeId], unreachable: &BTreeSet<NodeId>) -> bool {
    let reachable = voters.iter().filter(|node| !unreachable.contains(node));
    reachable.count() * 2 > voters.len()
}

impl QueuePlacer<'_> {
    /// Chooses up to `parts` sets for a queue with this home zone, from what this node knows already. [`Self::place_new`] also probes them.
    #[must_use]
    pub fn place(self, parts: usize, home_zone: Option<&str>) -> Vec<SetId> {
        let unreachable = self.cluster.monitor().health().unreachable();
        let load = self.cluster.load().summary().unwrap_or_default();
        let uses_load =
            load.waiting.is_empty() && self.cluster.options.balance.mode != BalanceMode::Off;
        let keeps_spares = self.cluster.options.balance.mode == BalanceMode::On;
        let sets = self.cluster.topology.read(|topology| {
            let sets = topology.members().sets().map(|set| {
                let is_down = topology.scheduling().is_unavailable(set.id)
                    || !has_quorum(&set.members, &unreachable)
                    || self.placement.probed_within(set.id, AVOID_FOR, false);
                let obstacle = match load.disk_used(&set.members) {
                    _ if is_down => Obstacle::NoQuorum,
                    DISK_ALARM.. => Obstacle::DiskAlarm,
                    _ if topology.members().is_retiring(set.id) => Obstacle::Retiring,
                    used if used > DISK_FULL => Obstacle::DiskFull,
                    _ => Obstacle::None,
                };
                Choice {
                    set: set.id,
                    obstacle,
                    is_away: home_zone.is_some() && set.home_zone.as_deref() != home_zone,
                    is_spare: keeps_spares && set.rank > 0,
                    utilisation: load
                        .set(set.id)
                        .filter(|_| uses_load)
                        .map_or(0, |load| load.utilisation),
                    queues: topology.queue_table().partitions_in(set.id),
                }
            });
            sets.collect()
        });
        let rotation = self.placement.rotation.fetch_add(1, Ordering::Relaxed);
        least_loaded(sets, parts, rotation)
    }

    /// Chooses up to `count` sets for internal queues. They are all in the main zone, if that has any that can take them.
    #[must_use]
    pub fn place_in_main_zone(self, count: usize) -> Vec<SetId> {
        let main_zone = self
            .cluster
            .topology
            .read(|topology| topology.members().layout().zones.main_zone.clone());
        self.only_at_home(
            self.place(count, main_zone.as_deref()),
            main_zone.as_deref(),
        )
    }

    /// Returns those of `sets` that have this home zone, or all of them if none has.
    pub(crate) fn only_at_home(self, mut sets: Vec<SetId>, home_zone: Option<&str>) -> Vec<SetId> {
        self.cluster.topology.read(|topology| {
            let is_at_home = |set: &SetId| {
                topology
                    .members()
                    .set(*set)
                    .is_some_and(|set| set.home_zone.as_deref() == home_zone)
            };
            if home_zone.is_some() && sets.iter().any(is_at_home) {
                sets.retain(is_at_home);
            }
        });
        sets
    }

    /// Returns the sets that can take a partition of an existing queue, the best first.
    pub(crate) fn sets_for(self, record: &QueueRecord) -> Vec<SetId> {
        let home_zone = self
            .cluster
            .topology
            .read(|topology| topology.home_zone_of(record));
        self.place(usize::MAX, home_zone.as_deref())
    }

    /// Returns whether the leader locator of a client's declaration on this node is `client-local`.
    #[must_use]
    pub fn is_client_local(self, declare: &DeclareQueue) -> bool {
        self.cluster.topology.read(|topology| {
            topology.is_client_local(declare, self.cluster.options.is_client_local)
        })
    }

    /// Chooses responsive broker sets for a replicated queue's declaration. No set is probed if the queue already exists.
    pub async fn place_new(self, declare: &mut DeclareQueue) {
        if !self
            .cluster
            .topology
            .read(|topology| topology.is_replicated(declare))
        {
            return;
        }
        let (needs_probe, home_zone) = self.cluster.topology.read(|topology| {
            let is_new = topology.queue(&declare.vhost, &declare.name).is_none();
            (
                is_new && topology.members().nodes().count() > SetRecord::REPLICAS,
                topology.home_zone_for(declare),
            )
        });
        let (parts, home_zone) = (
            QueueRecord::requested_parts(&declare.arguments),
            home_zone.as_deref(),
        );
        let mut sets = self.place(parts, home_zone);
        for _ in (0..ROUNDS_MAX).filter(|_| needs_probe) {
            let probes = sets.iter().map(|set| self.probe(*set));
            if !futures_util::future::join_all(probes)
                .await
                .contains(&false)
            {
                break;
            }
            sets = self.place(parts, home_zone);
        }
        declare.sets = sets;
    }

    /// Returns true if a broker set commits a command within [`PROBE_TIMEOUT`].
    async fn probe(self, set: SetId) -> bool {
        if self.placement.probed_within(set, PROBE_VALID, true) {
            return true;
        }
        let result = timeout(PROBE_TIMEOUT, self.cluster.round_trip(set)).await;
        let succeeded = matches!(result, Ok(Ok(())));
        if !succeeded {
            tracing::warn!(%set, "a broker set does not answer, so new queues are placed in other sets");
        }
        let mut probes = self.placement.probes.lock();
        probes.insert(set, (Instant::now(), succeeded));
        succeeded
    }
}

/// A reason not to place a queue in a set, from the weakest to the strongest.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Obstacle {
    None,
    DiskFull,
    Retiring,
    DiskAlarm,
    NoQuorum,
}

/// A set that a queue could be placed in.
#[derive(Clone, Copy)]
struct Choice {
    set: SetId,
    obstacle: Obstacle,
    /// Whether the queue has another home zone.
    is_away: bool,
    /// Whether it is left to the controller, unless the other sets do not suffice.
    is_spare: bool,
    utilisation: u64,
    queues: u64,
}

/// Returns up to `count` of the sets with the weakest obstacle, and at least one set. Equal sets take turns.
/// The sets of other zones come last, and before them the spare sets.
///
/// Utilisation only weights the number of queues, and only from 60 % on, because the syncs of light traffic already keep a disk busy. A set
/// at 90 % gets a little over half as many queues as an idle one, so the first queues are spread evenly under any load.
fn least_loaded(mut sets: Vec<Choice>, count: usize, rotation: usize) -> Vec<SetId> {
    let weakest = sets.iter().map(|choice| choice.obstacle).min();
    sets.retain(|choice| Some(choice.obstacle) == weakest);
    // Concurrent declarations see the same numbers of queues, so the turns alone must spread them.
    let class = |choice: &Choice| (choice.is_away, choice.is_spare);
    sets.sort_by_key(class);
    let preferred = sets.partition_point(|choice| class(choice) == class(&sets[0]));
    sets[..preferred].rotate_left(rotation % preferred.max(1));
    sets.sort_by_key(|choice| {
        let weight = choice.utilisation.clamp(50, 90) / 10;
        (class(choice), weight * choice.queues, weight)
    });
    let chosen = sets.into_iter().take(count.max(1));
    chosen.map(|choice| choice.set).collect()
}

#[cfg(test)]
mod test {
    use super::*;

    /// Places a queue among sets 1, 2, … with these numbers of queues, of which those in `down` are unavailable. Those after 3 are spare.
    fn place(queues: &[u64], down: &[u32], count: usize, rotation: usize) -> Vec<u32> {
        let sets = (1..).zip(queues).map(|(id, queues)| Choice {
            set: SetId(id),
            queues: *queues,
            obstacle: if down.contains(&id) {
                Obstacle::NoQuorum
            } else {
                Obstacle::None
            },
            is_away: false,
            is_spare: id > 3,
            utilisation: 0,
        });
        let chosen = least_loaded(sets.collect(), count, rotation);
        chosen.iter().map(|set| set.0).collect()
    }

    #[test]
    fn a_queue_goes_to_the_set_with_the_fewest_queues_and_equal_sets_take_turns() {
        let turns =
            |queues: &[u64]| [0, 1, 2, 3].map(|rotation| place(queues, &[], 1, rotation)[0]);
        assert_eq!(turns(&[0, 0, 0]), [1, 2, 3, 1]);
        assert_eq!(turns(&[5, 4, 9]), [2; 4]);
        assert_eq!(place(&[1, 0, 1], &[], 2, 2), [2, 3]);
        assert_eq!(place(&[3], &[], 0, 7), [1]);
        assert!(place(&[], &[], 1, 7).is_empty());
    }

    #[test]
    fn a_spare_set_is_chosen_only_if_the_others_do_not_suffice() {
        let concurrent = [0, 1, 2, 3, 4, 5].map(|rotation| place(&[0; 12], &[], 1, rotation)[0]);
        assert_eq!(concurrent, [1, 2, 3, 1, 2, 3]);
        let queues = [9, 8, 7, 1, 0];
        assert_eq!(place(&queues, &[], 1, 0), [3]);
        assert_eq!(
            place(&queues, &[], 4, 0),
            [3, 2, 1, 5],
            "partitions need a set each"
        );
        assert_eq!(place(&queues, &[1, 2, 3], 1, 0), [5]);
    }

    #[test]
    fn a_set_without_quorum_is_chosen_only_if_no_set_has_one() {
        assert_eq!(place(&[0, 7, 5], &[1], 1, 0), [3]);
        assert_eq!(place(&[0, 7, 5], &[1], 3, 0), [3, 2]);
        assert_eq!(place(&[0, 7, 5], &[1, 2, 3], 1, 0), [1]);
    }

    #[test]
    fn disk_space_comes_first_and_utilisation_weights_the_number_of_queues() {
        let sets = [
            (Obstacle::DiskFull, 0, 0),
            (Obstacle::None, 100, 6),
            (Obstacle::None, 10, 9),
            (Obstacle::None, 59, 8),
        ];
        let sets = (1..)
            .zip(sets)
            .map(|(id, (obstacle, utilisation, queues))| Choice {
                set: SetId(id),
                obstacle,
                is_away: false,
                is_spare: false,
                utilisation,
                queues,
            });
        assert_eq!(least_loaded(sets.collect(), 4, 0), [4, 3, 2].map(SetId));
    }

    #[test]
    fn other_zones_serve_only_if_the_home_zone_is_full_or_too_small() {
        let place = |at_home: Obstacle, count| {
            let sets = [
                (Obstacle::None, true, false),
                (at_home, false, true),
                (at_home, false, false),
            ];
            let sets = (1..)
                .zip(sets)
                .map(|(id, (obstacle, is_away, is_spare))| Choice {
                    set: SetId(id),
                    obstacle,
                    is_away,
                    is_spare,
                    utilisation: 0,
                    queues: u64::from(id),
                });
            least_loaded(sets.collect(), count, 0)
        };
        assert_eq!(place(Obstacle::None, 3), [3, 2, 1].map(SetId));
        assert_eq!(place(Obstacle::DiskFull, 1), [SetId(1)]);
    }

    #[test]
    fn a_quorum_is_more_than_half_of_the_voters() {
        let quorum = |voters: &[u64], unreachable: &[u64]| {
            let voters: Vec<_> = voters.iter().copied().map(NodeId).collect();
            has_quorum(&voters, &unreachable.iter().copied().map(NodeId).collect())
        };
        assert!(quorum(&[1], &[2, 3]));
        assert!(quorum(&[1, 2, 3], &[3, 4]));
        assert!(!quorum(&[1, 2, 3], &[2, 3]));
        assert!(!quorum(&[1, 2], &[2]));
        assert!(!quorum(&[], &[]));
    }
}
