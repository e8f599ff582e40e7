//! The target's leader copies a queue step by step, and then makes the handover. Each set takes one queue at a time, the smallest first.
//!
//! If one zone holds the target's majority, the copy also waits for a replica in another zone. The source could otherwise discard old
//! messages that the loss of that zone would destroy.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::leading::next_change;
use crate::moves::{CHECK_INTERVAL, Mover};
use crate::rules::{MoveError, STEP_TIMEOUT};
use leveret_base::NodeId;
use leveret_queue::batch;
use leveret_queue::set::tier::ObjectId;
use leveret_queue::set::{CopyProgress, Reply, SetMachine, TransferAction};
use leveret_replication::peer::control::{
    PeerResponse, SourceReport, TransferCall, TransferRequest,
};
use leveret_runtime::Backoff;
use leveret_topology::{QueueTransfer, TransferPhase};

/// The time that the nodes get to stop using a queue, and then the source to freeze it. Its clients wait meanwhile.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(3);
/// A transfer is cancelled after this many failures without progress.
const FAILURES_MAX: u32 = 5;
const RETRIES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(8));
/// A copy is outpaced when it has taken this much in new messages, plus twice the queue's size. A queue of at most this size is then
/// handed over with its remainder, and the transfer of a larger one is cancelled.
const CATCH_UP_BYTES: u64 = 32 << 20;

/// A transfer is cancelled if the difference between the sets' clocks has changed by more than this during the copy.
const CLOCK_JUMP_MS_MAX: u64 = 5_000;
/// The entries by which a copy may be ahead of the target's replica in another zone.
const DISTANT_LAG_MAX: u64 = 16;
const DISTANT_TIMEOUT: Duration = Duration::from_secs(20);
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Runs until the node stops.
pub(super) async fn run(mover: &Mover) {
    let cluster = &mover.cluster;
    let (mut busy, mut copies) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let changed = next_change(cluster);
        let mut waiting: Vec<QueueTransfer> = cluster
            .topology()
            .read(|topology| topology.transfers().all().collect());
        waiting.sort_by_key(|transfer| {
            (
                transfer.phase == TransferPhase::Copying,
                transfer.total_bytes,
            )
        });
        for &transfer in &waiting {
            if cluster.led_sets().contains(&transfer.to) && busy.insert(transfer.to) {
                copies.push(async move {
                    QueueCopy::new(mover, transfer).run().await;
                    transfer.to
                });
            }
        }
        tokio::select! {
            biased;
            Some(set) = copies.next() => drop(busy.remove(&set)),
            () = changed => {}
        }
    }
}

/// This node's work on one transfer.
struct QueueCopy<'a> {
    mover: &'a Mover,
    transfer: QueueTransfer,
    /// The source's first report. The rate limit applies to the entries that it had then, so that the copy can catch up with publishers.
    start: Option<SourceReport>,
    copied_bytes: u64,
    /// The part of them that was published since the start.
    new_bytes: u64,
    reported_at: Instant,
    failures: u32,
    retries: Backoff,
    /// The bucket's copy of each object so far.
    copies: BTreeMap<ObjectId, ObjectId>,
}

impl<'a> QueueCopy<'a> {
    fn new(mover: &'a Mover, transfer: QueueTransfer) -> Self {
        Self {
            mover,
            transfer,
            start: None,
            copied_bytes: transfer.copied_bytes,
            reported_at: Instant::now(),
            new_bytes: 0,
            failures: 0,
            retries: RETRIES,
            copies: BTreeMap::new(),
        }
    }

    /// Runs until the transfer has ended, or another node leads the target.
    async fn run(mut self) {
        let (
            mover,
            QueueTransfer {
                queue,
                id,
                from,
                to,
                ..
            },
        ) = (self.mover, self.transfer);
        while let Some(current) = mover
            .transfer_of(queue)
            .filter(|current| current.id == id && mover.cluster.led_sets().contains(&to))
        {
            self.transfer = current;
            let result = match current.phase {
                TransferPhase::Copying => self.copy_backlog().await,
                TransferPhase::HandingOver => self.hand_over().await,
                _ => {
                    self.await_turn().await;
                    continue;
                }
            };
            let Err(error) = result else { continue };
            self.failures += 1;
            let name = mover.cluster.load().describe_queues(&[queue]);
            if self.failures > FAILURES_MAX
                || matches!(
                    error,
                    MoveError::NoSpace { .. }
                        | MoveError::Deleted
                        | MoveError::Outpaced
                        | MoveError::WrongClock
                )
            {
                tracing::warn!(queue = name, %from, %to, %error, "queue move cancelled; the queue stays in its broker set");
                drop(mover.cancel_transfer(current).await);
            } else {
                tracing::info!(queue = name, %from, %to, %error, "a step of a queue move has failed; retrying");
                if current.phase == TransferPhase::HandingOver {
                    drop(mover.enter_phase(current, TransferPhase::Reverting).await);
                }
            }
            let has_ended = mover.cluster.topology().until(|topology| {
                topology
                    .transfers()
                    .get(queue)
                    .is_none_or(|now| now.id != id)
            });
            drop(timeout(self.retries.next_pause(), has_ended).await);
        }
    }

