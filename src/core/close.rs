//! What a channel or a connection leaves behind, and its end: consumers detached, leases released at once, auto-delete
//! and exclusive queues deleted, all before close-ok goes out.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret_base::{ChannelId, ConsumerId, QueueId, SetId};
use leveret_cluster::Refusal;
use leveret_queue::set::{Command, Reply};
use leveret_topology::TopologyCommand;

use super::clients::Client;
use super::connection::{Connection, Posted, Work};
use super::consumer::HolderKind;
use super::queues::Asker;

/// Requests get this long to finish after their client has left, such as a queue.delete with no-wait just before the close.
const FINISH_WITHIN: Duration = Duration::from_secs(1);

/// The queues that went with what was ended.
fn deleted(answer: Result<Reply, Refusal>) -> Vec<QueueId> {
    match answer {
        Ok(Reply::Closed { deleted }) => deleted,
        Ok(Reply::Unsubscribed { deleted }) => deleted.into_iter().collect(),
        _ => Vec::new(),
    }
}

impl Connection {
    /// The sets that know a consumer or holder of this channel (or of any).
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

    /// What waits for consumers goes back, and what is on its way to those whose leases outlive them: nobody else would end those.
    fn return_unsent(&mut self, channel: Option<ChannelId>) {
        self.recall_all(channel);
        let outlived = |id: &ConsumerId| {
            let entry = self.consumers.all.get(id)?;
            let main = self.consumers.all.get(&entry.main)?;
            let of_channel = channel.is_none_or(|channel| entry.channel == channel);
            (of_channel && main.config?.outlived).then_some(entry.set)
        };
        let waiting = self.work.iter().filter_map(|work| match work {
            Work::Deliver(_, delivery, _) => Some(*delivery),
            Work::Posted(_) | Work::Next(_) => None,
        });
        let early = self.consumers.all.values().flat_map(|entry| &entry.early);
        let waiting = waiting.chain(early.map(|(delivery, _)| *delivery));
        let unsent = waiting.filter_map(|one| Some((outlived(&one.consumer)?, one)));
        for (set, delivery) in unsent.collect::<Vec<_>>() {
            self.hand_back(set, &delivery);
        }
    }

    pub(super) fn close_channel(&mut self, channel: ChannelId) {
        self.return_unsent(Some(channel));
        self.publisher.confirms.forget(channel);
        self.publisher.tx_refused.remove(&channel);
        self.publisher.tx_routes.remove(&channel);
        let ended = self.end_automatic(|entry| entry.channel == channel);
        let close = Command::CloseSession {
            session: self.id,
            channel: Some(channel.0),
        };
        let sets = self.sets_of(Some(channel)).into_iter();
        let closed = sets.filter_map(|set| self.node.cluster.set(set));
        let closed = closed.map(|handle| handle.asking(&close));
        let answers: Vec<_> = ended.into_iter().chain(closed).collect();
        if answers.is_empty() {
            return self.channel_closed(channel);
        }
        let asker = self.asker();
        self.task(async move {
            for answer in answers {
                asker.forget_queues(deleted(answer.answer().await)).await;
            }
            Some(Posted::ChannelClosed(channel))
        });
    }

