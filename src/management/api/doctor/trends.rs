//! What only time tells: queues that only grow, channels that settle nothing, how long messages wait.
//!
//! Need: a length or a count is neither good nor bad; that it has not changed, or only risen, for long is. Shape: the task
//! that samples figures shows each queue and channel here on its way, so nothing is read twice and no message costs more.
//! When a message came is not kept with it: a set's [`Times`] say when which entry was applied. Bounds: a row per queue
//! that holds something and per channel that holds something unsettled; [`TIMES_MAX`] moments per set.
//! Not here: how long is too long.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use leveret_base::{HashMap, Millis, QueueId, SessionId, SetId};
use leveret_cluster::SetHandle;
use leveret_queue::set::{Flow, QueueStats};

/// Moments kept for a set; a year fits in.
const TIMES_MAX: usize = 1_024;
/// Two moments are one when they are nearer to each other than this part of their age.
const APART: u64 = 32;

/// How a queue became longer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Growth {
    /// Since when it only grows.
    pub since: Instant,
    /// Its length then.
    pub from: u64,
    /// The greatest length since.
    pub peak: u64,
    /// When it had that for the first time.
    pub peaked: Instant,
    seen: Instant,
}

impl Growth {
    fn new(length: u64, now: Instant) -> Self {
        Self {
            since: now,
            from: length,
            peak: length,
            peaked: now,
            seen: now,
        }
    }

    /// A queue that loses half of what it gained, or more, begins anew: a wave that ebbs is no growth.
    fn step(&mut self, length: u64, now: Instant) {
        if length < self.from + (self.peak - self.from).div_ceil(2) {
            *self = Self::new(length, now);
        } else if length > self.peak {
            (self.peak, self.peaked) = (length, now);
        }
        self.seen = now;
    }

    /// Whether it has grown for `patience`, and does still.
    fn lasts(&self, patience: Duration, now: Instant) -> bool {
        self.peak > self.from
            && now.duration_since(self.since) >= patience
            && now.duration_since(self.peaked) <= patience / 2
    }
}

/// A channel that holds unsettled messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quiet {
    /// Since when it has settled none.
    pub since: Instant,
    /// How many it holds.
    pub unsettled: u64,
    acked: u64,
    seen: Instant,
}

impl Quiet {
    /// What is rejected counts as no ack, but is held no more.
    fn step(&mut self, unsettled: u64, acked: u64, now: Instant) {
        if acked != self.acked || unsettled < self.unsettled {
            self.since = now;
        }
        (self.unsettled, self.acked, self.seen) = (unsettled, acked, now);
    }
}

/// When the entries of a set were applied: their index and the leader's clock, both rising.
#[derive(Debug, Default)]
struct Times(Vec<(u64, Millis)>);

impl Times {
    fn note(&mut self, index: u64, at: Millis) {
        if self.0.last().is_some_and(|(last, _)| *last >= index) {
            return;
        }
        self.0.push((index, at));
        if self.0.len() <= TIMES_MAX {
            return;
        }
        let mut last: Option<Millis> = None;
        self.0.retain(|(_, moment)| {
            let apart = at.since(*moment).0 / APART;
            let near = last.is_some_and(|last| moment.since(last).0 < apart);
            last = last.filter(|_| near).or(Some(*moment));
            !near
        });
    }

    /// The moment by which the entry was there; of what is older than all that is known, the first moment known.
    fn of(&self, index: u64) -> Option<Millis> {
        let at = self.0.partition_point(|(known, _)| *known < index);
        self.0.get(at).map(|(_, at)| *at)
    }
}

#[derive(Debug, Default)]
struct Kept {
    queues: HashMap<(SetId, QueueId), Growth>,
    channels: HashMap<(SessionId, u16), Quiet>,
    times: HashMap<SetId, Times>,
    oldest: Option<Millis>,
}

/// See the module's head.
#[derive(Debug, Default)]
pub struct Trends(Mutex<Kept>);

