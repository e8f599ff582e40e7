//! Three replicas in one process, joined by channels.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use futures_util::StreamExt;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::super::{
    BoxFuture, BoxStream, Group, GroupOptions, Lane, Peer, PeerFrame, Transport, TransportError,
};
use super::{TestMachineHandle, options, payload};
use leveret_base::NodeId;

/// An in-process transport. Only connected nodes are reachable.
#[derive(Clone, Default)]
pub(super) struct TestNetwork {
    groups: Arc<Mutex<HashMap<NodeId, Group>>>,
    contacted: Arc<Mutex<HashSet<(NodeId, String)>>>,
    /// The number of snapshots sent so far. `interrupt` decides after how many frames each one ends.
    pub(super) snapshots: Arc<AtomicUsize>,
    pub(super) interrupt: Arc<Mutex<Option<InterruptAfter>>>,
    /// The bytes of all snapshot frames that have arrived.
    pub(super) snapshot_bytes: Arc<AtomicUsize>,
    /// Append streams opened before the last [`Self::stall_streams`] for their target get no more responses.
    stuck: Arc<Mutex<HashMap<NodeId, usize>>>,
    /// The number of attempts to open an append stream to an unreachable node.
    refused: Arc<AtomicUsize>,
}

/// Given the number of earlier snapshots, returns the number of frames after which this one is interrupted.
pub(super) type InterruptAfter = Box<dyn FnMut(usize) -> usize + Send>;

impl TestNetwork {
    pub(super) fn peer(&self, to: &Peer) -> Result<Group, TransportError> {
        self.contacted.lock().insert((to.node, to.address.clone()));
        let known = self.groups.lock().get(&to.node).cloned();
        known.ok_or_else(|| TransportError::other(format!("node {} is away", to.node)))
    }

    pub(super) fn connect(&self, node: NodeId, group: &Group) {
        self.groups.lock().insert(node, group.clone());
    }

    pub(super) fn disconnect(&self, node: NodeId) {
        self.groups.lock().remove(&node);
    }

    /// Stalls the existing append streams to `node`: entries arrive, but get no response. New streams work.
    pub(super) fn stall_streams(&self, node: NodeId) {
        *self.stuck.lock().entry(node).or_default() += 1;
    }

    fn stuck(&self, node: NodeId) -> usize {
        self.stuck.lock().get(&node).copied().unwrap_or(0)
    }

    /// Whether the member was contacted at this address.
    pub(super) fn contacted(&self, node: NodeId, address: &str) -> bool {
        self.contacted.lock().contains(&(node, address.to_owned()))
    }

    pub(super) fn clear_contacted(&self) {
        self.contacted.lock().clear();
    }
}

fn concat_frame(frame: &PeerFrame) -> Bytes {
    let mut all = BytesMut::new();
    for part in frame {
        all.extend_from_slice(part);
    }
    all.freeze()
}

impl Transport for TestNetwork {
    fn request(
        &self,
        to: &Peer,
        _lane: Lane,
        frame: PeerFrame,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let peer = self.peer(to);
        Box::pin(async move { Ok(peer?.handle_request(concat_frame(&frame)).await) })
    }

    fn appends(
        &self,
        to: &Peer,
        lane: Lane,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<BoxStream<Result<Bytes, TransportError>>, TransportError>> {
        let (peer, network, to) = (self.peer(to), self.clone(), to.clone());
        if peer.is_err() && lane == Lane::Appends {
            self.refused.fetch_add(1, Ordering::Relaxed);
        }
        let opened = self.stuck(to.node);
        Box::pin(async move {
            let requests = frames.map(|frame| concat_frame(&frame));
            let answers = peer?.handle_appends(Box::pin(requests));
            let delivered = answers.then(move |answer| {
                let answer = network.peer(&to).map(|_| answer);
                let stuck = network.stuck(to.node) != opened;
                async move {
                    if stuck {
                        std::future::pending::<()>().await;
                    }
                    answer
                }
            });
            let boxed: BoxStream<Result<Bytes, TransportError>> = Box::pin(delivered);
            Ok(boxed)
        })
    }

    fn snapshot(
        &self,
        to: &Peer,
        frames: BoxStream<PeerFrame>,
    ) -> BoxFuture<Result<Bytes, TransportError>> {
        let peer = self.peer(to);
        let mut end = usize::MAX;
        if peer.is_ok() {
            let before = self.snapshots.fetch_add(1, Ordering::Relaxed);
            let mut interrupt = self.interrupt.lock();
            end = interrupt
                .as_mut()
                .map_or(usize::MAX, |frames_allowed| frames_allowed(before));
        }
        let bytes = Arc::clone(&self.snapshot_bytes);
        Box::pin(async move {
            let count = move |frame: &Bytes| _ = bytes.fetch_add(frame.len(), Ordering::Relaxed);
            let frames = frames
                .map(|frame| concat_frame(&frame))
                .take(end)
                .inspect(count);
            Ok(peer?.handle_snapshot(Box::pin(frames)).await)
        })
    }
}

pub(super) struct Node {
    pub(super) group: Group,
    pub(super) machine: TestMachineHandle,
    pub(super) options: GroupOptions,
    pub(super) dir: TempDir,
}

/// Returns the options for node `id` in a group of three.
pub(super) fn node_options(network: &TestNetwork, dir: &TempDir, id: u64) -> GroupOptions {
    let mut options = options(dir.path());
    options.node = NodeId(id);
    options.voters = (1..=3)
        .map(|id| (NodeId(id), format!("node {id}")))
        .collect();
    options.transport = Arc::new(network.clone());
    options.keep_log_bytes = 0;
    options.heartbeat = Duration::from_millis(50);
    options.election_timeout_min = Duration::from_millis(800);
    options.election_timeout_max = Duration::from_millis(1_200);
    options
}

pub(super) async fn start_three(network: &TestNetwork) -> Vec<Node> {
    start_three_with(network, |_| {}).await
}

/// Starts three replicas with modified options.
pub(super) async fn start_three_with(
    network: &TestNetwork,
    change: impl Fn(&mut GroupOptions),
) -> Vec<Node> {
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let dir = tempfile::tempdir().unwrap();
        let mut options = node_options(network, &dir, id);
        change(&mut options);
        let machine = TestMachineHandle::default();
        let group = Group::start(options.clone(), Arc::clone(&machine))
            .await
            .unwrap();
        network.connect(NodeId(id), &group);
        nodes.push(Node {
            group,
            machine,
            options,
            dir,
        });
    }
    nodes
}

