//! Replays logs that earlier releases wrote, to check that a state machine's rules for existing entries never change.
//!
//! A cluster is upgraded node by node, so two builds apply the same entries at the same time. Changing a rule for entries of an earlier
//! feature level would make their replicas diverge.
//!
//! Each stored data directory in [`FIXTURES_DIR`] has a file `NAME.digests`, whose lines give a log index and the state's digest at that
//! index, for the topology and each broker set. To write it for a new directory, run `COMPAT_WRITE_DIGESTS=1 cargo test --release recorded`
//! with the build that produced the directory.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use leveret_base::{NodeId, PipeId, SetId};
use leveret_queue::set::{MemoryPages, SetMachine};
use leveret_raft::Machine;
use leveret_raft::testing::recorded;
use leveret_replication::outbox::Outbox;
use leveret_replication::registry::Registry;
use leveret_replication::replica::{SetEffects, SetReplica};
use leveret_replication::ring::EventRing;
use leveret_replication::topology_replica::{SharedTopology, TopologyReplica};

const FIXTURES_DIR: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../..",
    "/compat-tests/fixtures/released"
);
/// A pipe that does not occur in any log.
const UNUSED_PIPE: PipeId = PipeId {
    node: NodeId(1 << 40),
    incarnation: 1,
};
/// The number of entries between two digests.
const DIGEST_INTERVAL: usize = 16;

fn replay_topology(dir: &Path, out: &mut String) {
    let shared = Arc::new(SharedTopology::default());
    let outbox = Outbox::new(SetId::TOPOLOGY, UNUSED_PIPE);
    let mut replica = TopologyReplica::new(Arc::clone(&shared), Arc::new(outbox));
    replay(dir, "topology", &mut replica, out, |_| {
        shared.read(leveret_topology::Topology::digest)
    });
}

fn replay_set(dir: &Path, name: &str, out: &mut String) {
    let effects = SetEffects::default();
    let mut replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::new(Outbox::new(SetId(1), UNUSED_PIPE)),
        Arc::new(Registry::new(UNUSED_PIPE)),
        effects,
        Arc::new(EventRing::new(UNUSED_PIPE.node)),
    );
    let digest = |replica: &SetReplica| replica.machine().digest();
    replay(dir, name, &mut replica, out, digest);
}

fn replay<M: Machine>(
    dir: &Path,
    name: &str,
    replica: &mut M,
    out: &mut String,
    digest: impl Fn(&M) -> u64,
) {
    let entries = recorded(dir);
    let count = entries.len();
    for (at, (index, term, payload)) in (1..).zip(entries) {
        replica.apply(index, term, &payload);
        if at % DIGEST_INTERVAL == 0 || at == count {
            writeln!(out, "{name} {index} {:016x}", digest(replica)).unwrap();
        }
    }
}

#[test]
fn recorded_logs_replay_to_the_recorded_states() {
    let mut fixtures = 0;
    for file in std::fs::read_dir(FIXTURES_DIR).unwrap() {
        let path = file.unwrap().path();
        let Some(stored) = path.to_str().and_then(|path| path.strip_suffix(".tar.gz")) else {
            continue;
        };
        let unpack_dir = tempfile::tempdir().unwrap();
        let mut unpack = Command::new("tar");
        let unpack = unpack
            .arg("-xzf")
            .arg(&path)
            .arg("-C")
            .arg(unpack_dir.path());
        let unpacked = unpack.status().unwrap();
        assert!(unpacked.success());
        let sets = unpack_dir.path().join("data/sets");
        let mut out = String::new();
        replay_topology(&sets.join("0"), &mut out);
        let mut names: Vec<u32> = std::fs::read_dir(&sets)
            .unwrap()
            .filter_map(|set| set.unwrap().file_name().to_str()?.parse().ok())
            .filter(|set| *set != 0)
            .collect();
        names.sort_unstable();
        for name in names {
            let name = name.to_string();
            replay_set(&sets.join(&name), &format!("set {name}"), &mut out);
        }
        let digests = format!("{stored}.digests");
        if std::env::var_os("COMPAT_WRITE_DIGESTS").is_some() {
            std::fs::write(&digests, &out).unwrap();
        }
        let before = std::fs::read_to_string(&digests).unwrap();
        for (now, before) in out.lines().zip(before.lines()) {
            assert_eq!(now, before, "{stored}");
        }
        assert_eq!(out.lines().count(), before.lines().count());
        fixtures += 1;
    }
    assert!(fixtures > 0);
}
