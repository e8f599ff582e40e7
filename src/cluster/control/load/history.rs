//! The controller's record of the load reports of the last window, and their averages. It reads no clock.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use tokio::time::Instant;

use leveret_base::{NodeId, QueueId, SetId};
use leveret_replication::load_report::{LoadReport, NodeResources, QueueLoad, SetLoad};

/// A node whose last report is older than this is left out, and its alarms count as cleared.
pub(super) const REPORT_VALID: Duration = Duration::from_secs(3);

/// A node's recent reports.
#[derive(Default)]
struct NodeHistory {
    resources: NodeResources,
    cpu: Window<u64>,
    /// The larger of its disk time and its CPU use.
    busy: Window<u64>,
    disk_times: Window<Vec<(SetId, u64)>>,
    blocked_by: Window<Vec<SetId>>,
    sent: Window<Vec<(SetId, u64)>>,
}

/// Samples with their times of arrival, oldest first.
type Window<T> = VecDeque<(Instant, T)>;

fn trim<T>(samples: &mut Window<T>, now: Instant, window: Duration) {
    while samples.front().is_some_and(|(at, _)| now - *at >= window) {
        samples.pop_front();
    }
}

fn mean(values: impl ExactSizeIterator<Item = u64>) -> u64 {
    let count = values.len().max(1) as u64;
    values.sum::<u64>() / count
}

/// The share of time in which a resource is busy, in percent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Utilisation {
    pub average: u64,
    /// The average over the last quarter of the window.
    pub recent: u64,
}

impl Utilisation {
    fn of(samples: impl ExactSizeIterator<Item = u64> + DoubleEndedIterator + Clone) -> Self {
        Self {
            recent: mean(samples.clone().rev().take(samples.len().div_ceil(4))),
            average: mean(samples),
        }
    }

    /// A resource whose load is rising is a poor target.
    pub fn peak(self) -> u64 {
        self.average.max(self.recent)
    }

    /// A resource whose load is falling needs no relief.
    pub fn sustained(self) -> u64 {
        self.average.min(self.recent)
    }
}

/// A broker set's load over the window.
#[derive(Clone, Debug, Default)]
pub struct SetAverage {
    pub load: SetLoad,
    /// The utilisation over the last quarter of the window.
    pub recent: u64,
    /// Its busiest queues, the busiest first. The rates are averages, and the flags are the latest ones.
    pub queues: Vec<QueueLoad>,
}

/// The reports that this node has received since it became the controller.
pub struct LoadHistory {
    /// The time at which it became the controller.
    pub since: Instant,
    window: Duration,
    nodes: BTreeMap<NodeId, (Instant, NodeHistory)>,
    sets: BTreeMap<SetId, Window<(SetLoad, Vec<QueueLoad>)>>,
    /// The last time at which each broker set was known to have a leader, or at which it was first missed.
    led_at: BTreeMap<SetId, Instant>,
}

impl LoadHistory {
    pub fn new(now: Instant, window: Duration) -> Self {
        Self {
            since: now,
            window,
            nodes: BTreeMap::new(),
            sets: BTreeMap::new(),
            led_at: BTreeMap::new(),
        }
    }

    pub fn record(&mut self, report: LoadReport, now: Instant) {
        let known = self.nodes.entry(report.node);
        let (at, node) = known.or_insert_with(|| (now, NodeHistory::default()));
        (*at, node.resources) = (now, report.resources);
        node.cpu.push_back((now, report.resources.cpu.into()));
        // The logs wait for one disk at the same time, so their sum can exceed 100.
        let disk_time = report
            .disk_times
            .iter()
            .map(|(_, share)| share)
            .sum::<u64>()
            .min(100);
        node.busy
            .push_back((now, disk_time.max(report.resources.cpu.into())));
        node.blocked_by.push_back((now, report.blocked_by));
        node.disk_times.push_back((now, report.disk_times));
        self.led_at
            .extend(report.leads.iter().map(|set| (*set, now)));
        let Some(sample) = report.sample else { return };
        node.sent.push_back((now, sample.sent));
        for measured in sample.sets {
            let samples = self.sets.entry(measured.0.set).or_default();
            samples.push_back((now, measured));
        }
    }

