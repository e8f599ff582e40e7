//! An AMQP publisher with transactions. A successful commit counts as a confirm for each of its messages.

use tokio::time::sleep;

use crate::clients::{RETRY_EVERY, connect, pause};
use crate::history::MessageId;
use crate::publisher::{compose_for_amqp, publish};
use crate::world::{Phase, World};

pub async fn run(world: World) {
    while world.phase() == Phase::Load {
        let (at, publisher) = (world.any_node(), world.client());
        // The run does not end while a commit has no answer.
        world.with(|state| state.busy.insert((at, publisher)));
        commit_on_one_connection(&world, at, publisher).await;
        world.with(|state| state.busy.remove(&(at, publisher)));
        sleep(RETRY_EVERY).await;
    }
}

/// Commits messages to random queues, until a commit fails or the load ends.
async fn commit_on_one_connection(world: &World, at: usize, publisher: u64) -> Option<()> {
    let mut client = connect(world, at, usize::MAX).await?;
    client.enable_transactions().await?;
    let mut numbers = 1..;
    while world.phase() == Phase::Load {
        let count = world.random_in(1..4) as usize;
        let mut ids = Vec::new();
        for number in numbers.by_ref().take(count) {
            let queue = world.random_in(0..world.plan.dead_letter_queue() as u64) as usize;
            let id = MessageId {
                publisher,
                queue,
                number,
            };
            publish(world, at, &client, compose_for_amqp(world, id));
            ids.push(id);
        }
        client.commit().await?;
        ids.into_iter().for_each(|id| world.confirmed(at, id));
        world.with(|state| state.counts.commits += 1);
        pause(world, 0..150).await;
    }
    Some(())
}
