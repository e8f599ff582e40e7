//! Schedules the log writers of one node: each write runs after a simulated disk latency, and not while the disk is stalled.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leveret::log::{HostedWriter, WakeWriter, WriterHost};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::world::World;

/// Idle time after which a log's writer records that its last write was complete.
const IDLE: Duration = Duration::from_secs(1);

/// Runs one node's log writers in simulated time.
#[derive(Clone)]
pub struct DiskScheduler {
    pub world: World,
    pub at: usize,
    pub dead: Arc<AtomicBool>,
}

impl fmt::Debug for DiskScheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "disk of n{}", self.at + 1)
    }
}

impl DiskScheduler {
    /// Returns the latency of one write, which is usually zero.
    fn delay(&self) -> Duration {
        let roll = self.world.random_in(0..100);
        let added = self.world.with(|state| state.nodes[self.at].write_delay);
        added + Duration::from_millis(if roll < 60 { 0 } else { roll % 5 + 1 })
    }

    async fn run(self, turns: Arc<HostedWriter>, wake: Arc<Notify>) {
        loop {
            if timeout(IDLE, wake.notified()).await.is_err() {
                if !self.stalled() && !self.dead.load(Ordering::Acquire) {
                    turns.idle();
                }
                continue;
            }
            let Some(began) = turns.begin_group() else {
                continue;
            };
            sleep(self.delay()).await;
            while self.stalled() {
                sleep(Duration::from_millis(20)).await;
            }
            if self.dead.load(Ordering::Acquire) {
                return;
            }
            if turns.run_once(began) {
                wake.notify_one();
            }
        }
    }

    fn stalled(&self) -> bool {
        let now = turmoil::sim_elapsed().unwrap_or_default();
        self.world
            .with(|state| state.nodes[self.at].stalled_until > now)
    }
}

impl WriterHost for DiskScheduler {
    fn host(&self, turns: Arc<HostedWriter>) -> WakeWriter {
        let wake = Arc::new(Notify::new());
        tokio::spawn(self.clone().run(turns, Arc::clone(&wake)));
        Arc::new(move || wake.notify_one())
    }
}
