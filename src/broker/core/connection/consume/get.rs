//! `basic.get`: tries the partitions of a queue one after another, and reads the message that it gets.
//!
//! A client that polls quickly is served from a [lease pool](crate::node::lease_pool), and the leader answers for an empty queue without a
//! write. A get without acknowledgements uses no pool, because a pooled message returns to the queue if this node crashes.

use std::sync::Arc;

use leveret_base::{BrokerError, ChannelId, ClusterLevel, ConsumerId, ErrorCode, QueueId, SetId};
use leveret_client::ChannelAnswer;
use leveret_cluster::{PendingReply, SetHandle, SetUnavailable};
use leveret_queue::set::{Command, Reply};
use leveret_topology::{Permission, QueueKind, QueueRecord};

use crate::SettleOutcome;
use crate::connection::consume::claim::PooledGet;
use crate::connection::consume::consumer::HolderKind;
use crate::connection::requests::answer_or_failure;
use crate::connection::{Connection, Posted, Work};
use crate::node::Broker;
use crate::node::lease_pool::{GET_BACKLOG_MIN, WithheldRetry};
use crate::rules::answers::{channel_error, settle_command};
use crate::rules::stream::check_not_stream;

/// Sends each partition its get until one returns a message. `sent` is the first partition's get, if that was already sent. Returns the
/// last partition tried and its reply, which is `None` if the reply was lost.
async fn get_from_partitions<'a>(
    (node, queue): (&Broker, QueueId),
    requests: &'a [(SetHandle, Command)],
    mut sent: Option<PendingReply>,
) -> Option<(&'a SetHandle, Option<Reply>)> {
    let mut withheld = WithheldRetry::default();
    loop {
        let (mut last, mut late) = (None, false);
        for (handle, get) in requests {
            let pending = sent.take().unwrap_or_else(|| handle.send_request(get));
            let set = pending.set();
            let reply = if matches!(get, Command::Get { no_ack: true, .. }) {
                // Without acknowledgements, a repeat would consume a second message.
                let reply = node.unless_skipped(queue, set, pending.reply_without_retry());
                // If the queue fails over first, the set may still remove a message. The client must not be told that it was empty.
                reply.await.or(Some(Err(SetUnavailable)))
            } else {
                let mut pending = Box::pin(pending.reply());
                let reply = node.unless_skipped(queue, set, &mut pending).await;
                if reply.is_none() {
                    node.supervisor.spawn_cancellable(
                        "requeue a late get",
                        requeue_late_reply(handle.clone(), pending),
                    );
                }
                reply
            };
            let reply = reply.map_or(Some(Reply::GotNothing), Result::ok);
            last = Some(match reply {
                Some(Reply::Late) => {
                    late = true;
                    (handle, Some(Reply::GotNothing))
                }
                // A partition may have been retired since the queue was looked up.
                Some(Reply::GotNothing | Reply::NoQueue) => (handle, reply),
                _ => return Some((handle, reply)),
            });
        }
        if !late || !withheld.retry(node, queue).await {
            return last;
        }
    }
}

/// Requeues the message that a broker set leases after its queue has failed over. The client has had another answer by then.
async fn requeue_late_reply(
    handle: SetHandle,
    reply: impl Future<Output = Result<Reply, SetUnavailable>>,
) {
    if let Ok(Reply::Got { delivery, .. }) = reply.await {
        let lease = delivery.first_no..=delivery.first_no;
        handle.discard_fetched_body(delivery.first);
        handle.push(&settle_command(
            delivery.consumer,
            lease,
            SettleOutcome::Requeue,
        ));
        handle.kick();
    }
}

