//! A pipeline whose messages must pass each step exactly once and in order.
//!
//! 1. A worker takes an event, and writes its result to the ledger in one transaction. It often stops, and a standby takes over.
//! 2. The ledger's reader rejects each result, which becomes a dead letter. Their target is often full, because its reader is slow.
//!
//! A body is the event's number, and in a result also a number for the transaction.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leveret::base::SetId;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::amqp::{COMMIT_OK, Field, Incoming};
use crate::clients::{RETRY_EVERY, connect, pause};
use crate::exemptions::Exemption;
use crate::placement::controller;
use crate::world::{Phase, World};

/// Each step leads from one queue to the next.
pub const QUEUES: [&str; 3] = [EVENTS, LEDGER, TARGET];
const EVENTS: &str = "pipeline-events";
const LEDGER: &str = "pipeline-ledger";
const TARGET: &str = "pipeline-dead";
const TARGET_LENGTH_MAX: u32 = 5;
/// The most events in the pipeline, so that it drains soon.
const BACKLOG_MAX: usize = 40;
const WATCH_INTERVAL: Duration = Duration::from_millis(10);

/// The messages that have left one queue for the next.
#[derive(Default)]
struct Step {
    /// The rank and the time of each event's first delivery from the source.
    taken: BTreeMap<u64, (usize, Duration)>,
    arrived: BTreeMap<u64, Bytes>,
    /// The rank of each arrival, and the value of `moved_at` then.
    order: Vec<(usize, Duration)>,
    /// The broker sets of the source, and the last time at which it was moving.
    sets: Vec<SetId>,
    moved_at: Duration,
}

impl Step {
    fn take(&mut self, event: u64, now: Duration) {
        let rank = self.taken.len();
        self.taken.entry(event).or_insert((rank, now));
    }

    /// Checks a delivery from the next queue.
    fn arrive(
        &mut self,
        body: Bytes,
        redelivered: bool,
        (moved, reads_fail_until): (Exemption, Duration),
    ) -> Result<(), &'static str> {
        let event = event_of(&body);
        if let Some(first) = self.arrived.insert(event, body.clone()) {
            return (redelivered && first == body).then_some(()).ok_or("twice");
        }
        let (rank, taken_at) = *self.taken.get(&event).ok_or("without a source")?;
        self.order.push((rank, self.moved_at));
        let Some(&(_, moved_at)) = self.order.iter().find(|(other, _)| *other > rank) else {
            return Ok(());
        };
        // The order holds only among the messages that one broker set has decided or dead-lettered, and that a replica can read.
        let is_excused = moved.applies_if(moved_at >= taken_at)
            || Exemption::OrderOfUnreadable.applies_if(reads_fail_until >= taken_at);
        is_excused.then_some(()).ok_or("out of order")
    }
}

#[derive(Clone)]
struct Pipeline {
    world: World,
    steps: Arc<Mutex<[Step; 2]>>,
}

fn event_of(body: &[u8]) -> u64 {
    let text = String::from_utf8_lossy(body);
    let event = text.split(' ').next().and_then(|word| word.parse().ok());
    event.expect("the pipeline delivers only what was published")
}

/// Declares the queues, before any fault occurs. The bank's policy keeps them from failing over.
pub async fn set_up(world: &World) -> Option<()> {
    let mut client = connect(world, 0, usize::MAX).await?;
    let text = |text: &str| Field::Text(text.to_owned());
    let single_active = || ("x-single-active-consumer", Field::True);
    let refusing = || ("x-overflow", text("reject-publish"));
    let limit = ("x-max-length", Field::Number(TARGET_LENGTH_MAX));
    let ledger = [
        single_active(),
        refusing(),
        ("x-queue-type", text("quorum")),
        ("x-dead-letter-strategy", text("at-least-once")),
        ("x-dead-letter-exchange", text("")),
        ("x-dead-letter-routing-key", text(TARGET)),
    ];
    let target = [single_active(), refusing(), limit];
    client.declare(TARGET, &target).await?;
    client.declare(LEDGER, &ledger).await?;
    client.declare(EVENTS, &[single_active()]).await
}

pub async fn run(world: World) {
    const CLIENTS: &str = "the pipeline";
    let pipeline = Pipeline {
        world: world.clone(),
        steps: Arc::default(),
    };
    for queue in [0, 0, 1, 2] {
        tokio::spawn(pipeline.clone().keep_consuming(queue));
    }
    let publisher = async {
        let mut confirmed = 0;
        while world.phase() == Phase::Load {
            _ = timeout(pipeline.lifetime(), pipeline.publish(&mut confirmed)).await;
            sleep(RETRY_EVERY).await;
        }
    };
    let watcher = async {
        while world.phase() < Phase::Restoring {
            pipeline.watch_moves();
            let is_finished = {
                let [results, dead_letters] = &*pipeline.steps.lock();
                results.taken.len() == dead_letters.arrived.len()
            };
            world.with(|state| match is_finished {
                true => state.unfinished.remove(CLIENTS),
                false => state.unfinished.insert(CLIENTS),
            });
            sleep(WATCH_INTERVAL).await;
        }
    };
    tokio::join!(biased; publisher, watcher);
}

