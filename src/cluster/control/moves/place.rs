//! A request of an operator or the scheduler to move, spread or gather a queue.
//! A change that would break one of the queue's guarantees is refused.

use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::Instant;

use super::QueueSnapshot;
use crate::moves::Mover;
use crate::rules::{Movable, MoveError, QueueRules};
use leveret_base::{QueueId, SetId};
use leveret_queue::set::{PartChange, Reply};
use leveret_replication::outbox::SetUnavailable;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_topology::{Part, PartState, QueueRecord, SchedulingCommand, TopologyCommand};

/// Time limit for a whole request. A move that has begun by then is completed in the background.
const PLACE_TIMEOUT: Duration = Duration::from_secs(25);
/// Extra time for the response of the topology's leader.
const FORWARD_MARGIN: Duration = Duration::from_secs(3);

/// An operator waits this long for a transfer, which then continues in the background.
const TRANSFER_WAIT: Duration = Duration::from_secs(20);
/// The scheduler starts no transfer for load that would take more load windows than this.
const COPY_WINDOWS_MAX: u32 = 10;

/// Whether a move copies the stored messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StoredMessages {
    Take,
    Leave,
    /// They stay if the queue's features allow that.
    PreferLeaving,
    /// Like `Take` if they can be copied within one load window, and otherwise like `PreferLeaving`.
    TakeIfFew,
}

/// Returns the partitions of `record` other than `targets`, all draining and oldest first, followed by `targets` as the active ones.
pub(crate) fn with_active(record: &QueueRecord, targets: &[SetId]) -> Vec<Part> {
    let mut old = record.parts.clone();
    old.retain(|part| !targets.contains(&part.set));
    old.sort_by_key(|part| part.state != PartState::Draining);
    let old = old.iter().map(|part| (part.set, PartState::Draining));
    let new = targets.iter().map(|set| (*set, PartState::Active));
    old.chain(new)
        .map(|(set, state)| Part { set, state })
        .collect()
}

pub(super) fn list_sets(sets: &[SetId]) -> String {
    Vec::from_iter(sets.iter().map(SetId::to_string)).join(", ")
}

impl Mover {
    /// Handles [`PeerRequest::Place`]: on the topology's leader if that is reachable, otherwise here.
    pub(crate) async fn place_queue(&self, request: PeerRequest) -> PeerResponse {
        let PeerRequest::Place {
            vhost,
            queue,
            sets,
            parts,
            leaves_messages,
            from,
        } = &request
        else {
            return PeerResponse::Refused("the request does not name a queue to move".to_owned());
        };
        let title = format!("queue '{queue}' in vhost '{vhost}'");
        let verb = if sets.len() > 1 || *parts > 1 {
            "spread"
        } else {
            "move"
        };
        let refused =
            |error: MoveError| PeerResponse::Refused(format!("cannot {verb} {title}: {error}"));
        match tokio::time::timeout(
            PLACE_TIMEOUT + FORWARD_MARGIN,
            self.forward_to_leader(&request),
        )
        .await
        {
            Ok(Some(response)) => return response,
            Ok(None) => {}
            Err(_) => return refused(MoveError::TimedOut),
        }
        let stored = if *leaves_messages {
            StoredMessages::Leave
        } else {
            StoredMessages::Take
        };
        let placed = self.place_locally(
            (vhost, queue),
            (*from, sets.clone()),
            *parts as usize,
            stored,
        );
        match tokio::time::timeout(PLACE_TIMEOUT, placed).await {
            Ok(Ok(None)) => PeerResponse::Text(format!(
                "{title} is being copied; `leveret cluster status` shows its progress"
            )),
            Ok(Ok(Some(sets))) if from.is_some() => PeerResponse::Text(format!(
                "that partition of {title} is now in broker set {}",
                list_sets(&sets)
            )),
            Ok(Ok(Some(sets))) => PeerResponse::Text(format!(
                "{title} is now in {}",
                self.describe_placement((vhost, queue), &sets, *parts)
            )),
            Ok(Err(error)) => refused(error),
            Err(_) => refused(MoveError::TimedOut),
        }
    }

