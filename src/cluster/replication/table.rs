//! The sets a node uses, found by id without a lock.
//!
//! A handle that was added stays for the life of the process, so references to it live as long as the table. Replicas come and go behind
//! it. The handle of a removed set is no longer listed, and fails all commands.

pub mod slots;

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use tokio::sync::watch;

use leveret_base::{NodeId, SetId};
use leveret_queue::set::Reply;
use leveret_topology::SetRecord;

use self::slots::Slots;
use super::outbox::Outbox;
use super::remote::RemoteSet;
use super::set_handle::SetHandle;

/// The handles of all sets that this node uses, indexed by set ID.
pub struct SetTable {
    broker: Slots<OnceLock<SetHandle>>,
    local: Slots<OnceLock<SetHandle>>,
    /// The sets whose replica serves this node's clients, and its local set, in the order in which they were added.
    hosted: IdList,
    /// The sets to which this node has a pipe, in ascending order.
    used: IdList,
    /// Signals after a set has become hosted or has ceased to be, and after the leadership of a replica here has changed.
    pub leader_changes: watch::Sender<()>,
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
            leader_changes: watch::Sender::new(()),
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
        self.leader_changes.send_replace(());
    }

    /// Records that the set's state is no longer on this node.
    pub fn mark_not_hosted(&self, set: SetId) {
        self.hosted.change(|list| list.retain(|id| *id != set));
        self.leader_changes.send_replace(());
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
