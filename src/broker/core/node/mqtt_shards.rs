//! Changes and reads the shards that hold MQTT's state. A change is a command, and any replica answers a query.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use leveret_base::fields;
use leveret_base::{BrokerError, ErrorCode, PositionRun, QueueId, SetId};
use leveret_control::peer::control::PeerService;
use leveret_control::{BinaryEncoding, QueueUse, ServiceRequest, SetHandle, SetUnavailable};
use leveret_queue::batch::{self, MessageFlags, MessageParts};
use leveret_queue::set::mqtt::{
    MqttAction, MqttMessage, MqttQuery, MqttRetain, MqttShard, MqttView, RetainedTopic,
};
use leveret_queue::set::{Command, Reply};
use leveret_runtime::Backoff;

use crate::node::Broker;

const QUERY_ATTEMPTS: usize = 12;

/// Reads from a shard's replica. See [`Broker::view_shard_at`].
pub(super) struct ShardRead {
    pub set: SetId,
    pub shard: QueueId,
    pub index: u64,
    pub query: MqttQuery,
}

fields!(ShardRead {
    set,
    shard,
    index,
    query
});

impl ServiceRequest for ShardRead {
    const SERVICE: PeerService = PeerService::ShardRead;
    type Response = MqttView;
    type Encoding = BinaryEncoding;
}

fn unavailable() -> BrokerError {
    BrokerError::new(
        ErrorCode::InternalError,
        "a broker set with the state of MQTT is unavailable",
    )
}

fn checked(reply: Result<Reply, SetUnavailable>) -> Result<Reply, BrokerError> {
    reply
        .ok()
        .filter(|reply| *reply != Reply::NoQueue)
        .ok_or_else(unavailable)
}

/// One operation's access to a shard, which cannot move meanwhile. An operation must not have two for the same shard.
///
/// Its methods wait for a quorum without a deadline. They fail with 541 if the shard is gone or a reply is lost.
pub struct ShardAccess {
    node: Arc<Broker>,
    shard: QueueId,
    handle: SetHandle,
    /// The entry that a replica must have applied to answer a query.
    index: u64,
    _use: QueueUse,
}

impl ShardAccess {
    /// Applies an action other than `Retain`. If the reply is an entry's index, later queries see that entry.
    pub async fn change(&mut self, action: MqttAction) -> Result<Reply, BrokerError> {
        assert!(
            !matches!(action, MqttAction::Retain(_)),
            "the action lacks its message"
        );
        let reply = checked(
            self.handle
                .request(&Command::Mqtt(self.shard, Box::new(action)))
                .await,
        )?;
        if let Reply::Count(index) = reply {
            self.index = index;
        }
        Ok(reply)
    }

    /// Makes later queries see every change that has been answered.
    pub async fn sync(&mut self) -> Result<(), BrokerError> {
        if !self
            .handle
            .group()
            .is_some_and(|group| group.is_up_to_date())
        {
            self.change(MqttAction::Sync).await?;
        }
        Ok(())
    }

    /// Waits until the pipe to the shard's broker set has room.
    pub async fn wait_for_room(&self) {
        self.handle.outbox().wait_for_room().await;
    }

    /// Appends a retained message to the pipe at once, and returns the wait for its reply. [`Self::flush`] must follow.
    pub fn retain(
        &self,
        retain: MqttRetain,
        message: &MqttMessage,
    ) -> impl Future<Output = Result<Reply, BrokerError>> + use<> {
        let parts = MessageParts {
            flags: MessageFlags::default(),
            exchange: b"",
            routing_key: b"",
            bcc_keys: &[],
            properties: &message.properties,
            body: std::slice::from_ref(&message.body),
        };
        let reply = self.handle.request_with_message(
            &Command::Mqtt(self.shard, Box::new(MqttAction::Retain(retain))),
            &parts,
        );
        async { checked(reply.await) }
    }

    /// Sends the appended messages.
    pub fn flush(&self) {
        self.handle.kick();
    }

