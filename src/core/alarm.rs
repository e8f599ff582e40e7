//! Memory and disk alarms: while one is raised on any node of the cluster, connections that publish are not read, and are
//! told so. Segments of the log go after snapshots, which come with what is published: so a node whose disk is short asks for
//! them. Not here: how other nodes are asked for their alarms.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use leveret_cluster::Cluster;
use leveret_runtime::Supervisor;

/// Which resources are short.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alarm {
    /// Resident memory is above its watermark.
    pub memory: bool,
    /// Free disk space is below its limit.
    pub disk: bool,
}

impl Alarm {
    /// The names of what is short.
    pub fn short(self) -> impl Iterator<Item = &'static str> {
        let all = [(self.memory, "memory"), (self.disk, "disk")];
        all.into_iter()
            .filter_map(|(short, name)| short.then_some(name))
    }

    fn changes(self, now: Self) -> [(&'static str, bool, bool); 2] {
        [
            ("memory", self.memory, now.memory),
            ("disk", self.disk, now.disk),
        ]
    }

    /// What connection.blocked says.
    #[must_use]
    pub fn reason(self) -> Option<&'static str> {
        match (self.memory, self.disk) {
            (false, false) => None,
            (true, false) => Some("low on memory"),
            (false, true) => Some("low on disk"),
            (true, true) => Some("low on memory & disk"),
        }
    }
}

/// This node's alarm, those of others by their names, and what they come to.
#[derive(Debug, Default)]
pub struct Alarms {
    raised: Mutex<(Alarm, BTreeMap<String, Alarm>)>,
    any: watch::Sender<Alarm>,
    /// Whoever measures judges by the limits of that moment, one after the other.
    measuring: Mutex<()>,
}

impl Alarms {
    /// What blocks publishers here: what is short on any node.
    #[must_use]
    pub fn any(&self) -> watch::Receiver<Alarm> {
        self.any.subscribe()
    }

    /// What is short on this node.
    #[must_use]
    pub fn own(&self) -> Alarm {
        self.raised.lock().0
    }

    /// What is short on others, by name; only those with an alarm.
    #[must_use]
    pub fn others(&self) -> BTreeMap<String, Alarm> {
        self.raised.lock().1.clone()
    }

    /// Measures this node.
    pub fn measure(&self, limits: &Limits) {
        let _turn = self.measuring.lock();
        let usage = measure(&limits.data_dir);
        let now = judge(usage, limits);
        let mut raised = self.raised.lock();
        tell(raised.0, now, usage, limits);
        raised.0 = now;
        self.sum(&raised);
    }

    /// What the others say; those that are not named have no alarm, or cannot be asked.
    pub fn hear(&self, mut others: BTreeMap<String, Alarm>) {
        others.retain(|_, alarm| *alarm != Alarm::default());
        let mut raised = self.raised.lock();
        if raised.1 == others {
            return;
        }
        let known = others.keys().chain(raised.1.keys());
        for node in known.collect::<std::collections::BTreeSet<_>>() {
            let of = |all: &BTreeMap<String, Alarm>| all.get(node).copied().unwrap_or_default();
            for (resource, was, is) in of(&raised.1).changes(of(&others)) {
                if was != is {
                    // A node that is lost has no alarm either.
                    let state = match is {
                        true => "set on another node",
                        false => "cleared on another node, or that node gives no answer",
                    };
                    tracing::warn!(node, "{resource} resource limit alarm {state}");
                }
            }
        }
        raised.1 = others;
        self.sum(&raised);
    }

    fn sum(&self, (own, others): &(Alarm, BTreeMap<String, Alarm>)) {
        let all = others.values().fold(*own, |all, one| Alarm {
            memory: all.memory || one.memory,
            disk: all.disk || one.disk,
        });
        self.any.send_if_modified(|any| {
            let changed = *any != all;
            *any = all;
            changed
        });
    }
}

/// When to raise an alarm. Clones share the figures, which may change while the node runs.
#[derive(Clone, Debug)]
pub struct Limits {
    memory_bytes: Arc<AtomicU64>,
    disk_free_bytes: Arc<AtomicU64>,
    /// The data folder.
    pub data_dir: PathBuf,
}

impl Limits {
    /// Resident memory and free space on the data folder's disk, bytes.
    #[must_use]
    pub fn new(memory_bytes: u64, disk_free_bytes: u64, data_dir: PathBuf) -> Self {
        Self {
            memory_bytes: Arc::new(AtomicU64::new(memory_bytes)),
            disk_free_bytes: Arc::new(AtomicU64::new(disk_free_bytes)),
            data_dir,
        }
    }

    /// Resident memory, bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// Free disk space, bytes.
    #[must_use]
    pub fn disk_free_bytes(&self) -> u64 {
        self.disk_free_bytes.load(Ordering::Relaxed)
    }

    /// Sets the memory limit, from the next measurement on.
    pub fn set_memory_bytes(&self, bytes: u64) {
        self.memory_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Sets the disk limit, from the next measurement on.
    pub fn set_disk_free_bytes(&self, bytes: u64) {
        self.disk_free_bytes.store(bytes, Ordering::Relaxed);
    }
}

/// What was measured.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory, bytes.
    pub memory_bytes: u64,
    /// Free disk space, bytes.
    pub disk_free_bytes: u64,
}

