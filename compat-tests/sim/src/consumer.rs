//! An AMQP consumer of one queue. Each time it connects, the seed chooses its node, its prefetch and whether it uses acks.
//!
//! Some consumers poll with `basic.get` instead of subscribing, so that their node opens a lease pool while the queue has a backlog.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until};

use crate::amqp::{CANCEL_OK, Client, GET_EMPTY, Incoming};
use crate::clients::{RETRY_EVERY, connect, pause, wait_for_phase};
use crate::history::{Delivery, MessageId};
use crate::plan::Scenario;
use crate::queues::Pace;
use crate::world::{Phase, World};

/// Bytes that may wait unread for a consumer with acks.
const BUFFER_BYTES: usize = 16 << 10;
/// The interval between the shifts of a pooled queue. Each lasts half of it.
const SHIFT_EVERY_S: u64 = 4;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The reason for the end of a consumer that the client has cancelled.
const UNSUBSCRIBED: &str = "it unsubscribed";
const LEFT: &str = "it left";

struct Consumer {
    world: World,
    client: Client,
    number: u64,
    queue: usize,
    acks: bool,
    polls: bool,
    /// Deliveries in progress: the time at which each is done, its tag, and its message.
    working: VecDeque<(Instant, u64, MessageId)>,
}

pub async fn run(world: World, queue: usize) {
    let (name, pace) = (
        &world.plan.queues[queue].name,
        world.plan.queues[queue].pace,
    );
    if pace == Pace::Idle || world.plan.queues[queue].sqs_only {
        wait_for_phase(&world, Phase::Draining).await;
    }
    loop {
        let shift_node = wait_for_shift(&world, queue).await;
        let prefetch = match pace == Pace::Slow && world.phase() == Phase::Load {
            _ if shift_node.is_some() => Some(2),
            true => Some(world.pick(&[1, 4])),
            false if world.plan.queues[queue].auto_ack && world.random_in(0..4) > 0 => None,
            false => Some(world.pick(&[0, 1, 1, 16, 16])),
        };
        // A message that is written to a consumer without acks is consumed, so it must not wait in the node.
        let buffer_bytes = prefetch.map_or(usize::MAX, |_| BUFFER_BYTES);
        let at = shift_node.unwrap_or_else(|| world.any_node());
        // The stall check applies to subscriptions, and polling would change the load that the scheduler sees.
        let plan = &world.plan;
        let may_poll = plan.queues[queue].serves_all()
            && !plan.only_outage
            && plan.scenario != Scenario::Scheduling;
        let polls = prefetch == Some(1) && may_poll;
        let client = connect(&world, at, buffer_bytes).await;
        let mut may_lose = prefetch.is_none() && client.is_some();
        if let Some(mut client) = client
            && (polls || client.consume(name, prefetch).await.is_some())
        {
            let number = world.client();
            world.note(&format!(
                "n{} consumer {number} of {name} with prefetch {prefetch:?}",
                at + 1
            ));
            let mut consumer = Consumer {
                world: world.clone(),
                client,
                number,
                queue,
                acks: prefetch.is_some(),
                polls,
                working: VecDeque::new(),
            };
            world.with(|state| state.history.consumer_starts(number, at, queue));
            let end = consumer.consume().await;
            world.with(|state| state.history.consumer_ends(number));
            world.note(&format!("consumer {number} ended: {end}"));
            if end == LEFT {
                world.with(|state| state.history.departures.insert(queue, state.now));
            }
            may_lose &= end != UNSUBSCRIBED;
        }
        if may_lose {
            let now = world.now();
            world.with(|state| state.history.interrupted.insert(queue, now));
        }
        sleep(RETRY_EVERY).await;
    }
}

/// Returns whether the consumers of a queue must let its backlog grow now.
fn is_off_shift(world: &World, queue: usize) -> bool {
    world.plan.queues[queue].pooled
        && world.phase() == Phase::Load
        && world.now().as_secs() % SHIFT_EVERY_S < SHIFT_EVERY_S / 2
}

