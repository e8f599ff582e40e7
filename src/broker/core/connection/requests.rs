//! Turns the session's requests into commands. A request that needs no reply is handled immediately. Any other runs in a task, which posts
//! its result back to the connection.
//!
//! Checks run in RabbitMQ's order: permission, existence, ownership, then other rules.

use std::sync::Arc;

use leveret_base::{BrokerError, ChannelId};
use leveret_client::{self as client, BindingRequest, ChannelAnswer, ChannelRequest};
use leveret_queue::set::Command;
use leveret_topology::Resource;

use crate::connection::audit_events::run_audited;
use crate::connection::{Connection, Posted};
use crate::node::caller::Caller;

/// Converts a result into a channel answer.
pub(super) fn answer_or_failure(result: Result<ChannelAnswer, BrokerError>) -> ChannelAnswer {
    result.unwrap_or_else(ChannelAnswer::Failed)
}

impl Connection {
    /// Runs the part of a request that has to wait, and posts its result to the connection.
    pub(super) fn spawn_task(
        &mut self,
        work: impl Future<Output = Option<Posted>> + Send + 'static,
    ) {
        let post = self.rare.posted.sender();
        self.tasks.spawn(async move {
            if let Some(posted) = work.await {
                post.send(posted);
            }
        });
    }

    /// Like [`Self::spawn_task`], for work that is dropped if the client disconnects. Dropping it withdraws its commands.
    pub(super) fn spawn_abandonable_task(
        &mut self,
        work: impl Future<Output = Option<Posted>> + Send + 'static,
    ) {
        let work = self.tasks.abandonable(work);
        self.spawn_task(async move { work.await.flatten() });
    }

    /// Like [`Self::spawn_abandonable_task`], for work that produces a channel's answer.
    fn answer_later(
        &mut self,
        channel: ChannelId,
        work: impl Future<Output = Result<ChannelAnswer, BrokerError>> + Send + 'static,
    ) {
        self.spawn_abandonable_task(async move {
            Some(Posted::Answer(channel, answer_or_failure(work.await)))
        });
    }

    /// Returns the connection's identity, for work that runs outside its task.
    pub(crate) fn caller(&self) -> Caller {
        self.context.caller.clone()
    }

    /// Dispatches a request.
    pub(super) fn handle_channel(&mut self, channel: ChannelId, request: ChannelRequest) {
        match request {
            ChannelRequest::Publish(publish) => self.publish_each(channel, [publish]),
            ChannelRequest::Publishes(run) => self.publish_run(channel, &run),
            ChannelRequest::CheckPublish(publish) => self.check_publish(channel, &publish),
            ChannelRequest::Settle(settlements) => self.settle(settlements),
            ChannelRequest::Annotate(lease, headers) => self.annotate(lease, &headers),
            ChannelRequest::Open => {
                self.node.stats.channels_opened.inc();
                self.node.stats.channels.inc();
                let answer = match self.register_channel(channel) {
                    Ok(()) => ChannelAnswer::Done,
                    Err(error) => ChannelAnswer::Failed(error),
                };
                self.frontend.answer_channel(channel, answer);
            }
            ChannelRequest::Close => self.close_channel(channel),
            ChannelRequest::Pass => self.frontend.answer_channel(channel, ChannelAnswer::Done),
            ChannelRequest::SetCredit {
                consumer,
                credit,
                report,
            } => self.set_credit(consumer, credit, report),
            ChannelRequest::AwaitPeers => {
                let node = Arc::clone(&self.node);
                self.answer_later(channel, async move {
                    node.await_topology_on_peers().await;
                    Ok(ChannelAnswer::Done)
                });
            }
            ChannelRequest::Commit {
                publishes,
                settlements,
            } => {
                self.commit(channel, publishes, settlements);
            }
            ChannelRequest::LimitChannel { prefetch } => self.limit_channel(channel, prefetch),
            ChannelRequest::Consume(request) => self.consume(channel, &request),
            ChannelRequest::ConsumeReplies { tag } => self.consume_replies(channel, tag),
            ChannelRequest::Cancel { consumer } => self.cancel(channel, consumer),
            ChannelRequest::Get { queue, no_ack } => self.get(channel, &queue, no_ack),
            ChannelRequest::DeclareQueue(request) => self.declare_queue(channel, request, false),
            ChannelRequest::DeclareGeneratedQueue(request) => {
                self.declare_queue(channel, request, true)
            }
            ChannelRequest::PurgeQueue { queue } => {
                let (caller, event) = (
                    self.caller(),
                    self.audit_event("purge", Resource::Queue(&queue)),
                );
                let purge = async move { caller.purge(&queue).await };
                self.answer_later(channel, run_audited(event, purge));
            }
            ChannelRequest::DeleteQueue {
                queue,
                if_unused,
                if_empty,
            } => {
                let (caller, event) = (
                    self.caller(),
                    self.audit_event("delete", Resource::Queue(&queue)),
                );
                let has_left = self.tasks.finishing();
                let delete = async move {
                    caller
                        .delete_queue(&queue, if_unused, if_empty, has_left)
                        .await
                };
                self.answer_later(channel, run_audited(event, delete));
            }
            ChannelRequest::DeclareExchange(request) => {
                let caller = self.caller();
                self.answer_later(
                    channel,
                    async move { caller.declare_exchange(request).await },
                );
            }
            ChannelRequest::DeleteExchange {
                exchange,
                if_unused,
            } => {
                let event = self.audit_event("delete", Resource::Exchange(&exchange));
                let caller = self.caller();
                let delete = async move { caller.delete_exchange(exchange, if_unused).await };
                self.answer_later(channel, run_audited(event, delete));
            }
            ChannelRequest::BindQueue(request) => self.bind(channel, request, true, true),
            ChannelRequest::UnbindQueue(request) => self.bind(channel, request, true, false),
            ChannelRequest::BindExchange(request) => self.bind(channel, request, false, true),
            ChannelRequest::UnbindExchange(request) => self.bind(channel, request, false, false),
        }
    }

    fn bind(&mut self, channel: ChannelId, request: BindingRequest, queue: bool, bind: bool) {
        let caller = self.caller();
        self.answer_later(
            channel,
            async move { caller.bind(request, queue, bind).await },
        );
    }

    /// Sets a channel-wide prefetch limit. It applies per broker set, so a channel that consumes from two may hold twice as many messages.
    fn limit_channel(&mut self, channel: ChannelId, prefetch: u16) {
        let limit = Command::LimitChannel {
            session: self.context.caller.session,
            channel: channel.0,
            limit: u32::from(prefetch),
        };
        self.recall_all(Some(channel));
        self.consumers.has_channel_limit = true;
        let sets: Vec<_> = self.node.cluster.sets().map(|(set, _)| set).collect();
        for set in sets {
            self.context.push(set, &limit);
        }
        self.frontend.answer_channel(channel, ChannelAnswer::Done);
    }
}

impl Connection {
    pub(crate) fn declare_queue(
        &mut self,
        channel: ChannelId,
        request: client::QueueDeclaration,
        is_generated: bool,
    ) {
        let caller = Caller {
            may_use_reserved_names: is_generated,
            ..self.caller()
        };
        self.spawn_task(async move {
            let (answer, exclusive) = match caller.declare(request).await {
                Ok((answer, exclusive)) => (answer, exclusive),
                Err(error) => (ChannelAnswer::Failed(error), None),
            };
            Some(Posted::Declared {
                channel,
                answer,
                exclusive,
            })
        });
    }
}