    /// Drops the samples that have left the window, and the state of all but `sets`.
    pub fn advance(&mut self, sets: &[SetId], now: Instant) {
        let window = self.window;
        self.nodes.retain(|_, (at, node)| {
            trim(&mut node.cpu, now, window);
            trim(&mut node.busy, now, window);
            trim(&mut node.disk_times, now, window);
            trim(&mut node.blocked_by, now, window);
            trim(&mut node.sent, now, window);
            now - *at < window.max(REPORT_VALID)
        });
        self.sets.retain(|set, samples| {
            trim(samples, now, window);
            !samples.is_empty() && sets.contains(set)
        });
        self.led_at.retain(|set, _| sets.contains(set));
        for set in sets {
            self.led_at.entry(*set).or_insert(now);
        }
    }

    /// Returns the time for which no node has reported that it leads `set`.
    pub fn leaderless_for(&self, set: SetId, now: Instant) -> Duration {
        let led_at = self.led_at.get(&set);
        led_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(*at))
    }

    /// Returns the nodes that have reported recently, with their average CPU use.
    pub fn nodes(&self, now: Instant) -> Vec<(NodeId, NodeResources)> {
        let recent = self.nodes.iter();
        let recent =
            recent.filter(|(_, (at, _))| now.saturating_duration_since(*at) < REPORT_VALID);
        let average = |node: &NodeHistory| NodeResources {
            cpu: u8::try_from(mean(node.cpu.iter().map(|(_, cpu)| *cpu))).unwrap_or(u8::MAX),
            ..node.resources
        };
        recent.map(|(id, (_, node))| (*id, average(node))).collect()
    }

    /// Returns the utilisation of each node's disk or CPU, whichever is busier. It is empty during the first window, which may show only
    /// the work of a start.
    pub fn busy_nodes(&self, now: Instant) -> BTreeMap<NodeId, Utilisation> {
        let nodes = self
            .nodes
            .iter()
            .filter(|_| now - self.since >= self.window);
        nodes
            .map(|(id, (_, node))| {
                (
                    *id,
                    Utilisation::of(node.busy.iter().map(|(_, busy)| *busy)),
                )
            })
            .collect()
    }

    /// Returns the average bytes per second that each node sends to each broker set.
    pub fn sent(&self) -> BTreeMap<SetId, BTreeMap<NodeId, u64>> {
        self.by_set_and_node(|node| &node.sent)
    }

    /// Returns the average disk time of each replica of each broker set, in percent.
    pub fn disk_times(&self) -> BTreeMap<SetId, BTreeMap<NodeId, u64>> {
        self.by_set_and_node(|node| &node.disk_times)
    }

    /// Returns the share of reports in which each broker set blocked publishers, on the node where that is largest.
    pub fn blocking(&self) -> BTreeMap<SetId, Utilisation> {
        let mut all = BTreeMap::<SetId, Utilisation>::new();
        for reports in self.nodes.values().map(|(_, node)| &node.blocked_by) {
            for set in reports
                .iter()
                .flat_map(|(_, sets)| sets)
                .collect::<BTreeSet<_>>()
            {
                let known = all.entry(*set).or_default();
                *known = Utilisation::of(
                    reports
                        .iter()
                        .map(|(_, sets)| 100 * u64::from(sets.contains(set))),
                )
                .max(*known);
            }
        }
        all
    }

    fn by_set_and_node(
        &self,
        samples_of: impl Fn(&NodeHistory) -> &Window<Vec<(SetId, u64)>>,
    ) -> BTreeMap<SetId, BTreeMap<NodeId, u64>> {
        let mut all: BTreeMap<SetId, BTreeMap<NodeId, u64>> = BTreeMap::new();
        for (id, (_, node)) in &self.nodes {
            let (samples, mut totals) = (samples_of(node), BTreeMap::<SetId, u64>::new());
            for (set, value) in samples.iter().flat_map(|(_, values)| values) {
                *totals.entry(*set).or_default() += value;
            }
            for (set, total) in totals {
                all.entry(set)
                    .or_default()
                    .insert(*id, total / samples.len() as u64);
            }
        }
        all
    }

    /// Returns the averages of every broker set that has samples.
    pub fn sets(&self) -> impl Iterator<Item = SetAverage> + '_ {
        self.sets.values().filter_map(average)
    }
}

