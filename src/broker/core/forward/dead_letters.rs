//! Adds a dead letter's history, and finds its queues.

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::{Clock, Timestamp, WallClock};
use leveret_queue::batch::{Message, PublishOptions};
use leveret_queue::set::{DeadLetter, DiscardReason, KeyRole};
use leveret_topology::QueueRecord;
use leveret_topology::route::RouteInput;

use super::dead_letter_rules::{
    may_cycle, receive_history, retains, target_of, waits_for_room, warn_of_missing_target,
};
use super::routing::{BatchRouter, FoundQueues, Routed, RoutedMessage, random_of};
use crate::node::forwarding::Obstacle;
use crate::node::replies::ADDRESS_PREFIX;
use crate::publish::message_keys::KeyUsage;
use crate::publish::outgoing::OwnedMessage;
use crate::publish::publish_options::message_group;
use crate::publish::routes::group_by_set;
use crate::publish::trace::message_trace::TracedDeath;
use crate::rules::death::{DeadLetterProperties, Death, routing_keys};
use crate::rules::headers::with_annotations;

impl BatchRouter<'_> {
    /// Routes a dead letter of the queue `record`. It waits for no target if that queue is deleted.
    pub(super) async fn route_dead_letter(
        &self,
        (record, is_deleted): (&QueueRecord, bool),
        letter: &DeadLetter,
        (mut message, published_at): (Message, Option<Timestamp>),
    ) -> Routed {
        let (reason, position) = (letter.reason, letter.position);
        let retains = !is_deleted && retains(record);
        let Some(target) = target_of(record, reason) else {
            return self.if_proven(letter, || Routed::Discard(reason.into()));
        };
        let annotations = self.handle.annotations(letter.queue, position, 1);
        message.properties = with_annotations(message.properties, annotations.get(&position));
        let death = Death {
            queue: &record.name,
            reason,
            now: WallClock.now(),
            receives: receive_history(record, reason, published_at),
        };
        let history = DeadLetterProperties::record_death(&message, &death);
        let keys = replace_keys(&mut message, target.routing_key.as_deref());
        let mut message = OwnedMessage {
            exchange: Bytes::from(target.exchange.clone()),
            routing_key: keys.first().cloned().unwrap_or_default(),
            properties: history.properties.clone(),
            ..message.into()
        };
        message.flags.dead_lettered = true;
        if message.exchange.is_empty() && message.routing_key.starts_with(ADDRESS_PREFIX) {
            return Routed::Reply(record.vhost.clone(), Box::new(message));
        }

        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let (vhost, properties) = (&*record.vhost, &history.properties);
        let input = RouteInput {
            vhost,
            exchange: target.exchange.as_bytes(),
            keys: &keys,
            properties,
            random: random_of(letter),
        };
        let FoundQueues {
            mut targets,
            is_routable,
        } = self.find_queues(&record.vhost, &input).await;
        let (traces, groups, keys) = self.node.topology().read(|topology| {
            targets.retain(|target| {
                let queue = topology.queue_by_id(target.queue);
                queue.is_none_or(|queue| {
                    may_cycle(record, reason) || !history.would_cycle(&queue.name, reason)
                })
            });
            let router = topology.router();
            (
                router.trace_mode(vhost, &target.exchange, &targets),
                router.group_usage(&targets),
                KeyUsage::of(topology, &input, &targets),
            )
        });
        let (marked, names) = (
            (&mut message.flags, &mut message.properties),
            (&*target.exchange, &message.routing_key[..]),
        );
        let trace = TracedDeath::new(
            self.node,
            record,
            marked,
            traces,
            reason,
            names,
            &group_by_set(&targets),
        );
        if targets.is_empty() {
            return self.without_queues(letter, is_routable, || {
                trace.iter().for_each(|trace| trace.record(self.node));
                if is_routable {
                    return Routed::Discard(DiscardReason::Cycle);
                }
                if !(retains || self.is_at_least_once()) {
                    return Routed::Discard(DiscardReason::NoRoute);
                }
                warn_of_missing_target(&self.node.forwarding.missing_logged, record);
                Routed::Retry(Obstacle::NoRoute)
            });
        }
        let (group, fair) = message_group(properties, groups);
        let mut options = PublishOptions {
            priority: properties.priority(),
            group,
            fair,
            ..PublishOptions::default()
        };
        keys.add_to(&mut options.identity, properties, KeyRole::Returning);
        let queues = targets.iter().map(|target| target.queue).collect();
        Routed::Queues(Box::new(RoutedMessage {
            message,
            queues,
            preferred_set: None,
            options,
            keys,
            retains: retains || (!is_deleted && waits_for_room(self.node, record, reason)),
            is_postponed: false,
            trace,
        }))
    }

    fn is_at_least_once(&self) -> bool {
        super::dead_letter_rules::is_at_least_once(self.handle, self.list.queue)
    }
}

/// Returns the keys by which a dead letter is routed. A dead-letter routing key replaces all of the message's own.
fn replace_keys(message: &mut Message, replacement: Option<&str>) -> Vec<Bytes> {
    if let Some(key) = replacement {
        message.flags.rekeyed = true;
        message.bcc_keys.clear();
        return vec![Bytes::copy_from_slice(key.as_bytes())];
    }
    let mut keys = routing_keys(
        message,
        RawProperties(message.properties.clone()).headers().as_ref(),
    );
    keys.extend(message.bcc_keys.iter().cloned());
    keys
}
