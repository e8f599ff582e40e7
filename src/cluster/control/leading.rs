//! Paces the background work that only a leader does. Such a task sleeps while nothing changes.
//!
//! A task runs at a fixed interval only while it waits for a deadline, or if it watches something that signals no change: a disk, a
//! bucket, a peer's silence, or a difference between two state machines.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::sets::Cluster;
use leveret_raft::Leadership;

/// Completes once the topology or [`Cluster::led_sets`] may have changed since this call. A task must call it before it reads them.
pub fn next_change(cluster: &Cluster) -> impl Future<Output = ()> + use<> {
    let mut topology = cluster.topology().changes();
    let mut leaders = cluster.table().leader_changes.subscribe();
    async move { _ = select(pin!(topology.changed()), pin!(leaders.changed())).await }
}

/// The event for which a task waits between two rounds. It also gets a round whenever this node becomes the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextRound {
    /// The topology has changed since the last round began.
    OnChange,
    /// The same, or this time has passed.
    OnChangeOr(Duration),
    /// This time has passed.
    After(Duration),
}

/// The rounds of one task that only the topology's leader runs.
#[derive(Debug)]
pub struct LeaderRounds {
    leadership: watch::Receiver<Leadership>,
    changes: watch::Receiver<u64>,
    /// The shortest time from the start of one round to the next, so that a burst of changes needs few rounds.
    interval_min: Duration,
    /// The term and the start of the last round.
    last: Option<(u64, Instant)>,
}

impl LeaderRounds {
    /// Creates the rounds of a task whose first one is due.
    #[must_use]
    pub fn new(cluster: &Cluster, interval_min: Duration) -> Self {
        Self {
            leadership: cluster.topology_group().leadership(),
            changes: cluster.topology().changes(),
            interval_min,
            last: None,
        }
    }

    /// Waits until the next round is due and this node leads. Returns whether it is the first round of a new term.
    pub async fn wait_for(&mut self, next: NextRound) -> bool {
        if let Some((term, began)) = self.last {
            let changes = &mut self.changes;
            let is_due = async {
                match next {
                    NextRound::OnChange => drop(changes.changed().await),
                    NextRound::OnChangeOr(limit) => drop(timeout(limit, changes.changed()).await),
                    NextRound::After(pause) => sleep(pause).await,
                }
            };
            let has_ended = async {
                drop(
                    self.leadership
                        .wait_for(|now| !now.leading || now.term != term)
                        .await,
                )
            };
            tokio::select! {
                biased;
                () = is_due => {}
                () = has_ended => {}
            }
            if began.elapsed() < self.interval_min {
                sleep_until(began + self.interval_min).await;
            }
        }
        let leading = self
            .leadership
            .wait_for(|now| now.leading)
            .await
            .map(|now| now.term);
        let Ok(term) = leading else {
            // The replica has stopped, and so will the task.
            return std::future::pending().await;
        };
        self.changes.mark_unchanged();
        self.last
            .replace((term, Instant::now()))
            .is_none_or(|(last, _)| last != term)
    }
}
