//! Reads a dead letter from the log, adds its history, and finds its target queues.

use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::RawProperties;
use leveret_base::{Clock, QueueId, SetId, WallClock};
use leveret_cluster::ReadError;
use leveret_queue::batch;
use leveret_queue::batch::{Message, PublishOptions};
use leveret_queue::set::{DeadLetter, KeyRole};
use leveret_topology::route::RouteInput;
use leveret_topology::{QueueRecord, TraceMode};

use crate::dead_letter::dead_letter_rules::{may_cycle, receive_history, target_of};
use crate::dead_letter::delayed_routing::DelayedRouter;
use crate::dead_letter::letter_route::LetterRoute;
use crate::node::Broker;
use crate::node::replies::{ADDRESS_PREFIX, ReplyMessage};
use crate::publish::context::ClientContext;
use crate::publish::message_keys::KeyUsage;
use crate::publish::own_messages::choose_partitions;
use crate::publish::publish_options::{message_group, partition_selector};
use crate::publish::routes::{group_by_set, switching_version};
use crate::publish::trace::message_trace;
use crate::rules::death::{DeadLetterProperties, Death, routing_keys};
use crate::rules::headers::with_annotations;

/// A dead letter that has been read and routed.
pub(crate) struct OutgoingLetter {
    pub message: Message,
    pub properties: RawProperties,
    pub exchange: Bytes,
    pub routing_key: Bytes,
    /// Whether this or an earlier dead-lettering replaced its routing key.
    pub rekeyed: bool,
    pub sets: Vec<(SetId, Vec<QueueId>)>,
    pub options: PublishOptions,
    pub keys: KeyUsage,
    /// Whether a target queue is being switched to another set.
    pub switching: bool,
    /// Whether it leaves a delayed exchange. It is then published once for each element of `sets`.
    pub is_after_delay: bool,
    /// For the trace, if it is traced.
    pub trace: Option<message_trace::TracedDeath>,
}

/// The result of reading and routing a dead letter.
pub(crate) enum Prepared {
    /// Nothing is left to publish.
    Discard,
    /// There is no queue for it.
    Unroutable,
    /// There is no queue for it in a copy of the topology that may be outdated.
    NeedsProof,
    /// It cannot be read now.
    Unreadable,
    /// Its broker set has not fetched it from the bucket yet.
    Tiered(Box<leveret_cluster::SetHandle>),
    /// A migration makes the publishers of a target queue wait.
    Postponed,
    /// Its [`LetterRoute`] needs another slice.
    Unfinished,
    Routed(Box<OutgoingLetter>),
}

/// Prepares dead letters for the worker in [`crate::dead_letter`].
pub(crate) struct LetterRouter<'a> {
    pub node: &'a Arc<Broker>,
    pub route: &'a mut LetterRoute,
    pub delayed: &'a DelayedRouter,
}

