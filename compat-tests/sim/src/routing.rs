//! Checks that routing is linearizable. A client binds and unbinds on one node, and publishes on another as soon as it has the answer.

use std::time::Duration;

use leveret::cluster::LeaseStatus;
use tokio::time::{sleep, timeout};

use crate::amqp::Field;
use crate::clients::{connect, pause};
use crate::exemptions::Exemption;
use crate::world::{Phase, World};

const QUEUE: &str = "routed";
const ROUND_TIMEOUT: Duration = Duration::from_secs(12);

pub async fn run(world: World) {
    while world.phase() == Phase::Load {
        // Rounds overlap, so that they go on while some wait for a node that is cut off.
        tokio::spawn(timeout(ROUND_TIMEOUT, check_one_binding(world.clone())));
        pause(&world, 100..600).await;
    }
}

async fn check_one_binding(world: World) -> Option<()> {
    let (from, at, key) = (
        world.any_node(),
        world.any_node(),
        world.client().to_string(),
    );
    let (mut binder, mut publisher) = (
        connect(&world, from, usize::MAX).await?,
        connect(&world, at, usize::MAX).await?,
    );
    publisher.enable_confirms().await?;
    binder
        .declare(QUEUE, &[("x-max-length", Field::Number(0))])
        .await?;
    for exists in [true, false] {
        binder
            .set_binding((QUEUE, "amq.direct"), &key, exists)
            .await?;
        let is_routed = tokio::select! {
            biased;
            // Such a node may use a binding that no longer exists.
            () = serves_without_quorum(&world, at), if !exists => {
                Exemption::SkipRouteWithoutQuorum.count();
                return None;
            }
            is_routed = publisher.is_routed("amq.direct", &key) => is_routed?,
        };
        world.with(|state| state.counts.routed += 1);
        if is_routed != exists {
            let change = if exists { "bind" } else { "unbind" };
            world.violation(format!(
                "outdated route: n{} has missed the {change} of key {key} on n{}",
                at + 1,
                from + 1
            ));
        }
    }
    Some(())
}

async fn serves_without_quorum(world: &World, at: usize) {
    let status = || {
        crate::clients::request(world, at, ROUND_TIMEOUT, |services| async move {
            services.node.lease_status()
        })
    };
    while !status().await.is_some_and(LeaseStatus::serves_last_copy) {
        sleep(Duration::from_millis(5)).await;
    }
}
