//! Tracks behaviour over time: steadily growing queues, channels that settle nothing, and message ages.
//!
//! A length or a count indicates a problem only if it has been unchanged, or rising, for a long time. The statistics sampler passes each
//! queue and channel to this module, so nothing is read twice and there is no cost per message. Arrival times are not stored with messages.
//! Instead, [`ApplyTimes`] records when a broker set's entries were applied.
//!
//! Memory use is one row per non-empty queue, one per channel with unsettled messages, and [`APPLY_TIMES_MAX`] samples per broker set. The
//! caller chooses the thresholds.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::discards::RecentDiscards;
use super::expiries::LeaseExpiries;
use super::filled_limits::FilledLimits;
use leveret_base::{HashMap, QueueId, SessionId, SetId, Timestamp};
use leveret_control::SetHandle;
use leveret_queue::set::{QueueCounters, QueueStats};

/// Maximum number of samples per broker set. This is enough to cover a year.
const APPLY_TIMES_MAX: usize = 1_024;
/// Two samples are merged if the gap between them is less than their age divided by this value.
const MERGE_AGE_DIVISOR: u64 = 32;

/// A period in which a queue has been growing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueGrowth {
    /// The start of the period.
    pub since: Instant,
    /// The queue's length at the start.
    pub from: u64,
    /// The greatest length since the start.
    pub peak: u64,
    /// The time at which the queue first reached `peak`.
    pub peaked_at: Instant,
    last_seen: Instant,
}

impl QueueGrowth {
    fn new(length: u64, now: Instant) -> Self {
        Self {
            since: now,
            from: length,
            peak: length,
            peaked_at: now,
            last_seen: now,
        }
    }

    /// Records a length. The period restarts if the queue has lost more than half of its gain, so a burst that drains does not count as
    /// growth.
    fn update(&mut self, length: u64, now: Instant) {
        if length < self.from + (self.peak - self.from).div_ceil(2) {
            *self = Self::new(length, now);
        } else if length > self.peak {
            (self.peak, self.peaked_at) = (length, now);
        }
        self.last_seen = now;
    }

    /// Whether the queue has grown for at least `threshold` and is still growing.
    fn is_sustained(&self, threshold: Duration, now: Instant) -> bool {
        self.peak > self.from
            && now.duration_since(self.since) >= threshold
            && now.duration_since(self.peaked_at) <= threshold / 2
    }
}

/// A channel that holds unsettled messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StalledChannel {
    /// The time since which the channel has settled nothing.
    pub since: Instant,
    /// The number of unsettled messages.
    pub unsettled: u64,
    acked: u64,
    last_seen: Instant,
}

impl StalledChannel {
    /// Records the channel's counters. A rejection is not an acknowledgement, but it counts as progress because `unsettled` falls.
    fn update(&mut self, unsettled: u64, acked: u64, now: Instant) {
        if acked != self.acked || unsettled < self.unsettled {
            self.since = now;
        }
        (self.unsettled, self.acked, self.last_seen) = (unsettled, acked, now);
    }
}

/// Samples of when a broker set's entries were applied: log index and leader's clock, both ascending.
#[derive(Debug, Default)]
struct ApplyTimes(Vec<(u64, Timestamp)>);

impl ApplyTimes {
    fn record(&mut self, index: u64, at: Timestamp) {
        if self.0.last().is_some_and(|(last, _)| *last >= index) {
            return;
        }
        self.0.push((index, at));
        if self.0.len() <= APPLY_TIMES_MAX {
            return;
        }
        let mut last: Option<Timestamp> = None;
        self.0.retain(|(_, time)| {
            let min_gap = at.since(*time).0 / MERGE_AGE_DIVISOR;
            let near = last.is_some_and(|last| time.since(last).0 < min_gap);
            last = last.filter(|_| near).or(Some(*time));
            !near
        });
    }

    /// Returns the time by which the entry had been applied. For an entry older than all samples, this is the first sample's time.
    fn applied_at(&self, index: u64) -> Option<Timestamp> {
        let at = self.0.partition_point(|(known, _)| *known < index);
        self.0.get(at).map(|(_, at)| *at)
    }
}

#[derive(Debug, Default)]
struct TrendState {
    queues: HashMap<(SetId, QueueId), QueueGrowth>,
    channels: HashMap<(SessionId, u16), StalledChannel>,
    times: HashMap<SetId, ApplyTimes>,
    oldest: Option<Timestamp>,
}

/// Queue growth, stalled channels and entry apply times on this node.
#[derive(Debug, Default)]
pub struct Trends {
    state: Mutex<TrendState>,
    pub(super) expiries: LeaseExpiries,
    pub(super) discards: RecentDiscards,
    pub(super) filled_limits: FilledLimits,
}