    /// Answers a query from this node's replica, or else from another member.
    pub async fn query(&self, query: &MqttQuery) -> Result<MqttView, BrokerError> {
        let set = self.handle.outbox().set();
        let mut backoff = Backoff::new(Duration::from_millis(1), Duration::from_secs(5));
        for attempt in 0..QUERY_ATTEMPTS {
            if let Some(view) = self.node.view_shard_at(set, self.shard, self.index, query) {
                return Ok(view);
            }
            let read = ShardRead {
                set,
                shard: self.shard,
                index: self.index,
                query: query.clone(),
            };
            if let Some(view) = Box::pin(self.node.ask_member(set, attempt, &read)).await {
                return Ok(view);
            }
            backoff.sleep().await;
        }
        Err(unavailable())
    }

    /// Reads the messages of topics that a query has found. It leaves out those that have been removed since, or that no replica can read.
    pub async fn load(
        &self,
        mut topics: Vec<RetainedTopic>,
    ) -> Result<Vec<(RetainedTopic, MqttMessage)>, BrokerError> {
        topics.sort_unstable_by_key(|topic| topic.position);
        let runs: Vec<_> = topics
            .iter()
            .map(|topic| PositionRun::single(topic.position))
            .collect();
        let (mut loaded, mut payloads) = (Vec::new(), Vec::new().into_iter());
        for (at, topic) in topics.into_iter().enumerate() {
            if payloads.len() == 0 {
                payloads = match self.handle.load_many(&runs[at..]).await {
                    Err(error) if error.may_pass() => return Err(unavailable()),
                    read => read.unwrap_or_default().into_iter(),
                };
            }
            let payload = payloads.next().unwrap_or_default();
            let Ok(stored) = batch::view(&payload, topic.position.slot()) else {
                tracing::warn!(topic = ?topic.topic, "a retained message is skipped, because it has just been replaced or is damaged");
                continue;
            };
            let [properties, body] = [stored.properties, stored.body].map(Bytes::copy_from_slice);
            let message = MqttMessage {
                topic: topic.topic.to_string(),
                properties,
                body,
                ttl: None,
            };
            loaded.push((topic, message));
        }
        Ok(loaded)
    }
}

impl Broker {
    /// Begins an operation on a shard.
    ///
    /// # Errors
    /// The shard has been deleted with its vhost.
    pub async fn use_shard(self: &Arc<Self>, shard: QueueId) -> Result<ShardAccess, BrokerError> {
        let _use = self.topology().use_queue(shard).await;
        let handle = self
            .active_set_of(shard)
            .and_then(|set| self.cluster.set(set))
            .ok_or_else(unavailable)?
            .clone();
        Ok(ShardAccess {
            node: Arc::clone(self),
            shard,
            handle,
            index: 0,
            _use,
        })
    }

    /// Creates a shard in its broker set, unless it exists there.
    ///
    /// # Errors
    /// The broker set has not confirmed it.
    pub async fn create_shard(self: &Arc<Self>, shard: QueueId) -> Result<(), BrokerError> {
        self.await_lease().await?;
        let access = self.use_shard(shard).await?;
        let record = self.record_of(shard).ok_or_else(unavailable)?;
        let reply = access
            .handle
            .request(&self.cluster.policies().creation_of(&record, record.set()))
            .await;
        (reply == Ok(Reply::Done))
            .then_some(())
            .ok_or_else(unavailable)
    }

    /// Reads a shard under the lock of this node's replica, if it has one.
    pub fn read_own_shard<T>(
        &self,
        set: SetId,
        shard: QueueId,
        read: impl FnOnce(&MqttShard) -> T,
    ) -> Option<T> {
        self.cluster
            .set(set)?
            .with(|replica| replica.machine().view().mqtt_shard(shard).map(read))?
    }

    /// Returns a receiver that is closed when a shard in this node's replica of a broker set next gets a duty.
    #[must_use]
    pub fn watch_shard(&self, set: SetId, shard: QueueId) -> Option<watch::Receiver<()>> {
        self.cluster
            .set(set)?
            .with(|replica| replica.watch_stream(shard))
    }

    /// Answers a query if this node has a replica that has applied the entry `index`.
    #[must_use]
    pub fn view_shard_at(
        &self,
        set: SetId,
        shard: QueueId,
        index: u64,
        query: &MqttQuery,
    ) -> Option<MqttView> {
        self.cluster.set(set)?.with(|replica| {
            Some(replica.machine())
                .filter(|machine| machine.applied_index() >= index)?
                .view()
                .view_mqtt_shard(shard, query)
        })?
    }
}
