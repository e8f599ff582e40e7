//! Tests that a replica behind the purged log receives the state, pages and bodies atomically.

mod partial;
mod room;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::{BufMut, Bytes};
use parking_lot::Mutex;
use tempfile::TempDir;

use super::super::{
    Group, GroupOptions, Liveness, Machine, MachineError, PageStore, SnapshotReader,
};
use super::three::{TestNetwork, node_options};
use leveret_base::NodeId;
use leveret_base::coding::{Reader, Truncated, Writer};
use leveret_log::faulty_disk::FaultyDisk;
use leveret_log::{Disk, LogError, OsDisk, PageFiles};

/// Bytes of most bodies.
const BODY: usize = 3000;
/// Entries per page.
const PAGE_EVERY: u64 = 8;

struct Pages(PageFiles);

impl PageStore for Pages {
    fn read(&self, id: u64) -> io::Result<Bytes> {
        self.0.read(id).map_err(io::Error::other)
    }

    fn stage(&self, id: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.stage(id, bytes).map_err(io::Error::other)
    }

    fn commit_staged(&self) -> io::Result<()> {
        self.0.commit_staged().map_err(io::Error::other)
    }

    fn discard_staged(&self) {
        self.0.discard_staged().unwrap();
    }
}

/// A state machine that keeps every body until a `forget` entry releases it, and writes a page every few entries.
#[derive(Default)]
struct PagedMachine {
    live: BTreeSet<u64>,
    applied: u64,
    pages: BTreeSet<u64>,
    files: Option<Arc<Pages>>,
    restores: u64,
}

impl PagedMachine {
    fn page(id: u64) -> Vec<u8> {
        vec![id as u8; 100]
    }
}

impl Machine for PagedMachine {
    fn apply(&mut self, index: u64, _term: u64, payload: &Bytes) {
        match payload.strip_prefix(b"forget ") {
            Some(upto) => {
                let upto = u64::from_le_bytes(upto.try_into().unwrap());
                self.live.retain(|index| *index > upto);
            }
            None => {
                self.live.insert(index);
            }
        }
        self.applied += 1;
        if self.applied.is_multiple_of(PAGE_EVERY) {
            let files = self.files.as_ref().unwrap();
            files.0.write(self.applied, &Self::page(self.applied));
            self.pages.insert(self.applied);
        }
    }

    fn snapshot(&mut self) -> Vec<u8> {
        // The pages must be durable before the snapshot.
        drop(self.files.as_ref().unwrap().0.snapshot_prepare());
        let mut out = Vec::new();
        out.put_varint(self.applied);
        for list in [&self.live, &self.pages] {
            out.put_varint(list.len() as u64);
            list.iter().for_each(|one| out.put_varint(*one));
        }
        // Long enough for a frame of its own.
        out.put_slice(&[7; 1_200_000]);
        out
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        let mut reader = Reader::new(bytes);
        let mut read = || -> Result<(), Truncated> {
            self.applied = reader.varint()?;
            for list in [&mut self.live, &mut self.pages] {
                list.clear();
                for _ in 0..reader.varint()? {
                    list.insert(reader.varint()?);
                }
            }
            Ok(())
        };
        read().map_err(|error| MachineError::new(error.to_string()))?;
        assert_eq!(reader.rest().len(), 1_200_000);
        self.restores += 1;
        self.assert_pages_present();
        Ok(())
    }

    fn page_ids(&self) -> Vec<u64> {
        self.pages.iter().copied().collect()
    }

    fn page_store(&self) -> Option<Arc<dyn PageStore>> {
        let files = Arc::clone(self.files.as_ref()?);
        Some(files)
    }

    fn live_count(&self, first: u64, last: u64) -> u64 {
        self.live.range(first..=last).count() as u64
    }

    fn allows_blocks(&self) -> bool {
        true
    }

    fn snapshot_reader(&self) -> SnapshotReader {
        let mut copy = Self {
            files: self.files.clone(),
            ..Self::default()
        };
        Box::new(|bytes| {
            copy.restore(bytes)?;
            Ok(Box::new(copy))
        })
    }
}

impl Liveness for PagedMachine {
    fn live_count(&self, first: u64, last: u64) -> u64 {
        Machine::live_count(self, first, last)
    }

    fn live_runs(&self, first: u64, last: u64) -> Result<Vec<leveret_base::LiveRun>, MachineError> {
        // The oldest segments look sparse, so they move to blocks at once.
        let size = |index| if index < 100 { 0 } else { BODY as u32 };
        Ok(self
            .live
            .range(first..=last)
            .map(|index| super::whole_entry(*index, size(*index)))
            .collect())
    }
}

