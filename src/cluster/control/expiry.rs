//! Keeps queues and MQTT sessions from expiring while their clients may be unable to reach them.
//!
//! A leader expires a queue only after all nodes that have not failed have confirmed that they serve their clients. Any use that
//! was on its way has then restarted the queue's timer.
//!
//! If both sides of a network partition can serve, neither can prove that something is unused. Each leader then also repeats the
//! [`resumption`] that follows an outage. A single failed node cannot serve by itself, and stops no expiry.
//!
//! The side with the topology's quorum can create queues and sessions, so it waits only for [`SUSPENSION_MAX`]. The other nodes' clients
//! then count as absent. That time starts again when a further node falls silent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::LeaseStatus;
use crate::sets::Cluster;
use crate::sets::placement::has_quorum;
use leveret_base::NodeId;
use leveret_queue::batch::resumption;
use leveret_queue::set::Command;

const INTERVAL: Duration = Duration::from_secs(3);
const SUSPENSION_MAX: Duration = Duration::from_secs(600);
/// The time that the waiting requests of clients get to arrive after a disruption.
const RECONNECT_TIME: Duration = Duration::from_secs(10);
/// This limits a node to 100 polls a second, whatever the cluster's size.
const PAUSE_PER_POLL: Duration = Duration::from_millis(10);

/// The first and the last time at which this node has noticed that clients may be held up.
#[derive(Default)]
struct Disruption(Option<(Instant, Instant)>);

impl Disruption {
    fn began_at(&self, now: Instant) -> Option<Instant> {
        self.0
            .and_then(|(first, last)| (now < last + RECONNECT_TIME).then_some(first))
    }

    fn notice(&mut self, now: Instant) {
        let first = self.began_at(now).unwrap_or_else(|| {
            tracing::info!("unused queues do not expire for now, because a node may be unable to serve its clients");
            now
        });
        self.0 = Some((first, now));
    }

    fn allows_expiry(&self, lease: LeaseStatus, now: Instant) -> bool {
        lease == LeaseStatus::Held
            && self
                .began_at(now)
                .is_none_or(|first| first + SUSPENSION_MAX < now)
    }
}

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    let disruption = Mutex::default();
    tokio::join!(biased; expire_queues(&cluster, &disruption), restart_timers(&cluster, &disruption));
}

/// A queue that this skips is reported again.
async fn expire_queues(cluster: &Cluster, disruption: &Mutex<Disruption>) {
    loop {
        let overdue = cluster.effects().overdue.take().await;
        let (mut nodes, health) = (cluster.records().0, cluster.monitor().health());
        let (failed, stopped) = (health.failed(), health.stopped());
        nodes.retain(|node| !failed.contains_key(&node.id) && !stopped.contains(&node.id));
        let begin = Instant::now();
        let serving = join_all(
            nodes
                .iter()
                .map(|node| cluster.lease_service().is_serving_clients(node.id)),
        )
        .await;
        if serving.contains(&false) || may_be_split(cluster, &cluster.monitor().health().cut_off())
        {
            disruption.lock().notice(Instant::now());
        } else {
            // A client that was held up gets as much time again for its next request.
            sleep(begin.elapsed()).await;
        }
        if disruption
            .lock()
            .allows_expiry(cluster.topology_lease().status(), Instant::now())
        {
            for (set, queue) in overdue {
                if let Some(handle) = cluster.set(set) {
                    let pushed = handle.push(&Command::Expire { queue });
                    handle.outbox().abandon_if_fenced([pushed.seq]);
                    handle.kick();
                }
            }
        }
        sleep(PAUSE_PER_POLL * nodes.len() as u32).await;
    }
}

async fn restart_timers(cluster: &Cluster, disruption: &Mutex<Disruption>) {
    let mut silent = BTreeSet::new();
    loop {
        sleep(INTERVAL).await;
        let earlier = std::mem::replace(&mut silent, cluster.monitor().health().cut_off());
        if !may_be_split(cluster, &silent) {
            continue;
        }
        let (mut disruption, now) = (disruption.lock(), Instant::now());
        if !silent.is_subset(&earlier) {
            *disruption = Disruption::default();
        }
        disruption.notice(now);
        if disruption.allows_expiry(cluster.topology_lease().status(), now) {
            continue;
        }
        for (set, group) in cluster.all_groups() {
            let term = group.leadership().borrow().term;
            if let Some(stamp) = cluster
                .options()
                .hub
                .hosted(set)
                .and_then(|hosted| hosted.clock.now())
            {
                drop(group.propose_in(term, resumption(stamp)));
            }
        }
    }
}

/// Returns whether the topology or a broker set could have a quorum among the silent nodes.
fn may_be_split(cluster: &Cluster, silent: &BTreeSet<NodeId>) -> bool {
    if silent.is_empty() {
        return false;
    }
    let (nodes, sets) = cluster.records();
    let others = &nodes.iter().map(|node| node.id).collect::<BTreeSet<_>>() - silent;
    let voters: Vec<NodeId> = cluster
        .topology_group()
        .members()
        .voters
        .into_keys()
        .collect();
    has_quorum(&voters, &others) || sets.iter().any(|set| has_quorum(&set.members, &others))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn disruption_delays_expiry_until_it_is_over_or_has_lasted_too_long() {
        let (mut disruption, begin) = (Disruption::default(), Instant::now());
        let at = |seconds| begin + Duration::from_secs(seconds);
        disruption.notice(begin);
        assert_eq!(
            [9, 10].map(|seconds| disruption.allows_expiry(LeaseStatus::Held, at(seconds))),
            [false, true]
        );
        for seconds in 1000..1700 {
            disruption.notice(at(seconds));
            assert_eq!(
                disruption.allows_expiry(LeaseStatus::Held, at(seconds)),
                seconds > 1600
            );
            assert!(!disruption.allows_expiry(LeaseStatus::CutOff, at(seconds)));
        }
    }
}
