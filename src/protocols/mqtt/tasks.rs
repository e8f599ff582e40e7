//! The operations of a session on the replicated MQTT state. Each checks the user's permissions before it changes anything.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use leveret_base::{BrokerError, ClusterLevel, ErrorCode, Millis, PipeId, SessionId};
use leveret_core::{Broker, ClientHandle};
use leveret_runtime::BoxedTask;
use leveret_topology::{
    MqttCommand, MqttMessage, MqttSessionChange, MqttSessionKey, MqttState, MqttWill, Permission,
    Principal, Resource, Topology, TopologyCommand, mqtt_queue_names,
};
use leveret_transport::ProtocolSession;

use crate::MqttServer;
use crate::session::{MqttSession, TAKEN_OVER};
use crate::subscription::MqttSubscription;
use crate::topic::{literal_prefix, matches};

/// The time for a change of the replicated state, which needs a quorum.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The time for giving a session up while the node stops. After that, the cluster releases the node's sessions itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
/// The time that a connection has to give its session up, before the next one takes it.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);
/// The longest time for which a connection with a will waits for earlier wills to be published.
const WILLS_TIMEOUT: Duration = Duration::from_secs(3);
/// The bounds of one page of retained messages: the topics that are examined under the topology's lock, and the bytes returned.
const PAGE_TOPICS_MAX: usize = 512;
const PAGE_BYTES_MAX: usize = 256 * 1024;

/// An operation that a session requests.
pub enum MqttTask {
    /// Takes the session. Result: `Step`, with the session.
    Open {
        /// Whether an existing session is deleted first.
        clean_start: bool,
        /// The Session Expiry Interval.
        expiry: Option<Millis>,
        /// The will.
        will: Option<Box<MqttWill>>,
    },
    /// Stores the flows, which include this many changes. Result: `Saved`.
    SaveFlows(Bytes, u64),
    /// Retains a message, if the user may publish with this routing key. Result: `Step`.
    Retain(Bytes, MqttMessage),
    /// Joins or leaves the shared subscription with this queue. Result: `Step`.
    Share(String, Option<Bytes>),
    /// Reads the retained messages that match a filter, from a topic on. Result: `Retained`.
    ReadRetained(Box<str>, String),
}

/// The stored part of a session that a connection has just taken.
pub struct OpenedSession {
    pub(crate) is_resumed: bool,
    pub(crate) has_queue: [bool; 2],
    pub(crate) subscriptions: Vec<MqttSubscription>,
    pub(crate) flows: Bytes,
}

/// The result of an [`MqttTask`].
pub enum MqttTaskResult {
    /// The answer that the session's steps wait for.
    Step(Result<Option<Box<OpenedSession>>, BrokerError>),
    /// The number of changes that are stored.
    Saved(Result<u64, BrokerError>),
    /// Messages with their expiry, and the topic at which the next page starts.
    Retained(Vec<(MqttMessage, Option<Millis>)>, Option<String>),
}

/// The connection on whose behalf a task runs.
struct SessionOwner {
    server: Arc<MqttServer>,
    user: Principal,
    key: MqttSessionKey,
    session: SessionId,
}

impl SessionOwner {
    fn of(server: &Arc<MqttServer>, client: &mut ClientHandle<MqttSession>) -> Self {
        let key = (
            client.vhost().to_owned(),
            client.frontend().client_id().to_owned(),
        );
        Self {
            server: Arc::clone(server),
            user: client.user().clone(),
            key,
            session: client.session_id(),
        }
    }

    fn broker(&self) -> &Arc<Broker> {
        &self.server.broker
    }

    fn command(&self, change: MqttSessionChange) -> MqttCommand {
        MqttCommand::Session(self.key.clone(), self.session, change)
    }

    async fn submit(&self, command: MqttCommand) -> Result<(), BrokerError> {
        let command = TopologyCommand::Mqtt(command);
        with_change_timeout(self.broker().change_session_state(&self.user, &command)).await
    }

    /// Checks the permissions for a command that follows.
    async fn authorize(
        &self,
        check: impl Fn(&Topology) -> Result<(), BrokerError>,
    ) -> Result<(), BrokerError> {
        with_change_timeout(self.broker().authorized_change(&self.user, check)).await
    }

    fn check_queue(
        &self,
        topology: &Topology,
        name: &str,
        permission: Permission,
    ) -> Result<(), BrokerError> {
        topology
            .access(&self.user)
            .check_permission(&self.key.0, Resource::Queue(name), permission)
    }

    async fn check_publish(&self, routing_key: &[u8]) -> Result<(), BrokerError> {
        let (vhost, exchange) = (&self.key.0, self.server.settings.exchange_name());
        let check = |topology: &Topology| {
            topology.access(&self.user).check_permission(
                vhost,
                Resource::Exchange(&exchange),
                Permission::Write,
            )?;
            topology.check_publish(vhost, exchange.as_bytes())?;
            topology.access(&self.user).check_topic(
                vhost,
                &exchange,
                Permission::Write,
                [routing_key],
            )
        };
        self.authorize(check).await
    }

