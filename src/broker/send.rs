//! Publishing without a connection: one message or several at once, each with the answer to whether it is safe.
//!
//! Need: what comes over HTTP is answered for when its set has it. Shape: all are routed as a client's would be and appended to the
//! pipes of their sets together, so that they are in one entry as far as they go to one set; then one wait for all confirms.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::amqp::{ProtocolError, RawProperties};
use crate::base::{Clock, Millis, SetId, WallClock};
use crate::cluster::{Event, Mailbox};
use crate::model::batch::{MessageFlags, MessageParts};
use crate::model::set::First;
use crate::session::{SessionConfig, copy_keys};

use super::direct::{Direct, Refused};
use super::meters::{Count, Counts};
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

/// Publications whose confirms are still to come.
#[must_use]
pub struct Sending {
    mailbox: Arc<Mailbox>,
    sent: Vec<Sent>,
    answers: Vec<Result<bool, Refused>>,
}

impl Sending {
    /// Waits at most so long; of each, whether it was routed. `repeats` hears which of them a queue with message groups had taken before,
    /// and as what.
    pub async fn confirmed(
        mut self,
        wait: Duration,
        mut repeats: impl FnMut(usize, First) + Send,
    ) -> Vec<Result<bool, Refused>> {
        let confirmed = confirmed(
            &self.mailbox,
            &mut self.sent,
            &mut self.answers,
            &mut repeats,
        );
        if tokio::time::timeout(wait, confirmed).await.is_err() {
            for Sent { of, .. } in self.sent {
                self.answers[of] = Err(Refused::Timeout);
            }
        }
        self.answers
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
        let answers = self.publish_all(&[publication], CONFIRM_WAIT).await;
        answers.into_iter().next().unwrap_or(Err(Refused::Timeout))
    }

    /// Publishes all of them together and waits for their confirms, at most so long; of each, in their order, whether it was
    /// routed.
    pub async fn publish_all(
        &self,
        publications: &[Publication],
        wait: Duration,
    ) -> Vec<Result<bool, Refused>> {
        self.send(publications).confirmed(wait, |_, _| {}).await
    }

    /// The first half of [`Self::publish_all`]: they are on their way when this returns, and need not be kept.
    pub fn send(&self, publications: &[Publication<impl AsRef<[u8]>>]) -> Sending {
        let (mailbox, mut routes) = (Arc::<Mailbox>::default(), Routes::default());
        let (mut sent, mut answers) = (
            Vec::with_capacity(publications.len()),
            Vec::with_capacity(publications.len()),
        );
        let access = self.0.node.access.load();
        for (of, publication) in publications.iter().enumerate() {
            let pushed = self.push(
                &access.session,
                &mut routes,
                &mailbox,
                publication,
                |set, seq| {
                    sent.push(Sent { of, set, seq });
                },
            );
            answers.push(pushed.map_err(Refused::from));
        }
        let mut sets: Vec<SetId> = sent.iter().map(|sent| sent.set).collect();
        sets.sort_unstable();
        sets.dedup();
        for set in sets {
            if let Ok(handle) = self.0.set(set) {
                handle.kick();
            }
        }
        let routed = publications
            .iter()
            .zip(&answers)
            .filter(|(_, answer)| answer.is_ok());
        self.count_received(routed.map(|(publication, _)| publication.body.as_ref().len()));
        Sending {
            mailbox,
            sent,
            answers,
        }
    }

    /// Appends one to the pipes of its sets, and tells `sent` of each; whether it was routed.
    fn push(
        &self,
        session: &SessionConfig,
        routes: &mut Routes,
        mailbox: &Arc<Mailbox>,
        publication: &Publication<impl AsRef<[u8]>>,
        mut sent: impl FnMut(SetId, u64),
    ) -> Result<bool, ProtocolError> {
        let Publication {
            exchange,
            routing_key,
            properties,
            body,
        } = publication;
        let (more_keys, blind) = copy_keys(properties)?;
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
        self.count_routed(&route);
        let uid = self.note_publish(
            &route,
            (exchange, routing_key),
            properties,
            body.as_ref().len(),
        );
        if route.sets.is_empty() && route.spread.is_empty() {
            return Ok(false);
        }
        let expiration = properties.expiration();
        let ttl = expiration.and_then(|text| std::str::from_utf8(&text).ok()?.parse().ok());
        let (options, stored) = wishes(properties, ttl.map(Millis), &route, || WallClock.now());
        let mut made = Vec::new();
        let properties = match &uid {
            Some(uid) => named(&stored, uid, &mut made),
            None => &stored.0,
        };
        let turn = match options.key {
            Some(key) => key.name as u64,
            None if route.spread.is_empty() => 0,
            None => rand::random(),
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
        for (set, queues) in &*with_parts(&route.sets, &route.spread, turn) {
            let pushed = self.0.set(*set)?.publish(mailbox, queues, options, &parts);
            sent(*set, pushed.seq);
        }
        Ok(!route.nowhere)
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
