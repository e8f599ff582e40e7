//! Finds the work of the shards whose broker sets this node leads, and runs it concurrently. The work is in the shards' state, so
//! whatever fails or is interrupted is found again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use leveret_base::{Clock, Limit, QueueId, SetId, SystemClock};
use leveret_core::LeaseStatus;
use leveret_core::mqtt::{MqttAction, MqttDuty, MqttDutyId, MqttDutyKind, MqttShard};

use super::{CHECK_INTERVAL, with_store_timeout};
use crate::MqttServer;

/// The most duties of one kind that run at a time in one shard.
const RUNNING_MAX: Limit<usize> = Limit::new(256, 1);
const PAUSE_AFTER_ACTION: Duration = Duration::from_millis(20);
const RESUME_INTERVAL: Duration = Duration::from_secs(1);
/// A watch ends after this time, because its shard may have moved or been deleted.
const WATCH_TIME: Duration = Duration::from_secs(10);

enum FinishedWork {
    Duty(MqttDutyId),
    Action,
    Watch,
}

/// One shard's running duties of one kind.
#[derive(Default)]
struct RunningDuties {
    ids: BTreeSet<MqttDutyId>,
    /// The search continues here, so that duties which keep failing do not hold back the others.
    last_started: Option<MqttDutyId>,
}

impl RunningDuties {
    fn start_next(&mut self, shard: &MqttShard, kind: MqttDutyKind) -> Vec<(MqttDutyId, MqttDuty)> {
        let room = RUNNING_MAX.get() - self.ids.len();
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
    is_watched: bool,
}

impl ShardWork {
    fn is_running(&self) -> bool {
        self.has_action
            || self.is_watched
            || self.duties.iter().any(|duties| !duties.ids.is_empty())
    }
}

struct ShardLeader<'a> {
    server: &'a MqttServer,
    work: BTreeMap<QueueId, ShardWork>,
    running: FuturesUnordered<BoxFuture<'a, (QueueId, FinishedWork)>>,
}

impl ShardLeader<'_> {
    /// Starts a shard's new work, and returns the time until its next deadline.
    fn start_work(&mut self, set: SetId, shard: QueueId) -> Option<Duration> {
        let (server, work) = (self.server, self.work.entry(shard).or_default());
        let lost_nodes = server.broker.cluster.excluded_nodes().len() as u64;
        // A restored cluster has forgotten its lost nodes.
        if lost_nodes
            != server
                .broker
                .read_own_shard(set, shard, |state| state.adopted_after)
                .unwrap_or(0)
        {
            if !std::mem::replace(&mut work.has_action, true) {
                self.running.push(Box::pin(async move {
                    drop(with_store_timeout(server.adopt_sessions(shard, lost_nodes)).await);
                    sleep(CHECK_INTERVAL).await;
                    (shard, FinishedWork::Action)
                }));
            }
            return None;
        }
        if !work.is_watched
            && let Some(mut watch) = server.broker.watch_shard(set, shard)
        {
            work.is_watched = true;
            self.running.push(Box::pin(async move {
                _ = timeout(WATCH_TIME, watch.changed()).await;
                (shard, FinishedWork::Watch)
            }));
        }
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
                (shard, FinishedWork::Duty(id))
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
                (shard, FinishedWork::Action)
            }));
        }
        wait.filter(|wait| !wait.is_zero())
    }

    fn finish(&mut self, (shard, finished): (QueueId, FinishedWork)) -> QueueId {
        let work = self.work.entry(shard).or_default();
        match finished {
            FinishedWork::Duty(id) => _ = work.duties[id.kind as usize].ids.remove(&id),
            FinishedWork::Action => work.has_action = false,
            FinishedWork::Watch => work.is_watched = false,
        }
        shard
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
        let mut check_all_at = Instant::now();
        loop {
            let mut shards = BTreeSet::new();
            tokio::select! {
                biased;
                () = sleep_until(check_all_at) => {
                    check_all_at = Instant::now() + CHECK_INTERVAL;
                    shards.extend(self.all_open_shards());
                    leader.work.retain(|_, work| work.is_running());
                }
                Some(done) = leader.running.next() => shards.extend([leader.finish(done)]),
            }
            while let Some(Some(done)) = leader.running.next().now_or_never() {
                shards.insert(leader.finish(done));
            }
            let sets = self.broker.cluster.led_sets();
            for shard in shards {
                if let Some(set) = self
                    .broker
                    .active_set_of(shard)
                    .filter(|set| sets.contains(set))
                    && let Some(wait) = leader.start_work(set, shard)
                {
                    check_all_at = check_all_at.min(Instant::now() + wait.max(PAUSE_AFTER_ACTION));
                }
            }
        }
    }
}
