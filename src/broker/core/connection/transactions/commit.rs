//! Takes a commit through its steps, and answers it.

use std::collections::BTreeSet;
use std::sync::Arc;

use leveret_base::{BrokerError, ChannelId, ErrorCause, ErrorCode, Feature, QueueId, SetId};
use leveret_client::{ChannelAnswer, ChannelRequest, PublishRequest, Settlement};
use leveret_control::LeaseStatus;
use leveret_queue::set::{Command, CommitRefusal, CommittedNumbers, KeyRole};
use leveret_trace::Uid;

use super::PlacedRoutes;
use super::decision::Undecided;
use super::plan::{CommitParts, removes_messages};
use crate::connection::Connection;
use crate::connection::publisher::handle_unroutable;
use crate::consume::LeasePlace;
use crate::forward::committed;
use crate::publish::confirms::PublishResult;
use crate::publish::message::MessageRef;
use crate::publish::outgoing::TransactionPublish;
use crate::work::CommitProgress;

/// The step that a commit waits for.
pub(super) enum CommitStage {
    /// The checks in other broker sets. The request is then run again, because queues may have moved meanwhile.
    Checking(Vec<PublishRequest>, Vec<Settlement>),
    /// That second run.
    Checked,
    /// The decision. The request is kept in case it must be run again.
    Deciding(Box<AfterDecision>, Vec<PublishRequest>),
    Completing,
}

/// The work that remains if a transaction takes effect.
#[derive(Default)]
pub(super) struct AfterDecision {
    deciding_set: Option<SetId>,
    /// Each with whether the decision applies it.
    settlements: Vec<(Settlement, bool)>,
    /// The publishes, which the wait for the decision shares.
    publishes: Arc<Vec<TransactionPublish>>,
    /// The direct replies and the messages without a queue, each with whether it has none.
    unqueued: Vec<(PublishRequest, bool)>,
    traced: Vec<Uid>,
}

