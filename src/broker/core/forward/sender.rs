//! Appends messages that the broker has already accepted to the outboxes of their queues, and collects the results.

use std::sync::Arc;

use leveret_base::{ChannelId, QueueId, SetId};
use leveret_control::{Mailbox, Pushed, SetHandle};
use leveret_queue::batch::{MessageParts, PublishOptions};
use leveret_queue::set::{Command, ForwardedPublish, PublishIdentity};
use leveret_topology::Topology;
use leveret_topology::route::QueueTarget;

use crate::node::Broker;
use crate::publish::confirms::PublishResult;
use crate::publish::own_messages::choose_partitions;
use crate::publish::publish_options::partition_selector;
use crate::publish::publisher::{ConfirmTicket, Publisher};

/// Returns the partition of each queue that a message goes to now, and leaves out deleted queues. A repeat must reach the partition that
/// knows its number, so the choice is the `preferred` set if it can be, and otherwise depends only on the message and that queue.
pub(super) fn place(
    node: &Broker,
    topology: &Topology,
    queues: impl Iterator<Item = QueueId>,
    preferred: Option<SetId>,
    (number, options): (u64, &PublishOptions),
) -> Vec<QueueTarget> {
    let (mut placed, mut others) = (Vec::new(), Vec::new());
    for queue in queues {
        match preferred.filter(|set| {
            topology
                .queue_by_id(queue)
                .is_some_and(|record| record.is_active_in(*set))
        }) {
            Some(set) => placed.push(QueueTarget { queue, set }),
            None => others.extend(topology.queue_table().target(queue)),
        }
    }
    // A message has a key if any of its queues deduplicates, and a repeat may go to fewer queues.
    let (mut keyed, mut plain): (Vec<_>, Vec<_>) = (others.into_iter())
        .partition(|target| topology.queue_table().any_deduplicates(&[*target]));
    for (targets, key) in [(&mut keyed, options.identity.key), (&mut plain, None)] {
        let identity = PublishIdentity {
            key,
            ..options.identity
        };
        let selector = partition_selector(&identity).unwrap_or(number);
        choose_partitions(node, topology, targets, (selector, options));
    }
    [keyed, plain, placed].concat()
}

struct SentPublish {
    set: SetId,
    result: Option<PublishResult>,
}

/// The publishes of one attempt.
pub(super) struct Sender<'a> {
    node: &'a Broker,
    mailbox: Arc<Mailbox>,
    publisher: Publisher,
    sent: Vec<SentPublish>,
    /// The sets that they were sent to.
    sets: Vec<SetId>,
    unanswered: usize,
}

impl<'a> Sender<'a> {
    /// With `needs_queue`, a publish whose queues have all been deleted has the result [`PublishResult::Dropped`].
    pub fn new(node: &'a Broker, needs_queue: bool) -> Self {
        let mailbox = Arc::default();
        let mut publisher = Publisher::new(Arc::clone(&mailbox));
        publisher.require_queue(needs_queue);
        Self {
            node,
            mailbox,
            publisher,
            sent: Vec::new(),
            sets: Vec::new(),
            unanswered: 0,
        }
    }

    /// Appends a publish, and returns its index. The caller holds the topology's `publishing` guard, and calls [`Self::flush`] afterwards.
    pub fn send(
        &mut self,
        set: SetId,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_>,
    ) -> usize {
        self.append(set, |handle, mailbox| {
            handle.outbox().publish(mailbox, queues, options, parts)
        })
    }

    /// Like [`Self::send`], from feature level 9 on.
    pub fn forward(
        &mut self,
        set: SetId,
        publish: ForwardedPublish,
        parts: &MessageParts<'_>,
    ) -> usize {
        let command = Command::Forward(Box::new(publish));
        self.append(set, |handle, mailbox| {
            let mut outbox = handle.outbox().lock_for(mailbox);
            outbox.push_with_message(&command, parts)
        })
    }

    fn append(
        &mut self,
        set: SetId,
        push: impl FnOnce(&SetHandle, &Arc<Mailbox>) -> Pushed,
    ) -> usize {
        let (index, mut result) = (self.sent.len(), Some(PublishResult::Misrouted));
        if let Some(handle) = self.node.cluster.set(set) {
            let pushed = push(handle, &self.mailbox);
            result = None;
            let ticket = ConfirmTicket::new(ChannelId(0), index as u64);
            self.publisher.track(set, pushed, Some(ticket));
            self.unanswered += 1;
            if !self.sets.contains(&set) {
                self.sets.push(set);
            }
        }
        self.sent.push(SentPublish { set, result });
        index
    }

    pub fn flush(&self) {
        let handles = self
            .sets
            .iter()
            .filter_map(|set| self.node.cluster.set(*set));
        handles.for_each(|handle| handle.kick());
    }

    /// Completes when every publish has its result. This is cancel-safe.
    pub async fn await_results(&mut self) {
        let mut events = Vec::new();
        while self.unanswered > 0 {
            self.mailbox.ready().await;
            self.mailbox.take(&mut events);
            for event in events.drain(..) {
                self.publisher
                    .handle(&self.node.cluster, &event, |outcome| {
                        for index in outcome.numbers {
                            self.sent[index as usize].result = Some(outcome.result);
                            self.unanswered -= 1;
                        }
                    });
            }
        }
    }

    /// Withdraws the publishes without a result, and marks their sets as slow. A copy that has been sent may still be stored.
    pub fn give_up(&self) {
        self.publisher.confirms().withdraw(&self.node.cluster);
        for &set in &self.sets {
            let is_unanswered = self
                .sent
                .iter()
                .any(|publish| publish.set == set && publish.result.is_none());
            if let Some(handle) = self.node.cluster.set(set).filter(|_| is_unanswered) {
                self.node.forwarding.mark_slow(handle);
            }
        }
    }

    pub fn result(&self, index: usize) -> PublishResult {
        self.sent[index].result.unwrap_or(PublishResult::Unknown)
    }
}