impl Pipeline {
    /// Returns the time after which a client dies, whatever it is doing.
    fn lifetime(&self) -> Duration {
        match self.world.phase() {
            Phase::Load => Duration::from_millis(self.world.random_in(500..8000)),
            _ => Duration::from_secs(3600),
        }
    }

    fn watch_moves(&self) -> Option<()> {
        let (now, controller) = (self.world.now(), controller(&self.world)?);
        controller.topology().read(|topology| {
            for (step, source) in self.steps.lock().iter_mut().zip(QUEUES) {
                let record = topology.queue("/", source)?;
                let before = std::mem::replace(&mut step.sets, record.sets().collect());
                if step.sets.len() > 1
                    || step.sets != before
                    || topology.transfers().is_in_handover(record.id)
                {
                    step.moved_at = now;
                }
            }
            Some(())
        })
    }

    /// Publishes each event only once, even if it gets no confirm.
    async fn publish(&self, confirmed: &mut usize) -> Option<()> {
        let world = &self.world;
        let mut client = connect(world, world.any_node(), usize::MAX).await?;
        client.enable_confirms().await?;
        while world.phase() == Phase::Load {
            if *confirmed < self.steps.lock()[1].arrived.len() + BACKLOG_MAX {
                client.publish(("", EVENTS), "", 0, &[], &world.client().to_string());
                let Incoming::Confirm { acked, .. } = client.receive().await? else {
                    return None;
                };
                *confirmed += usize::from(acked);
            }
            pause(world, 1..60).await;
        }
        Some(())
    }

    /// A restored node must be drained too, so this never ends.
    async fn keep_consuming(self, queue: usize) {
        loop {
            _ = match queue {
                0 => timeout(self.lifetime(), self.work()).await,
                _ => timeout(self.lifetime(), self.read(queue)).await,
            };
            sleep(RETRY_EVERY).await;
        }
    }

    async fn work(&self) -> Option<()> {
        let world = &self.world;
        let mut client = connect(world, world.any_node(), usize::MAX).await?;
        client.enable_transactions().await?;
        client.consume(EVENTS, Some(world.pick(&[1, 8]))).await?;
        let (mut waiting, mut is_committing) = (VecDeque::new(), false);
        loop {
            match client.receive().await? {
                Incoming::Delivered { tag, body, .. } => {
                    self.record(0, body.clone(), false);
                    waiting.push_back((tag, event_of(&body)));
                }
                Incoming::Reply(COMMIT_OK) => is_committing = false,
                _ => return None,
            }
            if !is_committing && let Some((tag, event)) = waiting.pop_front() {
                let result = format!("{event} {}", world.client());
                client.publish(("", LEDGER), "", 0, &[], &result);
                client.ack(tag);
                client.begin_commit();
                is_committing = true;
                if world.phase() == Phase::Load && world.random_in(0..10) == 0 {
                    break;
                }
            }
        }
        world.with(|state| state.counts.interrupted_commits += 1);
        pause(world, 0..15).await;
        if world.pick(&[false, true]) {
            client.close().await;
        }
        Some(())
    }

    /// Reads one message at a time, so that the ledger dead-letters them in the order of their deliveries.
    async fn read(&self, queue: usize) -> Option<()> {
        let world = &self.world;
        let mut client = connect(world, world.any_node(), usize::MAX).await?;
        client.consume(QUEUES[queue], Some(1)).await?;
        while let Incoming::Delivered {
            tag,
            redelivered,
            body,
        } = client.receive().await?
        {
            self.record(queue, body, redelivered);
            if QUEUES[queue] == LEDGER {
                client.nack(tag, false);
                continue;
            }
            if world.phase() == Phase::Load {
                pause(world, 0..world.pick(&[20, 20, 20, 500])).await;
            }
            client.ack(tag);
        }
        None
    }

    /// Records and checks a delivery from a queue.
    fn record(&self, queue: usize, body: Bytes, redelivered: bool) {
        let (world, event, name) = (&self.world, event_of(&body), QUEUES[queue]);
        // A restored backup repeats what was consumed after it.
        if Exemption::SkipDeliveryFromBackup.applies_if(world.phase() == Phase::Restoring) {
            return;
        }
        world.note(&format!("{name} delivers {body:?}"));
        self.watch_moves();
        let reads_fail_until = world.with(|state| state.reads_fail_until);
        let mut steps = self.steps.lock();
        if let Some(next) = steps.get_mut(queue) {
            next.take(event, world.now());
        }
        let checked = match name {
            LEDGER => steps[0].arrive(
                body,
                redelivered,
                (Exemption::OrderOfMovedEvents, reads_fail_until),
            ),
            TARGET => steps[1].arrive(
                body,
                redelivered,
                (Exemption::OrderOfMovedDeadLetters, reads_fail_until),
            ),
            _ => Ok(()),
        };
        if let Err(how) = checked {
            world.violation(format!("event {event} has reached {name} {how}"));
        }
        world.with(|state| {
            state.counts.results = steps[0].arrived.len() as u64;
            state.counts.ordered_dead_letters = steps[1].arrived.len() as u64;
        });
    }
}
