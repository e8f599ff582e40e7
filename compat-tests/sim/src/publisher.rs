//! An AMQP publisher with confirms. It publishes either bursts to all queues, or at a constant rate to one queue.
//!
//! After a nack or a lost connection it sends the same message again. To a queue with deduplication it also repeats messages that
//! were confirmed long before.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::amqp::{Client, Field, Incoming};
use crate::clients::{RETRY_EVERY, connect, pause};
use crate::history::{Message, MessageId};
use crate::plan::Scenario;
use crate::queues::PRIORITY_MAX;
use crate::world::{Phase, SteadyPublisher, World};

/// Maximum number of unconfirmed messages per publisher.
const WINDOW: usize = 100;
/// Maximum number of attempts to publish one message.
const ATTEMPTS_MAX: u32 = 5;
const RETRY_AFTER: Duration = Duration::from_millis(300);
/// A queue gets no new messages while this many wait for a retry.
const RETRIES_PER_QUEUE: usize = 5;
const GROUPS: u64 = 4;
/// The number of publishers to each queue in the scheduling scenario.
pub const PER_QUEUE: u64 = 2;
/// The messages per second that they send to a queue outside the hot spot.
const BASE_RATE: u64 = 6;

/// Makes a message with the features of its queue.
pub fn compose(world: &World, id: MessageId) -> Message {
    let queue = &world.plan.queues[id.queue];
    let delayed = queue.delays && world.random_in(0..4) == 0;
    Message {
        id,
        group: match queue.groups || queue.fair {
            true => world.random_in(1..GROUPS + 1) as u32,
            false => 0,
        },
        priority: 0,
        delay: Duration::from_millis(if delayed { world.random_in(1..1500) } else { 0 }),
        // Leaders follow the bytes that clients send, so constant load needs a constant size.
        size: match world.plan.scenario {
            Scenario::Scheduling if queue.parts_allowed() > 1 => 100,
            Scenario::Scheduling => 1200,
            _ if queue.pooled => 32,
            _ => world.random_in(32..2000) as usize,
        },
    }
}

/// Like [`compose`], with a priority if the queue has them.
pub fn compose_for_amqp(world: &World, id: MessageId) -> Message {
    let mut message = compose(world, id);
    if world.plan.queues[id.queue].priorities {
        message.priority = world.random_in(0..u64::from(PRIORITY_MAX) + 1) as u8;
    }
    message
}

/// Sends a message through the node `at`, and records the attempt.
pub fn publish(world: &World, at: usize, client: &Client, message: Message) {
    let mut headers = Vec::new();
    if message.group > 0 {
        headers.push(("x-group-id", Field::Text(message.group.to_string())));
    }
    if !message.delay.is_zero() {
        headers.push(("x-delay", Field::Number(message.delay.as_millis() as u32)));
    }
    world.published(at, message);
    let (queue, id) = (
        &world.plan.queues[message.id.queue].name,
        message.id.to_string(),
    );
    client.publish(
        ("", queue),
        &id,
        message.priority,
        &headers,
        &message.body(),
    );
}

struct Publisher {
    world: World,
    at: usize,
    /// Identifies the publisher across its connections.
    id: u64,
    /// Its only queue, if it publishes at a constant rate.
    queue: Option<usize>,
    /// Unconfirmed messages and their attempts so far, by delivery tag.
    pending: BTreeMap<u64, (Message, u32)>,
    /// Messages to send again, with their attempts so far and the time of the next.
    retries: VecDeque<(Message, u32, Instant)>,
    /// Confirmed messages of queues with deduplication.
    confirmed: Vec<Message>,
    /// The last delivery tag of the connection.
    tag: u64,
}

pub async fn run(world: World, at: usize, queue: Option<usize>) {
    let id = world.client();
    let mut publisher = Publisher {
        id,
        queue,
        world: world.clone(),
        at,
        pending: BTreeMap::new(),
        retries: VecDeque::new(),
        confirmed: Vec::new(),
        tag: 0,
    };
    publisher.note_progress();
    if queue.is_some() {
        pause(&world, 0..1000 * PER_QUEUE / BASE_RATE).await;
    }
    while world.phase() < Phase::Restoring {
        if let Some(mut client) = connect(&world, at, usize::MAX).await
            && client.enable_confirms().await.is_some()
        {
            publisher.publish_on(&mut client).await;
        }
        for (message, attempts) in std::mem::take(&mut publisher.pending).into_values() {
            publisher.retry_later(message, attempts);
        }
        world.with(|state| state.busy.remove(&(at, id)));
        sleep(RETRY_EVERY).await;
    }
}

