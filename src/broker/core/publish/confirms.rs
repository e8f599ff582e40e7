//! Tracks the publishes that wait for their outcome, for a connection, an HTTP request or the forwarder.
//!
//! There is one deque per set, in sequence order. When the pipe has been applied up to a number, all publishes up to it are confirmed.
//! Consecutive publishes of one channel in one batch share an item, so a streaming publisher costs one item per batch. Rejected publishes
//! are looked up by sequence number, so many rejections do not slow each other down.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;

use leveret_base::{ChannelId, HashMap, SetId};
use leveret_control::{Cluster, Event, Pushed, ReroutedPublish};
use leveret_queue::set::Refusal;

/// The result of a publish. For one that went to several broker sets, the greatest value counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PublishResult {
    /// All its queues have been deleted.
    Dropped,
    Stored,
    /// A queue has refused it, because it has a message with the same key.
    Duplicate,
    /// A queue has refused it. It is named if it is known to be full.
    Refused(Option<leveret_base::QueueId>),
    /// It was not stored, because it was routed to a partition that takes no publishes.
    Misrouted,
    /// The reply was lost, or the broker set lost its quorum. The message may have been stored.
    Unknown,
}

/// The result of consecutive publishes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfirmOutcome {
    pub channel: ChannelId,
    /// Their numbers on the channel.
    pub numbers: RangeInclusive<u64>,
    pub result: PublishResult,
}

#[derive(Debug)]
struct PendingRun {
    /// `None` once the channel is closed.
    channel: Option<ChannelId>,
    first_seq: u64,
    last_seq: u64,
    batch: u64,
    first_number: u64,
    shared: bool,
    needs_queue: bool,
}

/// The publishes that wait in the pipe to one set.
#[derive(Debug)]
struct PendingInSet {
    set: SetId,
    items: VecDeque<PendingRun>,
    /// The publishes that were not stored, by sequence number, until their batch is reported as applied.
    failed: BTreeMap<u64, PublishResult>,
}

/// The unconfirmed publishes of one connection.
#[derive(Debug, Default)]
pub(crate) struct PendingConfirms {
    sets: Vec<PendingInSet>,
    /// For each publish to several sets: the number of outstanding results, and the result so far.
    shared: SharedResults,
    /// Whether the next publishes can have the result [`PublishResult::Dropped`]. Otherwise that counts as stored.
    pub needs_queue: bool,
}

type SharedResults = HashMap<(ChannelId, u64), (usize, PublishResult)>;

/// Counts one result of a publish to several sets. If it was the last, returns the result of the whole publish.
fn add_shared_result(
    shared: &mut SharedResults,
    publish: (ChannelId, u64),
    result: PublishResult,
) -> Option<PublishResult> {
    let (remaining, worst) = shared.get_mut(&publish)?;
    *remaining -= 1;
    *worst = result.max(*worst);
    if *remaining > 0 {
        return None;
    }
    shared.remove(&publish).map(|(_, worst)| worst)
}

impl PendingConfirms {
    /// Handles an event from the publisher's mailbox, and reports the outcomes that it decides. A publish follows its queue to another
    /// broker set. If its outcome is then unknown, it is withdrawn, because the publisher will send it again.
    #[inline]
    pub fn handle(&mut self, cluster: &Cluster, event: &Event, report: impl FnMut(ConfirmOutcome)) {
        match *event {
            Event::Applied(set, seq) => self.applied(set, seq, report),
            Event::Refused(set, seq, why) => self.refused(set, seq, why),
            Event::OutcomeUnknown(set, seq) => self.fail_up_to(set, seq),
            Event::Rerouted(set, ref publishes) => {
                let unknown = self.reroute(set, publishes, report);
                if let Some(handle) = cluster.set(set) {
                    handle.outbox().abandon(unknown);
                }
            }
            _ => {}
        }
    }

    /// Withdraws the unconfirmed publishes, unless their broker sets have already taken them.
    pub fn withdraw(&self, cluster: &Cluster) {
        for (set, seqs) in self.unconfirmed() {
            if let Some(handle) = cluster.set(set) {
                handle.outbox().abandon(seqs);
            }
        }
    }

    /// Records that a publish needs results from `sets` sets.
    pub fn expect_sets(&mut self, channel: ChannelId, number: u64, sets: usize) {
        self.shared
            .insert((channel, number), (sets, PublishResult::Dropped));
    }

