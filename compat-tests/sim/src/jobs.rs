//! Checks delivery limits, message keys and a deduplicating exchange, on queues of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use leveret::base::Millis;
use leveret::broker::{KeyChange, KeyOutcome};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::amqp::{Field, Incoming};
use crate::clients::{RETRY_EVERY, connect, pause, request};
use crate::exemptions::Exemption;
use crate::node::Services;
use crate::world::{Phase, World};

/// The first three have delivery limits. The next three are named after their `x-message-keys`.
pub const QUEUES: [&str; 7] = [
    "limited",
    PER_GROUP,
    WITH_MOVERS,
    "keep-first",
    "keep-latest",
    "keep-all",
    REFUSING,
];
const PER_GROUP: &str = "limited-per-group";
/// Consumers that ignore the limits take messages from it too.
const WITH_MOVERS: &str = "limited-with-movers";
/// It has `x-message-deduplication`.
const REFUSING: &str = "refuse-duplicates";
/// It routes to `keep-all`.
const EXCHANGE: &str = "deduplicating";
const IN_FLIGHT: u32 = 2;
const RATE: u32 = 2;
const TIMEOUT: Duration = Duration::from_secs(4);
const DELAY_MS: u32 = 86_400_000;

/// The deliveries of one queue or group. A requeued message precedes new ones, so it may count as held.
#[derive(Default)]
struct Deliveries {
    count: u32,
    held: BTreeSet<Bytes>,
    acknowledged: BTreeSet<Bytes>,
}

