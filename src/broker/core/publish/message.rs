//! The one path by which a client's message is routed, traced, counted and passed to the [`Publisher`](super::publisher::Publisher).

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use tokio::time::Instant;

use leveret_amqp::RawProperties;
use leveret_base::{BrokerError, ChannelId, Clock as _, Millis, QueueId, SetId, WallClock};
use leveret_client::{LinkOptions, PublishRequest};
use leveret_control::{Event, LeaseStatus};
use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};
use leveret_queue::set::{KeyRole, Refusal};
use leveret_trace::Uid;

use crate::node::replies::{ADDRESS_PREFIX, ReplyMessage};
use crate::observe::tally::Tally;
use crate::publish::confirms::ConfirmOutcome;
use crate::publish::context::ClientContext;
use crate::publish::outgoing::{Envelope, OwnedMessage, TransactionPublish};
use crate::publish::publish_options::{
    check_delay, link_identity, partition_selector, publish_options,
};
use crate::publish::publisher::ConfirmTicket;
use crate::publish::routes::{Route, RouteRequest, select_partitions, split_by};

/// A message that has passed admission. The fields are those of [`PublishRequest`].
pub(crate) struct MessageRef<'a, Part = Bytes> {
    pub exchange: &'a Bytes,
    pub routing_key: &'a Bytes,
    pub extra_keys: &'a [Bytes],
    pub bcc_count: usize,
    pub mandatory: bool,
    pub properties: &'a RawProperties,
    pub body: &'a [Part],
    pub size: usize,
    pub ttl_ms: Option<u64>,
    pub link: Option<&'a LinkOptions>,
}

impl<'a> From<&'a PublishRequest> for MessageRef<'a> {
    #[inline]
    fn from(publish: &'a PublishRequest) -> Self {
        Self {
            exchange: &publish.exchange,
            routing_key: &publish.routing_key,
            extra_keys: &publish.extra_keys,
            bcc_count: publish.bcc_count,
            mandatory: publish.mandatory,
            properties: &publish.properties,
            body: &publish.body.parts,
            size: publish.body.size,
            ttl_ms: publish.ttl_ms,
            link: publish.link.as_deref(),
        }
    }
}

impl<Part> MessageRef<'_, Part> {
    /// Returns the queue that the message goes to without routing.
    #[inline]
    fn direct_queue(&self) -> Option<&Bytes> {
        self.link?.queue.as_ref()
    }

    #[inline]
    fn reply_addresses(&self) -> impl Iterator<Item = &Bytes> {
        let keys = std::iter::once(self.routing_key).chain(self.extra_keys);
        keys.filter(|key| key.starts_with(ADDRESS_PREFIX))
    }

    /// Returns whether one of its routing keys looks like a direct reply-to address.
    #[inline]
    pub fn is_reply(&self) -> bool {
        self.exchange.is_empty() && self.link.is_none() && self.reply_addresses().next().is_some()
    }

    #[inline]
    fn bcc_keys(&self) -> &[Bytes] {
        &self.extra_keys[self.extra_keys.len() - self.bcc_count..]
    }

    #[inline]
    fn flags(&self, traced: bool) -> MessageFlags {
        let dead_lettered = self.link.is_some_and(|link| link.is_dead_letter);
        MessageFlags {
            traced,
            dead_lettered,
            ..MessageFlags::default()
        }
    }
}

impl<Part: AsRef<[u8]>> MessageRef<'_, Part> {
    pub fn body_slices(&self) -> Vec<&[u8]> {
        self.body.iter().map(AsRef::as_ref).collect()
    }
}

/// The stored form of one message, and the partitions that it goes to.
pub(crate) struct PublishPlan<'a> {
    route: &'a Route,
    options: PublishOptions,
    properties: Cow<'a, RawProperties>,
    /// Whether each target gets its queues' own delay. All queues of a target then have the same one.
    uses_queue_delays: bool,
    pub targets: Cow<'a, [(SetId, Vec<QueueId>)]>,
}

impl PublishPlan<'_> {
    /// Returns the options of the publish to one of its targets.
    #[inline]
    pub fn options_for(&self, properties: &RawProperties, queues: &[QueueId]) -> PublishOptions {
        let mut options = self.options;
        self.route
            .keys
            .select_cache(&mut options.identity, properties, queues);
        if self.uses_queue_delays {
            options.delay = queues
                .first()
                .and_then(|queue| self.route.limits.delay_of(*queue));
        }
        options
    }
}

