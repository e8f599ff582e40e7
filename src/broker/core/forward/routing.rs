//! Reads the messages of a batch, and finds the queues of each.
//!
//! Messages are routed under the topology's lease, like publishes. That covers only the changes that have been answered, and a queue can
//! have dead letters before its declaration or policy has been. A message is therefore dropped only with a *proof* that this node's copy of
//! the topology is newer than the message.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use leveret_base::{Limit, PositionRun, QueueId, SetId};
use leveret_control::{ReadError, SetHandle};
use leveret_queue::batch::{self, Message, PublishOptions};
use leveret_queue::set::{
    DeadLetter, DiscardReason, OutgoingBatch, OutgoingList, TargetLists, TargetName,
};
use leveret_topology::route::{QueueTarget, RouteInput, WantedQueues};
use leveret_topology::{QueueRecord, Topology};

use crate::node::Broker;
use crate::node::forwarding::Obstacle;
use crate::publish::message_keys::KeyUsage;
use crate::publish::outgoing::{OwnedMessage, TransactionPublish, copy_message};
use crate::publish::trace::message_trace::TracedDeath;

/// The steps in one slice of a route, which take about a millisecond.
const SLICE_STEPS: Limit<usize> = Limit::new(50_000, 1);

/// A message with its queues.
pub(super) struct RoutedMessage {
    pub message: OwnedMessage,
    pub queues: Vec<QueueId>,
    /// The set whose partitions a transaction has chosen.
    pub preferred_set: Option<SetId>,
    pub options: PublishOptions,
    pub keys: KeyUsage,
    /// Whether it is retried after a queue has refused it.
    pub retains: bool,
    /// Whether a migration makes the publishers of one of its queues wait.
    pub is_postponed: bool,
    pub trace: Option<TracedDeath>,
}

/// The result of reading and routing a message.
pub(super) enum Routed {
    /// It has no queue, or no copy of it exists any more.
    Discard(DiscardReason),
    /// It is retried, while later messages go ahead.
    Retry(Obstacle),
    /// It waits, with the later messages of its list.
    Wait(Obstacle),
    /// It is for a direct reply-to address in this vhost.
    Reply(Arc<str>, Box<OwnedMessage>),
    /// It is no longer routed to the queue that it has waited for.
    Unrouted,
    Queues(Box<RoutedMessage>),
}

impl Routed {
    pub fn queues(&self) -> &[QueueId] {
        match self {
            Self::Queues(routed) => &routed.queues,
            _ => &[],
        }
    }
}

/// Routes one batch.
pub(super) struct BatchRouter<'a> {
    pub node: &'a Arc<Broker>,
    pub handle: &'a SetHandle,
    pub list: OutgoingList,
    /// See [`OutgoingBatch::sharing`].
    pub sharing: &'a [TargetName],
    /// The last ID for which there is a proof.
    pub proven_id: u64,
    /// The queues that the list waits for, with their vhost. The first route finds them.
    pub awaited: OnceLock<(Arc<str>, Arc<[QueueId]>)>,
}

/// The result of [`BatchRouter::find_queues`].
pub(super) struct FoundQueues {
    /// The queues that the list waits for.
    pub targets: Vec<QueueTarget>,
    /// Whether the message has any queue, perhaps another.
    pub is_routable: bool,
}

