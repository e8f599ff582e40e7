//! Tests that a leader steps down when it loses its quorum or its disk stalls.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::{Condvar, Mutex};

use super::super::{Group, GroupOptions, ProposeError};
use super::three::{Node, TestNetwork, leader, node_options, start_three, start_three_with};
use super::{TestMachineHandle, payload};
use leveret_base::{NodeId, SetId};
use leveret_log::{Disk, DiskFile, OpenMode, OsDisk};

/// Blocks the log's writes and syncs while it is closed.
#[derive(Debug, Default)]
struct Gate {
    closed: Mutex<bool>,
    opened: Condvar,
    /// Lets the log's own thread pass.
    spares_log_thread: bool,
    blocked: AtomicBool,
}

impl Gate {
    fn pass(&self) {
        let mut closed = self.closed.lock();
        while *closed
            && !(self.spares_log_thread
                && std::thread::current()
                    .name()
                    .is_some_and(|name| name.starts_with("log")))
        {
            self.blocked.store(true, Ordering::Release);
            self.opened.wait(&mut closed);
        }
    }

    fn set(&self, closed: bool) {
        *self.closed.lock() = closed;
        self.opened.notify_all();
    }
}

/// A real disk behind a gate.
#[derive(Debug, Default)]
struct StallDisk(Arc<Gate>);

struct StallFile(Arc<Gate>, Arc<dyn DiskFile>);

impl DiskFile for StallFile {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.1.read_at(buffer, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.pass();
        self.1.write_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.pass();
        self.1.sync()
    }

    fn durable_writes(&self) -> bool {
        self.1.durable_writes()
    }

    fn size(&self) -> io::Result<u64> {
        self.1.size()
    }
}

