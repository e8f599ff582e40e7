//! Tests of idle sets: going quiet, waking, and failures while quiet.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use openraft::raft::VoteRequest;
use parking_lot::Mutex;

use super::super::types::Vote;
use super::super::{
    BoxFuture, BoxStream, Group, GroupOptions, Lane, NodeHeartbeats, Peer, PeerFrame, Transport,
    TransportError, codec, wire,
};
use super::three::{Node, TestNetwork, node_options};
use super::{TestMachineHandle, kill, options, payload, start};
use leveret_base::{NodeId, SetId};

/// Counts of messages by recipient.
#[derive(Clone, Default)]
struct Traffic {
    /// Raft heartbeats and appends.
    appends: BTreeMap<NodeId, usize>,
    node_heartbeats: BTreeMap<NodeId, usize>,
}

/// A network on which a disconnected node can neither receive nor send.
#[derive(Clone, Default)]
struct QuietNetwork {
    /// One network for each set.
    sets: Arc<Mutex<BTreeMap<SetId, TestNetwork>>>,
    heartbeats: Arc<Mutex<BTreeMap<NodeId, Arc<NodeHeartbeats>>>>,
    traffic: Arc<Mutex<Traffic>>,
    /// The time that a node heartbeat takes.
    round_trip: Duration,
}

const SET: SetId = SetId(7);

impl QuietNetwork {
    fn of(&self, set: SetId) -> TestNetwork {
        self.sets.lock().entry(set).or_default().clone()
    }

    fn replica(&self, set: SetId, node: NodeId) -> Result<Group, TransportError> {
        let address = String::new();
        self.of(set).peer(&Peer { set, node, address })
    }

    fn traffic(&self) -> Traffic {
        self.traffic.lock().clone()
    }

    async fn start_node(&self, set: SetId, id: u64) -> Node {
        let dir = tempfile::tempdir().unwrap();
        let mut options = node_options(&self.of(set), &dir, id);
        options.set = set;
        options.transport = Arc::new(NodeTransport(self.clone(), NodeId(id)));
        let (group, machine) = self.start_group(&options).await;
        Node {
            group,
            machine,
            options,
            dir,
        }
    }

    async fn start_group(&self, options: &GroupOptions) -> (Group, TestMachineHandle) {
        let machine = TestMachineHandle::default();
        let group = Group::start(options.clone(), Arc::clone(&machine));
        let group = group.await.unwrap();
        self.of(options.set).connect(options.node, &group);
        (group, machine)
    }

    async fn start_three(&self, set: SetId) -> Vec<Node> {
        futures_util::future::join_all((1..=3).map(|id| self.start_node(set, id))).await
    }

    /// Waits until `count` more node heartbeats have been sent to `node`, and returns the traffic before and after.
    async fn during_node_heartbeats(&self, node: NodeId, count: usize) -> (Traffic, Traffic) {
        let sent = |traffic: &Traffic| traffic.node_heartbeats.get(&node).copied().unwrap_or(0);
        let before = self.traffic();
        until(|| sent(&self.traffic()) >= sent(&before) + count).await;
        (before, self.traffic())
    }
}

struct NodeTransport(QuietNetwork, NodeId);

type Reply<T> = BoxFuture<Result<T, TransportError>>;

impl NodeTransport {
    fn if_connected<T: 'static>(&self, to: &Peer, call: Reply<T>) -> Reply<T> {
        let connected = self.0.replica(to.set, self.1).map(drop);
        Box::pin(async move {
            connected?;
            call.await
        })
    }
}

impl Transport for NodeTransport {
    fn request(&self, to: &Peer, lane: Lane, frame: PeerFrame) -> Reply<Bytes> {
        self.if_connected(to, self.0.of(to.set).request(to, lane, frame))
    }

    fn appends(
        &self,
        to: &Peer,
        lane: Lane,
        frames: BoxStream<PeerFrame>,
    ) -> Reply<BoxStream<Result<Bytes, TransportError>>> {
        let (network, from, set, node) = (self.0.clone(), self.1, to.set, to.node);
        let frames = frames.take_while(move |_| {
            *network.traffic.lock().appends.entry(node).or_default() += 1;
            std::future::ready(network.replica(set, from).is_ok())
        });
        self.if_connected(to, self.0.of(set).appends(to, lane, Box::pin(frames)))
    }

    fn snapshot(&self, to: &Peer, frames: BoxStream<PeerFrame>) -> Reply<Bytes> {
        self.if_connected(to, self.0.of(to.set).snapshot(to, frames))
    }

    fn node_heartbeats(&self) -> Option<Arc<NodeHeartbeats>> {
        Some(Arc::clone(
            self.0.heartbeats.lock().entry(self.1).or_default(),
        ))
    }

