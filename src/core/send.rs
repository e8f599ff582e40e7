//! Publishes for a user who has no AMQP connection, and reports for each message whether it was confirmed.
//!
//! The messages of one call pass [admission](super::admission), are routed like any other, and are appended to their outboxes
//! together. Those that go to one broker set therefore share a log entry, and the caller waits once for all confirms.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use leveret_amqp::{ProtocolError, RawProperties, ReplyCode};
use leveret_base::{Clock, Millis, SetId, WallClock};
use leveret_cluster::{Event, Mailbox};
use leveret_queue::batch::{MessageFlags, MessageParts};
use leveret_queue::set::OriginalPublish;
use leveret_session::SessionConfig;
use leveret_session::admission::Admitted;

use super::admission::MessageOrigin;
use super::direct::{DirectClient, PublishFailure};
use super::meters::{MessageCounter, MessageCounts};
use super::node::Broker;
use super::publish_options::publish_options;
use super::routes::{Route, RouteCache, RouteRequest, select_partitions};
use super::traced_publishes::add_trace_id;

pub(super) const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
/// The confirm timeout for clients whose requests may take a minute. It allows time for a leader election.
pub const LONG_CONFIRM_TIMEOUT: Duration = Duration::from_secs(20);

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

/// A publish command in flight: its publication's index, its broker set and its sequence number in the pipe.
struct SentCommand {
    publication_index: usize,
    set: SetId,
    seq: u64,
}

/// The result of an attempt to append a message.
enum Appended {
    /// The message was appended, or is unroutable.
    Done { routed: bool },
    /// Nothing was appended.
    Blocked(BlockReason),
}

/// The reason for which a message has to wait.
#[derive(Clone, Copy)]
enum BlockReason {
    /// The outbox of this broker set is full.
    Full(SetId),
    /// In this version of the topology, a target queue is being switched to another broker set.
    Switching(u64),
}

/// Publications that are waiting for their confirms. Dropping this withdraws those that are still unconfirmed.
#[must_use]
pub struct PendingPublishes {
    node: Arc<Broker>,
    deadline: Instant,
    mailbox: Arc<Mailbox>,
    sent: Vec<SentCommand>,
    results: Vec<Result<bool, PublishFailure>>,
}

impl PendingPublishes {
    /// Waits for the confirms until the deadline, and returns for each message whether it was routed. `on_duplicate` is called for each
    /// message that a queue with message groups recognised as a duplicate, with the identity of the original.
    pub async fn confirmed(
        mut self,
        mut on_duplicate: impl FnMut(usize, OriginalPublish) + Send,
    ) -> Vec<Result<bool, PublishFailure>> {
        let confirmed = confirmed(
            &self.mailbox,
            &mut self.sent,
            &mut self.results,
            &mut on_duplicate,
        );
        if timeout_at(self.deadline, confirmed).await.is_err() {
            let text = format!(
                "The message was not confirmed in time: {}. It may or may not have been published.",
                self.node.stall_cause()
            );
            for sent in &self.sent {
                self.results[sent.publication_index] = Err(PublishFailure::Timeout(text.clone()));
            }
        }
        std::mem::take(&mut self.results)
    }
}

impl Drop for PendingPublishes {
    fn drop(&mut self) {
        for set_commands in self.sent.chunk_by(|one, next| one.set == next.set) {
            if let Some(handle) = self.node.cluster.set(set_commands[0].set) {
                handle
                    .outbox()
                    .abandon(set_commands.iter().map(|sent| sent.seq));
            }
        }
    }
}

