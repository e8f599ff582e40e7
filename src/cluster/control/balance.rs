//! Load-based scheduling. The controller moves, spreads and gathers queues as the [`planner`] decides from the [load
//! reports](crate::load).
//!
//! Each step is an ordinary [move](crate::moves), with the same checks as one that an operator requests.

mod damping;
mod planner;
#[cfg(test)]
mod test;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use self::damping::Damping;
use self::planner::{QUEUES_PER_STEP, Remedy, Step, accepts_returns};
use self::view::{PlacedQueue, SetView, View};
use crate::load::history::{LoadHistory, SetAverage};
use crate::moves::Mover;
use crate::moves::StoredMessages;
use crate::options::{BalanceMode, BalanceOptions};
use crate::rules::DISK_ALARM;
use crate::rules::UNREACHABLE_AFTER;
use crate::rules::{Movable, QueueRules};
use crate::sets::Cluster;
use leveret_base::{NodeId, QueueId, SetId};
use leveret_topology::{QueueRecord, SetRecord, Topology};

/// Schedules while this node is the controller, until the node stops.
pub async fn run(balancer: Arc<Balancer>) {
    let cluster = &balancer.cluster;
    let BalanceOptions { mode, window, .. } = cluster.options().balance;
    if mode == BalanceMode::Off {
        return;
    }
    let mut damping = Damping::new(window);
    let (mut running, mut steps) = (Vec::new(), FuturesUnordered::new());
    loop {
        tokio::select! {
            () = tokio::time::sleep(cluster.load().report_interval()) => {}
            Some((step, unchanged)) = steps.next() => {
                let step: Step = step;
                let unchanged: Vec<QueueId> = unchanged;
                running.retain(|(from, _)| *from != step.from);
                damping.finish(&step, &unchanged, Instant::now());
            }
        }
        damping.observe_homes(&balancer.healthy_home_sets(), Instant::now());
        let Some(view) = balancer.balance_view(&damping) else {
            continue;
        };
        let now = Instant::now();
        damping.observe(&view.cool_queues(), now);
        for step in planner::plan(&view, &damping, &running, now) {
            running.push((step.from, step.to));
            steps.push(balancer.take_step(step, mode));
        }
    }
}

/// Schedules queues by load while this node leads the topology.
pub(crate) struct Balancer {
    cluster: Arc<Cluster>,
    mover: Arc<Mover>,
}

