//! Publishes a routed dead letter to its target queues, and combines their results.

use tokio::sync::oneshot;

use leveret_base::{ChannelId, Feature, QueueId, SetId};
use leveret_queue::batch::{MessageFlags, MessageParts};
use leveret_queue::set::{Command, Reply};

use super::dead_letter_routing::OutgoingLetter;
use super::dead_letter_tracker::DeadLetterKey;
use super::{Worker, target_check};
use crate::publish::confirms::PublishResult;
use crate::publish::publisher::ConfirmTicket;
use crate::publish::routes::split_by;

/// The maximum number of queues of a checked publish, whose checks must fit in its batch.
const CHECKED_QUEUES_MAX: usize = 1024;

/// One publish of a dead letter.
#[derive(Debug)]
pub(super) struct SentPublish {
    key: DeadLetterKey,
    set: SetId,
    to: Vec<QueueId>,
    /// The reply to each queue's [check](target_check), if they were checked.
    checks: Vec<oneshot::Receiver<Reply>>,
}

impl Worker {
    /// Publishes once per set, or once per queue if each queue's result matters. Returns the number of publishes.
    pub(super) fn publish(
        &mut self,
        key: DeadLetterKey,
        letter: &OutgoingLetter,
        retains: bool,
    ) -> usize {
        let parts = MessageParts {
            flags: MessageFlags {
                dead_lettered: !letter.is_after_delay,
                rekeyed: letter.rekeyed,
                traced: letter.message.flags.traced,
            },
            exchange: &letter.exchange,
            routing_key: &letter.routing_key,
            bcc_keys: &letter.message.bcc_keys,
            properties: &letter.properties.0,
            body: std::slice::from_ref(&letter.message.body),
        };

        letter
            .trace
            .iter()
            .for_each(|trace| trace.record(&self.node));
        let (level, needs_each) = (self.node.level(), retains && !letter.is_after_delay);
        let is_checked = needs_each || !level.has(Feature::ReportsOfMissedQueues);
        let queues_max = match (needs_each || self.retained.is_retry(key), is_checked) {
            (true, _) => 1,
            (false, true) => CHECKED_QUEUES_MAX,
            (false, false) => usize::MAX,
        };
        let mut count = 0;
        let by_cache = letter
            .options
            .identity
            .cached
            .map(|_| split_by(&letter.sets, |queue| letter.keys.caches.get(queue)));
        for (set, queues) in by_cache.as_ref().unwrap_or(&letter.sets) {
            let mut options = letter.options;
            letter
                .keys
                .select_cache(&mut options.identity, &letter.properties, queues);
            let (set, Some(handle)) = (*set, self.node.cluster.set(*set)) else {
                continue;
            };
            for to in queues.chunks(queues_max) {
                let mut to = to.to_vec();
                to.retain(|queue| !self.retained.was_accepted_by(key, *queue));
                if to.is_empty() {
                    continue;
                }
                let checked = to.iter().filter(|_| is_checked);
                let requests: Vec<_> = checked
                    .map(|queue| target_check::request(level, *queue))
                    .collect();
                let (checks, pushed) = handle.outbox().request_and_publish(
                    &self.context.mailbox,
                    &requests,
                    &to,
                    options,
                    &parts,
                );
                self.last_number += 1;
                let ticket = ConfirmTicket::new(ChannelId(0), self.last_number);
                self.context.publisher.track(set, pushed, Some(ticket));
                self.context.mark_for_flush(set);
                self.sent.insert(
                    ticket.number,
                    SentPublish {
                        key,
                        set,
                        to,
                        checks,
                    },
                );
                *self.sent_per_set.entry(set).or_default() += 1;
                count += 1;
            }
        }
        self.context.flush_commands();
        count
    }

    pub(super) fn finish_publish(&mut self, number: u64, reported: PublishResult) {
        let Some(SentPublish {
            key,
            set,
            mut to,
            checks,
        }) = self.sent.remove(&number)
        else {
            return;
        };
        self.sent_per_set.entry(set).and_modify(|count| *count -= 1);
        let (mut checks, count) = (checks.into_iter(), to.len());
        to.retain(|_| {
            checks
                .next()
                .is_none_or(|reply| !target_check::is_misrouted(reported, reply))
        });
        // The result for the queues that are left.
        let is_refused = matches!(reported, PublishResult::Refused(_)) && !to.is_empty();
        let result = match is_refused && self.delayed.on_refused(&self.node, key.1, &to) {
            true => PublishResult::Stored,
            false => reported,
        };
        let Some(flight) = self.in_flight.get_mut(&key) else {
            return;
        };
        flight.remaining -= 1;
        flight.result = flight.result.max(result);
        if to.len() < count {
            flight.result = flight.result.max(PublishResult::Misrouted);
        }
        let (retained, may_be_retried) = (
            flight.retains,
            flight.remaining > 0 || flight.result != PublishResult::Stored,
        );
        let is_finished = flight.remaining == 0;
        let is_settled = match result {
            PublishResult::Stored | PublishResult::Duplicate => true,
            PublishResult::Unknown | PublishResult::Dropped => false,
            // No check shows which queue was missed.
            PublishResult::Misrouted if to.len() == count => false,
            // Each queue that is left has stored it or refused it.
            PublishResult::Refused(_) | PublishResult::Misrouted => {
                !self.keeps_refused(key, retained)
            }
        };
        if is_settled && may_be_retried {
            for queue in to {
                self.retained.mark_accepted(key, queue);
            }
        }
        if is_finished && let Some(flight) = self.in_flight.remove(&key) {
            self.finish_letter(key, &flight);
            self.record_acceptances(key);
        }
    }

    /// Tells the state machine which targets have a dead letter that will be retried, because another leader or broker set may do that.
    fn record_acceptances(&mut self, key @ (set, queue, id): DeadLetterKey) {
        let targets = self.retained.take_unrecorded(key);
        if !targets.is_empty() && self.node.has(Feature::DeadLetterAcceptances) {
            for &target in targets {
                self.context
                    .push(set, &Command::DeadLetterAccepted { queue, id, target });
            }
            self.context.flush_commands();
        }
    }
}