    /// Waits briefly for the end of any queue's handover.
    async fn await_turn(&self) {
        let is_free = self
            .mover
            .cluster
            .topology()
            .until(|topology| topology.transfers().handover().is_none());
        drop(timeout(CHECK_INTERVAL, is_free).await);
    }

    fn read_target<T>(&self, read: impl FnOnce(&SetMachine) -> T) -> Result<T, MoveError> {
        let value = self
            .mover
            .cluster
            .set(self.transfer.to)
            .and_then(|handle| handle.with(|replica| read(replica.machine())));
        value.ok_or(MoveError::SetUnavailable(self.transfer.to))
    }

    /// If one zone holds the target's majority, waits until a voter in another has all but `lag` of the present entries.
    async fn await_distant_copy(&self, lag: u64, limit: Duration) -> Result<(), MoveError> {
        let (cluster, to) = (&self.mover.cluster, self.transfer.to);
        let group = cluster.group_of(to).ok_or(MoveError::SetUnavailable(to))?;
        let needed = self
            .read_target(SetMachine::applied_index)?
            .saturating_sub(lag);
        match cluster.await_distant_copy(&group, needed, limit).await {
            true => Ok(()),
            false => Err(MoveError::NoDistantCopy(to)),
        }
    }

    /// Copies one step from the member that `turn` selects, and returns its report.
    async fn copy_step(&mut self, turn: usize) -> Result<SourceReport, MoveError> {
        let (
            mover,
            QueueTransfer {
                queue,
                id,
                from,
                to,
                ..
            },
        ) = (self.mover, self.transfer);
        let start = match &self.start {
            Some(start) => start,
            None => self.start.insert(
                mover
                    .ask_source(queue, from, TransferCall::Measure, turn)
                    .await?,
            ),
        };
        let source_epoch = start.epoch;
        let progress = |machine: &SetMachine| {
            machine
                .copy_progress(queue)
                .filter(|progress| progress.transfer == id)
        };
        let after = match self.read_target(progress)? {
            Some(after) => after,
            None => CopyProgress {
                transfer: id,
                source_epoch,
                clock_shift: mover.measure_clocks(self.transfer).await?,
                ..CopyProgress::default()
            },
        };
        let mut report = mover
            .ask_source(queue, from, TransferCall::Read(after), turn)
            .await?;
        // Every replica would abort on an entry that it cannot decode.
        let mut step = batch::transfer_step(&report.entry)
            .ok()
            .flatten()
            .ok_or(MoveError::Unreadable(from))?;
        if let Some(reference) = &mut step.reference {
            let copy = mover
                .cluster
                .tier()
                .copy_object(to, reference, &mut self.copies);
            copy.await
                .map_err(|error| MoveError::Bucket(error.to_string()))?;
            report.entry = batch::reference_entry(&step).ok_or(MoveError::Unreadable(from))?;
        }
        let commit = async {
            let hosted = mover.cluster.options().hub.hosted(to)?;
            let entry = batch::restamped(&report.entry, hosted.clock.now()?);
            let group = hosted.group?;
            let receipt = group.propose(entry).ok()?;
            group.transit().timeout(STEP_TIMEOUT, receipt).await?.ok()
        };
        commit.await.ok_or(MoveError::SetUnavailable(to))?;
        self.read_target(progress)?
            .ok_or(MoveError::TargetNotEmpty(to))?;
        self.copied_bytes += report.entry.len() as u64;
        Ok(report)
    }

