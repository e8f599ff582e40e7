//! Checks of the cluster's own state, during a run and at its end. [`crate::history`] checks what clients see.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret::base::{ClusterLevel, NodeId, PipeId, SetId, Timestamp};
use leveret::cluster::Cluster;
use leveret::model::set::SetMachine;
use leveret::raft::StateChecksum;

use crate::exemptions::Exemption;
use crate::placement::controller;
use crate::world::World;

/// The leaders and state digests observed so far.
#[derive(Default)]
pub struct InvariantChecker {
    leaders: BTreeMap<(SetId, u64), usize>,
    digests: BTreeMap<(SetId, u64), (usize, u64)>,
    checksums: BTreeMap<(SetId, u64), (usize, u64)>,
    unnamed: BTreeSet<NodeId>,
}

impl InvariantChecker {
    /// Checks that each term has at most one leader that accepts proposals.
    pub fn check_leaders(&mut self, world: &World) {
        for (at, cluster) in world.serving() {
            for (set, handle) in cluster.sets() {
                let Some(group) = handle.group() else {
                    continue;
                };
                let now = *group.leadership().borrow();
                if !now.leading {
                    continue;
                }
                let first = *self.leaders.entry((set, now.term)).or_insert_with(|| {
                    world.with(|state| state.counts.leaders += 1);
                    world.note(&format!("n{} leads set {set} in term {}", at + 1, now.term));
                    at
                });
                if first != at {
                    let text = format!(
                        "n{} and n{} lead set {set} in term {}",
                        first + 1,
                        at + 1,
                        now.term
                    );
                    world.violation(text);
                }
            }
        }
    }

    /// Checks the invariants of each state machine that was restored, or has taken part in a handover, since the last call.
    pub fn check_replaced_states(world: &World) {
        for (_, cluster) in world.serving() {
            for (_, handle) in cluster.sets() {
                handle.with(|replica| replica.machine().check_if_replaced());
            }
        }
    }

    /// Checks each replica's own invariants, and that replicas have equal states at equal indexes.
    pub fn check_states(&mut self, world: &World) {
        for (at, cluster) in world.serving() {
            for (set, handle) in cluster.sets().filter(|(set, _)| !set.is_local()) {
                let seen = handle.with(|replica| {
                    let machine = replica.machine();
                    machine.check();
                    (machine.applied_index(), machine.digest())
                });
                let Some((index, digest)) = seen else {
                    continue;
                };
                let (first, before) = *self.digests.entry((set, index)).or_insert((at, digest));
                if first != at {
                    world.with(|state| state.counts.compared += 1);
                }
                if before != digest {
                    let text = format!(
                        "n{} and n{} differ in set {set} at {index}",
                        first + 1,
                        at + 1
                    );
                    world.violation(text);
                }
            }
        }
    }

    /// Checks the checksums that `doctor` compares, which also cover the topology.
    pub fn check_checksums(&mut self, world: &World) {
        for (at, cluster) in world.serving() {
            for (set, StateChecksum { index, value }) in cluster.reports().state_checksums() {
                let (first, before) = self.checksums.entry((set, index)).or_insert((at, value));
                if std::mem::replace(before, value) != value {
                    let (first, at) = (*first + 1, at + 1);
                    world.violation(format!(
                        "n{first} and n{at} have different checksums of set {set} at {index}"
                    ));
                }
            }
        }
    }

    /// Checks that every member has a name and an address.
    pub fn check_members(&mut self, world: &World) {
        for (at, cluster) in world.serving() {
            let unnamed: Vec<NodeId> = cluster.topology().read(|topology| {
                let nodes = topology.members().nodes();
                let unnamed = nodes.filter(|node| node.name.is_empty() || node.address.is_empty());
                unnamed.map(|node| node.id).collect()
            });
            for node in unnamed {
                if self.unnamed.insert(node) {
                    let text = format!(
                        "n{} knows member {node} without a name or an address",
                        at + 1
                    );
                    world.violation(text);
                }
            }
        }
    }
}

/// Checks that every founder serves, and that every set is at the newest feature level.
pub fn formed(world: &World) -> Result<(), String> {
    led(world)?;
    for (at, cluster) in world.serving() {
        let (level, sets) = cluster
            .topology()
            .read(|topology| (topology.level(), topology.members().sets().count()));
        let replicas = cluster.sets().filter(|(set, _)| !set.is_local());
        let mut levels =
            replicas.filter_map(|(_, handle)| handle.with(|replica| replica.machine().level()));
        if sets < world.plan.storage_founders
            || level < ClusterLevel::NEWEST
            || levels.any(|level| level < ClusterLevel::NEWEST)
        {
            return Err(format!("n{} lacks a set or the newest level", at + 1));
        }
    }
    Ok(())
}

