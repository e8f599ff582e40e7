//! Checks of where the controller has put queues and replicas, and the record of its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use leveret::base::{NodeId, SetId};
use leveret::cluster::Cluster;
use leveret::model::topology::{QuorumPlacement, SetRecord, Topology};

use crate::exemptions::Exemption;
use crate::world::World;

/// The decisions and broker sets observed so far.
#[derive(Default)]
pub struct PlacementChecker {
    decisions: BTreeSet<(u64, String)>,
    sets: BTreeMap<SetId, SetRecord>,
    spread: BTreeSet<usize>,
}

impl PlacementChecker {
    pub fn check(&mut self, world: &World) {
        let Some(controller) = controller(world) else {
            return;
        };
        self.count_decisions(world, &controller);
        controller.topology().read(|topology| {
            self.count_set_changes(world, topology);
            self.check_spreading(world, topology);
        });
    }

    fn count_decisions(&mut self, world: &World, controller: &Cluster) {
        for decision in controller.load().decisions() {
            let text = decision.text;
            if !self.decisions.insert((decision.at.0, text.clone())) {
                continue;
            }
            world.note(&text);
            let says = |words: &str| u64::from(text.contains(words));
            world.with(|state| {
                state.last_decision = (state.now, text.clone());
                state.counts.load_moves += says("the move shifts");
                state.counts.spreads += says("is spreading");
                state.counts.failovers += says("failed over");
                state.counts.disk_moves += says("is moving") * says("has a disk");
                state.counts.home_moves += says("is moving") * says("the home zone is");
            });
        }
    }

    fn count_set_changes(&mut self, world: &World, topology: &Topology) {
        for set in topology.members().sets() {
            let known = self.sets.get(&set.id);
            if known.is_none_or(|known| known.generation <= set.generation && known != set) {
                self.sets.insert(set.id, set.clone());
                let text = format!("{set:?}");
                world.note(&text);
                world.with(|state| state.last_decision = (state.now, text));
            }
        }
        let before = self.sets.len();
        self.sets
            .retain(|set, _| topology.members().set(*set).is_some());
        world.with(|state| state.counts.retired_sets += (before - self.sets.len()) as u64);
    }

    /// Checks that a queue has more active partitions than its policy allows only if operators may have spread it.
    fn check_spreading(&mut self, world: &World, topology: &Topology) {
        for (index, queue) in world.plan.queues.iter().enumerate() {
            let record = topology.queue("/", &queue.name);
            let parts = record.map_or(0, |record| record.active_sets().count());
            if parts > queue.parts_allowed()
                && self.spread.insert(index)
                && !Exemption::SpreadByOperator.applies_if(queue.spread)
            {
                world.violation(format!("{} was spread over {parts} sets", queue.name));
            }
        }
    }
}

/// Returns the leader of the topology with the highest term.
pub fn controller(world: &World) -> Option<Arc<Cluster>> {
    let clusters = world.serving().into_iter().map(|(_, cluster)| cluster);
    let leaders = clusters.filter(|cluster| cluster.topology_group().is_leader());
    leaders.max_by_key(|cluster| cluster.topology_group().leadership().borrow().term)
}

/// Returns the indexes of the nodes that a set's record names.
pub fn members(world: &World, set: SetId) -> Vec<usize> {
    let record = controller(world).and_then(|one| {
        one.topology()
            .read(|topology| topology.members().set(set).cloned())
    });
    let members = record.into_iter().flat_map(|record| record.members);
    members.filter_map(|node| world.index_of(node)).collect()
}

pub fn active_sets(world: &World, queue: usize) -> Vec<SetId> {
    let name = &world.plan.queues[queue].name;
    let sets = controller(world).and_then(|one| {
        one.topology()
            .read(|topology| Some(topology.queue("/", name)?.active_sets().collect()))
    });
    sets.unwrap_or_default()
}

/// Returns the voters of the topology and of each broker set that has a leader.
pub fn voters(world: &World) -> BTreeMap<SetId, Vec<NodeId>> {
    let mut voters = BTreeMap::new();
    for (_, cluster) in world.serving() {
        let sets = cluster.sets();
        let groups = sets.filter_map(|(set, handle)| Some((set, handle.group()?)));
        let groups = groups.chain([(SetId::TOPOLOGY, cluster.topology_group().clone())]);
        for (set, group) in groups.filter(|(_, group)| group.is_leader()) {
            voters.insert(set, group.members().voters.into_keys().collect());
        }
    }
    voters
}