impl BatchRouter<'_> {
    fn find_awaited(&self, vhost: &str) -> Arc<[QueueId]> {
        let names = self.sharing.iter().copied().chain(self.list.target);
        (self.node.topology()).read(|topology| topology.router().queues_with_names(vhost, names))
    }

    /// Returns the lists that have messages for the queues of a routed batch, unless the batch is out of date.
    pub fn target_lists(&self, batch: &OutgoingBatch, routed: &[Routed]) -> Option<TargetLists> {
        if (self.awaited.get()).is_some_and(|(vhost, queues)| self.find_awaited(vhost) != *queues) {
            return None;
        }
        let queues: BTreeSet<QueueId> = routed.iter().flat_map(Routed::queues).copied().collect();
        let names: Vec<_> = self.node.topology().read(|topology| {
            let name_of = |queue| Some((queue, list_target(topology, queue)?));
            queues.into_iter().filter_map(name_of).collect()
        });
        self.handle
            .with(|replica| replica.machine().target_lists(self.list, batch, names))?
    }

    /// Routes the messages up to the first that must wait.
    ///
    /// # Errors
    /// The very first message must wait.
    pub async fn route(&self, letters: &[DeadLetter]) -> Result<Vec<Routed>, Obstacle> {
        let runs: Vec<_> = letters
            .iter()
            .map(|letter| PositionRun::single(letter.position))
            .collect();
        let source = self.node.topology().read(|topology| {
            topology
                .queue_table()
                .governing_queue(self.list.queue)
                .cloned()
        });
        let (mut all, mut payloads) = (Vec::new(), Vec::new().into_iter());
        for (at, letter) in letters.iter().enumerate() {
            let payload = match payloads.next() {
                Some(payload) => Ok(payload),
                None => self.handle.load_many(&runs[at..]).await.and_then(|loaded| {
                    payloads = loaded.into_iter();
                    payloads.next().ok_or(ReadError::NoReplica)
                }),
            };
            let routed = match payload {
                Ok(payload) => match batch::view(&payload, letter.position.slot())
                    .map(|view| copy_message(&view))
                {
                    Ok(message) => {
                        self.route_one(source.as_ref(), letter, (&payload, message))
                            .await
                    }
                    Err(error) => self.damaged(&error),
                },
                Err(ReadError::Gone | ReadError::Discarded) => Routed::Discard(DiscardReason::Lost),
                Err(ReadError::Tiered) => Routed::Wait(Obstacle::Unreadable),
                Err(error) if error.may_pass() => self.unreadable(&error),
                Err(error) => self.damaged(&error),
            };
            match self.check_queues(letter, routed) {
                Routed::Wait(obstacle) if all.is_empty() => return Err(obstacle),
                Routed::Wait(_) => break,
                routed => all.push(routed),
            }
        }
        Ok(all)
    }

    fn has_proof(&self, letter: &DeadLetter) -> bool {
        letter.id <= self.proven_id
    }

    /// Returns `routed` if the topology is known to be newer than the message. Only then is a missing queue or binding proven.
    pub(super) fn if_proven(&self, letter: &DeadLetter, routed: impl FnOnce() -> Routed) -> Routed {
        match self.has_proof(letter) {
            true => routed(),
            false => Routed::Wait(Obstacle::Topology),
        }
    }

    async fn route_one(
        &self,
        source: Option<&QueueRecord>,
        letter: &DeadLetter,
        (payload, message): (&[u8], Message),
    ) -> Routed {
        let published_at = batch::published_at(payload, letter.position.slot());
        match source {
            _ if self.list.is_committed() => self.route_committed(letter, message),
            Some(record) if record.is_delayed_queue() => {
                self.route_delayed(record, letter, message).await
            }
            Some(record) => {
                self.route_dead_letter((record, false), letter, (message, published_at))
                    .await
            }
            None => {
                let set = self.handle.outbox().set();
                let deleted = self.node.topology().read(|topology| {
                    topology
                        .deleted_queues()
                        .source_of(letter.queue, set, letter.expired_at)
                        .cloned()
                });
                match deleted {
                    // Nobody could purge the dead letters of a deleted queue, so they do not wait for a missing or full target.
                    Some(record) => {
                        self.route_dead_letter((&record, true), letter, (message, published_at))
                            .await
                    }
                    None => self.if_proven(letter, || Routed::Discard(DiscardReason::NoRoute)),
                }
            }
        }
    }

    fn route_committed(&self, letter: &DeadLetter, message: Message) -> Routed {
        let TransactionPublish { envelope, message } =
            match TransactionPublish::from_stored(message.into()) {
                Ok(publish) => publish,
                Err(error) => return self.damaged(&error),
            };
        let mut queues = Vec::new();
        self.node.topology().read(|topology| {
            queues.extend(
                envelope
                    .current_queues(topology)
                    .filter(|queue| topology.queue_by_id(*queue).is_some()),
            );
        });
        let is_complete = queues.len() == envelope.queues.len();
        let routed = Routed::Queues(Box::new(RoutedMessage {
            message,
            queues,
            preferred_set: Some(envelope.set),
            options: envelope.options,
            keys: KeyUsage::default(),
            retains: true,
            is_postponed: false,
            trace: None,
        }));
        if is_complete {
            routed
        } else {
            self.if_proven(letter, || routed)
        }
    }

    /// Makes a message wait if one of its queues may have ended behind a partition. A waiting list sends no reply.
    fn check_queues(&self, letter: &DeadLetter, routed: Routed) -> Routed {
        let may_have_ended = |queues: &[QueueId]| {
            (self.node).may_have_ended(self.node.lease_status(), queues.iter().copied())
        };
        match routed {
            Routed::Queues(routed) if may_have_ended(&routed.queues) => {
                Routed::Wait(Obstacle::Topology)
            }
            Routed::Reply(..) if self.list.target.is_some() => {
                self.if_proven(letter, || Routed::Unrouted)
            }
            other => other,
        }
    }

    /// Handles a message for which this list has no queue. `discard` decides, unless the message waited and now has other queues.
    pub(super) fn without_queues(
        &self,
        letter: &DeadLetter,
        is_routable: bool,
        discard: impl FnOnce() -> Routed,
    ) -> Routed {
        match is_routable && self.list.target.is_some() {
            true => self.if_proven(letter, || Routed::Unrouted),
            false => self.if_proven(letter, discard),
        }
    }

    /// Finds the queues of a message.
    pub(super) async fn find_queues(
        &self,
        vhost: &Arc<str>,
        input: &RouteInput<'_>,
    ) -> FoundQueues {
        let wanted = self.list.target.map(|_| {
            let find = || (Arc::clone(vhost), self.find_awaited(vhost));
            Arc::clone(&self.awaited.get_or_init(find).1)
        });
        let mut targets = self.route_in_slices(vhost, input, &wanted).await;
        let is_routable = !targets.is_empty();
        if let Some(wanted) = wanted {
            targets.retain(|target| wanted.binary_search(&target.queue).is_ok());
        }
        FoundQueues {
            targets,
            is_routable,
        }
    }

    /// A publish that takes too many steps is refused, but this message has been accepted. One with thousands of keys can take many
    /// seconds, so other tasks run between its slices.
    async fn route_in_slices(
        &self,
        vhost: &Arc<str>,
        input: &RouteInput<'_>,
        wanted: &WantedQueues,
    ) -> Vec<QueueTarget> {
        let (topology, steps) = (self.node.topology(), SLICE_STEPS.get());
        if let Some(targets) =
            topology.read(|topology| topology.router().route_within(input, wanted, steps))
        {
            return targets;
        }
        let lock = self.node.forwarding.costly_route_lock(vhost);
        let _turn = lock.lock().await;
        let mut route =
            Box::new(topology.read(|topology| topology.router().begin_sliced_route(vhost, wanted)));
        loop {
            tokio::task::yield_now().await;
            if let Some(targets) =
                topology.read(|topology| topology.router().route_slice(input, &mut route, steps))
            {
                return targets;
            }
        }
    }

    /// Handles a message without an intact copy. An operator gets rid of a dead letter by deleting its queue.
    fn damaged(&self, error: &dyn std::fmt::Display) -> Routed {
        if self.node.record_of(self.list.queue).is_some() {
            return self.unreadable(error);
        }
        let set = self.handle.outbox().set();
        let kind = match self.list.is_committed() {
            true => "publish of a transaction",
            false => "dead letter of a deleted queue",
        };
        tracing::error!(%set, %error, "a damaged {kind} was dropped");
        Routed::Discard(DiscardReason::Lost)
    }

    fn unreadable(&self, error: &dyn std::fmt::Display) -> Routed {
        let (set, queue) = (
            self.handle.outbox().set(),
            self.node
                .record_of(self.list.queue)
                .map(|record| record.name),
        );
        tracing::error!(%set, queue, %error, "failed to read a dead letter or a committed publish; it will be retried");
        self.node.stats.unreadable.inc();
        // A message that later ones pass must leave its list in the end. The target that it waits for would then never get it.
        let has_target = self
            .list
            .target
            .is_some_and(|name| name != TargetName::UNKNOWN);
        match has_target || self.list.is_committed() {
            true => Routed::Wait(Obstacle::Unreadable),
            false => Routed::Retry(Obstacle::Unreadable),
        }
    }
}

/// Returns the list in which a message for `queue` waits, unless that queue has been deleted. A migration's holding queue stands in for
/// another only for a while.
pub(super) fn list_target(topology: &Topology, queue: QueueId) -> Option<TargetName> {
    let record = topology.queue_table().governing_queue(queue)?;
    Some(TargetName::of(&record.name))
}

/// Returns the number by which an exchange chooses a random queue. It is the same for every attempt, so that a repeat takes the same route.
pub(super) fn random_of(letter: &DeadLetter) -> u64 {
    let spread = (letter.id ^ letter.queue.0.rotate_left(32)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    (spread ^ (spread >> 32))
        .wrapping_mul(0xBF58_476D_1CE4_E5B9)
        .rotate_left(32)
}
