//! Publishing: routes messages, appends them to the outboxes, and sends confirms once they have been applied.

use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::{ChannelId, Clock as _, HashMap, HashSet, Millis, QueueId, SetId, WallClock};
use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};
use leveret_queue::set::Command;
use leveret_session::{ChannelAnswer, PublishRequest, PublishRun, Settlement};

use super::confirms::PendingConfirms;
use super::connection::{Connection, Posted};
use super::meters::MessageCounter;
use super::paused::PausedRequest;
use super::receipt::RECEIPTS_EXCHANGE;
use super::replies::{ADDRESS_PREFIX, ReplyMessage};
use super::routes::{Route, RouteCache, RouteRequest, select_partitions};

use super::publish_options::publish_options;

const PUBLISH_METHOD: (u16, u16) = (60, 40);

/// The publishing state of one connection.
#[derive(Default)]
pub(super) struct PublisherState {
    pub confirms: PendingConfirms,
    pub routes: RouteCache,
    /// The request that is waiting for a queue to be switched to another broker set.
    pub paused: Option<Box<PausedRequest>>,
    /// Channels whose current transaction contains a refused publish.
    pub tx_refused: HashSet<ChannelId>,
    /// The routes of the publishes in each channel's transaction, in publish order.
    pub tx_routes: HashMap<ChannelId, Vec<Arc<Route>>>,
    /// Counts publishes to partitioned queues, to rotate over their partitions.
    pub rotation: u64,
    /// Whether the connection has published. If so, a full pipe stops its socket from being read.
    pub active: bool,
    /// The number of publishes since the connection was last notified of applied ones.
    pub sent: u64,
    /// Whether the client sends many publishes in small writes. They would wait behind those in flight anyway, so they are left in the
    /// socket briefly and then taken in one read.
    pub sends_small_writes: bool,
}

impl Connection {
    /// Handles `basic.publish` requests outside a transaction, stopping at the first one that fails the channel.
    pub(super) fn publish_each(
        &mut self,
        channel: ChannelId,
        publishes: impl IntoIterator<Item = PublishRequest>,
    ) {
        let mut publishes = publishes.into_iter();
        while let Some(publish) = publishes.next() {
            match self.publish(channel, &publish) {
                Ok(None) => {}
                Ok(Some(version)) => {
                    let rest = std::iter::once(publish).chain(publishes);
                    return self.pause(channel, rest.collect(), None, version);
                }
                Err(error) => return self.session.fail_channel(channel, error, PUBLISH_METHOD),
            }
        }
    }

    /// Publishes one message. If it has to wait instead, returns [`Route::switching`].
    fn publish(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
    ) -> Result<Option<u64>, ProtocolError> {
        if publish.exchange == RECEIPTS_EXCHANGE.as_bytes() {
            return self.publish_receipt(channel, publish).map(|()| None);
        }
        let route = self.route(publish);
        if let Some(version) = route
            .as_ref()
            .ok()
            .and_then(|route| self.pending_switch(route))
        {
            return Ok(Some(version));
        }
        self.count_received(channel, publish, publish.confirm.is_some());
        self.send_to_sets(channel, publish, &*route?, publish.confirm, false);
        Ok(None)
    }

    /// A node that is shutting down does not wait for a switch.
    fn pending_switch(&self, route: &Route) -> Option<u64> {
        route
            .switching
            .filter(|_| !self.node.supervisor.is_stopping())
    }

    /// Like [`Self::publish_each`]. If the messages only need to be stored in one broker set, they are routed once and appended under one
    /// lock.
    pub(super) fn publish_run(&mut self, channel: ChannelId, run: &PublishRun) {
        let method = &run.plain.method;
        let special = method.exchange == RECEIPTS_EXCHANGE.as_bytes()
            || method.routing_key.starts_with(ADDRESS_PREFIX)
            || self.firehose_enabled();
        let first = run.requests().next().filter(|_| !special);
        let route = first.and_then(|first| self.route(&first).ok());
        let target = route.as_deref().and_then(|route| {
            let (set, queues) = route.simple_target()?;
            Some((route, set, queues, self.node.cluster.set(set)?))
        });
        let Some((route, set, queues, handle)) = target else {
            return self.publish_each(channel, run.requests());
        };
        let mut append = handle.outbox().publishing(&self.mailbox);
        for (content, at) in run.plain.contents().zip(0..) {
            let options = PublishOptions {
                priority: content.priority(),
                ..PublishOptions::default()
            };
            let parts = MessageParts {
                flags: MessageFlags::default(),
                exchange: &method.exchange,
                routing_key: &method.routing_key,
                bcc_keys: &[],
                properties: content.properties,
                body: &[content.body],
            };
            let pushed = append(queues, options, &parts);
            if let Some(first) = run.confirm {
                let (shared, tx) = (false, false);
                self.publisher
                    .confirms
                    .add(set, pushed, channel, first + at, shared, tx);
            }
            self.tally
                .received(channel, content.body.len(), run.confirm.is_some());
            self.tally.record_routed(&route.meter, route.queues);
        }
        drop(append);
        self.publisher.active = true;
        self.publisher.sent += run.plain.count;
        self.mark_for_flush(set);
    }