    /// Records a publish that waits for `pushed` to be applied in `set`.
    #[inline]
    pub fn add(
        &mut self,
        set: SetId,
        pushed: Pushed,
        channel: ChannelId,
        number: u64,
        shared: bool,
    ) {
        let index = match self.sets.iter().position(|known| known.set == set) {
            Some(index) => index,
            None => {
                self.sets.push(PendingInSet {
                    set,
                    items: VecDeque::new(),
                    failed: BTreeMap::new(),
                });
                self.sets.len() - 1
            }
        };
        let Some(PendingInSet { items, .. }) = self.sets.get_mut(index) else {
            return;
        };
        if let Some(last) = items.back_mut() {
            let count = last.last_seq - last.first_seq + 1;
            if last.channel == Some(channel)
                && last.batch == pushed.batch
                && last.last_seq + 1 == pushed.seq
                && last.first_number + count == number
                && !last.shared
                && !shared
                && last.needs_queue == self.needs_queue
            {
                last.last_seq = pushed.seq;
                return;
            }
        }
        items.push_back(PendingRun {
            channel: Some(channel),
            first_seq: pushed.seq,
            last_seq: pushed.seq,
            batch: pushed.batch,
            first_number: number,
            shared,
            needs_queue: self.needs_queue,
        });
    }

    /// Marks the publish at `seq` as rejected. [`Self::applied`] reports its outcome.
    fn refused(&mut self, set: SetId, seq: u64, why: Refusal) {
        let result = match why {
            Refusal::ByQueue => PublishResult::Refused(None),
            Refusal::Duplicate => PublishResult::Duplicate,
            Refusal::Misrouted => PublishResult::Misrouted,
            Refusal::Full(queue) => PublishResult::Refused(Some(queue)),
            Refusal::Deleted => PublishResult::Dropped,
        };
        if let Some(waiting) = self.pending_in(set) {
            // A publish to several queues of the set may be refused for both reasons.
            let worst = waiting.failed.entry(seq).or_insert(result);
            *worst = result.max(*worst);
        }
    }

    fn pending_in(&mut self, set: SetId) -> Option<&mut PendingInSet> {
        self.sets.iter_mut().find(|known| known.set == set)
    }

    /// Notes that the results of all publishes to `set` up to `seq` will never arrive.
    fn fail_up_to(&mut self, set: SetId, seq: u64) {
        let Some(PendingInSet { items, failed, .. }) = self.pending_in(set) else {
            return;
        };
        let lost = items.iter().take_while(|item| item.last_seq <= seq);
        let lost = lost.flat_map(|item| item.first_seq..=item.last_seq);
        failed.extend(lost.map(|seq| (seq, PublishResult::Unknown)));
    }

    /// Reports, in order, the outcomes that are decided now that the pipe to `set` is applied up to `seq`.
    fn applied(&mut self, set: SetId, seq: u64, mut on_outcome: impl FnMut(ConfirmOutcome)) {
        let waiting = self.sets.iter_mut().find(|known| known.set == set);
        let Some(PendingInSet { items, failed, .. }) = waiting else {
            return;
        };
        while items.front().is_some_and(|item| item.last_seq <= seq) {
            let Some(item) = items.pop_front() else { break };
            let Some(channel) = item.channel else {
                continue;
            };
            if failed.is_empty() && !item.shared {
                on_outcome(ConfirmOutcome {
                    channel,
                    numbers: item.first_number
                        ..=item.first_number + (item.last_seq - item.first_seq),
                    result: PublishResult::Stored,
                });
                continue;
            }
            for (offset, at) in (item.first_seq..=item.last_seq).enumerate() {
                let number = item.first_number + offset as u64;
                let mut result = failed.remove(&at).unwrap_or(PublishResult::Stored);
                if item.shared {
                    let Some(of_all) =
                        add_shared_result(&mut self.shared, (channel, number), result)
                    else {
                        continue;
                    };
                    result = of_all;
                }
                if !item.needs_queue {
                    result = result.max(PublishResult::Stored);
                }
                on_outcome(ConfirmOutcome {
                    channel,
                    numbers: number..=number,
                    result,
                });
            }
        }
        // Drop the rejections of publishes that need no confirm.
        while failed.first_key_value().is_some_and(|(at, _)| *at <= seq) {
            failed.pop_first();
        }
    }

