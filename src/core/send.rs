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
use leveret_queue::set::First;
use leveret_session::SessionConfig;
use leveret_session::admission::Admitted;

use super::admission::MessageOrigin;
use super::direct::{Direct, Refused};
use super::meters::{Count, Counts};
use super::node::Node;
use super::published::named;
use super::routes::{Route, Routed, Routes, with_parts};
use super::wishes::wishes;

pub(super) const CONFIRM_WAIT: Duration = Duration::from_secs(5);
/// The same for programs whose request may take a minute: a set may be looking for a leader.
pub const PATIENT_WAIT: Duration = Duration::from_secs(20);

/// A message that is to be published.
#[derive(Clone, Debug, Default)]
pub struct Publication<Body = Bytes> {
    /// Where.
    pub exchange: Bytes,
    /// With which key.
    pub routing_key: Bytes,
    /// Its properties.
    pub properties: RawProperties,
    /// Its body.
    pub body: Body,
}

/// A command under way: of which publication, to which set, as which of its pipe.
struct Sent {
    of: usize,
    set: SetId,
    seq: u64,
}

/// The result of an attempt to append a message.
enum Appended {
    /// The message is on its way, or no queue takes it.
    Done { routed: bool },
    /// Nothing was appended.
    Blocked(Obstacle),
}

/// The reason for which a message has to wait.
#[derive(Clone, Copy)]
enum Obstacle {
    /// The outbox of this set is full.
    Full(SetId),
    /// In this version of the topology, one of its queues is being switched to another set.
    Switching(u64),
}

/// Publications whose confirms are still to come. Those that are unconfirmed when this is dropped are withdrawn.
#[must_use]
pub struct Sending {
    node: Arc<Node>,
    deadline: Instant,
    mailbox: Arc<Mailbox>,
    sent: Vec<Sent>,
    answers: Vec<Result<bool, Refused>>,
}

impl Sending {
    /// Waits for the confirms until the deadline, and returns for each message whether it was routed. `repeats` is called for each
    /// message that a queue with message groups recognised as a duplicate, with the identity of the original.
    pub async fn confirmed(
        mut self,
        mut repeats: impl FnMut(usize, First) + Send,
    ) -> Vec<Result<bool, Refused>> {
        let confirmed = confirmed(
            &self.mailbox,
            &mut self.sent,
            &mut self.answers,
            &mut repeats,
        );
        if timeout_at(self.deadline, confirmed).await.is_err() {
            let text = format!(
                "The message was not confirmed in time: {}. It may or may not have been published.",
                self.node.stall_cause()
            );
            for sent in &self.sent {
                self.answers[sent.of] = Err(Refused::Timeout(text.clone()));
            }
        }
        std::mem::take(&mut self.answers)
    }
}

impl Drop for Sending {
    fn drop(&mut self) {
        for of_set in self.sent.chunk_by(|one, next| one.set == next.set) {
            if let Some(handle) = self.node.cluster.set(of_set[0].set) {
                handle.outbox().abandon(of_set.iter().map(|sent| sent.seq));
            }
        }
    }
}

impl Direct {
    /// Publishes and waits for the confirm; whether it was routed.
    ///
    /// # Errors
    /// [`Refused`].
    pub async fn publish(
        &self,
        exchange: &Bytes,
        routing_key: &Bytes,
        properties: &RawProperties,
        body: Bytes,
    ) -> Result<bool, Refused> {
        let publication = Publication {
            exchange: exchange.clone(),
            routing_key: routing_key.clone(),
            properties: properties.clone(),
            body,
        };
        self.publish_one(MessageOrigin::Client, publication, CONFIRM_WAIT)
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
    ) -> Result<bool, Refused> {
        let sending = self.send(origin, &[publication], wait).await?;
        let mut answers = sending.confirmed(|_, _| {}).await;
        answers.pop().unwrap_or(Ok(false))
    }

