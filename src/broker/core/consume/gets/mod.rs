//! `basic.get`: tries the partitions of a queue one after another, and reads the message that it gets.
//!
//! A client that polls quickly is served from a [lease pool](crate::node::lease_pool), and the leader answers for an empty queue without a
//! write. A get without acknowledgements uses no pool, because a pooled message returns to the queue if this node crashes.

mod holder;
mod partitions;

use std::collections::BTreeMap;
use std::sync::Arc;

use leveret_base::{BrokerError, ChannelId, ConsumerId, ErrorCode, HashMap, QueueId, SetId};
use leveret_client::{ChannelAnswer, SettleOutcome, Settlement};
use leveret_queue::batch::{Message, MessageFlags};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{Permission, QueueKind, QueueRecord, QueueTransfer};

use crate::consume::ChannelScope;
use crate::consume::leases::{DeliveryTrace, HeldLeases, TraceSubject, TracedDeliveries};
use crate::node::rejected::Rejections;
use crate::rules::answers::{answer_or_failure, channel_error, settle_command};
use crate::rules::stream::check_not_stream;
use crate::work::{ClientIo, PendingWork, Posted, Work};
use holder::{GetHolder, PooledGet};
use partitions::get_from_partitions;

/// The gets of a connection's channels.
#[derive(Default)]
pub(crate) struct Gets {
    holders: BTreeMap<ConsumerId, Box<GetHolder>>,
    /// The same holders by channel, queue and partition.
    ids: HashMap<(ChannelId, QueueId, SetId), ConsumerId>,
    /// The gets that wait for a lease pool, each with its channel and its queue's name.
    waiting: Vec<(QueueId, ChannelId, String)>,
    /// The holders that their broker sets have ended since their channels' last answers. A get may still be in progress for them.
    revoked: Vec<(ChannelId, ConsumerId, SetId)>,
    rejected: Rejections,
    /// Counts the gets, so that they rotate over a queue's partitions.
    rotation: usize,
}

impl Gets {
    /// Starts a get. Its answer passes through the pending work to [`Self::answer`].
    ///
    /// # Errors
    /// The queue is missing, the user may not read it, or it does not support gets.
    pub fn start(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        queue: &str,
        no_ack: bool,
    ) -> Result<(), BrokerError> {
        let record = io.context.caller.find_queue(queue, Permission::Read)?;
        check_not_stream(&record, "basic.get")?;
        if record.kind == QueueKind::Quorum && io.node.queue_config(&record).single_active {
            let text = format!(
                "cannot obtain access to locked {}. basic.get operations are not supported by quorum queues with single active consumer",
                record.title()
            );
            return Err(channel_error(ErrorCode::ResourceLocked, text));
        }
        // A queue that is being moved is tried oldest partition first.
        self.rotation = self.rotation.wrapping_add(1);
        let mut sets = io.node.usable_sets(&record);
        if !record.is_moving() {
            let start = self.rotation % sets.len().max(1);
            sets.rotate_left(start);
        }
        let touched = io.node.touch_parts(&record);
        let rejected = self.rejected.recent(channel);
        if let ([set], None) = (&sets[..], &touched)
            && self.get_without_commit(io, channel, &record, *set, (no_ack, rejected.is_empty()))
        {
            return Ok(());
        }
        let (session, queue) = (io.context.caller.session, record.id);
        let requests = sets.into_iter().filter_map(|set| {
            let handle = io.node.cluster.set(set)?.clone();
            let get = Command::Get {
                queue,
                holder: self.holder(io, channel, &record, set),
                session,
                channel: channel.0,
                no_ack,
            };
            Some((handle, get))
        });
        let requests: Vec<_> = requests.collect();
        // Unless it waits for `touched`, the first get is sent at once. Other partitions are tried only if the first is empty.
        let first = requests
            .first()
            .filter(|_| touched.is_none())
            .map(|(handle, get)| handle.send_request(get));
        let (caller, queue_use) = (io.caller(), io.node.topology().uses().begin(queue));
        io.tasks.spawn_abandonable(async move {
            let _use = queue_use;
            if let Some(touched) = touched {
                touched.await;
            }
            let mut taken = get_from_partitions((&caller.node, queue), &requests, first).await;
            if !rejected.is_empty() && matches!(taken, Some((_, Some(Reply::GotNothing)))) {
                // The client may be looking for the messages that it has just rejected.
                rejected.published(&caller.node).await;
                taken = get_from_partitions((&caller.node, queue), &requests, None).await;
            }
            let result = match taken {
                Some((handle, reply)) => {
                    caller
                        .build_get_answer(reply, handle, &record, no_ack)
                        .await
                }
                None => Err(BrokerError::shutdown()),
            };
            Posted::Got(channel, queue, answer_or_failure(result))
        });
        Ok(())
    }