    fn describe_placement(
        &self,
        (vhost, queue): (&str, &str),
        sets: &[SetId],
        wanted: u32,
    ) -> String {
        let noun = if sets.len() > 1 { "sets" } else { "set" };
        let mut text = format!("broker {noun} {}", list_sets(sets));
        if sets.len() < wanted as usize {
            text += &format!("; too few broker sets are available for {wanted} partitions");
        }
        let draining: Vec<SetId> = self.cluster.topology().read(|topology| {
            let all = topology
                .queue(vhost, queue)
                .into_iter()
                .flat_map(QueueRecord::sets);
            all.filter(|set| !sets.contains(set)).collect()
        });
        if !draining.is_empty() {
            text += &format!(
                "; any older messages stay in their sets until they are consumed, or moved with --from: {}",
                list_sets(&draining)
            );
        }
        text
    }

    /// Handles [`PeerRequest::Release`].
    pub(crate) async fn unpin_queue(
        &self,
        vhost: &str,
        name: &str,
    ) -> Result<PeerResponse, SetUnavailable> {
        self.cluster.topology_barrier().await?;
        let title = format!("queue '{name}' in vhost '{vhost}'");
        let found = self
            .cluster
            .topology()
            .read(|topology| Some(topology.queue_or_shard(vhost, name)?.id));
        let Some(queue) = found else {
            return Ok(PeerResponse::Refused(format!(
                "cannot release {title}: {}",
                MoveError::NoSuchQueue
            )));
        };
        self.pin(queue, false).await?;
        Ok(PeerResponse::Text(format!(
            "the controller may move {title}"
        )))
    }

    async fn pin(&self, queue: QueueId, pinned: bool) -> Result<(), SetUnavailable> {
        let command = TopologyCommand::Scheduling(SchedulingCommand::Pin { queue, pinned });
        self.cluster
            .submit_topology_command(&command)
            .await
            .map(drop)
    }

    /// Returns the response of the topology's leader, or `None` if that is this node or cannot be reached.
    async fn forward_to_leader(&self, request: &PeerRequest) -> Option<PeerResponse> {
        let leader = self.cluster.topology_group().leader();
        let leader = leader.filter(|leader| *leader != self.cluster.pipe().node)?;

        let response = self
            .cluster
            .options()
            .links
            .control(leader, request.encode())
            .await;
        PeerResponse::decode(&response.ok()?).ok()
    }

    /// Places a queue in `sets`, or in `count` sets of this node's choice if none is named. Returns the sets, unless a transfer is
    /// still in progress. With `from`, only the partition in that set moves.
    async fn place_locally(
        &self,
        (vhost, name): (&str, &str),
        (from, mut sets): (Option<SetId>, Vec<SetId>),
        count: usize,
        stored: StoredMessages,
    ) -> Result<Option<Vec<SetId>>, MoveError> {
        let deadline = Instant::now() + TRANSFER_WAIT;
        if !self.cluster.lifecycle().is_serving() {
            return Err(MoveError::Starting);
        }
        self.catch_up_topology().await?;
        let queue = self
            .cluster
            .topology()
            .read(|topology| Some(topology.queue_or_shard(vhost, name)?.id));
        let queue = queue.ok_or(MoveError::NoSuchQueue)?;
        let lock = self.locks.begin(queue).await;
        // An interrupted move is finished first.
        self.switch(queue).await?;
        if sets.is_empty() {
            sets = self.choose_sets(&self.queue_snapshot(queue)?.record, count.max(1));
        }
        self.check_sets_exist(&sets)?;
        let route = from.zip(sets.first().copied());
        if let Some(route) = route {
            self.check_partition_move(&self.queue_snapshot(queue)?.record, route)?;
        }
        if let Some(other) = self
            .transfer_of(queue)
            .filter(|other| sets != [other.to] || stored == StoredMessages::Leave)
        {
            self.cancel_transfer(other).await?;
            self.await_transfer(queue, &[]).await?;
        }
        if self.transfer_of(queue).is_none() {
            let record = self.queue_snapshot(queue)?.record;
            match route {
                Some((from, to)) if from == to => {}
                Some(route) => {
                    self.begin_transfer(&record, route, self.stored_bytes(&record, route.0).await?)
                        .await?
                }
                None => self.place_in(&record, &sets, stored).await?,
            }
        }
        self.pin(queue, true)
            .await
            .map_err(|_| MoveError::NoTopology)?;
        drop(lock);
        let ended = tokio::time::timeout_at(deadline, self.await_transfer(queue, &sets)).await;
        Ok(ended.ok().transpose()?.map(|()| sets))
    }

    fn check_partition_move(
        &self,
        record: &QueueRecord,
        (from, to): (SetId, SetId),
    ) -> Result<(), MoveError> {
        if record.is_local() {
            Err(MoveError::Local)
        } else if !record.has_part_in(from) {
            Err(MoveError::NoPartition(from))
        } else if let Some(other) = self
            .transfer_of(record.id)
            .filter(|other| other.from != from)
        {
            Err(MoveError::OtherPartitionMoves(other.from))
        } else if from != to && record.has_part_in(to) {
            Err(MoveError::HasPartition(to))
        } else {
            Ok(())
        }
    }

