//! Measures the traffic of an idle cluster, and the cost of a change to its topology.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::{DEADLINE, Run};
use crate::world::World;
use crate::{clients, invariants, net, placement};

const CHANGES: u32 = 200;
const QUEUE: &str = "measured";

/// Returns the packets and bytes that all nodes have sent since the last call.
fn take_traffic() -> [u64; 2] {
    [&net::PACKETS, &net::BYTES].map(|total| total.swap(0, Ordering::Relaxed))
}

impl Run<'_> {
    pub(super) fn measure_costs(&mut self) -> Result<(), String> {
        self.run_until(DEADLINE, |world| {
            invariants::formed(world).and_then(|()| placement::settled(world))
        })?;
        let period = self.world.plan.load;
        self.run_for(period)?;
        take_traffic();
        self.run_for(period)?;
        let [packets, bytes] =
            take_traffic().map(|total| total / self.world.plan.founders as u64 / period.as_secs());
        println!("an idle node sends {packets} packets and {bytes} bytes per second");

        let world = self.world.clone();
        world.with(|state| state.unfinished.insert(QUEUE));
        self.sim.client("binder", async move {
            let measured = measure_changes(&world).await;
            let (time, [packets, bytes]) = measured.ok_or("a binding was refused")?;
            println!("a binding takes {time:?}, {packets} packets and {bytes} bytes");
            world.with(|state| state.unfinished.remove(QUEUE));
            Ok(())
        });
        self.run_until(DEADLINE, |world| {
            let is_done = world.with(|state| state.unfinished.is_empty());
            is_done.then_some(()).ok_or("the bindings wait".to_owned())
        })
    }
}

/// Returns the average time and traffic of bindings that one client makes one after the other.
async fn measure_changes(world: &World) -> Option<(Duration, [u64; 2])> {
    let mut client = clients::connect(world, world.plan.founders - 1, usize::MAX).await?;
    client.declare(QUEUE, &[]).await?;
    take_traffic();
    let began = world.now();
    for key in 0..CHANGES {
        client
            .set_binding((QUEUE, "amq.direct"), &key.to_string(), true)
            .await?;
    }
    let traffic = take_traffic().map(|total| total / u64::from(CHANGES));
    Some(((world.now() - began) / CHANGES, traffic))
}