impl Trends {
    /// Begins to look at every queue; [`Watch::end`] ends it.
    pub fn watch(&self, now: Instant) -> Watch<'_> {
        Watch {
            trends: self,
            now,
            oldest: None,
        }
    }

    fn see_queues(&self, set: SetId, queues: impl Iterator<Item = (QueueId, u64)>, now: Instant) {
        let mut kept = self.0.lock();
        for (queue, length) in queues.filter(|(_, length)| *length > 0) {
            let growth = kept.queues.entry((set, queue));
            growth
                .or_insert_with(|| Growth::new(0, now))
                .step(length, now);
        }
    }

    /// A channel: how many messages it holds unsettled, and how many it has acked in all.
    pub fn see_channel(&self, channel: (SessionId, u16), unsettled: u64, acked: u64, now: Instant) {
        if unsettled == 0 {
            return;
        }
        let mut kept = self.0.lock();
        let quiet = kept.channels.entry(channel).or_insert(Quiet {
            since: now,
            unsettled,
            acked,
            seen: now,
        });
        quiet.step(unsettled, acked, now);
    }

    /// A set has applied the entry of `index`, at this time of its leader.
    fn see_set(&self, set: SetId, index: u64, at: Millis) {
        let mut kept = self.0.lock();
        kept.times.entry(set).or_default().note(index, at);
    }

    /// All were seen: what was not is gone.
    fn seen(&self, now: Instant, oldest: Option<Millis>) {
        let mut kept = self.0.lock();
        kept.queues.retain(|_, growth| growth.seen == now);
        kept.channels.retain(|_, quiet| quiet.seen == now);
        kept.oldest = oldest;
    }

    /// Since when the first ready message of each of these queues of a set waits, as far as is known.
    pub fn waits(
        &self,
        set: SetId,
        handle: &SetHandle,
        some: &[(QueueId, QueueStats, Flow)],
    ) -> Vec<Option<Millis>> {
        if some.iter().all(|(_, stats, _)| stats.ready == 0) {
            return vec![None; some.len()];
        }
        let entries = handle.with(|replica| {
            let machine = replica.machine();
            let entries = some.iter().map(|(queue, ..)| machine.oldest(*queue));
            entries.collect::<Vec<_>>()
        });
        self.since(set, &entries.unwrap_or_else(|| vec![None; some.len()]))
    }

    /// When what came to a set by this entry was there, as far as is known.
    pub fn came(&self, set: SetId, entry: u64) -> Option<Millis> {
        self.since(set, &[Some(entry)]).pop().flatten()
    }

    fn since(&self, set: SetId, entries: &[Option<u64>]) -> Vec<Option<Millis>> {
        let kept = self.0.lock();
        let times = kept.times.get(&set);
        let since = entries.iter().map(|entry| times?.of((*entry)?));
        since.collect()
    }

    /// Since when the first message waits that is ready in a queue this node leads.
    pub fn oldest(&self) -> Option<Millis> {
        self.0.lock().oldest
    }

    /// Queues that have only grown for `patience`, and the sets they are in.
    pub fn growing(&self, patience: Duration, now: Instant) -> Vec<(SetId, QueueId, Growth)> {
        let kept = self.0.lock();
        let growing = kept.queues.iter();
        let growing = growing.filter(|(_, growth)| growth.lasts(patience, now));
        growing
            .map(|((set, queue), growth)| (*set, *queue, *growth))
            .collect()
    }

    /// Channels that hold messages and have settled none for `patience`.
    pub fn quiet(&self, patience: Duration, now: Instant) -> Vec<((SessionId, u16), Quiet)> {
        let kept = self.0.lock();
        let quiet = kept.channels.iter();
        let quiet = quiet.filter(|(_, quiet)| now.duration_since(quiet.since) >= patience);
        quiet.map(|(channel, quiet)| (*channel, *quiet)).collect()
    }
}

/// One look at every queue of this node.
pub struct Watch<'a> {
    trends: &'a Trends,
    now: Instant,
    oldest: Option<Millis>,
}

