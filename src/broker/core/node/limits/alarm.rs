//! Memory and disk alarms. A memory alarm on any node blocks all publishers. A disk alarm blocks the publishers to the broker sets that
//! its node belongs to. If that is every set, as on three nodes, it blocks all publishers too.
//!
//! Log segments are deleted only after a snapshot, and snapshots are normally triggered by publishes. A node with a disk alarm therefore
//! triggers them itself. [`follow_cluster`] learns the other nodes' alarms from the controller.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use tokio::sync::watch;

use leveret_base::SetId;
use leveret_base::limits::disk_check_interval;
use leveret_control::{Cluster, NodeResources};
use leveret_log::DiskReserve;
use leveret_runtime::Supervisor;

use crate::node::limits::half_read::HalfReadAllowance;
use crate::node::limits::resources::{CpuMeter, disk_free, disk_used};

pub use crate::node::limits::alarm_scope::follow_cluster;

pub use crate::node::limits::resources::{
    ResourceUsage, measure, resident_bytes, total_memory_bytes,
};

/// The members of each broker set: the name of another node, or `None` for this one.
pub(crate) type SetMembers = Vec<(SetId, Vec<Option<String>>)>;

/// The resource alarms of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Alarm {
    /// Resident memory is above its watermark.
    pub memory: bool,
    /// Free disk space is below its limit, or the reserve of disk space is in use.
    pub disk: bool,
    /// The node runs apart from its cluster, whose consumers would never see its messages.
    pub apart: bool,
}

impl Alarm {
    /// Returns the names of the resources whose alarm is raised.
    pub fn raised_names(self) -> impl Iterator<Item = &'static str> {
        let all = [(self.memory, "memory"), (self.disk, "disk")];
        all.into_iter()
            .filter_map(|(raised_names, name)| raised_names.then_some(name))
    }

    pub(crate) fn changes(self, now: Self) -> [(&'static str, bool, bool); 2] {
        [
            ("memory", self.memory, now.memory),
            ("disk", self.disk, now.disk),
        ]
    }

    /// Returns the reason to send in `connection.blocked`.
    #[must_use]
    pub fn reason(self) -> Option<&'static str> {
        match (self.memory, self.disk) {
            _ if self.apart => Some("the node is apart from its cluster"),
            (false, false) => None,
            (true, false) => Some("low on memory"),
            (false, true) => Some("low on disk"),
            (true, true) => Some("low on memory & disk"),
        }
    }
}

/// This node's alarms, those of other nodes by name, and their combination.
#[derive(Debug, Default)]
pub struct Alarms {
    raised: Mutex<(Alarm, BTreeMap<String, Alarm>)>,
    combined: watch::Sender<Alarm>,
    members: Mutex<SetMembers>,
    full_sets: ArcSwap<BTreeSet<SetId>>,
    resources: watch::Sender<NodeResources>,
    /// Also serialises measurements, so that each uses the limits in effect at that moment.
    cpu: Mutex<CpuMeter>,
    pub(crate) half_read: Arc<HalfReadAllowance>,
}