impl LetterRouter<'_> {
    /// Reads a dead letter and routes it. One for a direct reply-to address is sent through `context` at once.
    pub async fn prepare(
        &mut self,
        context: &mut ClientContext,
        set: SetId,
        record: &QueueRecord,
        letter: &DeadLetter,
    ) -> Prepared {
        let cluster = &self.node.cluster;
        let target = target_of(record, letter.reason);
        if target.is_none() && !self.route.may_drop {
            return Prepared::NeedsProof;
        }
        let (Some(target), Some(handle)) = (target, cluster.set(set)) else {
            return Prepared::Discard;
        };
        let position = letter.position;
        let payload = match handle
            .load(leveret_base::PositionRun::single(position))
            .await
        {
            Ok(payload) => payload,
            // No copy of the message exists any more.
            Err(ReadError::Gone | ReadError::Discarded) => return Prepared::Discard,
            Err(ReadError::Tiered) => return Prepared::Tiered(Box::new(handle.clone())),
            Err(error) if error.may_pass() => return self.unreadable(set, record, &error),
            Err(error) => return self.damaged(set, record, &error),
        };
        let mut message = match batch::message(&payload, position.slot()) {
            Ok(message) => message,
            Err(error) => return self.damaged(set, record, &error),
        };
        if record.is_delayed_queue() {
            return self
                .delayed
                .prepare(self.node, letter, self.route, record, message);
        }
        message.properties = with_annotations(
            message.properties,
            handle.annotations(letter.queue, position, 1).get(&position),
        );
        let now = WallClock.now();
        let death = Death {
            queue: &record.name,
            reason: letter.reason,
            now,
            receives: receive_history(
                record,
                letter.reason,
                batch::published_at(&payload, position.slot()),
            ),
        };
        let mut death_headers = DeadLetterProperties::record_death(&message, &death);
        let headers = RawProperties(message.properties.clone()).headers();
        let keys = match &target.routing_key {
            Some(key) => {
                message.flags.rekeyed = true;
                message.bcc_keys.clear();
                vec![Bytes::copy_from_slice(key.as_bytes())]
            }
            None => {
                let mut keys = routing_keys(&message, headers.as_ref());
                keys.extend(message.bcc_keys.iter().cloned());
                keys
            }
        };
        let exchange = target.exchange.to_string();
        let Some((found, sets, traces, (options, key_usage))) =
            self.find_targets(record, &exchange, &keys, &death_headers, letter)
        else {
            return Prepared::Unfinished;
        };
        let routing_key = keys.into_iter().next().unwrap_or_default();
        let exchange = Bytes::from(exchange);
        if exchange.is_empty() && routing_key.starts_with(ADDRESS_PREFIX) {
            let reply = ReplyMessage {
                address: &routing_key,
                routing_key: &routing_key,
                properties: &death_headers.properties.0,
                body: &[&message.body],
            };
            context.send_reply(&record.vhost, &reply);
            context.flush_commands();
            return Prepared::Discard;
        }
        if sets.is_empty() && !self.route.may_drop {
            return Prepared::NeedsProof;
        }
        let trace = message_trace::TracedDeath::new(
            self.node,
            record,
            (&mut message.flags, &mut death_headers.properties),
            traces,
            letter.reason,
            (&target.exchange, &routing_key),
            &sets,
        );
        if sets.is_empty() {
            trace.iter().for_each(|trace| trace.record(self.node));
            // A dead letter that would only cycle is dropped.
            return if found {
                Prepared::Discard
            } else {
                Prepared::Unroutable
            };
        }
        let targets = sets.iter().flat_map(|(_, queues)| queues.iter().copied());
        let switching = cluster
            .topology()
            .read(|topology| switching_version(topology, targets));
        Prepared::Routed(Box::new(OutgoingLetter {
            switching: switching.is_some(),
            is_after_delay: false,
            rekeyed: message.flags.rekeyed,
            options,
            keys: key_usage,
            message,
            properties: death_headers.properties,
            exchange,
            routing_key,
            sets,
            trace,
        }))
    }

    /// Handles a dead letter without an intact copy. An operator gets rid of it by deleting its queue.
    fn damaged(&self, set: SetId, record: &QueueRecord, error: &dyn std::fmt::Display) -> Prepared {
        let topology = self.node.topology();
        if topology.read(|topology| topology.deleted_queues().get(record.id).is_none()) {
            return self.unreadable(set, record, error);
        }
        tracing::error!(%set, queue = record.name, %error, "a damaged dead letter of a deleted queue was dropped");
        Prepared::Discard
    }

    fn unreadable(
        &self,
        set: SetId,
        record: &QueueRecord,
        error: &dyn std::fmt::Display,
    ) -> Prepared {
        tracing::error!(%set, queue = record.name, %error, "failed to read a dead letter; it will be retried");
        self.node.stats.unreadable.inc();
        Prepared::Unreadable
    }

    /// Routes a dead letter. Returns whether any queue matched, the targets that do not form a cycle, the trace mode, and the options
    /// of its publishes. Returns `None` if that needs another slice.
    fn find_targets(
        &mut self,
        record: &QueueRecord,
        exchange: &str,
        keys: &[Bytes],
        death_headers: &DeadLetterProperties,
        letter: &DeadLetter,
    ) -> Option<(
        bool,
        Vec<(SetId, Vec<QueueId>)>,
        TraceMode,
        (PublishOptions, KeyUsage),
    )> {
        let reason = letter.reason;
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        self.node.cluster.topology().read(|topology| {
            let input = RouteInput {
                vhost: &record.vhost,
                exchange: exchange.as_bytes(),
                keys: &keys,
                properties: &death_headers.properties,
                random: rand::random(),
            };
            let mut targets = self.route.advance(topology, &input)?;
            let found = !targets.is_empty();
            targets.retain(|target| {
                let name = topology
                    .queue_by_id(target.queue)
                    .map(|record| &*record.name);
                name.is_some_and(|name| {
                    may_cycle(record, reason) || !death_headers.would_cycle(name, reason)
                })
            });
            let traces = topology
                .router()
                .trace_mode(&record.vhost, exchange, &targets);
            let groups = topology.router().group_usage(&targets);
            let (properties, keys) = (
                &death_headers.properties,
                KeyUsage::of(topology, &input, &targets),
            );
            let (group, fair) = message_group(properties, groups);
            let mut options = PublishOptions {
                priority: properties.priority(),
                group,
                fair,
                ..PublishOptions::default()
            };
            keys.add_to(&mut options.identity, properties, KeyRole::Returning);
            choose_partitions(
                self.node,
                topology,
                &mut targets,
                (
                    partition_selector(&options.identity).unwrap_or(letter.id),
                    &options,
                ),
            );
            Some((found, group_by_set(&targets), traces, (options, keys)))
        })
    }
}
