//! Publishing: route, append to the outboxes, and later turn what was applied into confirms.

use std::sync::Arc;

use bytes::Bytes;

use leveret_amqp::{ProtocolError, ReplyCode};
use leveret_base::{ChannelId, Clock as _, HashMap, HashSet, Millis, QueueId, SetId, WallClock};
use leveret_queue::batch::{MessageFlags, MessageParts, PublishOptions};
use leveret_queue::set::Command;
use leveret_session::{ChannelAnswer, PublishRequest, PublishRun, Settlement};

use super::confirms::PendingConfirms;
use super::connection::{Connection, Posted};
use super::meters::Count;
use super::paused::Paused;
use super::receipt::EXCHANGE;
use super::replies::{ADDRESS_PREFIX, ReplyMessage};
use super::routes::{Route, Routed, Routes, with_parts};

use super::wishes::wishes;

const PUBLISH_METHOD: (u16, u16) = (60, 40);

/// What a connection keeps of its publishes.
#[derive(Default)]
pub(super) struct Publisher {
    pub confirms: PendingConfirms,
    pub routes: Routes,
    /// The request that waits for a queue to be switched to another set.
    pub paused: Option<Box<Paused>>,
    /// Channels whose transaction has a publish that was refused.
    pub tx_refused: HashSet<ChannelId>,
    /// Where the publishes of transactions go, in their order.
    pub tx_routes: HashMap<ChannelId, Vec<Arc<Route>>>,
    /// Counts publishes to queues that are spread over sets.
    pub rotation: u64,
    /// It has published: a full pipe holds back its socket.
    pub active: bool,
    /// Publishes since it last heard that some were applied.
    pub sent: u64,
    /// It sends many, in small writes. They would wait behind those that are under way, and do so in the socket for a moment: one
    /// read then takes them all.
    pub trickles: bool,
}