    /// Answers a get from the queue's lease pool, or from the leader's state if the queue is empty. Returns whether that was possible.
    fn get_without_commit(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        record: &Arc<QueueRecord>,
        set: SetId,
        (no_ack, may_be_empty): (bool, bool),
    ) -> bool {
        let queue = record.id;
        let holder = self.ids.get(&(channel, queue, set)).filter(|_| !no_ack);
        let holder = holder.and_then(|holder| self.holders.get_mut(holder));
        let pooled = holder.map_or(PooledGet::NoPool, |holder| holder.claim(io));
        if no_ack && let Some(pool) = io.node.pools.find(set, queue) {
            pool.close();
        }
        let (caller, Some(handle)) = (&io.context.caller, io.node.cluster.set(set)) else {
            return false;
        };
        let answer = match pooled {
            PooledGet::Waiting => {
                self.waiting.push((queue, channel, record.name.clone()));
                return true;
            }
            PooledGet::NoPool if may_be_empty && handle.has_nothing_to_get(queue) => {
                Ok(caller.get_empty(record))
            }
            PooledGet::NoPool => return false,
            PooledGet::Message(delivery, ready) => match handle.cached(delivery.run()) {
                Some(payload) => {
                    caller.get_ok((handle, Ok(payload)), (&delivery, ready), record, no_ack)
                }
                None => {
                    let (caller, handle, record) =
                        (caller.clone(), handle.clone(), Arc::clone(record));
                    let queue_use = io.node.topology().uses().begin(queue);
                    io.tasks.spawn_abandonable(async move {
                        let _use = queue_use;
                        let memory = &caller.node.memory;
                        let payload = memory.load(&handle, delivery.run(), delivery.size).await;
                        let answer =
                            caller.get_ok((&handle, payload), (&delivery, ready), &record, no_ack);
                        Posted::Got(channel, queue, answer_or_failure(answer))
                    });
                    return true;
                }
            },
        };
        io.work.push(Work::Posted(Posted::Got(
            channel,
            queue,
            answer_or_failure(answer),
        )));
        true
    }

    fn holder(
        &mut self,
        io: &ClientIo,
        channel: ChannelId,
        record: &QueueRecord,
        set: SetId,
    ) -> ConsumerId {
        *self
            .ids
            .entry((channel, record.id, set))
            .or_insert_with(|| {
                let leases = HeldLeases::register(io, channel, record, set, record.has_receipts());
                let id = leases.id();
                self.holders.insert(id, Box::new(GetHolder::new(leases)));
                id
            })
    }

    /// Traces and counts the result of a get, and passes it to the front end.
    pub fn answer(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        queue: QueueId,
        mut answer: ChannelAnswer,
    ) {
        if self.repeat_if_revoked(io, channel, queue, &answer) {
            return;
        }
        let ChannelAnswer::GetOk {
            lease,
            redelivered,
            exchange,
            routing_key,
            properties,
            body,
            traced,
            ..
        } = &mut answer
        else {
            if matches!(answer, ChannelAnswer::GetEmpty) {
                io.context.tally.record_get(channel, None);
            }
            return io.frontend.answer_channel(channel, answer);
        };
        let mut holder =
            lease.and_then(|lease| Some((self.holders.get_mut(&lease.consumer)?, lease.no)));
        if let Some((holder, no)) = &mut holder {
            properties.0 = holder
                .leases
                .with_receipt(&io.node, *no, properties.0.clone());
            holder.record_fetched(io, *no);
        }
        if *traced {
            let mut one = TracedDeliveries::new(*redelivered);
            one.add(&io.node, queue, lease.map(|lease| lease.no), properties);
            let subject = TraceSubject {
                leases: holder.is_some(),
                ..TraceSubject::default()
            };
            if let Some((holder, _)) = &mut holder {
                holder.leases.trace_deliveries(io, &subject, one);
            } else if let Some(mut trace) = DeliveryTrace::new(io, (channel, queue, None), &subject)
            {
                trace.record_delivered(io, one);
            }
        }
        if io.context.firehose_enabled() {
            let message = Message {
                flags: MessageFlags::default(),
                exchange: exchange.clone(),
                routing_key: routing_key.clone(),
                bcc_keys: Vec::new(),
                properties: properties.0.clone(),
                body: body.clone(),
            };
            io.context
                .firehose_delivery(channel, queue, *redelivered, &message);
        }
        io.context
            .tally
            .record_get(channel, Some((lease.is_none(), *redelivered)));
        io.frontend.answer_channel(channel, answer);
        if let Some((holder, no)) = holder {
            holder.leases.remember_tag(io, no);
        }
    }

    /// Requeues the message and repeats the get if its holder was revoked meanwhile, because the client could never settle that lease.
    /// The holder cannot be revived: its delivery numbers begin again, so a late settlement of an old lease could end the new one.
    fn repeat_if_revoked(
        &mut self,
        io: &mut ClientIo,
        channel: ChannelId,
        queue: QueueId,
        answer: &ChannelAnswer,
    ) -> bool {
        let revoked: Vec<_> = self
            .revoked
            .extract_if(.., |(of, ..)| *of == channel)
            .collect();
        let ChannelAnswer::GetOk {
            lease: Some(lease), ..
        } = answer
        else {
            return false;
        };
        let Some(&(_, holder, set)) = revoked.iter().find(|(_, id, _)| *id == lease.consumer)
        else {
            return false;
        };
        let Some(record) = io.node.record_of(queue) else {
            return false;
        };
        let requeue = settle_command(holder, lease.no..=lease.no, SettleOutcome::Requeue);
        io.context.push(set, &requeue);
        io.work.push(Work::Get {
            channel,
            queue: record.name.clone(),
        });
        true
    }