impl Trends {
    /// Starts a scan of all queues. [`TrendScan::finish`] completes it.
    pub fn begin_scan(&self, now: Instant) -> TrendScan<'_> {
        TrendScan {
            trends: self,
            now,
            oldest: None,
        }
    }

    fn record_queues(
        &self,
        set: SetId,
        queues: impl Iterator<Item = (QueueId, u64)>,
        now: Instant,
    ) {
        let mut state = self.state.lock();
        for (queue, length) in queues.filter(|(_, length)| *length > 0) {
            let growth = state.queues.entry((set, queue));
            growth
                .or_insert_with(|| QueueGrowth::new(0, now))
                .update(length, now);
        }
    }

    /// Records a channel's number of unsettled messages and its total number of acknowledgements.
    pub fn record_channel(
        &self,
        channel: (SessionId, u16),
        unsettled: u64,
        acked: u64,
        now: Instant,
    ) {
        if unsettled == 0 {
            return;
        }
        let mut state = self.state.lock();
        let stalled = state.channels.entry(channel).or_insert(StalledChannel {
            since: now,
            unsettled,
            acked,
            last_seen: now,
        });
        stalled.update(unsettled, acked, now);
    }

    /// Records that a broker set has applied entry `index` at time `at` on its leader's clock.
    fn record_applied(&self, set: SetId, index: u64, at: Timestamp) {
        let mut state = self.state.lock();
        state.times.entry(set).or_default().record(index, at);
    }

    /// Completes a scan, and drops the queues and channels that it did not visit.
    fn finish_scan(&self, now: Instant, oldest: Option<Timestamp>) {
        let mut state = self.state.lock();
        state.queues.retain(|_, growth| growth.last_seen == now);
        state.channels.retain(|_, quiet| quiet.last_seen == now);
        state.oldest = oldest;
        self.expiries.finish_scan(now);
        self.discards.finish_scan(now);
        self.filled_limits.finish_scan(now);
    }

    /// Estimates the arrival time of the first ready message in each of these queues of a broker set.
    pub fn oldest_ready_times(
        &self,
        set: SetId,
        handle: &SetHandle,
        queues: &[(QueueId, QueueStats, QueueCounters)],
    ) -> Vec<Option<Timestamp>> {
        if queues.iter().all(|(_, stats, _)| stats.ready == 0) {
            return vec![None; queues.len()];
        }
        let entries = handle.with(|replica| {
            let machine = replica.machine();
            let entries = queues
                .iter()
                .map(|(queue, ..)| machine.view().oldest(*queue));
            entries.collect::<Vec<_>>()
        });
        self.entry_times(set, &entries.unwrap_or_else(|| vec![None; queues.len()]))
    }

    /// Estimates when a broker set applied this entry.
    pub fn entry_time(&self, set: SetId, entry: u64) -> Option<Timestamp> {
        self.entry_times(set, &[Some(entry)]).pop().flatten()
    }

    fn entry_times(&self, set: SetId, entries: &[Option<u64>]) -> Vec<Option<Timestamp>> {
        let state = self.state.lock();
        let times = state.times.get(&set);
        let entry_times = entries.iter().map(|entry| times?.applied_at((*entry)?));
        entry_times.collect()
    }

    /// Returns the arrival time of the oldest ready message in the queues that this node leads.
    pub fn oldest(&self) -> Option<Timestamp> {
        self.state.lock().oldest
    }

    /// Returns the queues that have grown steadily for `threshold`, with their broker sets.
    pub fn growing(&self, threshold: Duration, now: Instant) -> Vec<(SetId, QueueId, QueueGrowth)> {
        let state = self.state.lock();
        let growing = state.queues.iter();
        let growing = growing.filter(|(_, growth)| growth.is_sustained(threshold, now));
        growing
            .map(|((set, queue), growth)| (*set, *queue, *growth))
            .collect()
    }

    /// Returns the channels that hold messages and have settled none for `threshold`.
    pub fn stalled(
        &self,
        threshold: Duration,
        now: Instant,
    ) -> Vec<((SessionId, u16), StalledChannel)> {
        let state = self.state.lock();
        let stalled = state.channels.iter();
        let stalled = stalled.filter(|(_, stalled)| now.duration_since(stalled.since) >= threshold);
        stalled
            .map(|(channel, stalled)| (*channel, *stalled))
            .collect()
    }
}

/// One scan over all queues on this node.
pub struct TrendScan<'a> {
    trends: &'a Trends,
    now: Instant,
    oldest: Option<Timestamp>,
}

