//! Operator actions during a run, chosen by the seed. Queues are moved, spread, gathered, released, rewound and paused. Nodes join, lose
//! their disks, are forgotten, leave permanently and are upgraded.
//!
//! Membership changes happen one at a time, and only while all nodes are up and every broker set is fully replicated, because three
//! replicas tolerate only one lost disk. Transient faults are in [`crate::faults`].

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use leveret::amqp::{AMQPValue, FieldTable};
use leveret::base::{BrokerError, Clock, ClusterLevel, Millis, SetId, SystemClock};
use leveret::broker::DirectClient;
use leveret::cluster::Cluster;
use leveret::cluster::peer::control::{PeerRequest, PeerResponse};
use leveret::model::set::Rewind;
use leveret::model::topology::{
    ApplyTo, NodeState, Pattern, Policy, PolicyScope, SettingsCommand, Topology, TopologyCommand,
};
use turmoil::Sim;

use crate::clients::{RETRY_EVERY, request};
use crate::faults::{Faults, Recovery};
use crate::node::{self, NodeRequest, Services};
use crate::plan::Scenario;
use crate::queues::{Queue, REWIND_MS};
use crate::world::World;

/// The simulated operator.
pub struct Operator {
    world: World,
    /// The probability of a queue move per 100 ms, in thousandths.
    moves: u64,
    /// The probability of a rewind per 100 ms, in thousandths.
    rewinds: u64,
    /// The probability of a pause per 100 ms, in thousandths.
    pauses: u64,
    /// The number of remaining membership changes. `next` is the earliest time for the next one.
    changes: u64,
    next: Duration,
}

impl Operator {
    pub fn new(world: &World) -> Self {
        Self {
            world: world.clone(),
            moves: world.pick(&[0, 20, 60, 150]),
            rewinds: world.pick(&[0, 0, 20, 100]),
            pauses: world.pick(&[0, 0, 30, 100]),
            changes: match world.plan.scenario {
                Scenario::Single => 0,
                Scenario::Large if world.plan.outage.is_none() => world.pick(&[2, 5]),
                _ => world.pick(&[0, 0, 0, 0, 1, 1, 2, 5]),
            },
            next: Duration::from_millis(world.random_in(1000..6000)),
        }
    }

    /// Performs random actions. Called every 100 ms.
    pub fn maybe_act(&mut self, sim: &mut Sim<'_>, faults: &mut Faults) {
        if self.world.random_in(0..1000) < self.moves {
            self.move_queue();
        }
        if self.world.random_in(0..1000) < self.moves {
            self.command(PeerRequest::Release {
                vhost: "/".to_owned(),
                queue: self.any_queue().name.clone(),
            });
        }
        if self.world.random_in(0..1000) < self.rewinds {
            self.rewind();
        }
        if self.world.random_in(0..1000) < self.pauses {
            self.set_paused(self.any_queue().name.clone(), true);
        }
        if self.world.random_in(0..1000) < 20 {
            self.upgrade(sim, faults);
        }
        let now = self.world.with(|state| state.now);
        if self.changes > 0 && now >= self.next && is_stable(&self.world) {
            self.changes -= 1;
            self.next = now + Duration::from_millis(self.world.random_in(500..6000));
            self.change_membership(sim, faults);
        }
    }

    /// Sends a request to a random serving node.
    fn submit(&self, submit: NodeRequest) {
        let serving: Vec<usize> = self.world.serving().iter().map(|node| node.0).collect();
        if !serving.is_empty() {
            self.submit_to(self.world.pick(&serving), submit);
        }
    }

    fn submit_to(&self, at: usize, request: NodeRequest) {
        if let Some(orders) = self.world.with(|state| state.nodes[at].orders.clone()) {
            // A node that has just exited drops the request.
            drop(orders.send(request));
        }
    }

    /// Runs a cluster command. The broker may refuse it.
    fn command(&self, command: PeerRequest) {
        self.world.note(&format!("operator command: {command:?}"));
        let world = self.world.clone();
        self.submit(NodeRequest::run(|services| async move {
            let moves = matches!(command, PeerRequest::Place { .. });
            let response = services.node.cluster.handle_request(command).await;
            let done = matches!(response, PeerResponse::Text(_));
            world.note(&format!("operator response: {response:?}"));
            world.with(|state| state.counts.moves += u64::from(moves && done));
        }));
    }

