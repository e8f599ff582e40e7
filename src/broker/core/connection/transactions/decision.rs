//! Sends a transaction to the broker set that decides it, after the further sets have prepared its acknowledgements.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep};

use leveret_base::{Feature, Limit, QueueId, SetId};
use leveret_control::{Mailbox, SetHandle};
use leveret_queue::batch::{MessageParts, PublishOptions};
use leveret_queue::set::{
    Command, Commit, CommitConditions, CommitRefusal, CommitRequest, LeaseSettlement, Preparation,
    Reply, Resolution, StagedPublish, StagedTarget, TransactionId,
};
use leveret_topology::Topology;

use crate::forward::decisions::announce_commit;
use crate::forward::has_failed_over;
use crate::node::Broker;
use crate::node::limits::memory::MemoryCharge;
use crate::publish::outgoing::{Envelope, TransactionPublish};
use crate::work::CommitProgress;

/// After this many bytes, staging waits for room in the outbox, so that the node never has a second copy of a large transaction.
const STAGED_AT_ONCE_BYTES: Limit<usize> = Limit::new(1 << 20, 1);
/// The shortest pause before a commit that would have overtaken an earlier one is repeated.
const REPEAT_AFTER: Duration = Duration::from_millis(50);

/// A transaction on its way to its decision.
pub(super) struct Undecided {
    pub node: Arc<Broker>,
    pub mailbox: Arc<Mailbox>,
    /// The deciding set.
    pub handle: SetHandle,
    pub conditions: CommitConditions,
    /// The settlements that each further set must prepare.
    pub further: Vec<(SetId, Vec<LeaseSettlement>)>,
    pub publishes: Arc<Vec<TransactionPublish>>,
    /// The version of the placement before the publishes were placed.
    pub placed_in: u64,
    /// The bodies count towards the node's budget, so that other waiting messages give way.
    pub _memory: MemoryCharge,
}

/// Leases that may be prepared. Dropping this tells their sets what this node knows about the decision.
struct PreparedLeases {
    node: Arc<Broker>,
    id: TransactionId,
    deciding_set: SetId,
    sets: Vec<SetId>,
    resolution: Resolution,
}

impl Drop for PreparedLeases {
    fn drop(&mut self) {
        // This precedes the commit's answer, and so the client's next command.
        for handle in self
            .sets
            .iter()
            .filter_map(|set| self.node.cluster.set(*set))
        {
            handle.push(&Command::Resolve(self.id, self.resolution));
            handle.kick();
        }
        if self.resolution == Resolution::Committed {
            let (node, sets) = (Arc::clone(&self.node), std::mem::take(&mut self.sets));
            let (deciding_set, id) = (self.deciding_set, self.id);
            self.node
                .supervisor
                .spawn_cancellable("announce commit", async move {
                    announce_commit(&node, deciding_set, id, &sets).await;
                });
        }
    }
}

/// Publishes that are being staged. A pipe stages one transaction at a time.
struct Staging<'a> {
    handle: &'a SetHandle,
    /// The number of those that no commit has followed.
    count: u32,
    _turn: OwnedMutexGuard<()>,
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        if self.count > 0 {
            // The set refuses a commit with the wrong number of publishes, and drops them.
            self.handle.push(&Command::Commit(Box::default()));
            self.handle.kick();
        }
    }
}

/// The last staged publish of a commit that has no reply yet. Without it, the deciding set refuses the commit.
struct LastStaged<'a> {
    handle: &'a SetHandle,
    seq: Option<u64>,
}

impl Drop for LastStaged<'_> {
    fn drop(&mut self) {
        // The client has no answer, so it will repeat the transaction elsewhere.
        self.handle.outbox().abandon_if_fenced(self.seq);
    }
}

fn staged_bytes(TransactionPublish { message, .. }: &TransactionPublish) -> usize {
    message.body_size()
        + message.properties.0.len()
        + message.routing_key.len()
        + size_of::<StagedPublish>()
}

impl Undecided {
    /// Takes the turn to stage, if the whole commit can then go to the outbox without a wait.
    pub fn try_turn(&self) -> Option<OwnedMutexGuard<()>> {
        let bytes: usize = self.publishes.iter().map(staged_bytes).sum();
        let is_brief = self.further.is_empty() && bytes < STAGED_AT_ONCE_BYTES.get();
        let lock = is_brief.then(|| {
            self.node
                .forwarding
                .staging_lock(self.handle.outbox().set())
        })?;
        lock.try_lock_owned().ok()
    }