impl Alarms {
    /// Subscribes to the alarms that block all publishers. Receivers are also notified when the set of full broker sets changes.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<Alarm> {
        self.combined.subscribe()
    }

    /// Returns this node's alarms.
    #[must_use]
    pub fn own(&self) -> Alarm {
        self.raised.lock().0
    }

    /// Returns the other nodes that have an alarm, by name.
    #[must_use]
    pub fn others(&self) -> BTreeMap<String, Alarm> {
        self.raised.lock().1.clone()
    }

    /// Measures the resources as the alarms count them, which is without half-read messages.
    #[must_use]
    pub fn counted_usage(&self, limits: &AlarmLimits) -> ResourceUsage {
        let exempt = self.half_read.follow_limit(limits.memory_bytes());
        let mut usage = measure(&limits.data_dir);
        usage.memory_bytes = usage.memory_bytes.saturating_sub(exempt);
        usage
    }

    /// Measures this node's resources and updates its alarms.
    pub fn measure(&self, limits: &AlarmLimits) {
        let mut cpu = self.cpu.lock();
        if let Some(reserve) = &limits.reserve {
            reserve.refill(limits.disk_free_bytes());
        }
        let usage = self.counted_usage(limits);
        let (before, now) = (self.own(), alarm_for(usage, limits));
        let disk_free = limits.disk_headroom(usage.disk_free_bytes).unwrap_or(0);
        self.set_own(NodeResources {
            cpu: cpu.percent(),
            disk_used: disk_used(&limits.data_dir, disk_free),
            disk_free,
            memory_alarm: now.memory,
            disk_alarm: now.disk,
        });
        // An alarm is logged only once it is in effect.
        log_alarm_changes(before, now, usage, limits);
    }

    /// Sets this node's resources and alarms.
    pub fn set_own(&self, resources: NodeResources) {
        let mut raised = self.raised.lock();
        let (memory, disk) = (resources.memory_alarm, resources.disk_alarm);
        (raised.0.memory, raised.0.disk) = (memory, disk);
        self.update_combined(&raised);
        self.resources.send_replace(resources);
    }

    /// Sets whether the node runs apart from its cluster.
    pub fn set_apart(&self, is_apart: bool) {
        let mut raised = self.raised.lock();
        if std::mem::replace(&mut raised.0.apart, is_apart) != is_apart {
            self.update_combined(&raised);
        }
    }

    pub(crate) fn subscribe_to_resources(&self) -> watch::Receiver<NodeResources> {
        self.resources.subscribe()
    }

    pub(super) fn set_members(&self, members: SetMembers) {
        let raised = self.raised.lock();
        *self.members.lock() = members;
        self.update_combined(&raised);
    }

    /// Returns the broker sets in which a member has a disk alarm, unless that is all of them.
    #[must_use]
    pub fn full_sets(&self) -> arc_swap::Guard<Arc<BTreeSet<SetId>>> {
        self.full_sets.load()
    }

    /// Returns whether a disk alarm blocks the publishers to every broker set.
    #[must_use]
    pub fn are_all_disks_full(&self) -> bool {
        self.combined.borrow().disk
    }

    /// Replaces the alarms of the other nodes. A node that is not listed has no alarm or is unreachable.
    pub fn set_remote(&self, mut others: BTreeMap<String, Alarm>) {
        others.retain(|_, alarm| *alarm != Alarm::default());
        let mut raised = self.raised.lock();
        if raised.1 == others {
            return;
        }
        let before = std::mem::replace(&mut raised.1, others);
        self.update_combined(&raised);
        let known = before.keys().chain(raised.1.keys());
        for node in known.collect::<BTreeSet<_>>() {
            let alarm_in =
                |all: &BTreeMap<String, Alarm>| all.get(node).copied().unwrap_or_default();
            for (resource, was, is) in alarm_in(&before).changes(alarm_in(&raised.1)) {
                if was != is {
                    // An unreachable node's alarm is also cleared.
                    let state = match is {
                        true => "set on another node",
                        false => "cleared on another node, or that node is unreachable",
                    };
                    tracing::warn!(node, "{resource} resource limit alarm {state}");
                }
            }
        }
    }

    fn update_combined(&self, (own, others): &(Alarm, BTreeMap<String, Alarm>)) {
        let mut all = others.values().fold(*own, |all, one| Alarm {
            memory: all.memory || one.memory,
            disk: all.disk || one.disk,
            ..all
        });
        let (sets, mut full) = (self.members.lock(), BTreeSet::new());
        if all.disk {
            let is_full = |node: &Option<String>| match node {
                Some(name) => others.get(name).is_some_and(|alarm| alarm.disk),
                None => own.disk,
            };
            full.extend(
                sets.iter()
                    .filter(|(_, members)| members.iter().any(is_full))
                    .map(|(set, _)| *set),
            );
            all.disk = full.len() == sets.len();
            full.retain(|_| !all.disk);
        }
        let sets_changed = **self.full_sets.load() != full;
        if sets_changed {
            self.full_sets.store(Arc::new(full));
        }
        self.combined.send_if_modified(|combined| {
            let changed = *combined != all || sets_changed;
            *combined = all;
            changed
        });
    }
}

/// The alarm thresholds. Clones share the values, which can change while the node runs.
#[derive(Clone, Debug)]
pub struct AlarmLimits {
    memory_bytes: Arc<AtomicU64>,
    disk_free_bytes: Arc<AtomicU64>,
    reserve: Option<Arc<DiskReserve>>,
    /// The data directory.
    pub data_dir: PathBuf,
}

impl AlarmLimits {
    /// Creates limits on resident memory and on the free space of the data directory's disk, in bytes.
    #[must_use]
    pub fn new(memory_bytes: u64, disk_free_bytes: u64, data_dir: PathBuf) -> Self {
        Self {
            memory_bytes: Arc::new(AtomicU64::new(memory_bytes)),
            disk_free_bytes: Arc::new(AtomicU64::new(disk_free_bytes)),
            reserve: None,
            data_dir,
        }
    }

    /// Makes each measurement refill this reserve. The disk alarm is raised while a part of it is in use.
    #[must_use]
    pub fn with_reserve(mut self, reserve: Arc<DiskReserve>) -> Self {
        self.reserve = Some(reserve);
        self
    }