    /// Places a queue in `sets` for the scheduler, unless an operator has placed it meanwhile.
    pub(crate) async fn schedule_queue(
        &self,
        queue: QueueId,
        sets: &[SetId],
        stored: StoredMessages,
    ) -> Result<(), MoveError> {
        let lock = self.locks.begin(queue).await;
        let record = self.queue_snapshot(queue)?.record;
        if record.is_switching()
            || self.transfer_of(queue).is_some()
            || self
                .cluster
                .topology()
                .read(|topology| topology.scheduling().is_pinned(queue))
        {
            return Err(MoveError::Superseded);
        }
        self.check_sets_exist(sets)?;
        self.place_in(&record, sets, stored).await?;
        drop(lock);
        self.await_transfer(queue, sets).await
    }

    fn check_sets_exist(&self, sets: &[SetId]) -> Result<(), MoveError> {
        let unknown = self.cluster.topology().read(|topology| {
            sets.iter()
                .find(|set| topology.members().set(**set).is_none())
        });
        unknown.map_or(Ok(()), |set| Err(MoveError::NoSuchSet(*set)))
    }

    /// Returns the bytes to copy, if a move of this queue should be a transfer.
    async fn bytes_to_transfer(
        &self,
        record: &QueueRecord,
        rules: &QueueRules,
        (source, target): (SetId, SetId),
        stored: StoredMessages,
    ) -> Result<Option<u64>, MoveError> {
        if !rules.can_transfer
            || !record.can_transfer(source, target)
            || stored == StoredMessages::Leave
        {
            return Ok(None);
        }
        let (can_stay, prefers_leaving) = (
            stored != StoredMessages::Take
                && rules.redirectable == Movable::Always
                && (rules.one_part.is_none() || record.active_sets().count() == 1)
                && self.check_backlog(record).await.is_ok(),
            stored == StoredMessages::PreferLeaving,
        );
        // A short queue would overflow while its new partition is held.
        let may_be_short = self.cluster.policies().config_of(record).has_length_limit();
        if prefers_leaving && can_stay && !may_be_short && !record.has_groups() {
            return Ok(None);
        }
        let (bytes, options) = (
            self.stored_bytes(record, source).await?,
            self.cluster.options().balance,
        );
        let duration = Duration::from_secs(bytes / options.move_rate);
        match stored {
            // If a queue with groups leaves its messages behind twice, one busy group delays all others.
            StoredMessages::PreferLeaving if can_stay && record.has_groups() => {
                Ok(self.check_space(target, 2 * bytes).ok().map(|()| bytes))
            }
            StoredMessages::PreferLeaving if can_stay && !duration.is_zero() => Ok(None),
            // Otherwise the target would have to pass the queue on.
            StoredMessages::PreferLeaving => {
                self.check_space(target, 2 * bytes).map(|()| Some(bytes))
            }
            StoredMessages::TakeIfFew if duration > options.window && can_stay => Ok(None),
            StoredMessages::TakeIfFew if duration > options.window * COPY_WINDOWS_MAX => {
                Err(MoveError::TooLarge(bytes))
            }
            _ => Ok(Some(bytes)),
        }
    }

    /// Makes `sets` the queue's active sets, or starts the transfer that does. The caller holds the queue's lock.
    async fn place_in(
        &self,
        record: &QueueRecord,
        sets: &[SetId],
        stored: StoredMessages,
    ) -> Result<(), MoveError> {
        let config = self.cluster.policies().config_of(record);
        let rules = self
            .cluster
            .topology()
            .read(|topology| QueueRules::of(record, &config, topology));
        let active: Vec<SetId> = record.active_sets().collect();
        let without = |all: &[SetId], others: &[SetId]| {
            Vec::from_iter(all.iter().copied().filter(|set| !others.contains(set)))
        };
        match (&without(&active, sets)[..], &without(sets, &active)[..]) {
            ([], []) => return Ok(()),
            (&[from], &[to]) => {
                if let Some(bytes) = self
                    .bytes_to_transfer(record, &rules, (from, to), stored)
                    .await?
                {
                    return self.begin_transfer(record, (from, to), bytes).await;
                }
            }
            _ => {}
        }
        if let Some(error) = rules.fixed {
            return Err(error);
        }
        match (&active[..], sets, rules.one_part) {
            ([_], [_], _) => self.move_in_order(record, sets).await,
            // Gathering only breaks deduplication, because each key belongs to one of the partitions.
            (_, _, Some(feature))
                if sets.len() > 1 || (config.deduplication.is_some() && !config.groups) =>
            {
                Err(MoveError::NotSpreadable(feature))
            }
            _ if config.groups => self.move_in_order(record, sets).await,
            _ => self.place_unordered(record, sets).await,
        }
    }

