//! A client that does one job after the other on its node, and records when each step has last succeeded.

use std::time::Duration;

use tokio::time::{sleep, timeout};

use crate::amqp::{Client, Field, Incoming};
use crate::clients::{RETRY_EVERY, connect};
use crate::world::World;

/// The jobs write so much that a replica which is down for seconds needs a snapshot.
const BODY_BYTES: usize = 2000;
const JOB_TIMEOUT: Duration = Duration::from_secs(30);

/// The steps of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    Declaration,
    Confirm,
    Delivery,
    DeadLetter,
}

pub const STEPS: [Step; 4] = [
    Step::Declaration,
    Step::Confirm,
    Step::Delivery,
    Step::DeadLetter,
];

/// Works while the run [checks the progress](crate::world::State::checks_progress).
pub async fn run(world: World, at: usize) {
    loop {
        if world.with(|state| state.checks_progress && state.nodes[at].present) {
            work(&world, at).await;
        }
        sleep(RETRY_EVERY).await;
    }
}

/// One connection for each role, so that a reply never hides a delivery.
struct Worker {
    queue: String,
    publisher: Client,
    consumer: Client,
    dead_letters: Client,
}

async fn work(world: &World, at: usize) -> Option<()> {
    let mut worker = timeout(JOB_TIMEOUT, Worker::open(world, at)).await.ok()??;
    for number in 0.. {
        timeout(JOB_TIMEOUT, worker.do_job(world, at, number))
            .await
            .ok()??;
        sleep(RETRY_EVERY).await;
    }
    None
}

impl Worker {
    async fn open(world: &World, at: usize) -> Option<Self> {
        let (queue, target) = (format!("progress.{at}"), format!("progress.{at}.dead"));
        let mut worker = Self {
            queue,
            publisher: connect(world, at, usize::MAX).await?,
            consumer: connect(world, at, usize::MAX).await?,
            dead_letters: connect(world, at, usize::MAX).await?,
        };
        let arguments = [
            ("x-dead-letter-exchange", Field::Text(String::new())),
            ("x-dead-letter-routing-key", Field::Text(target.clone())),
        ];
        worker.publisher.declare(&target, &[]).await?;
        worker.publisher.declare(&worker.queue, &arguments).await?;
        worker.publisher.enable_confirms().await?;
        worker.consumer.consume(&worker.queue, Some(10)).await?;
        worker.dead_letters.consume(&target, Some(10)).await?;
        Some(worker)
    }

    async fn do_job(&mut self, world: &World, at: usize, number: u64) -> Option<()> {
        if !world.with(|state| state.checks_progress) {
            return None;
        }
        let done = |step| {
            world.note(&format!("job {number} on n{}: {step:?}", at + 1));
            world.with(|state| state.progress.insert((at, step), state.now));
        };
        self.publisher
            .set_binding(
                (&self.queue, "amq.direct"),
                &self.queue,
                number.is_multiple_of(2),
            )
            .await?;
        done(Step::Declaration);
        self.publisher.publish(
            ("", &self.queue),
            &format!("job {}", world.client()),
            0,
            &[],
            &"x".repeat(BODY_BYTES),
        );
        matches!(
            self.publisher.receive().await?,
            Incoming::Confirm { acked: true, .. }
        )
        .then_some(())?;
        done(Step::Confirm);
        let tag = next_delivery(&mut self.consumer).await?;
        self.consumer.nack(tag, false);
        done(Step::Delivery);
        let tag = next_delivery(&mut self.dead_letters).await?;
        self.dead_letters.ack(tag);
        done(Step::DeadLetter);
        Some(())
    }
}

async fn next_delivery(client: &mut Client) -> Option<u64> {
    match client.receive().await? {
        Incoming::Delivered { tag, .. } => Some(tag),
        _ => None,
    }
}
