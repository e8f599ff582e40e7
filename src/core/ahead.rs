//! What a quick client's node has at hand for it, so that the next message goes out the moment one is settled.
//!
//! Need: a consumer has room again when its settlement is committed, so whoever may hold one message would wait for the disks
//! after each. Shape: the set leases some beyond the prefetch while no other consumer takes messages ([`Command::Ahead`]); they wait
//! here until the client has settled enough. How many is what the client does, by its last settlements, while four are committed, but
//! in [`WORK_MIN`] to [`WORK_MAX`]. Settlements go together, when half of that is done.
//! Limits: what a client has not come to after [`PATIENCE`] is recalled ([`Command::Recall`]), as if it had never been leased, and
//! so is all of it before the client returns a message: that one comes next. Until the set has done that, what still comes is
//! stale. Invariants: messages are sent in the order of their numbers, and no client holds more than its prefetch.
//! Not here: who else takes messages (`model::set`).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_base::limits::LEASES_AHEAD_MAX;
use leveret_base::{ChannelId, ClusterLevel, ConsumerId, SetId};
use leveret_queue::set::{Command, Credit, Delivery};

use super::connection::{Connection, Work};
use super::consumer::{HolderKind, LocalConsumer};

/// So much of a client's work may wait for it at most: another consumer may come meanwhile.
const WORK_MAX: Duration = Duration::from_millis(20);
/// And at least: a commit costs as much as several deliveries, however quick the disk is.
const WORK_MIN: Duration = Duration::from_millis(4);
/// See the module's head.
const PATIENCE: Duration = WORK_MAX;
/// Settlements after which it is looked again how long one takes to be committed.
const LOOK_AFTER: u32 = 8;
/// A message counts as no slower than this, so that a client that paused is soon known to be quick again.
const SLOW: Duration = Duration::from_millis(50);

/// A run that waits, with its bodies if its set is elsewhere.
type Waiting = (Delivery, Option<Bytes>);

/// Of one consumer. See the module's head.
#[derive(Debug)]
pub(super) struct Ahead {
    /// What its set may lease it beyond its prefetch, as it was told last.
    allowed: u32,
    /// Something may have been leased ahead since the last recall.
    open: bool,
    /// The number, in the pipe, of a recall that is under way.
    recalls: Option<u64>,
    waiting: VecDeque<Waiting>,
    /// Since when its client is at the first message that it has not settled.
    since: Option<Instant>,
    /// What a message takes its client.
    pace: Duration,
    /// What a settlement takes to be committed.
    commit: Duration,
    /// Settlements until that is looked at.
    look_in: u32,
}

impl Default for Ahead {
    fn default() -> Self {
        Self {
            allowed: 0,
            open: false,
            recalls: None,
            waiting: VecDeque::new(),
            since: None,
            pace: SLOW,
            commit: Duration::ZERO,
            look_in: 0,
        }
    }
}

impl Ahead {
    /// What came and was not its client's turn.
    pub(super) fn waiting(&self) -> impl Iterator<Item = &Waiting> {
        self.waiting.iter()
    }

    /// Whether its client has enough at hand although `owed` settlements are not on their way yet.
    pub(super) fn covers(&self, owed: u64) -> bool {
        !self.waiting.is_empty() && owed * 2 < u64::from(self.allowed)
    }

    /// The client, which had nothing, has a message.
    pub(super) fn begins(&mut self) {
        self.since = Some(Instant::now());
    }

    /// The client has done `count` messages.
    fn did(&mut self, count: u64, now: Instant) {
        if let Some(since) = self.since.replace(now) {
            let count = u32::try_from(count.max(1)).unwrap_or(u32::MAX);
            let one = (now.duration_since(since) / count).min(SLOW);
            self.pace = (self.pace * 7 + one) / 8;
        }
    }

    /// What its set should be told, if that is worth a command: twice as much as before, or half of it.
    fn change(&self, prefetch: u32) -> Option<u32> {
        let work = (self.commit * 4).clamp(WORK_MIN, WORK_MAX);
        let most = work.as_nanos() / self.pace.as_nanos().max(1);
        let most = u32::try_from(most).map_or(LEASES_AHEAD_MAX, |most| most.min(LEASES_AHEAD_MAX));
        // To a client that may hold many, a few more make no difference.
        let wanted = if most < prefetch / 2 { 0 } else { most };
        let changes = match wanted > self.allowed {
            true => wanted / 2 >= self.allowed,
            false => wanted <= self.allowed / 2 && self.allowed > 0,
        };
        changes.then_some(wanted)
    }
}

