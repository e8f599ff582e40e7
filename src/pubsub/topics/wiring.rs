//! Exchanges, queues and bindings as the records of topics and subscriptions say.
//!
//! Need: a record and what it stands for are changed one after the other, and a node may end between the two. Invariant: the
//! records are right; [`mend`] makes what they lack, and deletes queues that belong to no subscription any more.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::record::{Routing, SUBSCRIPTIONS, Subscription, TOPICS, Topic, is_pipe};
use leveret_amqp::{AMQPValue, FieldTable, LongString, ProtocolError};
use leveret_base::{Clock, Millis, SessionId, WallClock};
use leveret_core::{Direct, Node};
use leveret_topology::{
    Bind, Destination, ExchangeKind, SettingsCommand, Topology, TopologyCommand,
};

/// How long a subscription waits for its endpoint to agree.
const ASKED_FOR: Millis = Millis(3 * 24 * 3_600_000);
/// What a FIFO topic is sent again within this time is a repeat.
const DEDUPLICATION_MS: i32 = 300_000;
/// Tells the bindings of a subscription from those that somebody else made.
const MARK: &str = "x-subscription";

fn long(text: &str) -> AMQPValue {
    AMQPValue::LongString(LongString::from(text))
}

fn kind(topic: &Topic) -> ExchangeKind {
    match topic.routing {
        Routing::Tags => ExchangeKind::Fanout,
        Routing::Keys => ExchangeKind::Topic,
    }
}

/// Declares a topic's exchange as who asks.
pub(super) async fn declare(direct: &Direct, topic: &Topic) -> Result<(), ProtocolError> {
    let kind = kind(topic).name().to_owned();
    let flags = [true, false, false];
    direct
        .declare_exchange(topic.name.clone(), kind, flags, FieldTable::default())
        .await
}

/// A binding: queue and key.
type Bound = (String, String);

/// What a topic's exchange is bound to for a subscription.
fn bindings(topic: &Topic, subscription: &Subscription) -> Vec<Bound> {
    if subscription.pending {
        return Vec::new();
    }
    let queue = match subscription.piped {
        true => subscription.pipe(),
        false => subscription.endpoint.clone(),
    };
    let keys = match topic.routing {
        Routing::Tags => vec![String::new()],
        Routing::Keys if subscription.binding_keys.is_empty() => vec!["#".to_owned()],
        Routing::Keys => subscription.binding_keys.clone(),
    };
    keys.into_iter().map(|key| (queue.clone(), key)).collect()
}

fn mark(subscription: &Subscription) -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert(MARK.into(), long(&subscription.name));
    arguments
}

async fn bind(
    direct: &Direct,
    subscription: &Subscription,
    (queue, key): Bound,
    bind: bool,
) -> Result<(), ProtocolError> {
    let (source, arguments) = (subscription.topic.clone(), mark(subscription));
    let queue = Destination::Queue(queue);
    direct.bind(source, queue, key, arguments, bind).await
}

async fn make_pipe(direct: &Direct, subscription: &Subscription) -> Result<(), ProtocolError> {
    let mut arguments = FieldTable::default();
    // Whatever the vhost's queues are by default.
    arguments.insert("x-queue-type".into(), long("classic"));
    if subscription.is_fifo() {
        arguments.insert("x-message-groups".into(), AMQPValue::Boolean(true));
        let window = AMQPValue::LongInt(DEDUPLICATION_MS);
        arguments.insert("x-deduplication".into(), window);
    }
    direct
        .declare_queue(subscription.pipe(), true, false, arguments)
        .await
}

/// Makes what a subscription needs.
pub(super) async fn wire(
    node: &Arc<Node>,
    vhost: &str,
    topic: &Topic,
    subscription: &Subscription,
) -> Result<(), ProtocolError> {
    let direct = Direct::operator(node, vhost);
    if subscription.piped {
        make_pipe(&direct, subscription).await?;
    }
    for bound in bindings(topic, subscription) {
        bind(&direct, subscription, bound, true).await?;
    }
    Ok(())
}

/// Takes away the bindings that a subscription had and has no more.
pub(super) async fn unbind(
    node: &Arc<Node>,
    vhost: &str,
    topic: &Topic,
    (before, after): (&Subscription, &Subscription),
) -> Result<(), ProtocolError> {
    let direct = Direct::operator(node, vhost);
    let stay = bindings(topic, after);
    for bound in bindings(topic, before) {
        if !stay.contains(&bound) {
            bind(&direct, before, bound, false).await?;
        }
    }
    Ok(())
}