impl Publisher {
    /// Publishes until the connection ends.
    async fn publish_on(&mut self, client: &mut Client) {
        let world = self.world.clone();
        let (publisher, mut number) = (world.client(), 0);
        let mut next = Instant::now();
        self.tag = 0;
        loop {
            tokio::select! {
                biased;
                heard = client.receive() => match heard {
                    Some(Incoming::Confirm { tag, multiple, acked }) => self.settle(tag, multiple, acked),
                    Some(Incoming::Closed(why)) => {
                        return world.note(&format!("n{} closes a publisher: {why}", self.at + 1));
                    }
                    Some(_) => {}
                    None => return,
                },
                () = sleep_until(next) => {
                    next = Instant::now() + self.interval();
                    self.retry(client);
                    if world.phase() == Phase::Load && self.pending.len() < WINDOW {
                        self.burst(client, publisher, &mut number);
                    }
                }
            }
            let busy = !self.pending.is_empty() || !self.retries.is_empty();
            world.with(|state| match busy {
                true => state.busy.insert((self.at, self.id)),
                false => state.busy.remove(&(self.at, self.id)),
            });
        }
    }

    fn interval(&self) -> Duration {
        let world = &self.world;
        Duration::from_millis(match self.queue {
            Some(queue) => {
                let hot = world.with(|state| state.hot.get(&queue).copied());
                1000 * PER_QUEUE / hot.unwrap_or(BASE_RATE)
            }
            // The load of the whole cluster does not depend on its size.
            None => world.random_in(1..25 * world.plan.founders as u64),
        })
    }

    fn note_progress(&self) {
        if let Some(queue) = self.queue {
            let (at, confirmed) = (self.at, self.world.now());
            let publisher = SteadyPublisher {
                at,
                queue,
                confirmed,
            };
            self.world
                .with(|state| state.publishers.insert(self.id, publisher));
        }
    }

    /// Publishes a few new messages to one queue, and sometimes repeats a confirmed one.
    fn burst(&mut self, client: &Client, publisher: u64, number: &mut u64) {
        let live = self.world.plan.dead_letter_queue() as u64;
        let (queue, count) = match self.queue {
            Some(queue) => (queue, 1),
            None => (
                self.world.random_in(0..live) as usize,
                self.world.random_in(1..6),
            ),
        };
        // A lease pool needs a backlog of some hundred messages.
        let count = count
            * if self.world.plan.queues[queue].pooled {
                4
            } else {
                1
            };
        let waiting = self
            .retries
            .iter()
            .filter(|retry| retry.0.id.queue == queue);
        if waiting.count() < RETRIES_PER_QUEUE {
            for _ in 0..count {
                *number += 1;
                let id = MessageId {
                    publisher,
                    queue,
                    number: *number,
                };
                self.send(client, compose_for_amqp(&self.world, id), 0);
            }
        }
        if !self.confirmed.is_empty() && self.world.random_in(0..8) == 0 {
            self.send(client, self.world.pick(&self.confirmed), ATTEMPTS_MAX);
        }
    }

    fn retry(&mut self, client: &Client) {
        while let Some(&(message, attempts, due)) = self.retries.front()
            && due <= Instant::now()
        {
            self.retries.pop_front();
            self.send(client, message, attempts);
        }
    }

    fn retry_later(&mut self, message: Message, attempts: u32) {
        if attempts < ATTEMPTS_MAX {
            let due = Instant::now() + RETRY_AFTER;
            self.retries.push_back((message, attempts, due));
        }
    }

    fn send(&mut self, client: &Client, message: Message, attempts: u32) {
        publish(&self.world, self.at, client, message);
        self.world
            .with(|state| state.counts.retries += u64::from(attempts > 0));
        self.tag += 1;
        self.pending.insert(self.tag, (message, attempts + 1));
    }

    fn settle(&mut self, last: u64, multiple: bool, acked: bool) {
        let first = if multiple { 0 } else { last };
        let tags: Vec<u64> = self.pending.range(first..=last).map(|one| *one.0).collect();
        for tag in tags {
            let Some((message, attempts)) = self.pending.remove(&tag) else {
                continue;
            };
            if !acked {
                self.world.note(&format!("nack {}", message.id));
                self.world.with(|state| state.counts.refused += 1);
                self.retry_later(message, attempts);
                continue;
            }
            self.world.confirmed(self.at, message.id);
            self.note_progress();
            if self.world.plan.queues[message.id.queue].deduplication {
                self.confirmed.push(message);
            }
        }
    }
}