impl LocalConsumer {
    /// The prefetch of one that may be given messages ahead. What outlives its connection would stay leased where it is not sent.
    fn prefetch_ahead(&self) -> Option<u32> {
        let config = self.config.filter(|config| !config.outlived)?;
        let able = self.kind == HolderKind::Open && !self.no_ack && !self.stream && !self.reads;
        match config.credit {
            Credit::Prefetch(prefetch) if able && !self.set.is_local() => Some(prefetch),
            _ => None,
        }
    }
}

impl Connection {
    /// Messages came: in the line, or behind others that wait for their consumer's client.
    pub(super) fn comes(&mut self, set: SetId, delivery: Delivery, body: Option<Bytes>) {
        let consumer = delivery.consumer;
        let entry = self.consumers.all.get_mut(&consumer);
        let Some(entry) = entry.filter(|entry| entry.ahead.open) else {
            return self.work.push_back(Work::Deliver(set, delivery, body));
        };
        if entry.ahead.recalls.is_some() {
            return;
        }
        if !delivery.ahead && entry.ahead.waiting.is_empty() {
            return self.work.push_back(Work::Deliver(set, delivery, body));
        }
        entry.ahead.waiting.push_back((delivery, body));
        self.consumers
            .tires_at
            .get_or_insert_with(|| Instant::now() + PATIENCE);
        self.work.push_back(Work::Next(consumer));
    }

    /// Of what waits for a consumer, puts first in the line what its client may have now.
    pub(super) fn next_ahead(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let prefetch = entry.prefetch_ahead().map_or(0, u64::from);
        let room = prefetch.saturating_sub(entry.unsettled);
        if room == 0 {
            return;
        }
        let Some((mut delivery, body)) = entry.ahead.waiting.pop_front() else {
            return;
        };
        let count = u64::from(delivery.count).min(room);
        if let Some(rest) = delivery.from_no(delivery.first_no + count) {
            entry.ahead.waiting.push_front((rest, body.clone()));
            delivery.count -= rest.count;
        }
        let set = entry.set;
        self.work.push_front(Work::Next(consumer));
        self.work.push_front(Work::Deliver(set, delivery, body));
    }

