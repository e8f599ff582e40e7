//! The events of the scheduling scenario, and the response that each requires of the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use leveret::base::{NodeId, SetId};
use leveret::model::topology::SetRecord;

use super::{DEADLINE, Run};
use crate::exemptions::Exemption;
use crate::placement::{self, active_sets, controller, members};
use crate::plan::{Event, SET_CAPACITY, WINDOW};
use crate::queues::Queue;
use crate::world::World;

/// The time in which publishers must be confirmed again, on top of `failover_after` in an outage.
const RECOVERY_MAX: Duration = Duration::from_secs(5);
/// The time in which every node must know of a disk alarm.
const ALARM_SPREADS_WITHIN: Duration = Duration::from_secs(2);
/// A hot spot's messages per second. With their deliveries, they are 110 % of a set's capacity.
const HOT_RATE: u64 = SET_CAPACITY * 55 / 100;
/// A hot spot must be relieved within this many windows. Its queues may rest for 30 after an earlier move.
const RELIEF_WINDOWS: u32 = 45;
/// Constant load may lead to decisions for this many windows. A spread queue is gathered after 30.
const CONVERGENCE_WINDOWS: u32 = 60;

impl Run<'_> {
    pub(super) fn run_events(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        for event in &world.plan.events {
            self.run_for(Duration::from_millis(world.random_in(500..2000)))?;
            self.settle()?;
            world.note(&format!("event {event:?}"));
            let result = match event {
                Event::HotQueue => self.hot_spot(true),
                Event::HotSet => self.hot_spot(false),
                Event::ZoneOutage => self.zone_outage(),
                Event::SetOutage => self.set_outage(),
                Event::FullDisk => self.full_disk(),
                Event::ConstantLoad => self.constant_load(),
            };
            result.map_err(|reason| format!("{event:?}: {reason}"))?;
        }
        Ok(())
    }

    /// Puts load on one queue that may be spread, or on two queues of one set that may not. The load must not stay in one set.
    fn hot_spot(&mut self, spreadable: bool) -> Result<(), String> {
        let world = self.world.clone();
        world.with(|state| state.hot.clear());
        let mut by_set: BTreeMap<SetId, Vec<usize>> = BTreeMap::new();
        for (index, queue) in live_queues(&world) {
            if let [set] = active_sets(&world, index)[..]
                && queue.takes_any_load()
                && queue.home_zone.is_none()
                && (queue.parts_allowed() > 1) == spreadable
            {
                by_set.entry(set).or_default().push(index);
            }
        }
        let size = if spreadable { 1 } else { 2 };
        let mut spots: Vec<&[usize]> = by_set
            .values()
            .flat_map(|queues| queues.windows(size))
            .collect();
        spots.retain(|spot| spot.iter().any(|at| world.plan.queues[*at].movable()));
        if Exemption::SkipHotSpot.applies_if(spots.is_empty()) {
            return Ok(());
        }
        let hot = world.pick(&spots);
        let names: Vec<&str> = hot.iter().map(|at| &*world.plan.queues[*at].name).collect();
        world.note(&format!("the hot spot is {names:?}"));
        let rates = hot
            .iter()
            .map(|queue| (*queue, HOT_RATE / hot.len() as u64));
        world.with(|state| state.hot = rates.collect());
        self.run_until(WINDOW * RELIEF_WINDOWS, |world| {
            let sets: BTreeSet<SetId> = hot.iter().flat_map(|at| active_sets(world, *at)).collect();
            match sets.len() {
                0 | 1 => Err(format!("the load of {names:?} stays in {sets:?}")),
                _ => Ok(()),
            }
        })
    }

    fn zone_outage(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        let (zone, mut victims) = (world.plan.zone(world.any_node()), world.present());
        victims.retain(|at| world.plan.zone(*at) == zone);
        // A set with its quorum in that zone is lost with it.
        let voters = placement::voters(&world);
        self.outage_of_sets(&victims, |set| loses_quorum(&world, &voters[set], &victims))
    }

    /// Takes away the quorum of a set that has queues, but not that of the topology or of all other sets.
    fn set_outage(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        let voters = placement::voters(&world);
        let loses_quorum =
            |set: &SetId, victims: &[usize]| loses_quorum(&world, &voters[set], victims);
        let mut choices = Vec::new();
        for set in live_queues(&world).flat_map(|(index, _)| active_sets(&world, index)) {
            let mut members = members(&world, set);
            for _ in 0..members.len() {
                members.rotate_left(1);
                let victims = members[..=members.len() / 2].to_vec();
                let healthy = voters.keys().filter(|set| !loses_quorum(set, &victims));
                if !loses_quorum(&SetId::TOPOLOGY, &victims) && healthy.count() > 1 {
                    choices.push(victims);
                }
            }
        }
        let choices: Vec<&[usize]> = choices.iter().map(Vec::as_slice).collect();
        let victims = world.pick(&choices);
        self.outage_of_sets(victims, |set| loses_quorum(set, victims))
    }

    /// Like [`Self::outage`], in which all queues must recover, except those that are in a `lost` set and do not fail over.
    fn outage_of_sets(
        &mut self,
        victims: &[usize],
        lost: impl Fn(&SetId) -> bool,
    ) -> Result<(), String> {
        let world = self.world.clone();
        let waits = |index: usize| {
            let is_lost = active_sets(&world, index).iter().any(&lost);
            Exemption::SkipQueueInLostSet
                .applies_if(is_lost && !world.plan.queues[index].fails_over())
        };
        let waiting: Vec<bool> = (0..world.plan.queues.len()).map(waits).collect();
        self.outage(victims, |queue| !waiting[queue])
    }

    /// Takes nodes down or cuts them off. On the other nodes, the publishers to the queues that `must_recover` selects must go on.
    fn outage(
        &mut self,
        victims: &[usize],
        must_recover: impl Fn(usize) -> bool,
    ) -> Result<(), String> {
        let world = self.world.clone();
        let limit = world.plan.balance.failover_after.unwrap_or_default() + RECOVERY_MAX;
        let duration = limit + Duration::from_millis(world.random_in(500..4000));
        let began = world.now();
        self.faults.isolate(
            &mut self.sim,
            victims,
            duration.as_millis() as u64,
            world.pick(&[false, true]),
        );
        while world.now() < began + duration {
            self.round()?;
            check_confirms(&world, began, limit, |at, queue| {
                !victims.contains(&at) && must_recover(queue)
            })?;
        }
        Ok(())
    }

    /// Fills a disk at once or step by step. The alarm must block the publishers whose queues cannot leave its sets, and no others.
    fn full_disk(&mut self) -> Result<(), String> {
        let world = self.world.clone();
        let sets = sets(&world);
        let is_full = |at: usize, set: &SetId| members(&world, *set).contains(&at);
        let mut nodes = world.present();
        nodes.retain(|at| {
            let full = sets.iter().filter(|set| is_full(*at, &set.id));
            (1..sets.len()).contains(&full.count())
        });
        let at = world.pick(&nodes);
        for used in world.pick::<&[u8]>(&[&[], &[82, 90]]) {
            world.set_disk_used(at, *used);
            self.run_for(WINDOW)?;
        }
        world.set_disk_used(at, 100);
        let began = world.now();
        // The time since which each queue has had no set with disk space, and the last time at which that was so.
        let (mut full_since, mut last_full) = (BTreeMap::new(), BTreeMap::new());
        while world.now() < began + RECOVERY_MAX + Duration::from_secs(1) {
            self.round()?;
            let now = world.now();
            for (index, _) in live_queues(&world) {
                if active_sets(&world, index)
                    .iter()
                    .all(|set| is_full(at, set))
                {
                    full_since.entry(index).or_insert(now);
                    last_full.insert(index, now);
                } else {
                    full_since.remove(&index);
                }
            }
            check_confirms(&world, began, RECOVERY_MAX, |_, queue| {
                world.plan.queues[queue].movable() || !last_full.contains_key(&queue)
            })?;
            for publisher in world.with(|state| state.publishers.clone()).values() {
                let since = full_since.get(&publisher.queue);
                if since.is_some_and(|since| publisher.confirmed > *since + ALARM_SPREADS_WITHIN) {
                    return Err(format!("{publisher:?} fills the disk of n{}", at + 1));
                }
            }
        }
        world.set_disk_used(at, 0);
        Ok(())
    }

    /// Waits for a time without any decision about a queue, a replica or a leader, in which all queues are at home.
    fn constant_load(&mut self) -> Result<(), String> {
        let (began, quiet) = (self.world.now(), self.world.plan.load);
        self.run_until(WINDOW * CONVERGENCE_WINDOWS + quiet, |world| {
            placement::queues_are_at_home(world)?;
            let (at, text) = world.with(|state| state.last_decision.clone());
            match world.now() >= at.max(began) + quiet {
                true => Ok(()),
                false => Err(format!("the controller does not converge: {text}")),
            }
        })
    }

    /// Waits until the cluster has recovered from the previous event.
    fn settle(&mut self) -> Result<(), String> {
        self.run_until(DEADLINE, |world| {
            placement::settled(world)?;
            check_confirms(world, Duration::ZERO, Duration::from_secs(2), |_, _| true)
        })
    }
}

