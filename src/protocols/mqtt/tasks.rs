//! The operations of a connection on the [stored state](crate::store). Each checks the user's permissions before it changes anything.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use leveret_base::BrokerError;
use leveret_core::mqtt::MqttMessage;
use leveret_core::{BindingChange, ClientHandle};
use leveret_runtime::BoxedTask;
use leveret_topology::{MqttCommand, Permission, Resource, Topology, mqtt_queue_names};
use leveret_transport::ProtocolSession;

use crate::MqttServer;
use crate::session::MqttSession;
use crate::store::{RetainedPage, SessionOwner, SessionTerms, with_store_timeout};
use crate::subscription::MqttSubscription;

/// The time for giving a session up while the node stops. After that, the cluster releases the node's sessions itself.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

/// An operation that a session requests.
pub enum MqttTask {
    /// Takes the session. Result: `Step`, with the session.
    Open(SessionTerms),
    /// Stores the flows, which include this many changes. Result: `Saved`.
    SaveFlows(Bytes, u64),
    /// Stores the retained ones among consecutive publishes, until the user may not use the routing key of one. Result: `Retained`.
    Retain(Vec<(Bytes, Option<MqttMessage>)>),
    /// Changes the bindings of several filters. Result: `Bound`.
    Bind(Vec<BindingChange>),
    /// Joins or leaves the shared subscription with this queue. Result: `Step`.
    Share(String, Option<Bytes>),
    /// Reads the retained messages that match each filter, from a topic on. Result: `Pages`.
    ReadRetained(Vec<(String, String)>),
}

/// The stored part of a session that a connection has just taken.
pub struct OpenedSession {
    pub(crate) is_resumed: bool,
    pub(crate) has_queue: [bool; 2],
    pub(crate) subscriptions: Vec<MqttSubscription>,
    pub(crate) flows: Bytes,
}

/// The outcome of [`MqttTask::Retain`].
pub struct RetainOutcome {
    /// The number of messages that may now be routed.
    pub count: usize,
    /// Whether the vhost's limits allowed all of them.
    pub is_within_limits: bool,
    /// The error of the next message.
    pub refusal: Option<BrokerError>,
}

