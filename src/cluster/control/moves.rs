//! Moves a queue to another broker set, spreads it over several, or gathers it into one again.
//!
//! A [`transfer`] moves one partition with its messages. All other changes leave them where they are, and only redirect new messages.
//!
//! The topology's leader coordinates those, with one change per queue at a time. Each step starts from the queue's record, so a new leader
//! resumes where the old one stopped. A redirection from one broker set to another keeps the message order:
//!
//! 1. [`place`] checks the request, creates the new partition and marks it *incoming*. Publishers to the queue now wait.
//! 2. [`switch`] holds the new partition, waits until every node's earlier publishes are stored, seals the old partition and copies the
//!    deduplication window. Then the new partition becomes *active* and the old one *draining*, and publishers continue.
//! 3. [`release`] lets the new partition deliver once the backlog of the old one is delivered.
//! 4. [`retire`] removes the old partition once it is empty.
//!
//! Spreading and gathering skip steps 2 and 3, unless the queue has message groups, whose order must be kept. The connections' side
//! is in `leveret_core`, and a broker set's side in [`leveret_queue::set`]. [`failover`] moves queues out of a set that has no quorum.

mod deduplication;
mod failover;
mod groups;
mod length_limit;
mod place;
mod release;
pub(super) mod retire;
mod switch;
mod transfer;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

pub(super) use self::place::{StoredMessages, with_active};
use crate::rules::MoveError;
use crate::rules::STEP_TIMEOUT;
use crate::rules::replacement_of_parts;
use crate::sets::Cluster;
use leveret_base::{HashMap, QueueId, SetId};
use leveret_queue::set::{Command, PartChange, PartStatus, PartSurvey, Reply};
use leveret_topology::{Part, QueueRecord, TopologyCommand, TopologyReply};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

type Lock = Arc<tokio::sync::Mutex<()>>;

/// One lock for each queue whose partitions this node is changing.
#[derive(Default)]
struct MoveLocks(Mutex<HashMap<QueueId, Lock>>);

impl MoveLocks {
    fn lock(&self, queue: QueueId) -> Lock {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| Arc::strong_count(lock) > 1);
        Arc::clone(locks.entry(queue).or_default())
    }

    /// Waits until no other task is changing the queue's partitions, and locks them.
    async fn begin(&self, queue: QueueId) -> OwnedMutexGuard<()> {
        self.lock(queue).lock_owned().await
    }
}

/// Wakes the connections that have consumers whenever a queue's partitions change, so that the consumers attach to new ones.
pub async fn wake_consumers_on_placement_change(mover: Arc<Mover>) {
    let cluster = &mover.cluster;
    let topology = cluster.topology();
    let mut changed = topology.changes();
    let mut known = topology.parts_version();
    while changed.changed().await.is_ok() {
        let now = topology.parts_version();
        if std::mem::replace(&mut known, now) != now {
            for mailbox in cluster.registry().mailboxes() {
                mailbox.notify();
            }
        }
    }
}

/// Completes the moves that are in progress, until the node stops.
pub async fn run(mover: Arc<Mover>) {
    let retire = async {
        let mut drains = HashMap::default();
        loop {
            mover.retire_drained(&mut drains).await;
            tokio::time::sleep(CHECK_INTERVAL).await;
            if drains.is_empty() {
                let topology = mover.cluster.topology();
                topology
                    .until(|topology| topology.queue_table().draining().next().is_some())
                    .await;
            }
        }
    };
    tokio::join!(
        retire,
        release::run(&mover),
        Box::pin(transfer::run(&mover)),
        failover::run(&mover),
        failover::reroute(&mover)
    );
}

/// A queue's record, and the epoch for the changes that are based on it.
struct QueueSnapshot {
    record: QueueRecord,
    epoch: u64,
}

/// Coordinates the moves of queues while this node leads the topology.
pub(crate) struct Mover {
    cluster: Arc<Cluster>,
    locks: MoveLocks,
}