    /// Publishes messages together and waits at most `wait` for their confirms. Returns for each, in order, whether it was routed.
    pub async fn publish_all(
        &self,
        origin: MessageOrigin,
        publications: &[Publication],
        wait: Duration,
    ) -> Vec<Result<bool, Refused>> {
        match self.send(origin, publications, wait).await {
            Ok(sending) => sending.confirmed(|_, _| {}).await,
            Err(error) => vec![Err(error.into()); publications.len()],
        }
    }

    /// Admits the messages and appends them to their outboxes, after which the caller need not keep them. `wait` covers both the wait
    /// for outbox space and the wait for confirms.
    ///
    /// # Errors
    /// 506 if an alarm or a full outbox kept all of the messages out. Errors of single messages come from [`Sending::confirmed`].
    pub async fn send(
        &self,
        origin: MessageOrigin,
        publications: &[Publication<impl AsRef<[u8]>>],
        wait: Duration,
    ) -> Result<Sending, ProtocolError> {
        self.check_alarms(origin)?;
        let mut sending = Sending {
            node: Arc::clone(&self.0.node),
            deadline: Instant::now() + wait,
            mailbox: Arc::default(),
            sent: Vec::with_capacity(publications.len()),
            answers: Vec::with_capacity(publications.len()),
        };
        let mut routes = Routes::default();
        while let Some(obstacle) = self.append_all(origin, publications, &mut routes, &mut sending)
        {
            let waited = match obstacle {
                Obstacle::Full(set) => {
                    let sizes = publications
                        .iter()
                        .map(|one| one.body.as_ref().len() + one.properties.0.len());
                    let bytes = sizes.sum();
                    self.wait_for_space(origin, set, bytes, sending.deadline)
                        .await
                }
                Obstacle::Switching(version) => {
                    self.wait_for_switch(version, sending.deadline).await
                }
            };
            match waited {
                Ok(()) => {}
                Err(error) if sending.sent.is_empty() => return Err(error),
                // All later messages are refused too, so that none overtakes this one.
                Err(error) => sending
                    .answers
                    .resize(publications.len(), Err(error.into())),
            }
        }
        let accepted = publications
            .iter()
            .zip(&sending.answers)
            .filter(|(_, answer)| answer.is_ok());
        self.count_received(accepted.map(|(publication, _)| publication.body.as_ref().len()));
        Ok(sending)
    }

    async fn wait_for_switch(&self, version: u64, deadline: Instant) -> Result<(), ProtocolError> {
        let switched = self.0.node.cluster.topology.changed_since(version);
        timeout_at(deadline, switched).await.map_err(|_| {
            let text = "The message was not published, because its queue is being moved to another broker set. Try again.";
            ProtocolError::new(ReplyCode::ResourceError, text)
        })
    }

    /// Appends the messages that have no answer yet. Stops at the first that has to wait, and returns the reason.
    fn append_all(
        &self,
        origin: MessageOrigin,
        publications: &[Publication<impl AsRef<[u8]>>],
        routes: &mut Routes,
        sending: &mut Sending,
    ) -> Option<Obstacle> {
        let (access, mut blocked) = (self.0.node.access.load(), None);
        let _publishing = self.0.node.cluster.topology.publishing();
        for publication in &publications[sending.answers.len()..] {
            match self.append(origin, &access.session, routes, publication, sending) {
                Ok(Appended::Done { routed }) => sending.answers.push(Ok(routed)),
                Ok(Appended::Blocked(obstacle)) => {
                    blocked = Some(obstacle);
                    break;
                }
                Err(error) => sending.answers.push(Err(error.into())),
            }
        }
        let mut sets: Vec<SetId> = sending.sent.iter().map(|sent| sent.set).collect();
        sets.sort_unstable();
        sets.dedup();
        if let Some(Obstacle::Full(set)) = blocked {
            sets.push(set);
        }
        for set in sets {
            if let Ok(handle) = self.0.set(set) {
                handle.kick();
            }
        }
        blocked
    }

