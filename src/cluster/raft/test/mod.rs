//! Tests of replicas with a minimal state machine: alone, restarted, killed, and in a group of three.

mod compaction;
mod contract;
mod leadership;
mod members;
mod quiet;
mod rebuild;
mod repair;
mod rescue;
mod restart;
mod ship;
mod single_replica;
mod slow_link;
mod suite;
mod three;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use super::{Group, GroupOptions, Liveness, Machine, MachineError, SnapshotReader};
use leveret_base::coding::{Reader, Writer};
use leveret_base::{Digest, NodeId, SetId};
use leveret_log::OsDisk;

/// A state machine that records the order and content of everything that it applies.
#[derive(Default)]
pub(super) struct TestMachine {
    pub(super) digest: u64,
    pub(super) last_index: Option<u64>,
    pub(super) payloads: u64,
    pub(super) applied_here: Vec<u64>,
    pub(super) restores: u64,
    pub(super) terms_led: Vec<u64>,
    pub(super) leading: bool,
    /// Entries up to this index are dead.
    pub(super) dead_upto: u64,
}

impl TestMachine {
    /// Returns the state that must match between replicas, and across restarts.
    pub(super) fn fingerprint(&self) -> (u64, u64) {
        (self.digest, self.payloads)
    }
}

impl Machine for TestMachine {
    fn apply(&mut self, index: u64, term: u64, payload: &Bytes) {
        assert!(self.last_index.is_none_or(|last| last < index), "order");
        let mut digest = Digest::default();
        digest.word(self.digest);
        digest.word(index);
        digest.word(term);
        digest.bytes(payload);
        self.digest = digest.value();
        self.last_index = Some(index);
        self.payloads += 1;
        self.applied_here.push(index);
    }

    fn snapshot(&mut self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_varint(self.digest);
        out.put_varint(self.last_index.map_or(0, |index| index + 1));
        out.put_varint(self.payloads);
        out
    }

    fn restore(&mut self, bytes: &[u8]) -> Result<(), MachineError> {
        let mut reader = Reader::new(bytes);
        let mut next = || {
            let value = reader.varint();
            value.map_err(|error| MachineError::new(error.to_string()))
        };
        self.digest = next()?;
        self.last_index = next()?.checked_sub(1);
        self.payloads = next()?;
        self.restores += 1;
        Ok(())
    }

    fn live_count(&self, first: u64, last: u64) -> u64 {
        LiveAfter(self.dead_upto).live_count(first, last)
    }

    fn snapshot_reader(&self) -> SnapshotReader {
        let live = LiveAfter(self.dead_upto);
        Box::new(|_| Ok(Box::new(live)))
    }

    fn leadership(&mut self, leading: bool, term: u64) {
        assert_ne!(self.leading, leading, "leadership change reported twice");
        self.leading = leading;
        if leading {
            self.terms_led.push(term);
        }
    }
}

/// A live entry of a state machine whose entries are one message each.
pub(super) fn whole_entry(index: u64, size: u32) -> leveret_base::LiveRun {
    let run = leveret_base::PositionRun::single(leveret_base::Position::new(index, 0));
    let (lane, rank) = (index % 3, 0);
    leveret_base::LiveRun {
        run,
        size,
        lane,
        rank,
    }
}

/// Every entry after this index is live, and none is worth compacting.
struct LiveAfter(u64);

impl Liveness for LiveAfter {
    fn live_count(&self, _first: u64, last: u64) -> u64 {
        u64::from(last > self.0)
    }

    fn live_runs(&self, first: u64, last: u64) -> Result<Vec<leveret_base::LiveRun>, MachineError> {
        let live = (first..=last).filter(|index| *index > self.0);
        Ok(live.map(|index| whole_entry(index, 1 << 30)).collect())
    }
}

pub(super) type TestMachineHandle = Arc<Mutex<TestMachine>>;

pub(super) fn options(dir: &Path) -> GroupOptions {
    let mut options = GroupOptions::new(SetId(7), NodeId(1), dir.to_path_buf(), Arc::new(OsDisk));
    options.on_fatal = Arc::new(|set, reason| panic!("set {set}: {reason}"));
    options.snapshot_every = std::time::Duration::from_secs(3600);
    options
}

pub(super) async fn start(options: GroupOptions) -> (Group, TestMachineHandle) {
    let machine = TestMachineHandle::default();
    let group = Group::start(options, Arc::clone(&machine)).await.unwrap();
    group.ready().await.unwrap();
    (group, machine)
}

/// Stops a replica as a crash would, without a leadership transfer or a snapshot. Writes already queued in the log may still complete.
pub(super) async fn kill(group: Group) {
    let log = group.log().clone();
    let mut core = group.raft().metrics();
    drop(group);
    while core.changed().await.is_ok() {}
    let closed = tokio::task::spawn_blocking(move || log.close());
    closed.await.unwrap().unwrap();
}

pub(super) fn payload(number: u64) -> Bytes {
    Bytes::from(format!("payload {number}").into_bytes())
}

pub(super) async fn wait_until(is_done: impl Fn() -> bool) {
    let done = async {
        while !is_done() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(120), done)
        .await
        .unwrap();
}