impl TrendScan<'_> {
    /// Records a broker set's applied index. Call this before recording its queues.
    pub fn set(&self, set: SetId, handle: &SetHandle) {
        let applied = handle.with(|replica| {
            let machine = replica.machine();
            (machine.applied_index(), machine.clock())
        });
        if let Some((index, at)) = applied {
            self.trends.record_applied(set, index, at);
        }
    }

    /// Records a batch of a broker set's queues. Only the leader reports message ages.
    pub fn queues(
        &mut self,
        (set, handle): (SetId, &SetHandle),
        batch: &[(QueueId, QueueStats, QueueCounters)],
        is_leader: bool,
    ) {
        let length = |stats: &QueueStats| stats.ready + stats.delayed + stats.unsettled;
        let lengths = batch
            .iter()
            .map(|(queue, stats, _)| (*queue, length(stats)));
        self.trends.record_queues(set, lengths, self.now);
        for (queue, _, counters) in batch {
            self.trends
                .discards
                .record((set, *queue), counters, is_leader, self.now);
        }
        if is_leader {
            for (queue, stats, counters) in batch {
                self.trends
                    .filled_limits
                    .record((set, *queue), stats, self.now);
                self.trends
                    .expiries
                    .record((set, *queue), counters, self.now);
            }
            let since = self.trends.oldest_ready_times(set, handle, batch);
            self.oldest = since.into_iter().chain([self.oldest]).flatten().min();
        }
    }

    /// Completes the scan.
    pub fn finish(self) {
        self.trends.finish_scan(self.now, self.oldest);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const THRESHOLD: Duration = Duration::from_secs(60);
    const SET: SetId = SetId(1);

    /// Records the lengths at five-second intervals, and returns whether the queue then counts as growing.
    fn grows(lengths: &[u64]) -> bool {
        let (trends, mut now) = (Trends::default(), Instant::now());
        for length in lengths {
            now += Duration::from_secs(5);
            trends.record_queues(SET, [(QueueId(1), *length)].into_iter(), now);
            trends.finish_scan(now, None);
        }
        !trends.growing(THRESHOLD, now).is_empty()
    }

    #[test]
    fn queue_is_growing_unless_it_loses_half_of_its_gain() {
        let rises: Vec<u64> = (1..=20).map(|n| n * 10).collect();
        assert!(grows(&rises));
        assert!(!grows(&rises[..12]), "not for long enough yet");
        let sawtooth: Vec<u64> = (0..40).map(|n| 100 + n * 10 - (n % 3) * 12).collect();
        assert!(grows(&sawtooth), "its consumers do not keep up");
        let wave: Vec<u64> = (0..40).map(|n| 10 + (n % 5) * 100).collect();
        assert!(!grows(&wave));
        assert!(!grows(&[7; 40]), "a constant length");
        let stopped = [rises.clone(), vec![200; 40]].concat();
        assert!(!grows(&stopped), "it has stopped growing");
        let emptied = [rises, vec![0], (1..=5).collect()].concat();
        assert!(!grows(&emptied));
    }

    #[test]
    fn channel_is_stalled_while_it_holds_messages_and_settles_none() {
        let (trends, begin, channel) = (Trends::default(), Instant::now(), (SessionId(1), 1));
        let after = |seconds| begin + Duration::from_secs(seconds);
        let quiet = |seconds| {
            let quiet = trends.stalled(THRESHOLD, after(seconds));
            quiet.first().map(|(_, quiet)| quiet.unsettled)
        };
        trends.record_channel(channel, 3, 10, after(0));
        trends.record_channel(channel, 5, 10, after(30));
        assert_eq!((quiet(59), quiet(60)), (None, Some(5)));
        trends.record_channel(channel, 5, 11, after(61));
        assert_eq!(quiet(100), None, "it acked one and got another");
        trends.record_channel(channel, 4, 11, after(110));
        assert_eq!((quiet(169), quiet(170)), (None, Some(4)), "it rejected one");
        trends.record_channel(channel, 0, 11, after(171));
        trends.finish_scan(after(171), None);
        assert_eq!(quiet(500), None);
    }

    #[test]
    fn message_age_is_measured_from_when_its_entry_was_applied() {
        let trends = Trends::default();
        // About 42 hours, with an entry every half second.
        let end = 30_000;
        for n in 1..=end {
            trends.record_applied(SET, n * 10, Timestamp(n * 5_000));
        }
        let since = |entry: u64| trends.entry_times(SET, &[Some(entry)])[0].map(|at| at.0);
        assert_eq!(since(end * 10 - 5), Some(end * 5_000));
        assert_eq!(since(end * 10 - 10), Some((end - 1) * 5_000));
        assert_eq!(since(end * 10 + 1), None, "it has not been seen yet");
        for entry in [10, 1_000, 50_000, 200_000, 290_000] {
            let (known, real) = (since(entry).unwrap(), entry * 500);
            let age = end * 5_000 - real;
            assert!(
                known >= real && known - real <= age / 10,
                "{entry}: {known}"
            );
        }
        assert!(trends.state.lock().times[&SET].0.len() <= APPLY_TIMES_MAX);
        assert_eq!(trends.entry_times(SetId(2), &[Some(1), None]), [None, None]);
    }
}
