//! Publishes that wait while their queue is switched to another broker set (see `leveret_cluster`), or while its set's disks are full.
//! Requests that wait for a decision of the user's authentication backend, or for this node's copy of the topology, are kept in the same
//! way.
//!
//! The connection keeps the request, and its front end reads nothing further until the topology changes, so publishes stay in order.

use std::sync::Arc;
use std::time::Duration;

use leveret_base::{BrokerError, ChannelId, ErrorCode};
use leveret_client::{ChannelAnswer, ChannelRequest, PublishRequest, Settlement};
use leveret_runtime::BoxedTask;

use crate::connection::Connection;
use crate::connection::gate::{PausedRequest, ResumeWhen};
use crate::node::Broker;

/// If the topology has not caught up after this time, for example because it has no quorum, this node answers from its own copy.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);

impl Connection {
    /// Keeps a request until the topology is no longer at `version`.
    pub(crate) fn pause(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Option<Vec<Settlement>>,
        version: u64,
    ) {
        let request = PausedRequest {
            channel,
            publishes,
            settlements,
            later: Vec::new(),
        };
        self.gate
            .pause(request, ResumeWhen::TopologyChanges(version));
        if self.gate.waits_for_disk() {
            self.update_blocked();
            self.frontend.block_publisher();
        }
    }

    /// Keeps publishes or another request until `fetch` has ended.
    pub(super) fn pause_until(
        &mut self,
        fetch: BoxedTask,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        request: Option<ChannelRequest>,
    ) {
        let later = request
            .map(|request| (channel, request))
            .into_iter()
            .collect();
        let request = PausedRequest {
            channel,
            publishes,
            settlements: None,
            later,
        };
        self.gate.pause(request, ResumeWhen::Fetched(fetch));
    }

    /// Answers a request with its error. If the cause may be a missing decision or an outdated topology, waits and runs it again instead.
    pub(super) fn fail_or_retry(
        &mut self,
        channel: ChannelId,
        error: BrokerError,
        request: impl FnOnce() -> ChannelRequest,
    ) {
        match self.fetch_for(&error).or_else(|| self.catch_up_for(&error)) {
            Some(fetch) => self.pause_until(fetch, channel, Vec::new(), Some(request())),
            None => self
                .frontend
                .answer_channel(channel, ChannelAnswer::Failed(error)),
        }
    }

    /// Returns the wait for the topology, if the missing resource may just have been declared on another node. A request waits only once.
    fn catch_up_for(&mut self, error: &BrokerError) -> Option<BoxedTask> {
        if error.code != ErrorCode::NotFound
            || self.node.cluster.topology_group().is_up_to_date()
            || !self.gate.take_topology_wait()
        {
            return None;
        }
        let node = Arc::clone(&self.node);
        Some(Box::pin(async move {
            _ = tokio::time::timeout(CATCH_UP_TIMEOUT, node.cluster.topology_barrier()).await;
        }))
    }

    /// Routes the paused request and all later ones again, because other broker sets may be full now.
    pub(super) fn on_alarm_changed(&mut self) {
        self.context.publisher.routes.clear();
        self.gate.retry_routing();
        self.update_blocked();
    }

    /// Starts a request, or queues it behind the paused one. `node` is passed so that its lock can be held while `self` is borrowed.
    #[inline]
    pub(crate) fn request(&mut self, node: &Broker, channel: ChannelId, request: ChannelRequest) {
        if let Some(later) = self.gate.later() {
            return later.push((channel, request));
        }
        let publishes = matches!(
            request,
            ChannelRequest::Publish(_)
                | ChannelRequest::Publishes(_)
                | ChannelRequest::Commit { .. }
        );
        let _publishing = publishes.then(|| node.cluster.topology.publishing());
        self.handle_channel(channel, request);
    }

    /// Retries the paused request if the topology has changed, and then starts those that were queued behind it.
    pub(super) fn resume(&mut self) {
        if !self.gate.is_paused() {
            return;
        }
        let node = &self.node;
        let Some(paused) = self
            .gate
            .take_resumable(node.topology().version(), node.supervisor.is_stopping())
        else {
            return;
        };
        let node = Arc::clone(node);
        let publishing = node.cluster.topology.publishing();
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