    fn any_queue(&self) -> &Queue {
        let queues = &self.world.plan.queues;
        &queues[self.world.random_in(0..queues.len() as u64) as usize]
    }

    /// Rewinds a queue, or undoes its last rewind. During an upgrade a policy turns the feature on first.
    fn rewind(&self) {
        let (queue, by_policy) = (self.any_queue(), self.world.plan.upgrades());
        if !queue.rewind && !by_policy {
            return;
        }
        let (world, name) = (self.world.clone(), queue.name.clone());
        let back_ms = world.random_in(0..4000);
        self.submit(NodeRequest::run(move |services| async move {
            let direct = services.direct();
            if by_policy && put_rewind_policy(&direct).await.is_err() {
                return;
            }
            let to = match back_ms > 500 {
                true => Rewind::Time(SystemClock.now().minus(Millis(back_ms))),
                false => Rewind::Undo,
            };
            world.with(|state| state.history.rewound.insert(name.clone()));
            let rewound = direct.rewind(&name, to, false).await;
            world.note(&format!("{name} {to:?}: {rewound:?}"));
            let rewound = rewound.map_or(0, |rewound| rewound.messages);
            world.with(|state| state.counts.rewound += rewound);
        }));
    }

    /// Pauses or resumes a queue through a random node. The cluster may refuse, and the node may fail before it is done.
    fn set_paused(&self, name: String, paused: bool) {
        let world = self.world.clone();
        self.submit(NodeRequest::run(move |services| async move {
            let Some((queue, _)) = services.direct().queue(&name) else {
                return;
            };
            let result = services.node.cluster.pause_queue(queue, paused).await;
            world.note(&format!("{name} paused={paused}: {result:?}"));
            world.with(|state| state.counts.pauses += u64::from(paused && result.is_ok()));
        }));
    }

    /// Resumes each queue whose record is paused, after a second on average. Called every 100 ms in all phases, so a run fails if a
    /// partition stays paused although its record is not.
    pub fn maybe_resume(&self) {
        let mut paused = BTreeSet::new();
        for cluster in serving(&self.world) {
            cluster.topology().read(|topology| {
                let records = topology.queues().filter(|record| record.is_paused());
                paused.extend(records.map(|record| record.name.clone()));
            });
        }
        for name in paused {
            if self.world.random_in(0..10) == 0 {
                self.set_paused(name, false);
            }
        }
    }

    /// Moves the shard of an MQTT client, or of the retained message.
    fn move_mqtt_shard(&self) -> Option<()> {
        let key = self.world.pick(&["p", "s", "d", "d/s"]);
        let queue = serving(&self.world).first()?.topology().read(|topology| {
            Some(
                topology
                    .queue_by_id(topology.mqtt().shards("/")?.of(key))?
                    .name
                    .clone(),
            )
        })?;
        self.move_anywhere(queue);
        Some(())
    }

    fn move_anywhere(&self, queue: String) {
        let sets = vec![SetId(self.world.random_in(1..4) as u32)];
        self.command(PeerRequest::Place {
            from: None,
            vhost: "/".to_owned(),
            queue,
            sets,
            parts: 1,
            leaves_messages: false,
        });
    }

    fn move_queue(&self) {
        if self.world.random_in(0..3) == 0 {
            self.move_mqtt_shard();
        } else {
            self.move_anywhere(self.world.pick(&crate::jobs::QUEUES).to_owned());
        }
        self.move_anywhere(self.world.pick(&crate::bank::QUEUES).to_owned());
        if self.world.random_in(0..2) == 0 {
            self.move_anywhere(self.world.pick(&crate::pipeline::QUEUES).to_owned());
        }
        let queue = self.any_queue();
        let ids = serving(&self.world).first().map(|cluster| {
            cluster
                .topology()
                .read(|topology| topology.members().sets().map(|set| set.id).collect())
        });
        let ids = ids
            .filter(|ids: &Vec<SetId>| !ids.is_empty())
            .unwrap_or(vec![SetId(1)]);
        let sets = ids.len() as u64;
        let first = self.world.random_in(0..sets);
        // Usually move the queue to one broker set. Sometimes spread it, or let the cluster choose.
        let count = match queue.spread || queue.refuses_spread() {
            true => self.world.pick(&[1, 1, 1, 2, 3]).min(sets),
            false => 1,
        };
        let named = (0..count).map(|nth| ids[((first + nth) % sets) as usize]);
        let sets = match self.world.random_in(0..4) {
            0 => Vec::new(),
            _ => named.collect(),
        };
        let partitions = serving(&self.world).first().and_then(|cluster| {
            cluster
                .topology()
                .read(|topology| Some(Vec::from_iter(topology.queue("/", &queue.name)?.sets())))
        });
        let from = partitions
            .filter(|all| all.len() > 1 && count == 1 && self.world.random_in(0..2) == 0)
            .map(|all| self.world.pick(&all));
        self.command(PeerRequest::Place {
            from,
            vhost: "/".to_owned(),
            queue: queue.name.clone(),
            sets,
            parts: count as u32,
            leaves_messages: self.world.random_in(0..3) == 0,
        });
    }