    /// Checks and routes one message, and appends it to the outbox of each of its sets or of none.
    fn append(
        &self,
        origin: MessageOrigin,
        session: &SessionConfig,
        routes: &mut Routes,
        publication: &Publication<impl AsRef<[u8]>>,
        sending: &mut Sending,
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
            more_keys,
            blind,
        } = self.check_message(origin, session, properties, size)?;
        let blind_keys = &more_keys[more_keys.len() - blind..];
        let (stamps, node) = (session.stamps, &session.node_name);
        let rewritten = stamps.rewrite_publishes() || properties.header(b"BCC").is_some();
        let rewritten = rewritten
            .then(|| stamps.on_publish(properties.without_header(b"BCC"), node, WallClock.now()));
        let properties = rewritten.as_ref().unwrap_or(properties);
        let routed = Routed {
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
            return Ok(Appended::Blocked(Obstacle::Switching(version)));
        }
        let (options, stored) = wishes(properties, ttl_ms.map(Millis), &route, || WallClock.now());
        let turn = match options.key {
            Some(key) => key.name as u64,
            None if route.spread.is_empty() => 0,
            None => rand::random(),
        };
        let targets = with_parts(&route.sets, &route.spread, turn);
        for (set, _) in &*targets {
            // A batch that has begun to enter an outbox enters it whole.
            let begun = || sending.sent.iter().any(|sent| sent.set == *set);
            if !self.0.set(*set)?.outbox().has_room() && !begun() {
                return Ok(Appended::Blocked(Obstacle::Full(*set)));
            }
        }
        self.count_routed(&route);
        let uid = self.note_publish(&route, (exchange, routing_key), properties, size);
        if route.sets.is_empty() && route.spread.is_empty() {
            return Ok(Appended::Done { routed: false });
        }
        let mut made = Vec::new();
        let properties = match &uid {
            Some(uid) => named(&stored, uid, &mut made),
            None => &stored.0,
        };
        let parts = MessageParts {
            flags: MessageFlags {
                traced: uid.is_some(),
                ..MessageFlags::default()
            },
            exchange,
            routing_key,
            blind_keys,
            properties,
            body: std::slice::from_ref(body),
        };
        for (set, queues) in &*targets {
            let pushed = self
                .0
                .set(*set)?
                .publish(&sending.mailbox, queues, options, &parts);
            sending.sent.push(Sent {
                of: sending.answers.len(),
                set: *set,
                seq: pushed.seq,
            });
        }
        Ok(Appended::Done {
            routed: !route.nowhere,
        })
    }

    fn count_received(&self, sizes: impl Iterator<Item = usize>) {
        let (node, mut counts) = (&self.0.node, Counts::default());
        // Added to the node's when it is dropped.
        let observed = node.stats.message_size.local();
        for size in sizes {
            observed.observe(size as f64);
            counts.add(Count::Publish, 1);
        }
        if !counts.is_zero() {
            node.stats.received.inc_by(counts.get(Count::Publish));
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

/// Waits until every set has applied what it was sent; what one refused is said of its publication.
async fn confirmed(
    mailbox: &Mailbox,
    sent: &mut Vec<Sent>,
    answers: &mut [Result<bool, Refused>],
    repeats: &mut (impl FnMut(usize, First) + Send),
) {
    let mut events = Vec::new();
    while !sent.is_empty() {
        mailbox.ready().await;
        mailbox.take(&mut events);
        for event in events.drain(..) {
            match event {
                Event::Refused(set, seq) => {
                    let of = sent
                        .iter()
                        .filter(|sent| sent.set == set && sent.seq == seq);
                    of.for_each(|sent| answers[sent.of] = Err(Refused::Nack));
                }
                Event::Repeats(set, seq, first) => {
                    let of = sent
                        .iter()
                        .filter(|sent| sent.set == set && sent.seq == seq);
                    of.for_each(|sent| repeats(sent.of, first));
                }
                Event::GivenUp(set, seq) => {
                    let of = sent
                        .iter()
                        .filter(|sent| sent.set == set && sent.seq <= seq);
                    of.for_each(|sent| answers[sent.of] = Err(Refused::Nack));
                }
                Event::Applied(set, seq) => sent.retain(|sent| sent.set != set || sent.seq > seq),
                _ => {}
            }
        }
    }
}