fn average(samples: &Window<(SetLoad, Vec<QueueLoad>)>) -> Option<SetAverage> {
    let (_, (latest, _)) = samples.back()?;
    let loads = || samples.iter().map(|(_, (load, _))| load);
    let mut queues: BTreeMap<QueueId, QueueLoad> = BTreeMap::new();
    for load in samples.iter().flat_map(|(_, (_, queues))| queues) {
        let known = queues.entry(load.queue).or_default();
        *known = QueueLoad {
            rate: known.rate + load.rate,
            has_publishes: known.has_publishes || load.has_publishes,
            ..*load
        };
    }
    let mut queues: Vec<QueueLoad> = queues.into_values().collect();
    for queue in &mut queues {
        queue.rate /= samples.len() as u64;
    }
    queues.sort_by_key(|queue| Reverse(queue.rate));
    let Utilisation { average, recent } = Utilisation::of(loads().map(|load| load.utilisation));
    Some(SetAverage {
        load: SetLoad {
            utilisation: average,
            rate: mean(loads().map(|load| load.rate)),
            commit_micros: mean(loads().map(|load| load.commit_micros)),
            ..*latest
        },
        recent,
        queues,
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_replication::load_report::LoadSample;

    fn report(utilisation: u64, queue: u64) -> LoadReport {
        let (set, rate) = (SetId(1), utilisation * 10);
        let load = SetLoad {
            set,
            utilisation,
            rate,
            ..SetLoad::default()
        };
        let queue = QueueLoad {
            queue: QueueId(queue),
            rate,
            ..QueueLoad::default()
        };
        LoadReport {
            node: NodeId(1),
            leads: vec![set],
            sample: Some(LoadSample {
                sets: vec![(load, vec![queue])],
                sent: vec![(set, rate)],
            }),
            ..LoadReport::default()
        }
    }

    #[test]
    fn averages_cover_one_window() {
        let (begin, sets) = (Instant::now(), [SetId(1), SetId(2)]);
        let at = |seconds| begin + Duration::from_secs(seconds);
        let mut history = LoadHistory::new(begin, Duration::from_secs(20));
        history.advance(&sets, begin);
        for (seconds, utilisation, queue) in [
            (0, 99, 9),
            (5, 20, 1),
            (10, 20, 1),
            (15, 40, 2),
            (20, 80, 2),
        ] {
            history.record(report(utilisation, queue), at(seconds));
        }
        history.advance(&sets, at(20));
        let set = history.sets().next().unwrap();
        assert_eq!((set.load.utilisation, set.recent), (40, 80));
        let queues: Vec<_> = set
            .queues
            .iter()
            .map(|load| (load.queue.0, load.rate))
            .collect();
        assert_eq!(queues, [(2, 300), (1, 100)]);
        assert_eq!(history.sent()[&SetId(1)][&NodeId(1)], 400);
        assert_eq!(
            history.leaderless_for(SetId(1), at(22)),
            Duration::from_secs(2)
        );
        assert_eq!(
            history.leaderless_for(SetId(2), at(22)),
            Duration::from_secs(22)
        );
        assert_eq!(
            (history.nodes(at(22)).len(), history.nodes(at(23)).len()),
            (1, 0)
        );
    }
}