    fn node_heartbeat(&self, to: &Peer, request: Bytes) -> Reply<Bytes> {
        let (network, set, node) = (self.0.clone(), to.set, to.node);
        let call = async move {
            if !network.round_trip.is_zero() {
                tokio::time::sleep(network.round_trip).await;
            }
            let traffic = &network.traffic;
            *traffic.lock().node_heartbeats.entry(node).or_default() += 1;
            network.replica(set, node)?;
            NodeHeartbeats::handle(&request, |set| network.replica(set, node).ok())
        };
        self.if_connected(to, Box::pin(call))
    }
}

async fn until(mut condition: impl FnMut() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    let met = tokio::time::timeout(Duration::from_secs(120), met).await;
    met.expect("the condition was not met in time");
}

/// Waits until all `nodes` are quiet, and returns the position of their leader.
async fn quiet_leader(nodes: &[Node]) -> usize {
    let mut leader = None;
    until(|| {
        leader = nodes.iter().position(|node| node.group.is_leader());
        leader.is_some() && nodes.iter().all(|node| node.group.is_quiet())
    })
    .await;
    leader.unwrap()
}

/// Commits an entry through whichever of `nodes` leads, and waits until all have applied it.
async fn commit(nodes: &[Node]) {
    loop {
        until(|| nodes.iter().any(|node| node.group.is_leader())).await;
        let mut receipts = nodes.iter().map(|node| node.group.propose(payload(0)));
        if let Some(receipt) = receipts.find_map(Result::ok)
            && let Ok(entry) = receipt.await
        {
            let applied = |node: &Node| node.group.metrics().applied >= Some(entry.index);
            return until(|| nodes.iter().all(applied)).await;
        }
    }
}

/// Repeats `attempt` until it succeeds. A stall of the test's host can wake a set or end a lease at any time.
pub(super) async fn undisturbed(mut attempt: impl AsyncFnMut() -> bool) {
    for _ in 0..20 {
        if attempt().await {
            return;
        }
    }
    panic!("every attempt failed");
}

#[tokio::test]
async fn idle_sets_share_node_heartbeats_and_send_nothing_else() {
    let network = QuietNetwork::default();
    let sets = (1..=6).map(|set| network.start_three(SetId(set)));
    let sets = futures_util::future::join_all(sets).await;
    undisturbed(async || {
        for nodes in &sets {
            quiet_leader(nodes).await;
        }
        let (first, began) = (&sets[0], std::time::Instant::now());
        let at = quiet_leader(first).await;
        let follower = first[(at + 1) % 3].group.node();
        // This takes longer than the lease of the last Raft heartbeat.
        let (before, after) = network.during_node_heartbeats(follower, 30).await;
        let contact = first[at].group.last_contact();
        let recent = |age: &Option<Duration>| age.is_some_and(|age| age.as_millis() < 500);
        // Two other nodes send one heartbeat each in 100 ms, whatever the number of sets.
        began.elapsed() > Duration::from_millis(1_300)
            && before.appends == after.appends
            && first[at].group.is_leader()
            && recent(&contact.majority)
            && contact.members.values().filter(|age| recent(age)).count() == 2
    })
    .await;
}

#[tokio::test]
async fn quiet_leader_commits_proposals_in_order_without_rejecting_any() {
    let network = QuietNetwork::default();
    let nodes = network.start_three(SET).await;
    undisturbed(async || {
        let at = quiet_leader(&nodes).await;
        let (leader, follower) = (&nodes[at].group, nodes[(at + 1) % 3].group.node());
        let tenure = leader.leadership().borrow().tenure();
        network.during_node_heartbeats(follower, 15).await;
        let receipts = (0..50).filter_map(|number| leader.propose(payload(number)).ok());
        let entries = futures_util::future::join_all(receipts.collect::<Vec<_>>()).await;
        let indexes: Vec<u64> = entries.iter().flatten().map(|entry| entry.index).collect();
        assert!(indexes.is_sorted());
        indexes.len() == 50 && leader.leadership().borrow().tenure() == tenure
    })
    .await;
}

#[tokio::test]
async fn membership_change_and_transfer_wake_a_quiet_leader() {
    let network = QuietNetwork::default();
    let mut nodes = network.start_three(SET).await;
    nodes.push(network.start_node(SET, 4).await);
    undisturbed(async || {
        let at = quiet_leader(&nodes[..3]).await;
        let follower = nodes[(at + 1) % 3].group.node();
        network.during_node_heartbeats(follower, 15).await;
        let added = nodes[at].group.add_learner(NodeId(4), "node 4".into());
        added.await.is_ok()
    })
    .await;
    undisturbed(async || {
        let at = quiet_leader(&nodes).await;
        let next = (at + 1) % 3;
        let transfer = nodes[at]
            .group
            .transfer_leadership(nodes[next].group.node());
        transfer.await.unwrap();
        until(|| !nodes[at].group.is_leader()).await;
        quiet_leader(&nodes).await == next
    })
    .await;
}

