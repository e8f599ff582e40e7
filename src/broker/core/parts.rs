//! Partitioned queues. An operation on the whole queue is sent to each partition, and a consumer is attached to every partition, including
//! those added later.
//!
//! A queue that is being moved temporarily has two partitions: one that drains, and one that receives new messages. Its consumers see a
//! single queue throughout. If a queue has failed over, clients go on without its partition in the unavailable broker set.

use std::sync::Arc;
use std::time::Duration;

use leveret_base::{BrokerError, ClusterLevel, ConsumerId, ErrorCode, QueueId, SetId};
use leveret_cluster::{Cluster, Event, PendingReply};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{Part, PartState, QueueRecord};

use super::connection::Connection;
use super::consumer::HolderKind;
use super::node::Broker;
use super::queues::Caller;

/// The time to wait for the topology to show what happened to a missing partition.
const TOPOLOGY_UPDATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns a consumer's prefetch for each of `parts` partitions. They share the prefetch, and each gets at least one.
pub(super) fn prefetch_per_part(prefetch: u16, parts: usize) -> u32 {
    let parts = u32::try_from(parts.max(1)).unwrap_or(u32::MAX);
    u32::from(prefetch).div_ceil(parts).max(1)
}

/// Deletes the contents of every partition of a queue that has several, without waiting for the result.
pub(super) fn drop_parts(cluster: &Cluster, queue: QueueId) {
    let sets: Vec<SetId> = cluster.topology.read(|topology| {
        let record = topology.queue_by_id(queue);
        record.map_or_else(Vec::new, |record| record.sets().collect())
    });
    if sets.len() < 2 {
        return;
    }
    for set in sets {
        if let Some(handle) = cluster.set(set) {
            handle.push(&Command::Delete {
                queue,
                if_unused: false,
                if_empty: false,
            });
            handle.kick();
        }
    }
}

impl Broker {
    /// Returns the broker sets of a queue's partitions, without those that clients skip because they are unavailable.
    #[must_use]
    pub fn usable_sets(&self, record: &QueueRecord) -> Vec<SetId> {
        let mut sets: Vec<SetId> = record.sets().collect();
        if sets.len() > 1 {
            self.topology()
                .read(|topology| sets.retain(|set| !topology.skips_part(record.id, *set)));
        }
        sets
    }

    /// Returns a queue's record in this node's copy of the topology.
    pub(super) fn record_of(&self, queue: QueueId) -> Option<QueueRecord> {
        self.topology()
            .read(|topology| topology.queue_by_id(queue).cloned())
    }

    /// Restarts the `x-expires` timer of every partition of a queue that a client reads. The client may need only one of them, but the
    /// whole queue is deleted when any of them expires.
    pub(super) fn touch_parts(&self, record: &QueueRecord) {
        if record.parts.len() == 1 || self.queue_config(record).expires.is_none() {
            return;
        }
        let (queue, touch) = (record.id, true);
        for set in self.usable_sets(record) {
            if let Some(handle) = self.cluster.set(set) {
                handle.push(&Command::Inspect { queue, touch });
                handle.kick();
            }
        }
    }

    /// Waits for `reply` from the partition of `queue` in `set`. Returns `None` if clients go on without that partition first.
    pub(super) async fn unless_skipped<T>(
        &self,
        queue: QueueId,
        set: SetId,
        reply: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::select! {
            biased;
            reply = reply => Some(reply),
            () = self.topology().until(|topology| topology.skips_part(queue, set)) => None,
        }
    }

    /// Waits for the reply to a command that releases something. Returns `None` if the set is unavailable; the command then takes effect
    /// when the set returns.
    pub(super) async fn unless_unavailable(&self, pending: PendingReply) -> Option<Reply> {
        // No queue has the ID 0, and the partitions of a queue that does not exist are skipped in every unavailable set.
        self.unless_skipped(QueueId(0), pending.set(), pending.reply())
            .await?
            .ok()
    }
}

impl Caller {
    /// Sends a command to every partition that is not skipped, and returns the replies in partition order.
    pub(super) async fn request_all_parts(
        &self,
        record: &QueueRecord,
        command: &Command,
    ) -> Result<Vec<Reply>, BrokerError> {
        let mut pending = Vec::new();
        for set in self.node.usable_sets(record) {
            pending.push(self.set(set)?.send_request(command));
        }
        let mut replies = Vec::with_capacity(pending.len());
        for answer in pending {
            replies.extend(
                self.node
                    .unless_skipped(record.id, answer.set(), answer.reply())
                    .await
                    .transpose()?,
            );
        }
        Ok(replies)
    }