impl DirectClient {
    /// Publishes a message and waits for its confirm. Returns whether it was routed.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn publish(
        &self,
        exchange: &Bytes,
        routing_key: &Bytes,
        properties: &RawProperties,
        body: Bytes,
    ) -> Result<bool, PublishFailure> {
        let publication = Publication {
            exchange: exchange.clone(),
            routing_key: routing_key.clone(),
            properties: properties.clone(),
            body,
        };
        self.publish_one(MessageOrigin::Client, publication, CONFIRM_TIMEOUT)
            .await
    }

    /// Publishes one message and waits at most `wait` for its confirm. Returns whether it was routed.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn publish_one(
        &self,
        origin: MessageOrigin,
        publication: Publication,
        wait: Duration,
    ) -> Result<bool, PublishFailure> {
        let pending = self.send(origin, &[publication], wait).await?;
        let mut results = pending.confirmed(|_, _| {}).await;
        results.pop().unwrap_or(Ok(false))
    }

    /// Publishes messages together and waits at most `wait` for their confirms. Returns for each, in order, whether it was routed.
    pub async fn publish_all(
        &self,
        origin: MessageOrigin,
        publications: &[Publication],
        wait: Duration,
    ) -> Vec<Result<bool, PublishFailure>> {
        match self.send(origin, publications, wait).await {
            Ok(pending) => pending.confirmed(|_, _| {}).await,
            Err(error) => vec![Err(error.into()); publications.len()],
        }
    }

    /// Admits the messages and appends them to their outboxes, after which the caller need not keep them. `wait` covers both the wait for
    /// outbox space and the wait for confirms.
    ///
    /// # Errors
    /// 506 if an alarm or a full outbox kept all of the messages out. Errors for single messages come from [`PendingPublishes::confirmed`].
    pub async fn send(
        &self,
        origin: MessageOrigin,
        publications: &[Publication<impl AsRef<[u8]>>],
        wait: Duration,
    ) -> Result<PendingPublishes, ProtocolError> {
        self.check_alarms(origin)?;
        let mut pending = PendingPublishes {
            node: Arc::clone(&self.0.node),
            deadline: Instant::now() + wait,
            mailbox: Arc::default(),
            sent: Vec::with_capacity(publications.len()),
            results: Vec::with_capacity(publications.len()),
        };
        let mut routes = RouteCache::default();
        while let Some(reason) = self.append_all(origin, publications, &mut routes, &mut pending) {
            let waited = match reason {
                BlockReason::Full(set) => {
                    let sizes = publications
                        .iter()
                        .map(|one| one.body.as_ref().len() + one.properties.0.len());
                    let bytes = sizes.sum();
                    self.wait_for_space(origin, set, bytes, pending.deadline)
                        .await
                }
                BlockReason::Switching(version) => {
                    self.wait_for_switch(version, pending.deadline).await
                }
            };
            match waited {
                Ok(()) => {}
                Err(error) if pending.sent.is_empty() => return Err(error),
                // All later messages are refused too, so that none overtakes this one.
                Err(error) => pending
                    .results
                    .resize(publications.len(), Err(error.into())),
            }
        }
        let accepted = publications
            .iter()
            .zip(&pending.results)
            .filter(|(_, answer)| answer.is_ok());
        self.count_received(accepted.map(|(publication, _)| publication.body.as_ref().len()));
        Ok(pending)
    }

    async fn wait_for_switch(&self, version: u64, deadline: Instant) -> Result<(), ProtocolError> {
        let switched = self.0.node.cluster.topology.changed_since(version);
        timeout_at(deadline, switched).await.map_err(|_| {
            let text = "The message was not published, because its queue is being moved to another broker set. Try again.";
            ProtocolError::new(ReplyCode::ResourceError, text)
        })
    }

    /// Appends the messages that have no result yet. Stops at the first that has to wait, and returns the reason.
    fn append_all(
        &self,
        origin: MessageOrigin,
        publications: &[Publication<impl AsRef<[u8]>>],
        routes: &mut RouteCache,
        pending: &mut PendingPublishes,
    ) -> Option<BlockReason> {
        let (access, mut blocked) = (self.0.node.access.load(), None);
        let _publishing = self.0.node.cluster.topology.publishing();
        for publication in &publications[pending.results.len()..] {
            match self.append(origin, &access.session, routes, publication, pending) {
                Ok(Appended::Done { routed }) => pending.results.push(Ok(routed)),
                Ok(Appended::Blocked(reason)) => {
                    blocked = Some(reason);
                    break;
                }
                Err(error) => pending.results.push(Err(error.into())),
            }
        }
        let mut sets: Vec<SetId> = pending.sent.iter().map(|sent| sent.set).collect();
        sets.sort_unstable();
        sets.dedup();
        if let Some(BlockReason::Full(set)) = blocked {
            sets.push(set);
        }
        for set in sets {
            if let Ok(handle) = self.0.set(set) {
                handle.kick();
            }
        }
        blocked
    }

    /// Checks and routes one message, and appends it to the outboxes of all its broker sets or of none.
    fn append(
        &self,
        origin: MessageOrigin,
        session: &SessionConfig,
        routes: &mut RouteCache,
        publication: &Publication<impl AsRef<[u8]>>,
        pending: &mut PendingPublishes,
    ) -> Result<Appended, ProtocolError> {
        let Publication {
            exchange,
            routing_key,
            properties,
            body,
        } = publication;
        let size = body.as_ref().len();
        let Admitted {
            ttl_ms,
            extra_keys: more_keys,
            bcc_count: blind,
        } = self.check_message(origin, session, properties, size)?;
        let blind_keys = &more_keys[more_keys.len() - blind..];
        let (stamps, node) = (session.stamps, &session.node_name);
        let rewritten = stamps.rewrites_publishes() || properties.header(b"BCC").is_some();
        let rewritten = rewritten
            .then(|| stamps.on_publish(properties.without_header(b"BCC"), node, WallClock.now()));
        let properties = rewritten.as_ref().unwrap_or(properties);
        let routed = RouteRequest {
            vhost: &self.0.vhost,
            user: &self.0.user,
            exchange,
            routing_key,
            more_keys: &more_keys,
            properties,
            meters: &self.0.node.meters,
        };
        let route = routes.find(&self.0.node.cluster.topology, &routed)?;
        if let Some(version) = route.switching {
            return Ok(Appended::Blocked(BlockReason::Switching(version)));
        }
        let (options, stored) =
            publish_options(properties, ttl_ms.map(Millis), &route, || WallClock.now());
        let rotation = match options.key {
            Some(key) => key.name as u64,
            None if route.partitioned.is_empty() => 0,
            None => rand::random(),
        };
        let targets = select_partitions(&route.sets, &route.partitioned, rotation);
        for (set, _) in &*targets {
            // Once part of a batch is in an outbox, the rest is appended even if the outbox is full.
            let already_started = || pending.sent.iter().any(|sent| sent.set == *set);
            if !self.0.set(*set)?.outbox().has_room() && !already_started() {
                return Ok(Appended::Blocked(BlockReason::Full(*set)));
            }
        }
        self.count_routed(&route);
        let uid = self.record_publish(&route, (exchange, routing_key), properties, size);
        if route.sets.is_empty() && route.partitioned.is_empty() {
            return Ok(Appended::Done { routed: false });
        }
        let mut buffer = Vec::new();
        let properties = match &uid {
            Some(uid) => add_trace_id(&stored, uid, &mut buffer),
            None => &stored.0,
        };
        let parts = MessageParts {
            flags: MessageFlags {
                traced: uid.is_some(),
                ..MessageFlags::default()
            },
            exchange,
            routing_key,
            bcc_keys: blind_keys,
            properties,
            body: std::slice::from_ref(body),
        };
        for (set, queues) in &*targets {
            let pushed = self
                .0
                .set(*set)?
                .publish(&pending.mailbox, queues, options, &parts);
            pending.sent.push(SentCommand {
                publication_index: pending.results.len(),
                set: *set,
                seq: pushed.seq,
            });
        }
        Ok(Appended::Done {
            routed: !route.unroutable,
        })
    }

    fn count_received(&self, sizes: impl Iterator<Item = usize>) {
        let (node, mut counts) = (&self.0.node, MessageCounts::default());
        // A local histogram, which is added to the node's when it is dropped.
        let observed = node.stats.message_size.local();
        for size in sizes {
            observed.observe(size as f64);
            counts.add(MessageCounter::Publish, 1);
        }
        if !counts.is_zero() {
            node.stats
                .received
                .inc_by(counts.get(MessageCounter::Publish));
            node.meters.vhost(&self.0.vhost).counts.add(&counts);
        }
    }

    fn count_routed(&self, route: &Route) {
        let stats = &self.0.node.stats;
        route.meter.add([1, route.queues, 0, 0]);
        if route.queues > 0 {
            stats.routed.inc();
            stats.enqueued.inc_by(route.queues);
        }
    }
}

