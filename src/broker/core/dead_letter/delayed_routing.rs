//! Routes the messages of an `x-delayed-message` exchange when their delay ends.
//!
//! They leave the exchange's holding queue as dead letters, so [`crate::dead_letter`] publishes each at least once, also after a change of
//! leader. Unlike other dead letters, they keep their exchange, routing keys and properties, and get no `x-death` header.

use tokio::time::Instant;

use leveret_amqp::RawProperties;
use leveret_base::{QueueId, SetId};
use leveret_queue::batch::{Message, PublishOptions};
use leveret_queue::set::{DeadLetter, KeyRole, Overflow};
use leveret_topology::route::{QueueTarget, RouteInput};
use leveret_topology::{QueueRecord, Topology, TraceMode};

use crate::dead_letter::dead_letter_routing::{OutgoingLetter, Prepared};
use crate::dead_letter::letter_route::LetterRoute;
use crate::node::Broker;
use crate::observe::log_limit::LogLimit;
use crate::observe::protocol_counters::ProtocolLabel;
use crate::publish::message_keys::KeyUsage;
use crate::publish::own_messages::choose_partitions;
use crate::publish::publish_options::{options_after_delay, partition_selector};
use crate::publish::queue_limits::QueueLimits;
use crate::publish::routes::{group_by_set, switching_version};
use crate::publish::trace::message_trace::TracedDeath;
use crate::rules::death::routing_keys;

/// The state that the dead-letter worker keeps for delayed messages.
#[derive(Default)]
pub(crate) struct DelayedRouter {
    dropped_logged: LogLimit,
    refused_logged: LogLimit,
}

/// The queues that a due message goes to.
struct DueRoute {
    /// The queues of each publish.
    publishes: Vec<(SetId, Vec<QueueId>)>,
    options: PublishOptions,
    keys: KeyUsage,
    traces: TraceMode,
    switching: bool,
    /// Whether a migration makes the publishers of a target queue wait.
    blocked: bool,
    /// The error text, if the message exceeds the size limit of a bound queue.
    too_large: Option<String>,
}

impl DelayedRouter {
    /// Routes a message that has left the holding queue `record`, by the current bindings of its exchange.
    pub fn prepare(
        &self,
        node: &Broker,
        letter: &DeadLetter,
        progress: &mut LetterRoute,
        record: &QueueRecord,
        mut message: Message,
    ) -> Prepared {
        let exchange = record.delayed_exchange().unwrap_or_default();
        let found = node
            .topology()
            .read(|topology| find_route(node, topology, record, (letter, progress), &message));
        let Some(route) = found else {
            return Prepared::Unfinished;
        };
        if route.blocked {
            return Prepared::Postponed;
        }
        if (route.publishes.is_empty() || route.too_large.is_some()) && !progress.may_drop {
            return Prepared::NeedsProof;
        }
        let mut properties = RawProperties(message.properties.clone());
        let trace = TracedDeath::new(
            node,
            record,
            (&mut message.flags, &mut properties),
            route.traces,
            letter.reason,
            (exchange, &message.routing_key),
            &route.publishes,
        );
        if let Some(why) = &route.too_large {
            self.log_dropped(record, why);
        }
        if route.publishes.is_empty() {
            trace.iter().for_each(|trace| trace.record(node));
            node.stats
                .unroutable_dropped
                .add(ProtocolLabel::default(), 1);
            if route.too_large.is_none() {
                self.log_dropped(record, "the exchange routes it to no queue");
            }
            return Prepared::Discard;
        }

        Prepared::Routed(Box::new(OutgoingLetter {
            exchange: message.exchange.clone(),
            routing_key: message.routing_key.clone(),
            rekeyed: message.flags.rekeyed,
            sets: route.publishes,
            options: route.options,
            keys: route.keys,
            switching: route.switching,
            is_after_delay: true,
            message,
            properties,
            trace,
        }))
    }

    fn log_dropped(&self, record: &QueueRecord, why: &str) {
        if let Some(messages) = self.dropped_logged.count(Instant::now()) {
            tracing::warn!(
                vhost = &*record.vhost,
                exchange = record.delayed_exchange(),
                messages,
                why,
                "a delayed message was dropped when its delay ended"
            );
        }
    }

    /// Handles a publish from `source` that `targets` refused. Returns whether it is finished all the same: a queue with
    /// `reject-publish-dlx` has dead-lettered the delayed message, and would do so again at every retry.
    pub fn on_refused(&self, node: &Broker, source: QueueId, targets: &[QueueId]) -> bool {
        let found = node.topology().read(|topology| {
            let source = topology.queue_by_id(source)?;
            let target = topology.queue_by_id(*targets.first()?)?;
            source.is_delayed_queue().then(|| target.clone())
        });
        let Some(target) = found else {
            return false;
        };
        let config = node.queue_config(&target);
        if config.overflow == Overflow::RejectPublishDlx && config.dead_letters {
            return true;
        }
        if let Some(refusals) = self.refused_logged.count(Instant::now()) {
            tracing::warn!(
                vhost = &*target.vhost,
                queue = target.name,
                refusals,
                "a queue refused a delayed message; the exchange keeps the message and retries"
            );
        }
        false
    }
}

/// Finds a due message's queues by the rules for a new publish.
fn find_route(
    node: &Broker,
    topology: &Topology,
    holding_queue: &QueueRecord,
    (letter, progress): (&DeadLetter, &mut LetterRoute),
    message: &Message,
) -> Option<DueRoute> {
    let vhost = &*holding_queue.vhost;
    let exchange = holding_queue.delayed_exchange().unwrap_or_default();
    let properties = RawProperties(message.properties.clone());
    let visible_keys = routing_keys(message, properties.headers().as_ref());
    let keys = visible_keys.iter().chain(&message.bcc_keys);
    let keys: Vec<&[u8]> = keys.map(|key| &key[..]).collect();
    let input = RouteInput {
        vhost,
        exchange: exchange.as_bytes(),
        keys: &keys,
        properties: &properties,
        random: rand::random(),
    };
    let mut targets = progress.advance(topology, &input)?;
    let blocked = topology.parameter_table().has_publish_holds()
        && topology.apply_publish_holds(&mut targets);
    let size = message.body.len();
    let limits = QueueLimits::apply(topology, &mut targets, size);
    // A queue that refuses when it is full gets a publish of its own, so that a retry does not repeat the message in other queues.
    let may_refuse = |target: &QueueTarget| {
        topology.queue_by_id(target.queue).is_some_and(|queue| {
            let config = queue.config(&node.options.queue_defaults, topology.level());
            config.overflow != Overflow::DropHead
        })
    };
    let mut options = options_after_delay(
        &properties,
        topology.queue_table().any_deduplicates(&targets),
        topology.router().group_usage(&targets),
    );
    let keys = KeyUsage::of(topology, &input, &targets);
    keys.add_to(&mut options.identity, &properties, KeyRole::Delayed);
    let selector = partition_selector(&options.identity).unwrap_or(letter.id);
    choose_partitions(node, topology, &mut targets, (selector, &options));
    let (alone, together): (Vec<_>, Vec<_>) = targets.iter().copied().partition(may_refuse);
    let mut publishes = group_by_set(&together);
    publishes.extend(alone.iter().map(|to| (to.set, vec![to.queue])));
    Some(DueRoute {
        publishes,
        options,
        keys,
        traces: topology.router().trace_mode(vhost, exchange, &targets),
        switching: switching_version(topology, targets.iter().map(|to| to.queue)).is_some(),
        blocked,
        too_large: limits.size_error(size).map(|error| error.text),
    })
}