    /// Returns the decision. With a `turn`, the caller holds the topology's `publishing` guard during the first poll.
    pub async fn decide(mut self, turn: Option<OwnedMutexGuard<()>>) -> CommitProgress {
        let (began, is_brief) = (Instant::now(), turn.is_some());
        let (node, handle) = (Arc::clone(&self.node), self.handle.clone());
        let set = handle.outbox().set();
        let queues = Vec::from_iter(self.conditions.room.keys().copied());
        let failed_over = node
            .topology()
            .until(|topology| has_failed_over(topology, set, &queues));
        let mut failed_over = std::pin::pin!(failed_over);

        let mut prepared = self.begin_preparing();
        let staged = async {
            self.prepare(prepared.as_ref()).await?;
            Ok(self.stage(&handle, turn).await)
        };
        let mut staging = tokio::select! {
            biased;
            staged = staged => match staged {
                Ok(staging) => staging,
                Err(_) if node.topology().read(|topology| self.is_outdated(topology)) => return CommitProgress::Outdated,
                Err(why) => return CommitProgress::Refused(why),
            },
            () = &mut failed_over => return CommitProgress::Outdated,
        };
        let (count, (seq, mut reply)) = {
            let _publishing = (!is_brief).then(|| node.topology().publishing());
            if node.topology().read(|topology| self.is_outdated(topology)) {
                return CommitProgress::Outdated;
            }
            let command = self.command(staging.count, prepared.as_ref());
            let sent = handle.outbox().lock_for(&self.mailbox).request(&command);
            (std::mem::take(&mut staging.count), sent)
        };
        drop(staging);
        handle.kick();

        let mut resolve_as = |resolution| {
            prepared
                .iter_mut()
                .for_each(|one| one.resolution = resolution)
        };
        resolve_as(Resolution::Unknown);
        let mut last = LastStaged {
            handle: &handle,
            seq: (count > 0).then(|| seq - 1),
        };
        let reply = tokio::select! {
            biased;
            reply = &mut reply => reply.ok(),
            () = failed_over => {
                handle.outbox().abandon(last.seq);
                None
            }
        };
        last.seq = None;
        match reply {
            Some(Reply::Committed(numbers)) => {
                resolve_as(Resolution::Committed);
                CommitProgress::Decided(numbers)
            }
            Some(Reply::CommitRefused(why)) => {
                resolve_as(Resolution::RolledBack);
                drop(prepared);
                if !matches!(why, CommitRefusal::WouldOvertake(_)) {
                    return CommitProgress::Refused(why);
                }
                sleep(REPEAT_AFTER + 2 * began.elapsed()).await;
                CommitProgress::Outdated
            }
            _ => CommitProgress::Unknown,
        }
    }

    fn begin_preparing(&self) -> Option<PreparedLeases> {
        (!self.further.is_empty()).then(|| PreparedLeases {
            node: Arc::clone(&self.node),
            id: self
                .node
                .forwarding
                .next_transaction_id(self.node.cluster.pipe()),
            deciding_set: self.handle.outbox().set(),
            sets: self.further.iter().map(|(set, _)| *set).collect(),
            resolution: Resolution::RolledBack,
        })
    }

    async fn prepare(&self, prepared: Option<&PreparedLeases>) -> Result<(), CommitRefusal> {
        let Some(&PreparedLeases {
            id, deciding_set, ..
        }) = prepared
        else {
            return Ok(());
        };
        let replies = self.further.iter().map(async |(set, settlements)| {
            let settlements = settlements.clone();
            let prepare = Command::Prepare(Box::new(Preparation {
                id,
                deciding_set,
                settlements,
            }));
            self.node.cluster.set(*set)?.request(&prepare).await.ok()
        });
        join_all(replies)
            .await
            .into_iter()
            .try_for_each(|reply| match reply {
                Some(Reply::Done) => Ok(()),
                Some(Reply::CommitRefused(why)) => Err(why),
                _ => Err(CommitRefusal::Incomplete),
            })
    }