impl Mover {
    pub fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            cluster: Arc::clone(cluster),
            locks: MoveLocks::default(),
        }
    }

    fn queue_snapshot(&self, queue: QueueId) -> Result<QueueSnapshot, MoveError> {
        let (record, epoch) = self
            .cluster
            .topology()
            .read_with_epoch(|topology| topology.queue_by_id(queue).cloned());
        let record = record.ok_or(MoveError::Deleted)?;
        Ok(QueueSnapshot { record, epoch })
    }

    async fn catch_up_topology(&self) -> Result<(), MoveError> {
        let barrier = tokio::time::timeout(STEP_TIMEOUT, self.cluster.topology_barrier()).await;
        barrier
            .ok()
            .and_then(Result::ok)
            .ok_or(MoveError::NoTopology)
    }

    async fn command_set(&self, set: SetId, command: &Command) -> Result<Reply, MoveError> {
        let handle = self.cluster.set(set).ok_or(MoveError::NoSuchSet(set))?;
        let reply = tokio::select! {
            biased;
            () = self.cluster.topology().until(|topology| topology.scheduling().is_unavailable(set)) => None,
            reply = tokio::time::timeout(STEP_TIMEOUT, handle.request(command)) => reply.ok().and_then(Result::ok),
        };
        reply.ok_or(MoveError::SetUnavailable(set))
    }

    /// Returns the state of a queue's partition, or `None` if the broker set does not have the queue.
    async fn inspect_part(
        &self,
        set: SetId,
        queue: QueueId,
    ) -> Result<Option<PartStatus>, MoveError> {
        Ok(
            match self
                .command_set(set, &Command::InspectPart { queue })
                .await?
            {
                Reply::Part(status) => Some(status),
                _ => None,
            },
        )
    }

    /// Like [`Self::inspect_part`], with the state of the partition's holds.
    async fn survey_part(
        &self,
        queue: &QueueSnapshot,
        set: SetId,
    ) -> Result<Option<PartSurvey>, MoveError> {
        let survey = PartChange::Survey {
            set: queue.record.keys.key_in(set),
            active: queue.record.active_keys(),
        };
        match self.command_part(queue, set, survey).await? {
            Reply::Survey(survey) => Ok(Some(*survey)),
            Reply::NoQueue => {
                // The partition may have moved with its messages.
                self.catch_up_topology().await?;
                let is_same =
                    self.queue_snapshot(queue.record.id)?.record.keys == queue.record.keys;
                is_same.then_some(None).ok_or(MoveError::Superseded)
            }
            _ => Err(MoveError::Superseded),
        }
    }

    /// Lets a partition store publishes, but not deliver them yet.
    async fn hold_part(&self, queue: &QueueSnapshot, set: SetId) -> Result<PartStatus, MoveError> {
        self.change_part(queue, set, PartChange::HoldNew).await
    }

    async fn command_part(
        &self,
        queue: &QueueSnapshot,
        set: SetId,
        change: PartChange,
    ) -> Result<Reply, MoveError> {
        if self
            .cluster
            .topology()
            .read(|topology| topology.scheduling().is_unavailable(set))
        {
            return Err(MoveError::SetUnavailable(set));
        }
        let command = Command::ChangePart {
            queue: queue.record.id,
            epoch: queue.epoch,
            change,
        };
        self.command_set(set, &command).await
    }

    async fn change_part(
        &self,
        queue: &QueueSnapshot,
        set: SetId,
        change: PartChange,
    ) -> Result<PartStatus, MoveError> {
        match self.command_part(queue, set, change).await? {
            Reply::Part(status) => Ok(status),
            Reply::NotEmpty => Err(MoveError::TargetNotEmpty(set)),
            Reply::NoQueue => Err(MoveError::Deleted),
            _ => Err(MoveError::Superseded),
        }
    }

    /// Replaces a queue's partitions, if they are still those of `record`.
    async fn replace_parts(&self, record: &QueueRecord, parts: Vec<Part>) -> Result<(), MoveError> {
        let command = TopologyCommand::Members(replacement_of_parts(record, parts));
        match tokio::time::timeout(STEP_TIMEOUT, self.cluster.submit_topology_command(&command))
            .await
        {
            Ok(Ok(TopologyReply::Failed(error))) => {
                Err(MoveError::Topology(error.text.to_string()))
            }
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(MoveError::NoTopology),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[tokio::test]
    async fn one_task_at_a_time_changes_a_queue() {
        let moves = MoveLocks::default();
        let one = moves.begin(QueueId(1)).await;
        assert!(moves.lock(QueueId(1)).try_lock_owned().is_err());
        assert!(moves.lock(QueueId(2)).try_lock_owned().is_ok());
        drop(one);
        assert!(moves.lock(QueueId(1)).try_lock_owned().is_ok());
    }
}
