//! Keeps exchanges, queues and bindings consistent with the topic and subscription records.
//!
//! A record and its resources are changed in separate steps, and a node may fail in between. The records are authoritative: [`reconcile`]
//! creates missing resources, and deletes queues that no longer belong to a subscription.

use std::sync::Arc;

use super::record::{SUBSCRIPTIONS, Subscription, TOPICS, Topic, TopicRouting};
use super::subscription_queue_name;
use leveret_amqp::value::{as_text, long_string, table};
use leveret_amqp::{AMQPValue, FieldTable};
use leveret_base::{BrokerError, Clock, ErrorCode, Millis, SessionId, WallClock};
use leveret_core::{Broker, DirectClient};
use leveret_topology::{
    Bind, Destination, ExchangeKind, QueueRecord, Resource, SettingsCommand, Topology,
    TopologyCommand,
};

/// The time that a pending subscription waits for its endpoint's confirmation.
const CONFIRMATION_TIMEOUT: Millis = Millis(3 * 24 * 3_600_000);
/// The deduplication window of a FIFO topic.
const DEDUPLICATION_MS: i32 = 300_000;
/// The binding argument that distinguishes a subscription's bindings from others.
const SUBSCRIPTION_ARGUMENT: &str = "x-subscription";

fn kind(topic: &Topic) -> ExchangeKind {
    match topic.routing {
        TopicRouting::Tags => ExchangeKind::Fanout,
        TopicRouting::Keys => ExchangeKind::Topic,
    }
}

/// Declares a topic's exchange with the caller's permissions.
pub(super) async fn declare_exchange(
    direct: &DirectClient,
    topic: &Topic,
) -> Result<(), BrokerError> {
    let kind = kind(topic).name().to_owned();
    let flags = [true, false, false];
    direct
        .declare_exchange(topic.name.clone(), kind, flags, FieldTable::default())
        .await
}

/// A binding: queue and key.
type QueueBinding = (String, String);

/// Returns the bindings that a subscription needs on its topic's exchange.
fn bindings(topic: &Topic, subscription: &Subscription) -> Vec<QueueBinding> {
    if subscription.pending {
        return Vec::new();
    }
    let queue = match subscription.has_queue {
        true => subscription.queue_name(),
        false => subscription.endpoint.clone(),
    };
    let keys = match topic.routing {
        TopicRouting::Tags => vec![String::new()],
        TopicRouting::Keys if subscription.binding_keys.is_empty() => vec!["#".to_owned()],
        TopicRouting::Keys => subscription.binding_keys.clone(),
    };
    keys.into_iter().map(|key| (queue.clone(), key)).collect()
}

fn binding_arguments(subscription: &Subscription) -> FieldTable {
    table([(SUBSCRIPTION_ARGUMENT, long_string(&subscription.name))])
}

async fn bind(
    direct: &DirectClient,
    subscription: &Subscription,
    (queue, key): QueueBinding,
    bind: bool,
) -> Result<(), BrokerError> {
    let (source, arguments) = (subscription.topic.clone(), binding_arguments(subscription));
    let queue = Destination::Queue(queue);
    direct.bind(source, queue, key, arguments, bind).await
}

async fn declare_subscription_queue(
    direct: &DirectClient,
    subscription: &Subscription,
) -> Result<(), BrokerError> {
    let mut arguments = FieldTable::default();
    // Override the vhost's default queue type.
    arguments.insert("x-queue-type".into(), long_string("classic"));
    if subscription.is_fifo() {
        arguments.insert("x-message-groups".into(), AMQPValue::Boolean(true));
        let window = AMQPValue::LongInt(DEDUPLICATION_MS);
        arguments.insert("x-deduplication".into(), window);
    }
    direct
        .declare_queue(subscription.queue_name(), true, false, arguments)
        .await
}

/// Creates a subscription's queue and bindings.
pub(super) async fn create_resources(
    node: &Arc<Broker>,
    vhost: &str,
    topic: &Topic,
    subscription: &Subscription,
) -> Result<(), BrokerError> {
    let direct = DirectClient::operator(node, vhost);
    if subscription.has_queue {
        declare_subscription_queue(&direct, subscription).await?;
    }
    for binding in bindings(topic, subscription) {
        bind(&direct, subscription, binding, true).await?;
    }
    Ok(())
}