/// Takes away all that a subscription had, whatever its topic was like.
pub(super) async fn unwire(
    node: &Arc<Node>,
    vhost: &str,
    subscription: &Subscription,
) -> Result<(), ProtocolError> {
    let direct = Direct::operator(node, vhost);
    if subscription.piped {
        return direct
            .delete_queue(&subscription.pipe(), false, false)
            .await;
    }
    let keys = subscription.binding_keys.iter().cloned();
    for key in keys.chain([String::new(), "#".to_owned()]) {
        let bound = (subscription.endpoint.clone(), key);
        // Its exchange or queue may be gone, and the binding with it.
        if let Err(error) = bind(&direct, subscription, bound, false).await {
            tracing::debug!(vhost, subscription = subscription.key(), %error, "nothing to unbind");
        }
    }
    Ok(())
}

/// What is not as the records say.
enum Fault {
    NoExchange(Topic),
    Unwired(Topic, Subscription),
    Orphan(String),
    /// Nobody has agreed to it in time.
    Unanswered(Subscription),
}

fn is_wired(
    topology: &Topology,
    vhost: &str,
    topic: &Topic,
    subscription: &Subscription,
    session: SessionId,
) -> bool {
    let queue_of = |name: &str| topology.queue(vhost, name).is_some();
    if !subscription.piped && !queue_of(&subscription.endpoint) {
        // Nothing is to be done until somebody makes it again.
        return true;
    }
    let bound = |(queue, routing_key): Bound| {
        topology.is_bound(&Bind {
            vhost: vhost.to_owned(),
            source: topic.name.clone(),
            destination: Destination::Queue(queue),
            routing_key,
            arguments: mark(subscription),
            session,
        })
    };
    (!subscription.piped || queue_of(&subscription.pipe()))
        && bindings(topic, subscription).into_iter().all(bound)
}

fn faults(topology: &Topology, session: SessionId) -> Vec<(String, Fault)> {
    let (mut faults, mut pipes) = (Vec::new(), BTreeSet::new());
    for ((_, vhost, name), value) in topology.parameters_of(TOPICS) {
        let Ok(topic) = Topic::read(name, value) else {
            continue;
        };
        if topology.exchange(vhost, name).is_none() {
            faults.push((vhost.clone(), Fault::NoExchange(topic.clone())));
        }
        let begin = format!("{name}/");
        for (key, value) in topology.parameters_named(SUBSCRIPTIONS, vhost, &begin) {
            let Ok(subscription) = Subscription::read(key, value) else {
                continue;
            };
            pipes.insert((vhost.as_str(), subscription.pipe()));
            if subscription.pending && subscription.asked_at().plus(ASKED_FOR) < WallClock.now() {
                faults.push((vhost.clone(), Fault::Unanswered(subscription)));
                continue;
            }
            if !is_wired(topology, vhost, &topic, &subscription, session) {
                let unwired = Fault::Unwired(topic.clone(), subscription);
                faults.push((vhost.clone(), unwired));
            }
        }
    }
    for queue in topology.queues().filter(|queue| is_pipe(&queue.name)) {
        if !pipes.contains(&(&*queue.vhost, queue.name.clone())) {
            faults.push((queue.vhost.to_string(), Fault::Orphan(queue.name.clone())));
        }
    }
    faults
}

/// Makes everything as the records say, where it is not. For the node that leads the topology: it knows the last of them.
pub async fn mend(node: &Arc<Node>) {
    let session = node.cluster.registry.session();
    let topology = &node.cluster.topology;
    let faults = topology.read(|topology| faults(topology, session));
    for (vhost, fault) in faults {
        let direct = Direct::operator(node, &vhost);
        let (what, mended) = match &fault {
            Fault::NoExchange(topic) => (topic.name.clone(), declare(&direct, topic).await),
            Fault::Unwired(topic, subscription) => {
                let mended = wire(node, &vhost, topic, subscription).await;
                (subscription.key(), mended)
            }
            Fault::Orphan(queue) => {
                let deleted = direct.delete_queue(queue, false, false).await;
                (queue.clone(), deleted)
            }
            Fault::Unanswered(subscription) => {
                let forget = SettingsCommand::DeleteParameter {
                    component: SUBSCRIPTIONS.to_owned(),
                    vhost: vhost.clone(),
                    name: subscription.key(),
                };
                let forgotten = direct.change(TopologyCommand::Settings(forget)).await;
                (subscription.key(), forgotten.map(drop))
            }
        };
        match mended {
            Ok(()) => tracing::info!(vhost, what, "a topic or subscription was made whole"),
            Err(error) => {
                tracing::warn!(vhost, what, %error, "a topic or subscription cannot be made whole");
            }
        }
    }
}