    /// Waits for a condition whose changes are not signalled, for at most `limit`.
    async fn poll_until(&self, limit: Duration, condition: impl Fn(&MqttState) -> bool) {
        let (start, topology) = (tokio::time::Instant::now(), self.broker().topology());
        while !topology.read(|topology| condition(topology.mqtt())) && start.elapsed() < limit {
            tokio::time::sleep(Duration::from_millis(1) + start.elapsed() / 4).await;
        }
    }

    /// Lets the session's owner handle a DISCONNECT that it has received, and store its state. An owner on a lost node is not asked.
    ///
    /// This node may not have learnt of a recent owner yet. A client that uses wills therefore always asks, which also updates the node.
    async fn ask_owner_to_leave(&self, has_will: bool) -> Result<(), BrokerError> {
        let is_reachable = |(_, pipe): (SessionId, PipeId)| {
            !self
                .broker()
                .cluster
                .unreachable_nodes()
                .contains_key(&pipe.node)
        };
        let owner_of = |state: &MqttState| state.session(&self.key).and_then(|record| record.owner);
        let current_owner = || {
            self.broker()
                .topology()
                .read(|topology| owner_of(topology.mqtt()))
        };
        if current_owner().map_or(has_will && !self.broker().leads_topology(), is_reachable) {
            self.submit(self.command(MqttSessionChange::AskOwnerToLeave))
                .await?;
            if let Some(owner) = current_owner().filter(|owner| is_reachable(*owner)) {
                self.poll_until(LEAVE_TIMEOUT, |state| owner_of(state) != Some(owner))
                    .await;
            }
        }
        Ok(())
    }

    async fn open(
        &self,
        clean_start: bool,
        expiry: Option<Millis>,
        mut will: Option<Box<MqttWill>>,
    ) -> Result<Box<OpenedSession>, BrokerError> {
        let (broker, (vhost, client_id)) = (self.broker(), &self.key);
        if !broker
            .await_level(ClusterLevel::SIXTH, Duration::ZERO)
            .await
        {
            return Err(BrokerError::new(
                ErrorCode::InternalError,
                "MQTT is unavailable until every node has been upgraded",
            ));
        }
        let own_queues = mqtt_queue_names(client_id);
        let permission = if clean_start {
            Permission::Configure
        } else {
            Permission::Read
        };
        let check = |topology: &Topology| {
            let mut existing = own_queues
                .iter()
                .filter(|name| topology.queue(vhost, name).is_some());
            existing.try_for_each(|name| self.check_queue(topology, name, permission))
        };
        self.authorize(check).await?;
        // Another node may publish the will, so the permission is checked now.
        if let Some(routing_key) = will.as_ref().map(|will| will.routing_key.as_bytes())
            && let Err(error) = self.check_publish(routing_key).await
        {
            if error.code == ErrorCode::InternalError {
                return Err(error);
            }
            tracing::warn!(
                client_id,
                "the will of an MQTT client is discarded: {}",
                error.text
            );
            will = None;
        }
        let has_will = will.is_some();
        let version = broker.topology().version();
        self.ask_owner_to_leave(has_will).await?;
        self.submit(self.command(MqttSessionChange::Connect {
            node: broker.cluster.pipe(),
            clean_start,
            expiry,
            will,
        }))
        .await?;
        if broker.topology().version() != version {
            // The command may have deleted the queues of an earlier session.
            broker.await_visible_changes().await;
        }
        if has_will {
            // The will of this client's last connection must not follow, or overwrite, the messages of this one.
            let end = broker
                .topology()
                .read(|topology| topology.mqtt().progress().1);
            self.poll_until(WILLS_TIMEOUT, |state| {
                state
                    .due_wills()
                    .next()
                    .is_none_or(|(number, ..)| number >= end)
            })
            .await;
        }
        // A takeover from here on finds the connection in the list, and an earlier one shows in the record.
        self.server.owners.lock().insert(self.session);
        let read = broker
            .topology()
            .read(|topology| self.read_session(topology, &own_queues));
        let (opened, earlier_owners, shared) =
            read.ok_or_else(|| BrokerError::new(ErrorCode::InternalError, TAKEN_OVER))?;
        broker.end_leases_of(
            &earlier_owners,
            vhost,
            &own_queues
                .iter()
                .chain(&shared)
                .map(String::as_str)
                .collect::<Vec<_>>(),
        );
        Ok(Box::new(opened))
    }

    /// Returns the session, its earlier owners and its shared queues, if this connection still owns it.
    fn read_session(
        &self,
        topology: &Topology,
        own_queues: &[String; 2],
    ) -> Option<(OpenedSession, Vec<SessionId>, Vec<String>)> {
        let (settings, vhost) = (&self.server.settings, &self.key.0);
        let record = topology
            .mqtt()
            .session(&self.key)
            .filter(|_| topology.mqtt().is_owner(&self.key, self.session))?;
        Some((
            OpenedSession {
                is_resumed: record.is_resumed,
                has_queue: own_queues
                    .each_ref()
                    .map(|name| topology.queue(vhost, name).is_some()),
                subscriptions: MqttSubscription::all_of(topology, &self.key, settings),
                flows: record.flows.clone(),
            },
            record.earlier_owners.clone(),
            record.shared.keys().cloned().collect(),
        ))
    }

