//! The clients of the queues under load: one publisher and up to three consumers for each queue.
//!
//! A client works in sessions of a few seconds, each at a random node. Consumers pause between sessions, so that backlogs form, queues
//! with a length limit fill up, and the single active consumer changes. A publisher sends a message again, with the same id, until it
//! is confirmed. Together the publishers send about 300 messages a second.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use compat_tests::journal::{Journal, MessageId};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use super::queues::{Feature, Queue};
use super::{Result, amqp, sqs};
use crate::common::cmq::AccessKey;

/// A client gives up a request after this time. Many faults last longer.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause of a publisher between two bursts.
pub const PUBLISH_INTERVAL: Duration = Duration::from_millis(100);
const SESSION_MS: std::ops::Range<u64> = 2000..8000;
const CONSUMER_PAUSE_MS: std::ops::Range<u64> = 0..1200;
const RECONNECT_DELAY: Duration = Duration::from_millis(100);
/// A publisher repeats confirmed messages from among this many of its latest.
const REPEATABLE: usize = 100;

/// The state that all clients share.
pub struct Clients {
    pub journal: Journal,
    /// The IP address of each node.
    pub hosts: Vec<String>,
    pub key: AccessKey,
    consumers_paused: AtomicBool,
}

impl Clients {
    pub fn new(hosts: Vec<String>, key: AccessKey) -> Self {
        Self {
            journal: Journal::default(),
            hosts,
            key,
            consumers_paused: AtomicBool::new(false),
        }
    }

    /// Makes all consumers end their sessions and start no new ones, or lets them go on.
    pub fn pause_consumers(&self, paused: bool) {
        self.consumers_paused.store(paused, Ordering::Relaxed);
    }

    fn consumers_are_paused(&self) -> bool {
        self.consumers_paused.load(Ordering::Relaxed)
    }
}

/// Waits for a reply as long as a client does.
pub async fn with_client_timeout<T, E>(
    reply: impl IntoFuture<Output = std::result::Result<T, E>>,
) -> Result<T>
where
    E: Into<super::Error>,
{
    let reply = tokio::time::timeout(CLIENT_TIMEOUT, reply).await?;
    reply.map_err(Into::into)
}

/// The time that a client spends at one node.
pub struct Session<'a> {
    pub clients: &'a Clients,
    pub queue: &'a Queue,
    pub host: &'a str,
    end: Instant,
}

impl<'a> Session<'a> {
    fn draw(clients: &'a Clients, queue: &'a Queue, rng: &mut StdRng) -> Self {
        Self {
            clients,
            queue,
            host: &clients.hosts[rng.random_range(0..clients.hosts.len())],
            end: Instant::now() + Duration::from_millis(rng.random_range(SESSION_MS)),
        }
    }

    pub fn is_open(&self) -> bool {
        Instant::now() < self.end
    }

    pub fn may_consume(&self) -> bool {
        self.is_open() && !self.clients.consumers_are_paused()
    }
}

/// The state that a publisher keeps from one session to the next.
pub struct Publisher {
    rng: StdRng,
    unconfirmed: Vec<MessageId>,
    confirmed: VecDeque<MessageId>,
}

impl Publisher {
    /// The messages to send next, which are recorded as sent: the unconfirmed ones again, or else up to `size` new ones.
    pub fn next_burst(&mut self, session: &Session<'_>, size: usize) -> Vec<MessageId> {
        let (journal, queue) = (&session.clients.journal, session.queue);
        let repeats = queue.has(Feature::Deduplication) && !self.confirmed.is_empty();
        if self.unconfirmed.is_empty() && repeats && self.rng.random_ratio(1, 5) {
            // A publisher does this when it has lost a confirm. The queue must drop the copy.
            let old = self.rng.random_range(0..self.confirmed.len());
            self.unconfirmed.extend(self.confirmed.remove(old));
        }
        for id in &self.unconfirmed {
            journal.resend(*id);
        }
        if self.unconfirmed.is_empty() {
            let new = |_| journal.send(queue.id, queue.draw_properties(&mut self.rng));
            self.unconfirmed = (0..size).map(new).collect();
        }
        self.unconfirmed.clone()
    }

    /// Records the reply to a send.
    pub fn replied(&mut self, journal: &Journal, id: MessageId, confirmed: bool) {
        if !confirmed {
            return journal.refused();
        }
        journal.confirmed(id);
        self.unconfirmed.retain(|other| *other != id);
        if self.confirmed.len() == REPEATABLE {
            self.confirmed.pop_front();
        }
        self.confirmed.push_back(id);
    }
}

#[derive(Clone, Copy)]
enum Consumer {
    Amqp,
    Sqs,
    DeadLetters,
}

impl Consumer {
    fn all_of(queue: &Queue) -> Vec<Self> {
        let mut all = match (queue.has(Feature::Sqs), queue.has(Feature::MessageGroups)) {
            (true, true) => vec![Self::Sqs, Self::Sqs],
            (true, false) => vec![Self::Sqs, Self::Amqp],
            (false, _) => vec![Self::Amqp, Self::Amqp],
        };
        if queue.has(Feature::LengthLimit) && !queue.has(Feature::SingleActive) {
            all.pop();
        }
        all.extend(queue.has(Feature::DeadLetters).then_some(Self::DeadLetters));
        all
    }
}

/// The running clients. They end when this is dropped.
pub struct Load {
    publishers: JoinSet<()>,
    _consumers: JoinSet<()>,
}

impl Load {
    pub fn start(clients: &Arc<Clients>, queues: &[Queue], rng: &mut StdRng) -> Self {
        let (mut publishers, mut consumers) = (JoinSet::new(), JoinSet::new());
        for queue in queues {
            let client_rng = StdRng::from_rng(rng);
            publishers.spawn(publish(Arc::clone(clients), queue.clone(), client_rng));
            for consumer in Consumer::all_of(queue) {
                let client_rng = StdRng::from_rng(rng);
                consumers.spawn(consume(
                    Arc::clone(clients),
                    queue.clone(),
                    consumer,
                    client_rng,
                ));
            }
        }
        Self {
            publishers,
            _consumers: consumers,
        }
    }

    /// Ends the publishers, and waits until they can record nothing more.
    pub async fn stop_publishing(&mut self) {
        self.publishers.shutdown().await;
    }
}

async fn publish(clients: Arc<Clients>, queue: Queue, rng: StdRng) {
    let mut publisher = Publisher {
        rng,
        unconfirmed: Vec::new(),
        confirmed: VecDeque::new(),
    };
    loop {
        let session = Session::draw(&clients, &queue, &mut publisher.rng);
        let ended = match queue.has(Feature::Sqs) {
            true => sqs::publish(&session, &mut publisher).await,
            false => amqp::publish(&session, &mut publisher).await,
        };
        if ended.is_err() {
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
    }
}

async fn consume(clients: Arc<Clients>, queue: Queue, consumer: Consumer, mut rng: StdRng) {
    loop {
        while clients.consumers_are_paused() {
            tokio::time::sleep(RECONNECT_DELAY).await;
        }
        let session = Session::draw(&clients, &queue, &mut rng);
        let ended = match consumer {
            Consumer::Amqp => amqp::consume(&session).await,
            Consumer::Sqs => sqs::consume(&session).await,
            Consumer::DeadLetters => amqp::consume_dead_letters(&session).await,
        };
        let pause = match ended.is_ok() && !clients.consumers_are_paused() {
            true => Duration::from_millis(rng.random_range(CONSUMER_PAUSE_MS)),
            false => RECONNECT_DELAY,
        };
        tokio::time::sleep(pause).await;
    }
}
