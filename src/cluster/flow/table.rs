//! The sets a node uses, found by id without a lock.
//!
//! A handle that was added stays for the life of the process, so references to it live as long as the table. Replicas come and go behind
//! it. The handle of a removed set is no longer listed, and fails all commands.

pub mod slots;

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;

use leveret_base::{NodeId, SetId};
use leveret_queue::set::Reply;
use leveret_topology::SetRecord;

use self::slots::Slots;
use super::mailbox::Mailbox;
use super::outbox::Outbox;
use super::peer_replicas::PeerReplicas;
use super::remote::{AttachedReplica, RemoteSet};
use super::set_handle::SetHandle;
use crate::run::start::Cluster;

/// The handles of all sets that this node uses, indexed by set ID.
pub struct SetTable {
    broker: Slots<OnceLock<SetHandle>>,
    local: Slots<OnceLock<SetHandle>>,
    /// The sets whose replica serves this node's clients, and its local set, in the order in which they were added.
    hosted: IdList,
    /// The sets to which this node has a pipe, in ascending order.
    used: IdList,
}

/// A list that is read often and without a lock.
#[derive(Default)]
struct IdList(ArcSwap<Vec<SetId>>);

impl IdList {
    fn change(&self, change: impl Fn(&mut Vec<SetId>)) {
        self.0.rcu(|list| {
            let mut list = Vec::clone(list);
            change(&mut list);
            list
        });
    }

    fn iter(&self) -> impl Iterator<Item = SetId> + use<> {
        let list = self.0.load_full();
        (0..list.len()).filter_map(move |at| list.get(at).copied())
    }
}

impl Default for SetTable {
    fn default() -> Self {
        Self {
            broker: Slots::new(SetRecord::ID_MAX as usize),
            local: Slots::new(NodeId::MAX.0 as usize),
            hosted: IdList::default(),
            used: IdList::default(),
        }
    }
}

impl SetTable {
    #[inline]
    fn locate(&self, set: SetId) -> (&Slots<OnceLock<SetHandle>>, usize) {
        match set.local_node() {
            Some(node) => (&self.local, node.0 as usize),
            None => (&self.broker, set.0 as usize),
        }
    }

    /// A set, if it was added.
    #[inline]
    pub fn get(&self, set: SetId) -> Option<&SetHandle> {
        let (slots, id) = self.locate(set);
        slots.get(id)?.get()
    }

    /// Adds a set, unless one with this ID is already present.
    pub fn insert(&self, set: SetId, handle: SetHandle) {
        let added = self.insert_with(set, || handle);
        if added.is_some_and(SetHandle::is_on_this_node) {
            self.mark_hosted(set);
        }
    }

    /// Records that the set's state is now on this node.
    pub fn mark_hosted(&self, set: SetId) {
        self.hosted.change(|list| {
            if !list.contains(&set) {
                list.push(set);
            }
        });
    }

    /// Records that the set's state is no longer on this node.
    pub fn mark_not_hosted(&self, set: SetId) {
        self.hosted.change(|list| list.retain(|id| *id != set));
    }

    /// Stops listing a set that no longer exists.
    pub fn mark_removed(&self, set: SetId) {
        self.used.change(|list| list.retain(|id| *id != set));
    }

    /// Returns the client side of a broker set or of another node's local set, if this node uses it.
    pub fn remote(&self, set: SetId) -> Option<&RemoteSet> {
        match self.get(set)? {
            SetHandle::Remote { remote, .. } => Some(remote),
            SetHandle::Replica { .. } | SetHandle::Local { .. } => None,
        }
    }

    /// Returns the IDs of all sets that this node uses.
    pub fn used(&self) -> impl Iterator<Item = SetId> + use<> {
        self.used.iter()
    }

    /// Returns a set, and creates it with `make` if it is missing.
    pub fn insert_with(&self, set: SetId, make: impl FnOnce() -> SetHandle) -> Option<&SetHandle> {
        let (slots, id) = self.locate(set);
        Some(slots.get_or_allocate(id)?.get_or_init(|| {
            self.used
                .change(|list| list.insert(list.partition_point(|id| *id < set), set));
            make()
        }))
    }

    /// The pipes to all broker sets that this node uses, here or elsewhere.
    pub fn outboxes(&self) -> impl Iterator<Item = (SetId, &Arc<Outbox<Reply>>)> {
        let used = self.used.iter().filter(|set| !set.is_local());
        used.filter_map(|set| Some((set, self.get(set)?.outbox())))
    }

    /// Returns the sets with a replica on this node, and its local set.
    pub fn iter(&self) -> impl Iterator<Item = (SetId, &SetHandle)> {
        let hosted = self.hosted.iter();
        hosted.filter_map(|set| Some((set, self.get(set)?)))
    }
}

impl Cluster {
    /// Returns the handle of any set that exists. The first use opens the pipe to it. Commands wait there until the local replica has
    /// started or the leader is known.
    #[must_use]
    pub fn set(&self, set: SetId) -> Option<&SetHandle> {
        self.table.get(set).or_else(|| self.open_remote(set))
    }

    fn open_remote(&self, set: SetId) -> Option<&SetHandle> {
        let (own, serves) = (self.pipe.node, self.is_serving.load(Ordering::Acquire));
        let exists = match set.local_node() {
            Some(node) => node != own,
            None => self.topology.read(|topology| {
                let record = topology.set(set);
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
        let (set, own) = (outbox.set(), self.pipe.node);
        let (registry, links) = (Arc::clone(&self.registry), self.options.links.clone());
        let remote = RemoteSet::new(Arc::clone(&outbox), registry, links, self.peer_replicas());
        let remote = Arc::new(remote);
        if let Some(replica) = replica {
            remote.begin_with_replica(replica);
        }
        let topology = Arc::clone(&self.topology);
        let members = move || match set.local_node() {
            Some(node) => vec![node],
            None => topology.read(|topology| {
                let members = topology.set(set).into_iter().flat_map(|set| &set.members);
                members.copied().filter(|node| *node != own).collect()
            }),
        };
        let run = Arc::clone(&remote).run(members, self.supervisor.clone());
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
    pub fn full_outbox(&self, connection: &Mailbox) -> Option<Arc<Outbox<Reply>>> {
        connection.find_full_pipe(|set| {
            let outbox = self.table.get(set)?.outbox();
            (!outbox.has_room()).then(|| Arc::clone(outbox))
        })
    }
}
