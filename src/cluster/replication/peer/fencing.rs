//! Decides which process acts for a member, because a copy of its data directory has the same identity. Two such processes could vote
//! twice in a term, and so give a Raft group two leaders.
//!
//! - **A process makes no call to a broker set until another member has called it.** Members call the addresses that the cluster has
//!   recorded, so a copy at any other address stays silent. A starting node asks for that call with `CallBack`. If a member no longer
//!   responds at its recorded address, the others call the address that it names, so that it can move.
//! - **Members exchange no such calls with an earlier incarnation than the topology has recorded.** If a copy has taken over the address,
//!   that excludes the process which it has replaced. A starting process presents the last incarnation that its data directory has
//!   announced, so the rule also excludes a directory that has missed a start.
//! - **No request reaches a node that a recovery has declared lost.** If the recovered nodes are copies, that node still serves its
//!   clients.
//! - **A process whose disk has stalled neither makes nor accepts new calls of this kind**, so that the others treat it as frozen.
//!
//! A process can always send control requests, so that it can learn why it is refused.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::RwLock;

use leveret_base::{HashMap, NodeId};
use leveret_raft::{TransportCause, TransportError};

/// The facts that decide whether this process may call broker sets as its member.
#[derive(Debug, Default)]
pub(super) struct Standing {
    /// Whether another member has called it.
    pub is_reached: AtomicBool,
    /// The latest incarnation that its data directory has announced to the topology. Its calls name that one.
    pub announced: AtomicU64,
    /// The latest incarnation of its member that any topology is known to have recorded.
    pub recorded: AtomicU64,
    /// Whether its disk has stalled while those of a quorum work.
    pub is_stalled: AtomicBool,
}

impl Standing {
    pub fn check_not_stalled(&self) -> Result<(), TransportError> {
        match self.is_stalled.load(Ordering::Acquire) {
            true => Err(TransportError::new(
                TransportCause::DiskStalled,
                "the node's disk has stalled",
            )),
            false => Ok(()),
        }
    }

    pub fn check_may_call(&self) -> Result<(), TransportError> {
        match self.is_reached.load(Ordering::Acquire) {
            true => self.check_not_stalled(),
            false => Err(TransportError::other(
                "no member has reached this node at its recorded address",
            )),
        }
    }
}

/// The processes with which this node exchanges no set's traffic.
#[derive(Default)]
pub(super) struct Fences {
    /// The nodes that an operator has declared permanently lost.
    pub excluded: RwLock<BTreeSet<NodeId>>,
    /// The latest incarnation of each node, as the topology has recorded it.
    pub incarnations: RwLock<HashMap<NodeId, u64>>,
    /// The members that have stopped responding at their address, and may therefore move to another.
    pub absent: RwLock<BTreeSet<NodeId>>,
    /// The former address of each member that has moved, for as long as its record still has that.
    pub former_addresses: RwLock<HashMap<NodeId, String>>,
}

impl Fences {
    pub fn incarnation_of(&self, node: NodeId) -> u64 {
        self.incarnations.read().get(&node).copied().unwrap_or(0)
    }

    pub fn check_not_excluded(&self, node: NodeId) -> Result<(), TransportError> {
        if self.excluded.read().contains(&node) {
            return Err(excluded_error(node));
        }
        Ok(())
    }
}

pub(super) fn excluded_error(node: NodeId) -> TransportError {
    TransportError::other(format!(
        "node {node} was removed by `leveret cluster recover`"
    ))
}

