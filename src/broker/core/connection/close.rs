//! Cleanup when a channel or connection closes. Consumers are detached, leases are released, and auto-delete and exclusive queues are
//! deleted, all before close-ok is sent.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_base::{ChannelId, ClusterLevel, ConsumerId, QueueId, SetId};
use leveret_queue::set::{Command, Reply};

use crate::connection::consume::claim::PoolWaiter;
use crate::connection::consume::consumer::HolderKind;
use crate::connection::{Connection, Posted, Work};
use crate::node::access::clients::Client;

/// Requests get this long to finish after their client has left, such as a queue.delete with no-wait just before the close.
const FINISH_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the queues that were auto-deleted by a close or a cancel.
fn deleted_queues(reply: Option<Reply>) -> Vec<QueueId> {
    match reply {
        Some(Reply::Closed { deleted }) => deleted,
        Some(Reply::Unsubscribed { deleted }) => deleted.into_iter().collect(),
        _ => Vec::new(),
    }
}

impl Connection {
    /// Returns the sets in which this channel, or any channel, has a consumer or lease holder.
    fn sets_of(&self, channel: Option<ChannelId>) -> Vec<SetId> {
        let mut sets: Vec<SetId> = self
            .consumers
            .all
            .values()
            .filter(|entry| entry.kind != HolderKind::Replies)
            .filter(|entry| channel.is_none_or(|channel| entry.channel == channel))
            .map(|entry| entry.set)
            .collect();
        sets.sort_unstable();
        sets.dedup();
        sets
    }

    /// Recalls messages that were leased ahead, and returns the unsent deliveries of consumers whose leases outlive them. Nothing else
    /// would end those leases.
    fn return_unsent(&mut self, channel: Option<ChannelId>) {
        self.recall_all(channel);
        let is_closing = |of: ChannelId| channel.is_none_or(|channel| of == channel);
        for entry in self
            .consumers
            .all
            .values()
            .filter(|entry| is_closing(entry.channel))
        {
            if entry.unsettled > 0 || entry.has_fetched {
                self.close_pool(entry.set, entry.queue);
            }
        }
        self.consumers
            .all
            .values_mut()
            .filter(|entry| is_closing(entry.channel))
            .for_each(|entry| entry.cancelling = true);
        self.work
            .retain(|work| !matches!(work, Work::Get { channel, .. } if is_closing(*channel)));
        self.consumers.pool_waiters.retain(|(_, waiter)| !matches!(waiter, PoolWaiter::Get { channel, .. } if is_closing(*channel)));
        let outlived = |id: &ConsumerId| {
            let entry = self.consumers.all.get(id)?;
            let main = self.consumers.all.get(&entry.main)?;
            let of_channel = channel.is_none_or(|channel| entry.channel == channel);
            (of_channel && main.config?.keep_leases).then_some(entry.set)
        };
        let waiting = self.work.iter().filter_map(|work| match work {
            Work::Deliver(_, delivery, _) => Some(*delivery),
            Work::Posted(_)
            | Work::Next(_)
            | Work::Announce(_)
            | Work::ReadStream(_)
            | Work::Get { .. } => None,
        });
        let early = self.consumers.all.values().flat_map(|entry| &entry.early);
        let waiting = waiting.chain(early.map(|(delivery, _)| *delivery));
        let unsent = waiting.filter_map(|one| Some((outlived(&one.consumer)?, one)));
        for (set, delivery) in unsent.collect::<Vec<_>>() {
            self.requeue_delivery(set, &delivery);
        }
    }

    pub(super) fn close_channel(&mut self, channel: ChannelId) {
        self.return_unsent(Some(channel));
        self.context.publisher.confirms.forget(channel);
        self.transactions.forget(channel);
        let ended = self.cancel_no_ack_consumers(|entry| entry.channel == channel);
        let close = Command::CloseSession {
            session: self.context.caller.session,
            channel: Some(channel.0),
        };
        let sets = self.sets_of(Some(channel)).into_iter();
        let closed = sets.filter_map(|set| self.node.cluster.set(set));
        let closed = closed.map(|handle| handle.send_request(&close));
        let replies: Vec<_> = ended.into_iter().chain(closed).collect();
        if replies.is_empty() {
            return self.channel_closed(channel);
        }
        let caller = self.caller();
        self.spawn_task(async move {
            for reply in replies {
                caller
                    .forget_queues(deleted_queues(caller.node.unless_unavailable(reply).await))
                    .await;
            }
            Some(Posted::ChannelClosed(channel))
        });
    }

    /// Completes the close of a channel, after which its number may be reused.
    pub(super) fn channel_closed(&mut self, channel: ChannelId) {
        let gone: Vec<_> = self
            .consumers
            .all
            .iter()
            .filter(|(_, entry)| entry.channel == channel)
            .map(|(consumer, _)| *consumer)
            .collect();
        for consumer in &gone {
            self.forget_consumer(*consumer);
        }
        self.consumers.rejected.forget(channel);
        self.consumers
            .holders
            .retain(|(holder_channel, ..), _| *holder_channel != channel);
        self.work.retain(
            |work| !matches!(work, Work::Deliver(_, delivery, _) if gone.contains(&delivery.consumer)),
        );
        self.node.stats.channels.dec();
        self.node.stats.channels_closed.inc();
        self.forget_channel(channel);
        self.frontend
            .answer_channel(channel, leveret_client::ChannelAnswer::Done);
    }