/// Checks that all replicas are where they belong: on enough storage nodes, in the right zones, and nowhere else.
pub fn settled(world: &World) -> Result<(), String> {
    let plan = &world.plan;
    let controller = controller(world).ok_or("the topology has no leader")?;
    let (sets, unavailable) = controller.topology().read(|topology| {
        let sets: Vec<SetRecord> = topology.members().sets().cloned().collect();
        (
            sets,
            topology.scheduling().unavailable_sets().first().copied(),
        )
    });
    if let Some(set) = unavailable {
        return Err(format!("set {set} is still marked as unavailable"));
    }
    let (voters, mut storage) = (voters(world), world.present());
    storage.retain(|at| plan.is_storage(*at));
    for set in &sets {
        let (mut members, actual) = (set.members.clone(), voters.get(&set.id));
        members.sort_unstable();
        // With three zones, a set of four gives up its even voter.
        let needed = plan.replicas.min(storage.len())
            - usize::from(storage.len() == 4 && plan.replicas == 5);
        if actual != Some(&members) || !(needed..=plan.replicas).contains(&members.len()) {
            return Err(format!("{set:?} has the voters {actual:?}"));
        }
    }
    for (set, voters) in &voters {
        let home = sets
            .iter()
            .find(|record| record.id == *set)
            .and_then(|record| record.home_zone.as_deref());
        check_voters(world, voters, home, &storage)
            .map_err(|reason| format!("set {set} {reason}"))?;
    }
    for (at, cluster) in world.serving() {
        let is_member = |id| {
            sets.iter()
                .any(|set| set.id == id && set.members.contains(&cluster.node()))
        };
        let mut replicas = cluster
            .sets()
            .filter(|(_, handle)| handle.any_group().is_some());
        if let Some((set, _)) = replicas.find(|(set, _)| !is_member(*set)) {
            return Err(format!("n{} keeps a replica of set {set}", at + 1));
        }
    }
    Ok(())
}

/// Checks that every queue with a home zone and one partition is in a set of that zone, and that the set is led there.
pub fn queues_are_at_home(world: &World) -> Result<(), String> {
    let controller = controller(world).ok_or("the topology has no leader")?;
    controller.topology().read(|topology| {
        for queue in world
            .plan
            .queues
            .iter()
            .filter(|queue| queue.parts_allowed() == 1)
        {
            let set = topology
                .queue("/", &queue.name)
                .and_then(|record| topology.members().set(record.set()));
            if let (Some(zone), Some(set)) = (queue.home_zone.as_deref(), set)
                && [
                    set.home_zone.as_deref(),
                    topology.members().layout().zone(set.leader),
                ] != [Some(zone); 2]
            {
                return Err(format!(
                    "{} has the home zone {zone}, and is in {set:?}",
                    queue.name
                ));
            }
        }
        Ok(())
    })
}

fn check_voters(
    world: &World,
    voters: &[NodeId],
    home: Option<&str>,
    storage: &[usize],
) -> Result<(), String> {
    let mut nodes = Vec::new();
    for voter in voters {
        match world.index_of(*voter).filter(|at| storage.contains(at)) {
            Some(at) => nodes.push(at),
            None => return Err(format!("has the voter {voter}, which is no storage node")),
        }
    }
    let in_zone = |nodes: &[usize], zone| {
        let zones = nodes.iter().map(|at| world.plan.zone(*at));
        zones.filter(|one| *one == Some(zone)).count()
    };
    let (mut zones, minority) = (0..world.plan.zones, (nodes.len() - 1) / 2);
    let used_zones = zones
        .clone()
        .filter(|zone| in_zone(storage, *zone) > 0)
        .count();
    let home = home
        .and_then(|name| name[1..].parse::<usize>().ok())
        .map(|number| number - 1);
    if let Some(home) = home
        && (used_zones == 2 || world.plan.zone_settings.quorum == QuorumPlacement::Home)
        && in_zone(storage, home) * 2 > nodes.len()
    {
        let has_majority = in_zone(&nodes, home) * 2 > nodes.len();
        return has_majority
            .then_some(())
            .ok_or(format!("has no majority in its home zone: {voters:?}"));
    }
    let room = zones
        .clone()
        .map(|zone| in_zone(storage, zone).min(minority));
    let can_avoid = room.sum::<usize>() >= nodes.len();
    match zones.find(|zone| can_avoid && in_zone(&nodes, *zone) > minority) {
        Some(zone) => Err(format!("depends on zone z{}: {voters:?}", zone + 1)),
        None => Ok(()),
    }
}
