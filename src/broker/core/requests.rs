//! Turns the session's requests into commands. A request that needs no reply is handled immediately. Any other runs in a task, which posts
//! its result back to the connection.
//!
//! Checks run in RabbitMQ's order: permission, existence, ownership, then other rules.

use std::sync::Arc;

use futures_util::StreamExt;

use leveret_base::{BrokerError, ChannelId, ErrorCode, QueueId};
use leveret_client::{self as client, BindingRequest, ChannelAnswer, ChannelRequest};
use leveret_cluster::SetUnavailable;
use leveret_queue::set::Command;
use leveret_topology::{
    Bind, DeclareExchange, Destination, QueueRecord, Resource, TopologyCommand, TopologyReply,
};

use super::audit_events::run_audited;
use super::connection::{Connection, Posted};
use super::queues::{Caller, channel_error};

/// The maximum number of concurrent deletes when one change removes many queues.
const CONCURRENT_DELETES_MAX: usize = 512;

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
        while self.tasks.try_join_next().is_some() {}
        let post = self.rare.posted.sender();
        self.tasks
            .spawn(leveret_runtime::inline::task(Box::pin(async move {
                if let Some(posted) = work.await {
                    post.send(posted);
                }
            })));
    }

    /// Like [`Self::spawn_task`], for work that is dropped if the client disconnects. Dropping it withdraws its commands.
    pub(super) fn spawn_abandonable_task(
        &mut self,
        work: impl Future<Output = Option<Posted>> + Send + 'static,
    ) {
        let abandoned = self.abandoned.clone();
        self.spawn_task(async move { abandoned.run_until_cancelled(work).await.flatten() });
    }

    /// Like [`Self::spawn_abandonable_task`], for work that produces a channel's answer.
    pub(super) fn answer_later(
        &mut self,
        channel: ChannelId,
        work: impl Future<Output = Result<ChannelAnswer, BrokerError>> + Send + 'static,
    ) {
        self.spawn_abandonable_task(async move {
            Some(Posted::Answer(channel, answer_or_failure(work.await)))
        });
    }

    /// Returns the connection's identity, for work that runs outside its task.
    pub(super) fn caller(&self) -> Caller {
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
                let delete = async move { caller.delete_queue(&queue, if_unused, if_empty).await };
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

impl Caller {
    pub(super) async fn declare_exchange(
        &self,
        request: client::ExchangeDeclaration,
    ) -> Result<ChannelAnswer, BrokerError> {
        self.create_event_exchange_on_use(&request.exchange).await?;
        if request.passive {
            self.authorized(|t| {
                let name = &request.exchange;
                if !name.is_empty() {
                    t.check_any_permission(&self.user, &self.vhost, Resource::Exchange(name))?;
                }
                t.check_exchange_passive(&self.vhost, name).map(drop)
            })
            .await?;
            return Ok(ChannelAnswer::Done);
        }
        self.authorized(|t| {
            let (name, limit) = (&request.exchange, self.node.options.objects.exchanges);
            t.check_declare_exchange(&self.user, &self.vhost, &request.kind, name)?;
            if request.kind == "x-delayed-message" {
                let queue_limit = self.node.options.objects.queues.map(u64::from);
                t.check_room_for_delayed_exchange(&self.vhost, name, queue_limit)?;
            }
            match limit.filter(|limit| t.exchange_count() >= u64::from(*limit)) {
                Some(limit) if t.check_exchange_passive(&self.vhost, name).is_err() => {
                    let text = format!(
                        "cannot declare exchange '{name}' in vhost '{}': exchange limit of {limit} is reached",
                        self.vhost
                    );
                    Err(BrokerError::new(ErrorCode::PreconditionFailed, text))
                }
                _ => Ok(()),
            }
        }).await?;
        let pipe = self.node.cluster.pipe;
        let name = request.exchange.clone();
        let declare = DeclareExchange {
            vhost: self.vhost.to_string(),
            name: request.exchange,
            kind: request.kind,
            durable: request.durable,
            auto_delete: request.auto_delete,
            internal: request.internal,
            arguments: request.arguments,
            user: String::new(),
            node: pipe.node,
            incarnation: pipe.incarnation,
        };
        if self
            .authorized(|t| t.authorize_exchange_declaration(&self.user, &declare))
            .await?
        {
            return Ok(ChannelAnswer::Done);
        }
        self.change_topology(TopologyCommand::DeclareExchange(declare))
            .await?;
        self.create_exchange_queue(&name).await?;
        Ok(ChannelAnswer::Done)
    }

    pub(super) async fn delete_exchange(
        &self,
        name: String,
        if_unused: bool,
    ) -> Result<ChannelAnswer, BrokerError> {
        self.authorized(|t| t.check_delete_exchange(&self.user, &self.vhost, &name))
            .await?;
        let vhost = self.vhost.to_string();
        self.change_topology(TopologyCommand::DeleteExchange {
            vhost,
            name,
            if_unused,
        })
        .await?;
        Ok(ChannelAnswer::Done)
    }

    pub(super) async fn bind(
        &self,
        request: BindingRequest,
        queue: bool,
        bind: bool,
    ) -> Result<ChannelAnswer, BrokerError> {
        let destination = if queue {
            Destination::Queue(request.destination)
        } else {
            Destination::Exchange(request.destination)
        };
        let command = Bind {
            vhost: self.vhost.to_string(),
            source: request.source,
            destination,
            routing_key: request.routing_key,
            arguments: request.arguments,
            session: self.session,
        };
        self.authorized(|t| t.check_bind(&self.user, &command))
            .await?;
        self.change_binding(command, bind).await?;
        Ok(ChannelAnswer::Done)
    }

    /// Applies a topology command, and deletes the messages of any queues that it removed.
    pub(super) async fn change_topology(
        &self,
        command: TopologyCommand,
    ) -> Result<TopologyReply, BrokerError> {
        let cluster = &self.node.cluster;
        if command.required_level() > cluster.topology.read(|topology| topology.level()) {
            let text = "this operation is unavailable until every node has been upgraded to a release that supports it";
            return Err(channel_error(
                ErrorCode::PreconditionFailed,
                text.to_owned(),
            ));
        }
        let reply = self.node.submit_with_events(&command, &self.user).await?;
        if !matches!(reply, TopologyReply::Failed(_)) {
            super::deadline::record_topology_change();
        }
        match reply {
            TopologyReply::Failed(error) => Err(error),
            TopologyReply::Removed(removed) => {
                self.delete_history_queues(&removed).await?;
                self.drop_all_contents(&removed.queues).await?;
                Ok(TopologyReply::Removed(removed))
            }
            reply => Ok(reply),
        }
    }

    /// Deletes every partition of queues that were removed from the topology. The deletes run concurrently, so that they share a few log
    /// entries instead of each waiting for the disk.
    pub(super) async fn drop_all_contents(
        &self,
        deleted: &[QueueRecord],
    ) -> Result<(), SetUnavailable> {
        let mut parts = Vec::new();
        for record in deleted {
            let local = record.parts.is_empty().then(|| record.set());
            let sets = record.sets().chain(local);
            parts.extend(sets.map(|set| (set, record.id)));
        }
        let deletes = futures_util::stream::iter(parts);
        let mut deletes = deletes
            .map(|(set, queue)| self.drop_contents(set, queue))
            .buffered(CONCURRENT_DELETES_MAX);
        while let Some(done) = deletes.next().await {
            done?;
        }
        Ok(())
    }

    pub(super) async fn drop_contents(
        &self,
        set: leveret_base::SetId,
        queue: QueueId,
    ) -> Result<(), SetUnavailable> {
        if let Some(handle) = self.node.cluster.set(set) {
            let delete = Command::Delete {
                queue,
                if_unused: false,
                if_empty: false,
            };
            // If the set is unavailable, its leader deletes the contents later.
            self.node
                .unless_skipped(queue, set, handle.request(&delete))
                .await
                .transpose()?;
        }
        Ok(())
    }
}
