//! The registry of replicas and handlers that this node serves to its peers.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;
use tokio::sync::Notify;

use super::control::PeerRequest;
use crate::clock::SharedLeaderClock;
use crate::ring::EventRing;
use crate::set_handle::SetHandle;
use leveret_base::{HashMap, NodeId, SetId};
use leveret_raft::{BoxFuture, Group};

/// A set that this node serves to its peers.
#[derive(Clone)]
pub struct HostedSet {
    /// This node.
    pub own_node: NodeId,
    /// This node's handle to the set, or `None` for the topology.
    pub handle: Option<SetHandle>,
    /// The replica's Raft group, or `None` for this node's local set.
    pub group: Option<Group>,
    /// The leader's clock.
    pub clock: Arc<SharedLeaderClock>,
    /// The input of the leader's proposer.
    pub forwarded: Arc<super::ForwardedBatches>,
    /// Buffered results for nodes without a replica.
    pub ring: Arc<EventRing>,
}

/// Handles an encoded control request and returns the encoded response.
pub type ControlHandler = Arc<dyn Fn(Bytes) -> BoxFuture<Bytes> + Send + Sync>;

/// Sees the steps of a recovery and the probes first, also while the node starts. Returns the encoded response if it handles the request.
pub type RecoveryHandler = Arc<dyn Fn(PeerRequest) -> Option<BoxFuture<Bytes>> + Send + Sync>;

/// The hosted sets and the control handler that the peer listener dispatches to.
#[derive(Default)]
pub struct PeerHub {
    sets: RwLock<HashMap<SetId, HostedSet>>,
    control: RwLock<Option<ControlHandler>>,
    recovery: RwLock<Option<RecoveryHandler>>,
    /// The connections over which this node relays its peers' calls.
    pub links: OnceLock<super::PeerLinks>,
    /// Notified when a peer reports that a member has stopped responding to it.
    pub node_suspected: Notify,
    /// The address of the last member that has called this node as one of its cluster, in which it had another data directory.
    pub recalled_by: Arc<parking_lot::Mutex<Option<String>>>,
    /// The step that the node's start has reached.
    pub startup_stage: parking_lot::Mutex<super::StartupStage>,
}

impl PeerHub {
    /// Makes a set available to peers.
    pub fn host(&self, set: SetId, hosted: HostedSet) {
        self.sets.write().insert(set, hosted);
    }

    /// Stops serving a set to peers, and ends their watches.
    pub fn remove(&self, set: SetId) {
        if let Some(hosted) = self.sets.write().remove(&set) {
            hosted.ring.set_closed(true);
        }
    }

    /// Returns a set if this node hosts it.
    #[must_use]
    pub fn hosted(&self, set: SetId) -> Option<HostedSet> {
        self.sets.read().get(&set).cloned()
    }

    /// Returns this node's replica of a set, if it has one.
    pub(super) fn group(&self, set: SetId) -> Option<Group> {
        self.sets.read().get(&set)?.group.clone()
    }

    /// Installs the handler for control requests.
    pub fn set_control_handler(&self, handler: ControlHandler) {
        *self.control.write() = Some(handler);
    }

    /// Installs the handler for the requests of a recovery. A starting node does this before it can handle other requests.
    pub fn set_recovery_handler(&self, handler: RecoveryHandler) {
        *self.recovery.write() = Some(handler);
    }

    /// Handles an encoded control request. Returns `None` if the node has not installed a handler for it yet.
    pub fn handle_control(&self, request: Bytes) -> Option<BoxFuture<Bytes>> {
        let recovery = PeerRequest::decode_for_recovery(&request).zip(self.recovery.read().clone());
        if let Some(response) = recovery.and_then(|(request, handler)| handler(request)) {
            return Some(response);
        }
        self.control.read().clone().map(|handler| handler(request))
    }
}