    /// Like [`Self::request_all_parts`], for a command that must not leave out a partition.
    pub(super) async fn request_every_part(
        &self,
        record: &QueueRecord,
        command: &Command,
    ) -> Result<Vec<Reply>, BrokerError> {
        let replies = match self.node.usable_sets(record).len() == record.parts.len() {
            true => self.request_all_parts(record, command).await?,
            false => Vec::new(),
        };
        if replies.len() == record.parts.len() {
            return Ok(replies);
        }
        let (title, cause) = (record.title(), self.node.stall_cause());
        let text = format!(
            "a partition of {title} is unavailable: {cause}. Retry when the cluster has recovered."
        );
        Err(BrokerError::new(ErrorCode::ResourceError, text))
    }

    /// Deletes a queue's partitions. With `if_unused` or `if_empty`, it first checks them all and deletes none if one fails. That check is
    /// not atomic. A partition that is skipped is deleted when its broker set returns.
    pub(super) async fn delete_parts(
        &self,
        record: &QueueRecord,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<Reply, BrokerError> {
        let several = record.parts.len() > 1;
        if if_empty && self.node.level() >= ClusterLevel::SEVENTH {
            // A broker set that is still at a lower feature level would ignore delayed messages.
            for set in record.sets() {
                self.node.send_feature_level(self.set(set)?);
            }
            let holding = self.holding_queue_of(record);
            for queue in holding.iter().chain(several.then_some(record)) {
                if self.has_waiting_messages(queue).await? {
                    return Ok(Reply::NotEmpty);
                }
            }
        }
        if several && (if_unused || if_empty) {
            let inspect = Command::Inspect {
                queue: record.id,
                touch: false,
            };
            for reply in self.request_every_part(record, &inspect).await? {
                match reply {
                    Reply::Counts { ready, .. } if if_empty && ready > 0 => {
                        return Ok(Reply::NotEmpty);
                    }
                    Reply::Counts { consumers, .. } if if_unused && consumers > 0 => {
                        return Ok(Reply::InUse);
                    }
                    _ => {}
                }
            }
        }
        let delete = Command::Delete {
            queue: record.id,
            if_unused: if_unused && !several,
            if_empty: if_empty && !several,
        };
        let mut total = 0;
        for reply in self.request_all_parts(record, &delete).await? {
            match reply {
                Reply::Count(messages) => total += messages,
                other => return Ok(other),
            }
        }
        Ok(Reply::Count(total))
    }

    /// Returns the queue in which a migration holds this queue's new messages.
    pub(super) fn holding_queue_of(&self, record: &QueueRecord) -> Option<QueueRecord> {
        self.node.topology().read(|topology| {
            topology
                .queue(&record.vhost, &record.holding_queue())
                .cloned()
        })
    }

    /// Returns whether the queue has undelivered or delayed messages, or dead letters.
    async fn has_waiting_messages(&self, record: &QueueRecord) -> Result<bool, BrokerError> {
        let inspect = Command::InspectPart { queue: record.id };
        let replies = self.request_every_part(record, &inspect).await?;
        let has_waiting = |reply: &Reply| matches!(reply, Reply::Part(part) if part.undelivered + part.delayed + part.dead_letters > 0);
        Ok(replies.iter().any(has_waiting))
    }

    /// See [`drop_parts`].
    pub(super) fn drop_parts(&self, queue: QueueId) {
        drop_parts(&self.node.cluster, queue);
    }
}

impl Connection {
    /// Attaches every open consumer to the new partitions of its queue, after queue placement has changed.
    pub(super) fn attach_consumers_to_new_parts(&mut self) {
        let open = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| entry.kind == HolderKind::Open);
        let open: Vec<ConsumerId> = open.map(|(consumer, _)| *consumer).collect();
        for consumer in open {
            self.attach_to_new_parts(consumer);
        }
    }

    /// Attaches a consumer to the partitions of its queue that it is not attached to yet.
    pub(super) fn attach_to_new_parts(&mut self, consumer: ConsumerId) {
        self.attach_to_parts(consumer, |_| true);
    }