    /// Makes publishes to `set` wait for their new positions. Reports those whose outcome is unknown, and returns their
    /// sequence numbers.
    fn reroute(
        &mut self,
        set: SetId,
        publishes: &[ReroutedPublish],
        mut on_outcome: impl FnMut(ConfirmOutcome),
    ) -> Vec<u64> {
        let items = self
            .pending_in(set)
            .map(|waiting| std::mem::take(&mut waiting.items));
        let (mut failed, next_needs_queue) = (Vec::new(), self.needs_queue);
        for item in items.unwrap_or_default() {
            self.needs_queue = item.needs_queue;
            let Some(channel) = item.channel else {
                continue;
            };
            for (seq, number) in (item.first_seq..=item.last_seq).zip(item.first_number..) {
                let Ok(at) = publishes.binary_search_by_key(&seq, |publish| publish.seq) else {
                    self.add(
                        set,
                        Pushed {
                            seq,
                            batch: item.batch,
                        },
                        channel,
                        number,
                        item.shared,
                    );
                    continue;
                };
                let to = &publishes[at].to;
                if to.is_empty() {
                    failed.push(seq);
                    // The results from other sets cannot change this outcome.
                    if !item.shared || self.shared.remove(&(channel, number)).is_some() {
                        on_outcome(ConfirmOutcome {
                            channel,
                            numbers: number..=number,
                            result: PublishResult::Unknown,
                        });
                    }
                    continue;
                }
                match self.shared.get_mut(&(channel, number)) {
                    Some((remaining, _)) if item.shared => *remaining += to.len() - 1,
                    _ if !item.shared && to.len() > 1 => {
                        self.expect_sets(channel, number, to.len())
                    }
                    _ => {}
                }
                for (set, pushed) in to {
                    self.add(*set, *pushed, channel, number, item.shared || to.len() > 1);
                }
            }
        }
        self.needs_queue = next_needs_queue;
        // The connection may have published to the new sets since the publishes were appended there.
        for waiting in &mut self.sets {
            waiting
                .items
                .make_contiguous()
                .sort_by_key(|item| item.first_seq);
        }
        failed
    }

    /// Returns the sequence numbers of the unconfirmed publishes, by set.
    pub fn unconfirmed(&self) -> impl Iterator<Item = (SetId, impl Iterator<Item = u64>)> {
        let waiting = self.sets.iter().filter(|waiting| !waiting.items.is_empty());
        waiting.map(|waiting| {
            (
                waiting.set,
                waiting
                    .items
                    .iter()
                    .flat_map(|item| item.first_seq..=item.last_seq),
            )
        })
    }

    /// Returns the numbers of the unconfirmed publishes. One that went to several sets may be listed more than once.
    pub fn unconfirmed_numbers(&self) -> impl Iterator<Item = u64> {
        let items = self.sets.iter().flat_map(|waiting| &waiting.items);
        items.flat_map(|item| {
            item.first_number..=item.first_number + (item.last_seq - item.first_seq)
        })
    }

    /// Returns the number of the unconfirmed publish at `seq` in the pipe to `set`.
    pub fn number_at(&self, set: SetId, seq: u64) -> Option<u64> {
        let items = &self.sets.iter().find(|waiting| waiting.set == set)?.items;
        let item = items.get(items.partition_point(|item| item.last_seq < seq))?;
        Some(item.first_number + seq.checked_sub(item.first_seq)?)
    }

    /// Returns whether a publish to `set` is unconfirmed.
    pub fn waits_for(&self, set: SetId) -> bool {
        let mut sets = self.sets.iter();
        sets.any(|waiting| waiting.set == set && !waiting.items.is_empty())
    }

    /// Returns whether every publish has its outcome.
    pub fn is_empty(&self) -> bool {
        self.sets.iter().all(|waiting| waiting.items.is_empty())
    }