impl Connection {
    pub(crate) fn get(&mut self, channel: ChannelId, queue: &str, no_ack: bool) {
        let found = self.caller().find_queue(queue, Permission::Read);
        let found = found.and_then(|record| {
            check_not_stream(&record, "basic.get")?;
            Ok(record)
        });
        let record = match found {
            Ok(record) => record,
            Err(error) => {
                return self.fail_or_retry(channel, error, || {
                    leveret_client::ChannelRequest::Get {
                        queue: queue.to_owned(),
                        no_ack,
                    }
                });
            }
        };
        if record.kind == QueueKind::Quorum && self.node.cluster.config_of(&record).single_active {
            let text = format!(
                "cannot obtain access to locked {}. basic.get operations are not supported by quorum queues with single active consumer",
                record.title()
            );
            let error = channel_error(ErrorCode::ResourceLocked, text);
            return self
                .frontend
                .answer_channel(channel, ChannelAnswer::Failed(error));
        }
        // Gets rotate over the partitions of a queue. A queue that is being moved is tried oldest partition first.
        self.context.publisher.rotation += 1;
        let mut sets = self.node.usable_sets(&record);
        if !record.is_moving() {
            let start = self.context.publisher.rotation as usize % sets.len().max(1);
            sets.rotate_left(start);
        }
        self.node.touch_parts(&record);
        let rejected = self.consumers.rejected.recent(channel);
        if let [set] = sets[..]
            && self.get_without_commit(channel, &record, set, (no_ack, rejected.is_empty()))
        {
            return;
        }
        let mut requests = Vec::new();
        for set in sets {
            let Some(handle) = self.node.cluster.set(set).cloned() else {
                continue;
            };
            let holder = self.holder(channel, &record, set);
            let (session, queue) = (self.context.caller.session, record.id);
            let get = Command::Get {
                queue,
                holder,
                session,
                channel: channel.0,
                no_ack,
            };
            requests.push((handle, get));
        }
        // The first get is sent before any later command of this channel. Other partitions are tried only if the first is empty.
        let first = requests
            .first()
            .map(|(handle, get)| handle.send_request(get));
        let caller = self.caller();
        let queue = record.id;
        self.spawn_abandonable_task(async move {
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
            Some(Posted::Got(channel, queue, answer_or_failure(result)))
        });
    }

    /// Answers a get from the queue's lease pool, or from the leader's state if the queue is empty. Returns whether that was possible.
    fn get_without_commit(
        &mut self,
        channel: ChannelId,
        record: &Arc<QueueRecord>,
        set: SetId,
        (no_ack, may_be_empty): (bool, bool),
    ) -> bool {
        let holder = self
            .consumers
            .holders
            .get(&(channel, record.id, set))
            .copied();
        let pooled = if no_ack {
            self.close_pool(set, record.id);
            PooledGet::NoPool
        } else {
            holder.map_or(PooledGet::NoPool, |holder| {
                self.claim_for_get(holder, &record.name)
            })
        };
        let Some(handle) = self.node.cluster.set(set) else {
            return false;
        };
        let answer = match pooled {
            PooledGet::Waiting => return true,
            PooledGet::NoPool if may_be_empty && handle.has_nothing_to_get(record.id) => {
                Ok(self.context.caller.get_empty(record))
            }
            PooledGet::NoPool => return false,
            PooledGet::Message(delivery, ready) => match handle.cached(delivery.first.index()) {
                Some(payload) => self.context.caller.get_ok(
                    (handle, Ok(payload)),
                    (&delivery, ready),
                    record,
                    no_ack,
                ),
                None => {
                    let (caller, handle, record) =
                        (self.caller(), handle.clone(), Arc::clone(record));
                    self.spawn_abandonable_task(async move {
                        let answer = caller.get_ok(
                            (&handle, handle.load(delivery.first).await),
                            (&delivery, ready),
                            &record,
                            no_ack,
                        );
                        Some(Posted::Got(channel, record.id, answer_or_failure(answer)))
                    });
                    return true;
                }
            },
        };
        self.work.push_back(Work::Posted(Posted::Got(
            channel,
            record.id,
            answer_or_failure(answer),
        )));
        true
    }

    /// Records that a channel has leased a message of a queue, and opens a lease pool if it polls quickly.
    pub(in crate::connection) fn record_fetched(&mut self, channel: ChannelId, queue: QueueId) {
        let only_set = |record: &QueueRecord| (record.parts.len() == 1).then(|| record.set());
        let set = self
            .node
            .topology()
            .read(|topology| only_set(topology.queue_by_id(queue)?));
        let holder = set.and_then(|set| self.consumers.holders.get(&(channel, queue, set)));
        if let Some(entry) = holder.and_then(|holder| self.consumers.all.get_mut(holder)) {
            entry.has_fetched = true;
            if entry.ahead.record_get() && entry.current_pool(&self.node.pools).is_none() {
                self.node.try_open_pool(entry.set, queue, GET_BACKLOG_MIN);
            }
        }
    }

    fn holder(&mut self, channel: ChannelId, record: &QueueRecord, set: SetId) -> ConsumerId {
        let key = (channel, record.id, set);
        if let Some(holder) = self.consumers.holders.get(&key) {
            return *holder;
        }
        let holder = self.add_consumer(channel, record, set, HolderKind::Holder);
        let receipts = record.has_receipts() && self.level() >= ClusterLevel::THIRD;
        if let Some(entry) = self.consumers.all.get_mut(&holder) {
            entry.receipts = receipts.then(Box::default);
        }
        self.consumers.holders.insert(key, holder);
        holder
    }
}