type SharedDeliveries = Arc<Mutex<BTreeMap<(&'static str, u8), Deliveries>>>;

pub async fn run(world: World) {
    while world.phase() == Phase::Load && timeout(TIMEOUT, declare(&world)).await != Ok(Some(())) {
        sleep(RETRY_EVERY).await;
    }
    let (seen, start) = (SharedDeliveries::default(), world.now());
    while world.phase() == Phase::Load {
        tokio::spawn(timeout(
            TIMEOUT,
            work(world.clone(), Arc::clone(&seen), start),
        ));
        tokio::spawn(timeout(TIMEOUT, check_one_key(world.clone())));
        if world.pick(&[true, false, false, false]) {
            tokio::spawn(timeout(TIMEOUT, move_one_job(world.clone())));
        }
        pause(&world, 200..800).await;
    }
    for queue in QUEUES {
        let delete = move |services: Services| async move {
            services
                .direct()
                .delete_queue(queue, false, false)
                .await
                .ok()
        };
        while request(&world, world.any_node(), TIMEOUT, delete)
            .await
            .flatten()
            .is_none()
        {
            sleep(RETRY_EVERY).await;
        }
    }
}

async fn declare(world: &World) -> Option<()> {
    let mut client = connect(world, world.any_node(), usize::MAX).await?;
    for (queue, scope) in QUEUES.into_iter().zip(["", "-per-group", ""]) {
        let (in_flight, rate) = (
            format!("x-max-in-flight{scope}"),
            format!("x-max-delivery-rate{scope}"),
        );
        client
            .declare(
                queue,
                &[
                    (&in_flight, Field::Number(IN_FLIGHT)),
                    (&rate, Field::Number(RATE)),
                ],
            )
            .await?;
    }
    for &queue in &QUEUES[3..] {
        let argument = match queue {
            REFUSING => ("x-message-deduplication", Field::True),
            mode => ("x-message-keys", Field::Text(mode.to_owned())),
        };
        client.declare(queue, &[argument]).await?;
    }
    client
        .declare_exchange(
            EXCHANGE,
            "x-message-deduplication",
            &[("x-cache-size", Field::Number(10_000))],
        )
        .await?;
    client.set_binding(("keep-all", EXCHANGE), "", true).await
}

/// Publishes a few jobs, and then works on any. Their bodies begin with their group.
async fn work(world: World, seen: SharedDeliveries, start: Duration) -> Option<()> {
    let (mut client, queue) = (
        connect(&world, world.any_node(), usize::MAX).await?,
        world.pick(&QUEUES[..3]),
    );
    for group in [1, 1, 1, 2] {
        client.publish(
            ("", queue),
            "",
            0,
            &[("x-group-id", Field::Number(group))],
            &format!("{group}-{}", world.client()),
        );
    }
    client.consume(queue, Some(1)).await?;
    while let Incoming::Delivered { tag, body, .. } = client.receive().await? {
        let scope = (queue, if queue == PER_GROUP { body[0] } else { 0 });
        {
            let mut seen = seen.lock();
            let seen = seen.entry(scope).or_default();
            seen.count += 1;
            seen.held
                .extend((!seen.acknowledged.contains(&body)).then(|| body.clone()));
            // The clocks of both broker sets may be a tenth fast, and a leader that restarts adopts its wall clock.
            let elapsed = (world.now() - start + world.now() / 5).as_secs() as u32 + 2;
            let too_fast = seen.count > RATE * elapsed
                && !Exemption::RateAfterClockJump
                    .applies_if(world.with(|state| state.history.clocks_jumped));
            // A mover may have taken a requeued message, which then counts as held here but has no slot.
            let too_many = seen.held.len() > IN_FLIGHT as usize
                && !Exemption::InFlightBesideMover.applies_if(queue == WITH_MOVERS);
            if too_many || too_fast {
                world.violation(format!(
                    "exceeded limit: {queue} has {:?} in flight, after {} deliveries in {elapsed} s",
                    seen.held, seen.count
                ));
            }
        }
        world.with(|state| state.counts.limited += 1);
        pause(&world, 0..world.pick(&[50, 50, 3000])).await;
        let mut seen = seen.lock();
        let seen = seen.entry(scope).or_default();
        seen.acknowledged.extend(seen.held.take(&body));
        client.ack(tag);
    }
    Some(())
}

/// Takes a message as an operator's move does, and then acknowledges it, requeues it or disconnects.
async fn move_one_job(world: World) -> Option<()> {
    let mut client = connect(&world, world.any_node(), usize::MAX).await?;
    let arguments = [("x-ignore-limits", Field::True)];
    client
        .consume_with(WITH_MOVERS, Some(1), &arguments)
        .await?;
    let Incoming::Delivered { tag, .. } = client.receive().await? else {
        return None;
    };
    pause(&world, 0..1000).await;
    match world.pick(&[Some(true), Some(false), None])? {
        true => client.ack(tag),
        false => client.nack(tag, true),
    }
    Some(())
}

/// Publishes a new key twice. Its queue must then have one such message, and none after a cancellation.
async fn check_one_key(world: World) -> Option<()> {
    let (queue, key) = (world.pick(&QUEUES[3..]), world.client().to_string());
    for is_duplicate in [false, true] {
        let mut client = connect(&world, world.any_node(), usize::MAX).await?;
        client.enable_confirms().await?;
        let headers = [
            ("x-deduplication-header", Field::Text(key.clone())),
            ("x-delay", Field::Number(DELAY_MS)),
        ];
        client.publish(
            (if queue == "keep-all" { EXCHANGE } else { "" }, queue),
            "",
            0,
            &headers,
            "job",
        );
        let Incoming::Confirm { acked, .. } = client.receive().await? else {
            return None;
        };
        (acked || (is_duplicate && queue == REFUSING)).then_some(())?;
        pause(&world, 0..1000).await;
    }
    let later = KeyChange::Reschedule(Millis(DELAY_MS.into()));
    for (change, expected) in [
        (later, Some(KeyOutcome::Changed(1))),
        (KeyChange::Cancel, None),
        (later, Some(KeyOutcome::NotFound)),
    ] {
        let name = key.clone();
        let send = move |services: Services| async move {
            services
                .direct()
                .change_by_key(queue, &name, change)
                .await
                .ok()
        };
        let outcome = request(&world, world.any_node(), TIMEOUT, send).await??;
        // After the load, the queue is deleted.
        if expected.is_some_and(|expected| expected != outcome)
            && !Exemption::KeyAfterLoad.applies_if(world.phase() != Phase::Load)
        {
            world.violation(format!(
                "wrong key: {key} in {queue} is {outcome:?}, not {expected:?}"
            ));
        }
    }
    world.with(|state| state.counts.keyed += 1);
    Some(())
}