impl Connection {
    /// Begins a commit along these routes, which are at least as new as this version of the placement. The caller holds the topology's
    /// `publishing` guard.
    pub(in crate::connection) fn begin_commit(
        &mut self,
        channel: ChannelId,
        (routes, placed_in): (&PlacedRoutes, u64),
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    ) {
        let (node, io) = (Arc::clone(&self.io.node), &mut self.io);
        let is_link = self.publisher.is_link;
        // A link's message is settled by its other queues.
        if routes
            .iter()
            .any(|(route, _)| !route.limits.is_complete() && (!is_link || route.unroutable))
        {
            return self.answer_commit(channel, Err(refused()));
        }
        let (mut parts, mut places) = (
            CommitParts::default(),
            Vec::with_capacity(settlements.len()),
        );
        for settlement in &settlements {
            places.push(match self.receivers.locate(&node, settlement) {
                LeasePlace::Set(set, leases) => {
                    parts.of(set).settlements.push(leases);
                    Some((set, removes_messages(&leases)))
                }
                LeasePlace::Ended => {
                    return self.answer_commit(channel, Err(lease_ended(None)));
                }
                LeasePlace::Nowhere => None,
            });
        }
        if is_link {
            io.context.key_role = KeyRole::Forwarded;
        }
        let each_route = || {
            routes
                .iter()
                .flat_map(|(route, count)| std::iter::repeat_n(route, *count))
        };
        let plans = publishes
            .iter()
            .zip(each_route())
            .map(|(publish, route)| io.context.plan(&MessageRef::from(publish), route));
        let plans: Vec<_> = plans.collect();
        for (publish, plan) in publishes.iter().zip(&plans) {
            parts.add_publish(&node, publish, plan);
        }
        let needs_queues = self.lease != LeaseStatus::Held;
        parts.require_queues(needs_queues);
        let deciding = parts.take_deciding();
        let settled_later: BTreeSet<QueueId> = parts.settlements().map(|one| one.queue).collect();
        let further = match node.has(Feature::PreparedSettlements) {
            true => parts.take_prepared(),
            false => Vec::new(),
        };
        let is_checked = self
            .transactions
            .commits
            .get(&channel)
            .is_some_and(|commit| matches!(commit.stage, CommitStage::Checked));
        if !is_checked && let Some(check) = parts.check(&node) {
            drop(plans);
            return self.transactions.run_step(
                io,
                channel,
                CommitStage::Checking(publishes, settlements),
                check,
            );
        }

        let deciding_set = deciding.as_ref().map(|(set, _)| *set);
        let is_applied = places.into_iter().map(|place| {
            place.is_some_and(|(set, removes)| {
                Some(set) == deciding_set || (removes && further.iter().any(|(one, _)| *one == set))
            })
        });
        let settlements = settlements.into_iter().zip(is_applied).collect();
        let mut after = Box::new(AfterDecision {
            deciding_set,
            settlements,
            ..AfterDecision::default()
        });
        let mut all = Vec::with_capacity(publishes.len());
        for ((publish, plan), route) in publishes.iter().zip(&plans).zip(each_route()) {
            io.context.tally.received(channel, publish.body.size, false);
            after
                .traced
                .extend(io.context.add_to_commit(channel, publish, plan, &mut all));
            if route.unroutable || MessageRef::from(publish).is_reply() {
                after.unqueued.push((publish.clone(), route.unroutable));
            }
        }
        drop(plans);
        exempt_retries_from_leased_keys(&mut all, &settled_later);
        match deciding.map(|(set, conditions)| (node.cluster.set(set).cloned(), conditions)) {
            Some((Some(handle), conditions)) => {
                after.publishes = Arc::new(all);
                let bytes = publishes.iter().map(|publish| publish.body.size).sum();
                let undecided = Undecided {
                    _memory: node.memory.waiting.charge(bytes),
                    node,
                    mailbox: Arc::clone(&io.context.mailbox),
                    handle,
                    conditions,
                    further,
                    publishes: Arc::clone(&after.publishes),
                    placed_in,
                };
                let (stage, turn) = (
                    CommitStage::Deciding(after, publishes),
                    undecided.try_turn(),
                );
                let is_brief = turn.is_some();
                let step = self
                    .transactions
                    .begin_step(channel, stage, undecided.decide(turn));
                // A suspended connection polls nothing, and must keep neither prepared leases nor other commits waiting.
                match is_brief {
                    true => io.tasks.wait_for(step),
                    false => io.tasks.spawn(step),
                }
            }
            Some((None, _)) => self.answer_commit(channel, Err(interrupted())),
            None => {
                self.transactions.run_step(
                    io,
                    channel,
                    CommitStage::Deciding(after, Vec::new()),
                    async move {
                        let failed = committed::send(&node, all, needs_queues).await;
                        if failed.is_empty() {
                            CommitProgress::Decided(Vec::new())
                        } else if failed
                            .iter()
                            .all(|(_, result)| *result == PublishResult::Unknown)
                        {
                            CommitProgress::Unknown
                        } else {
                            // This path does not find out which queue has refused, or why.
                            CommitProgress::Refused(CommitRefusal::Full(QueueId(0)))
                        }
                    },
                )
            }
        }
    }

    pub(in crate::connection) fn settle_and_wait(
        &mut self,
        channel: ChannelId,
        settlements: Vec<Settlement>,
    ) {
        let settlements = settlements
            .into_iter()
            .map(|settlement| (settlement, false))
            .collect();
        self.complete_commit(
            channel,
            AfterDecision {
                settlements,
                ..AfterDecision::default()
            },
            Vec::new(),
        );
    }

    pub(in crate::connection) fn on_commit_progress(
        &mut self,
        channel: ChannelId,
        number: u64,
        progress: CommitProgress,
    ) {
        let Some(commit) = self
            .transactions
            .commits
            .get_mut(&channel)
            .filter(|commit| commit.number == number)
        else {
            return;
        };
        let result = match (
            std::mem::replace(&mut commit.stage, CommitStage::Checked),
            progress,
        ) {
            (CommitStage::Checking(publishes, settlements), CommitProgress::Checked) => {
                return self.repeat_commit(channel, publishes, settlements);
            }
            (CommitStage::Deciding(after, publishes), CommitProgress::Outdated) => {
                // The queues must be checked again in their new places.
                self.transactions.commits.remove(&channel);
                let settlements = after.settlements.into_iter().map(|(one, _)| one);
                return self.repeat_commit(channel, publishes, settlements.collect());
            }
            (CommitStage::Deciding(after, _), CommitProgress::Decided(numbers)) => {
                return self.complete_commit(channel, *after, numbers);
            }
            (stage, CommitProgress::Refused(why)) => {
                if let CommitStage::Deciding(after, _) = stage {
                    after
                        .traced
                        .iter()
                        .for_each(|uid| self.io.context.record_refusal(uid, "transaction failed"));
                }
                Err(match why {
                    CommitRefusal::Full(_) => refused(),
                    CommitRefusal::LeaseEnded(queue) => {
                        lease_ended(self.io.node.record_of(queue).map(|record| record.title()))
                    }
                    CommitRefusal::Misrouted(_)
                    | CommitRefusal::WouldOvertake(_)
                    | CommitRefusal::Incomplete => interrupted(),
                })
            }
            (_, CommitProgress::Complete) => Ok(()),
            _ => Err(outcome_unknown()),
        };
        self.answer_commit(channel, result);
    }