    /// A client has done `count` messages of a consumer, and may have others.
    pub(super) fn goes_on(&mut self, consumer: ConsumerId, count: u64) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        let Some(prefetch) = entry.prefetch_ahead() else {
            return;
        };
        entry.ahead.did(count, Instant::now());
        entry.ahead.look_in = entry.ahead.look_in.checked_sub(1).unwrap_or(LOOK_AFTER);
        if entry.ahead.look_in == 0
            && let Some(handle) = self.node.cluster.set(entry.set)
        {
            entry.ahead.commit = (entry.ahead.commit + handle.outbox().latency().last) / 2;
        }
        if !entry.ahead.waiting.is_empty() {
            self.work.push_back(Work::Next(consumer));
        }
        let change = entry.ahead.change(prefetch);
        let Some(count) = change.filter(|_| entry.ahead.recalls.is_none()) else {
            return;
        };
        let (set, begins) = (entry.set, !entry.ahead.open);
        if begins && self.level() < ClusterLevel::FIFTH {
            return;
        }
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            (entry.ahead.allowed, entry.ahead.open) = (count, true);
        }
        self.consumers.quick = true;
        if let Some(handle) = self.node.cluster.set(set).filter(|_| begins) {
            // A set that does not know of this yet would not hear it.
            self.node.raise(handle);
        }
        self.push(set, &Command::Ahead { consumer, count });
    }

    /// Has taken back what a consumer was leased and its client was not sent. Nothing more comes ahead until the client has shown
    /// again that it is quick.
    pub(super) fn recall(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        if !entry.ahead.open || entry.ahead.recalls.is_some() {
            return;
        }
        let (set, mut first) = (entry.set, entry.next_no);
        if let Some((delivery, _)) = entry.ahead.waiting.front() {
            first = first.min(delivery.first_no);
        }
        entry.ahead.waiting.clear();
        self.work.retain(|work| match work {
            Work::Deliver(_, delivery, _) if delivery.consumer == consumer => {
                first = first.min(delivery.first_no);
                false
            }
            _ => true,
        });
        let recalls = self.push(set, &Command::Recall { consumer, first });
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            entry.next_no = first;
            (entry.ahead.allowed, entry.ahead.recalls) = (0, Some(recalls));
        }
    }

    /// As [`Self::recall`], for the consumers of a channel, or all.
    pub(super) fn recall_all(&mut self, channel: Option<ChannelId>) {
        if !self.consumers.quick {
            return;
        }
        let of_channel =
            |entry: &LocalConsumer| channel.is_none_or(|channel| entry.channel == channel);
        let quick = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| of_channel(entry));
        let quick: Vec<ConsumerId> = quick.map(|(consumer, _)| *consumer).collect();
        quick.into_iter().for_each(|consumer| self.recall(consumer));
    }

    /// The set has taken back what was recalled.
    pub(super) fn recalled(&mut self, consumer: ConsumerId) {
        if let Some(entry) = self.consumers.all.get_mut(&consumer) {
            (entry.ahead.open, entry.ahead.recalls) = (false, None);
        }
    }

    /// The set has applied so many of this node's commands, without telling what they did.
    pub(super) fn recalled_by(&mut self, consumer: ConsumerId, applied: u64) {
        let entry = self.consumers.all.get(&consumer);
        let recalls = entry.and_then(|entry| entry.ahead.recalls);
        if recalls.is_some_and(|recalls| recalls <= applied) {
            self.recalled(consumer);
        }
    }

    /// Recalls what clients have not come to in time.
    pub(super) fn tire(&mut self) {
        let now = Instant::now();
        let (mut tired, mut next) = (Vec::new(), None);
        for (consumer, entry) in &self.consumers.all {
            if entry.ahead.waiting.is_empty() {
                continue;
            }
            let until = entry.ahead.since.map_or(now, |since| since + PATIENCE);
            match until <= now {
                true => tired.push(*consumer),
                false => next = Some(next.map_or(until, |next: Instant| next.min(until))),
            }
        }
        self.consumers.tires_at = next;
        tired.into_iter().for_each(|consumer| self.recall(consumer));
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// What the set is told over `steps` messages that take their client so long each.
    fn told(ahead: &mut Ahead, prefetch: u32, pace: Duration, steps: u32) -> Vec<u32> {
        let mut now = ahead.since.unwrap_or_else(Instant::now);
        ahead.since = Some(now);
        let mut told = Vec::new();
        for _ in 0..steps {
            now += pace;
            ahead.did(1, now);
            if let Some(count) = ahead.change(prefetch) {
                ahead.allowed = count;
                told.push(count);
            }
        }
        told
    }

    #[test]
    fn a_quick_client_gets_as_much_as_it_does_in_a_few_milliseconds() {
        let mut ahead = Ahead {
            commit: Duration::from_micros(1250),
            ..Ahead::default()
        };
        let told_quick = told(&mut ahead, 1, Duration::from_micros(100), 100);
        assert!(told_quick.is_sorted(), "{told_quick:?}");
        assert!((25..=50).contains(&ahead.allowed), "{told_quick:?}");
        assert!(told_quick.len() < 8, "{told_quick:?}");
        // It begins to work for long: half, half, nothing.
        let told_slow = told(&mut ahead, 1, Duration::from_millis(20), 20);
        assert_eq!(told_slow.last(), Some(&0));
        assert!(told_slow.len() < 8, "{told_slow:?}");
        assert!(told(&mut ahead, 1, Duration::from_millis(20), 100).is_empty());
    }

    #[test]
    fn a_client_that_may_hold_many_gets_nothing_ahead() {
        let mut ahead = Ahead {
            commit: WORK_MAX,
            ..Ahead::default()
        };
        assert!(told(&mut ahead, 1000, Duration::from_micros(5), 1000).is_empty());
    }
}
