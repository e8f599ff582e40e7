//! Routes the messages of an `x-delayed-message` exchange when their delay ends.
//!
//! They leave the exchange's holding queue as dead letters. Unlike other dead letters, they keep their exchange, routing keys and
//! properties, and get no `x-death` header.

use tokio::time::Instant;

use leveret_amqp::RawProperties;
use leveret_queue::batch::Message;
use leveret_queue::set::{DeadLetter, KeyRole};
use leveret_topology::QueueRecord;
use leveret_topology::route::RouteInput;

use super::routing::{BatchRouter, FoundQueues, Routed, RoutedMessage, random_of};
use crate::observe::protocol_counters::ProtocolLabel;
use crate::publish::message_keys::KeyUsage;
use crate::publish::outgoing::OwnedMessage;
use crate::publish::publish_options::options_after_delay;
use crate::publish::queue_limits::QueueLimits;
use crate::publish::routes::group_by_set;
use crate::publish::trace::message_trace::TracedDeath;
use crate::rules::death::routing_keys;

impl BatchRouter<'_> {
    /// Routes a message that has left the holding queue `record`, by the rules for a new publish and the current bindings of its exchange.
    pub(super) async fn route_delayed(
        &self,
        record: &QueueRecord,
        letter: &DeadLetter,
        message: Message,
    ) -> Routed {
        let (vhost, exchange) = (
            &*record.vhost,
            record.delayed_exchange().unwrap_or_default(),
        );
        let (properties, size) = (
            &RawProperties(message.properties.clone()),
            message.body.len(),
        );
        let visible_keys = routing_keys(&message, properties.headers().as_ref());
        let keys: Vec<&[u8]> = visible_keys
            .iter()
            .chain(&message.bcc_keys)
            .map(|key| &key[..])
            .collect();
        let input = RouteInput {
            vhost,
            exchange: exchange.as_bytes(),
            keys: &keys,
            properties,
            random: random_of(letter),
        };
        let FoundQueues {
            mut targets,
            is_routable,
        } = self.find_queues(&record.vhost, &input).await;
        let (is_postponed, limits, mut options, keys, traces) =
            self.node.topology().read(|topology| {
                let is_postponed = topology.parameter_table().has_publish_holds()
                    && topology.apply_publish_holds(&mut targets);
                let limits = QueueLimits::apply(topology, &mut targets, size);
                let (router, deduplicates) = (
                    topology.router(),
                    topology.queue_table().any_deduplicates(&targets),
                );
                let options =
                    options_after_delay(properties, deduplicates, router.group_usage(&targets));
                (
                    is_postponed,
                    limits,
                    options,
                    KeyUsage::of(topology, &input, &targets),
                    router.trace_mode(vhost, exchange, &targets),
                )
            });
        keys.add_to(&mut options.identity, properties, KeyRole::Delayed);
        let mut message = OwnedMessage::from(message);
        message.flags.dead_lettered = false;
        let (marked, names) = (
            (&mut message.flags, &mut message.properties),
            (exchange, &message.routing_key[..]),
        );
        let trace = TracedDeath::new(
            self.node,
            record,
            marked,
            traces,
            letter.reason,
            names,
            &group_by_set(&targets),
        );
        let too_large = limits.size_error(size).map(|error| error.text);
        if targets.is_empty() {
            return self.without_queues(letter, is_routable, || {
                trace.iter().for_each(|trace| trace.record(self.node));
                self.node
                    .stats
                    .unroutable_dropped
                    .add(ProtocolLabel::default(), 1);
                self.log_dropped(
                    record,
                    too_large
                        .as_deref()
                        .unwrap_or("the exchange routes it to no queue"),
                );
                Routed::Discard(leveret_queue::set::DiscardReason::NoRoute)
            });
        }
        let queues = targets.iter().map(|target| target.queue).collect();
        let routed = RoutedMessage {
            message,
            queues,
            preferred_set: None,
            options,
            keys,
            retains: true,
            is_postponed,
            trace,
        };
        match too_large {
            None => Routed::Queues(Box::new(routed)),
            Some(why) => self.if_proven(letter, || {
                self.log_dropped(record, &why);
                Routed::Queues(Box::new(routed))
            }),
        }
    }

    fn log_dropped(&self, record: &QueueRecord, why: &str) {
        if let Some(messages) = self.node.forwarding.dropped_logged.count(Instant::now()) {
            tracing::warn!(
                vhost = &*record.vhost,
                exchange = record.delayed_exchange(),
                messages,
                why,
                "a delayed message was dropped when its delay ended"
            );
        }
    }
}