    /// Nothing of the channel is left: the number may be used again.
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
        self.consumers.holders.retain(|(of, ..), _| *of != channel);
        self.work.retain(
            |work| !matches!(work, Work::Deliver(_, delivery, _) if gone.contains(&delivery.consumer)),
        );
        self.node.stats.channels.dec();
        self.node.stats.channels_closed.inc();
        self.forget_channel(channel);
        self.session
            .answer_channel(channel, leveret_session::ChannelAnswer::Done);
    }

    /// The session wants everything gone; its close or close-ok goes out after it.
    pub(super) fn close_all(&mut self) {
        let release = self.release();
        self.task(async move {
            release.await;
            Some(Posted::AllClosed)
        });
    }

    /// Sends what ends the session in each set, now; the rest when the returned future is awaited.
    fn release(&mut self) -> impl Future<Output = ()> + Send + 'static {
        self.return_unsent(None);
        let ended = self.end_automatic(|_| true);
        let close = Command::CloseSession {
            session: self.id,
            channel: None,
        };
        let sets = self.sets_of(None).into_iter();
        let closed = sets.filter_map(|set| self.node.cluster.set(set));
        let closed = closed.map(|handle| handle.asking(&close));
        let answers: Vec<_> = ended.into_iter().chain(closed).collect();
        let exclusive: Vec<QueueId> = self.exclusive.drain().collect();
        let asker = self.asker();
        async move {
            for answer in answers {
                asker.forget_queues(deleted(answer.answer().await)).await;
            }
            for queue in exclusive {
                if asker
                    .drop_contents(asker.node.cluster.local(), queue)
                    .await
                    .is_ok()
                {
                    asker.forget_queues(vec![queue]).await;
                }
            }
        }
    }

    /// Lets the requests of a client that has left finish, or abandons those that cannot finish soon.
    async fn end_requests(&mut self) {
        let cluster = &self.node.cluster;
        for (set, seqs) in self.publisher.confirms.unconfirmed() {
            // The client has no confirm for these, so it will publish them again elsewhere.
            if let Some(handle) = cluster.set(set) {
                handle.outbox().abandon_if_fenced(seqs);
            }
        }
        // A node that was frozen or cut off may only now have read a request whose client left long ago.
        let is_current = cluster.sets().all(|(set, _)| cluster.is_sure(set));
        let limit = if is_current {
            FINISH_WITHIN
        } else {
            Duration::ZERO
        };
        let finished = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(limit, finished).await.is_err() {
            self.abandoned.cancel();
            while self.tasks.join_next().await.is_some() {}
        }
    }

    /// The socket is gone: requests under way come to their end, then everything is released.
    pub(super) async fn clean_up(mut self) {
        self.end_requests().await;
        while let Ok(posted) = self.posted_now() {
            if let Posted::Declared {
                exclusive: Some(queue),
                ..
            } = posted
            {
                self.exclusive.insert(queue);
            }
        }
        self.kick();
        self.kick_later();
        self.release().await;
        self.leave();
        self.over = true;
        let node = Arc::clone(&self.node);
        drop(self);
        node.connection_closed();
    }

    /// Nobody on this node knows of it any more.
    fn leave(&mut self) {
        // Those that did not close by themselves, whoever closed the connection.
        let open = |client: &Arc<Client>| client.channels.swap(0, Ordering::Relaxed);
        let channels = self.client.as_ref().map_or(0, open);
        self.node.stats.channels.sub(i64::from(channels));
        self.node.stats.channels_closed.inc_by(u64::from(channels));
        let consumers: Vec<_> = self.consumers.all.keys().copied().collect();
        for consumer in consumers {
            self.forget_consumer(consumer);
        }
        self.tell_story();
        self.report();
        self.tally.end(&self.node.stats);
        if let Some(client) = self.client.take() {
            self.node.clients.remove(&client);
        }
    }
}

/// A connection whose task panicked: what it held would stay held for as long as the node lives.
impl Drop for Connection {
    fn drop(&mut self) {
        // A node that stops drops what did not end in time.
        if self.over || self.node.supervisor.is_stopping() {
            return;
        }
        tracing::error!(peer = %self.peer, "a connection ended by a fault of the broker");
        let release = self.release();
        self.node.supervisor.spawn("release", release);
        self.leave();
        self.node.connection_closed();
    }
}

impl Asker {
    /// Queues that ended with their last consumer leave the topology too.
    async fn forget_queues(&self, queues: Vec<QueueId>) {
        for id in queues {
            self.node.stats.queues_deleted.inc();
            self.drop_parts(id);
            if let Err(error) = self.change(TopologyCommand::DeleteQueue { id }).await {
                tracing::warn!(queue = %id, %error, "a deleted queue stays in the topology");
            }
        }
    }
}