/// Removes the bindings that a subscription no longer needs after an update.
pub(super) async fn remove_stale_bindings(
    node: &Arc<Broker>,
    vhost: &str,
    topic: &Topic,
    (before, after): (&Subscription, &Subscription),
) -> Result<(), BrokerError> {
    let direct = DirectClient::operator(node, vhost);
    let retained = bindings(topic, after);
    for binding in bindings(topic, before) {
        if !retained.contains(&binding) {
            bind(&direct, before, binding, false).await?;
        }
    }
    Ok(())
}

/// Deletes a subscription's queue or bindings, for either kind of topic routing.
pub(super) async fn delete_resources(
    node: &Arc<Broker>,
    vhost: &str,
    subscription: &Subscription,
) -> Result<(), BrokerError> {
    let direct = DirectClient::operator(node, vhost);
    if subscription.has_queue {
        return direct
            .delete_queue(&subscription.queue_name(), false, false)
            .await;
    }
    let keys = subscription.binding_keys.iter().cloned();
    for key in keys.chain([String::new(), "#".to_owned()]) {
        let binding = (subscription.endpoint.clone(), key);
        // The exchange or queue may have been deleted, and the binding with it.
        if let Err(error) = bind(&direct, subscription, binding, false).await {
            tracing::debug!(vhost, subscription = subscription.key(), %error, "nothing to unbind");
        }
    }
    Ok(())
}

/// Binds the endpoint queues that lost their bindings because they were deleted and declared again. Covers the selected subscriptions whose
/// parameter name starts with `prefix`.
pub(super) async fn restore_bindings(
    node: &Arc<Broker>,
    vhost: &str,
    prefix: &str,
    is_selected: impl Fn(&Subscription) -> bool + Send,
) -> Result<(), BrokerError> {
    let session = node.new_session_id();
    let unbound: Vec<(Topic, Subscription)> = node.topology().read(|topology| {
        let all = Subscription::with_prefix(topology, vhost, prefix);
        let plain = all.filter(|subscription| !subscription.has_queue && is_selected(subscription));
        let unbound = plain.filter_map(|subscription| {
            let topic = Topic::find(topology, vhost, &subscription.topic)?;
            let is_bound = has_resources(topology, vhost, &topic, &subscription, session);
            (!is_bound).then_some((topic, subscription))
        });
        unbound.collect()
    });
    for (topic, subscription) in unbound {
        match create_resources(node, vhost, &topic, &subscription).await {
            // The queue or topic has been deleted meanwhile, or the queue is exclusive to a connection.
            Err(error) if matches!(error.code, ErrorCode::NotFound | ErrorCode::ResourceLocked) => {
                continue;
            }
            bound => bound?,
        }
        // Another request may have changed the record and removed its bindings before these were added.
        let find = |topology: &Topology| Subscription::find(topology, vhost, &subscription.key());
        let current = node.topology().read(find);
        match current {
            Some(current) => {
                remove_stale_bindings(node, vhost, &topic, (&subscription, &current)).await?
            }
            None => delete_resources(node, vhost, &subscription).await?,
        }
    }
    Ok(())
}

/// A difference between the records and the actual resources.
enum Inconsistency {
    NoExchange(Topic),
    MissingResources(Topic, Subscription),
    OrphanQueue(String),
    /// The subscription was not confirmed in time.
    Unconfirmed(Subscription),
}

fn has_resources(
    topology: &Topology,
    vhost: &str,
    topic: &Topic,
    subscription: &Subscription,
    session: SessionId,
) -> bool {
    let queue_exists = |name: &str| topology.queue(vhost, name).is_some();
    if !subscription.has_queue && !queue_exists(&subscription.endpoint) {
        // There is nothing to bind until a client declares the endpoint queue again.
        return true;
    }
    let is_bound = |(queue, routing_key): QueueBinding| {
        topology.bindings().contains(&Bind {
            vhost: vhost.to_owned(),
            source: topic.name.clone(),
            destination: Destination::Queue(queue),
            routing_key,
            arguments: binding_arguments(subscription),
            session,
        })
    };
    (!subscription.has_queue || queue_exists(&subscription.queue_name()))
        && bindings(topic, subscription).into_iter().all(is_bound)
}

