//! Makes this node what the topology says it should be: replicas it should hold, members of the sets it leads, and
//! leaderships that belong elsewhere.
//!
//! Shape: one task that looks at the records and at what is, whenever the topology changed and every [`LOOK_EVERY`], and
//! takes the next step for each set; a step that fails is taken again at the next look. So it needs no memory of its own,
//! and any node that leads a set can finish what another began.
//! Not here: what the records should say ([`super::controller`]).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::base::{HashMap, NodeId, SetId};
use crate::model::topology::{NodeState, SetRecord, Topology};
use crate::raft::{Group, RaftError};
use crate::rt::Supervisor;

use super::leftovers::Leftovers;
use super::start::{Cluster, TOPOLOGY_VOTERS_MAX};
use crate::cluster::flow::set_handle::SetHandle;

const LOOK_EVERY: Duration = Duration::from_millis(500);
/// A learner this close behind the leader, in entries, may vote.
const CAUGHT_UP: u64 = 256;
/// A learner that is no member and was not heard of for this long is let go.
const GONE: Duration = Duration::from_secs(10);
/// A member heard of within this time is there.
const THERE: Duration = Duration::from_secs(1);

/// How long a leader leads before it gives way to the one that should: whoever just lost the leadership, perhaps for a
/// reason that is still there, does not get it back at once.
const SETTLED: Duration = Duration::from_secs(5);

/// Silence after which a replica that is no member any more is given up.
const LOST: Duration = Duration::from_secs(30);

/// Since when this node leads which set, or hears nobody of it.
type Leads = HashMap<SetId, Instant>;

/// What a set's members should be.
struct Wanted {
    voters: BTreeSet<NodeId>,
    learners: BTreeSet<NodeId>,
    leader: Option<NodeId>,
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>, supervisor: Supervisor) {
    let mut changed = cluster.topology.changes();
    let (mut leads, mut lost) = (Leads::default(), Leads::default());
    let mut leftovers = Leftovers::find(&cluster);
    loop {
        cluster.look(&mut leads, &mut lost).await;
        cluster.sweep(&mut leftovers).await;
        tokio::select! {
            () = tokio::time::sleep(LOOK_EVERY) => {}
            seen = changed.changed() => if seen.is_err() { return },
            () = supervisor.stopping() => return,
        }
    }
}

impl Cluster {
    /// A replica whose place was given to another node while this one was away hears of nobody any more. Its clients are
    /// served again after a restart, from elsewhere.
    fn look_for_lost_replicas(&self, sets: &[SetRecord], lost: &mut Leads) {
        for set in sets {
            let group = self.table.get(set.id).and_then(SetHandle::any_group);
            // One that led when its place was given away may go on believing that it does.
            let silent = group.is_some_and(|group| match group.leader() {
                Some(leader) if leader == self.pipe.node => {
                    let heard = group.heard().majority;
                    heard.is_none_or(|silence| silence >= GONE)
                }
                leader => leader.is_none(),
            });
            if set.members.contains(&self.pipe.node) || !silent {
                lost.remove(&set.id);
                continue;
            }
            let since = lost.entry(set.id).or_insert_with(Instant::now);
            if since.elapsed() >= LOST {
                tracing::error!(set = %set.id, "the replica here was given to another node; restart this one");
                self.removed.cancel();
            }
        }
    }

    async fn look(&self, leads: &mut Leads, lost: &mut Leads) {
        let (nodes, sets) = self.topology.read(|topology| {
            let nodes: Vec<_> = topology.nodes().cloned().collect();
            let sets: Vec<SetRecord> = topology.sets().cloned().collect();
            (nodes, sets)
        });
        if !nodes.iter().any(|node| node.id == self.pipe.node) {
            tracing::error!(
                "the cluster has taken this node out; its data folder is of no more use: empty it before the node is started \
                 again, and it joins as a new member"
            );
            self.removed.cancel();
            return;
        }
        self.look_for_lost_replicas(&sets, lost);
        for set in &sets {
            if set.members.contains(&self.pipe.node) {
                self.take_in(set).await;
            }
        }
        for set in &sets {
            if let Some(hosted) = self.options.hub.hosted(set.id) {
                let others = nodes.iter().map(|node| node.id);
                let foreign = others.filter(|node| !set.members.contains(node));
                hosted
                    .ring
                    .set_foreign(foreign.collect(), self.applied(set.id));
            }
        }
        for set in &sets {
            let Some(group) = self.table.get(set.id).and_then(SetHandle::any_group) else {
                continue;
            };
            let wanted = Wanted {
                voters: set.members.iter().copied().collect(),
                learners: BTreeSet::new(),
                leader: Some(set.leader),
            };
            self.align(set.id, group, &wanted, leads).await;
        }
        let there = nodes.iter().filter(|node| node.state == NodeState::Active);
        let mut ids = there.map(|node| node.id);
        let voters: BTreeSet<NodeId> = ids.by_ref().take(TOPOLOGY_VOTERS_MAX).collect();
        let rest = nodes.iter().map(|node| node.id);
        let wanted = Wanted {
            learners: rest.filter(|id| !voters.contains(id)).collect(),
            voters,
            leader: None,
        };
        self.align(SetId::TOPOLOGY, &self.topology_group, &wanted, leads)
            .await;
    }