    /// Releases all of the session's resources. Its close or close-ok is sent afterwards.
    pub(super) fn close_all(&mut self) {
        let release = self.release();
        self.spawn_task(async move {
            release.await;
            Some(Posted::AllClosed)
        });
    }

    /// Detaches the consumers of durable auto-delete queues, so that these outlast the restart of this node.
    fn keep_auto_delete_queues(&mut self) {
        let is_kept = |queue| {
            let record = self.node.record_of(queue);
            record.is_some_and(|record| record.durable && record.auto_delete)
        };
        let consumers = self.consumers.all.iter();
        let kept = consumers.filter(|(_, entry)| is_kept(entry.queue));
        let mut kept: Vec<_> = kept.map(|(id, entry)| (*id, entry.set)).collect();
        kept.sort_unstable();
        self.report_sent(|consumer, _| kept.iter().any(|(id, _)| *id == consumer));
        for (consumer, set) in kept {
            self.context.push(set, &Command::Detach { consumer });
        }
    }

    /// Sends the commands that close the session in each set at once. The returned future does the remaining cleanup.
    fn release(&mut self) -> impl Future<Output = ()> + Send + 'static {
        self.return_unsent(None);
        if self.node.supervisor.is_stopping() && self.node.level() >= ClusterLevel::SEVENTH {
            self.keep_auto_delete_queues();
        }
        let ended = self.cancel_no_ack_consumers(|_| true);
        let close = Command::CloseSession {
            session: self.context.caller.session,
            channel: None,
        };
        let sets = self.sets_of(None).into_iter();
        let closed = sets.filter_map(|set| self.node.cluster.set(set));
        let closed = closed.map(|handle| handle.send_request(&close));
        let replies: Vec<_> = ended.into_iter().chain(closed).collect();
        let exclusive: Vec<QueueId> = self.exclusive.drain().collect();
        let caller = self.caller();
        async move {
            for reply in replies {
                caller
                    .forget_queues(deleted_queues(caller.node.unless_unavailable(reply).await))
                    .await;
            }
            for queue in exclusive {
                if caller
                    .drop_contents(caller.node.cluster.local(), queue)
                    .await
                    .is_ok()
                {
                    caller.forget_queues(vec![queue]).await;
                }
            }
        }
    }

    /// Lets the requests of a client that has left finish, or abandons those that cannot finish soon.
    async fn end_requests(&mut self) {
        for work in std::mem::take(&mut self.rare.waiting) {
            self.spawn_task(work);
        }
        let cluster = &self.node.cluster;
        for (set, seqs) in self.context.publisher.confirms.unconfirmed() {
            // The client has no confirm for these, so it will publish them again elsewhere.
            if let Some(handle) = cluster.set(set) {
                handle.outbox().abandon_if_fenced(seqs);
            }
        }
        // A node that was frozen or cut off may only now have read a request whose client left long ago.
        let is_current = cluster.sets().all(|(set, _)| cluster.leases_valid(set));
        let limit = if is_current {
            FINISH_TIMEOUT
        } else {
            Duration::ZERO
        };
        self.tasks.finish(limit).await;
    }

    /// Cleans up after the socket has closed: ends the requests in progress, then releases everything.
    pub(super) async fn clean_up(&mut self) {
        self.end_requests().await;
        for posted in self.rare.posted.take() {
            if let Posted::Declared {
                exclusive: Some(queue),
                ..
            } = posted
            {
                self.exclusive.insert(queue);
            }
        }
        self.context.flush_commands();
        self.context.flush_deferred();
        self.release().await;
        self.unregister();
        self.cleaned_up = true;
    }

    /// Removes the connection from the node's registries and statistics.
    fn unregister(&mut self) {
        // Count the channels that were still open, regardless of which side closed the connection.
        let open = |client: &Arc<Client>| client.channels.swap(0, Ordering::Relaxed);
        let channels = self.client.as_ref().map_or(0, open);
        self.node.stats.channels.sub(i64::from(channels));
        self.node.stats.channels_closed.inc_by(u64::from(channels));
        let consumers: Vec<_> = self.consumers.all.keys().copied().collect();
        for consumer in consumers {
            self.forget_consumer(consumer);
        }
        for meter in self.client.iter().flat_map(|client| client.meters()) {
            self.emit_channel("channel.closed", ChannelId(meter.number));
        }
        self.emit_connection("connection.closed");
        self.context.flush_trace();
        self.flush_stats();
        self.context.tally.end(&self.node.stats);
        if let Some(client) = self.client.take() {
            self.node.clients.remove(&client);
        }
    }

    /// Cleans up after a connection's task has panicked. Otherwise its resources would be held until the node stops.
    pub(super) fn release_after_failure(&mut self) {
        // A stopping node drops the connections that did not end in time.
        if self.cleaned_up || self.node.supervisor.is_stopping() {
            return;
        }
        tracing::error!(peer = %self.endpoints.peer, "a connection ended because of an internal error");
        let release = self.release();
        self.node.supervisor.spawn("release", release);
        self.unregister();
    }
}
