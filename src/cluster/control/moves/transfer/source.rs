//! Asks and answers the requests about a queue that leaves its broker set.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::moves::Mover;
use crate::rules::{MoveError, STEP_TIMEOUT};
use leveret_base::{Limit, NodeId, PositionRun, QueueId, SetId, Timestamp};
use leveret_queue::batch::TransferEntry;
use leveret_queue::set::{ClockShift, CopyProgress, TransferPlan};
use leveret_replication::peer::control::{
    PeerRequest, PeerResponse, SourceReport, TransferCall, TransferRequest,
};
use leveret_replication::set_handle::SetHandle;
use leveret_topology::QueueTransfer;

/// A step takes the messages of no further entry once it has this size.
const STEP_BYTES: Limit<usize> = Limit::new(1 << 20, 1);
const USE_CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Reads the messages of a plan. Returns `None` if one is unreadable, or has left its queue and the disk meanwhile.
async fn read_step(handle: &SetHandle, plan: &mut TransferPlan) -> Option<Bytes> {
    let runs: Vec<PositionRun> = plan.runs().collect();
    let (mut entry, mut payloads) = (TransferEntry::default(), Vec::new().into_iter());
    for (at, run) in runs.iter().enumerate() {
        if at > 0
            && entry.size() >= STEP_BYTES.get()
            && runs[at - 1].first.index() != run.first.index()
        {
            plan.end_before(run.first.index());
            break;
        }
        if payloads.as_slice().is_empty() {
            payloads = handle.load_many(&runs[at..]).await.ok()?.into_iter();
        }
        entry.add(plan, *run, &payloads.next()?)?;
    }
    entry.finish(plan)
}

impl Mover {
    pub(super) async fn send_transfer_request(
        &self,
        node: NodeId,
        request: TransferRequest,
    ) -> Option<PeerResponse> {
        if node == self.cluster.node() {
            return Some(self.handle_transfer_request(request).await);
        }
        let links = &self.cluster.options().links;
        let frame = PeerRequest::Transfer(request).encode();
        let response = match request.call {
            TransferCall::Read(_) => links.control_bulk(node, frame, STEP_TIMEOUT).await,
            _ => timeout(STEP_TIMEOUT, links.control(node, frame))
                .await
                .ok()?,
        };
        PeerResponse::decode(&response.ok()?).ok()
    }

    /// Asks the reachable members of the source until one reports. This node is the first, unless `turn` selects another.
    pub(in crate::moves) async fn ask_source(
        &self,
        queue: QueueId,
        set: SetId,
        call: TransferCall,
        turn: usize,
    ) -> Result<SourceReport, MoveError> {
        let (mut members, unreachable) = (
            self.cluster.members_of(set),
            self.cluster.monitor().health().unreachable(),
        );
        members.retain(|node| !unreachable.contains(node));
        members.sort_by_key(|node| *node != self.cluster.node());
        for at in turn..turn + members.len() {
            let request = TransferRequest { queue, set, call };
            if let Some(PeerResponse::Source(report)) = self
                .send_transfer_request(members[at % members.len()], request)
                .await
            {
                return Ok(report);
            }
        }
        Err(MoveError::Unreadable(set))
    }

    /// Returns the time in a set that this node leads.
    pub(super) fn clock_of(&self, set: SetId) -> Option<Timestamp> {
        self.cluster.options().hub.hosted(set)?.clock.now()
    }

    /// Compares the clock of the source's leader with that of the target, which this node leads.
    pub(super) async fn measure_clocks(
        &self,
        QueueTransfer {
            queue, from, to, ..
        }: QueueTransfer,
    ) -> Result<ClockShift, MoveError> {
        let own_clock = || self.clock_of(to).ok_or(MoveError::SetUnavailable(to));
        for turn in 0..self.cluster.members_of(from).len() {
            let before = own_clock()?;
            if let Some(source) = self
                .ask_source(queue, from, TransferCall::Measure, turn)
                .await?
                .clock
            {
                return ClockShift::between(source, before..=own_clock()?)
                    .ok_or(MoveError::WrongClock);
            }
        }
        Err(MoveError::SetUnavailable(from))
    }

    /// Handles [`PeerRequest::Transfer`].
    pub(crate) async fn handle_transfer_request(
        &self,
        TransferRequest { queue, set, call }: TransferRequest,
    ) -> PeerResponse {
        let response = async {
            match call {
                TransferCall::Measure => self.report_source(queue, set, None).await,
                TransferCall::Read(after) => self.report_source(queue, set, Some(after)).await,
                TransferCall::Suspend(handover) => self.suspend_uses(queue, set, handover).await,
            }
        };
        let response = timeout(STEP_TIMEOUT, Box::pin(response))
            .await
            .ok()
            .flatten();
        response.unwrap_or_else(|| PeerResponse::Refused(MoveError::Unreadable(set).to_string()))
    }

    async fn report_source(
        &self,
        queue: QueueId,
        set: SetId,
        after: Option<CopyProgress>,
    ) -> Option<PeerResponse> {
        let handle = self.cluster.set(set)?;
        let (group, clock) = (handle.group()?, self.clock_of(set));
        let (mut report, plan) = handle.with(|replica| {
            let machine = replica.machine();
            let report = SourceReport {
                epoch: group.epoch(),
                applied: machine.applied_index(),
                clock,
                queue_bytes: machine.view().stored_bytes_of(queue),
                ready: machine
                    .view()
                    .queue_stats(queue)
                    .map_or(0, |stats| stats.ready),
                ..SourceReport::default()
            };
            let plan = after.map(|after| {
                machine
                    .plan_transfer(set, queue, after)
                    .ok()?
                    .filter(|_| after.source_epoch == report.epoch)
            });
            (report, plan)
        })?;
        // Tiered messages take no space in the target.
        if handle.with(|replica| replica.machine().tier().in_bucket().next().is_some())? {
            report.queue_bytes = report.queue_bytes.min(group.log().stored_bytes());
        }
        if let Some(mut plan) = plan {
            report.entry = read_step(handle, plan.as_mut()?).await?;
            report.is_last = plan?.is_last;
        }
        Some(PeerResponse::Source(report))
    }

    async fn suspend_uses(
        &self,
        queue: QueueId,
        set: SetId,
        handover: u64,
    ) -> Option<PeerResponse> {
        let topology = self.cluster.topology();
        topology
            .until(|topology| {
                topology
                    .transfers()
                    .get(queue)
                    .is_some_and(|known| known.handover >= handover)
            })
            .await;
        topology.publishers_flushed().await;
        while !topology.uses().allow(queue, handover) {
            sleep(USE_CHECK_INTERVAL).await;
        }
        if self.cluster.has_pipe_to(set) {
            self.cluster.round_trip(set).await.ok()?;
        }
        Some(PeerResponse::Acknowledged)
    }
}