fn problems(topology: &Topology, session: SessionId) -> Vec<(String, Inconsistency)> {
    let mut problems = Vec::new();
    for ((_, vhost, name), value) in topology.parameter_table().parameters_of(TOPICS) {
        let Ok(topic) = Topic::read(name, value) else {
            continue;
        };
        if topology.exchange(vhost, name).is_none() {
            problems.push((vhost.clone(), Inconsistency::NoExchange(topic.clone())));
        }
        let prefix = format!("{name}/");
        for subscription in Subscription::with_prefix(topology, vhost, &prefix) {
            if subscription.pending
                && subscription
                    .confirmation_requested_at()
                    .plus(CONFIRMATION_TIMEOUT)
                    < WallClock.now()
            {
                problems.push((vhost.clone(), Inconsistency::Unconfirmed(subscription)));
                continue;
            }
            if !has_resources(topology, vhost, &topic, &subscription, session) {
                let missing = Inconsistency::MissingResources(topic.clone(), subscription);
                problems.push((vhost.clone(), missing));
            }
        }
    }
    for queue in topology.queues().filter(|queue| is_orphan(topology, queue)) {
        let orphan = Inconsistency::OrphanQueue(queue.name.clone());
        problems.push((queue.vhost.to_string(), orphan));
    }
    problems
}

/// Returns whether the broker created a queue for a subscription that no longer exists. A client may choose the same form of name, so the
/// proof is the binding that the broker made.
fn is_orphan(topology: &Topology, queue: &QueueRecord) -> bool {
    if !QueueRecord::is_subscription_name(&queue.name) {
        return false;
    }
    let bindings = topology
        .bindings()
        .deleted_with(&queue.vhost, Resource::Queue(&queue.name));
    bindings.iter().any(|binding| {
        let arguments = binding.arguments();
        let name = arguments
            .inner()
            .get(SUBSCRIPTION_ARGUMENT)
            .and_then(as_text);
        name.map(|name| format!("{}/{name}", binding.source))
            .filter(|key| subscription_queue_name(key) == queue.name)
            .is_some_and(|key| {
                topology
                    .parameter_table()
                    .parameter(SUBSCRIPTIONS, &queue.vhost, &key)
                    .is_none()
            })
    })
}

/// Repairs every difference between the records and the resources. Runs on the topology's leader, which has the latest records.
pub async fn reconcile(node: &Arc<Broker>) {
    let session = node.new_session_id();
    let topology = node.topology();
    let problems = topology.read(|topology| problems(topology, session));
    for (vhost, problem) in problems {
        let direct = DirectClient::operator(node, &vhost);
        let (what, result) = match &problem {
            Inconsistency::NoExchange(topic) => {
                (topic.name.clone(), declare_exchange(&direct, topic).await)
            }
            Inconsistency::MissingResources(topic, subscription) => {
                let result = create_resources(node, &vhost, topic, subscription).await;
                (subscription.key(), result)
            }
            Inconsistency::OrphanQueue(queue) => {
                // The subscription may have been created again while earlier problems were repaired.
                let is_still_orphan = |topology: &Topology| {
                    let queue = topology.queue(&vhost, queue);
                    queue.is_some_and(|queue| is_orphan(topology, queue))
                };
                if !topology.read(is_still_orphan) {
                    continue;
                }
                let deleted = direct.delete_queue(queue, false, false).await;
                (queue.clone(), deleted)
            }
            Inconsistency::Unconfirmed(subscription) => {
                let delete = SettingsCommand::DeleteParameter {
                    component: SUBSCRIPTIONS.to_owned(),
                    vhost: vhost.clone(),
                    name: subscription.key(),
                };
                let deleted = direct
                    .change_topology(TopologyCommand::Settings(delete))
                    .await;
                (subscription.key(), deleted.map(drop))
            }
        };
        match result {
            Ok(()) => tracing::info!(vhost, what, "repaired a topic or subscription"),
            Err(error) => {
                tracing::warn!(vhost, what, %error, "failed to repair a topic or subscription");
            }
        }
    }
}