    pub fn suspend(&mut self, io: &ClientIo, transfer: &QueueTransfer) {
        self.holders
            .values_mut()
            .for_each(|holder| holder.leases.suspend(&io.node, transfer));
    }

    /// Follows a committed transfer.
    pub fn follow(&mut self, transfer: &QueueTransfer) {
        for (id, holder) in &mut self.holders {
            if holder.leases.follow(transfer) {
                let key = |set| (holder.leases.channel(), transfer.queue, set);
                self.ids.remove(&key(transfer.from));
                self.ids.insert(key(transfer.to), *id);
            }
        }
    }

    pub(super) fn leases(&self) -> impl Iterator<Item = &HeldLeases> {
        self.holders.values().map(|holder| &holder.leases)
    }

    pub(super) fn leases_of(&self, holder: ConsumerId) -> Option<&HeldLeases> {
        Some(&self.holders.get(&holder)?.leases)
    }

    /// Notes that a channel has rejected a message, so that its next gets wait for the dead letter.
    pub(super) fn expect_dead_letters(&mut self, channel: ChannelId, set: SetId, queue: QueueId) {
        self.rejected.record(channel, set, queue);
    }

    pub(super) fn settle(&mut self, io: &mut ClientIo, settlement: &Settlement, is_applied: bool) {
        if let Some(holder) = self.holders.get_mut(&settlement.consumer) {
            holder.settle(io, settlement, is_applied);
        }
    }

    pub(super) fn on_settled_by_receipt(&mut self, io: &mut ClientIo, holder: ConsumerId, no: u64) {
        if let Some(holder) = self.holders.get_mut(&holder) {
            holder.leases.on_settled_by_receipt(io, no);
        }
    }

    pub(super) fn on_pool_available(&mut self, work: &mut PendingWork, queue: QueueId) {
        for (_, channel, queue) in self.waiting.extract_if(.., |(id, ..)| *id == queue) {
            work.push(Work::Get { channel, queue });
        }
    }

    /// Ends the waits of closing channels. Closes the pools of the queues to which their messages will return.
    pub(super) fn stop_waiting(&mut self, io: &mut ClientIo, scope: ChannelScope) {
        for holder in self.holders.values() {
            if holder.has_fetched() && scope.includes(holder.leases.channel()) {
                holder.leases.close_pool(&io.node);
            }
        }
        io.work.remove_gets(|channel| scope.includes(channel));
        self.waiting
            .retain(|(_, channel, _)| !scope.includes(*channel));
        self.revoked
            .retain(|(channel, ..)| !scope.includes(*channel));
    }

    /// Forgets the selected holders, whose leases their broker set has ended.
    pub(super) fn revoke_where(
        &mut self,
        io: &mut ClientIo,
        is_selected: impl Fn(&HeldLeases) -> bool,
    ) {
        let holders = self.holders.values().map(|holder| &holder.leases);
        let selected = holders.filter(|leases| is_selected(leases));
        self.revoked
            .extend(selected.map(|leases| (leases.channel(), leases.id(), leases.set())));
        self.forget_where(io, is_selected);
    }

    fn forget_where(&mut self, io: &mut ClientIo, is_selected: impl Fn(&HeldLeases) -> bool) {
        let selected = self.leases().filter(|leases| is_selected(leases));
        let selected: Vec<ConsumerId> = selected.map(HeldLeases::id).collect();
        for holder in selected.iter().filter_map(|id| self.holders.remove(id)) {
            let leases = holder.leases;
            self.ids
                .remove(&(leases.channel(), leases.queue(), leases.set()));
            leases.unregister(io, false);
        }
    }

    pub(super) fn forget_channels(&mut self, io: &mut ClientIo, scope: ChannelScope) {
        self.forget_where(io, |leases| scope.includes(leases.channel()));
        self.revoked
            .retain(|(channel, ..)| !scope.includes(*channel));
        if let ChannelScope::One(channel) = scope {
            self.rejected.forget(channel);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn refilled_pool_repeats_only_the_gets_of_its_queue() {
        let waiter = |queue: u64, channel| (QueueId(queue), ChannelId(channel), queue.to_string());
        let mut gets = Gets {
            waiting: vec![waiter(1, 1), waiter(2, 2), waiter(1, 3)],
            ..Gets::default()
        };
        let mut work = PendingWork::default();
        gets.on_pool_available(&mut work, QueueId(1));
        for expected in [1, 3] {
            assert!(matches!(work.pop(), Some(Work::Get { channel, .. }) if channel.0 == expected));
        }
        assert_eq!(gets.waiting, [waiter(2, 2)]);
    }
}
