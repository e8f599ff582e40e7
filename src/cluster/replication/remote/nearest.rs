//! Returns a watch to a nearer member, once that can continue it. Traffic between zones costs money, and between cities also time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::RemoteSet;

/// The interval between the attempts, and the time limit of each.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

impl RemoteSet {
    /// Completes when a member that is nearer than the watched one has its recent events. Returns its place among the members by distance.
    pub(super) async fn nearer_member(&self) -> usize {
        if self.set().is_local() {
            return std::future::pending().await;
        }
        loop {
            sleep(PROBE_INTERVAL).await;
            let (members, watched) = (self.peers.by_distance(self.set()), self.watched());
            let Some((present, _)) = members.iter().find(|(_, node)| Some(*node) == watched) else {
                continue;
            };
            for (at, (_, node)) in members
                .iter()
                .take_while(|(distance, _)| distance < present)
                .enumerate()
            {
                let (after, epoch) = (
                    self.last_received.load(Ordering::Acquire),
                    self.owner.load(Ordering::Acquire),
                );
                // A member that lags refuses the watch.
                let probe =
                    timeout(PROBE_INTERVAL, self.open_watch(*node, Some(after), epoch)).await;
                if matches!(probe, Ok(Some((head, _))) if head.resumed) {
                    return at;
                }
            }
        }
    }
}
