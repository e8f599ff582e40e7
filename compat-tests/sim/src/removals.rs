//! A client that purges a queue, takes messages with destructive gets, and deletes the queue.
//!
//! It gives up if the node does not answer soon. An abandoned purge or get may still remove messages that are published within
//! [`DISCONNECTED_TIMEOUT`], but no later ones. Every request excuses the loss of earlier messages, so the client makes few.

use std::sync::Arc;
use std::time::Duration;

use leveret::broker::SettleOutcome;
use leveret::cluster::LeaseStatus;
use serde_json::json;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::clients::{RETRY_EVERY, connect, request};
use crate::history::Delivery;
use crate::node::Services;
use crate::plan::DISCONNECTED_TIMEOUT;
use crate::sqs;
use crate::world::{Phase, World};

const TIMEOUT: Duration = Duration::from_secs(1);
/// The management API's time limit, and the documented one for a request whose client has left, with room for a slow clock.
const REQUEST_LIMIT: Duration = Duration::from_secs(30);
const DISCONNECT_GRACE: Duration = Duration::from_millis(2300);

/// Makes requests at random nodes in the first half of the load, and a last one at a node that the long outage has cut off.
pub async fn run(world: World, queue: usize) {
    let half = world.now() + world.plan.load / 2;
    while world.phase() == Phase::Load {
        if let Some(at) = world.with(|state| state.cut_off) {
            return remove(&world, at, queue).await;
        }
        if world.now() < half && world.random_in(0..15) == 0 {
            remove(&world, world.any_node(), queue).await;
        }
        sleep(RETRY_EVERY).await;
    }
}

async fn remove(world: &World, at: usize, queue: usize) {
    let done = match world.random_in(0..3) {
        0 if world.plan.queues[queue].deletes => delete(world, at, queue).await,
        1 => get(world, at, queue).await,
        _ => purge(world, at, queue).await,
    };
    world.note(&format!("the request at n{} succeeded: {done}", at + 1));
    world.with(|state| match done {
        true => state.counts.removals += 1,
        false => state.counts.abandoned += 1,
    });
}

async fn purge(world: &World, at: usize, queue: usize) -> bool {
    let name = world.plan.queues[queue].name.clone();
    let protocol = world.pick(&["AMQP", "SQS", "the management API"]);
    world.note(&format!("purge {name} at n{} through {protocol}", at + 1));
    let removal = world.with(|state| state.history.removal_begins(queue));
    let done = match protocol {
        "AMQP" => {
            let purge = async { connect(world, at, usize::MAX).await?.purge(&name).await };
            timeout(TIMEOUT, purge).await.ok().flatten()
        }
        "SQS" => {
            world.with(|state| state.history.removal_ends_leases(removal));
            let purged = sqs::call(world, (at, queue), "PurgeQueue", json!({})).await;
            purged.map(drop)
        }
        _ => {
            let purge = move |services: Services| async move {
                match removal % 2 {
                    0 => services.direct().purge(&name).await.ok(),
                    _ => services.direct().purge_waiting(&name).await.ok(),
                }
            };
            request(world, at, TIMEOUT, purge).await.flatten()
        }
    };
    let until = world.now() + done.map_or(DISCONNECTED_TIMEOUT, |()| Duration::ZERO);
    world.with(|state| state.history.removal_ends(removal, until));
    done.is_some()
}

async fn get(world: &World, at: usize, queue: usize) -> bool {
    let (name, began) = (world.plan.queues[queue].name.clone(), world.now());
    world.note(&format!("get from {name} at n{}", at + 1));
    let removal = world.with(|state| state.history.removal_begins(queue));
    let get = |services: Services| async move {
        let direct = services.direct();
        direct
            .get(&name, 5, SettleOutcome::Ack, usize::MAX)
            .await
            .ok()
    };
    let got = request(world, at, TIMEOUT, get).await.flatten();
    // A successful get removes only the messages that it returns.
    let until = match got {
        Some(_) => Duration::ZERO,
        None => world.now() + DISCONNECTED_TIMEOUT,
    };
    world.with(|state| state.history.removal_ends(removal, until));
    let consumer = world.client();
    for message in got.iter().flatten() {
        if let Some(id) = world.identify(&message.body) {
            world.delivered(&Delivery {
                consumer,
                queue,
                id,
                redelivered: message.redelivered,
                held: false,
            });
            world.consumed(id, began);
        }
    }
    got.is_some()
}

async fn delete(world: &World, at: usize, queue: usize) -> bool {
    let name = world.plan.queues[queue].name.clone();
    world.note(&format!("delete {name} at n{}", at + 1));
    let (on_node, latest) = (world.clone(), world.now() + TIMEOUT + DISCONNECT_GRACE);
    let handle = move |services: Services| async move {
        // A node that was cut off learns only now which queue has that name.
        let lease = services.node.cluster.topology_lease();
        lease.wait_for(|status| status == LeaseStatus::Held).await;
        let direct = services.direct();
        let (id, _) = direct.queue(&name)?;
        on_node.with(|state| {
            if state.now <= latest {
                let highest = state.history.deleted.entry(queue).or_insert(id);
                *highest = id.max(*highest);
            }
        });
        direct.delete_queue(&name, false, false).await.ok()
    };
    // As in the management API, the request has a task in which it outlives its client for a short time.
    let delete = move |services: Services| async move {
        let (node, (_connected, left)) = (Arc::clone(&services.node), oneshot::channel::<()>());
        let disconnected = async { _ = left.await };
        let run = async move {
            node.run_request(REQUEST_LIMIT, disconnected, handle(services))
                .await
        };
        tokio::spawn(run).await.ok()?.ok()?
    };
    request(world, at, TIMEOUT, delete)
        .await
        .flatten()
        .is_some()
}
