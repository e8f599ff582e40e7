//! Keeps the facts that [`crate::peer::fencing`] decides on, and asks peers for the call that proves this node's address.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use super::{CallTarget, ChannelKind, PeerLinks};
use crate::peer::{self, fencing::Fences};
use leveret_base::{NodeId, SetId};
use leveret_raft::{PeerFrame, TransportError};

impl PeerLinks {
    /// Refuses all further calls to and from these nodes, except their control requests.
    pub fn exclude_nodes(&self, nodes: impl IntoIterator<Item = NodeId>) {
        self.0.fences.excluded.write().extend(nodes);
    }

    /// Returns the nodes that were passed to [`Self::exclude_nodes`].
    #[must_use]
    pub fn excluded_nodes(&self) -> BTreeSet<NodeId> {
        self.0.fences.excluded.read().clone()
    }

    /// Applies a node's record, unless a later one is known. Calls to and from earlier incarnations then fail, except control requests.
    pub fn apply_record(&self, node: NodeId, address: &str, incarnation: u64) {
        let mut incarnations = self.0.fences.incarnations.write();
        let known = incarnations.entry(node).or_default();
        if *known > incarnation {
            return;
        }
        let has_restarted = std::mem::replace(known, incarnation) < incarnation;
        drop(incarnations);
        let mut former = self.0.fences.former_addresses.write();
        // A start that is recorded at the former address has abandoned the move.
        if has_restarted || former.get(&node).is_none_or(|former| former != address) {
            former.remove(&node);
            self.set_address(node, address);
        }
        if node == self.0.own.pipe().node {
            let recorded = &self.0.own.standing.recorded;
            recorded.fetch_max(incarnation, Ordering::AcqRel);
        }
    }

    /// Records that this incarnation is about to be registered in the topology.
    pub fn mark_announced(&self) {
        self.0.own.set_announced(self.0.own.pipe().incarnation);
    }

    /// Returns whether [`Self::mark_announced`] was called.
    #[must_use]
    pub fn is_announced(&self) -> bool {
        self.0.own.presented_incarnation() == self.0.own.pipe().incarnation
    }

    /// Returns the latest incarnation that this node's data directory has announced, and the latest one that is known to be recorded.
    #[must_use]
    pub fn incarnations(&self) -> (u64, u64) {
        let own = &self.0.own;
        (
            own.presented_incarnation(),
            own.standing.recorded.load(Ordering::Acquire),
        )
    }

    pub(in crate::peer) fn fences(&self) -> &Fences {
        &self.0.fences
    }

    /// Returns whether another member has called this process, which proves that it runs at its recorded address.
    #[must_use]
    pub fn is_reached(&self) -> bool {
        self.0.own.standing.is_reached.load(Ordering::Acquire)
    }

    /// Records whether this node's disk has stalled. No new call for a set passes meanwhile.
    pub fn set_stalled(&self, is_stalled: bool) {
        self.0
            .own
            .standing
            .is_stalled
            .store(is_stalled, Ordering::Release);
    }

    /// Returns the value of [`Self::set_stalled`].
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.0.own.standing.is_stalled.load(Ordering::Acquire)
    }

    /// Records whether a member has stopped responding at its address.
    pub fn set_absent(&self, node: NodeId, is_absent: bool) {
        match is_absent {
            true => self.0.fences.absent.write().insert(node),
            false => self.0.fences.absent.write().remove(&node),
        };
    }

    /// Asks `node` to call this node, which runs at `own_address`.
    ///
    /// # Errors
    /// Fails if either call fails, or that node runs a release without this method.
    pub async fn ask_for_call(
        &self,
        node: NodeId,
        own_address: &str,
    ) -> Result<(), TransportError> {
        self.send_call_back(
            &self.node_target(node)?,
            vec![own_address.to_owned().into()],
        )
        .await
    }

    /// Answers [`Self::ask_for_call`]. `its_address` counts only for a node that is absent, or has joined while this one was down.
    pub(in crate::peer) async fn call_back(
        &self,
        node: NodeId,
        its_address: String,
    ) -> Result<(), TransportError> {
        let recorded = self.target_or(node, &its_address);
        if recorded.address == its_address || !self.0.fences.absent.read().contains(&node) {
            return self.send_call_back(&recorded, Vec::new()).await;
        }
        let moved = CallTarget {
            node: Some(node),
            address: its_address,
            relay: None,
        };
        self.send_call_back(&moved, Vec::new()).await?;
        tracing::info!(%node, before = recorded.address, now = moved.address, "a node has returned at another address");
        self.0
            .fences
            .former_addresses
            .write()
            .entry(node)
            .or_insert(recorded.address);
        self.set_address(node, &moved.address);
        self.set_absent(node, false);
        Ok(())
    }

    async fn send_call_back(
        &self,
        to: &CallTarget,
        frame: PeerFrame,
    ) -> Result<(), TransportError> {
        let (kind, set) = (ChannelKind::Urgent, SetId::TOPOLOGY);
        let call = self.call_unary(to, kind, peer::CALL_BACK, set, frame);
        call.await.map(drop)
    }
}
