//! The sets a node uses, found by id without a lock.
//!
//! A set that was added stays for the life of the process, so references to it live as long as the table.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use leveret_base::{NodeId, SetId};
use leveret_queue::set::Reply;
use leveret_topology::SetRecord;

use super::mailbox::Mailbox;
use super::outbox::Outbox;
use super::remote::RemoteSet;
use super::set_handle::SetHandle;
use crate::run::start::Cluster;

/// The handles of all sets that this node uses, indexed by set ID.
pub struct SetTable {
    broker: Box<[OnceLock<SetHandle>]>,
    local: Box<[OnceLock<SetHandle>]>,
    /// The sets with a replica on this node, and its local set, in the order in which they were added.
    list: ArcSwap<Vec<SetId>>,
    adding: Mutex<()>,
}

impl Default for SetTable {
    fn default() -> Self {
        let slots = |count: u64| (0..=count).map(|_| OnceLock::new()).collect();
        Self {
            broker: slots(u64::from(SetRecord::ID_MAX)),
            local: slots(NodeId::MAX.0),
            list: ArcSwap::default(),
            adding: Mutex::default(),
        }
    }
}

impl SetTable {
    fn slot(&self, set: SetId) -> Option<&OnceLock<SetHandle>> {
        match set.local_node() {
            Some(node) => self.local.get(node.0 as usize),
            None => self.broker.get(set.0 as usize),
        }
    }

    /// A set, if it was added.
    pub fn get(&self, set: SetId) -> Option<&SetHandle> {
        self.slot(set)?.get()
    }

    /// Adds a set, unless one with this ID is already present.
    pub fn insert(&self, set: SetId, handle: SetHandle) {
        let is_hosted = handle.is_on_this_node();
        if self.slot(set).is_some_and(|slot| slot.set(handle).is_ok()) && is_hosted {
            self.mark_hosted(set);
        }
    }

    /// Records that the set's state is now on this node.
    pub fn mark_hosted(&self, set: SetId) {
        let _guard = self.adding.lock();
        let mut list = Vec::clone(&self.list.load());
        if !list.contains(&set) {
            list.push(set);
            self.list.store(Arc::new(list));
        }
    }

    /// Returns a set, and creates it with `make` if it is missing.
    pub fn insert_with(&self, set: SetId, make: impl FnOnce() -> SetHandle) -> Option<&SetHandle> {
        Some(self.slot(set)?.get_or_init(make))
    }

    /// The pipes to all broker sets that this node uses, here or elsewhere.
    pub fn outboxes(&self) -> impl Iterator<Item = (SetId, &Arc<Outbox<Reply>>)> {
        let used = self.broker.iter().filter_map(OnceLock::get);
        used.map(|handle| (handle.outbox().set(), handle.outbox()))
    }

    /// Returns the sets with a replica on this node, and its local set.
    pub fn iter(&self) -> impl Iterator<Item = (SetId, &SetHandle)> {
        let list = self.list.load_full();
        (0..list.len()).filter_map(move |at| {
            let set = *list.get(at)?;
            Some((set, self.get(set)?))
        })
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
        self.table.insert_with(set, || {
            let outbox = self.open_pipe(set);
            let registry = Arc::clone(&self.registry);
            let links = self.options.links.clone();
            let remote = Arc::new(RemoteSet::new(Arc::clone(&outbox), registry, links));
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
        })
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
