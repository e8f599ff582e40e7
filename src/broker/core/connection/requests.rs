//! Passes a connection's requests to its parts, in order.
//!
//! A request is paused while its queue is switched to another broker set, while its set's disks are full, or while it waits for a decision
//! of the user's authentication backend or for this node's copy of the topology. The front end reads nothing further until then.

use std::sync::Arc;
use std::time::Duration;

use leveret_base::{BrokerError, ChannelId, ErrorCode};
use leveret_client::{ChannelAnswer, ChannelRequest, FailedOperation, PublishRequest, Settlement};
use leveret_runtime::BoxedTask;

use crate::connection::Connection;
use crate::connection::definitions::DefinitionRequest;
use crate::connection::gate::{PausedRequest, ResumeWhen};
use crate::connection::publisher::PublishWait;
use crate::node::Broker;
use crate::rules::answers::answer_or_failure;

/// If the topology has not caught up after this time, for example because it has no quorum, this node answers from its own copy.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

impl Connection {
    /// Starts a request, or queues it behind the paused one. `node` is passed so that its lock can be held while `self` is borrowed.
    #[inline]
    pub(super) fn request(&mut self, node: &Broker, channel: ChannelId, request: ChannelRequest) {
        if let Some(later) = self.gate.later() {
            return later.push((channel, request));
        }
        let publishes = matches!(
            request,
            ChannelRequest::Publish(_)
                | ChannelRequest::Publishes(_)
                | ChannelRequest::Commit { .. }
        );
        let _publishing = publishes.then(|| node.cluster.topology().publishing());
        self.dispatch(channel, request);
    }

    fn dispatch(&mut self, channel: ChannelId, request: ChannelRequest) {
        let (receivers, io) = (&mut self.receivers, &mut self.io);
        let peer = self.registration.endpoints().peer;
        let definition = |io| DefinitionRequest { io, channel, peer };
        match request {
            ChannelRequest::Publish(publish) => self.publish_each(channel, [publish]),
            ChannelRequest::Publishes(run) => {
                if !io.context.append_run(channel, &run) {
                    self.publish_each(channel, run.requests());
                }
            }
            ChannelRequest::CheckPublish(publish) => {
                if let Err(error) = self.publisher.check(io, channel, &publish) {
                    self.fail_or_retry(channel, error, ChannelRequest::CheckPublish(publish));
                }
            }
            ChannelRequest::Commit {
                publishes,
                settlements,
            } => self.commit(channel, publishes, settlements),
            ChannelRequest::Settle(settlements) => receivers.settle(io, &settlements),
            ChannelRequest::Annotate(lease, headers) => receivers.annotate(io, lease, &headers),
            ChannelRequest::SetCredit {
                consumer,
                credit,
                report,
            } => receivers.consumers.set_credit(io, consumer, credit, report),
            ChannelRequest::LimitChannel { prefetch } => {
                receivers.consumers.limit_channel(io, channel, prefetch);
                io.frontend.answer_channel(channel, ChannelAnswer::Done);
            }
            ChannelRequest::Consume(request) => {
                if let Err(error) = receivers.consumers.subscribe(io, channel, &request) {
                    self.fail_or_retry(channel, error, ChannelRequest::Consume(request));
                }
            }
            ChannelRequest::ConsumeReplies { tag } => {
                receivers.replies.subscribe(io, channel, &tag)
            }
            ChannelRequest::Cancel { consumer } => receivers.cancel(io, channel, consumer),
            ChannelRequest::Get { queue, no_ack } => self.get(channel, queue, no_ack),
            ChannelRequest::Open => {
                let opened = self.registration.open_channel(io, channel);
                let answer = answer_or_failure(opened.map(|()| ChannelAnswer::Done));
                io.frontend.answer_channel(channel, answer);
            }
            ChannelRequest::Close => self.close_channel(channel),
            ChannelRequest::Pass => io.frontend.answer_channel(channel, ChannelAnswer::Done),
            ChannelRequest::AwaitPeers => definition(io).run(|caller| async move {
                caller.node.await_topology_on_peers().await;
                Ok(ChannelAnswer::Done)
            }),
            ChannelRequest::DeclareQueue(request) => definition(io).declare_queue(request, false),
            ChannelRequest::DeclareGeneratedQueue(request) => {
                definition(io).declare_queue(request, true)
            }
            ChannelRequest::PurgeQueue { queue } => definition(io).purge_queue(queue),
            ChannelRequest::DeleteQueue {
                queue,
                if_unused,
                if_empty,
            } => definition(io).delete_queue(queue, if_unused, if_empty),
            ChannelRequest::DeclareExchange(request) => {
                definition(io).run(|caller| async move { caller.declare_exchange(request).await })
            }
            ChannelRequest::DeleteExchange {
                exchange,
                if_unused,
            } => definition(io).delete_exchange(exchange, if_unused),
            ChannelRequest::BindQueue(request) => definition(io).bind(request, true, true),
            ChannelRequest::UnbindQueue(request) => definition(io).bind(request, true, false),
            ChannelRequest::BindExchange(request) => definition(io).bind(request, false, true),
            ChannelRequest::UnbindExchange(request) => definition(io).bind(request, false, false),
        }
    }

