//! Takes the publishes for queues that have failed over out of the outbox of their unavailable broker set.
//!
//! A publish that was never sent is appended to the outbox of the queue's new partition. One that was sent may or may not be applied
//! when the set returns. Sending it elsewhere could duplicate it, so its publisher gets a nack.
//!
//! The publishes for queues that do not fail over may keep the outbox full. Only their own connections go on waiting for room.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::{Mutex, MutexGuard};

use super::batches::Batches;
use super::contributors::Contributors;
use super::{Outbox, Pushed};
use crate::mailbox::{Event, Mailbox};
use crate::set_handle::SetHandle;
use crate::table::SetTable;
use crate::topology_replica::SharedTopology;
use leveret_base::{HashMap, QueueId, SetId};
use leveret_queue::batch::{
    self, Batch, BatchBuilder, BatchError, BatchItem, MessageParts, PublishItem, PublishOptions,
};
use leveret_queue::set::{Command, Reply};

/// A publish that no longer depends only on the broker set that it was appended to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReroutedPublish {
    /// Its sequence number in the pipe to that set.
    pub seq: u64,
    /// The publishes whose results now decide its outcome. The original is among them if some of its queues have stayed. Empty if the
    /// outcome is unknown.
    pub to: Vec<(SetId, Pushed)>,
}

/// For each unavailable set, the placement version and the sequence number at which its outbox was last examined.
#[derive(Default)]
pub struct Reroutes(Mutex<BTreeMap<SetId, (u64, u64)>>);

/// The locked outboxes of the new partitions, and the new set of each queue that has failed over.
struct Targets<'a> {
    sets: HashMap<QueueId, SetId>,
    outboxes: BTreeMap<SetId, (&'a Outbox<Reply>, MutexGuard<'a, Batches<Reply>>)>,
}

/// Returns the handle of a set, and opens the pipe to it if necessary.
type OpenSet<'a, 'h> = &'a dyn Fn(SetId) -> Option<&'h SetHandle>;

impl Reroutes {
    /// Reroutes the publishes in the outboxes of unavailable sets whose queues have failed over.
    pub fn reroute(&self, topology: &SharedTopology, table: &SetTable, open: OpenSet<'_, '_>) {
        let unavailable =
            topology.read(|topology| topology.scheduling().unavailable_sets().clone());
        if unavailable.is_empty() {
            return;
        }
        // This lock also ensures that only one thread at a time locks several outboxes.
        let mut examined = self.0.lock();
        examined.retain(|set, _| unavailable.contains(set));
        for set in unavailable {
            let Some(outbox) = table.get(set).map(|handle| handle.outbox()) else {
                continue;
            };
            let next_seq = outbox.inner.lock().next_seq;
            let (version, from_seq) = examined.get(&set).copied().unwrap_or_default();
            let current = topology.read(|topology| topology.parts_version());
            if (version, from_seq) != (current, next_seq) {
                Self::reroute_from(
                    topology,
                    open,
                    outbox,
                    if version == current { from_seq } else { 0 },
                );
                examined.insert(set, (current, next_seq));
            }
        }
    }

    fn reroute_from(
        topology: &SharedTopology,
        open: OpenSet<'_, '_>,
        outbox: &Outbox<Reply>,
        from_seq: u64,
    ) {
        let from = outbox.set();
        let queues = outbox.inner.lock().queues_from(outbox, from_seq);
        let sets: HashMap<QueueId, SetId> = topology.read(|topology| {
            let moved = queues.iter().filter_map(|id| topology.queue_by_id(*id));
            let moved = moved.filter(|record| !record.is_active_in(from));
            moved.map(|record| (record.id, record.set())).collect()
        });
        let handles = sets.values().filter_map(|set| Some((*set, open(*set)?)));
        let handles: BTreeMap<SetId, _> = handles.collect();
        if handles.is_empty() {
            return;
        }
        let locked = handles
            .iter()
            .map(|(set, handle)| (*set, (&**handle.outbox(), handle.outbox().inner.lock())));
        // The connections learn of the new positions before any result for them can be reported.
        let mut targets = Targets {
            outboxes: locked.collect(),
            sets,
        };
        if let Err(error) = outbox.reroute(&mut targets) {
            tracing::error!(set = %from, %error, "failed to reroute publishes");
        }
        drop(targets);
        handles.values().for_each(|handle| handle.kick());
    }
}