/// The result of an [`MqttTask`].
pub enum MqttTaskResult {
    /// The answer that the session's steps wait for.
    Step(Result<Option<Box<OpenedSession>>, BrokerError>),
    /// The number of changes that are stored.
    Saved(Result<u64, BrokerError>),
    /// After an error, any of the messages may have been retained.
    Retained(Result<RetainOutcome, BrokerError>),
    /// The result for each filter.
    Bound(Vec<Result<(), BrokerError>>),
    /// The next page of each of the first filters. There is none if the read must be repeated.
    Pages(Vec<RetainedPage>),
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
        self.server.broker.authorized(&self.user, check).await
    }

    async fn open(&self, mut terms: SessionTerms) -> Result<Box<OpenedSession>, BrokerError> {
        let (broker, (vhost, client_id)) = (&self.server.broker, &self.key);
        let own_queues = mqtt_queue_names(client_id);
        let permission = if terms.clean_start {
            Permission::Configure
        } else {
            Permission::Read
        };
        let check = |topology: &Topology| {
            let shared = topology
                .mqtt()
                .shared_subscriptions(&self.key)
                .map(|(queue, _)| queue);
            let mut existing = own_queues
                .iter()
                .chain(shared)
                .filter(|name| topology.queue(vhost, name).is_some());
            existing.try_for_each(|name| self.check_queue(topology, name, permission))
        };
        broker.authorized_change(&self.user, check).await?;
        let lacks_client_id =
            |topology: &Topology| Ok(!topology.queues_without_client_id(&self.key).is_empty());
        if broker.authorized(&self.user, lacks_client_id).await? {
            self.server
                .change_topology(&self.user, MqttCommand::AddClientId(self.key.clone()))
                .await?;
        }
        // Another node may publish the will, so the permission is checked now.
        if let Some(will) = &terms.will
            && let Err(error) = self.check_publish(will.routing_key.as_bytes()).await
        {
            tracing::warn!(
                client_id,
                "the will of an MQTT client is discarded: {}",
                error.text
            );
            terms.will = None;
        }
        let record = self.take(terms, check).await?;
        let read = |topology: &Topology| {
            Ok(Box::new(OpenedSession {
                // Queues without a session come from RabbitMQ's definitions.
                is_resumed: record.is_resumed || topology.has_mqtt_definitions(&self.key),
                has_queue: own_queues
                    .each_ref()
                    .map(|name| topology.queue(vhost, name).is_some()),
                subscriptions: MqttSubscription::all_of(topology, &self.key, &self.server.settings),
                flows: record.flows.clone(),
            }))
        };
        let mut opened = broker.authorized_change(&self.user, read).await?;
        if opened.has_queue.into_iter().map(u32::from).sum::<u32>() < record.queues {
            // Subscriptions were deleted with their queue. A client that is told so subscribes again, and forgets its packet identifiers.
            opened.is_resumed = false;
            opened.flows = Bytes::new();
            self.save_flows(Bytes::new()).await?;
        }
        let shared = opened
            .subscriptions
            .iter()
            .filter(|subscription| subscription.is_shared());
        let queues: Vec<_> = shared
            .map(|subscription| subscription.queue().name(client_id))
            .chain(own_queues)
            .collect();
        broker.end_leases_of(
            &record.earlier_owners,
            vhost,
            &Vec::from_iter(queues.iter().map(String::as_str)),
        );
        Ok(opened)
    }

    async fn retain(
        &self,
        requested: Vec<(Bytes, Option<MqttMessage>)>,
    ) -> Result<RetainOutcome, BrokerError> {
        let (mut messages, mut refusal) = (Vec::with_capacity(requested.len()), None);
        let mut count = 0;
        for (routing_key, message) in requested {
            refusal = self.check_publish(&routing_key).await.err();
            if refusal.is_some() {
                break;
            }
            messages.extend(message);
            count += 1;
        }
        self.server.wait_for_alarms(&self.key.0, &messages).await;
        let is_within_limits =
            with_store_timeout(self.server.retain(&self.key.0, &messages)).await?;
        Ok(RetainOutcome {
            count,
            is_within_limits,
            refusal,
        })
    }

    async fn join_or_leave(
        &self,
        queue: String,
        subscription: Option<Bytes>,
    ) -> Result<(), BrokerError> {
        if subscription.is_some() {
            self.server
                .broker
                .authorized_change(&self.user, |topology| {
                    self.check_queue(topology, &queue, Permission::Configure)
                })
                .await?;
        }
        self.share(queue, subscription).await
    }

    /// An unavailable shard delays the retained messages, and does not end the subscription's live ones.
    async fn read_retained(&self, searches: &[(String, String)]) -> Vec<RetainedPage> {
        let Ok(pages) = with_store_timeout(self.server.read_retained(&self.key.0, searches)).await
        else {
            sleep(READ_RETRY_DELAY).await;
            return Vec::new();
        };
        if pages.last().is_some_and(|page| page.next.is_some()) {
            // A long search must not keep the thread.
            tokio::task::yield_now().await;
        }
        pages
    }
}

pub(crate) fn start_task(
    server: &Arc<MqttServer>,
    client: &mut ClientHandle<MqttSession>,
    task: MqttTask,
) -> BoxedTask<MqttTaskResult> {
    use MqttTaskResult::{Bound, Pages, Retained, Saved, Step};
    let owner = SessionOwner::of(server, client);
    match task {
        MqttTask::Open(terms) => {
            Box::pin(async move { Step(with_store_timeout(owner.open(terms)).await.map(Some)) })
        }
        MqttTask::SaveFlows(flows, count) => Box::pin(async move {
            Saved(
                with_store_timeout(owner.save_flows(flows))
                    .await
                    .map(|()| count),
            )
        }),
        MqttTask::Retain(messages) => {
            Box::pin(async move { Retained(owner.retain(messages).await) })
        }
        MqttTask::Share(queue, subscription) => Box::pin(async move {
            Step(
                with_store_timeout(owner.join_or_leave(queue, subscription))
                    .await
                    .map(|()| None),
            )
        }),
        MqttTask::ReadRetained(searches) => {
            Box::pin(async move { Pages(owner.read_retained(&searches).await) })
        }
        MqttTask::Bind(changes) => {
            let client = client.direct();
            Box::pin(async move {
                Bound(
                    client
                        .change_bindings(changes, owner.server.settings.disconnects_unauthorized)
                        .await,
                )
            })
        }
    }
}

/// Returns the task that gives a connection's session up.
pub(crate) fn give_up_session(
    server: &Arc<MqttServer>,
    client: &mut ClientHandle<MqttSession>,
) -> Option<BoxedTask> {
    let last = client.frontend().last_state()?;
    let owner = SessionOwner::of(server, client);
    Some(Box::pin(async move {
        let stopped = async {
            owner.server.broker.supervisor.stopping().await;
            sleep(STOP_TIMEOUT).await;
        };
        tokio::select! {
            biased;
            () = owner.give_up(last) => {}
            () = stopped => {}
        }
    }))
}
