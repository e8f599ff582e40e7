//! Waits for a change of the active consumer, in this node's replica or through a member of the queue's broker set.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use leveret_base::{ConsumerId, QueueId, SessionId};
use leveret_control::peer::control::PeerService;
use leveret_control::{JsonEncoding, ServiceRequest};
use leveret_queue::set::turn_signal;

use crate::node::Broker;

/// The longest wait for a change. It is shorter than another node's wait for the response.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// A consumer, and whether it was last known to be active.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct ActivityQuery {
    queue: u64,
    consumer: u64,
    session: u64,
    known: Option<bool>,
}

impl ServiceRequest for ActivityQuery {
    const SERVICE: PeerService = PeerService::ConsumerActivity;
    type Response = bool;
    type Encoding = JsonEncoding;
}

impl Broker {
    /// Returns a future that completes when this node's replica of a queue sees that the turn may have changed after the call.
    /// Without a replica, it never does.
    pub fn turn_changed(&self, queue: QueueId) -> impl Future<Output = ()> + use<> {
        let handle = self
            .active_set_of(queue)
            .and_then(|set| self.cluster.set(set));
        let watch = handle
            .and_then(|handle| handle.with(|replica| replica.watch_stream(turn_signal(queue))));
        async move {
            match watch {
                Some(mut watch) => _ = watch.changed().await,
                None => std::future::pending().await,
            }
        }
    }

    pub(super) async fn own_activity(&self, query: ActivityQuery) -> Option<bool> {
        let queue = QueueId(query.queue);
        let (changed, handle) = (
            self.turn_changed(queue),
            self.cluster.set(self.active_set_of(queue)?)?,
        );
        let read = || {
            handle.with(|replica| {
                replica.machine().view().is_active_consumer(
                    queue,
                    ConsumerId(query.consumer),
                    SessionId(query.session),
                )
            })?
        };
        if Some(read()?) == query.known {
            _ = timeout(WAIT_MAX, changed).await;
        }
        read()
    }

    /// Returns whether a consumer is its queue's single active one. If that is as `known`, it first waits briefly for a change.
    /// Returns `None` after a pause if no replica has responded.
    pub async fn consumer_activity(
        &self,
        queue: QueueId,
        consumer: ConsumerId,
        session: SessionId,
        known: Option<bool>,
    ) -> Option<bool> {
        let query = ActivityQuery {
            queue: queue.0,
            consumer: consumer.0,
            session: session.0,
            known,
        };
        let ask = async { self.ask_member(self.active_set_of(queue)?, 0, &query).await };
        let found = match self.own_activity(query).await {
            None => ask.await,
            own => own,
        };
        if found.is_none() {
            sleep(WAIT_MAX).await;
        }
        found
    }
}