/// Checks that every node serves, and that the topology and every set have a leader.
fn led(world: &World) -> Result<(), String> {
    if let Some(at) = world
        .present()
        .into_iter()
        .find(|at| world.cluster(*at).is_none())
    {
        return Err(format!("n{} does not serve", at + 1));
    }
    let (mut sets, mut led) = (BTreeSet::from([SetId::TOPOLOGY]), BTreeSet::new());
    for (_, cluster) in world.serving() {
        cluster
            .topology()
            .read(|topology| sets.extend(topology.members().sets().map(|set| set.id)));
        let groups = cluster
            .sets()
            .filter_map(|(set, handle)| Some((set, handle.group()?)));
        let groups = groups.chain([(SetId::TOPOLOGY, cluster.topology_group().clone())]);
        led.extend(
            groups
                .filter(|(_, group)| group.is_leader())
                .map(|(set, _)| set),
        );
    }
    match sets.difference(&led).next() {
        Some(set) => Err(format!(
            "set {set} has no leader{}",
            describe_pipes(world, *set)
        )),
        None => Ok(()),
    }
}

/// Checks that the cluster has recovered and that its queues are empty.
pub fn drained(world: &World) -> Result<(), String> {
    led(world)?;
    let mut serving = world.serving().into_iter();
    serving.try_for_each(|(at, cluster)| check_empty(world, at, &cluster))
}

/// Checks that the unused queue has expired.
pub fn expired(world: &World) -> Result<(), String> {
    let has_queue = |cluster: &Cluster| {
        cluster
            .topology()
            .read(|topology| topology.queue("/", crate::queues::EXPIRING_NAME).is_some())
    };
    match world
        .serving()
        .iter()
        .find(|(_, cluster)| has_queue(cluster))
    {
        Some((at, _)) => Err(format!(
            "n{} still has the queue that should expire",
            at + 1
        )),
        None => Ok(()),
    }
}

/// Checks that every publish was answered and every confirmed message was consumed.
pub fn consumed(world: &World) -> Result<(), String> {
    if let Some((at, _)) = world.with(|state| state.busy.first().copied()) {
        return Err(format!("n{} waits for confirms", at + 1));
    }
    if let Some(number) = world.with(|state| state.mqtt_outstanding.first().copied()) {
        return Err(format!("MQTT message {number} has not arrived"));
    }
    if let Some(clients) = world.with(|state| state.unfinished.first().copied()) {
        return Err(format!("messages for {clients} have not arrived"));
    }
    let lost = world.with(|state| state.history.outstanding(Duration::MAX, Duration::MAX));
    lost.first().map_or(Ok(()), |first| {
        Err(format!(
            "{} confirmed messages are lost, the first is {first}",
            lost.len()
        ))
    })
}

/// Counts what [`drained`] and [`consumed`] have excused in the end.
pub fn count_exemptions(world: &World) {
    world.with(|state| {
        let lost = state.history.unconsumed(Duration::MAX, Duration::MAX);
        lost.filter_map(|(_, excuse)| excuse)
            .for_each(Exemption::count);
    });
    if let Some(controller) = controller(world) {
        controller.topology().read(|topology| {
            for queue in topology.queue_table().draining() {
                Exemption::UnfinishedMoveOfBank
                    .applies_if(crate::bank::QUEUES.contains(&queue.name.as_str()));
            }
        });
    }
}

/// Checks that no replica keeps anything of the transactions that have ended.
pub fn transactions_forgotten(world: &World) -> Result<(), String> {
    check_replicas(world, |machine| {
        let in_doubt = Vec::from_iter(machine.transactions_in_doubt());
        let commits = machine.recorded_commits();
        (!in_doubt.is_empty() || !commits.is_empty())
            .then(|| format!("has {in_doubt:?} in doubt, and the commits {commits:?}"))
    })
}

/// Checks that no queue remembers a source of forwarded messages. One from before feature level 9 has no origin, and stays for a week.
pub fn sources_forgotten(world: &World) -> Result<(), String> {
    check_replicas(world, |machine| {
        let mut sources = machine
            .view()
            .idle_sources(Timestamp(u64::MAX), 0, usize::MAX);
        sources.retain(|_, origins| !origins.is_empty());
        (!sources.is_empty()).then(|| format!("remembers the sources {sources:x?}"))
    })
}

