//! An operator's request to move, spread or gather a queue. A change that would break one of the queue's guarantees is refused.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::{Cluster, MoveError};
use crate::flow::outbox::SetUnavailable;
use crate::flow::peer::control::{PeerRequest, PeerResponse};
use crate::run::placement::has_quorum;
use leveret_base::{QueueId, SetId};
use leveret_queue::set::{Command, PartChange, PartStatus, QueueConfig};
use leveret_topology::{
    Part, PartState, QueueKind, QueueRecord, SchedulingCommand, SetRecord, TopologyCommand,
};

/// Time limit for a whole request. A move that has begun by then is completed in the background.
const PLACE_TIMEOUT: Duration = Duration::from_secs(25);
/// Extra time for the response of the topology's leader.
const FORWARD_MARGIN: Duration = Duration::from_secs(3);
/// A move back to a draining partition waits this long for the last acknowledgements there.
const TARGET_DRAINS_WITHIN: Duration = Duration::from_secs(5);
const TARGET_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the name of a feature of the queue that requires all its stored messages to be in one partition.
fn needs_one_backlog(record: &QueueRecord, config: &QueueConfig) -> Option<&'static str> {
    if config.retain.is_some() {
        Some("rewind")
    } else if config.max_length.is_some() || config.max_length_bytes.is_some() {
        Some("a length limit")
    } else if record.kind == QueueKind::Classic && config.max_priority.is_some() {
        Some("priorities")
    } else {
        None
    }
}

/// Returns the name of a feature of the queue that requires one partition to take all publishes.
fn needs_one_part(record: &QueueRecord, config: &QueueConfig) -> Option<&'static str> {
    if config.deduplication.is_some() {
        Some("deduplication")
    } else if config.single_active {
        Some("a single active consumer")
    } else {
        needs_one_backlog(record, config)
    }
}

/// Returns the partitions of `record` other than `targets`, all draining and oldest first, followed by `targets` as the active ones.
pub(super) fn with_active(record: &QueueRecord, targets: &[SetId]) -> Vec<Part> {
    let mut old = record.parts.clone();
    old.retain(|part| !targets.contains(&part.set));
    old.sort_by_key(|part| part.state != PartState::Draining);
    let old = old.iter().map(|part| (part.set, PartState::Draining));
    let new = targets.iter().map(|set| (*set, PartState::Active));
    old.chain(new)
        .map(|(set, state)| Part { set, state })
        .collect()
}

