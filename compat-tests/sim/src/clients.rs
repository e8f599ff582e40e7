//! Starts all clients, connects them to nodes, and keeps their queues declared.
//!
//! The clients live on a host of their own, so they outlive the nodes. A client still reads what a node wrote before it died.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leveret::broker::pipe;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use crate::amqp::Client;
use crate::amqp::Field;
use crate::node::{NodeRequest, Services};
use crate::plan::Scenario;
use crate::queues::EXPIRING_NAME;
use crate::world::{Phase, World};
use crate::{
    amqp10, backup, bank, consumer, jobs, links, mqtt, operator, pipeline, progress, publisher,
    removals, routing, sqs, stream, transactions,
};

/// The pause before a client retries.
pub const RETRY_EVERY: Duration = Duration::from_millis(100);
const CONSUMERS_PER_QUEUE: usize = 3;
const DECLARE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs for as long as the simulation.
pub async fn run_all(world: World) -> turmoil::Result {
    wait_for_phase(&world, Phase::Declaring).await;
    tokio::spawn(declare(world.clone()));
    tokio::spawn(declare_expiring(world.clone()));
    if !world.plan.upgrades() {
        sqs::create_key(&world).await;
        operator::put_policies(&world).await;
        let queues = world.plan.queues.len();
        while world.with(|state| state.history.declared.len()) < queues {
            sleep(RETRY_EVERY).await;
        }
        if world.plan.scenario != Scenario::Scheduling {
            links::set_up(&world).await;
            bank::set_up(&world).await;
            if pipeline::set_up(&world).await.is_none() {
                world.violation("the pipeline's queues cannot be declared".to_owned());
            }
        }
        world.enter(Phase::Load);
        tokio::spawn(backup::take(world.clone()));
    }
    if world.plan.scenario == Scenario::Scheduling {
        for queue in 0..world.plan.dead_letter_queue() {
            for _ in 0..publisher::PER_QUEUE {
                tokio::spawn(publisher::run(world.clone(), world.any_node(), Some(queue)));
            }
        }
    } else {
        for at in 0..world.plan.max_nodes {
            tokio::spawn(publisher::run(world.clone(), at, None));
        }
    }
    if world.plan.scenario != Scenario::Scheduling && !world.plan.upgrades() {
        tokio::spawn(mqtt::run(world.clone()));
        tokio::spawn(amqp10::run(world.clone()));
        tokio::spawn(stream::run(world.clone()));
        tokio::spawn(transactions::run(world.clone()));
        tokio::spawn(routing::run(world.clone()));
        tokio::spawn(jobs::run(world.clone()));
        world.with(|state| state.has_bank = true);
        tokio::spawn(bank::run(world.clone()));
        tokio::spawn(pipeline::run(world.clone()));
        tokio::spawn(links::run(world.clone()));
    }
    for at in 0..world.plan.max_nodes {
        tokio::spawn(progress::run(world.clone(), at));
    }
    for (index, queue) in world.plan.queues.iter().enumerate() {
        for _ in 0..CONSUMERS_PER_QUEUE {
            tokio::spawn(consumer::run(world.clone(), index));
        }
        if queue.sqs {
            tokio::spawn(sqs::send(world.clone(), index));
        }
        if queue.sqs && !queue.single_active {
            tokio::spawn(sqs::receive(world.clone(), index));
        }
        if queue.purges {
            tokio::spawn(removals::run(world.clone(), index));
        }
    }
    std::future::pending().await
}

/// Waits until the run has reached a phase.
pub async fn wait_for_phase(world: &World, phase: Phase) {
    while world.phase() < phase {
        sleep(RETRY_EVERY).await;
    }
}

/// Sleeps for a number of milliseconds that the seed chooses.
pub async fn pause(world: &World, ms: std::ops::Range<u64>) {
    sleep(Duration::from_millis(world.random_in(ms))).await;
}

/// Opens an AMQP connection on which the node may write up to `buffer_bytes` unread bytes. Returns `None` if the node is not serving.
pub async fn connect(world: &World, at: usize, buffer_bytes: usize) -> Option<Client> {
    Client::open(open_pipe(world, at, buffer_bytes, NodeRequest::Serve)?).await
}

/// Opens a connection for the protocol that `serve` selects.
pub fn open_pipe(
    world: &World,
    at: usize,
    buffer_bytes: usize,
    serve: impl FnOnce(pipe::PipeEnd) -> NodeRequest,
) -> Option<pipe::PipeEnd> {
    let (orders, dead) = world.with(|state| {
        let node = &state.nodes[at];
        (node.orders.clone(), Arc::clone(&node.dead))
    });
    let (client, server) = pipe::pair(buffer_bytes, dead);
    orders?.send(serve(server)).ok()?;
    Some(client)
}

/// Runs a request on a node, as its HTTP server would. Returns `None` if the node is down or does not respond within `limit`. When the
/// client gives up, the request's future is dropped.
pub async fn request<T, F>(
    world: &World,
    at: usize,
    limit: Duration,
    handle: impl FnOnce(Services) -> F + Send + 'static,
) -> Option<T>
where
    T: Send + 'static,
    F: Future<Output = T> + Send + 'static,
{
    let (orders, dead) = world.with(|state| {
        let node = &state.nodes[at];
        (node.orders.clone(), Arc::clone(&node.dead))
    });
    let (mut reply, response) = oneshot::channel();
    let run = NodeRequest::run(move |services| async move {
        tokio::select! {
            biased;
            () = reply.closed() => {}
            result = handle(services) => if !dead.load(Ordering::Acquire) {
                drop(reply.send(result));
            }
        }
    });
    orders?.send(run).ok()?;
    timeout(limit, response).await.ok()?.ok()
}

/// Declares a queue at about the times when it expires. It must be gone at the end of the run.
async fn declare_expiring(world: World) {
    const EXPIRES_MS: u32 = 2_000;
    while world.phase() <= Phase::Load {
        let declared = timeout(DECLARE_TIMEOUT, async {
            let mut client = connect(&world, world.any_node(), usize::MAX).await?;
            client
                .declare(EXPIRING_NAME, &[("x-expires", Field::Number(EXPIRES_MS))])
                .await
        });
        _ = declared.await;
        sleep(Duration::from_millis(EXPIRES_MS.into())).await;
    }
}

/// Declares every queue, and declares it again after it was deleted.
async fn declare(world: World) {
    // An at-least-once queue cannot be drained without its dead-letter queue.
    let (target, mut has_target) = (world.plan.dead_letter_queue(), false);
    while world.phase() <= Phase::Load || !has_target {
        let is_loaded = world.phase() <= Phase::Load;
        for (index, queue) in world
            .plan
            .queues
            .iter()
            .enumerate()
            .filter(|(index, _)| is_loaded || *index == target)
        {
            let at = world.any_node();
            let known = world.queue_id(at, index);
            if known.is_some_and(|id| world.with(|state| state.history.declared.contains(&id))) {
                continue;
            }
            let declared = timeout(DECLARE_TIMEOUT, async {
                let mut client = connect(&world, at, usize::MAX).await?;
                client.declare(&queue.name, &queue.arguments()).await?;
                world.queue_id(at, index)
            });
            if let Ok(Some(id)) = declared.await {
                world.note(&format!("{} is declared as queue {id}", queue.name));
                world.with(|state| state.history.declared.insert(id));
                has_target |= index == target;
            }
        }
        sleep(RETRY_EVERY).await;
    }
}
