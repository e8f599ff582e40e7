//! Publishes that wait while their queue is switched to another broker set (see `leveret_cluster`).
//!
//! The connection keeps the request, and reads and handles nothing further until the topology changes. So its publishes stay in
//! order, and at most one request waits.

use std::sync::Arc;

use leveret_base::ChannelId;
use leveret_session::{PublishRequest, Settlement};

use super::connection::Connection;

/// A request that waits for the end of a switch.
#[derive(Debug)]
pub(super) struct PausedRequest {
    channel: ChannelId,
    publishes: Vec<PublishRequest>,
    /// The settlements of a tx.commit; `None` outside a transaction.
    settlements: Option<Vec<Settlement>>,
    /// A version of the topology in which the switch was in progress.
    pub version: u64,
}

impl Connection {
    /// Keeps a request until the topology is no longer at `version`.
    pub(super) fn pause(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Option<Vec<Settlement>>,
        version: u64,
    ) {
        self.publisher.paused = Some(Box::new(PausedRequest {
            channel,
            publishes,
            settlements,
            version,
        }));
    }

    /// Handles the paused request and then the session's requests, until one has to wait. Returns whether there was any request.
    pub(super) fn handle_requests(&mut self) -> bool {
        let mut next = None;
        if self.publisher.paused.is_none() {
            next = self.session.poll_request();
            if next.is_none() {
                return false;
            }
        }
        let node = Arc::clone(&self.node);
        let topology = &node.cluster.topology;
        let _publishing = topology.publishing();
        let may_resume = |paused: &mut Box<PausedRequest>| {
            paused.version != topology.version() || node.supervisor.is_stopping()
        };
        if let Some(paused) = self.publisher.paused.take_if(may_resume) {
            match paused.settlements {
                Some(settlements) => self.commit(paused.channel, paused.publishes, settlements),
                None => self.publish_each(paused.channel, paused.publishes),
            }
        }
        while self.publisher.paused.is_none()
            && let Some(request) = next.take().or_else(|| self.session.poll_request())
        {
            self.handle_request(request);
        }
        true
    }
}