impl Cluster {
    /// Handles [`PeerRequest::Place`]: on the topology's leader if that is reachable, otherwise here.
    pub(in crate::run) async fn place_queue(&self, request: PeerRequest) -> PeerResponse {
        let PeerRequest::Place {
            vhost,
            queue,
            sets,
            parts,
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
        let placed = self.place_locally(vhost, queue, sets.clone(), *parts as usize);
        match tokio::time::timeout(PLACE_TIMEOUT, placed).await {
            Ok(Ok(sets)) => {
                let noun = if sets.len() > 1 { "sets" } else { "set" };
                let sets: Vec<String> = sets.iter().map(SetId::to_string).collect();
                PeerResponse::Text(format!(
                    "{title} is now in broker {noun} {}",
                    sets.join(", ")
                ))
            }
            Ok(Err(error)) => refused(error),
            Err(_) => refused(MoveError::TimedOut),
        }
    }

    /// Handles [`PeerRequest::Release`].
    pub(in crate::run) async fn unpin_queue(
        &self,
        vhost: &str,
        name: &str,
    ) -> Result<PeerResponse, SetUnavailable> {
        self.topology_barrier().await?;
        let title = format!("queue '{name}' in vhost '{vhost}'");
        let found = self
            .topology
            .read(|topology| Some(topology.queue(vhost, name)?.id));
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
        if self.supports_ordered_moves() {
            let command = TopologyCommand::Scheduling(SchedulingCommand::Pin { queue, pinned });
            self.submit_topology_command(&command).await?;
        }
        Ok(())
    }

    /// Returns the response of the topology's leader, or `None` if that is this node or cannot be reached.
    async fn forward_to_leader(&self, request: &PeerRequest) -> Option<PeerResponse> {
        let leader = self.topology_group.leader();
        let leader = leader.filter(|leader| *leader != self.pipe.node)?;
        let address = self.options.links.address(leader)?;
        let response = self.options.links.control(&address, request.encode()).await;
        PeerResponse::decode(&response.ok()?).ok()
    }

    /// Places a queue in `sets`, or in `count` sets of this node's choice if none is named. Returns the sets.
    async fn place_locally(
        &self,
        vhost: &str,
        name: &str,
        mut sets: Vec<SetId>,
        count: usize,
    ) -> Result<Vec<SetId>, MoveError> {
        if !self.is_serving.load(Ordering::Acquire) {
            return Err(MoveError::Starting);
        }
        self.catch_up_topology().await?;
        let queue = self
            .topology
            .read(|topology| Some(topology.queue(vhost, name)?.id));
        let queue = queue.ok_or(MoveError::NoSuchQueue)?;
        let _lock = self.moves.begin(queue).await;
        // An interrupted move is finished first.
        self.switch(queue).await?;
        let record = self.queue_snapshot(queue)?.record;
        if record.is_local() {
            return Err(MoveError::Local);
        }
        if record.kind == QueueKind::Stream {
            return Err(MoveError::Stream);
        }
        if record.has_groups() {
            return Err(MoveError::Groups);
        }
        if sets.is_empty() {
            sets = self.choose_sets(&record, count.max(1));
        }
        let is_unknown =
            |set: &&SetId| self.topology.read(|topology| topology.set(**set).is_none());
        if let Some(set) = sets.iter().find(is_unknown) {
            return Err(MoveError::NoSuchSet(*set));
        }
        let active: Vec<SetId> = record.active_sets().collect();
        if active.len() == sets.len() && sets.iter().all(|set| active.contains(set)) {
            return Ok(sets);
        }
        let config = self.config_of(&record);
        match (&active[..], &sets[..], needs_one_part(&record, &config)) {
            ([_], [target], _) if self.supports_ordered_moves() => {
                self.move_in_order(&record, *target).await?
            }
            ([_], [_], Some(feature)) => return Err(MoveError::NotUpgraded(feature)),
            // Gathering only breaks deduplication, because each key belongs to one of the partitions.
            (_, _, Some(feature)) if sets.len() > 1 || config.deduplication.is_some() => {
                return Err(MoveError::NotSpreadable(feature));
            }
            _ => self.place_unordered(&record, &sets).await?,
        }
        Ok(sets)
    }

    /// Prefers the sets that have a quorum; among those the ones that the queue is in, then those with the fewest queues.
    fn choose_sets(&self, record: &QueueRecord, count: usize) -> Vec<SetId> {
        let unreachable = self.neighbours.unreachable_ids();
        let mut ranked: Vec<_> = self.topology.read(|topology| {
            let rank = |set: &SetRecord| {
                let down = !has_quorum(&set.members, &unreachable);
                let active = record.active_sets().any(|active| active == set.id);
                (
                    down,
                    !active,
                    !record.has_part_in(set.id),
                    topology.queues_in(set.id),
                    set.id,
                )
            };
            topology.sets().map(rank).collect()
        });
        ranked.sort_unstable();
        ranked
            .into_iter()
            .take(count)
            .map(|(.., set)| set)
            .collect()
    }

    async fn create_part(&self, record: &QueueRecord, set: SetId) -> Result<(), MoveError> {
        let (queue, config) = (record.id, Box::new(self.config_of(record)));
        self.command_set(set, &Command::Create { queue, config })
            .await
            .map(drop)
    }

    async fn place_unordered(&self, record: &QueueRecord, sets: &[SetId]) -> Result<(), MoveError> {
        let queue = self.queue_snapshot(record.id)?;
        for set in sets {
            self.create_part(record, *set).await?;
            if self.supports_ordered_moves() && record.has_part_in(*set) {
                // An earlier move may have left it sealed or held.
                self.change_part(&queue, *set, PartChange::Open).await?;
                self.change_part(&queue, *set, PartChange::Release { active: None })
                    .await?;
            }
        }
        self.replace_parts(record, with_active(record, sets)).await
    }

    /// Checks all that can be checked before publishers have to wait, then switches the queue to `target`.
    async fn move_in_order(&self, record: &QueueRecord, target: SetId) -> Result<(), MoveError> {
        self.check_backlog(record).await?;
        self.flush_all(record.set()).await?;
        let deadline = Instant::now() + TARGET_DRAINS_WITHIN;
        let is_busy = |part: PartStatus| part.undelivered + part.leased > 0;
        while self
            .inspect_part(target, record.id)
            .await?
            .is_some_and(is_busy)
        {
            if Instant::now() >= deadline {
                return Err(MoveError::TargetNotEmpty(target));
            }
            tokio::time::sleep(TARGET_CHECK_INTERVAL).await;
        }
        self.create_part(record, target).await?;
        let mut parts = record.parts.clone();
        parts.retain(|part| part.set != target);
        parts.push(Part {
            set: target,
            state: PartState::Incoming,
        });
        self.replace_parts(record, parts).await?;
        self.switch(record.id).await
    }

    /// Fails if leaving the messages of the active partition behind would break one of the queue's guarantees.
    pub(super) async fn check_backlog(&self, record: &QueueRecord) -> Result<(), MoveError> {
        let part = self.inspect_part(record.set(), record.id).await?;
        let part = part.ok_or(MoveError::Deleted)?;
        let config = self.config_of(record);
        let stored = part.undelivered + part.leased + part.delayed + part.retained;
        match needs_one_backlog(record, &config) {
            Some(feature) if stored > 0 => Err(MoveError::NotEmpty(feature)),
            _ if config.single_active && part.delayed > 0 => Err(MoveError::Delayed),
            _ => Ok(()),
        }
    }
}
