//! Logs that releases wrote, applied again: a machine's rules for what was written are the same for ever.
//!
//! A cluster is upgraded node by node, so two builds apply the same entries at the same time; a rule that changes for entries
//! of an earlier level would part their replicas. Beside each stored folder ([`FOLDERS`]) `NAME.digests` has, for the
//! topology and each set, an index and the digest of the state there, a line each. A new folder's file is written by
//! `COMPAT_WRITE_DIGESTS=1 cargo test --release recorded`, by the build that the folder is from.

use std::fmt::Write as _;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use crate::flow::outbox::Outbox;
use crate::flow::registry::Registry;
use crate::flow::replica::{SetEffects, SetReplica};
use crate::flow::ring::Ring;
use crate::flow::topology_replica::{SharedTopology, TopologyReplica};
use leveret_base::{NodeId, PipeId, SetId};
use leveret_queue::set::{MemoryPages, SetMachine};
use leveret_raft::Machine;
use leveret_raft::testing::recorded;

const FOLDERS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../..",
    "/compat-tests/fixtures/released"
);
/// Somebody who never sends anything.
const NOBODY: PipeId = PipeId {
    node: NodeId(1 << 40),
    incarnation: 1,
};
/// Entries between two digests.
const EVERY: usize = 16;

fn topology(dir: &Path, out: &mut String) {
    let shared = Arc::new(SharedTopology::default());
    let outbox = Outbox::new(SetId::TOPOLOGY, NOBODY);
    let mut replica = TopologyReplica::new(Arc::clone(&shared), Arc::new(outbox));
    replay(dir, "topology", &mut replica, out, |_| {
        shared.read(leveret_topology::Topology::digest)
    });
}

fn set(dir: &Path, name: &str, out: &mut String) {
    let (effects, _receiver) = SetEffects::channel(1);
    let mut replica = SetReplica::new(
        SetMachine::new(Box::new(MemoryPages::default())),
        Arc::new(Outbox::new(SetId(1), NOBODY)),
        Arc::new(Registry::new(NOBODY)),
        effects,
        Arc::new(Ring::new(NOBODY.node)),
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
        if at % EVERY == 0 || at == count {
            writeln!(out, "{name} {index} {:016x}", digest(replica)).unwrap();
        }
    }
}

#[test]
fn recorded_logs_lead_to_the_states_they_led_to() {
    let mut folders = 0;
    for file in std::fs::read_dir(FOLDERS).unwrap() {
        let path = file.unwrap().path();
        let Some(stored) = path.to_str().and_then(|path| path.strip_suffix(".tar.gz")) else {
            continue;
        };
        let folder = tempfile::tempdir().unwrap();
        let mut unpack = Command::new("tar");
        let unpack = unpack.arg("-xzf").arg(&path).arg("-C").arg(folder.path());
        let unpacked = unpack.status().unwrap();
        assert!(unpacked.success());
        let sets = folder.path().join("data/sets");
        let mut out = String::new();
        topology(&sets.join("0"), &mut out);
        let mut names: Vec<u32> = std::fs::read_dir(&sets)
            .unwrap()
            .filter_map(|set| set.unwrap().file_name().to_str()?.parse().ok())
            .filter(|set| *set != 0)
            .collect();
        names.sort_unstable();
        for name in names {
            let name = name.to_string();
            set(&sets.join(&name), &format!("set {name}"), &mut out);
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
        folders += 1;
    }
    assert!(folders > 0);
}
