//! Takes, changes, gives up and lists sessions.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use leveret_base::{BrokerError, ErrorCode, Millis, SessionId};
use leveret_core::mqtt::{
    MqttAction, MqttConnect, MqttDisconnect, MqttQuery, MqttSessionRecord, MqttWill, OwnerNode,
};
use leveret_core::{Reply, ShardAccess};
use leveret_topology::{MqttCommand, MqttSessionKey, Principal, Topology};

use super::CHECK_INTERVAL;
use crate::MqttServer;
use crate::session::{LEAVE_TIME_MAX, TAKEN_OVER};

pub(super) const NODE_WAS_UNREACHABLE: &str =
    "the cluster could not reach this node, and has ended its connections; connect again";
/// The time that a connection has to give its session up, before the next one takes it.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(LEAVE_TIME_MAX.0 + 1000);
/// The longest time for which a connection waits for its client's earlier wills to be published.
const WILLS_TIMEOUT: Duration = Duration::from_secs(5);
const SESSIONS_PER_QUERY: u32 = 128;

/// What a CONNECT asks of its session.
#[derive(Clone)]
pub struct SessionTerms {
    /// Whether an existing session is deleted first.
    pub clean_start: bool,
    /// The Session Expiry Interval. `None` is for ever.
    pub expiry: Option<Millis>,
    pub will: Option<Box<MqttWill>>,
}

/// A connection that has a session, or wants it.
#[derive(Clone)]
pub struct SessionOwner {
    pub server: Arc<MqttServer>,
    pub user: Principal,
    pub key: MqttSessionKey,
    pub session: SessionId,
}

/// Pauses between two checks of a condition, for longer as the wait goes on.
async fn back_off(start: Instant) {
    sleep(CHECK_INTERVAL.min(Duration::from_millis(1) + start.elapsed() / 2)).await;
}

async fn read_record(
    shard: &ShardAccess,
    client_id: &str,
) -> Result<Option<MqttSessionRecord>, BrokerError> {
    let query = MqttQuery {
        sessions_from: Some(client_id.to_owned()),
        limit: 1,
        ..MqttQuery::default()
    };
    Ok(shard
        .query(&query)
        .await?
        .sessions
        .pop()
        .and_then(|(found, record)| (found == client_id).then_some(record)))
}

impl SessionOwner {
    /// Takes the session, and returns it. `check` decides whether the user may have the queues that it has.
    pub async fn take(
        &self,
        terms: SessionTerms,
        check: impl Fn(&Topology) -> Result<(), BrokerError> + Sync,
    ) -> Result<MqttSessionRecord, BrokerError> {
        let record = self.take_in_shard(terms, &check).await?;
        self.set_key(Some(self.key.clone()));
        record
            .filter(|record| record.is_owned_by(self.session))
            .ok_or_else(|| BrokerError::new(ErrorCode::InternalError, TAKEN_OVER))
    }

    async fn take_in_shard(
        &self,
        terms: SessionTerms,
        check: &(impl Fn(&Topology) -> Result<(), BrokerError> + Sync),
    ) -> Result<Option<MqttSessionRecord>, BrokerError> {
        let (broker, client_id) = (&self.server.broker, &self.key.1);
        let shard = self.server.shards(&self.key.0).await?.of(client_id);
        // The owner that this connection waits for, or `None` for the leader's duties, and the start of that wait.
        let (mut awaited, mut start) = (None, Instant::now());
        loop {
            let has_definitions = broker
                .authorized_change(&self.user, |topology| {
                    check(topology).map(|()| topology.has_mqtt_definitions(&self.key))
                })
                .await?;
            let connect = MqttConnect {
                node: self.register(),
                clean_start: terms.clean_start,
                expiry: terms.expiry,
                will: terms.will.clone(),
                has_definitions,
                displaces: awaited.and_then(|(owner, node)| {
                    (start.elapsed() >= LEAVE_TIMEOUT || !self.server.can_reach(node))
                        .then_some(owner)
                }),
                awaits_wills: awaited.is_some() || start.elapsed() < WILLS_TIMEOUT,
            };
            let mut access = broker.use_shard(shard).await?;
            let owner = match access
                .change(MqttAction::Connect(
                    client_id.clone(),
                    self.session,
                    connect,
                ))
                .await?
            {
                Reply::Count(_) => return read_record(&access, client_id).await,
                Reply::InUse => read_record(&access, client_id)
                    .await?
                    .and_then(|record| record.owner),
                _ => None,
            };
            drop(access);
            if std::mem::replace(&mut awaited, owner) != owner {
                start = Instant::now();
            }
            back_off(start).await;
        }
    }

