//! What this node offers its peers: the replicas it holds, by set.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::flow::clock::Stamp;
use crate::flow::ring::Ring;
use crate::flow::set_handle::SetHandle;
use leveret_base::{HashMap, NodeId, SetId};
use leveret_raft::{BoxFuture, Group};

/// One set as peers reach it.
#[derive(Clone)]
pub struct Hosted {
    /// This node.
    pub own: NodeId,
    /// How it is used here; `None` for the topology.
    pub handle: Option<SetHandle>,
    /// The replica's group; `None` for this node's own set.
    pub group: Option<Group>,
    /// The leader's clock.
    pub stamp: Arc<Stamp>,
    /// What it did for nodes without a replica.
    pub ring: Arc<Ring>,
}

/// Answers a question about the cluster.
pub type Answerer = Arc<dyn Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync>;

/// See the module's head.
#[derive(Default)]
pub struct Hub {
    sets: RwLock<HashMap<SetId, Hosted>>,
    control: RwLock<Option<Answerer>>,
}

impl Hub {
    /// Offers a set.
    pub fn host(&self, set: SetId, hosted: Hosted) {
        self.sets.write().insert(set, hosted);
    }

    /// A set, if it is here.
    #[must_use]
    pub fn hosted(&self, set: SetId) -> Option<Hosted> {
        self.sets.read().get(&set).cloned()
    }

    /// Who answers questions about the cluster from now on.
    pub fn answer_control(&self, answer: Answerer) {
        *self.control.write() = Some(answer);
    }

    pub(super) fn control(&self) -> Option<Answerer> {
        self.control.read().clone()
    }
}
