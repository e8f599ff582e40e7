//! Passes a connection's requests to its parts, in order.
//!
//! A request is paused while its queue is switched to another broker set, while its set's disks are full, or while it waits for a decision
//! of the user's authentication backend or for the topology's lease. The front end reads nothing further until then.

use std::sync::Arc;

use tokio::time::Instant;

use leveret_base::{BrokerError, ChannelId};
use leveret_client::{
    ChannelAnswer, ChannelRequest, ConsumeRequest, FailedOperation, PublishRequest, Settlement,
};
use leveret_control::LeaseStatus;

use crate::connection::Connection;
use crate::connection::definitions::DefinitionRequest;
use crate::connection::gate::{PausedRequest, ResumeWhen};
use crate::connection::publisher::PublishWait;
use crate::node::Broker;
use crate::node::visibility::may_be_outdated;
use crate::rules::answers::answer_or_failure;
use crate::work::Posted;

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
        if publishes
            || matches!(
                request,
                ChannelRequest::CheckPublish(_)
                    | ChannelRequest::Consume(_)
                    | ChannelRequest::Get { .. }
            )
        {
            self.lease = node.lease_status();
            if !self.lease.allows_service() && !node.supervisor.is_stopping() {
                return self.retry(channel, request, self.better_lease());
            }
        }
        if !self.unrouted.is_empty() && self.must_follow_unrouted(node, channel, &request) {
            return self.retry(channel, request, self.better_lease());
        }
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
                if !(self.lease == LeaseStatus::Held && io.context.append_run(channel, &run)) {
                    self.publish_each(channel, run.requests());
                }
            }
            ChannelRequest::CheckPublish(publish) => {
                let request = ChannelRequest::CheckPublish;
                match self.transactions.check(io, channel, &publish, self.lease) {
                    Ok(true) => {}
                    Ok(false) => match self.wait_for_lease() {
                        Ok(when) => self.retry(channel, request(publish), when),
                        Err(error) => self
                            .io
                            .frontend
                            .answer_channel(channel, ChannelAnswer::Failed(error)),
                    },
                    Err(error) => self.fail_or_retry(channel, error, request(publish)),
                }
            }
            ChannelRequest::Commit {
                publishes,
                settlements,
            } => self.commit(channel, publishes, settlements),
            ChannelRequest::Settle(settlements) => receivers.settle(io, &settlements),
            ChannelRequest::SettleAndWait(settlements) => {
                self.settle_and_wait(channel, settlements)
            }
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
            ChannelRequest::Consume(request) => self.consume(channel, request),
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

    fn consume(&mut self, channel: ChannelId, request: ConsumeRequest) {
        let topology = Arc::clone(self.io.node.cluster.topology());
        let _starting = topology.publishing();
        if let Some(when) = self.wait_for_handover(&request.queue) {
            self.retry(channel, ChannelRequest::Consume(request), when);
        } else if let Err(error) =
            self.receivers
                .consumers
                .subscribe(&mut self.io, channel, &request)
        {
            self.fail_or_retry(channel, error, ChannelRequest::Consume(request));
        }
    }

    pub(super) fn get(&mut self, channel: ChannelId, queue: String, no_ack: bool) {
        let topology = Arc::clone(self.io.node.cluster.topology());
        let _starting = topology.publishing();
        if let Some(when) = self.wait_for_handover(&queue) {
            return self.retry(channel, ChannelRequest::Get { queue, no_ack }, when);
        }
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
                .publish(&mut self.io, channel, &publish, self.lease)
                .transpose()
            else {
                continue;
            };
            if matches!(result, Ok(PublishWait::Lease)) && self.set_aside(channel, &publish) {
                continue;
            }
            let rest = std::iter::once(publish).chain(publishes);
            if let Err(error) = self.pause(PausedRequest::new(channel, rest.collect()), result) {
                self.io
                    .frontend
                    .fail_channel(channel, error, FailedOperation::Publish);
            }
            return;
        }
    }

    /// Lets a publish without a route wait by itself, if that is possible.
    #[cold]
    fn set_aside(&mut self, channel: ChannelId, publish: &PublishRequest) -> bool {
        let may_wait = self.lease.serves_last_copy() && !self.io.node.supervisor.is_stopping();
        // Later publishes could overtake one that has a route, in one of its queues.
        let has_route = may_wait
            && self
                .io
                .context
                .route(&publish.into())
                .is_ok_and(|route| !route.unroutable);
        let is_added = may_wait && !has_route && self.unrouted.add(channel, publish);
        self.await_lease_for_unrouted();
        is_added
    }

    fn await_lease_for_unrouted(&mut self) {
        if self.unrouted.is_empty() || std::mem::replace(&mut self.unrouted.awaits_lease, true) {
            return;
        }
        let node = Arc::clone(&self.io.node);
        self.io.tasks.wait_for(async move {
            node.await_better_lease(LeaseStatus::NoQuorum).await;
            (!node.supervisor.is_stopping()).then_some(Posted::LeaseRenewed)
        });
    }

    pub(super) fn on_lease_renewed(&mut self) {
        self.unrouted.awaits_lease = false;
        // A paused connection routes them when it resumes.
        if !self.gate.is_paused() {
            self.publish_unrouted(&Arc::clone(&self.io.node));
        }
    }

    /// Routes the publishes that were set aside, if that is possible now. Returns whether `request` must still wait for them.
    #[cold]
    fn must_follow_unrouted(
        &mut self,
        node: &Broker,
        channel: ChannelId,
        request: &ChannelRequest,
    ) -> bool {
        self.publish_unrouted(node);
        let closes = matches!(request, ChannelRequest::Close) && self.unrouted.has_channel(channel);
        self.gate.is_paused() || closes
    }

    /// Routes the publishes that were set aside, if this node holds the topology's lease. This may pause the connection.
    fn publish_unrouted(&mut self, node: &Broker) {
        self.lease = node.lease_status();
        if self.lease != LeaseStatus::Held && !node.supervisor.is_stopping() {
            return self.await_lease_for_unrouted();
        }
        let _publishing = node.cluster.topology().publishing();
        for (channel, publish) in self.unrouted.take() {
            if let Some(later) = self.gate.later() {
                later.push((channel, ChannelRequest::Publish(publish)));
            } else if let Some(cause) = self
                .publisher
                .publish(&mut self.io, channel, &publish, self.lease)
                .transpose()
            {
                let confirm = publish.confirm;
                // A front end would take an error for that of its last publish.
                if let (Err(_), Some(number)) = (
                    self.pause(PausedRequest::new(channel, vec![publish]), cause),
                    confirm,
                ) {
                    self.io.frontend.nack_publish(channel, number);
                }
            }
        }
    }

    /// Begins a commit, unless it has to wait.
    fn commit(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    ) {
        let placed_in = self
            .io
            .node
            .topology()
            .read(|topology| topology.parts_version());
        let cause = match self
            .transactions
            .place(&mut self.io, channel, &publishes, self.lease)
        {
            Ok(Ok(routes)) => {
                return self.begin_commit(channel, (&routes, placed_in), publishes, settlements);
            }
            Ok(Err(wait)) => Ok(wait),
            Err(error) => Err(error),
        };
        let mut paused = PausedRequest::new(channel, publishes);
        paused.settlements = Some(settlements);
        if let Err(error) = self.pause(paused, cause) {
            self.transactions.forget(channel);
            self.io
                .frontend
                .answer_channel(channel, ChannelAnswer::Failed(error));
        }
    }

    /// Pauses the connection at a publish that has to wait, or that has failed but may succeed later. Otherwise returns its error.
    fn pause(
        &mut self,
        request: PausedRequest,
        cause: Result<PublishWait, BrokerError>,
    ) -> Result<(), BrokerError> {
        let when = match cause {
            Ok(PublishWait::Switch(version)) => ResumeWhen::TopologyChanges(version),
            Ok(PublishWait::Disk(version)) => {
                self.gate.wait_for_disk();
                ResumeWhen::TopologyChanges(version)
            }
            Ok(PublishWait::Lease) => self.wait_for_lease()?,
            Err(error) => self.wait_after(error)?,
        };
        self.gate.pause(request, when);
        if self.gate.waits_for_disk() {
            self.update_blocked();
            self.io.frontend.block_publisher();
        }
        Ok(())
    }

    /// Answers a request with its error. If the cause may be a missing decision, waits and runs it again instead.
    fn fail_or_retry(&mut self, channel: ChannelId, error: BrokerError, request: ChannelRequest) {
        match self.wait_after(error) {
            Ok(when) => self.retry(channel, request, when),
            Err(error) => self
                .io
                .frontend
                .answer_channel(channel, ChannelAnswer::Failed(error)),
        }
    }

    fn retry(&mut self, channel: ChannelId, request: ChannelRequest, mut when: ResumeWhen) {
        if let (
            ChannelRequest::Get { .. } | ChannelRequest::Consume(_),
            ResumeWhen::Leased(_, abandonable_at),
        ) = (&request, &mut when)
        {
            // These must take no message for a client that has left.
            *abandonable_at = Instant::now();
        }
        // A get that is repeated from the pending work can meet a paused request.
        if !self.gate.is_paused() {
            self.gate
                .pause(PausedRequest::new(channel, Vec::new()), when);
        }
        if let Some(later) = self.gate.later() {
            later.push((channel, request));
        }
    }

    /// Returns the wait after which a failed request may succeed, or else its error.
    fn wait_after(&mut self, error: BrokerError) -> Result<ResumeWhen, BrokerError> {
        match self
            .authorization
            .fetch_for(&self.io.context.caller.user, &error)
        {
            Some(fetch) => Ok(ResumeWhen::Fetched(fetch)),
            None if self.lease == LeaseStatus::Held || !may_be_outdated(&error) => Err(error),
            None => self.wait_for_lease(),
        }
    }

    /// A node that is stopping does not wait.
    fn wait_for_lease(&self) -> Result<ResumeWhen, BrokerError> {
        if self.io.node.supervisor.is_stopping() {
            return Err(self.io.node.no_lease_error());
        }
        Ok(self.better_lease())
    }

    fn better_lease(&self) -> ResumeWhen {
        let (node, lease) = (Arc::clone(&self.io.node), self.lease);
        // After a short interruption, the last packets of a client that has left still count.
        let abandonable_at = node.cluster.lease_service().lease_overdue_at();
        ResumeWhen::Leased(
            Box::pin(async move { node.await_better_lease(lease).await }),
            abandonable_at,
        )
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
        self.publish_unrouted(&node);
        let (channel, publishes) = (paused.channel, paused.publishes);
        let publishing = node.cluster.topology().publishing();
        match (paused.settlements, self.gate.later()) {
            (Some(settlements), None) => self.commit(channel, publishes, settlements),
            (None, None) => self.publish_each(channel, publishes),
            (Some(settlements), Some(later)) => later.push((
                channel,
                ChannelRequest::Commit {
                    publishes,
                    settlements,
                },
            )),
            (None, Some(later)) => later.extend(
                publishes
                    .into_iter()
                    .map(|publish| (channel, ChannelRequest::Publish(publish))),
            ),
        }
        drop(publishing);
        for (channel, request) in paused.later {
            self.request(&node, channel, request);
        }
        if self.gate.end_wait_for_disk() {
            self.update_blocked();
        }
    }
}