/// Calls `visit` with the sequence number of each publish in a payload.
fn for_each_publish(
    payload: &[u8],
    mut visit: impl FnMut(u64, &PublishItem<'_>),
) -> Result<(), BatchError> {
    let mut batch = Batch::new(payload)?;
    let (chunk, mut items) = batch.next_chunk()?.ok_or(BatchError::Truncated)?;
    for seq in chunk.first_seq.. {
        match items.next_item()? {
            Some(BatchItem::Publish(publish)) => visit(seq, &publish),
            Some(_) => {}
            None => break,
        }
    }
    Ok(())
}

/// Appends a copy of a publish in `payload`, addressed to `queues`.
fn copy_publish(
    builder: &mut BatchBuilder,
    payload: &Bytes,
    publish: &PublishItem<'_>,
    queues: &[QueueId],
) {
    let Ok(message) = batch::message(payload, publish.slot) else {
        // This node built the batch in memory, so its messages are intact. The no-op keeps the sequence numbers in step regardless.
        return builder.command(&Command::Tick);
    };
    let options = PublishOptions {
        ttl: publish.ttl,
        priority: publish.priority,
        delay: publish.delay,
        identity: publish.identity,
        group: publish.group,
        fair: publish.fair,
    };
    let parts = MessageParts {
        flags: message.flags,
        exchange: &message.exchange,
        routing_key: &message.routing_key,
        bcc_keys: &message.bcc_keys,
        properties: &message.properties,
        body: std::slice::from_ref(&message.body),
    };
    builder.publish(queues, options, &parts);
}

impl Batches<Reply> {
    /// Closes the open batch, and returns the queues of the publishes in the batches that reach `from_seq`.
    fn queues_from(&mut self, outbox: &Outbox<Reply>, from_seq: u64) -> BTreeSet<QueueId> {
        if self.builder.commands() > 0 {
            self.close(outbox.pipe);
        }
        let sent = self
            .sent
            .iter()
            .map(|batch| (batch.last_seq, &batch.payload[..]));
        let closed = self
            .closed
            .iter()
            .map(|batch| (*batch.seqs.end(), &batch.payload[..]));
        let mut queues = BTreeSet::new();
        for (_, payload) in sent
            .chain(closed)
            .filter(|(last_seq, _)| *last_seq >= from_seq)
        {
            // `reroute` reports a payload that cannot be read.
            let _unreadable =
                for_each_publish(payload, |_, publish| queues.extend(publish.queues()));
        }
        queues
    }
}

impl Targets<'_> {
    /// Appends a publish for those of its queues that have failed over. Returns the new positions, and the queues that stay.
    fn append(
        &mut self,
        payload: &Bytes,
        publish: &PublishItem<'_>,
        from: Option<&Arc<Mailbox>>,
    ) -> (Vec<(SetId, Pushed)>, Vec<QueueId>) {
        let mut by_set: BTreeMap<Option<SetId>, Vec<QueueId>> = BTreeMap::new();
        for queue in publish.queues() {
            let set = self
                .sets
                .get(&queue)
                .filter(|set| self.outboxes.contains_key(set));
            by_set.entry(set.copied()).or_default().push(queue);
        }
        let mut positions = Vec::new();
        for (set, (outbox, inner)) in &mut self.outboxes {
            let Some(queues) = by_set.get(&Some(*set)) else {
                continue;
            };
            copy_publish(&mut inner.builder, payload, publish, queues);
            positions.push((*set, outbox.pushed(inner, from)));
        }
        (positions, by_set.remove(&None).unwrap_or_default())
    }
}