const MEASURE_EVERY: Duration = Duration::from_millis(1_000);
/// Pause before a disk that stays short has its logs tidied again: each time costs a snapshot.
const TIDY_AGAIN: Duration = Duration::from_secs(10);

/// The alarms for a usage.
#[must_use]
pub fn judge(usage: Usage, limits: &Limits) -> Alarm {
    Alarm {
        memory: usage.memory_bytes > limits.memory_bytes(),
        disk: usage.disk_free_bytes < limits.disk_free_bytes(),
    }
}

/// Measures until the node stops.
pub async fn watch(limits: Limits, alarms: Arc<Alarms>, supervisor: Supervisor) {
    let mut every = tokio::time::interval(MEASURE_EVERY);
    loop {
        tokio::select! {
            _ = every.tick() => {}
            () = supervisor.stopping() => return,
        }
        alarms.measure(&limits);
    }
}

/// Frees what disk space it can while this node's disk is short, until the node stops.
pub async fn make_room(cluster: Arc<Cluster>, alarms: Arc<Alarms>, supervisor: Supervisor) {
    loop {
        let round = async {
            let mut pause = MEASURE_EVERY;
            if alarms.own().disk {
                cluster.make_room().await;
                pause = TIDY_AGAIN;
            }
            tokio::time::sleep(pause).await;
        };
        tokio::select! {
            () = round => {}
            () = supervisor.stopping() => return,
        }
    }
}

fn tell(before: Alarm, now: Alarm, usage: Usage, limits: &Limits) {
    let (memory, disk) = (usage.memory_bytes, usage.disk_free_bytes);
    if now.memory != before.memory {
        let state = if now.memory { "set" } else { "cleared" };
        let limit = limits.memory_bytes();
        tracing::warn!(memory, limit, "memory resource limit alarm {state}");
    }
    if now.disk != before.disk {
        let state = if now.disk { "set" } else { "cleared" };
        let limit = limits.disk_free_bytes();
        tracing::warn!(disk_free = disk, limit, "disk resource limit alarm {state}");
    }
}

/// Resident memory and free disk space. What cannot be read counts as plenty.
#[must_use]
pub fn measure(data_dir: &Path) -> Usage {
    Usage {
        memory_bytes: resident_bytes().unwrap_or(0),
        disk_free_bytes: fs4::available_space(data_dir).unwrap_or(u64::MAX),
    }
}

/// The process's resident set, from /proc.
#[must_use]
pub fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib * 1024)
}

/// Memory the process may have: the machine's, or its control group's if that is less.
#[must_use]
pub fn total_memory_bytes() -> u64 {
    let machine = std::fs::read_to_string("/proc/meminfo")
        .ok()
        .and_then(|info| {
            let line = info
                .lines()
                .find_map(|line| line.strip_prefix("MemTotal:"))?;
            line.trim()
                .strip_suffix("kB")?
                .trim()
                .parse::<u64>()
                .ok()
                .map(|kib| kib * 1024)
        });
    let group = [
        "/sys/fs/cgroup/memory.max",
        "/sys/fs/cgroup/memory/memory.limit_in_bytes",
    ]
    .iter()
    .find_map(|path| {
        std::fs::read_to_string(path)
            .ok()?
            .trim()
            .parse::<u64>()
            .ok()
    });
    let machine = machine.unwrap_or(1 << 30);
    group.map_or(machine, |group| group.min(machine))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_alarm_names_what_is_short() {
        let limits = Limits::new(100, 50, PathBuf::from("."));
        let rows = [
            (100, 50, None),
            (101, 50, Some("low on memory")),
            (0, 49, Some("low on disk")),
            (101, 49, Some("low on memory & disk")),
        ];
        for (memory_bytes, disk_free_bytes, reason) in rows {
            let usage = Usage {
                memory_bytes,
                disk_free_bytes,
            };
            assert_eq!(judge(usage, &limits).reason(), reason, "{usage:?}");
        }
    }

    #[test]
    fn what_is_short_on_another_node_blocks_here_until_it_says_otherwise_or_nothing() {
        let alarms = Alarms::default();
        let reason = || alarms.any().borrow().reason();
        let disk = Alarm {
            memory: false,
            disk: true,
        };
        alarms.hear(BTreeMap::from([
            ("a".to_owned(), disk),
            ("b".to_owned(), Alarm::default()),
        ]));
        assert_eq!(reason(), Some("low on disk"));
        assert_eq!(alarms.others(), BTreeMap::from([("a".to_owned(), disk)]));
        assert_eq!(alarms.own(), Alarm::default());
        let limits = Limits::new(1, 0, PathBuf::from("."));
        alarms.measure(&limits);
        assert_eq!(reason(), Some("low on memory & disk"));
        alarms.hear(BTreeMap::new());
        assert_eq!(reason(), Some("low on memory"));
        limits.set_memory_bytes(u64::MAX);
        alarms.measure(&limits);
        assert_eq!(reason(), None);
    }

    #[test]
    fn this_process_has_a_size() {
        assert!(resident_bytes().unwrap() > 1_000_000);
        assert!(total_memory_bytes() > 100_000_000);
    }
}