impl PagedMachine {
    /// Asserts that every page that the state refers to exists.
    fn assert_pages_present(&self) {
        let files = self.files.as_ref().unwrap();
        for id in &self.pages {
            assert_eq!(files.0.read(*id).unwrap(), Self::page(*id));
        }
    }
}

struct Node {
    group: Group,
    machine: Arc<Mutex<PagedMachine>>,
    options: GroupOptions,
    _dir: TempDir,
}

fn small_segment_options(wires: &TestNetwork, dir: &TempDir, id: u64) -> GroupOptions {
    let mut options = node_options(wires, dir, id);
    options.log.segment_size_bytes = 64 * 1024;
    options.log.cache_bytes = 8 * 1024;
    options.log.read_cache_bytes = 0;
    // No node fails in these tests, but the host may be slow.
    options.election_timeout_min = Duration::from_secs(2);
    options.election_timeout_max = Duration::from_secs(3);
    options
}

async fn run(options: &GroupOptions) -> (Group, Arc<Mutex<PagedMachine>>) {
    let dir = options.dir.join("pages");
    let files = PageFiles::open(Arc::clone(&options.disk), dir).unwrap();
    let machine = Arc::new(Mutex::new(PagedMachine {
        files: Some(Arc::new(Pages(files))),
        ..PagedMachine::default()
    }));
    let started = Group::start(options.clone(), Arc::clone(&machine)).await;
    (started.unwrap(), machine)
}

async fn join(wires: &TestNetwork, options: GroupOptions, dir: TempDir) -> Node {
    let (group, machine) = run(&options).await;
    wires.connect(options.node, &group);
    Node {
        group,
        machine,
        options,
        _dir: dir,
    }
}

/// Starts two of three replicas. The third has never run.
async fn start_two(wires: &TestNetwork) -> Vec<Node> {
    let mut nodes = Vec::new();
    for id in 1..=2 {
        let dir = tempfile::tempdir().unwrap();
        let options = small_segment_options(wires, &dir, id);
        nodes.push(join(wires, options, dir).await);
    }
    nodes
}

async fn leader(nodes: &[Node]) -> &Node {
    loop {
        if let Some(node) = nodes.iter().find(|node| node.group.is_leader()) {
            return node;
        }
        tokio::task::yield_now().await;
    }
}

/// Returns bytes that cannot be compressed.
fn body(number: u64, len: usize) -> Bytes {
    let next = |state: &u64| {
        Some(
            state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1),
        )
    };
    let states = std::iter::successors(Some(number), next);
    states.take(len).map(|state| (state >> 56) as u8).collect()
}

type Bodies = BTreeMap<u64, Bytes>;

async fn publish(leader_node: &Node, bodies: &mut Bodies, numbers: Range<u64>) {
    for number in numbers {
        // One is longer than a frame.
        let len = if number == 100 { 2_500_000 } else { BODY };
        let payload = body(number, len);
        let receipt = leader_node.group.propose(payload.clone()).unwrap();
        bodies.insert(receipt.await.unwrap().index, payload);
    }
}

/// Releases the bodies up to `upto`, and returns the index of the entry that does so.
async fn forget(leader_node: &Node, bodies: &mut Bodies, upto: u64) -> u64 {
    let mut payload = b"forget ".to_vec();
    payload.extend_from_slice(&upto.to_le_bytes());
    let receipt = leader_node.group.propose(payload.into()).unwrap();
    bodies.retain(|index, _| *index > upto);
    receipt.await.unwrap().index
}

/// Asserts that every live body is readable on this replica and unchanged.
fn assert_all_present(group: &Group, machine: &Mutex<PagedMachine>, bodies: &Bodies) {
    let machine = machine.lock();
    assert!(machine.live.iter().eq(bodies.keys()));
    machine.assert_pages_present();
    drop(machine);
    for (index, body) in bodies {
        assert_eq!(read_body(group, *index).unwrap(), *body, "{index}");
    }
}

fn read_body(group: &Group, index: u64) -> Result<Bytes, LogError> {
    let in_log = group.log().get(index).map(|record| record.payload);
    in_log.or_else(|_| {
        Ok(group
            .log()
            .read_blocks(super::whole_entry(index, 0).run)?
            .remove(0))
    })
}

/// Takes a snapshot, and waits until the first live body has moved to a block file and its segment is deleted.
async fn move_first_segment(group: &Group, bodies: &Bodies) {
    group.snapshot_now().await.unwrap();
    let first = *bodies.keys().next().unwrap();
    super::wait_until(|| group.log().segments()[0].first > first).await;
}

/// Stops a replica without a leadership transfer, even if peers still hold handles to it.
async fn kill(group: Group) {
    group.raft().shutdown().await.unwrap();
    let log = group.log().clone();
    drop(group);
    let closed = tokio::task::spawn_blocking(move || log.close());
    closed.await.unwrap().unwrap();
}