/// Checks that the publishers that `selects` chooses by node and queue have not waited longer than `limit` since `began`.
fn check_confirms(
    world: &World,
    began: Duration,
    limit: Duration,
    selects: impl Fn(usize, usize) -> bool,
) -> Result<(), String> {
    for publisher in world.with(|state| state.publishers.clone()).values() {
        let (queue, waited) = (
            &world.plan.queues[publisher.queue],
            world.now() - publisher.confirmed.max(began),
        );
        // A queue at its length limit refuses publishes.
        if waited > limit
            && selects(publisher.at, publisher.queue)
            && !Exemption::NoConfirmAtLengthLimit.applies_if(queue.limit.is_some())
        {
            return Err(format!(
                "n{} has confirmed nothing for {} in {:?} for {waited:?}",
                publisher.at + 1,
                queue.name,
                active_sets(world, publisher.queue),
            ));
        }
    }
    Ok(())
}

fn loses_quorum(world: &World, voters: &[NodeId], victims: &[usize]) -> bool {
    let nodes = voters.iter().filter_map(|node| world.index_of(*node));
    nodes.filter(|at| victims.contains(at)).count() * 2 > voters.len()
}

fn live_queues(world: &World) -> impl Iterator<Item = (usize, &Queue)> {
    let live = &world.plan.queues[..world.plan.dead_letter_queue()];
    live.iter().enumerate()
}

fn sets(world: &World) -> Vec<SetRecord> {
    let sets = controller(world).map(|one| {
        one.topology()
            .read(|topology| topology.members().sets().cloned().collect())
    });
    sets.unwrap_or_default()
}
