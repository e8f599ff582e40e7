//! Queues that live in several sets: what concerns a whole queue goes to each of its parts, and a consumer is attached to
//! all of them, also to those that come while it runs.
//!
//! A queue that moves has two parts for a while, one that drains and one that takes what is new; its consumers see one
//! queue throughout.

use std::sync::Arc;
use std::time::Duration;

use leveret_amqp::ProtocolError;
use leveret_base::{ConsumerId, QueueId, SetId};
use leveret_cluster::{Cluster, Event};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{Part, PartState, QueueRecord};

use super::connection::Connection;
use super::consumer::HolderKind;
use super::queues::Asker;

/// Time the records have to say what became of a part that is not there.
const RECORDS_LIMIT: Duration = Duration::from_secs(1);

/// A consumer's prefetch in each of `parts`: they share it, each has at least one.
pub(super) fn share(prefetch: u16, parts: usize) -> u32 {
    let parts = u32::try_from(parts.max(1)).unwrap_or(u32::MAX);
    u32::from(prefetch).div_ceil(parts).max(1)
}

/// Deletes what several parts of a queue hold; nobody waits for it.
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

impl Asker {
    /// Asks every part; the answers in the order of the parts.
    pub(super) async fn ask_parts(
        &self,
        record: &QueueRecord,
        command: &Command,
    ) -> Result<Vec<Reply>, ProtocolError> {
        let mut asked = Vec::new();
        for set in record.sets() {
            asked.push(self.set(set)?.asking(command));
        }
        let mut replies = Vec::with_capacity(asked.len());
        for answer in asked {
            replies.push(answer.answer().await?);
        }
        Ok(replies)
    }

    /// Deletes a queue; of several parts none if one is in use or not empty, as far as that is known.
    pub(super) async fn delete_parts(
        &self,
        record: &QueueRecord,
        if_unused: bool,
        if_empty: bool,
    ) -> Result<Reply, ProtocolError> {
        let several = record.parts.len() > 1;
        if several && (if_unused || if_empty) {
            let inspect = Command::Inspect {
                queue: record.id,
                touch: false,
            };
            for reply in self.ask_parts(record, &inspect).await? {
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
        let mut all = 0;
        for reply in self.ask_parts(record, &delete).await? {
            match reply {
                Reply::Count(messages) => all += messages,
                other => return Ok(other),
            }
        }
        Ok(Reply::Count(all))
    }

    /// See [`drop_parts`].
    pub(super) fn drop_parts(&self, queue: QueueId) {
        drop_parts(&self.node.cluster, queue);
    }
}

impl Connection {
    /// Queues came to live elsewhere: every consumer follows its own.
    pub(super) fn follow_queues(&mut self) {
        let open = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| entry.kind == HolderKind::Open);
        let open: Vec<ConsumerId> = open.map(|(consumer, _)| *consumer).collect();
        for consumer in open {
            self.follow_queue(consumer);
        }
    }

    /// Attaches a consumer to the parts of its queue it is not attached to.
    pub(super) fn follow_queue(&mut self, consumer: ConsumerId) {
        self.follow(consumer, |_| true);
    }

    fn follow(&mut self, consumer: ConsumerId, wanted: impl Fn(&Part) -> bool) {
        let Some(entry) = self.consumers.all.get(&consumer) else {
            return;
        };
        let Some(config) = entry.config.filter(|_| !entry.leaving) else {
            return;
        };
        let Some(record) = self.record_of(entry.queue) else {
            return;
        };
        let attached = |set: &SetId| entry.parts.iter().any(|(known, _)| known == set);
        let wanted = record.parts.iter().filter(|part| wanted(part));
        let missing = wanted.map(|part| part.set).filter(|set| !attached(set));
        let missing: Vec<SetId> = missing.collect();
        let (channel, no_ack, window) = (entry.channel, entry.no_ack, entry.window);
        let (reads, receipts) = (entry.reads, entry.receipts);
        for set in missing {
            let part = self.add_consumer(channel, &record, set, HolderKind::Part);
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.main = consumer;
                entry.no_ack = no_ack;
                entry.window = window;
                (entry.reads, entry.receipts) = (reads, receipts);
            }
            if let Some(entry) = self.consumers.all.get_mut(&consumer) {
                entry.parts.push((set, part));
            }
            let subscribe = Command::Subscribe {
                consumer: part,
                queue: record.id,
                config,
            };
            let since = self.push(set, &subscribe);
            if let Some(entry) = self.consumers.all.get_mut(&part) {
                entry.since = since;
            }
            self.expect_part(set, record.id, part);
        }
    }

    fn record_of(&self, queue: QueueId) -> Option<QueueRecord> {
        let topology = &self.node.cluster.topology;
        topology.read(|topology| topology.queue_by_id(queue).cloned())
    }

    /// A part may end, or its queue be deleted, before a consumer is attached there: that counts as if it had been. First
    /// the records have their time to say which of the two it was.
    fn expect_part(&self, set: SetId, queue: QueueId, part: ConsumerId) {
        let cluster = &self.node.cluster;
        let Some(handle) = cluster.set(set) else {
            return;
        };
        let touch = false;
        let there = handle.asking(&Command::Inspect { queue, touch });
        let mut changed = cluster.topology.changes();
        let mailbox = Arc::clone(&self.mailbox);
        let supervisor = self.node.supervisor.clone();
        self.node.supervisor.spawn("expect part", async move {
            let gone = tokio::select! {
                there = there.answer() => there == Ok(Reply::NoQueue),
                () = supervisor.stopping() => false,
            };
            if gone {
                drop(tokio::time::timeout(RECORDS_LIMIT, changed.changed()).await);
                mailbox.post(Event::Cancelled(part));
            }
        });
    }

    /// Where a consumer is attached, itself included.
    pub(super) fn attached(&self, consumer: ConsumerId) -> Vec<ConsumerId> {
        let mut all = vec![consumer];
        if let Some(entry) = self.consumers.all.get(&consumer) {
            let parts = entry.parts.iter().map(|(_, part)| *part);
            all.extend(parts.filter(|part| *part != consumer));
        }
        all
    }

    /// Detached by the client's wish: it stays until what it holds is settled.
    pub(super) fn detached(&mut self, consumer: ConsumerId) {
        let Some(entry) = self.consumers.all.get_mut(&consumer) else {
            return;
        };
        if entry.unsettled == 0 {
            return self.forget_consumer(consumer);
        }
        let counted = entry.kind != HolderKind::Part;
        entry.kind = HolderKind::Cancelled;
        if counted {
            self.node.stats.consumers.dec();
        }
    }

    /// One part of a consumer's queue is gone; whether others are left. That may be such as this connection has not
    /// followed to yet.
    pub(super) fn leaves_parts(&mut self, main: ConsumerId, part: ConsumerId) -> bool {
        let Some(entry) = self.consumers.all.get_mut(&main) else {
            return false;
        };
        let at = entry.parts.iter().position(|(_, known)| *known == part);
        let left = at.map(|at| entry.parts.swap_remove(at));
        let (queue, open) = (entry.queue, entry.kind == HolderKind::Open);
        if let Some((set, _)) = left.filter(|_| open) {
            let record = self.record_of(queue);
            // Of a queue that lived there alone nothing is left.
            if record.is_some_and(|record| record.sets().any(|other| other != set)) {
                self.follow(main, |part| part.state == PartState::Active);
            }
        }
        let entry = self.consumers.all.get(&main);
        entry.is_some_and(|entry| !entry.parts.is_empty())
    }
}
