//! Reads streams from this node's replica, or else from a member of their broker set, and changes their tracking state.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use leveret_base::fields;
use leveret_base::{BrokerError, NodeId, SetId};
use leveret_control::peer::control::PeerService;
use leveret_control::{BinaryEncoding, JsonEncoding, PendingReply, ServiceRequest};
use leveret_queue::set::{Command, Reply, StreamQuery, StreamView, TrackingAction};
use leveret_topology::QueueRecord;

use crate::node::Broker;

/// The longest wait for new messages. A reader then asks again, and so notices a resumed stream or a better replica.
const WAIT_MAX: Duration = Duration::from_secs(1);

const RETRY_DELAY: Duration = Duration::from_millis(50);
const ADDRESS_TIMEOUT: Duration = Duration::from_millis(250);

/// Reads from a stream's replica. See [`Broker::view_own_replica`].
pub(super) struct StreamRead {
    pub set: SetId,
    pub waits: bool,
    pub query: StreamQuery,
}

fields!(StreamRead { set, waits, query });

impl ServiceRequest for StreamRead {
    const SERVICE: PeerService = PeerService::StreamRead;
    type Response = StreamView;
    type Encoding = BinaryEncoding;
}

/// Asks for the host and the port at which stream clients reach a node.
#[derive(Serialize, Deserialize)]
pub(super) struct StreamAddress {
    pub tls: bool,
}

impl ServiceRequest for StreamAddress {
    const SERVICE: PeerService = PeerService::StreamAddress;
    type Response = (String, u16);
    type Encoding = JsonEncoding;
}

/// The result of [`Broker::track_stream`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrackingResult {
    /// The action took effect.
    Done,
    /// The offset or the publishing ID.
    Found(u64),
    /// Nothing is stored under the name, it is not the member's turn, or a limit is reached.
    Refused,
    /// The stream has been deleted.
    NoStream,
}

impl Broker {
    /// Returns the leader of a queue, if it is known, and the nodes that have its replicas.
    #[must_use]
    pub fn replica_nodes(&self, queue: &QueueRecord) -> (Option<NodeId>, Vec<NodeId>) {
        let Some(set) = self
            .topology()
            .read(|topology| topology.members().set(queue.set()).cloned())
        else {
            return (Some(queue.node), vec![queue.node]);
        };
        let group = self.cluster.set(set.id).and_then(|handle| handle.group());
        (
            group.map_or(Some(set.leader), |group| group.metrics().leader),
            set.members,
        )
    }

    /// Returns the address at which another node serves stream clients, if it does and responds at once.
    pub async fn stream_address_of(&self, node: NodeId, tls: bool) -> Option<(String, u16)> {
        if self
            .cluster
            .monitor()
            .unreachable_nodes()
            .contains_key(&node)
        {
            return None;
        }
        let request = StreamAddress { tls };
        timeout(ADDRESS_TIMEOUT, self.ask_node(node, &request))
            .await
            .ok()?
    }

    /// Answers from this node's replica. With `waits`, a read without messages is repeated once when some arrive. Returns `None`
    /// if this node has no replica, or cannot read its index.
    pub(super) async fn view_own_replica(
        &self,
        set: SetId,
        query: &StreamQuery,
        waits: bool,
    ) -> Option<Option<StreamView>> {
        let handle = self.cluster.set(set)?;
        let (view, appended) = handle.with(|replica| {
            let view = replica.machine().view().view_stream(query).ok()?;
            let must_wait = waits && view.as_ref().is_some_and(|view| view.runs.is_empty());
            Some((view, must_wait.then(|| replica.watch_stream(query.queue))))
        })??;
        let Some(mut appended) = appended else {
            return Some(view);
        };
        drop(timeout(WAIT_MAX, appended.changed()).await);
        handle.with(|replica| replica.machine().view().view_stream(query).ok())?
    }

    /// Makes one attempt to answer a query. If this node has no replica, `attempt` selects the member that is asked.
    pub(crate) async fn try_view_stream(
        &self,
        set: SetId,
        query: &StreamQuery,
        waits: bool,
        attempt: usize,
    ) -> Option<StreamView> {
        if let Some(view) = self.view_own_replica(set, query, waits).await {
            return view;
        }
        let query = query.clone();
        self.ask_member(set, attempt, &StreamRead { set, waits, query })
            .await
    }

    /// Answers a query from a replica, which may lag slightly. Returns `None` if a few attempts have found none that knows the stream.
    pub async fn view_stream(&self, set: SetId, query: &StreamQuery) -> Option<StreamView> {
        const ATTEMPTS: usize = 6;
        for attempt in 0..ATTEMPTS {
            drop(self.topology().use_queue(query.queue).await);
            let set = self.present_set(query.queue, set);
            if let Some(view) = self.try_view_stream(set, query, false, attempt).await {
                return Some(view);
            }
            sleep(RETRY_DELAY).await;
        }
        None
    }

    /// Sends a tracking action to a stream's broker set, behind this node's earlier commands. Returns `None` if that set is unknown.
    pub async fn send_tracking(
        &self,
        stream: &QueueRecord,
        name: &str,
        action: TrackingAction,
    ) -> Option<PendingReply> {
        let (_use, stream) = self.use_queue(stream).await;
        let command = Command::TrackStream {
            queue: stream.id,
            change: Box::new((name.to_owned(), action)),
        };
        Some(self.cluster.set(stream.set())?.send_request(&command))
    }

    /// Like [`Self::send_tracking`], and waits for the result.
    ///
    /// # Errors
    /// The reply was lost.
    pub async fn track_stream(
        &self,
        stream: &QueueRecord,
        name: &str,
        action: TrackingAction,
    ) -> Result<TrackingResult, BrokerError> {
        let Some(reply) = self.send_tracking(stream, name, action).await else {
            return Ok(TrackingResult::NoStream);
        };
        Ok(
            match reply.reply().await.map_err(|_| BrokerError::shutdown())? {
                Reply::Done => TrackingResult::Done,
                Reply::Count(number) => TrackingResult::Found(number),
                Reply::NoQueue => TrackingResult::NoStream,
                _ => TrackingResult::Refused,
            },
        )
    }
}