impl ClientContext {
    /// Checks the permission to publish, and finds the message's queues. A queue for which the message is too large is left out. That is
    /// an error only if the publisher addressed the queue itself, so that one subscriber's limit does not affect the others.
    ///
    /// A delayed exchange holds a delayed message even if no queue is bound yet, unless `mandatory` returns the message to its publisher.
    #[inline]
    pub(crate) fn route<Part>(
        &mut self,
        message: &MessageRef<'_, Part>,
    ) -> Result<Arc<Route>, BrokerError> {
        let node = &self.caller.node;
        static DEFAULT_EXCHANGE: Bytes = Bytes::new();
        let (exchange, routing_key, more_keys) = match message.direct_queue() {
            Some(queue) => (&DEFAULT_EXCHANGE, queue, &[][..]),
            None => (message.exchange, message.routing_key, message.extra_keys),
        };
        let request = RouteRequest {
            vhost: &self.caller.vhost,
            user: &self.caller.user,
            exchange,
            routing_key,
            more_keys,
            ignores_holds: message.direct_queue().is_some(),
            properties: message.properties,
            // A message that moves with its queue was accepted before, so the queue's size limit does not apply.
            size: message.direct_queue().map_or(message.size, |_| 0),
        };
        let mut route = self.routes.find(node, &request)?;
        let is_delayed = message.direct_queue().is_none()
            && check_delay(message.properties, || WallClock.now())?;
        if is_delayed
            && !(message.mandatory && route.unroutable)
            && let Some(delayed) = route.delayed.clone()
        {
            route = delayed;
        }
        if let Some(error) = route.limits.size_error(message.size) {
            if message.exchange.is_empty() {
                return Err(error);
            }
            self.log_oversized(message.exchange, &error.text);
        }
        Ok(route)
    }

    /// Like [`Self::route`]. Returns `None` if the route needs a better lease than this.
    #[inline]
    pub(crate) fn route_under<Part>(
        &mut self,
        lease: LeaseStatus,
        message: &MessageRef<'_, Part>,
    ) -> Result<Option<Arc<Route>>, BrokerError> {
        self.publisher.require_queue(lease != LeaseStatus::Held);
        let route = self.route(message)?;
        let is_reply =
            || message.exchange.is_empty() && message.routing_key.starts_with(ADDRESS_PREFIX);
        let is_usable = lease == LeaseStatus::Held
            || (lease.serves_last_copy()
                && (!route.unroutable || is_reply())
                && !self
                    .caller
                    .node
                    .may_have_ended(lease, route.target_queues()));
        Ok(is_usable.then_some(route))
    }

    #[cold]
    fn log_oversized(&self, exchange: &[u8], why: &str) {
        if let Some(messages) = self.caller.node.oversized_logged.count(Instant::now()) {
            let (vhost, exchange) = (&*self.caller.vhost, &*String::from_utf8_lossy(exchange));
            tracing::warn!(
                vhost,
                exchange,
                messages,
                why,
                "a message was not routed to a bound queue"
            );
        }
    }

