//! Attaches a consumer to each partition of its queue, also to those that are added later.

use std::sync::Arc;

use leveret_base::{ConsumerId, QueueId, SetId};
use leveret_cluster::Event;
use leveret_queue::set::{Command, Reply};
use leveret_topology::{Part, PartState};

use crate::connection::Connection;
use crate::connection::consume::consumer::HolderKind;
use crate::node::parts::TOPOLOGY_UPDATE_TIMEOUT;

/// Returns a consumer's prefetch for each of `parts` partitions. They share the prefetch, and each gets at least one.
pub(super) fn prefetch_per_part(prefetch: u16, parts: usize) -> u32 {
    let parts = u32::try_from(parts.max(1)).unwrap_or(u32::MAX);
    u32::from(prefetch).div_ceil(parts).max(1)
}

impl Connection {
    /// Attaches every open consumer to the new partitions of its queue, after queue placement has changed.
    pub(in crate::connection) fn attach_consumers_to_new_parts(&mut self) {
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
    pub(in crate::connection) fn attach_to_new_parts(&mut self, consumer: ConsumerId) {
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
        let (channel, no_ack, window) = (entry.channel, entry.no_ack, entry.window.is_some());
        let (reads, receipts) = (entry.reads_retained, entry.receipts.is_some());
        let is_settled_on_send = entry.announcements.is_settled_on_send;
        let link = entry
            .link
            .map(|_| crate::connection::consume::credit::LinkProgress::default());
        let needs_credit =
            link.is_some() && (!missing.is_empty() || entry.link.is_some_and(|link| link.is_new()));
        let sequence_header = entry.sequence.as_ref().map(|(header, _)| header.clone());
        for set in missing {
            let part = self.add_consumer(channel, &record, set, HolderKind::Part);
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.main = consumer;
                entry.no_ack = no_ack;
                entry.announcements.is_settled_on_send = is_settled_on_send;
                (entry.window, entry.link) = (window.then(Default::default), link);
                entry.sequence = sequence_header
                    .clone()
                    .map(|header| (header, self.node.source_id(record.id, set)));
                (entry.reads_retained, entry.receipts) = (reads, receipts.then(Box::default));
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