    /// Upgrades and restarts one node that does not support the newest feature level yet. Returns false if there is none.
    pub fn upgrade(&self, sim: &mut Sim<'_>, faults: &mut Faults) -> bool {
        let old = self.world.with(|state| {
            let mut nodes = state.nodes.iter_mut().enumerate();
            let found = nodes.find(|(_, node)| node.max_level < ClusterLevel::NEWEST);
            found.map(|(at, node)| {
                node.max_level = ClusterLevel::NEWEST;
                at
            })
        });
        if let Some(at) = old {
            self.world.note(&format!("n{} is upgraded", at + 1));
            let down_ms = self.world.random_in(100..1500);
            faults.restart(sim, at, down_ms);
        }
        old.is_some()
    }

    fn change_membership(&mut self, sim: &mut Sim<'_>, faults: &mut Faults) {
        let present = self.world.present();
        let at = present[self.world.random_in(0..present.len() as u64) as usize];
        let down_ms = self.world.random_in(100..6000);
        let absent = (0..self.world.plan.max_nodes).find(|at| !present.contains(at));
        match (self.world.random_in(0..10), absent) {
            (0..3, Some(new)) => {
                self.world.note(&format!("n{} joins", new + 1));
                self.world.with(|state| state.nodes[new].present = true);
                faults.stop(sim, new);
                faults.schedule(0, Recovery::Start(new));
            }
            (3 | 4, _) => {
                self.world.note(&format!("n{} loses its disk", at + 1));
                faults.restart(sim, at, down_ms);
                self.world.replace_disk(at);
            }
            (5, _) => {
                self.world
                    .note(&format!("n{} is forgotten while it is down", at + 1));
                faults.restart(sim, at, down_ms);
                self.forget(at);
            }
            (6..9, _) => {
                let mut serving = self.world.serving().into_iter();
                let leader = serving.find(|(_, cluster)| cluster.topology_group().is_leader());
                let at = self.world.pick(&[at, leader.map_or(at, |leader| leader.0)]);
                self.world
                    .note(&format!("n{} is forgotten while it runs", at + 1));
                self.submit_to(
                    at,
                    NodeRequest::run(|services| read_topology(Arc::clone(&services.node.cluster))),
                );
                self.forget(at);
            }
            _ => {
                for at in present {
                    faults.restart(sim, at, down_ms);
                }
            }
        }
    }

    fn forget(&self, at: usize) {
        let may_depart = storage_nodes(&self.world) > self.world.plan.replicas + 1;
        let departs = may_depart && self.world.pick(&[false, true]);
        self.world.with(|state| {
            let node = &mut state.nodes[at];
            (node.forgotten, node.departs) = (true, departs);
        });
        self.command(PeerRequest::Forget {
            node: node::name(at),
        });
    }

    /// Schedules an empty disk for each node that has been removed from the cluster, unless it leaves permanently.
    pub fn replace_removed_nodes(&mut self, sim: &mut Sim<'_>, faults: &mut Faults) {
        let clusters = serving(&self.world);
        for at in self.world.present() {
            let (id, renews) = self.world.with(|state| {
                let node = &state.nodes[at];
                (
                    node.membership.as_ref().map(|one| one.node),
                    node.awaits_empty_disk,
                )
            });
            let Some(id) = id.filter(|_| !renews) else {
                continue;
            };
            let left = |cluster: &Arc<Cluster>| {
                cluster
                    .topology()
                    .read(|topology| topology.members().has_left(id))
            };
            if !clusters.iter().any(left) {
                continue;
            }
            if self
                .world
                .with(|state| std::mem::take(&mut state.nodes[at].departs))
            {
                faults.stop(sim, at);
                self.world.replace_disk(at);
                self.world.with(|state| state.nodes[at].present = false);
                // The connections of a host that has exited by itself close only when it is started again.
                faults.recover(sim, Recovery::Start(at));
            } else {
                self.world
                    .with(|state| state.nodes[at].awaits_empty_disk = true);
                let down_ms = self.world.random_in(100..4000);
                faults.schedule(down_ms, Recovery::ReplaceDisk(at));
            }
        }
    }
}