    /// Derives a message's options and selects its partitions.
    #[inline]
    pub(crate) fn plan<'a, Part>(
        &mut self,
        message: &MessageRef<'a, Part>,
        route: &'a Route,
    ) -> PublishPlan<'a> {
        let ttl = message.ttl_ms.map(Millis);
        let (mut options, mut properties) =
            publish_options(message.properties, ttl, route, || WallClock.now());
        let is_direct = message.direct_queue().is_some();
        if is_direct {
            // The message was ready in its source queue, so any delay has passed.
            (options.delay, properties) = (None, Cow::Borrowed(message.properties));
        }
        let mut key_role = self.key_role;
        if let Some(link) = message.link {
            if link.is_migrated {
                (options.identity.key, key_role) = (None, KeyRole::Returning);
            }
            options.identity = link_identity(options.identity.key, link.sequence);
        }
        route
            .keys
            .add_to(&mut options.identity, message.properties, key_role);
        let rotation = self.publisher.next_selector(!route.partitioned.is_empty());
        // An identity always selects the same partition, which is the only one that knows it.
        let rotation = partition_selector(&options.identity).unwrap_or(rotation);
        let mut targets = select_partitions(&route.sets, &route.partitioned, (rotation, &options));
        let uses_queue_delays =
            options.delay.is_none() && !is_direct && route.limits.delays(message.properties);
        if uses_queue_delays {
            targets = Cow::Owned(split_by(&targets, |queue| route.limits.delay_of(*queue)));
        }
        if options.identity.cached.is_some() {
            targets = Cow::Owned(split_by(&targets, |queue| route.keys.caches.get(queue)));
        }
        PublishPlan {
            route,
            options,
            properties,
            uses_queue_delays,
            targets,
        }
    }

    /// Appends a message to the outboxes of its broker sets, and returns whether it was routed. If the plan has targets, the outcome for
    /// `ticket` comes from [`Self::on_publish_event`].
    #[inline]
    pub(crate) fn append<Part: AsRef<[u8]>>(
        &mut self,
        channel: ChannelId,
        message: &MessageRef<'_, Part>,
        plan: &PublishPlan<'_>,
        ticket: Option<ConfirmTicket>,
    ) -> bool {
        let route = plan.route;
        // This follows the check of the write permission, which direct replies need too.
        let routed = self.reply_to_requester(message) || !route.unroutable;
        let uid = self.announce(channel, message, route, routed);
        if plan.targets.is_empty() {
            return routed;
        }
        let mut id_writer = std::mem::take(&mut self.trace_events.id_writer);
        let parts = MessageParts {
            flags: message.flags(uid.is_some()),
            exchange: message.exchange,
            routing_key: message.routing_key,
            bcc_keys: message.bcc_keys(),
            properties: match &uid {
                Some(uid) => id_writer.with_trace_id(&plan.properties, uid),
                None => &plan.properties.0,
            },
            body: message.body,
        };
        let ticket = ticket.map(|ticket| self.publisher.share(ticket, plan.targets.len()));
        for (set, queues) in &*plan.targets {
            let options = plan.options_for(message.properties, queues);
            let seq = self.store(*set, queues, options, &parts, ticket);
            if let Some((seq, uid)) = seq.zip(uid) {
                self.track_traced_publish(*set, seq, uid);
            }
        }
        self.trace_events.id_writer = id_writer;
        routed
    }

    /// Counts and traces a publish, and returns its ID in the message trace.
    #[inline]
    fn announce<Part: AsRef<[u8]>>(
        &mut self,
        channel: ChannelId,
        message: &MessageRef<'_, Part>,
        route: &Route,
        is_routed: bool,
    ) -> Option<Uid> {
        self.has_published = true;
        self.tally.record_routed(&route.meter, route.queues);
        if self.firehose_enabled() {
            self.firehose_publish(channel, message, route);
        }
        self.record_publish(channel, message, route, !is_routed)
    }

    /// Like [`Self::append`], but adds the publishes to a transaction's, and sends no direct reply. Returns the message's ID in the trace.
    pub(crate) fn add_to_commit(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
        plan: &PublishPlan<'_>,
        commit: &mut Vec<TransactionPublish>,
    ) -> Option<Uid> {
        let (message, route) = (MessageRef::from(publish), plan.route);
        let uid = self.announce(
            channel,
            &message,
            route,
            !route.unroutable || message.is_reply(),
        );
        let properties = match &uid {
            Some(uid) => RawProperties(Bytes::copy_from_slice(
                self.trace_events
                    .id_writer
                    .with_trace_id(&plan.properties, uid),
            )),
            None => RawProperties::clone(&plan.properties),
        };
        commit.extend(plan.targets.iter().map(|(set, queues)| {
            TransactionPublish {
                envelope: Envelope {
                    set: *set,
                    queues: queues.clone(),
                    held: route
                        .held
                        .iter()
                        .copied()
                        .filter(|(holding, _)| queues.contains(holding))
                        .collect(),
                    options: plan.options_for(message.properties, queues),
                },
                message: OwnedMessage {
                    flags: message.flags(uid.is_some()),
                    exchange: publish.exchange.clone(),
                    routing_key: publish.routing_key.clone(),
                    bcc_keys: message.bcc_keys().to_vec(),
                    properties: properties.clone(),
                    body: publish.body.parts.clone(),
                },
            }
        }));
        uid
    }

    /// Sends the message to any direct reply-to addresses among its routing keys. Returns whether there was one, even if its requester is
    /// gone.
    #[inline]
    pub(crate) fn reply_to_requester(
        &mut self,
        message: &MessageRef<'_, impl AsRef<[u8]>>,
    ) -> bool {
        if !message.is_reply() {
            return false;
        }
        let mut addresses: Vec<&Bytes> = message.reply_addresses().collect();
        addresses.sort_unstable();
        addresses.dedup();
        let mut replied = false;
        for address in addresses {
            let reply = ReplyMessage {
                address,
                routing_key: message.routing_key,
                properties: &message.properties.0,
                body: &message.body_slices(),
            };
            replied |= self.send_reply(&Arc::clone(&self.caller.vhost), &reply);
        }
        replied
    }

    /// Handles an event about the client's publishes, and reports the outcomes that it decides.
    #[inline]
    pub(crate) fn on_publish_event(
        &mut self,
        event: &Event,
        mut report: impl FnMut(&mut Tally, ConfirmOutcome),
    ) {
        match *event {
            Event::Refused(set, seq, why) if why != Refusal::Deleted => {
                self.record_refused(set, seq)
            }
            Event::Applied(set, seq) => self.forget_applied_publishes(set, seq),
            _ => {}
        }
        let (cluster, tally) = (&self.caller.node.cluster, &mut self.tally);
        self.publisher
            .handle(cluster, event, |outcome| report(tally, outcome));
    }

    /// Appends a message for queues of one broker set, and returns its sequence number in the pipe. Returns `None` if this node does not
    /// know the set.
    #[inline]
    pub(crate) fn store(
        &mut self,
        set: SetId,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_, impl AsRef<[u8]>>,
        ticket: Option<ConfirmTicket>,
    ) -> Option<u64> {
        let handle = self.caller.node.cluster.set(set)?;
        let seq = self
            .publisher
            .append((set, handle), queues, options, parts, ticket);
        self.mark_for_flush(set);
        Some(seq)
    }
}

/// A message to publish.
#[derive(Clone, Debug, Default)]
pub struct Publication<Body = Bytes> {
    /// The exchange.
    pub exchange: Bytes,
    /// The routing key.
    pub routing_key: Bytes,
    /// The message properties.
    pub properties: RawProperties,
    /// The message body.
    pub body: Body,
}