    fn applied(&self, set: SetId) -> u64 {
        let group = self.table.get(set).and_then(SetHandle::any_group);
        group.and_then(|group| group.metrics().applied).unwrap_or(0)
    }

    /// Holds a replica of a set. Its pipe may be in use: the replica takes over what was sent there.
    async fn take_in(&self, set: &SetRecord) {
        let Some(SetHandle::Remote { remote, .. }) = self.set(set.id) else {
            return;
        };
        if !remote.has_replica() {
            match self.host(set).await {
                Ok(()) => tracing::info!(set = %set.id, "holds a replica"),
                Err(error) => tracing::error!(set = %set.id, %error, "cannot hold a replica"),
            }
        }
        if remote.here().is_none() && remote.take_over().await {
            self.table.came_here(set.id);
            tracing::info!(set = %set.id, "the replica here serves its clients");
        }
    }

    /// Takes the next step towards `wanted`, if this node leads the set.
    async fn align(&self, set: SetId, group: &Group, wanted: &Wanted, leads: &mut Leads) {
        if !group.is_leader() || wanted.voters.is_empty() {
            leads.remove(&set);
            return;
        }
        let led = leads.entry(set).or_insert_with(Instant::now).elapsed();
        let step = tokio::select! {
            step = self.step(group, wanted, led) => step,
            () = self.supervisor.stopping() => return,
        };
        if let Err(error) = step {
            tracing::debug!(%set, %error, "members not changed yet");
        }
    }

    /// `led`: for how long this node has led the set.
    async fn step(&self, group: &Group, wanted: &Wanted, led: Duration) -> Result<(), RaftError> {
        let now = group.members();
        let mut members = wanted.voters.union(&wanted.learners);
        let stale = members.find_map(|node| {
            let known = now.voters.get(node).or_else(|| now.learners.get(node));
            // From the records themselves: a member whose address is wrong here cannot be found when all start again.
            let at = |topology: &Topology| Some(topology.node(*node)?.address.clone());
            let address = self.topology.read(at)?;
            let moved = !address.is_empty() && known != Some(&address);
            (moved || known.is_none()).then_some((*node, address))
        });
        if let Some((node, address)) = stale {
            return group.add_learner(node, address).await;
        }
        let last = group.metrics().last_log.unwrap_or(0);
        let replication = group.replication();
        let near = |node: &NodeId| {
            let matched = replication.get(node).copied().flatten();
            matched.is_some_and(|matched| matched + CAUGHT_UP >= last)
        };
        if !now.voters.keys().eq(wanted.voters.iter()) {
            let ready = wanted
                .voters
                .iter()
                .all(|node| now.voters.contains_key(node) || near(node));
            if ready {
                return group.set_voters(wanted.voters.clone(), true).await;
            }
            return Ok(());
        }
        // A node that runs serves its clients from the replica it had until it stops or starts again.
        let ages = group.heard().members;
        let here = |node: &NodeId| {
            let age = ages.get(node).copied().flatten();
            let known = self
                .topology
                .read(|topology| topology.node(*node).is_some());
            // A new leader has heard of nobody yet.
            known && age.unwrap_or(led) < GONE
        };
        let mut learners = now.learners.keys();
        let extra = learners.find(|node| !wanted.learners.contains(node) && !here(node));
        if let Some(node) = extra {
            return group.remove_learner(*node).await;
        }
        let other = wanted.leader.filter(|leader| *leader != self.pipe.node);
        if let Some(leader) = other.filter(|_| led >= SETTLED) {
            let heard = group.heard().members.get(&leader).copied().flatten();
            if near(&leader) && heard.is_some_and(|since| since < THERE) {
                return group.hand_over(leader).await;
            }
        }
        Ok(())
    }
}