impl Watch<'_> {
    /// A set, before its queues.
    pub fn set(&self, set: SetId, handle: &SetHandle) {
        let applied = handle.with(|replica| {
            let machine = replica.machine();
            (machine.applied_index(), machine.last_now())
        });
        if let Some((index, at)) = applied {
            self.trends.see_set(set, index, at);
        }
    }

    /// Some of its queues. How long messages wait is told by who leads the set.
    pub fn queues(
        &mut self,
        (set, handle): (SetId, &SetHandle),
        some: &[(QueueId, QueueStats, Flow)],
        led: bool,
    ) {
        let length = |stats: &QueueStats| stats.ready + stats.delayed + stats.unsettled;
        let lengths = some.iter().map(|(queue, stats, _)| (*queue, length(stats)));
        self.trends.see_queues(set, lengths, self.now);
        if led {
            let since = self.trends.waits(set, handle, some);
            self.oldest = since.into_iter().chain([self.oldest]).flatten().min();
        }
    }

    /// That was all.
    pub fn end(self) {
        self.trends.seen(self.now, self.oldest);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);
    const SET: SetId = SetId(1);

    /// Lengths seen every five seconds; whether the queue then only grows.
    fn grows(lengths: &[u64]) -> bool {
        let (trends, mut now) = (Trends::default(), Instant::now());
        for length in lengths {
            now += Duration::from_secs(5);
            trends.see_queues(SET, [(QueueId(1), *length)].into_iter(), now);
            trends.seen(now, None);
        }
        !trends.growing(PATIENCE, now).is_empty()
    }

    #[test]
    fn a_queue_only_grows_that_never_loses_half_of_its_gain() {
        let rises: Vec<u64> = (1..=20).map(|n| n * 10).collect();
        assert!(grows(&rises));
        assert!(!grows(&rises[..12]), "not for long enough yet");
        let saw: Vec<u64> = (0..40).map(|n| 100 + n * 10 - (n % 3) * 12).collect();
        assert!(grows(&saw), "its consumers do not keep up");
        let wave: Vec<u64> = (0..40).map(|n| 10 + (n % 5) * 100).collect();
        assert!(!grows(&wave));
        assert!(!grows(&[7; 40]), "a length that stands still");
        let stopped = [rises.clone(), vec![200; 40]].concat();
        assert!(!grows(&stopped), "it grew once");
        let emptied = [rises, vec![0], (1..=5).collect()].concat();
        assert!(!grows(&emptied));
    }

    #[test]
    fn a_channel_is_quiet_while_it_holds_messages_and_settles_none() {
        let (trends, begin, channel) = (Trends::default(), Instant::now(), (SessionId(1), 1));
        let after = |seconds| begin + Duration::from_secs(seconds);
        let quiet = |seconds| {
            let quiet = trends.quiet(PATIENCE, after(seconds));
            quiet.first().map(|(_, quiet)| quiet.unsettled)
        };
        trends.see_channel(channel, 3, 10, after(0));
        trends.see_channel(channel, 5, 10, after(30));
        assert_eq!((quiet(59), quiet(60)), (None, Some(5)));
        trends.see_channel(channel, 5, 11, after(61));
        assert_eq!(quiet(100), None, "it acked one and got another");
        trends.see_channel(channel, 4, 11, after(110));
        assert_eq!((quiet(169), quiet(170)), (None, Some(4)), "it rejected one");
        trends.see_channel(channel, 0, 11, after(171));
        trends.seen(after(171), None);
        assert_eq!(quiet(500), None);
    }

    #[test]
    fn a_message_waits_since_its_entry_was_applied() {
        let trends = Trends::default();
        // A day and a half, an entry every half second.
        let end = 30_000;
        for n in 1..=end {
            trends.see_set(SET, n * 10, Millis(n * 5_000));
        }
        let since = |entry: u64| trends.since(SET, &[Some(entry)])[0].map(|at| at.0);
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
        assert!(trends.0.lock().times[&SET].0.len() <= TIMES_MAX);
        assert_eq!(trends.since(SetId(2), &[Some(1), None]), [None, None]);
    }
}
