//! Finds the work of the shards whose broker sets this node leads, and runs it concurrently. The work is in the shards' state, so
//! whatever fails or is interrupted is found again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::sleep;

use leveret_base::{Clock, QueueId, SetId, SystemClock};
use leveret_core::LeaseStatus;
use leveret_core::mqtt::{MqttAction, MqttDuty, MqttDutyId, MqttDutyKind, MqttShard};

use super::{CHECK_INTERVAL, with_store_timeout};
use crate::MqttServer;

/// The most duties of one kind that run at a time in one shard.
const RUNNING_MAX: usize = 256;
const PAUSE_AFTER_ACTION: Duration = Duration::from_millis(20);
const RESUME_INTERVAL: Duration = Duration::from_secs(1);

/// One shard's running duties of one kind.
#[derive(Default)]
struct RunningDuties {
    ids: BTreeSet<MqttDutyId>,
    /// The search continues here, so that duties which keep failing do not hold back the others.
    last_started: Option<MqttDutyId>,
}

impl RunningDuties {
    fn start_next(&mut self, shard: &MqttShard, kind: MqttDutyKind) -> Vec<(MqttDutyId, MqttDuty)> {
        let room = RUNNING_MAX - self.ids.len();
        let candidates = shard
            .duties(kind, self.last_started.clone())
            .chain(shard.duties(kind, None));
        let new =
            candidates.filter(|(id, _)| !self.ids.contains(*id) && self.ids.insert((*id).clone()));
        let started: Vec<_> = new
            .take(room)
            .map(|(id, duty)| (id.clone(), duty.clone()))
            .collect();
        if let Some((id, _)) = started.last() {
            self.last_started = Some(id.clone());
        }
        started
    }
}

#[derive(Default)]
struct ShardWork {
    duties: [RunningDuties; MqttDutyKind::ALL.len()],
    /// Whether an action for the whole shard is running.
    has_action: bool,
}

struct ShardLeader<'a> {
    server: &'a MqttServer,
    work: BTreeMap<QueueId, ShardWork>,
    /// Each returns its shard, and its duty unless it is an action.
    running: FuturesUnordered<BoxFuture<'a, (QueueId, Option<MqttDutyId>)>>,
}

impl ShardLeader<'_> {
    /// Starts a shard's new work, and returns the time until its next deadline.
    fn start_work(&mut self, set: SetId, shard: QueueId) -> Option<Duration> {
        let (server, work) = (self.server, self.work.entry(shard).or_default());
        let (duties, nodes, deadline) = server.broker.read_own_shard(set, shard, |state| {
            (
                MqttDutyKind::ALL.map(|kind| work.duties[kind as usize].start_next(state, kind)),
                Vec::from_iter(state.owner_nodes()),
                state.next_deadline(),
            )
        })?;
        for (id, duty) in duties.into_iter().flatten() {
            self.running.push(Box::pin(async move {
                if with_store_timeout(server.perform_duty(shard, &id, duty))
                    .await
                    .is_err()
                {
                    sleep(CHECK_INTERVAL).await;
                }
                (shard, Some(id))
            }));
        }
        let wait = deadline.map(|at| Duration::from_millis(at.since(SystemClock.now()).0));
        let action = match (
            nodes.into_iter().find(|node| server.has_failed(*node)),
            server.broker.lease_status(),
        ) {
            (Some(failed), _) => Some((MqttAction::ReleaseNode(failed), PAUSE_AFTER_ACTION)),
            (None, LeaseStatus::Held) => wait
                .filter(Duration::is_zero)
                .map(|_| (MqttAction::Expire, PAUSE_AFTER_ACTION)),
            // No client can connect without the topology's lease.
            (None, LeaseStatus::NoQuorum | LeaseStatus::CutOff) => {
                wait.map(|_| (MqttAction::Resume, RESUME_INTERVAL))
            }
            (None, LeaseStatus::Isolated | LeaseStatus::Renewing) => None,
        };
        if let Some((action, pause)) = action
            && !std::mem::replace(&mut work.has_action, true)
        {
            self.running.push(Box::pin(async move {
                drop(with_store_timeout(server.change_shard(shard, action)).await);
                sleep(pause).await;
                (shard, None)
            }));
        }
        wait.filter(|wait| !wait.is_zero())
    }

    fn finish(&mut self, (shard, duty): (QueueId, Option<MqttDutyId>)) {
        let work = self.work.entry(shard).or_default();
        match duty {
            Some(id) => _ = work.duties[id.kind as usize].ids.remove(&id),
            None => work.has_action = false,
        }
    }
}

impl MqttServer {
    /// Runs until the node stops.
    pub(super) async fn lead_shards(&self) {
        let mut leader = ShardLeader {
            server: self,
            work: BTreeMap::new(),
            running: FuturesUnordered::new(),
        };
        loop {
            let (sets, mut wait) = (self.broker.led_sets(), CHECK_INTERVAL);
            let watches = sets.iter().filter_map(|set| self.broker.watch_shards(*set));
            let mut new_duties: FuturesUnordered<_> = watches
                .map(|mut watch| async move { _ = watch.changed().await })
                .collect();
            for shard in self.all_open_shards() {
                if let Some(set) = self
                    .broker
                    .active_set_of(shard)
                    .filter(|set| sets.contains(set))
                {
                    wait = wait.min(leader.start_work(set, shard).unwrap_or(wait));
                }
            }
            leader.work.retain(|_, work| {
                work.has_action || work.duties.iter().any(|duties| !duties.ids.is_empty())
            });
            tokio::select! {
                biased;
                Some(done) = leader.running.next() => leader.finish(done),
                Some(()) = new_duties.next() => {}
                () = sleep(wait) => {}
            }
            while let Some(Some(done)) = leader.running.next().now_or_never() {
                leader.finish(done);
            }
        }
    }
}