fn staged(disk: &dyn Disk, dir: &Path) -> Vec<String> {
    let dirs = [dir.to_owned(), dir.join("pages")];
    let names = dirs.iter().flat_map(|dir| disk.list(dir).unwrap());
    names.filter(|name| name.ends_with(".staged")).collect()
}

/// Asserts that a replica which has caught up keeps no staged files. If the leader has sent it a snapshot that it no longer needed, those
/// files are deleted with its own next snapshot.
async fn assert_nothing_stays_staged(group: &Group, options: &GroupOptions) {
    let deadline = Instant::now() + Duration::from_secs(120);
    loop {
        let names = staged(&*options.disk, &options.dir);
        if names.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "{names:?}");
        group.snapshot_now().await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Prepares a leader whose log is purged up to its snapshot. Its live bodies are in block files and in segments.
async fn prepared(wires: &TestNetwork) -> (Vec<Node>, Bodies, u64) {
    let nodes = start_two(wires).await;
    let leader_node = leader(&nodes).await;
    let mut bodies = Bodies::new();
    publish(leader_node, &mut bodies, 0..120).await;
    let middle = *bodies.keys().nth(70).unwrap();
    // Release the bodies up to the middle of a segment, so that it holds both dead and live ones.
    forget(leader_node, &mut bodies, middle).await;
    move_first_segment(&leader_node.group, &bodies).await;
    let purged = leader_node.group.metrics().purged.unwrap();
    assert!(purged > middle);
    let gone = leader_node
        .group
        .log()
        .get(middle - 40)
        .map(|one| one.index);
    let segments_held = leader_node.group.log().segments();
    assert!(
        matches!(gone, Err(LogError::Gone { .. })),
        "{middle} {segments_held:?}"
    );
    publish(leader_node, &mut bodies, 120..130).await;
    let last = *bodies.keys().last().unwrap();
    (nodes, bodies, last)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_behind_the_purged_log_gets_every_live_body_and_every_page() {
    let wires = TestNetwork::default();
    let (nodes, mut bodies, last) = prepared(&wires).await;
    let leader_node = leader(&nodes).await;
    let dir = tempfile::tempdir().unwrap();
    let third = join(&wires, small_segment_options(&wires, &dir, 3), dir).await;
    third.group.wait_applied(last).await.unwrap();
    assert_eq!(third.machine.lock().restores, 1);
    assert_eq!(wires.snapshots.load(Ordering::Relaxed), 1);
    assert_all_present(&third.group, &third.machine, &bodies);
    assert!(third.machine.lock().pages.len() >= 15);
    assert_nothing_stays_staged(&third.group, &third.options).await;
    assert_ne!(third.group.log().block_files(), []);
    let mut released = 1..*bodies.keys().next().unwrap();
    assert!(released.all(|index| read_body(&third.group, index).is_err()));

    // The replica then compacts, continues and restarts like any other.
    let upto = *bodies.keys().nth(30).unwrap();
    let last = forget(leader_node, &mut bodies, upto).await;
    third.group.wait_applied(last).await.unwrap();
    third.group.snapshot_now().await.unwrap();
    publish(leader_node, &mut bodies, 130..140).await;
    let last = *bodies.keys().last().unwrap();
    third.group.wait_applied(last).await.unwrap();
    assert_all_present(&third.group, &third.machine, &bodies);
    wires.disconnect(NodeId(3));
    kill(third.group).await;
    let (group, machine) = run(&third.options).await;
    wires.connect(NodeId(3), &group);
    group.wait_applied(last).await.unwrap();
    assert_all_present(&group, &machine, &bodies);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transfer_may_be_interrupted_after_any_frame() {
    let wires = TestNetwork::default();
    let (nodes, bodies, last) = prepared(&wires).await;
    let dir = tempfile::tempdir().unwrap();
    let options = small_segment_options(&wires, &dir, 3);

    // The first transfer is interrupted after 0 frames, the next after 1, and so on.
    *wires.interrupt.lock() = Some(Box::new(|before| before));
    let third = join(&wires, options, dir).await;
    third.group.wait_applied(last).await.unwrap();
    assert_eq!(third.machine.lock().restores, 1);
    assert_all_present(&third.group, &third.machine, &bodies);
    assert!(wires.snapshots.load(Ordering::Relaxed) >= 4);
    assert_nothing_stays_staged(&third.group, &third.options).await;
    drop(nodes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replica_recovers_from_a_disk_failure_at_any_point_of_an_install() {
    let wires = TestNetwork::default();
    let (nodes, bodies, last) = prepared(&wires).await;
    let mut failed = 0;
    for syncs in (0..).step_by(3) {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::new(syncs);
        let mut options = small_segment_options(&wires, &dir, 3);
        options.dir = PathBuf::from("/set");
        options.disk = Arc::new(disk.clone());
        options.log.direct = false;
        options.on_fatal = Arc::new(|_, _| {});
        let (group, machine) = run(&options).await;
        disk.fail_syncs_after(syncs);
        wires.connect(NodeId(3), &group);
        let completed = group.wait_applied(last).await.is_ok();
        if completed {
            assert_all_present(&group, &machine, &bodies);
        }
        wires.disconnect(NodeId(3));
        let left = disk.crash();
        // Its disk is off, so the shutdown may fail.
        drop(group.raft().shutdown().await);
        drop(group);
        let again = GroupOptions {
            disk: Arc::new(left.clone()),
            ..options
        };
        let (group, machine) = run(&again).await;
        wires.connect(NodeId(3), &group);
        group.wait_applied(last).await.unwrap();
        assert_nothing_stays_staged(&group, &again).await;
        assert_all_present(&group, &machine, &bodies);
        wires.disconnect(NodeId(3));
        kill(group).await;
        if completed {
            break;
        }
        failed += 1;
    }
    assert!(failed >= 5, "{failed}");
    drop(nodes);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_files_of_a_snapshot_are_kept_while_it_is_sent() {
    let wires = TestNetwork::default();
    let (nodes, mut bodies, last) = prepared(&wires).await;
    let leader_node = leader(&nodes).await;
    let pin = super::super::shipping::SnapshotPin::new(leader_node.group.shared(), last);
    let (before, pinned) = (leader_node.group.log().segments(), bodies.clone());
    publish(leader_node, &mut bodies, 130..230).await;
    let upto = *bodies.keys().last().unwrap();
    forget(leader_node, &mut bodies, upto).await;
    leader_node.group.snapshot_now().await.unwrap();
    let first = |group: &Group| group.log().segments()[0].first;
    assert!(
        pinned
            .keys()
            .all(|index| read_body(&leader_node.group, *index).is_ok())
    );
    super::wait_until(|| read_body(&leader_node.group, last + 50).is_err()).await;
    drop(pin);
    forget(leader_node, &mut bodies, upto).await;
    leader_node.group.snapshot_now().await.unwrap();
    assert!(first(&leader_node.group) > before[0].first);
}

/// Flips a bit in the block file that holds an entry.
fn damage_block_file(node: &Node, index: u64, offset: impl FnOnce(usize) -> usize) {
    let file = node.group.log().block_file_of(index).unwrap();
    let path = node
        .options
        .dir
        .join(format!("0-{:020}-{:020}.blk", file.first, file.last));
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[offset(file.bytes as usize)] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_block_file_is_repaired_from_a_peers_segments_or_blocks() {
    let wires = TestNetwork::default();
    let (nodes, bodies, last) = prepared(&wires).await;
    let (node, index) = (leader(&nodes).await, *bodies.keys().next().unwrap());
    let peer = nodes
        .iter()
        .find(|other| other.options.node != node.options.node)
        .unwrap();
    peer.group.wait_applied(last).await.unwrap();
    let offsets: [fn(usize) -> usize; 4] = [|_| 9, |_| 50, |size| size - 6, |_| 50];
    for (round, offset) in offsets.into_iter().enumerate() {
        if round == 2 {
            move_first_segment(&peer.group, &bodies).await;
        }
        let pin = super::super::shipping::SnapshotPin::new(node.group.shared(), last);
        damage_block_file(node, index, offset);
        let read = || node.group.log().read_block_file(index);
        assert!(matches!(read(), Err(LogError::Damaged { .. })));
        drop(pin);
        node.group.report_damage(index);
        super::wait_until(|| read().is_ok()).await;
        assert_all_present(&node.group, &node.machine, &bodies);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn block_file_that_was_lost_while_the_replica_was_down_is_fetched_again() {
    let wires = TestNetwork::default();
    let (_nodes, bodies, last) = prepared(&wires).await;
    let dir = tempfile::tempdir().unwrap();
    let third = join(&wires, small_segment_options(&wires, &dir, 3), dir).await;
    third.group.wait_applied(last).await.unwrap();
    wires.disconnect(NodeId(3));
    kill(third.group).await;
    let mut names = OsDisk.list(&third.options.dir).unwrap().into_iter();
    let lost = names.find(|name| name.ends_with(".blk")).unwrap();
    std::fs::remove_file(third.options.dir.join(lost)).unwrap();

    let (group, machine) = run(&third.options).await;
    wires.connect(NodeId(3), &group);
    group.wait_applied(last).await.unwrap();
    let is_whole = || bodies.keys().all(|index| read_body(&group, *index).is_ok());
    assert!(!is_whole());
    group.snapshot_now().await.unwrap();
    super::wait_until(is_whole).await;
    assert_all_present(&group, &machine, &bodies);
}