    fn attach_to_parts(&mut self, consumer: ConsumerId, wanted: impl Fn(&Part) -> bool) {
        let Some(entry) = self.consumers.all.get(&consumer) else {
            return;
        };
        let Some(config) = entry.config.filter(|_| !entry.cancelling) else {
            return;
        };
        let Some(record) = self.node.record_of(entry.queue) else {
            return;
        };
        let attached = |set: &SetId| entry.parts.iter().any(|(known, _)| known == set);
        let wanted = record.parts.iter().filter(|part| wanted(part));
        let usable = self.node.usable_sets(&record);
        let missing = wanted
            .map(|part| part.set)
            .filter(|set| !attached(set) && usable.contains(set));
        let missing: Vec<SetId> = missing.collect();
        let (channel, no_ack, window) = (entry.channel, entry.no_ack, entry.window);
        let (reads, receipts) = (entry.reads_retained, entry.receipts);
        let is_settled_on_send = entry.announcements.is_settled_on_send;
        let link = entry.link.map(|_| super::credit::LinkProgress::default());
        let needs_credit =
            link.is_some() && (!missing.is_empty() || entry.link.is_some_and(|link| link.is_new()));
        let sequence_header = entry.sequence.as_ref().map(|(header, _)| header.clone());
        for set in missing {
            let part = self.add_consumer(channel, &record, set, HolderKind::Part);
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.main = consumer;
                entry.no_ack = no_ack;
                entry.announcements.is_settled_on_send = is_settled_on_send;
                (entry.window, entry.link) = (window, link);
                entry.sequence = sequence_header
                    .clone()
                    .map(|header| (header, self.node.source_id(record.id, set)));
                (entry.reads_retained, entry.receipts) = (reads, receipts);
            }
            if let Some(entry) = self.consumers.all.get_mut(&consumer) {
                entry.parts.push((set, part));
            }
            let subscribe = Command::Subscribe {
                consumer: part,
                queue: record.id,
                config,
            };
            let since = self.context.push(set, &subscribe);
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.attach_seq = since;
            }
            self.cancel_if_part_missing(set, record.id, part);
        }
        if needs_credit
            && self
                .consumers
                .credit
                .get(&consumer)
                .is_some_and(|credit| *credit > 0)
        {
            self.request_leases(consumer, None);
        }
    }

    /// Cancels the consumer of a partition that was retired, or whose queue was deleted, before the consumer was attached. It first waits
    /// for the topology to show which of the two happened.
    fn cancel_if_part_missing(&self, set: SetId, queue: QueueId, part: ConsumerId) {
        let cluster = &self.node.cluster;
        let Some(handle) = cluster.set(set) else {
            return;
        };
        let touch = false;
        let inspection = handle.send_request(&Command::Inspect { queue, touch });
        let mut changed = cluster.topology.changes();
        let mailbox = Arc::clone(&self.context.mailbox);
        let supervisor = self.node.supervisor.clone();
        self.node.supervisor.spawn("expect part", async move {
            let gone = tokio::select! {
                inspection = inspection.reply() => inspection == Ok(Reply::NoQueue),
                () = supervisor.stopping() => false,
            };
            if gone {
                drop(tokio::time::timeout(TOPOLOGY_UPDATE_TIMEOUT, changed.changed()).await);
                mailbox.post(Event::Cancelled(part));
            }
        });
    }

    /// Returns the consumer's own ID and the IDs of its per-partition consumers.
    pub(super) fn part_consumers(&self, consumer: ConsumerId) -> Vec<ConsumerId> {
        let mut all = vec![consumer];
        if let Some(entry) = self.consumers.all.get(&consumer) {
            let parts = entry.parts.iter().map(|(_, part)| *part);
            all.extend(parts.filter(|part| *part != consumer));
        }
        all
    }

    /// Handles a consumer that the client cancelled. Its entry stays until its messages are settled.
    pub(super) fn detach_consumer(&mut self, consumer: ConsumerId) {
        self.emit_consumer_deleted(consumer);
        self.requeue_held(consumer);
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        // An unavailable set may still deliver before it applies the cancellation. The entry then requeues those messages.
        if entry.unsettled == 0
            && !self
                .node
                .topology()
                .read(|topology| topology.is_unavailable(entry.set))
        {
            return self.forget_consumer(consumer);
        }
        let counted = entry.kind != HolderKind::Part;
        entry.kind = HolderKind::Cancelled;
        if counted {
            self.count_consumers(-1);
        }
    }

    /// Handles the loss of one partition of a consumer's queue. Returns whether other partitions remain, including ones that this
    /// connection had not attached to yet.
    pub(super) fn remove_consumer_part(&mut self, main: ConsumerId, part: ConsumerId) -> bool {
        let Some(entry) = self.consumers.all.get_mut(&main) else {
            return false;
        };
        let at = entry.parts.iter().position(|(_, known)| *known == part);
        let removed = at.map(|at| entry.parts.swap_remove(at));
        let (queue, open) = (entry.queue, entry.kind == HolderKind::Open);
        if let Some((set, _)) = removed.filter(|_| open) {
            let record = self.node.record_of(queue);
            // If that was the queue's only partition, there is nothing to attach to.
            if record.is_some_and(|record| record.sets().any(|other| other != set)) {
                self.attach_to_parts(main, |part| part.state == PartState::Active);
            }
        }
        let entry = self.consumers.all.get(&main);
        entry.is_some_and(|entry| !entry.parts.is_empty())
    }
}