impl Disk for StallDisk {
    fn create_dir(&self, path: &Path) -> io::Result<()> {
        OsDisk.create_dir(path)
    }

    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn DiskFile>> {
        let file = OsDisk.open(path, mode)?;
        match path.extension() {
            Some(kind) if kind == "seg" => Ok(Arc::new(StallFile(Arc::clone(&self.0), file))),
            _ => Ok(file),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        OsDisk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        OsDisk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        OsDisk.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        OsDisk.sync_dir(dir)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runtime_keeps_running_while_a_direct_write_is_stalled() {
    // Only a quick disk is written directly.
    let dir = tempfile::tempdir_in("/dev/shm")
        .or_else(|_| tempfile::tempdir())
        .unwrap();
    let gate = Arc::new(Gate {
        spares_log_thread: true,
        ..Gate::default()
    });
    let mut options = super::options(dir.path());
    options.disk = Arc::new(StallDisk(Arc::clone(&gate)));
    let (group, _machine) = super::start(options).await;
    gate.set(true);
    let (proposer, is_blocked) = (group.clone(), Arc::clone(&gate));
    let proposing = tokio::spawn(async move {
        while !is_blocked.blocked.load(Ordering::Acquire) {
            proposer.propose(payload(1)).unwrap().await.unwrap();
            // The next proposal comes from a worker, as a client's would.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    });
    // Timers expire only while a worker is free to watch them.
    let mut ticks_while_blocked = 0;
    for _ in 0..24_000 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        ticks_while_blocked += u32::from(gate.blocked.load(Ordering::Acquire));
        if ticks_while_blocked == 10 {
            break;
        }
    }
    assert_eq!((ticks_while_blocked, proposing.is_finished()), (10, false));
    gate.set(false);
    proposing.await.unwrap();
    group.shutdown().await.unwrap();
}

async fn with_gates(wires: &TestNetwork, stall_millis: u64) -> (Vec<Node>, Vec<Arc<Gate>>) {
    let (mut nodes, mut gates) = (Vec::new(), Vec::new());
    for id in 1..=3 {
        let dir = tempfile::tempdir().unwrap();
        let gate = Arc::new(Gate::default());
        let mut options = node_options(wires, &dir, id);
        options.disk = Arc::new(StallDisk(Arc::clone(&gate)));
        options.stall_limit = Duration::from_millis(stall_millis);
        let machine = TestMachineHandle::default();
        let started = Group::start(options.clone(), Arc::clone(&machine)).await;
        let group = started.unwrap();
        wires.connect(NodeId(id), &group);
        nodes.push(Node {
            group,
            machine,
            options,
            dir,
        });
        gates.push(gate);
    }
    (nodes, gates)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_with_stalled_disk_transfers_leadership_and_then_follows() {
    let wires = TestNetwork::default();
    let (nodes, gates) = with_gates(&wires, 200).await;
    let first = leader(&nodes).await;
    nodes[first]
        .group
        .propose(payload(1))
        .unwrap()
        .await
        .unwrap();
    gates[first].set(true);
    // The followers' disks commit the entry, while the leader's writer is blocked on it.
    nodes[first]
        .group
        .propose(payload(2))
        .unwrap()
        .await
        .unwrap();
    let mut watch = nodes[first].group.leadership();
    watch.wait_for(|state| !state.leading).await.unwrap();
    let refused = nodes[first].group.propose(payload(3)).unwrap_err();
    assert!(matches!(refused, ProposeError::NotLeader { leader } if leader.is_none()));
    let second = loop {
        let others = (0..3).filter(|at| *at != first);
        if let Some(at) = others.into_iter().find(|at| nodes[*at].group.is_leader()) {
            break at;
        }
        tokio::task::yield_now().await;
    };
    let receipt = nodes[second].group.propose(payload(4)).unwrap();
    let last = receipt.await.unwrap().index;
    gates[first].set(false);
    nodes[first].group.wait_applied(last).await.unwrap();
    assert!(!nodes[first].machine.lock().leading);
    assert_eq!(nodes[first].machine.lock().payloads, 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_waits_until_its_entries_are_durable_locally() {
    let wires = TestNetwork::default();
    let (nodes, gates) = with_gates(&wires, 60_000).await;
    let first = leader(&nodes).await;
    let other = (first + 1) % 3;
    let leader_group = &nodes[first].group;
    leader_group.propose(payload(1)).unwrap().await.unwrap();
    gates[other].set(true);
    // The two others commit it, and it is applied here.
    let last = leader_group
        .propose(payload(2))
        .unwrap()
        .await
        .unwrap()
        .index;
    let group = nodes[other].group.clone();
    group.wait_applied(last).await.unwrap();
    let mut snapshot = tokio::spawn(async move { group.snapshot_now().await });
    let early = tokio::time::timeout(Duration::from_millis(500), &mut snapshot).await;
    assert!(early.is_err(), "after a power cut its bodies would be gone");
    gates[other].set(false);
    snapshot.await.unwrap().unwrap();
    assert!(nodes[other].group.shared().snapshot_index() >= Some(last));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_leader_with_stalled_disk_waits_for_a_reachable_voter() {
    let wires = TestNetwork::default();
    let (nodes, gates) = with_gates(&wires, 2_000).await;
    let first = leader(&nodes).await;
    let others: Vec<_> = (0..3).filter(|at| *at != first).collect();
    for at in &others {
        wires.disconnect(nodes[*at].options.node);
    }
    gates[first].set(true);
    drop(nodes[first].group.propose(payload(0)).unwrap());
    let mut watch = nodes[first].group.leadership();
    watch.wait_for(|state| !state.leading).await.unwrap();
    let long = Some(Duration::from_millis(2_400));
    while nodes[first].group.log().busy_for() < long {
        tokio::task::yield_now().await;
    }
    assert_eq!(*nodes[first].group.shared().pending_transfer.lock(), None);
    for at in &others {
        wires.connect(nodes[*at].options.node, &nodes[*at].group);
    }
    gates[first].set(false);
    propose_until_accepted(&nodes, 0, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_quorum_stops_serving_until_quorum_returns() {
    let wires = TestNetwork::default();
    let nodes = start_three(&wires).await;
    let at = leader(&nodes).await;
    for node in &nodes {
        wires.disconnect(node.options.node);
    }
    let mut watch = nodes[at].group.leadership();
    let state = *watch.wait_for(|state| !state.leading).await.unwrap();
    assert_eq!((state.leader, state.ready), (None, false));
    assert!(!nodes[at].machine.lock().leading);
    let refused = nodes[at].group.propose(payload(1)).unwrap_err();
    assert!(matches!(refused, ProposeError::NotLeader { .. }));
    // The core stays in the leader state until it sees a higher term.
    let core = nodes[at].group.raft().server_metrics();
    assert!(core.borrow_watched().state.is_leader());
    for node in &nodes {
        wires.connect(node.options.node, &node.group);
    }
    propose_until_accepted(&nodes, 0, 1).await;
}

/// Retries until a leader of a term after `term` commits a payload. On a busy machine, the leader may change several times.
async fn propose_until_accepted(nodes: &[Node], term: u64, number: u64) {
    loop {
        let node = &nodes[leader(nodes).await];
        if node.group.leadership().borrow().term > term
            && let Ok(receipt) = node.group.propose(payload(number))
            && receipt.await.is_ok()
        {
            return;
        }
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unaccepted_transfer_still_ends_with_a_leader() {
    let wires = TestNetwork::default();
    let nodes = start_three(&wires).await;
    let at = leader(&nodes).await;
    let term = nodes[at].group.metrics().term;
    nodes[at]
        .group
        .transfer_leadership(NodeId(99))
        .await
        .unwrap();
    propose_until_accepted(&nodes, term, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_without_progress_is_replaced() {
    let wires = TestNetwork::default();
    let nodes = start_three_with(&wires, |options| {
        options.stuck_limit = Duration::from_millis(700)
    })
    .await;
    let at = leader(&nodes).await;
    let term = nodes[at].group.metrics().term;
    nodes[at].group.propose(payload(1)).unwrap().await.unwrap();
    for node in &nodes {
        wires.stall_streams(node.options.node);
    }
    // Heartbeats continue, so the followers have no reason to start an election.
    let lost = nodes[at].group.propose(payload(2)).unwrap();
    propose_until_accepted(&nodes, term, 3).await;
    // The proposal may have been committed, if the new leader had it in its log.
    drop(lost.await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn isolated_follower_reports_no_leader_until_reconnected() {
    let wires = TestNetwork::default();
    let nodes = start_three_with(&wires, |options| {
        options.stuck_limit = Duration::from_millis(700)
    })
    .await;
    let at = leader(&nodes).await;
    let isolated = &nodes[(at + 1) % 3];
    let mut seen = isolated.group.leadership();
    wires.disconnect(isolated.options.node);
    // It may request votes, but the others are in contact with the leader and grant none.
    let none = seen.wait_for(|now| now.leader.is_none()).await.unwrap();
    assert!(!none.ready);
    drop(none);
    wires.connect(isolated.options.node, &isolated.group);
    seen.wait_for(|now| now.leader.is_some() && now.ready)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unanswered_append_stream_is_reopened() {
    let wires = TestNetwork::default();
    let nodes = start_three_with(&wires, |options| {
        options.append_limit = Duration::from_millis(700)
    })
    .await;
    let at = leader(&nodes).await;
    nodes[at].group.propose(payload(1)).unwrap().await.unwrap();
    let (term, behind) = (nodes[at].group.metrics().term, (at + 1) % 3);
    wires.stall_streams(nodes[behind].options.node);
    let third = &nodes[(at + 2) % 3];
    let last = nodes[at].group.propose(payload(2)).unwrap().await.unwrap();
    // With the third node disconnected, a quorum needs a response from the stuck follower.
    wires.disconnect(third.options.node);
    let last = loop {
        match nodes[at].group.propose(payload(3)) {
            Ok(sent) => break sent.await.unwrap().index.max(last.index),
            Err(_) => tokio::task::yield_now().await,
        }
    };
    let mut applied = nodes[behind].group.raft().metrics();
    while applied
        .borrow_watched()
        .last_applied
        .map_or(0, |id| id.index)
        < last
    {
        applied.changed().await.unwrap();
    }
    assert_eq!(
        nodes[at].group.metrics().term,
        term,
        "the leadership did not change"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn propose_in_rejects_other_terms() {
    let wires = TestNetwork::default();
    let nodes = start_three(&wires).await;
    let at = leader(&nodes).await;
    let term = nodes[at].group.metrics().term;
    let sent = nodes[at].group.propose_in(term, payload(1)).unwrap();
    assert_eq!(sent.await.unwrap().term, term);
    for other in [term - 1, term + 1] {
        let refused = nodes[at].group.propose_in(other, payload(2)).unwrap_err();
        assert!(matches!(refused, ProposeError::NotLeader { .. }));
    }
}

#[test]
fn timeouts_are_those_the_failover_was_measured_with() {
    let dir = Path::new("/set").to_path_buf();
    let options = GroupOptions::new(SetId(1), NodeId(1), dir, Arc::new(OsDisk));
    let millis = [
        options.heartbeat,
        options.election_timeout_min,
        options.election_timeout_max,
        options.stall_limit,
    ];
    assert_eq!(millis.map(|span| span.as_millis()), [100, 500, 800, 1000]);
}