fn serving(world: &World) -> Vec<Arc<Cluster>> {
    world.serving().into_iter().map(|node| node.1).collect()
}

fn storage_nodes(world: &World) -> usize {
    let present = world.present().into_iter();
    present.filter(|at| world.plan.is_storage(*at)).count()
}

/// Keeps a node busy with consistent reads of the topology. Each is a command in the node's name, which may be applied after the
/// node was removed.
async fn read_topology(cluster: Arc<Cluster>) {
    for _ in 0..200 {
        if cluster.topology_barrier().await.is_err() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Turns on rewind and deduplication for every queue. The cluster refuses the policy at the first feature level.
async fn put_rewind_policy(direct: &DirectClient) -> Result<(), BrokerError> {
    let mut definition = FieldTable::default();
    for key in ["rewind", "deduplication"] {
        definition.insert(key.into(), AMQPValue::LongUInt(REWIND_MS));
    }
    put_policy(direct, "past", String::new(), definition).await
}

/// Sets `max-parts`, `failover` and `home-zone` for the queues that have them.
pub async fn put_policies(world: &World) {
    for queue in &world.plan.queues {
        let mut definition = FieldTable::default();
        if let Some(parts) = queue.max_parts {
            definition.insert("max-parts".into(), AMQPValue::LongUInt(parts));
        }
        if let Some(mode) = queue.failover {
            definition.insert("failover".into(), AMQPValue::LongString(mode.into()));
        }
        if let Some(zone) = &queue.home_zone {
            definition.insert(
                "home-zone".into(),
                AMQPValue::LongString(zone.as_str().into()),
            );
        }
        while !definition.inner().is_empty() {
            let (name, definition) = (queue.name.clone(), definition.clone());
            let put = |services: Services| async move {
                put_policy(&services.direct(), &name, format!("^{name}$"), definition).await
            };
            match request(world, 0, Duration::from_secs(2), put).await {
                Some(Ok(())) => break,
                refused => world.note(&format!("the policy of {}: {refused:?}", queue.name)),
            }
            tokio::time::sleep(RETRY_EVERY).await;
        }
    }
}

pub async fn put_policy(
    direct: &DirectClient,
    name: &str,
    pattern: String,
    definition: FieldTable,
) -> Result<(), BrokerError> {
    let policy = Policy {
        vhost: "/".to_owned(),
        name: name.to_owned(),
        pattern: Pattern::new(pattern),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition,
    };
    let put = SettingsCommand::PutPolicy {
        scope: PolicyScope::User,
        policy,
    };
    direct
        .change_topology(TopologyCommand::Settings(put))
        .await?;
    Ok(())
}

/// Whether every node serves, and every set has the members it should have and no others.
fn is_stable(world: &World) -> bool {
    let clusters = serving(world);
    let present = world.present().len();
    let Some(cluster) = clusters.iter().find(|one| one.topology_group().is_leader()) else {
        return false;
    };
    let (active, sets) = cluster.topology().read(|topology| {
        let active = topology
            .members()
            .nodes()
            .filter(|node| node.state == NodeState::Active);
        let sets: Vec<_> = topology.members().sets().cloned().collect();
        (active.count(), sets)
    });
    let all = cluster
        .topology()
        .read(|topology| topology.members().nodes().count());
    let voters = cluster.topology_group().members().voters;
    let known = |topology: &Topology| {
        voters
            .keys()
            .all(|id| topology.members().node(*id).is_some())
    };
    if clusters.len() != present
        || active != present
        || all != present
        || voters.len() < present.min(3)
        || !cluster.topology().read(known)
    {
        return false;
    }
    sets.iter().all(|set| {
        clusters
            .iter()
            .flat_map(|one| one.sets())
            .any(|(id, handle)| {
                let leader = handle
                    .group()
                    .filter(|group| id == set.id && group.is_leader());
                leader.is_some_and(|group| {
                    let members = group.members();
                    set.members.len() >= storage_nodes(world).min(world.plan.replicas)
                        && members.voters.keys().eq(set.members.iter())
                })
            })
    })
}