    fn repeat_commit(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    ) {
        let node = Arc::clone(&self.io.node);
        self.request(
            &node,
            channel,
            ChannelRequest::Commit {
                publishes,
                settlements,
            },
        );
    }

    /// Sends what follows the decision, and answers the commit when its broker sets have applied that.
    fn complete_commit(
        &mut self,
        channel: ChannelId,
        after: AfterDecision,
        numbers: Vec<CommittedNumbers>,
    ) {
        let (node, io, mut sets) = (Arc::clone(&self.io.node), &mut self.io, Vec::new());
        for (settlement, is_applied) in &after.settlements {
            if !is_applied
                && let Some(set) = self.receivers.set_of(settlement.consumer)
                && !sets.contains(&set)
            {
                sets.push(set);
            }
            self.receivers.settle_one(io, settlement, *is_applied);
        }
        for (publish, is_unroutable) in &after.unqueued {
            if !io.context.reply_to_requester(&MessageRef::from(publish)) && *is_unroutable {
                handle_unroutable(io, channel, publish);
            }
        }
        let AfterDecision {
            deciding_set,
            publishes,
            ..
        } = after;
        let mut publishes = Arc::unwrap_or_clone(publishes);
        publishes.retain(|publish| Some(publish.envelope.set) != deciding_set);
        if sets.is_empty() && publishes.is_empty() {
            return self.answer_commit(channel, Ok(()));
        }
        let barriers: Vec<_> = sets
            .into_iter()
            .filter_map(|set| io.send_request(set, &Command::BARRIER))
            .collect();
        self.transactions
            .run_step(io, channel, CommitStage::Completing, async move {
                let mut is_complete = true;
                if let Some(set) = deciding_set.filter(|_| !publishes.is_empty()) {
                    is_complete = committed::complete(&node, set, &numbers, publishes).await;
                }
                // The loss of a settlement that only follows a durable decision does not undo that.
                let is_durable = deciding_set.is_some_and(|set| !set.is_local());
                for barrier in barriers {
                    is_complete &= barrier.reply().await.is_ok() || is_durable;
                }
                match is_complete {
                    true => CommitProgress::Complete,
                    false => CommitProgress::Unknown,
                }
            });
    }

    fn answer_commit(&mut self, channel: ChannelId, result: Result<(), BrokerError>) {
        self.transactions.forget(channel);
        self.io.frontend.answer_channel(
            channel,
            result.map_or_else(ChannelAnswer::Failed, |()| ChannelAnswer::Done),
        );
    }
}

/// Keeps a retry from counting as a duplicate of its original, if that is settled in a further set. The forwarder may be first there.
fn exempt_retries_from_leased_keys(
    publishes: &mut [TransactionPublish],
    settled: &BTreeSet<QueueId>,
) {
    for TransactionPublish { envelope, .. } in publishes {
        if let Some(key) = &mut envelope.options.identity.message_key
            && envelope.queues.iter().any(|queue| settled.contains(queue))
        {
            key.role = KeyRole::Forwarded;
        }
    }
}

fn failure(text: impl Into<String>) -> BrokerError {
    BrokerError::new(ErrorCode::PreconditionFailed, text)
}

/// The text is RabbitMQ's, although nothing of the transaction has taken effect.
fn refused() -> BrokerError {
    failure("partial tx completion").caused_by(ErrorCause::CommitRefused)
}

fn outcome_unknown() -> BrokerError {
    failure("partial tx completion: the outcome of the commit is unknown")
        .caused_by(ErrorCause::CommitOutcomeUnknown)
}

fn lease_ended(queue: Option<String>) -> BrokerError {
    let from = queue
        .map(|title| format!(" from {title}"))
        .unwrap_or_default();
    failure(format!(
        "the transaction was rolled back, because the lease of a delivery{from} has ended"
    ))
}

fn interrupted() -> BrokerError {
    failure(
        "the transaction was rolled back, because one of its queues has moved or was unreachable",
    )
}