impl Balancer {
    pub fn new(cluster: &Arc<Cluster>, mover: &Arc<Mover>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            mover: Arc::clone(mover),
        }
    }

    /// Returns the available sets that have members in their home zone, all of them reachable. Only the controller knows any.
    fn healthy_home_sets(&self) -> BTreeSet<SetId> {
        if !self.cluster.topology_group().is_leader() {
            return BTreeSet::new();
        }
        let unreachable = self.cluster.monitor().health().unreachable();
        self.cluster.topology().read(|topology| {
            let is_healthy = |set: &&SetRecord| {
                let is_at_home = |node: &&NodeId| {
                    topology.members().layout().zone(**node) == set.home_zone.as_deref()
                };
                let mut at_home = set.members.iter().filter(is_at_home).peekable();
                at_home.peek().is_some()
                    && at_home.all(|node| !unreachable.contains(node))
                    && !topology.scheduling().is_unavailable(set.id)
            };
            let with_home = topology
                .members()
                .sets()
                .filter(|set| set.home_zone.is_some());
            with_home.filter(is_healthy).map(|set| set.id).collect()
        })
    }

    /// Adds some of the queues that are outside their home zone, and for which a set there has room.
    fn add_guests(&self, view: &mut View, topology: &Topology, damping: &Damping, now: Instant) {
        for away in topology
            .queues_by_home_zone()
            .filter(|queues| !queues.is_at_home)
        {
            let Some(at) = view.sets.iter().position(|set| set.id == away.set) else {
                continue;
            };
            let at_home = view
                .sets
                .iter()
                .filter(|set| set.home_zone.as_deref() == Some(away.zone));
            let targets: Vec<SetId> = at_home
                .filter(|set| accepts_returns(set, &view.sets[at], damping, now))
                .map(|set| set.id)
                .collect();
            if targets.is_empty() {
                continue;
            }
            let records = away
                .queues
                .iter()
                .filter(|id| damping.may_return(**id, now))
                .filter_map(|id| topology.queue_by_id(*id));
            let records =
                records.filter(|record| targets.iter().any(|set| !record.is_active_in(*set)));
            for (id, queue) in records
                .filter_map(|record| self.queue_view(topology, record))
                .take(QUEUES_PER_STEP)
            {
                view.sets[at].guests.push(id);
                view.queues.insert(id, queue);
            }
        }
    }

    /// Returns the planner's input, or `None` if this node must not schedule.
    fn balance_view(&self, damping: &Damping) -> Option<View> {
        let (nodes, sets) = self.cluster.records();
        let now = Instant::now();
        let read = |history: &LoadHistory| {
            let is_led = |set: &SetId| history.leaderless_for(*set, now) < UNREACHABLE_AFTER;
            let averages = history.sets().map(|set| (set.load.set, set));
            let averages: BTreeMap<SetId, SetAverage> =
                averages.filter(|(set, _)| is_led(set)).collect();
            (
                self.cluster.load().summarise(history),
                averages,
                history.busy_nodes(now),
                history.disk_times(),
                history.blocking(),
            )
        };
        let (summary, mut averages, busy_nodes, mut disk_times, mut blocking) = self
            .cluster
            .load()
            .with_history(read)
            .filter(|_| sets.len() > 1)?;
        // A move waits for every node that may have publishers.
        let health = self.cluster.monitor().health();
        if nodes
            .iter()
            .any(|node| summary.node(node.id).is_none() && !health.is_presumed_lost(node.id))
        {
            return None;
        }
        let mut view = View {
            nodes: busy_nodes,
            knows_load: summary.waiting.is_empty(),
            ..View::default()
        };
        self.cluster.topology().read(|topology| {
            for set in sets
                .iter()
                .filter(|set| !topology.scheduling().is_unavailable(set.id))
            {
                view.sets
                    .extend(averages.remove(&set.id).map(|average| SetView {
                        id: set.id,
                        members: set.members.clone(),
                        disk_times: disk_times.remove(&set.id).unwrap_or_default(),
                        blocking: blocking.remove(&set.id).unwrap_or_default(),
                        queue_count: topology.queue_table().partitions_in(set.id),
                        disk_used: summary.disk_used(&set.members),
                        is_retiring: topology.members().is_retiring(set.id),
                        is_spare: set.rank > 0,
                        home_zone: set.home_zone.clone(),
                        average,
                        residents: Vec::new(),
                        guests: Vec::new(),
                    }));
            }
            self.add_queues(&mut view, topology, |queue| damping.is_paused(queue, now));
            self.add_guests(&mut view, topology, damping, now);
        });
        Some(view)
    }

    /// Adds the queues that the planner may choose from.
    fn add_queues(
        &self,
        view: &mut View,
        topology: &Topology,
        is_paused: impl Fn(QueueId) -> bool,
    ) {
        let busiest = view.sets.iter().flat_map(|set| &set.average.queues);
        let busiest = busiest.filter_map(|load| topology.queue_by_id(load.queue));
        for record in busiest.chain(topology.queue_table().partitioned()) {
            view.queues.extend(self.queue_view(topology, record));
        }
        let must_empty = |set: &SetView| set.is_retiring || set.disk_used == DISK_ALARM;
        if view.sets.iter().all(must_empty) {
            return;
        }
        for set in view.sets.iter_mut().filter(|set| must_empty(set)) {
            let residents = topology
                .queues()
                .filter(|record| record.is_active_in(set.id));
            let residents = residents.filter(|record| !is_paused(record.id));
            let residents = residents.filter_map(|record| self.queue_view(topology, record));
            let residents = residents.filter(|(_, queue)| queue.movable != Movable::Never);
            let residents: Vec<_> = residents.take(QUEUES_PER_STEP).collect();
            set.residents = residents.iter().map(|(id, _)| *id).collect();
            view.queues.extend(residents);
        }
    }

    fn queue_view(
        &self,
        topology: &Topology,
        record: &QueueRecord,
    ) -> Option<(QueueId, PlacedQueue)> {
        if topology.scheduling().is_pinned(record.id)
            || record.is_switching()
            || topology.transfers().get(record.id).is_some()
        {
            return None;
        }
        let rules = QueueRules::of(
            record,
            &record.config(&self.cluster.options().queue_defaults, topology.level()),
            topology,
        );
        let active: Vec<SetId> = record.active_sets().collect();
        let min_parts = QueueRecord::requested_parts(&record.arguments);
        let queue = PlacedQueue {
            draining: record.sets().filter(|set| !active.contains(set)).collect(),
            movable: rules.movable(),
            min_parts,
            max_parts: rules.one_part.map_or(record.max_parts(), |_| min_parts),
            home_zone: topology.home_zone_of(record).filter(|zone| {
                topology
                    .members()
                    .sets()
                    .any(|set| set.home_zone.as_ref() == Some(zone))
            }),
            active,
        };
        Some((record.id, queue))
    }

    /// Logs a step and carries it out. Returns it with the queues that stayed where they were.
    async fn take_step(&self, step: Step, mode: BalanceMode) -> (Step, Vec<QueueId>) {
        let queues: Vec<QueueId> = step.changes.iter().map(|(queue, _)| *queue).collect();
        let (
            names,
            Step {
                from, to, reason, ..
            },
        ) = (self.cluster.load().describe_queues(&queues), &step);
        let action = match step.remedy {
            Remedy::Evacuate | Remedy::Return | Remedy::Move => {
                format!("moving {names} from set {from} to set {to}")
            }
            Remedy::Spread => format!("spreading {names} to set {to}"),
            Remedy::Gather => format!("gathering {names} out of set {from}"),
        };
        if mode == BalanceMode::Advise {
            self.cluster
                .load()
                .log_decision(format!("advises {action}: {reason}"));
            return (step, queues);
        }
        self.cluster
            .load()
            .log_decision(format!("is {action}: {reason}"));
        let stored = match step.remedy {
            _ if self
                .cluster
                .topology()
                .read(|topology| topology.members().is_retiring(*from)) =>
            {
                StoredMessages::Take
            }
            // A backlog that has filled one set's disks would fill the next set's too.
            Remedy::Evacuate => StoredMessages::PreferLeaving,
            Remedy::Return => StoredMessages::Take,
            _ => StoredMessages::TakeIfFew,
        };
        let changes = step.changes.iter().map(|(queue, sets)| async move {
            let error = self
                .mover
                .schedule_queue(*queue, sets, stored)
                .await
                .err()?;
            Some((*queue, error))
        });
        let failed: Vec<_> = futures_util::future::join_all(changes)
            .await
            .into_iter()
            .flatten()
            .collect();
        let unchanged: Vec<QueueId> = failed.iter().map(|(queue, _)| *queue).collect();
        if let Some((_, error)) = failed.first() {
            self.cluster.load().log_decision(format!(
                "could not move {}, and will try again later: {error}",
                self.cluster.load().describe_queues(&unchanged)
            ));
        }
        (step, unchanged)
    }
}
