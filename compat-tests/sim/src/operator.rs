//! What operators do while all this goes on, by the seed: queues are moved from set to set, spread, gathered and taken back in
//! time; nodes join, lose their disks, are forgotten, are upgraded.
//!
//! Members change one at a time, and only while all are there and every set has as many replicas as it should: more than one
//! lost disk is more than a cluster of threes promises to survive. Not here: faults that mend themselves ([`crate::faults`]).

use std::sync::Arc;
use std::time::Duration;

use leveret::amqp::{AMQPValue, FieldTable, ProtocolError};
use leveret::base::{Clock, ClusterLevel, Millis, SetId, SystemClock};
use leveret::broker::Direct;
use leveret::cluster::Cluster;
use leveret::cluster::peer::control::{Ask, Told};
use leveret::model::set::Rewind;
use leveret::model::topology::{
    ApplyTo, NodeState, Pattern, Policy, PolicyScope, SettingsCommand, Topology, TopologyCommand,
};
use turmoil::Sim;

use crate::faults::{Faults, Mend};
use crate::node::{self, Order};
use crate::plan::Scenario;
use crate::queues::{Queue, REWIND_MS};
use crate::world::World;

/// See the module's head.
pub struct Operator {
    world: World,
    /// Of 1000 tenths of a second, those in which a queue is moved.
    moves: u64,
    /// The same, in which one is taken back in time.
    rewinds: u64,
    /// Changes of members still to come, and when the next one may.
    changes: u64,
    next: Duration,
}

impl Operator {
    pub fn new(world: &World) -> Self {
        Self {
            world: world.clone(),
            moves: world.pick(&[0, 20, 60, 150]),
            rewinds: world.pick(&[0, 0, 20, 100]),
            changes: match world.plan.scenario {
                Scenario::Single => 0,
                Scenario::Large if world.plan.outage.is_none() => world.pick(&[2, 5]),
                _ => world.pick(&[0, 0, 0, 0, 1, 1, 2, 5]),
            },
            next: Duration::from_millis(world.roll(1000..6000)),
        }
    }

    /// Perhaps does something; called every tenth of a second.
    pub fn perhaps(&mut self, sim: &mut Sim<'_>, faults: &mut Faults) {
        if self.world.roll(0..1000) < self.moves {
            self.place();
        }
        if self.world.roll(0..1000) < self.rewinds {
            self.rewind();
        }
        if self.world.roll(0..1000) < 20 {
            self.upgrade(sim, faults);
        }
        let now = self.world.with(|state| state.now);
        if self.changes > 0 && now >= self.next && whole(&self.world) {
            self.changes -= 1;
            self.next = now + Duration::from_millis(self.world.roll(500..6000));
            self.change(sim, faults);
        }
    }

    /// Gives an order to one of the nodes that serve.
    fn order(&self, order: Order) {
        let serving: Vec<usize> = self.world.serving().iter().map(|node| node.0).collect();
        if !serving.is_empty() {
            self.order_at(self.world.pick(&serving), order);
        }
    }

    fn order_at(&self, at: usize, order: Order) {
        if let Some(orders) = self.world.with(|state| state.nodes[at].orders.clone()) {
            // A node that has just exited takes no orders.
            drop(orders.send(order));
        }
    }

    /// Runs a cluster command. The broker may refuse it.
    fn ask(&self, ask: Ask) {
        self.world.note(&format!("an operator asks: {ask:?}"));
        let world = self.world.clone();
        self.order(Order::run(|services| async move {
            let moves = matches!(ask, Ask::Place { .. });
            let told = services.node.cluster.told(ask).await;
            let done = matches!(told, Told::Text(_));
            world.note(&format!("an operator is told {told:?}"));
            world.with(|state| state.counts.moves += u64::from(moves && done));
        }));
    }

    fn any_queue(&self) -> &Queue {
        let queues = &self.world.plan.queues;
        &queues[self.world.roll(0..queues.len() as u64) as usize]
    }

    /// Rewinds a queue, or undoes its last rewind. During an upgrade a policy turns the feature on first.
    fn rewind(&self) {
        let (queue, by_policy) = (self.any_queue(), self.world.plan.upgrades());
        if !queue.rewind && !by_policy {
            return;
        }
        let (world, name) = (self.world.clone(), queue.name.clone());
        let back = world.roll(0..4000);
        self.order(Order::run(move |services| async move {
            let direct = services.direct();
            if by_policy && put_rewind_policy(&direct).await.is_err() {
                return;
            }
            let to = match back > 500 {
                true => Rewind::Time(SystemClock.now().since(Millis(back))),
                false => Rewind::Undo,
            };
            let brought = direct.rewind(&name, to, false).await;
            world.note(&format!("{name} {to:?}: {brought:?}"));
            let brought = brought.map_or(0, |brought| brought.messages);
            world.with(|state| state.counts.rewound += brought);
        }));
    }

    fn place(&self) {
        let queue = self.any_queue();
        let sets = serving(&self.world).first().map_or(1, |cluster| {
            cluster.topology.read(|topology| topology.sets().count())
        });
        let sets = sets.max(1) as u64;
        let first = self.world.roll(0..sets);
        // Mostly it moves to one, now and then it is spread, or the cluster chooses.
        let count = match queue.spread || queue.refuses_spread() {
            true => self.world.pick(&[1, 1, 1, 2, 3]).min(sets),
            false => 1,
        };
        let named = (0..count).map(|nth| SetId(((first + nth) % sets) as u32 + 1));
        let sets = match self.world.roll(0..4) {
            0 => Vec::new(),
            _ => named.collect(),
        };
        self.ask(Ask::Place {
            vhost: "/".to_owned(),
            queue: queue.name.clone(),
            sets,
            parts: count as u32,
        });
    }