    pub(super) fn get(&mut self, channel: ChannelId, queue: String, no_ack: bool) {
        if let Err(error) = self
            .receivers
            .gets
            .start(&mut self.io, channel, &queue, no_ack)
        {
            self.fail_or_retry(channel, error, ChannelRequest::Get { queue, no_ack });
        }
    }

    /// Publishes messages outside a transaction, stopping at the first one that has to wait or fails the channel.
    fn publish_each(
        &mut self,
        channel: ChannelId,
        publishes: impl IntoIterator<Item = PublishRequest>,
    ) {
        let mut publishes = publishes.into_iter();
        while let Some(publish) = publishes.next() {
            let Some(result) = self
                .publisher
                .publish(&mut self.io, channel, &publish)
                .transpose()
            else {
                continue;
            };
            let rest = std::iter::once(publish).chain(publishes);
            let paused = PausedRequest::new(channel, rest.collect());
            return match result {
                Ok(wait) => self.pause(paused, wait),
                Err(error) => match self
                    .authorization
                    .fetch_for(&self.io.context.caller.user, &error)
                {
                    Some(fetch) => self.gate.pause(paused, ResumeWhen::Fetched(fetch)),
                    None => self
                        .io
                        .frontend
                        .fail_channel(channel, error, FailedOperation::Publish),
                },
            };
        }
    }

    fn commit(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    ) {
        match self
            .publisher
            .begin_commit(&mut self.io, channel, &publishes)
        {
            Ok(commit) => {
                self.receivers.settle(&mut self.io, &settlements);
                commit.await_sets(&mut self.io);
            }
            Err(wait) => {
                let mut paused = PausedRequest::new(channel, publishes);
                paused.settlements = Some(settlements);
                self.pause(paused, wait);
            }
        }
    }

    fn pause(&mut self, request: PausedRequest, wait: PublishWait) {
        self.gate
            .pause(request, ResumeWhen::TopologyChanges(wait.version));
        if wait.is_for_disk {
            self.gate.wait_for_disk();
        }
        if self.gate.waits_for_disk() {
            self.update_blocked();
            self.io.frontend.block_publisher();
        }
    }

    /// Answers a request with its error. If the cause may be a missing decision or an outdated topology, waits and runs it again instead.
    fn fail_or_retry(&mut self, channel: ChannelId, error: BrokerError, request: ChannelRequest) {
        let decision = self
            .authorization
            .fetch_for(&self.io.context.caller.user, &error);
        let Some(fetch) = decision.or_else(|| self.catch_up_for(&error)) else {
            return self
                .io
                .frontend
                .answer_channel(channel, ChannelAnswer::Failed(error));
        };
        let mut paused = PausedRequest::new(channel, Vec::new());
        paused.later.push((channel, request));
        self.gate.pause(paused, ResumeWhen::Fetched(fetch));
    }

    /// Returns the wait for the topology, if the missing resource may just have been declared on another node. A request waits only once.
    fn catch_up_for(&mut self, error: &BrokerError) -> Option<BoxedTask> {
        if error.code != ErrorCode::NotFound
            || self.io.node.cluster.topology_group().is_up_to_date()
            || !self.gate.take_topology_wait()
        {
            return None;
        }
        let node = Arc::clone(&self.io.node);
        Some(Box::pin(async move {
            _ = tokio::time::timeout(CATCH_UP_TIMEOUT, node.cluster.topology_barrier()).await;
        }))
    }

    /// Retries the paused request if the topology has changed, and then starts those that were queued behind it.
    pub(super) fn resume(&mut self) {
        if !self.gate.is_paused() {
            return;
        }
        let node = Arc::clone(&self.io.node);
        let Some(paused) = self
            .gate
            .take_resumable(node.topology().version(), node.supervisor.is_stopping())
        else {
            return;
        };
        let publishing = node.cluster.topology().publishing();
        match paused.settlements {
            Some(settlements) => self.commit(paused.channel, paused.publishes, settlements),
            None => self.publish_each(paused.channel, paused.publishes),
        }
        drop(publishing);
        for (channel, request) in paused.later {
            self.request(&node, channel, request);
            self.gate.end_retry();
        }
        if self.gate.end_wait_for_disk() {
            self.update_blocked();
        }
    }
}
