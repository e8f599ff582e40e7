//! Starts this node's replica of a broker set: its page files, state machine, Raft group and proposer.

use std::sync::Arc;

use parking_lot::Mutex;

use crate::sets::services::ClusterReports;
use leveret_base::{NodeId, SetId, Timestamp};
use leveret_log::PageFiles;
use leveret_queue::set::{Reply, SetMachine};
use leveret_raft::{Group, StateChecksum};
use leveret_topology::SetRecord;

use crate::sets::{Cluster, StartError};
use leveret_replication::outbox::Outbox;
use leveret_replication::pages::SetPages;
use leveret_replication::peer::HostedSet;
use leveret_replication::proposer::{self, Proposer};
use leveret_replication::remote::AttachedReplica;
use leveret_replication::replica::SetReplica;
use leveret_replication::ring::EventRing;
use leveret_replication::set_handle::SetHandle;

impl Cluster {
    /// Starts this node's replica of a set, if it does not run yet.
    pub(crate) async fn host(self: &Arc<Self>, record: &SetRecord) -> Result<(), StartError> {
        match self.table.get(record.id) {
            Some(SetHandle::Remote { outbox, remote }) if !remote.has_replica() => {
                remote.attach_replica(start_set(self, record, Arc::clone(outbox), true).await?);
            }
            Some(_) => {}
            None => {
                let outbox = self.open_pipe(record.id);
                let replica = start_set(self, record, Arc::clone(&outbox), false).await?;
                self.table
                    .insert(record.id, self.new_handle(outbox, Some(replica)));
            }
        }
        Ok(())
    }

    /// Returns the Raft group of this node's replica of a broker set, even if the replica is still catching up.
    pub(crate) fn group_of(&self, set: SetId) -> Option<Group> {
        self.table.get(set).and_then(SetHandle::any_group)
    }

    /// Returns the Raft groups of all replicas of broker sets that run on this node.
    pub(crate) fn broker_groups(&self) -> impl Iterator<Item = (SetId, Group)> {
        let sets = self.table.used();
        sets.filter_map(|set| Some((set, self.group_of(set)?)))
    }

    /// Returns the Raft groups of all replicas that run on this node, starting with the topology's.
    pub(crate) fn all_groups(&self) -> impl Iterator<Item = (SetId, Group)> {
        std::iter::once((SetId::TOPOLOGY, self.topology_group.clone())).chain(self.broker_groups())
    }
}

impl ClusterReports<'_> {
    /// Returns the latest checksums of the state of each replica that runs on this node.
    pub fn state_checksums(self) -> impl Iterator<Item = (SetId, StateChecksum)> {
        self.cluster.all_groups().flat_map(|(set, group)| {
            let checksums = group.state_checksums().into_iter();
            checksums.map(move |checksum| (set, checksum))
        })
    }
}

/// Starts the replica. Entries after its snapshot are applied as soon as they are known to be committed. A `muted` replica does not report
/// results to this node's clients yet.
async fn start_set(
    cluster: &Arc<Cluster>,
    record: &SetRecord,
    outbox: Arc<Outbox<Reply>>,
    muted: bool,
) -> Result<AttachedReplica, StartError> {
    let set = record.id;
    let options = &cluster.options;
    let dir = options.set_dir(set);
    let mut group_options = options.start_options(set);
    group_options.voters = initial_voters(cluster, record);
    group_options.peers = addresses(cluster, record);
    group_options.transport = Arc::new(options.links.clone());
    let pages = PageFiles::open(
        Arc::clone(&group_options.disk),
        dir.join(PageFiles::DIRECTORY),
    )
    .map_err(|error| StartError::Pages { set, error })?;
    let pages = SetPages::new(pages);
    let ring = Arc::new(EventRing::new(cluster.pipe.node));
    let tier = Arc::new(leveret_replication::tier::SetTier::new(Arc::clone(
        &cluster.tier.node,
    )));
    let replica = SetReplica::new(
        SetMachine::new(Box::new(pages.clone())),
        Arc::clone(&outbox),
        Arc::clone(&cluster.registry),
        cluster.effects.clone(),
        Arc::clone(&ring),
    )
    .with_pages(pages.clone())
    .with_turns(Arc::clone(&cluster.turns))
    .with_tier(Arc::clone(&tier));
    let replica = match muted {
        true => replica.muted(),
        false => replica,
    };
    let deadline = replica.deadline();
    let replica = Arc::new(Mutex::new(replica));
    let clock = Arc::clone(&replica);
    let started = Group::start(group_options, Arc::clone(&replica)).await;
    let group = started.map_err(|error| StartError::Replica { set, error })?;
    pages.bind(group.log());
    let (mut leadership, signal) = (group.leadership(), cluster.table.leader_changes.clone());
    cluster.supervisor.spawn_cancellable("leaders", async move {
        while leadership.changed().await.is_ok() {
            signal.send_replace(());
        }
    });
    let stamp = Arc::default();
    let handle = SetHandle::Replica {
        peers: cluster.peer_replicas(),
        outbox: Arc::clone(&outbox),
        messages: Arc::new(leveret_replication::message_reader::MessageReader::new(
            group.log().clone(),
            Some(tier),
        )),
        group: group.clone(),
        replica,
    };
    let (first_commands, await_policies) = super::policies::missed_changes(cluster, handle.clone());
    let forwarded = Arc::new(leveret_replication::peer::ForwardedBatches::new(
        await_policies,
    ));
    let hosted = HostedSet {
        own_node: cluster.pipe.node,
        handle: Some(handle.clone()),
        group: Some(group.clone()),
        clock: Arc::clone(&stamp),
        forwarded: Arc::clone(&forwarded),
        ring,
    };
    options.hub.host(set, hosted);
    let proposer = Proposer {
        outbox: Arc::clone(&outbox),
        group: group.clone(),
        clock: stamp,
        forwarded,
        may_merge: true,
        first_commands: Some(first_commands),
        turns: Arc::clone(&cluster.turns),
        deadline,
        tick: proposer::push_tick,
        links: options.links.clone(),
        node: cluster.pipe.node,
    };
    let last_stamp = move || -> Timestamp { clock.lock().machine().clock() };
    let run = proposer.into_task(Box::new(last_stamp), cluster.supervisor.clone());
    Ok(AttachedReplica {
        handle: Arc::new(handle),
        proposer: cluster.supervisor.spawn_inline("set proposer", run),
    })
}

/// Returns the voters that a new Raft group starts with. If the membership has ever changed, there are none, and an empty replica learns
/// them from the leader.
fn initial_voters(cluster: &Cluster, record: &SetRecord) -> Vec<(NodeId, String)> {
    if record.generation > 0 {
        return Vec::new();
    }
    addresses(cluster, record)
}

fn addresses(cluster: &Cluster, record: &SetRecord) -> Vec<(NodeId, String)> {
    let address = |node: &NodeId| cluster.options.links.address(*node).unwrap_or_default();
    record
        .members
        .iter()
        .map(|node| (*node, address(node)))
        .collect()
}