fn check_replicas(
    world: &World,
    problem: impl Fn(&SetMachine) -> Option<String>,
) -> Result<(), String> {
    for (at, cluster) in world.serving() {
        for (set, handle) in cluster.sets() {
            if let Some(problem) = handle.with(|replica| problem(replica.machine())).flatten() {
                return Err(format!("n{} set {set} {problem}", at + 1));
            }
        }
    }
    Ok(())
}

fn check_empty(world: &World, at: usize, cluster: &Cluster) -> Result<(), String> {
    let own = cluster.node();
    let (members, drains) = cluster.topology().read(|topology| {
        let sets = topology
            .members()
            .sets()
            .filter(|set| set.members.contains(&own));
        // The bank's queues have no consumers after the load, so a redirected queue keeps its old partition.
        let drains = topology
            .queue_table()
            .draining()
            .find(|queue| !crate::bank::QUEUES.contains(&queue.name.as_str()))
            .map(|queue| queue.name.clone());
        (sets.map(|set| set.id).collect::<Vec<_>>(), drains)
    });
    // These queues have no workers once the load has ended.
    let unserved = cluster.topology().read(|topology| {
        let names = crate::jobs::QUEUES.into_iter().chain(crate::bank::QUEUES);
        Vec::from_iter(names.map(|name| topology.queue("/", name).map(|queue| queue.id)))
    });
    for (set, handle) in cluster.sets().filter(|(set, _)| members.contains(set)) {
        let left = handle.with(|replica| {
            let machine = replica.machine();
            let mut queues = machine
                .view()
                .queues()
                .filter(|(queue, _)| !unserved.contains(&Some(*queue)));
            let (queue, left) = queues.find(|(_, counts)| {
                counts.ready + counts.unsettled + counts.delayed + counts.dead_letters > 0
            })?;
            Some(format!(
                "queue {queue}: {left:?} {}",
                describe_holders(machine)
            ))
        });
        if let Some(left) = left.flatten() {
            return Err(format!(
                "n{} set {set} {left}{}",
                at + 1,
                describe_pipes(world, set)
            ));
        }
    }
    drains.map_or(Ok(()), |queue| {
        Err(format!("the move of {queue} does not end"))
    })
}

/// Describes each node's pipe to a broker set and its Raft metrics, for error messages.
fn describe_pipes(world: &World, set: SetId) -> String {
    let mut out = String::new();
    for (at, cluster) in world.serving() {
        let handle = cluster.sets().find(|(id, _)| *id == set);
        if let Some((_, handle)) = handle {
            let metrics = handle.any_group().map(|group| group.metrics());
            let depth = handle.outbox().depth();
            out += &format!("\nn{}: pipe {depth:?} {metrics:?}", at + 1);
        }
    }
    out
}

/// Describes the consumers that hold messages of a broker set, for error messages.
fn describe_holders(machine: &SetMachine) -> String {
    let mut out = String::new();
    for (node, incarnation) in machine.view().holders() {
        for ((session, consumer), held) in machine.held(PipeId { node, incarnation }) {
            out += &format!("{node}.{incarnation} {session:?} {consumer:?} {held:?}; ");
        }
    }
    out
}

/// Checks that the cleaners have freed the old files of every replica, apart from the space of its live messages.
pub fn cleaned(world: &World) -> Result<(), String> {
    /// One and a half times the largest message.
    const MESSAGE_BYTES_MAX: u64 = 3300;
    const SLACK_BYTES: u64 = 16 << 10;
    let mut block_files = 0;
    for (at, cluster) in world.serving() {
        for (set, handle) in cluster.sets() {
            let (Some(group), Some(live)) = (
                handle.group(),
                handle.with(|replica| replica.machine().live().total()),
            ) else {
                continue;
            };
            let log = group.log();
            let purged = log.purged().map(|(index, _)| index);
            let newer = log
                .segments()
                .into_iter()
                .filter(|one| !one.sealed || Some(one.last) > purged);
            let old_bytes = log.stored_bytes() - newer.map(|one| one.bytes).sum::<u64>();
            if old_bytes > live * MESSAGE_BYTES_MAX + SLACK_BYTES {
                return Err(format!(
                    "n{} keeps {old_bytes} bytes for {live} messages of set {set}",
                    at + 1
                ));
            }
            block_files += log.block_files().len() as u64;
        }
    }
    world.with(|state| state.counts.block_files += block_files);
    world.with(|state| state.counts.objects = crate::bucket::object_count());
    Ok(())
}