    /// Returns how much of this free space can be used before the disk alarm, or `None` if the alarm is due.
    fn disk_headroom(&self, free: u64) -> Option<u64> {
        let is_in_use = self.reserve.as_deref().is_some_and(DiskReserve::is_in_use);
        free.checked_sub(self.disk_free_bytes())
            .filter(|_| !is_in_use)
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

const MEASURE_INTERVAL: Duration = Duration::from_millis(1_000);

/// The delay between compactions while the disk alarm lasts. Each costs a snapshot.
const COMPACT_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the alarms that `usage` raises.
#[must_use]
pub fn alarm_for(usage: ResourceUsage, limits: &AlarmLimits) -> Alarm {
    Alarm {
        memory: usage.memory_bytes > limits.memory_bytes(),
        disk: limits.disk_headroom(usage.disk_free_bytes).is_none(),
        apart: false,
    }
}

/// Measures until the node stops.
pub async fn watch(limits: AlarmLimits, alarms: Arc<Alarms>, supervisor: Supervisor) {
    loop {
        alarms.measure(&limits);
        tokio::select! {
            () = tokio::time::sleep(MEASURE_INTERVAL) => {}
            () = disk_runs_low(&limits), if !alarms.own().disk => {}
            () = memory_runs_low(&limits, &alarms), if !alarms.own().memory => {}
            () = supervisor.stopping() => return,
        }
    }
}

/// Completes when the memory alarm is due after a large message. A burst of them would fill a small node between two measurements.
async fn memory_runs_low(limits: &AlarmLimits, alarms: &Alarms) {
    alarms.half_read.ended.notified().await;
    while alarms.counted_usage(limits).memory_bytes <= limits.memory_bytes() {
        alarms.half_read.ended.notified().await;
    }
}

/// Completes when the disk alarm is due.
async fn disk_runs_low(limits: &AlarmLimits) {
    while let Some(headroom) = limits.disk_headroom(disk_free(&limits.data_dir)) {
        tokio::time::sleep(disk_check_interval(headroom)).await;
    }
}

/// Compacts the logs while this node has a disk alarm, until the node stops.
pub async fn reclaim_disk_space(
    cluster: Arc<Cluster>,
    alarms: Arc<Alarms>,
    supervisor: Supervisor,
) {
    loop {
        let round = async {
            let mut pause = MEASURE_INTERVAL;
            if alarms.own().disk {
                cluster.reclaim_disk_space().await;
                pause = COMPACT_INTERVAL;
            }
            tokio::time::sleep(pause).await;
        };
        tokio::select! {
            () = round => {}
            () = supervisor.stopping() => return,
        }
    }
}

fn log_alarm_changes(before: Alarm, now: Alarm, usage: ResourceUsage, limits: &AlarmLimits) {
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

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn alarm_reason_names_the_low_resource() {
        let limits = AlarmLimits::new(100, 50, PathBuf::from("."));
        let rows = [
            (100, 50, None),
            (101, 50, Some("low on memory")),
            (0, 49, Some("low on disk")),
            (101, 49, Some("low on memory & disk")),
        ];
        for (memory_bytes, disk_free_bytes, reason) in rows {
            let usage = ResourceUsage {
                memory_bytes,
                disk_free_bytes,
            };
            assert_eq!(alarm_for(usage, &limits).reason(), reason, "{usage:?}");
        }
    }

    #[test]
    fn remote_alarm_blocks_until_cleared_or_no_longer_reported() {
        let alarms = Alarms::default();
        let reason = || alarms.subscribe().borrow().reason();
        let disk = Alarm {
            disk: true,
            ..Alarm::default()
        };
        alarms.set_remote(BTreeMap::from([
            ("a".to_owned(), disk),
            ("b".to_owned(), Alarm::default()),
        ]));
        assert_eq!(reason(), Some("low on disk"));
        assert_eq!(alarms.others(), BTreeMap::from([("a".to_owned(), disk)]));
        assert_eq!(alarms.own(), Alarm::default());
        let limits = AlarmLimits::new(1, 0, PathBuf::from("."));
        alarms.measure(&limits);
        assert_eq!(reason(), Some("low on memory & disk"));
        alarms.set_remote(BTreeMap::new());
        assert_eq!(reason(), Some("low on memory"));
        limits.set_memory_bytes(u64::MAX);
        alarms.measure(&limits);
        assert_eq!(reason(), None);
    }

    #[tokio::test]
    async fn memory_is_measured_after_each_large_message() {
        use futures_util::FutureExt;
        let (alarms, limits) = (
            Alarms::default(),
            AlarmLimits::new(1, 0, PathBuf::from(".")),
        );
        let is_due_after = |received| {
            let input = crate::HalfRead {
                received,
                expected: 0,
            };
            let mut ticket = alarms.half_read.enter(tokio::time::Instant::now());
            assert!(ticket.reserve(input, 1 << 24, std::task::Waker::noop()));
            drop(ticket);
            memory_runs_low(&limits, &alarms).now_or_never().is_some()
        };
        assert_eq!([100_000, 2_000_000].map(is_due_after), [false, true]);
    }

    #[test]
    fn this_process_has_a_size() {
        assert!(resident_bytes().unwrap() > 1_000_000);
        assert!(total_memory_bytes() > 100_000_000);
    }
}