    /// Stages the publishes for the deciding set and for other durable ones.
    async fn stage<'a>(
        &self,
        handle: &'a SetHandle,
        turn: Option<OwnedMutexGuard<()>>,
    ) -> Staging<'a> {
        let (set, mut bytes) = (handle.outbox().set(), 0);
        let mut staging = Staging {
            handle,
            count: 0,
            _turn: match turn {
                Some(turn) => turn,
                None => self.node.forwarding.staging_lock(set).lock_owned().await,
            },
        };
        for publish in self.publishes.iter() {
            let Envelope {
                set: to,
                queues,
                options,
                ..
            } = &publish.envelope;
            if *to != set && to.is_local() {
                continue;
            }
            if bytes >= STAGED_AT_ONCE_BYTES.get() {
                bytes = 0;
                handle.kick();
                handle.outbox().wait_for_room().await;
            }
            let (mut parts, stored_keys) = (
                publish.message.parts(),
                (*to != set).then(|| publish.stored_keys()),
            );
            let target = match &stored_keys {
                Some(bcc_keys) => {
                    parts = MessageParts { bcc_keys, ..parts };
                    StagedTarget::Set(*to)
                }
                None => StagedTarget::Queues(
                    queues.clone(),
                    (*options != PublishOptions::default()).then(|| Box::new(*options)),
                ),
            };
            let size = publish.message.body_size();
            let staged = StagedPublish {
                index: staging.count,
                size: u32::try_from(size).unwrap_or(u32::MAX),
                target,
                slot: 0,
                whole_size: 0,
            };
            let mut outbox = handle.outbox().lock_for(&self.mailbox);
            outbox.push_with_message(&Command::Stage(Box::new(staged)), &parts);
            staging.count += 1;
            bytes += staged_bytes(publish);
        }
        staging
    }

    /// Returns whether one of its queues has moved, or has begun to, while the commit has waited.
    fn is_outdated(&self, topology: &Topology) -> bool {
        let has_new_place = |queue: QueueId, set| {
            topology.queue_table().is_switching(queue)
                || topology
                    .queue_by_id(queue)
                    .is_some_and(|record| !record.is_active_in(set))
        };
        let is_transferred = |set, settlements: &[LeaseSettlement]| {
            settlements.iter().any(|&LeaseSettlement { queue, .. }| {
                topology.transfers().is_in_handover(queue)
                    || topology
                        .queue_by_id(queue)
                        .is_some_and(|record| !record.has_part_in(set))
            })
        };
        let mut envelopes = self.publishes.iter().map(|publish| &publish.envelope);
        topology.parts_version() != self.placed_in
            && (is_transferred(self.handle.outbox().set(), &self.conditions.settlements)
                || self
                    .further
                    .iter()
                    .any(|(set, all)| is_transferred(*set, all))
                || envelopes.any(|one| {
                    one.queues
                        .iter()
                        .any(|queue| has_new_place(*queue, one.set))
                }))
    }

    fn command(&mut self, publishes: u32, prepared: Option<&PreparedLeases>) -> Command {
        let conditions = std::mem::take(&mut self.conditions);
        let commit = Commit {
            publishes,
            conditions,
        };
        if !self.node.has(Feature::OrderedForwarding) {
            return Command::Commit(Box::new(commit));
        }
        let envelopes = self.publishes.iter().map(|publish| &publish.envelope);
        let durable = envelopes.filter(|envelope| !envelope.set.is_local());
        let mut placements = std::collections::BTreeMap::new();
        for envelope in durable {
            placements.extend(envelope.queues.iter().map(|queue| (*queue, envelope.set)));
        }
        // Partitions have no common order, and a queue that has failed over must not wait for its former set.
        self.node.topology().read(|topology| {
            placements.retain(|queue, _| {
                topology.queue_by_id(*queue).is_some_and(|record| {
                    record.active_sets().count() == 1
                        && !record
                            .sets()
                            .any(|set| topology.scheduling().is_unavailable(set))
                })
            })
        });
        Command::Decide(Box::new(CommitRequest {
            commit,
            placements: placements.into_iter().collect(),
            prepared: prepared.map(|prepared| (prepared.id, prepared.sets.clone())),
        }))
    }
}