/// Fails if a later incarnation of `node` has been recorded.
pub(super) fn check_incarnation(
    node: NodeId,
    running: Option<u64>,
    recorded: u64,
) -> Result<(), TransportError> {
    match running {
        Some(running) if running < recorded => Err(TransportError::other(format!(
            "node {node} has started as incarnation {recorded}, so incarnation {running} is outdated"
        ))),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod test {
    use std::sync::Arc;

    use super::*;
    use crate::peer::{OwnIdentity, PeerHub, PeerLinks, serve};
    use leveret_runtime::Supervisor;

    const FIRST: NodeId = NodeId(1);
    const SECOND: NodeId = NodeId(2);

    /// Starts a process that listens for peers, and returns its links and its address.
    async fn process(node: NodeId, incarnation: u64) -> (PeerLinks, String) {
        let (own, hub) = (
            Arc::new(OwnIdentity::default()),
            Arc::new(PeerHub::default()),
        );
        own.node.store(node.0, Ordering::Release);
        own.cluster.store(1, Ordering::Release);
        own.incarnation.store(incarnation, Ordering::Release);
        own.set_announced(incarnation - 1);
        let security = crate::peer::tls_test::security("secret", "");
        let links = PeerLinks::new(Arc::clone(&own), security.clone());
        hub.links.get_or_init(|| links.clone());
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        tokio::spawn(serve(listener, hub, own, security, Supervisor::default()));
        (links, address)
    }

    async fn refusal(from: &PeerLinks, to: NodeId) -> String {
        let result = from.report_suspected_node(to).await;
        result.err().map(|error| error.text).unwrap_or_default()
    }

    #[tokio::test]
    async fn only_the_process_at_the_recorded_address_may_call() {
        for knows_address in [true, false] {
            let (original, recorded) = process(FIRST, 1).await;
            let (copy, own_address) = process(FIRST, 2).await;
            let (peer, peer_address) = process(SECOND, 1).await;
            copy.set_address(SECOND, &peer_address);
            original.set_address(SECOND, &peer_address);
            let named = if knows_address {
                peer.set_address(FIRST, &recorded);
                &own_address
            } else {
                &recorded
            };
            assert!(refusal(&original, SECOND).await.contains("no member"));
            copy.ask_for_call(SECOND, named).await.unwrap();
            assert!(refusal(&copy, SECOND).await.contains("no member"));
            assert_eq!(refusal(&original, SECOND).await, "");
        }
    }

    #[tokio::test]
    async fn member_moves_to_a_new_address_once_it_is_absent_from_the_recorded_one() {
        let (moved, new_address) = process(FIRST, 2).await;
        let (peer, peer_address) = process(SECOND, 1).await;
        // Another node has taken over the recorded address.
        let (_, recorded) = process(NodeId(3), 1).await;
        moved.set_address(SECOND, &peer_address);
        peer.apply_record(FIRST, &recorded, 1);
        let error = peer.control(FIRST, "hello".into()).await.unwrap_err();
        assert!(error.text.contains("this is node 3"), "{error}");
        moved.ask_for_call(SECOND, &new_address).await.unwrap_err();
        peer.set_absent(FIRST, true);
        moved.ask_for_call(SECOND, &new_address).await.unwrap();
        peer.apply_record(FIRST, &recorded, 1);
        assert_eq!(
            (refusal(&peer, FIRST).await, refusal(&moved, SECOND).await),
            Default::default()
        );
    }

    #[tokio::test]
    async fn node_with_a_stalled_disk_exchanges_only_control_requests() {
        let ((sick, sick_address), (peer, peer_address)) =
            (process(FIRST, 1).await, process(SECOND, 1).await);
        sick.set_address(SECOND, &peer_address);
        peer.set_address(FIRST, &sick_address);
        sick.ask_for_call(SECOND, &sick_address).await.unwrap();
        for is_stalled in [true, false] {
            sick.set_stalled(is_stalled);
            for error in [refusal(&sick, SECOND).await, refusal(&peer, FIRST).await] {
                assert_eq!(error.contains("stalled"), is_stalled);
            }
            assert_eq!(
                peer.control(FIRST, "hello".into()).await.unwrap_err().cause,
                TransportCause::NodeStarting
            );
        }
    }

    #[tokio::test]
    async fn an_earlier_incarnation_neither_calls_nor_is_called() {
        let (first, first_address) = process(FIRST, 5).await;
        let (second, second_address) = process(SECOND, 1).await;
        first.set_address(SECOND, &second_address);
        first.set_address(FIRST, &first_address);
        second.set_address(FIRST, &first_address);
        first.ask_for_call(SECOND, &first_address).await.unwrap();
        for (recorded, is_refused) in [(3, false), (4, false), (5, true)] {
            second.apply_record(FIRST, &first_address, recorded);
            for error in [refusal(&first, SECOND).await, refusal(&second, FIRST).await] {
                assert_eq!(error.contains("incarnation 4 is outdated"), is_refused);
                assert_eq!(error.is_empty(), !is_refused);
            }
            assert_eq!(first.incarnations(), (4, recorded));
        }
        first.mark_announced();
        assert_eq!(refusal(&first, SECOND).await, "");
        assert_eq!(first.incarnations(), (5, 5));
    }

    #[tokio::test]
    async fn a_control_request_reaches_the_successor_of_an_excluded_node_but_not_that_node() {
        let (survivor, _) = process(FIRST, 1).await;
        survivor.exclude_nodes([SECOND]);
        for (node, expected) in [(SECOND, "was removed"), (NodeId(3), "the node starts")] {
            let (_, address) = process(node, 1).await;
            survivor.set_address(SECOND, &address);
            let error = survivor
                .control(&address, "hello".into())
                .await
                .unwrap_err();
            assert!(error.text.contains(expected), "{error}");
        }
    }

    #[tokio::test]
    async fn an_excluded_node_proves_nothing_about_the_node_that_it_calls() {
        let (survivor, address) = process(FIRST, 2).await;
        let (lost, _) = process(SECOND, 1).await;
        survivor.exclude_nodes([SECOND]);
        lost.apply_record(FIRST, &address, 9);
        let error = lost.ask_for_call(FIRST, "").await.unwrap_err();
        assert!(error.text.contains("was removed"), "{error}");
        assert!(!survivor.is_reached() && survivor.incarnations() == (1, 0));
    }
}