    fn count_received(&mut self, channel: ChannelId, publish: &PublishRequest, confirmed: bool) {
        self.publisher.active = true;
        self.tally.received(channel, publish.body.size, confirmed);
    }

    /// Checks whether a transactional publish would be accepted, and remembers its route.
    pub(super) fn check_publish(&mut self, channel: ChannelId, publish: &PublishRequest) {
        let answer = match self.route(publish) {
            Ok(route) => {
                if let Some(number) = publish.confirm {
                    self.remember_tx_route(channel, number, route);
                }
                ChannelAnswer::Done
            }
            Err(error) => ChannelAnswer::Failed(error),
        };
        self.session.answer_channel(channel, answer);
    }

    /// Remembers the route of a transactional publish. Discards any routes left over from an earlier transaction.
    fn remember_tx_route(&mut self, channel: ChannelId, number: u64, route: Arc<Route>) {
        let routes = self.publisher.tx_routes.entry(channel).or_default();
        routes.truncate(usize::try_from(number).unwrap_or(usize::MAX));
        routes.push(route);
    }

    fn route(&mut self, publish: &PublishRequest) -> Result<Arc<Route>, ProtocolError> {
        let routed = RouteRequest {
            vhost: &self.vhost,
            user: &self.user,
            exchange: &publish.exchange,
            routing_key: &publish.routing_key,
            more_keys: &publish.extra_keys,
            properties: &publish.properties,
            meters: &self.node.meters,
        };
        self.publisher
            .routes
            .find(&self.node.cluster.topology, &routed)
    }

    /// Appends one message to the broker sets on its route. `number` identifies the publish if a confirm or a commit waits for its result.
    fn send_to_sets(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
        route: &Route,
        number: Option<u64>,
        tx: bool,
    ) {
        self.tally.record_routed(&route.meter, route.queues);
        // This follows the check of the write permission, which direct replies need too.
        let replied = publish.exchange.is_empty() && self.reply_to_requester(publish);
        if route.unroutable && !replied {
            self.handle_unroutable(channel, publish);
        }
        if self.firehose_enabled() {
            self.firehose_publish(channel, publish, route);
        }
        let uid = self.record_publish(channel, publish, route, route.unroutable && !replied);
        if route.sets.is_empty() && route.partitioned.is_empty() {
            self.confirm_immediately(channel, number, tx);
            return;
        }
        let visible_keys = publish.extra_keys.len() - publish.bcc_count;
        let ttl = publish.ttl_ms.map(Millis);
        let (options, stored) =
            publish_options(&publish.properties, ttl, route, || WallClock.now());
        let mut id_writer = std::mem::take(&mut self.trace_events.id_writer);
        let properties = match &uid {
            Some(uid) => id_writer.with_trace_id(&stored, uid),
            None => &stored.0,
        };
        let parts = MessageParts {
            flags: MessageFlags {
                traced: uid.is_some(),
                ..MessageFlags::default()
            },
            exchange: &publish.exchange,
            routing_key: &publish.routing_key,
            bcc_keys: &publish.extra_keys[visible_keys..],
            properties,
            body: &publish.body.parts,
        };
        self.publisher.rotation += u64::from(!route.partitioned.is_empty());
        // A deduplication key always selects the same partition, which is the only one that knows the key.
        let rotation = options
            .key
            .map_or(self.publisher.rotation, |key| key.name as u64);
        let sets = select_partitions(&route.sets, &route.partitioned, rotation);
        let shared = sets.len() > 1;
        if let (true, Some(number)) = (shared, number) {
            self.publisher
                .confirms
                .expect_sets(channel, number, sets.len());
        }
        for (set, queues) in &*sets {
            let seq = self.append(
                *set,
                queues,
                options,
                &parts,
                channel,
                number.map(|n| (n, shared, tx)),
            );
            if let (Some(uid), Some(seq)) = (uid, seq) {
                self.track_traced_publish(*set, seq, uid);
            }
        }
        self.trace_events.id_writer = id_writer;
    }

    fn append(
        &mut self,
        set: SetId,
        queues: &[QueueId],
        options: PublishOptions,
        parts: &MessageParts<'_>,
        channel: ChannelId,
        wait: Option<(u64, bool, bool)>,
    ) -> Option<u64> {
        let handle = self.node.cluster.set(set)?;
        let pushed = handle.publish(&self.mailbox, queues, options, parts);
        if let Some((number, shared, tx)) = wait {
            self.publisher
                .confirms
                .add(set, pushed, channel, number, shared, tx);
        }
        self.mark_for_flush(set);
        self.publisher.sent += 1;
        Some(pushed.seq)
    }