    /// Starts a node again that knows less than it could.
    fn upgrade(&self, sim: &mut Sim<'_>, faults: &mut Faults) {
        let old = self.world.with(|state| {
            let mut nodes = state.nodes.iter_mut().enumerate();
            let found = nodes.find(|(_, node)| node.knows < ClusterLevel::NEWEST);
            found.map(|(at, node)| {
                node.knows = ClusterLevel::NEWEST;
                at
            })
        });
        if let Some(at) = old {
            self.world.note(&format!("n{} is upgraded", at + 1));
            let span = self.world.roll(100..1500);
            faults.restart(sim, at, span);
        }
    }

    fn change(&mut self, sim: &mut Sim<'_>, faults: &mut Faults) {
        let present = self.world.present();
        let at = present[self.world.roll(0..present.len() as u64) as usize];
        let span = self.world.roll(100..6000);
        let absent = (0..self.world.plan.most).find(|at| !present.contains(at));
        match (self.world.roll(0..10), absent) {
            (0..3, Some(new)) => {
                self.world.note(&format!("n{} joins", new + 1));
                self.world.with(|state| state.nodes[new].present = true);
                faults.restart(sim, new, 0);
            }
            (3 | 4, _) => {
                self.world.note(&format!("n{} loses its disk", at + 1));
                faults.restart(sim, at, span);
                self.world.renew(at);
            }
            (5, _) => {
                self.world
                    .note(&format!("n{} is forgotten while it is down", at + 1));
                faults.restart(sim, at, span);
                self.forget(at);
            }
            (6..9, _) => {
                let mut serving = self.world.serving().into_iter();
                let leader = serving.find(|(_, cluster)| cluster.topology_group().is_leader());
                let at = self.world.pick(&[at, leader.map_or(at, |leader| leader.0)]);
                self.world
                    .note(&format!("n{} is forgotten while it runs", at + 1));
                self.order_at(
                    at,
                    Order::run(|services| read_topology(Arc::clone(&services.node.cluster))),
                );
                self.forget(at);
            }
            _ => {
                for at in present {
                    faults.restart(sim, at, span);
                }
            }
        }
    }

    fn forget(&self, at: usize) {
        self.world.with(|state| state.nodes[at].forgotten = true);
        self.ask(Ask::Forget {
            node: node::name(at),
        });
    }

    /// A node that is no member any more is given an empty disk, sooner or later.
    pub fn see_to_strangers(&mut self, faults: &mut Faults) {
        let clusters = serving(&self.world);
        for at in self.world.present() {
            let (id, renews) = self.world.with(|state| {
                let node = &state.nodes[at];
                (node.membership.as_ref().map(|one| one.node), node.renews)
            });
            let Some(id) = id.filter(|_| !renews) else {
                continue;
            };
            let left =
                |cluster: &Arc<Cluster>| cluster.topology.read(|topology| topology.has_left(id));
            if clusters.iter().any(left) {
                self.world.with(|state| state.nodes[at].renews = true);
                let span = self.world.roll(100..4000);
                faults.later(span, Mend::Renew(at));
            }
        }
    }
}

fn serving(world: &World) -> Vec<Arc<Cluster>> {
    world.serving().into_iter().map(|node| node.1).collect()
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
async fn put_rewind_policy(direct: &Direct) -> Result<(), ProtocolError> {
    let mut definition = FieldTable::default();
    for key in ["rewind", "deduplication"] {
        definition.insert(key.into(), AMQPValue::LongUInt(REWIND_MS));
    }
    let policy = Policy {
        vhost: "/".to_owned(),
        name: "past".to_owned(),
        pattern: Pattern::new(String::new()),
        apply_to: ApplyTo::Queues,
        priority: 0,
        definition,
    };
    let put = SettingsCommand::PutPolicy {
        scope: PolicyScope::User,
        policy,
    };
    direct.change(TopologyCommand::Settings(put)).await?;
    Ok(())
}

/// Whether every node serves, and every set has the members it should have and no others.
fn whole(world: &World) -> bool {
    let clusters = serving(world);
    let present = world.present().len();
    let Some(cluster) = clusters.iter().find(|one| one.topology_group().is_leader()) else {
        return false;
    };
    let (active, sets) = cluster.topology.read(|topology| {
        let active = topology
            .nodes()
            .filter(|node| node.state == NodeState::Active);
        let sets: Vec<_> = topology.sets().cloned().collect();
        (active.count(), sets)
    });
    let all = cluster.topology.read(|topology| topology.nodes().count());
    let voters = cluster.topology_group().members().voters;
    let known = |topology: &Topology| voters.keys().all(|id| topology.node(*id).is_some());
    if clusters.len() != present
        || active != present
        || all != present
        || voters.len() < present.min(3)
        || !cluster.topology.read(known)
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
                    set.members.len() == present.min(3)
                        && members.voters.keys().eq(set.members.iter())
                })
            })
    })
}
