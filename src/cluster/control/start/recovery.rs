//! The last steps of a start: registers this node, waits until each of its sets answers it, and makes their queues match the records.
//! A set whose replica lags answers through a watch.
//!
//! A crash between the two steps of a declaration or a deletion leaves a record without a queue, or a queue without a
//! record. The record decides. A set that has no leader does not keep the node from serving the other sets: it is
//! recovered in the background when it has one again.

use std::sync::Arc;
use std::time::Duration;

use futures_util::TryFutureExt;
use futures_util::future::{join_all, select_all};
use tokio::time::timeout;

use crate::elections;
use crate::membership::startup::StartFacts;
use crate::membership::unannounced;
use crate::queue_repair::{self, queues_of};
use crate::sets::{Cluster, StartError};
use futures_util::future::try_join_all;
use leveret_base::PipeId;
use leveret_base::SetId;
use leveret_queue::set::SetMachine;
use leveret_raft::RaftError;
use leveret_replication::local_set::{LocalPages, LocalSet, SpillOptions};
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::HostedSet;
use leveret_replication::replica::SetReplica;
use leveret_replication::ring::EventRing;
use leveret_replication::set_handle::SetHandle;
use leveret_replication::waits;
use leveret_topology::{MembersCommand, NodeRecord, TopologyCommand};

/// A start stops waiting for a set that has had no leader for this long.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The steps between the start of the topology and the first client.
pub(crate) struct Startup {
    cluster: Arc<Cluster>,
}

impl Startup {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
        }
    }

    /// Recovers the local set and those of `sets` that have a leader, and leaves the others to background tasks.
    pub(crate) async fn recover(&self, sets: Vec<SetId>) -> Result<(), SetUnavailable> {
        let status = || {
            let sets = sets.iter().map(|set| self.set_status(*set));
            let all: Vec<String> = sets.chain([self.topology_status()]).collect();
            all.join("; ")
        };
        let recovered = waits::log_slow_wait(status, self.recover_available(&sets)).await?;
        let late = sets.iter().copied().filter(|set| !recovered.contains(set));
        let late: Vec<SetId> = late.collect();
        if !late.is_empty() {
            tracing::warn!(
                "this node starts without waiting for these broker sets, which have no leader: {}; their queues are unavailable{}",
                elections::format_sets(&late),
                self.cluster.neighbours().unreachable_suffix()
            );
        }
        for set in late {
            let (startup, cluster) = (Self::new(&self.cluster), Arc::clone(&self.cluster));
            self.cluster
                .supervisor()
                .spawn_cancellable("recover a set", async move {
                    while cluster.round_trip(set).await.is_err()
                        || startup.match_records(&[set]).await.is_err()
                    {
                        if cluster
                            .topology()
                            .read(|topology| topology.members().is_removed(set))
                        {
                            return;
                        }
                        tokio::time::sleep(RETRY_AFTER).await;
                    }
                });
        }
        Ok(())
    }

    /// Returns the sets that were recovered.
    async fn recover_available(&self, sets: &[SetId]) -> Result<Vec<SetId>, SetUnavailable> {
        let caught_up = sets.iter().map(|set| async move {
            tokio::select! {
                // A reply is lost if a watch takes over from a replica that lags.
                reply = self.cluster.round_trip(*set).or_else(|_| self.cluster.round_trip(*set)) => reply.is_ok().then_some(*set),
                () = self.leaderless(*set) => None,
            }
        });
        let mut available: Vec<SetId> = join_all(caught_up).await.into_iter().flatten().collect();
        available.push(self.cluster.local());
        loop {
            let failures = available.iter().map(|set| Box::pin(self.leaderless(*set)));
            let failed = tokio::select! {
                matched = self.match_records(&available) => break matched?,
                ((), failed, _) = select_all(failures) => failed,
            };
            available.remove(failed);
        }
        Ok(available)
    }

    /// Completes when the replica here has known no leader for [`LEADERLESS_MAX`]. Never completes for the local set.
    async fn leaderless(&self, set: SetId) {
        let Some(group) = self.cluster.group_of(set) else {
            return std::future::pending().await;
        };
        let mut leadership = group.leadership();
        while leadership
            .wait_for(|now| now.leader.is_none())
            .await
            .is_ok()
        {
            let elected = async {
                leadership
                    .wait_for(|now| now.leader.is_some())
                    .await
                    .is_ok()
            };
            if timeout(LEADERLESS_MAX, elected).await != Ok(true) {
                return;
            }
        }
    }

    /// Deletes the queues of `sets` that have no record, and creates those that have only a record, or else completes their deletion.
    async fn match_records(&self, sets: &[SetId]) -> Result<(), SetUnavailable> {
        let hosted = self.cluster.sets().filter(|(set, _)| sets.contains(set));
        let hosted: Vec<_> = hosted
            .map(|(set, handle)| (set, handle, queues_of(handle)))
            .collect();
        // A queue that another node created just now has a record, but this copy of the topology may be behind.
        self.cluster.topology_barrier().await?;
        let repaired = hosted.into_iter().map(|(set, handle, queues)| {
            let (repairs, epoch) = queue_repair::find_repairs(&self.cluster, set, &queues);
            queue_repair::repair(&self.cluster, set, handle, repairs, epoch)
        });
        try_join_all(repaired).await.map(drop)
    }

    /// Describes the state of a set for the log.
    fn set_status(&self, set: SetId) -> String {
        match self.cluster.table().get(set) {
            Some(handle) => waits::describe_set(handle.group().as_ref(), handle.outbox()),
            None => format!("set {set} is unknown"),
        }
    }

    /// Describes the state of the topology for the log.
    pub(crate) fn topology_status(&self) -> String {
        let state = waits::describe_set(
            Some(self.cluster.topology_group()),
            self.cluster.topology_outbox(),
        );
        state + &self.cluster.neighbours().unreachable_suffix()
    }
}