/// Waits for the next shift of a queue that has shifts, and returns the node for a consumer. In every second shift, all use the same.
async fn wait_for_shift(world: &World, queue: usize) -> Option<usize> {
    while is_off_shift(world, queue) {
        sleep(RETRY_EVERY).await;
    }
    let (present, shift) = (world.present(), world.now().as_secs() / SHIFT_EVERY_S);
    let pooled = world.plan.queues[queue].pooled;
    pooled.then(|| {
        if shift % 2 == 0 {
            present[shift as usize % present.len()]
        } else {
            world.any_node()
        }
    })
}

impl Consumer {
    /// Takes deliveries until the consumer ends, and returns the reason.
    async fn consume(&mut self) -> String {
        self.poll();
        loop {
            let done = self.working.front().map(|work| work.0);
            tokio::select! {
                biased;
                heard = self.client.receive() => match heard {
                    Some(Incoming::Delivered { tag, redelivered, body }) => self.on_delivery(tag, redelivered, &body),
                    Some(Incoming::Cancelled) => return "cancelled".to_owned(),
                    Some(Incoming::Reply(CANCEL_OK)) => return UNSUBSCRIBED.to_owned(),
                    Some(Incoming::Closed(why)) => return why,
                    Some(Incoming::Reply(GET_EMPTY)) => {
                        sleep(POLL_INTERVAL).await;
                        self.poll();
                    }
                    Some(_) => {}
                    None => return "its connection is lost".to_owned(),
                },
                () = sleep_until(done.unwrap_or_else(Instant::now)), if done.is_some() => {
                    self.settle();
                    if is_off_shift(&self.world, self.queue) {
                        return "its shift has ended".to_owned();
                    }
                    self.poll();
                    // The check for overlapping deliveries requires consumers that read without delay.
                    // Stalls would also keep the load from being constant.
                    let plan = &self.world.plan;
                    let may_stall = !plan.queues[self.queue].exclusive() && plan.scenario != Scenario::Scheduling;
                    match self.world.random_in(0..400) {
                        _ if self.world.phase() != Phase::Load => {}
                        0 if may_stall => pause(&self.world, 1..1500).await,
                        1 => return LEFT.to_owned(),
                        _ => {}
                    }
                }
            }
        }
    }

    fn poll(&self) {
        if self.polls {
            self.client.get(&self.world.plan.queues[self.queue].name);
        }
    }

    fn on_delivery(&mut self, tag: u64, redelivered: bool, body: &[u8]) {
        let world = &self.world;
        let Some(id) = world.identify(body) else {
            return;
        };
        world.delivered(&Delivery {
            consumer: self.number,
            queue: self.queue,
            id,
            redelivered,
            held: self.acks,
        });
        if !self.acks {
            let checked = world.with(|state| {
                state.counts.auto_acked += 1;
                // A restored backup repeats what was consumed after it.
                if state.phase == Phase::Restoring {
                    return Ok(());
                }
                state.history.auto_acked(id, self.queue)
            });
            if let Err(violation) = checked {
                world.violation(violation);
            }
            if world.phase() == Phase::Load && world.random_in(0..50) == 0 {
                self.client.cancel();
            }
            return world.consumed(id, world.now());
        }
        let queue = &world.plan.queues[self.queue];
        let work_ms = match queue.pace {
            Pace::Slow if world.phase() == Phase::Load => world.random_in(20..120),
            _ if queue.exclusive() => world.random_in(0..4),
            _ => 0,
        };
        let start = self.working.back().map_or_else(Instant::now, |work| work.0);
        let done = start + Duration::from_millis(work_ms);
        self.working.push_back((done, tag, id));
    }

    /// Acknowledges, requeues or rejects the oldest delivery.
    fn settle(&mut self) {
        let Some((_, tag, id)) = self.working.pop_front() else {
            return;
        };
        let world = &self.world;
        world.with(|state| state.history.released(self.number, id));
        match world.random_in(0..20) {
            0 => self.client.nack(tag, true),
            1..4 if world.plan.queues[self.queue].rejects => self.client.nack(tag, false),
            _ => {
                self.client.ack(tag);
                world.consumed(id, world.now());
            }
        }
    }
}