    /// Copies one step while the source serves the queue. After the last one, it begins the handover.
    async fn copy_backlog(&mut self) -> Result<(), MoveError> {
        let (mover, transfer, begin) = (self.mover, self.transfer, Instant::now());
        // Such a node would hold up the handover, and with it all other clients.
        if mover
            .cluster
            .monitor()
            .health()
            .has_unreachable_lease_holder()
        {
            sleep(CHECK_INTERVAL).await;
            return Ok(());
        }
        mover.check_space(transfer.to, 0)?;
        self.await_distant_copy(DISTANT_LAG_MAX, DISTANT_TIMEOUT)
            .await?;
        let report = self.copy_step(self.failures as usize).await?;
        let progress = self
            .read_target(|machine| machine.copy_progress(transfer.queue))?
            .unwrap_or_default();
        if !report.is_last
            && Some(progress.next_index) <= self.start.as_ref().map(|start| start.applied)
        {
            (self.failures, self.retries) = (0, RETRIES);
            let rate = mover.cluster.options().balance.move_rate;
            sleep_until(begin + Duration::from_secs_f64(report.entry.len() as f64 / rate as f64))
                .await;
        } else {
            self.new_bytes += report.entry.len() as u64;
        }
        let size = self
            .start
            .as_ref()
            .map_or(0, |start| start.queue_bytes)
            .max(report.queue_bytes);
        let is_outpaced = !report.is_last && self.new_bytes > CATCH_UP_BYTES + 2 * size;
        if is_outpaced && report.queue_bytes > CATCH_UP_BYTES {
            return Err(MoveError::Outpaced);
        }
        let (copied_bytes, total_bytes) =
            (self.copied_bytes, report.queue_bytes.max(self.copied_bytes));
        let mut next = QueueTransfer {
            copied_bytes,
            total_bytes,
            ..transfer
        };
        if report.is_last || is_outpaced {
            if mover
                .measure_clocks(transfer)
                .await?
                .0
                .abs_diff(progress.clock_shift.0)
                > CLOCK_JUMP_MS_MAX
            {
                return Err(MoveError::WrongClock);
            }
            self.await_distant_copy(0, DISTANT_TIMEOUT).await?;
            self.await_turn().await;
            // The queue's clients would only wait until that node's suspension has timed out.
            let health = mover.cluster.monitor().health();
            if let Some(node) = health
                .unreachable()
                .into_iter()
                .find(|node| !health.failed().contains_key(node))
            {
                return Err(MoveError::NodeBusy(mover.cluster.reports().name_of(node)));
            }
            (next.phase, next.handover) = mover
                .cluster
                .topology()
                .read_with_epoch(|_| TransferPhase::HandingOver);
        } else if self.reported_at.elapsed() < REPORT_INTERVAL {
            return Ok(());
        }
        self.reported_at = Instant::now();
        match mover.change_transfer(Some(transfer), Some(next)).await {
            // Another queue has taken the turn.
            Err(MoveError::Superseded) => Ok(()),
            changed => changed,
        }
    }

    async fn hand_over(&mut self) -> Result<(), MoveError> {
        let (
            mover,
            QueueTransfer {
                queue,
                from,
                to,
                handover,
                ..
            },
        ) = (self.mover, self.transfer);
        let (absent, deadline) = (
            self.suspend_nodes().await?,
            Instant::now() + SUSPEND_TIMEOUT,
        );
        let freeze = TransferAction::Freeze { handover, absent }.on(queue);
        loop {
            match mover.command_set(from, &freeze).await? {
                Reply::Done => break,
                Reply::NoQueue => return Err(MoveError::Deleted),
                Reply::InUse if Instant::now() < deadline => sleep(Duration::from_millis(10)).await,
                _ => return Err(MoveError::InUse),
            }
        }
        let frozen_at = |machine: &SetMachine| {
            let mut pending = machine.pending_transfers();
            pending
                .find(|one| (one.queue, one.handover) == (queue, Some(handover)))?
                .frozen_at
        };
        let mut turn = 0;
        let frozen_at = loop {
            if let Some(time) = self.read_target(frozen_at)? {
                break time;
            }
            if mover.transfer_of(queue).map(QueueTransfer::stage) != Some(self.transfer.stage()) {
                return Err(MoveError::Superseded);
            }
            // A member that has nothing more to copy, but sends no state, has not applied the freeze yet.
            turn += usize::from(self.copy_step(turn).await?.is_last);
        };
        // A new leader of the source may have advanced its clock since the last comparison. The target's timers would stop for that long.
        let now = mover.clock_of(to).ok_or(MoveError::SetUnavailable(to))?;
        if frozen_at.since(now).0 > CLOCK_JUMP_MS_MAX {
            return Err(MoveError::WrongClock);
        }
        self.await_distant_copy(0, SUSPEND_TIMEOUT).await?;
        mover
            .enter_phase(self.transfer, TransferPhase::Committed)
            .await
    }

    /// Waits until no node uses the queue. Returns the failed nodes, which are not asked.
    async fn suspend_nodes(&self) -> Result<Vec<NodeId>, MoveError> {
        let (
            mover,
            QueueTransfer {
                queue,
                from,
                handover,
                ..
            },
        ) = (self.mover, self.transfer);
        let (nodes, failed) = (
            mover.cluster.records().0,
            mover.cluster.monitor().health().failed(),
        );
        let request = TransferRequest {
            queue,
            set: from,
            call: TransferCall::Suspend(handover),
        };
        let suspensions = nodes
            .iter()
            .filter(|node| !failed.contains_key(&node.id))
            .map(|node| async move {
                match timeout(
                    SUSPEND_TIMEOUT,
                    mover.send_transfer_request(node.id, request),
                )
                .await
                {
                    Ok(Some(PeerResponse::Acknowledged)) => Ok(()),
                    _ => Err(MoveError::NodeBusy(node.name.clone())),
                }
            });
        try_join_all(suspensions).await?;
        Ok(failed.into_keys().collect())
    }
}