    /// Discards the pending confirms of a closed channel, so that a new channel with its number does not get them.
    pub fn forget(&mut self, channel: ChannelId) {
        for item in self.sets.iter_mut().flat_map(|waiting| &mut waiting.items) {
            if item.channel == Some(channel) {
                item.channel = None;
            }
        }
        self.shared
            .retain(|(pending_channel, _), _| *pending_channel != channel);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const SET: SetId = SetId(1);
    const OTHER: SetId = SetId(2);
    const ONE: ChannelId = ChannelId(1);

    fn pushed(seq: u64, batch: u64) -> Pushed {
        Pushed { seq, batch }
    }

    fn settle(confirms: &mut PendingConfirms, set: SetId, seq: u64) -> Vec<(u64, bool)> {
        let mut out = Vec::new();
        confirms.applied(set, seq, |v| {
            out.extend(
                v.numbers
                    .map(|number| (number, v.result == PublishResult::Stored)),
            )
        });
        out
    }

    #[test]
    fn a_batch_confirms_what_it_carried_and_nothing_later() {
        let mut confirms = PendingConfirms::default();
        for number in 1..=3 {
            confirms.add(SET, pushed(10 + number, 1), ONE, number, false);
        }
        confirms.add(SET, pushed(20, 2), ONE, 4, false);
        assert_eq!(
            settle(&mut confirms, SET, 13),
            [(1, true), (2, true), (3, true)]
        );
        assert_eq!(settle(&mut confirms, SET, 13), []);
        assert_eq!(settle(&mut confirms, SET, 20), [(4, true)]);
    }

    #[test]
    fn rerouted_publishes_wait_for_their_new_positions() {
        let mut confirms = PendingConfirms::default();
        for number in 1..=4 {
            confirms.add(SET, pushed(number, 1), ONE, number, false);
        }
        confirms.add(OTHER, pushed(9, 2), ONE, 5, false);
        let rerouted = [
            (1, vec![]),
            (2, vec![(OTHER, pushed(7, 1))]),
            (3, vec![(OTHER, pushed(8, 1)), (SET, pushed(3, 1))]),
        ];
        let mut unknown = Vec::new();
        let failed = confirms.reroute(
            SET,
            &rerouted.map(|(seq, to)| ReroutedPublish { seq, to }),
            |outcome| {
                unknown.push((outcome.numbers, outcome.result));
            },
        );
        assert_eq!(
            (failed, unknown),
            (vec![1], vec![(1..=1, PublishResult::Unknown)])
        );
        assert_eq!(settle(&mut confirms, OTHER, 8), [(2, true)]);
        assert_eq!(settle(&mut confirms, OTHER, 9), [(5, true)]);
        assert_eq!(settle(&mut confirms, SET, 4), [(3, true), (4, true)]);
        assert!(confirms.is_empty());
    }

    #[test]
    fn a_refused_publish_is_the_only_one_refused() {
        let mut confirms = PendingConfirms::default();
        for number in 1..=3 {
            confirms.add(SET, pushed(number, 1), ONE, number, false);
        }
        confirms.refused(SET, 2, Refusal::ByQueue);
        assert_eq!(
            settle(&mut confirms, SET, 3),
            [(1, true), (2, false), (3, true)]
        );
        assert!(confirms.sets[0].failed.is_empty());
    }

    #[test]
    fn a_publish_to_two_sets_waits_for_both_and_one_refusal_refuses_it() {
        let mut confirms = PendingConfirms::default();
        confirms.expect_sets(ONE, 1, 2);
        confirms.add(SET, pushed(1, 1), ONE, 1, true);
        confirms.add(OTHER, pushed(9, 4), ONE, 1, true);
        confirms.refused(OTHER, 9, Refusal::ByQueue);
        assert_eq!(settle(&mut confirms, OTHER, 9), []);
        assert_eq!(settle(&mut confirms, SET, 1), [(1, false)]);
    }

    #[test]
    fn a_lost_reply_is_not_a_refusal() {
        let (mut confirms, mut results) = (PendingConfirms::default(), Vec::new());
        for number in 1..=2 {
            confirms.add(SET, pushed(number, number), ONE, number, false);
        }
        confirms.fail_up_to(SET, 1);
        confirms.refused(SET, 2, Refusal::ByQueue);
        confirms.applied(SET, 2, |outcome| results.push(outcome.result));
        assert_eq!(
            results,
            [PublishResult::Unknown, PublishResult::Refused(None)]
        );
    }

    #[test]
    fn a_full_queue_does_not_hide_that_another_one_has_moved() {
        let (mut confirms, mut results) = (PendingConfirms::default(), Vec::new());
        confirms.add(SET, pushed(1, 1), ONE, 1, false);
        confirms.refused(SET, 1, Refusal::Misrouted);
        confirms.refused(SET, 1, Refusal::ByQueue);
        confirms.applied(SET, 1, |outcome| results.push(outcome.result));
        assert_eq!(results, [PublishResult::Misrouted]);
    }

    #[test]
    fn closed_channel_gets_no_confirm_after_its_number_is_reused() {
        let mut confirms = PendingConfirms::default();
        confirms.add(SET, pushed(1, 1), ONE, 1, false);
        confirms.forget(ONE);
        confirms.add(SET, pushed(2, 1), ONE, 1, false);
        assert_eq!(settle(&mut confirms, SET, 2), [(1, true)]);
    }

    #[test]
    fn publish_that_needs_a_queue_fails_only_if_all_its_queues_are_deleted() {
        for (needs_queue, deleted, is_confirmed) in
            [(true, 2, false), (true, 1, true), (false, 2, true)]
        {
            let mut confirms = PendingConfirms {
                needs_queue,
                ..PendingConfirms::default()
            };
            confirms.expect_sets(ONE, 1, 2);
            for set in [SET, OTHER] {
                confirms.add(set, pushed(1, 1), ONE, 1, true);
            }
            confirms.needs_queue = !needs_queue;
            for set in &[SET, OTHER][..deleted] {
                confirms.refused(*set, 1, Refusal::Deleted);
            }
            assert_eq!(settle(&mut confirms, SET, 1), []);
            assert_eq!(settle(&mut confirms, OTHER, 1), [(1, is_confirmed)]);
        }
    }
}
