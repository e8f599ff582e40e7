//! Finds the handle of a broker set, and opens the pipe to it on first use.

use std::sync::Arc;

use leveret_base::SetId;
use leveret_queue::set::Reply;
use leveret_replication::mailbox::Mailbox;
use leveret_replication::outbox::Outbox;
use leveret_replication::peer_replicas::PeerReplicas;
use leveret_replication::remote::{AttachedReplica, RemoteSet};
use leveret_replication::set_handle::SetHandle;

use crate::sets::Cluster;

impl Cluster {
    /// Returns the handle of any set that exists. The first use opens the pipe to it. Commands wait there until the local replica has
    /// started or the leader is known.
    #[must_use]
    #[inline]
    pub fn set(&self, set: SetId) -> Option<&SetHandle> {
        self.table.get(set).or_else(|| self.open_remote(set))
    }

    /// Returns whether this node has used a set, so that it may have commands on their way there.
    pub(crate) fn has_pipe_to(&self, set: SetId) -> bool {
        self.table.get(set).is_some()
    }

    fn open_remote(&self, set: SetId) -> Option<&SetHandle> {
        let (own, serves) = (self.pipe.node, self.lifecycle().is_serving());
        let exists = match set.local_node() {
            Some(node) => node != own,
            None => self.topology.read(|topology| {
                let record = topology.members().set(set);
                // Until the node serves clients, startup opens the pipes of its own replicas.
                record.is_some_and(|record| serves || !record.members.contains(&own))
            }),
        };
        if !exists {
            return None;
        }
        self.table
            .insert_with(set, || self.new_handle(self.open_pipe(set), None))
    }

    /// Creates the handle for the set of `outbox`, and starts its tasks. A `replica` serves the clients from the start.
    pub(crate) fn new_handle(
        &self,
        outbox: Arc<Outbox<Reply>>,
        replica: Option<AttachedReplica>,
    ) -> SetHandle {
        let (registry, links) = (Arc::clone(&self.registry), self.options.links.clone());
        let remote = RemoteSet::new(Arc::clone(&outbox), registry, links, self.peer_replicas());
        let remote = Arc::new(remote);
        if let Some(replica) = replica {
            remote.begin_with_replica(replica);
        }
        let run = Arc::clone(&remote).run(self.supervisor.clone());
        self.supervisor.spawn("watch", run);
        let feed = Arc::clone(&remote).forward_outbox(self.supervisor.clone());
        self.supervisor.spawn("feed", feed);
        SetHandle::Remote { outbox, remote }
    }

    /// Returns a reader of entries from the replicas on other nodes.
    pub(crate) fn peer_replicas(&self) -> PeerReplicas {
        let links = self.options.links.clone();
        PeerReplicas::new(links, Arc::clone(&self.topology), self.pipe.node)
    }

    /// Returns a pipe that this connection has filled. The connection is not read until the pipe has room. Other connections are not
    /// affected.
    #[must_use]
    #[inline]
    pub fn full_outbox(&self, connection: &Mailbox) -> Option<Arc<Outbox<Reply>>> {
        connection.find_full_pipe(|set| {
            let outbox = self.table.get(set)?.outbox();
            (!outbox.has_room()).then(|| Arc::clone(outbox))
        })
    }

    /// Reroutes this node's publishes to queues that have failed over. A publisher calls this after it has read a queue's placement and
    /// before it appends, so that its new messages cannot overtake its earlier ones.
    pub fn reroute_publishes(&self) {
        self.reroutes
            .reroute(&self.topology, &self.table, &|set| self.set(set));
    }
}