impl Outbox<Reply> {
    fn reroute(&self, targets: &mut Targets<'_>) -> Result<(), BatchError> {
        let notify = |contributors: &Contributors, rerouted: Vec<ReroutedPublish>| {
            let rerouted: Arc<[ReroutedPublish]> = rerouted.into();
            for mailbox in contributors.iter().filter(|_| !rerouted.is_empty()) {
                mailbox.post(Event::Rerouted(self.set, Arc::clone(&rerouted)));
            }
        };
        let inner = &mut *self.inner.lock();
        let (mut rerouted_senders, mut waiting_senders) = (Vec::new(), BTreeSet::new());
        for sent in &inner.sent {
            let mut unknown = Vec::new();
            for_each_publish(&sent.payload, |seq, publish| {
                if publish
                    .queues()
                    .any(|queue| targets.sets.contains_key(&queue))
                {
                    rerouted_senders.extend(sent.contributors.sender_of(seq).cloned());
                    unknown.push(ReroutedPublish {
                        seq,
                        to: Vec::new(),
                    });
                }
            })?;
            notify(&sent.contributors, unknown);
        }
        if inner.builder.commands() > 0 {
            inner.close(self.pipe);
        }
        let first_batch = inner.batch - inner.closed.len() as u64;
        for (closed, number) in inner.closed.iter_mut().zip(first_batch..) {
            let payload = Bytes::copy_from_slice(&closed.payload);
            let (mut rerouted, mut staying) = (Vec::new(), BTreeMap::new());
            for_each_publish(&payload, |seq, publish| {
                if inner.withdrawals.is_abandoned(seq) {
                    return;
                }
                let sender = closed.contributors.sender_of(seq);
                let (mut to, stay) = targets.append(&payload, publish, sender);
                if !stay.is_empty() {
                    waiting_senders.extend(sender.map(Arc::as_ptr));
                }
                if !to.is_empty() {
                    rerouted_senders.extend(sender.cloned());
                    to.extend(
                        (!stay.is_empty()).then_some((self.set, Pushed { seq, batch: number })),
                    );
                    rerouted.push(ReroutedPublish { seq, to });
                    staying.insert(seq, stay);
                }
            })?;
            let rest: BytesMut = batch::rewrite(&payload, |seq, item, builder| {
                match (staying.get(&seq), item) {
                    (Some(stay), BatchItem::Publish(publish)) if !stay.is_empty() => {
                        copy_publish(builder, &payload, publish, stay);
                        true
                    }
                    (Some(_), _) => {
                        builder.command(&Command::Tick);
                        true
                    }
                    (None, _) => false,
                }
            })?;
            inner.closed_bytes = inner.closed_bytes + rest.len() - closed.payload.len();
            closed.payload = rest;
            notify(&closed.contributors, rerouted);
        }
        self.waiting_bytes
            .store(inner.pending_bytes(), std::sync::atomic::Ordering::Relaxed);
        self.room.notify_waiters();
        rerouted_senders.dedup_by_key(|sender| Arc::as_ptr(sender));
        for sender in rerouted_senders {
            if !waiting_senders.contains(&Arc::as_ptr(&sender)) {
                sender.forget_full_pipe(self.set);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use leveret_base::{PipeId, Timestamp};
    use leveret_queue::batch::MessageFlags;

    /// Returns the sequence number, the queues and the body of each publish in the next batch.
    fn next_batch(outbox: &Outbox<Reply>) -> Vec<(u64, Vec<u64>, Bytes)> {
        let (payload, mut found) = (outbox.seal(Timestamp(0)).unwrap(), Vec::new());
        let visit = |seq, publish: &PublishItem<'_>| {
            let body = batch::message(&payload, publish.slot).unwrap().body;
            found.push((seq, publish.queues().map(|queue| queue.0).collect(), body));
        };
        for_each_publish(&payload, visit).unwrap();
        found
    }

    fn message<'a>(body: &'a [&'a str]) -> MessageParts<'a, &'a str> {
        MessageParts {
            flags: MessageFlags::default(),
            exchange: b"",
            routing_key: b"key",
            bcc_keys: &[],
            properties: &[0, 0],
            body,
        }
    }

    #[test]
    fn only_a_connection_whose_publishes_stay_goes_on_waiting_for_a_full_outbox() {
        let [old, new] = [1, 2].map(|set| Outbox::<Reply>::new(SetId(set), PipeId::default()));
        old.set_congested(true);
        let [sent, moves, mixed, stays] = [(); 4].map(|()| Arc::new(Mailbox::default()));
        let publish = |from, queue| {
            old.publish(
                from,
                &[QueueId(queue)],
                PublishOptions::default(),
                &message(&["body"]),
            );
        };
        publish(&sent, 1);
        old.seal(Timestamp(0)).unwrap();
        for (from, queue) in [(&moves, 1), (&mixed, 2), (&mixed, 1), (&stays, 2)] {
            publish(from, queue);
        }
        let waits =
            || [&sent, &moves, &mixed, &stays].map(|one| one.find_full_pipe(Some).is_some());
        assert_eq!(waits(), [true; 4]);
        let mut targets = Targets {
            sets: [(QueueId(1), SetId(2))].into_iter().collect(),
            outboxes: [(SetId(2), (&new, new.inner.lock()))].into(),
        };
        old.reroute(&mut targets).unwrap();
        assert_eq!(waits(), [false, false, true, true]);
    }

    #[test]
    fn only_publishes_that_were_never_sent_go_to_the_new_partition() {
        let [old, new] = [1, 2].map(|set| Outbox::new(SetId(set), PipeId::default()));
        let mailbox = Arc::new(Mailbox::default());
        let publish = |queues: &[u64], body: &'static str| {
            let body = [body];
            let parts = message(&body);
            let queues: Vec<QueueId> = queues.iter().copied().map(QueueId).collect();
            old.publish(&mailbox, &queues, PublishOptions::default(), &parts)
                .seq
        };
        publish(&[1], "sent");
        publish(&[2], "sent, stays");
        old.seal(Timestamp(0));
        publish(&[1], "moves");
        publish(&[2, 1], "both");
        publish(&[2], "stays");
        old.abandon([publish(&[1], "abandoned")]);
        let mut targets = Targets {
            sets: [(QueueId(1), SetId(2))].into_iter().collect(),
            outboxes: [(SetId(2), (&new, new.inner.lock()))].into(),
        };
        old.reroute(&mut targets).unwrap();
        old.reroute(&mut targets).unwrap();
        drop(targets);
        assert_eq!(
            next_batch(&new),
            [(1, vec![1], "moves".into()), (2, vec![1], "both".into())]
        );
        assert_eq!(
            next_batch(&old),
            [(4, vec![2], "both".into()), (5, vec![2], "stays".into())]
        );
        new.applied(2);
        let mut events = Vec::new();
        mailbox.take(&mut events);
        let [
            Event::Rerouted(_, sent),
            Event::Rerouted(_, unsent),
            ..,
            Event::Applied(SetId(2), 2),
        ] = &events[..]
        else {
            panic!("{events:?}")
        };
        let positions = |publish: &ReroutedPublish| {
            (
                publish.seq,
                publish.to.iter().map(|(set, at)| (set.0, at.seq)).collect(),
            )
        };
        let found: Vec<(u64, Vec<(u32, u64)>)> =
            sent.iter().chain(&**unsent).map(positions).collect();
        assert_eq!(
            found,
            [(1, vec![]), (3, vec![(2, 1)]), (4, vec![(2, 2), (1, 4)])]
        );
    }
}