    async fn retain(&self, routing_key: &[u8], message: MqttMessage) -> Result<(), BrokerError> {
        self.check_publish(routing_key).await?;
        let mut alarm = self.broker().alarm.clone();
        // Like any other publish, this one waits while an alarm is in effect.
        drop(
            alarm
                .wait_for(|alarm| alarm.reason().is_none())
                .await
                .map(drop),
        );
        self.submit(MqttCommand::Retain(
            self.key.0.clone(),
            message,
            self.server.settings.retained_limits,
        ))
        .await
    }

    async fn share(&self, queue: String, subscription: Option<Bytes>) -> Result<(), BrokerError> {
        if subscription.is_some() {
            self.authorize(|topology| self.check_queue(topology, &queue, Permission::Configure))
                .await?;
        }
        self.submit(self.command(MqttSessionChange::Share {
            queue,
            subscription,
        }))
        .await
    }

    fn read_retained(&self, filter: &str, first: &str) -> MqttTaskResult {
        let prefix = literal_prefix(filter);
        self.broker().topology().read(|topology| {
            let (mut page, mut bytes) = (Vec::new(), 0);
            let has_wildcard = prefix.len() < filter.len();
            let is_candidate = |topic: &str| {
                if has_wildcard {
                    topic.starts_with(prefix)
                } else {
                    topic == filter
                }
            };
            let candidates = topology
                .mqtt()
                .retained_from(&self.key.0, first)
                .take_while(|(message, _)| is_candidate(&message.topic));
            for (examined, (message, expires_at)) in candidates.enumerate() {
                if examined == PAGE_TOPICS_MAX || bytes >= PAGE_BYTES_MAX {
                    return MqttTaskResult::Retained(page, Some(message.topic.clone()));
                }
                if matches(filter, &message.topic) {
                    bytes += message.body.len();
                    page.push((message.clone(), expires_at));
                }
            }
            MqttTaskResult::Retained(page, None)
        })
    }
}

pub(crate) fn start_task(
    server: &Arc<MqttServer>,
    client: &mut ClientHandle<MqttSession>,
    task: MqttTask,
) -> BoxedTask<MqttTaskResult> {
    let owner = SessionOwner::of(server, client);
    let step = |result: Result<(), BrokerError>| MqttTaskResult::Step(result.map(|()| None));
    Box::pin(async move {
        match task {
            MqttTask::Open {
                clean_start,
                expiry,
                will,
            } => MqttTaskResult::Step(owner.open(clean_start, expiry, will).await.map(Some)),
            MqttTask::SaveFlows(flows, count) => MqttTaskResult::Saved(
                owner
                    .submit(owner.command(MqttSessionChange::SaveFlows(flows)))
                    .await
                    .map(|()| count),
            ),
            MqttTask::Retain(routing_key, message) => {
                step(owner.retain(&routing_key, message).await)
            }
            MqttTask::Share(queue, subscription) => step(owner.share(queue, subscription).await),
            MqttTask::ReadRetained(filter, first) => {
                // A filter that matches little of many topics must not keep the thread.
                tokio::task::consume_budget().await;
                owner.read_retained(&filter, &first)
            }
        }
    })
}

/// Returns the task that gives a connection's session up. Without a quorum it waits, because the session would otherwise stay online.
pub(crate) fn give_up_session(
    server: &Arc<MqttServer>,
    client: &mut ClientHandle<MqttSession>,
) -> Option<BoxedTask> {
    let (change, owner) = (
        client.frontend().last_change()?,
        SessionOwner::of(server, client),
    );
    server.owners.lock().remove(&owner.session);
    let is_supported = server.broker.level() >= ClusterLevel::SIXTH;
    is_supported.then(|| -> BoxedTask {
        Box::pin(async move {
            let command = TopologyCommand::Mqtt(owner.command(change));
            let stopped = async {
                owner.broker().supervisor.stopping().await;
                tokio::time::sleep(STOP_TIMEOUT).await;
            };
            tokio::select! {
                biased;
                // It fails if another connection has the session.
                _ = owner.broker().change_session_state(&owner.user, &command) => {}
                () = stopped => {}
            }
        })
    })
}

async fn with_change_timeout(
    step: impl Future<Output = Result<(), BrokerError>>,
) -> Result<(), BrokerError> {
    let no_quorum = |_| {
        BrokerError::new(
            ErrorCode::InternalError,
            "the cluster has no quorum for MQTT sessions",
        )
    };
    tokio::time::timeout(CHANGE_TIMEOUT, step)
        .await
        .map_err(no_quorum)?
}