impl Startup {
    /// Registers this node's name and address in the topology.
    pub(crate) async fn register(&self) -> Result<(), StartError> {
        let (node, options) = (self.cluster.node(), self.cluster.options());
        let form = MembersCommand::Form(options.membership.formation.clone());
        self.cluster
            .submit_topology_command(&TopologyCommand::Members(form))
            .await?;
        let (has_left, record) = self.cluster.topology().read(|topology| {
            (
                topology.members().has_left(node),
                topology.members().node(node).cloned(),
            )
        });
        let is_removed = has_left || record.as_ref().is_some_and(NodeRecord::is_nameless);
        StartFacts {
            is_removed,
            ..StartFacts::of(&options.links, true)
        }
        .check()?;
        // Sent only when needed: for a node that was removed just now, this command would create a new member.
        if record.is_none_or(|known| known.address != options.address || known.name != options.name)
        {
            let add_node = MembersCommand::AddNode {
                name: options.name.clone(),
                address: options.address.clone(),
                token: options.token,
            };
            self.cluster
                .submit_topology_command(&TopologyCommand::Members(add_node))
                .await?;
        }
        Ok(())
    }

    /// Announces this incarnation, which ends the previous one.
    pub(crate) async fn announce(&self) -> Result<(), StartError> {
        let (PipeId { node, incarnation }, options) = (self.cluster.pipe(), self.cluster.options());
        let empty = self
            .cluster
            .topology()
            .read(|topology| topology.vhost_table().names().count() == 0);
        let seeded = empty && options.seed.is_some();
        self.cluster.lifecycle().set_seeded(seeded);
        let open = TopologyCommand::OpenNode {
            node,
            incarnation,
            first: options.seed.clone(),
        };
        let set = SetId::TOPOLOGY;
        let files = options.group_options(set);
        unannounced::note_announced(&*files.disk, &files.dir).map_err(|error| {
            let error = RaftError::Log(error.to_string());
            StartError::Replica { set, error }
        })?;
        options.links.mark_announced();
        self.cluster.submit_topology_command(&open).await?;
        Ok(())
    }

    pub(crate) async fn start_local(&self) -> Result<(), SetUnavailable> {
        let own = SetId::local(self.cluster.pipe().node);
        let outbox = self.cluster.open_pipe(own);
        let ring = Arc::new(EventRing::for_all(self.cluster.pipe().node));
        let (options, cluster) = (self.cluster.options(), Arc::downgrade(&self.cluster));
        let files = (options.group)(own, options.data_dir.join("spill"));
        let pages = LocalPages::create(&files);
        let replica = SetReplica::new(
            SetMachine::local(Box::new(pages.clone())),
            Arc::clone(&outbox),
            Arc::clone(self.cluster.registry()),
            self.cluster.effects().clone(),
            Arc::clone(&ring),
        );
        let set = Arc::new(LocalSet::new(Arc::clone(&outbox), replica, pages));
        let spill = SpillOptions {
            files,
            is_disk_short: Box::new(move || {
                cluster
                    .upgrade()
                    .is_none_or(|cluster| cluster.load().has_disk_alarm())
            }),
        };
        let run = Arc::clone(&set).run(self.cluster.supervisor().clone(), spill);
        self.cluster.supervisor().spawn("local set", run);
        let handle = SetHandle::Local { outbox, set };
        let hosted = HostedSet {
            own_node: self.cluster.pipe().node,
            handle: Some(handle.clone()),
            group: None,
            clock: Arc::default(),
            forwarded: Arc::default(),
            ring,
        };
        self.cluster.options().hub.host(own, hosted);
        self.cluster.table().insert(own, handle);
        self.cluster.round_trip(own).await
    }
}