/// Waits until every broker set has applied its commands, and marks refused publications as nacked.
async fn confirmed(
    mailbox: &Mailbox,
    sent: &mut Vec<SentCommand>,
    results: &mut [Result<bool, PublishFailure>],
    on_duplicate: &mut (impl FnMut(usize, OriginalPublish) + Send),
) {
    let mut events = Vec::new();
    while !sent.is_empty() {
        mailbox.ready().await;
        mailbox.take(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Refused(set, seq) => {
                    let commands = sent
                        .iter()
                        .filter(|sent| sent.set == set && sent.seq == seq);
                    commands.for_each(|sent| {
                        results[sent.publication_index] = Err(PublishFailure::Nack)
                    });
                }
                Event::Duplicate(set, seq, first) => {
                    let commands = sent
                        .iter()
                        .filter(|sent| sent.set == set && sent.seq == seq);
                    commands.for_each(|sent| on_duplicate(sent.publication_index, first));
                }
                Event::OutcomeUnknown(set, seq) => {
                    let commands = sent
                        .iter()
                        .filter(|sent| sent.set == set && sent.seq <= seq);
                    commands.for_each(|sent| {
                        results[sent.publication_index] = Err(PublishFailure::Nack)
                    });
                }
                Event::Applied(set, seq) => sent.retain(|sent| sent.set != set || sent.seq > seq),
                _ => {}
            }
        }
    }
}
