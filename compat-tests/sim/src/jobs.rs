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
use crate::node::Services;
use crate::world::{Phase, World};

/// The first has limits as a whole, and the second for each group. The others are named after their `x-message-keys`.
pub const QUEUES: [&str; 5] = [
    "limited",
    "limited-per-group",
    "keep-first",
    "keep-latest",
    "keep-all",
];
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

type SharedDeliveries = Arc<Mutex<BTreeMap<(usize, u8), Deliveries>>>;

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
    for (queue, scope) in QUEUES.into_iter().zip(["", "-per-group"]) {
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
    for &mode in &QUEUES[2..] {
        client
            .declare(mode, &[("x-message-keys", Field::Text(mode.to_owned()))])
            .await?;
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
        world.pick(&[0, 1]),
    );
    for group in [1, 1, 1, 2] {
        client.publish(
            ("", QUEUES[queue]),
            "",
            0,
            &[("x-group-id", Field::Number(group))],
            &format!("{group}-{}", world.client()),
        );
    }
    client.consume(QUEUES[queue], Some(1)).await?;
    while let Incoming::Delivered { tag, body, .. } = client.receive().await? {
        let scope = (queue, body[0] * queue as u8);
        {
            let mut seen = seen.lock();
            let seen = seen.entry(scope).or_default();
            seen.count += 1;
            seen.held
                .extend((!seen.acknowledged.contains(&body)).then(|| body.clone()));
            // The clocks of both broker sets may be a tenth fast, and a leader that restarts adopts its wall clock.
            let elapsed = (world.now() - start + world.now() / 5).as_secs() as u32 + 2;
            let too_fast =
                seen.count > RATE * elapsed && !world.with(|state| state.history.clocks_jumped);
            if seen.held.len() > IN_FLIGHT as usize || too_fast {
                world.violation(format!(
                    "exceeded limit: {} has {:?} in flight, after {} deliveries in {elapsed} s",
                    QUEUES[queue], seen.held, seen.count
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

/// Publishes a new key twice. Its queue must then have one such message, and none after a cancellation.
async fn check_one_key(world: World) -> Option<()> {
    let (queue, key) = (world.pick(&QUEUES[2..]), world.client().to_string());
    for _ in 0..2 {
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
        matches!(
            client.receive().await?,
            Incoming::Confirm { acked: true, .. }
        )
        .then_some(())?;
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
        if world.phase() == Phase::Load && expected.is_some_and(|expected| expected != outcome) {
            world.violation(format!(
                "wrong key: {key} in {queue} is {outcome:?}, not {expected:?}"
            ));
        }
    }
    world.with(|state| state.counts.keyed += 1);
    Some(())
}