/// Waits until all `nodes` are ready and agree on the leader, and returns the leader's position.
pub(super) async fn leader(nodes: &[Node]) -> usize {
    loop {
        for node in nodes {
            node.group.ready().await.unwrap();
        }
        let named: Vec<_> = nodes.iter().map(|node| node.group.leader()).collect();
        let leader_at = nodes.iter().position(|node| node.group.is_leader());
        if let Some(at) = leader_at
            && named.iter().all(|one| *one == named[at])
        {
            return at;
        }
        tokio::task::yield_now().await;
    }
}

async fn wait_applied(node: &Node, index: u64) {
    node.group.wait_applied(index).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_agree_before_and_after_the_leader_is_lost() {
    let network = TestNetwork::default();
    let mut nodes = start_three(&network).await;
    let first = leader(&nodes).await;
    let mut last = 0;
    for number in 0..50 {
        let receipt = nodes[first].group.propose(payload(number)).unwrap();
        last = receipt.await.unwrap().index;
    }
    for node in &nodes {
        wait_applied(node, last).await;
    }
    let digest = nodes[first].machine.lock().digest;
    assert!(
        nodes
            .iter()
            .all(|node| node.machine.lock().digest == digest)
    );

    let lost = nodes.remove(first);
    network.disconnect(lost.options.node);
    lost.group.raft().shutdown().await.unwrap();
    drop(lost.group);

    let second = loop {
        let at = leader(&nodes).await;
        if nodes[at].group.leader() != Some(lost.options.node) {
            break at;
        }
        tokio::task::yield_now().await;
    };
    for number in 50..60 {
        let receipt = nodes[second].group.propose(payload(number)).unwrap();
        last = receipt.await.unwrap().index;
    }

    let machine = TestMachineHandle::default();
    let restarted = Group::start(lost.options.clone(), Arc::clone(&machine))
        .await
        .unwrap();
    network.connect(lost.options.node, &restarted);
    nodes.push(Node {
        group: restarted,
        machine,
        options: lost.options,
        dir: lost.dir,
    });
    for node in &nodes {
        wait_applied(node, last).await;
        assert_eq!(node.machine.lock().payloads, 60);
    }
    let digest = nodes[0].machine.lock().digest;
    assert!(
        nodes
            .iter()
            .all(|node| node.machine.lock().digest == digest)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn planned_stop_transfers_the_leadership() {
    let network = TestNetwork::default();
    let mut nodes = start_three(&network).await;
    let first = leader(&nodes).await;
    let receipt = nodes[first].group.propose(payload(1)).unwrap();
    receipt.await.unwrap();
    let gone = nodes.remove(first);
    gone.group.shutdown().await.unwrap();
    network.disconnect(gone.options.node);
    let at = leader(&nodes).await;
    assert_ne!(nodes[at].group.leader(), Some(gone.options.node));
    nodes[at].group.propose(payload(2)).unwrap().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_behind_the_purged_log_catches_up_from_a_snapshot() {
    let network = TestNetwork::default();
    let mut nodes = start_three(&network).await;
    let first = leader(&nodes).await;
    let stopped = nodes.remove(if first == 0 { 1 } else { 0 });
    network.disconnect(stopped.options.node);
    stopped.group.raft().shutdown().await.unwrap();
    drop(stopped.group);
    let at = leader(&nodes).await;
    let mut last = 0;
    for number in 0..20 {
        let receipt = nodes[at].group.propose(payload(number)).unwrap();
        last = receipt.await.unwrap().index;
    }
    nodes[at].group.snapshot_now().await.unwrap();
    assert_eq!(nodes[at].group.metrics().purged, Some(last));

    let machine = TestMachineHandle::default();
    let restarted = Group::start(stopped.options.clone(), Arc::clone(&machine))
        .await
        .unwrap();
    network.connect(stopped.options.node, &restarted);
    let node = Node {
        group: restarted,
        machine,
        options: stopped.options,
        dir: stopped.dir,
    };
    wait_applied(&node, last).await;
    assert_eq!(node.machine.lock().restores, 1);
    assert_eq!(node.machine.lock().digest, nodes[at].machine.lock().digest);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unreachable_member_is_retried_with_a_delay() {
    let network = TestNetwork::default();
    let nodes = start_three(&network).await;
    let leader_at = leader(&nodes).await;
    network.disconnect(nodes[(leader_at + 1) % 3].options.node);
    let receipt = nodes[leader_at].group.propose(payload(0)).unwrap();
    receipt.await.unwrap();
    let tried = async |times: usize| {
        while network.refused.load(Ordering::Relaxed) < times {
            tokio::task::yield_now().await;
        }
        Instant::now()
    };
    let first = tried(1).await;
    let later = tried(6).await;
    assert!(later - first >= Duration::from_millis(400));
}