impl Connection {
    /// basic.publish outside a transaction, until one fails the channel.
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
        if publish.exchange == EXCHANGE.as_bytes() {
            return self.redeem(channel, publish).map(|()| None);
        }
        let route = self.route(publish);
        if let Some(version) = route.as_ref().ok().and_then(|route| self.waits_for(route)) {
            return Ok(Some(version));
        }
        self.received(channel, publish, publish.confirm.is_some());
        self.send(channel, publish, &*route?, publish.confirm, false);
        Ok(None)
    }

    /// A node that is shutting down does not wait for a switch.
    fn waits_for(&self, route: &Route) -> Option<u64> {
        route
            .switching
            .filter(|_| !self.node.supervisor.is_stopping())
    }

    /// As [`Self::publish_each`]. Where there is nothing to do but to store them in one set, they are routed once and appended under
    /// one lock.
    pub(super) fn publish_run(&mut self, channel: ChannelId, run: &PublishRun) {
        let method = &run.plain.method;
        let special = method.exchange == EXCHANGE.as_bytes()
            || method.routing_key.starts_with(ADDRESS_PREFIX)
            || self.is_traced();
        let first = run.each().next().filter(|_| !special);
        let route = first.and_then(|first| self.route(&first).ok());
        let to = route.as_deref().and_then(|route| {
            let (set, queues) = route.plain()?;
            Some((route, set, queues, self.node.cluster.set(set)?))
        });
        let Some((route, set, queues, handle)) = to else {
            return self.publish_each(channel, run.each());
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
                blind_keys: &[],
                properties: content.properties,
                body: &[content.body],
            };
            let pushed = append(queues, options, &parts);
            if let Some(first) = run.confirm {
                let (shared, tx) = (false, false);
                self.publisher
                    .confirms
                    .wait(set, pushed, channel, first + at, shared, tx);
            }
            self.tally
                .received(channel, content.body.len(), run.confirm.is_some());
            self.tally.through(&route.meter, route.queues);
        }
        drop(append);
        self.publisher.active = true;
        self.publisher.sent += run.plain.count;
        self.touch(set);
    }

    fn received(&mut self, channel: ChannelId, publish: &PublishRequest, confirmed: bool) {
        self.publisher.active = true;
        self.tally.received(channel, publish.body.size, confirmed);
    }

    /// Whether a publish would be let in.
    pub(super) fn check_publish(&mut self, channel: ChannelId, publish: &PublishRequest) {
        let answer = match self.route(publish) {
            Ok(route) => {
                if let Some(number) = publish.confirm {
                    self.keep_route(channel, number, route);
                }
                ChannelAnswer::Done
            }
            Err(error) => ChannelAnswer::Failed(error),
        };
        self.session.answer_channel(channel, answer);
    }

    /// Remembers where a publish of a transaction goes. What a transaction before left behind goes.
    fn keep_route(&mut self, channel: ChannelId, number: u64, route: Arc<Route>) {
        let routes = self.publisher.tx_routes.entry(channel).or_default();
        routes.truncate(usize::try_from(number).unwrap_or(usize::MAX));
        routes.push(route);
    }

    fn route(&mut self, publish: &PublishRequest) -> Result<Arc<Route>, ProtocolError> {
        let routed = Routed {
            vhost: &self.vhost,
            user: &self.user,
            exchange: &publish.exchange,
            routing_key: &publish.routing_key,
            more_keys: &publish.more_keys,
            properties: &publish.properties,
            meters: &self.node.meters,
        };
        self.publisher
            .routes
            .find(&self.node.cluster.topology, &routed)
    }

    /// Appends one message to the sets it goes to. `number`: who waits for its verdict.
    fn send(
        &mut self,
        channel: ChannelId,
        publish: &PublishRequest,
        route: &Route,
        number: Option<u64>,
        tx: bool,
    ) {
        self.tally.through(&route.meter, route.queues);
        // After the check of the right to publish, which replies need too.
        let replied = publish.exchange.is_empty() && self.reply_to_requester(publish);
        if route.nowhere && !replied {
            self.unroutable(channel, publish);
        }
        if self.is_traced() {
            self.trace_publish(channel, publish, route);
        }
        let uid = self.note_publish(channel, publish, route, route.nowhere && !replied);
        if route.sets.is_empty() && route.spread.is_empty() {
            self.accepted(channel, number, tx);
            return;
        }
        let seen = publish.more_keys.len() - publish.blind;
        let ttl = publish.ttl_ms.map(Millis);
        let (options, stored) = wishes(&publish.properties, ttl, route, || WallClock.now());
        let mut made = std::mem::take(&mut self.story.named);
        let properties = match &uid {
            Some(uid) => made.with(&stored, uid),
            None => &stored.0,
        };
        let parts = MessageParts {
            flags: MessageFlags {
                traced: uid.is_some(),
                ..MessageFlags::default()
            },
            exchange: &publish.exchange,
            routing_key: &publish.routing_key,
            blind_keys: &publish.more_keys[seen..],
            properties,
            body: &publish.body.parts,
        };
        self.publisher.rotation += u64::from(!route.spread.is_empty());
        // The part that took it before knows it.
        let turn = options
            .key
            .map_or(self.publisher.rotation, |key| key.name as u64);
        let sets = with_parts(&route.sets, &route.spread, turn);
        let shared = sets.len() > 1;
        if let (true, Some(number)) = (shared, number) {
            self.publisher.confirms.share(channel, number, sets.len());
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
                self.note_sent(*set, seq, uid);
            }
        }
        self.story.named = made;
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
                .wait(set, pushed, channel, number, shared, tx);
        }
        self.touch(set);
        self.publisher.sent += 1;
        Some(pushed.seq)
    }

    /// A publish that needs no queue's word is confirmed at once.
    fn accepted(&mut self, channel: ChannelId, number: Option<u64>, tx: bool) {
        if let (Some(number), false) = (number, tx) {
            self.tally.count(channel, Count::Confirm, 1);
            self.session.confirm(channel, number, false);
        }
    }

    fn unroutable(&mut self, channel: ChannelId, publish: &PublishRequest) {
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

    /// Whether it went, or would have gone, to a direct reply-to address.
    fn reply_to_requester(&mut self, publish: &PublishRequest) -> bool {
        let first = std::iter::once(&publish.routing_key);
        let mut addresses: Vec<&Bytes> = Vec::new();
        for key in first.chain(&publish.more_keys) {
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
            let (known, set) = node.send_reply(&self.mailbox, &self.vhost, &reply);
            replied |= known;
            if let Some(set) = set {
                self.touch(set);
            }
        }
        replied
    }

    /// A pipe of this connection has been applied up to `seq`.
    pub(super) fn applied(&mut self, set: SetId, seq: u64) {
        self.note_applied(set, seq);
        (self.publisher.sent, self.publisher.trickles) = (0, false);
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
                    tally.count(channel, Count::Confirm, numbers.end() - numbers.start() + 1);
                    session.confirm_run(channel, numbers);
                }
                (false, false) => {
                    tally.touch(channel);
                    numbers.for_each(|number| session.refuse(channel, number));
                }
            }
        });
    }

    /// tx.commit: everything goes in order, to where it was routed when it was published, and the answer waits for every
    /// set it went to.
    pub(super) fn commit(
        &mut self,
        channel: ChannelId,
        publishes: Vec<PublishRequest>,
        settlements: Vec<Settlement>,
    ) {
        let routes = self.publisher.tx_routes.get(&channel).into_iter().flatten();
        let routes: Vec<Route> = routes
            .map(|route| route.again(&self.node.cluster.topology))
            .collect();
        if let Some(version) = routes.iter().find_map(|route| self.waits_for(route)) {
            return self.pause(channel, publishes, Some(settlements), version);
        }
        self.publisher.tx_refused.remove(&channel);
        self.publisher.tx_routes.remove(&channel);
        for (number, (publish, route)) in publishes.iter().zip(routes).enumerate() {
            self.received(channel, publish, false);
            self.send(channel, publish, &route, Some(number as u64), true);
        }
        self.settle(settlements);
        // A command that changes nothing comes back once all before it is applied.
        let barrier = Command::Inspect {
            queue: QueueId(0),
            touch: false,
        };
        let sets = self.pushed.sets();
        let answers: Vec<_> = sets
            .filter_map(|set| self.node.cluster.set(set))
            .map(|handle| handle.asking(&barrier))
            .collect();
        self.task(async move {
            for answer in answers {
                if answer.answer().await.is_err() {
                    return None;
                }
            }
            Some(Posted::Committed(channel))
        });
    }

    pub(super) fn committed(&mut self, channel: ChannelId) {
        let answer = if self.publisher.tx_refused.remove(&channel) {
            let text = "partial tx completion";
            ChannelAnswer::Failed(ProtocolError::new(ReplyCode::PreconditionFailed, text))
        } else {
            ChannelAnswer::Done
        };
        self.session.answer_channel(channel, answer);
    }
}