    /// Confirms a publish immediately, because no queue has to accept it.
    fn confirm_immediately(&mut self, channel: ChannelId, number: Option<u64>, tx: bool) {
        if let (Some(number), false) = (number, tx) {
            self.tally.count(channel, MessageCounter::Confirm, 1);
            self.session.confirm(channel, number, false);
        }
    }

    fn handle_unroutable(&mut self, channel: ChannelId, publish: &PublishRequest) {
        self.tally.unroutable(channel, publish.mandatory);
        if !publish.mandatory {
            return;
        }
        let body = Bytes::from(publish.body.parts.concat());
        self.session.return_message(
            channel,
            ReplyCode::NoRoute.code(),
            ReplyCode::NoRoute.name(),
            &publish.exchange,
            &publish.routing_key,
            &publish.properties.0,
            &body,
        );
    }

    /// Sends the message to any direct reply-to addresses among its routing keys. Returns whether there was one, even if its requester is
    /// gone.
    fn reply_to_requester(&mut self, publish: &PublishRequest) -> bool {
        let first = std::iter::once(&publish.routing_key);
        let mut addresses: Vec<&Bytes> = Vec::new();
        for key in first.chain(&publish.extra_keys) {
            if key.starts_with(ADDRESS_PREFIX) && !addresses.contains(&key) {
                addresses.push(key);
            }
        }
        let mut replied = false;
        for address in addresses {
            let reply = ReplyMessage {
                address,
                routing_key: &publish.routing_key,
                properties: &publish.properties.0,
                body: &publish.body.parts,
            };
            let node = Arc::clone(&self.node);
            let (is_reply_address, set) = node.send_reply(&self.mailbox, &self.vhost, &reply);
            replied |= is_reply_address;
            if let Some(set) = set {
                self.mark_for_flush(set);
            }
        }
        replied
    }

    /// Sends the confirms that are due now that the pipe to `set` has been applied up to `seq`.
    pub(super) fn on_pipe_applied(&mut self, set: SetId, seq: u64) {
        self.forget_applied_publishes(set, seq);
        (self.publisher.sent, self.publisher.sends_small_writes) = (0, false);
        let (session, tally, refused) = (
            &mut self.session,
            &mut self.tally,
            &mut self.publisher.tx_refused,
        );
        self.publisher.confirms.applied(set, seq, |verdict| {
            let (channel, numbers) = (verdict.channel, verdict.numbers);
            match (verdict.tx, verdict.accepted) {
                (true, true) => {}
                (true, false) => {
                    refused.insert(channel);
                }
                (false, true) => {
                    tally.count(
                        channel,
                        MessageCounter::Confirm,
                        numbers.end() - numbers.start() + 1,
                    );
                    session.confirm_run(channel, numbers);
                }
                (false, false) => {
                    tally.touch(channel);
                    numbers.for_each(|number| session.nack_publish(channel, number));
                }
            }
        });
    }

    /// Handles `tx.commit`. Sends all messages in order along the routes chosen when they were published, and replies once every broker set
    /// involved has applied them.
    pub(super) fn commit(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    ) {
        let routes = self.publisher.tx_routes.get(&channel).into_iter().flatten();
        let routes: Vec<Route> = routes
            .map(|route| route.with_current_placement(&self.node.cluster.topology))
            .collect();
        if let Some(version) = routes.iter().find_map(|route| self.pending_switch(route)) {
            return self.pause(channel, publishes, Some(settlements), version);
        }
        self.publisher.tx_refused.remove(&channel);
        self.publisher.tx_routes.remove(&channel);
        for (number, (publish, route)) in publishes.iter().zip(routes).enumerate() {
            self.count_received(channel, publish, false);
            self.send_to_sets(channel, publish, &route, Some(number as u64), true);
        }
        self.settle(settlements);
        // A no-op command serves as a barrier: its reply arrives once all earlier commands are applied.
        let barrier = Command::Inspect {
            queue: QueueId(0),
            touch: false,
        };
        let sets = self.pushed.sets();
        let answers: Vec<_> = sets
            .filter_map(|set| self.node.cluster.set(set))
            .map(|handle| handle.send_request(&barrier))
            .collect();
        self.spawn_task(async move {
            for answer in answers {
                if answer.reply().await.is_err() {
                    return None;
                }
            }
            Some(Posted::Committed(channel))
        });
    }

    pub(super) fn finish_commit(&mut self, channel: ChannelId) {
        let answer = if self.publisher.tx_refused.remove(&channel) {
            let text = "partial tx completion";
            ChannelAnswer::Failed(ProtocolError::new(ReplyCode::PreconditionFailed, text))
        } else {
            ChannelAnswer::Done
        };
        self.session.answer_channel(channel, answer);
    }
}