    /// Prefers the sets that can take a new queue. Among those, it keeps the ones that the queue is in.
    fn choose_sets(&self, record: &QueueRecord, count: usize) -> Vec<SetId> {
        let mut sets = self.cluster.placer().sets_for(record);
        sets.sort_by_key(|set| (!record.is_active_in(*set), !record.has_part_in(*set)));
        sets.truncate(count);
        sets
    }

    pub(super) async fn create_part(
        &self,
        record: &QueueRecord,
        set: SetId,
    ) -> Result<(), MoveError> {
        loop {
            match self
                .command_set(set, &self.cluster.policies().creation_of(record, set))
                .await?
            {
                // The set's leader knows a newer topology, or has yet to discard what a transfer has left.
                Reply::Late(_) => self.catch_up_topology().await?,
                Reply::NoQueue => return Err(MoveError::Deleted),
                _ => return Ok(()),
            }
        }
    }

    /// Lets a partition take publishes and deliver. An earlier move may have left it sealed or held.
    pub(super) async fn open_part(
        &self,
        queue: &QueueSnapshot,
        set: SetId,
    ) -> Result<(), MoveError> {
        if self.change_part(queue, set, PartChange::Open).await?.held {
            self.change_part(queue, set, PartChange::Release { active: None })
                .await?;
        }
        Ok(())
    }

    async fn place_unordered(&self, record: &QueueRecord, sets: &[SetId]) -> Result<(), MoveError> {
        let queue = self.queue_snapshot(record.id)?;
        for set in sets {
            self.create_part(record, *set).await?;
            self.open_part(&queue, *set).await?;
        }
        self.replace_parts(record, with_active(record, sets)).await
    }

    /// Checks all that can be checked before publishers have to wait, then switches the queue to `targets`.
    async fn move_in_order(
        &self,
        record: &QueueRecord,
        targets: &[SetId],
    ) -> Result<(), MoveError> {
        // After a second switch, all groups can wait for a busy one. Only a move justifies that, and only if the wait drops no message.
        let config = self.cluster.policies().config_of(record);
        let may_drop =
            config.has_length_limit() && config.overflow == leveret_queue::set::Overflow::DropHead;
        if record.has_groups() && (may_drop || targets.len() != record.active_sets().count()) {
            self.check_groups_are_whole(record).await?;
        }
        self.flush_publishers(record, targets).await?;
        let mut parts = record.parts.clone();
        parts.retain(|part| !targets.contains(&part.set));
        for &set in targets {
            self.create_part(record, set).await?;
            let stays = record.is_active_in(set);
            parts.push(Part {
                set,
                state: if stays {
                    PartState::Staying
                } else {
                    PartState::Incoming
                },
            });
        }
        let copied = self
            .copy_keys_ahead(&self.queue_snapshot(record.id)?, targets)
            .await?;
        self.replace_parts(record, parts).await?;
        self.switch_after_copy(record.id, copied).await
    }

    /// Fails if leaving the messages of the active partitions behind would break one of the queue's guarantees.
    pub(super) async fn check_backlog(&self, record: &QueueRecord) -> Result<(), MoveError> {
        let config = self.cluster.policies().config_of(record);
        let rules = self
            .cluster
            .topology()
            .read(|topology| QueueRules::of(record, &config, topology));
        for part in try_join_all(
            record
                .active_sets()
                .map(|set| self.inspect_part(set, record.id)),
        )
        .await?
        {
            let part = part.ok_or(MoveError::Deleted)?;
            let stored = part.undelivered + part.leased + part.delayed + part.retained;
            match rules.one_backlog {
                Some(feature) if stored > 0 => return Err(MoveError::NotEmpty(feature)),
                _ if config.single_active && part.delayed > 0 => {
                    return Err(MoveError::Delayed("a single active consumer"));
                }
                _ if config.groups && part.delayed > 0 => {
                    return Err(MoveError::Delayed("message groups"));
                }
                _ => {}
            }
        }
        Ok(())
    }
}