#[tokio::test]
async fn quiet_leader_that_is_cut_off_stops_serving_and_is_replaced() {
    let network = QuietNetwork::default();
    let mut nodes = network.start_three(SET).await;
    let old = nodes.remove(quiet_leader(&nodes).await);
    network.of(SET).disconnect(old.group.node());
    until(|| !old.group.is_leader()).await;
    commit(&nodes).await;
    network.of(SET).connect(old.group.node(), &old.group);
    nodes.push(old);
    commit(&nodes).await;
    quiet_leader(&nodes).await;
}

#[tokio::test]
async fn quiet_set_recovers_from_a_restart_of_its_leader_and_of_a_follower() {
    let network = QuietNetwork::default();
    let mut nodes = network.start_three(SET).await;
    for offset in [0, 1] {
        commit(&nodes).await;
        let at = (quiet_leader(&nodes).await + offset) % 3;
        let Node {
            group,
            options,
            dir,
            machine: before,
        } = nodes.remove(at);
        network.of(SET).disconnect(options.node);
        group.raft().shutdown().await.unwrap();
        kill(group).await;
        let (group, machine) = network.start_group(&options).await;
        // The replica learns the commit index although nothing is proposed.
        until(|| machine.lock().fingerprint() == before.lock().fingerprint()).await;
        nodes.push(Node {
            group,
            machine,
            options,
            dir,
        });
    }
    quiet_leader(&nodes).await;
}

#[tokio::test]
async fn follower_that_is_cut_off_is_reported_and_cannot_depose_a_quiet_leader() {
    let network = QuietNetwork::default();
    let nodes = network.start_three(SET).await;
    undisturbed(async || {
        let at = quiet_leader(&nodes).await;
        let [leader, lost, other] = [0, 1, 2].map(|offset| &nodes[(at + offset) % 3].group);
        network.of(SET).disconnect(lost.node());
        let silence = || *leader.last_contact().members.get(&lost.node())?;
        until(|| !lost.is_quiet() && silence().is_none_or(|age| age.as_secs() >= 2)).await;
        let (term, last) = (leader.metrics().term, leader.metrics().last_log.unwrap());
        let vote = Vote::new(term + 1, lost.node().0);
        let request = VoteRequest::new(vote, Some(codec::log_id(term, last)));
        let mut refused = leader.is_quiet();
        for (voter, pre) in [
            (leader, true),
            (other, true),
            (leader, false),
            (other, false),
        ] {
            let frame = wire::put_vote_request(&request, pre).concat();
            let response = voter.handle_request(frame.into()).await;
            refused &= !wire::decode_vote_response(&response).unwrap().vote_granted;
        }
        network.of(SET).connect(lost.node(), lost);
        refused && quiet_leader(&nodes).await == at && leader.metrics().term == term
    })
    .await;
}

#[tokio::test]
async fn single_replica_goes_quiet_and_writes_simultaneous_proposals_together() {
    let (dir, network) = (tempfile::tempdir().unwrap(), QuietNetwork::default());
    let mut options = options(dir.path());
    options.transport = Arc::new(NodeTransport(network, options.node));
    let (group, _) = start(options).await;
    until(|| group.is_quiet()).await;
    let syncs = group.metrics().log.syncs;
    let receipts = (0..50).map(|number| group.propose(payload(number)).unwrap());
    futures_util::future::try_join_all(receipts).await.unwrap();
    // The log may also have marked its last write as durable.
    assert!(group.metrics().log.syncs - syncs < 10);
}

#[test]
fn malformed_node_heartbeat_is_an_error() {
    let mut truncated = Vec::new();
    codec::put_version(&mut truncated);
    truncated.extend([1, 7, 1]);
    for request in [&[][..], &[0xff, 1], &truncated] {
        assert!(NodeHeartbeats::handle(request, |_| None).is_err());
    }
}

#[tokio::test]
async fn leader_with_a_distant_quorum_wakes_by_itself_and_stays_awake() {
    let network = QuietNetwork {
        round_trip: Duration::from_millis(15),
        ..QuietNetwork::default()
    };
    let nodes = network.start_three(SET).await;
    until(|| !network.traffic().node_heartbeats.is_empty()).await;
    let total = |counts: &BTreeMap<NodeId, usize>| counts.values().sum::<usize>();
    let mut quiet_until = network.traffic();
    // A set goes quiet after ten heartbeats to each follower.
    until(|| {
        if nodes.iter().any(|node| node.group.is_quiet()) {
            quiet_until = network.traffic();
        }
        total(&network.traffic().appends) > total(&quiet_until.appends) + 100
    })
    .await;
    assert!(total(&quiet_until.node_heartbeats) >= 10);
    commit(&nodes).await;
}