    fn set_key(&self, key: Option<MqttSessionKey>) {
        if let Some(owner) = self.server.owners.lock().get_mut(&self.session) {
            owner.key = key;
        }
    }

    /// Lets the connection be closed when the cluster next declares its node failed.
    fn register(&self) -> OwnerNode {
        let (broker, mut owners) = (&self.server.broker, self.server.owners.lock());
        let closings = *broker.topology().closings().borrow();
        let closings = owners
            .entry(self.session)
            .or_insert(super::LocalOwner {
                closings,
                key: None,
            })
            .closings;
        OwnerNode {
            pipe: broker.cluster.pipe(),
            closings,
        }
    }

    async fn change(&self, action: MqttAction) -> Result<(), BrokerError> {
        let shard = self.server.shards(&self.key.0).await?.of(&self.key.1);
        match self.server.change_shard(shard, action).await? {
            Reply::Done => Ok(()),
            _ => Err(BrokerError::new(ErrorCode::ResourceLocked, TAKEN_OVER)),
        }
    }

    pub async fn save_flows(&self, flows: Bytes) -> Result<(), BrokerError> {
        self.change(MqttAction::SaveFlows(
            self.key.1.clone(),
            self.session,
            flows,
        ))
        .await
    }

    /// Gives the session up, unless another connection has it. It waits for a quorum, because the session would otherwise stay online.
    pub async fn give_up(&self, last: MqttDisconnect) {
        self.set_key(None);
        let action = MqttAction::Disconnect(self.key.1.clone(), self.session, last);
        while self
            .change(action.clone())
            .await
            .is_err_and(|error| error.code == ErrorCode::InternalError)
        {
            sleep(CHECK_INTERVAL).await;
        }
        self.server.owners.lock().remove(&self.session);
    }

    /// Joins the shared subscription with this queue, or with `None` leaves it.
    pub async fn share(
        &self,
        queue: String,
        subscription: Option<Bytes>,
    ) -> Result<(), BrokerError> {
        let command = MqttCommand::Share(self.key.clone(), queue, subscription);
        self.server.change_topology(&self.user, command).await
    }
}

impl MqttServer {
    /// Returns whether a node's connections have lost their sessions. An outdated topology can only make this false.
    pub(super) fn has_failed(&self, OwnerNode { pipe, closings }: OwnerNode) -> bool {
        let has_ended = self.broker.topology().read(|topology| {
            let members = topology.members();
            members.has_left(pipe.node)
                || members
                    .node(pipe.node)
                    .is_some_and(|node| node.incarnation > pipe.incarnation)
        });
        has_ended || self.broker.topology().closings_of(pipe) > closings
    }

    fn can_reach(&self, node: OwnerNode) -> bool {
        !(self.has_failed(node)
            || self
                .broker
                .cluster
                .monitor()
                .unreachable_nodes()
                .contains_key(&node.pipe.node))
    }

    pub(crate) async fn stored_session(
        &self,
        key: &MqttSessionKey,
    ) -> Result<Option<MqttSessionRecord>, BrokerError> {
        let Some(shards) = self.shards_if_open(&key.0) else {
            return Ok(None);
        };
        let mut access = self.broker.use_shard(shards.of(&key.1)).await?;
        access.sync().await?;
        read_record(&access, &key.1).await
    }

    /// Returns a vhost's sessions by client ID, from replicas that may lag.
    pub(crate) async fn stored_sessions(
        &self,
        vhost: &str,
    ) -> Result<Vec<(String, MqttSessionRecord)>, BrokerError> {
        let (shards, mut all) = (self.shards_if_open(vhost), Vec::new());
        for shard in shards
            .into_iter()
            .flat_map(leveret_topology::MqttShards::all)
        {
            let mut query = MqttQuery {
                sessions_from: Some(String::new()),
                limit: SESSIONS_PER_QUERY,
                ..MqttQuery::default()
            };
            while query.sessions_from.is_some() {
                let page = self
                    .broker
                    .use_shard(shard)
                    .await?
                    .query(&query)
                    .await?
                    .sessions;
                query.sessions_from = page.last().map(|(client_id, _)| format!("{client_id}\0"));
                all.extend(page);
                tokio::task::yield_now().await;
            }
        }
        Ok(all)
    }
}
