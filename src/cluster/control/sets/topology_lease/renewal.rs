//! Renews this node's lease at intervals and after each change. The same request reports that the node has applied the change.
//!
//! A node without a lease polls its peers, to learn whether the topology has no quorum or only this node lags.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::LeaseStatus;
use super::service::SERVICE_TIMEOUT;
use crate::sets::Cluster;
use crate::sets::placement::has_quorum;
use crate::sets::services::LeaseService;
use leveret_base::NodeId;
use leveret_replication::peer::control::{ControlError, LeaseRequest, PeerRequest, PeerResponse};

const RENEWALS_PER_LEASE: u32 = 4;
const RETRY_DELAY: Duration = Duration::from_millis(50);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The longest time that a stopping node spends returning its lease.
const RETURN_TIMEOUT: Duration = Duration::from_millis(300);

/// Runs until the node stops.
pub async fn run(cluster: Arc<Cluster>) {
    tokio::join!(biased; cluster.lease_service().keep_lease(), cluster.lease_service().poll_without_lease());
}

impl LeaseService<'_> {
    fn renewal_interval(self) -> Duration {
        self.lease.duration / RENEWALS_PER_LEASE
    }

    pub(super) async fn send_lease_request(
        self,
        node: NodeId,
        request: LeaseRequest,
    ) -> Option<Result<PeerResponse, ControlError>> {
        if node == self.cluster.node() {
            return Some(Ok(self.handle_lease_request(request).await));
        }
        let limit = match request {
            // Two polls and the pause between them must be shorter than the time for which a poll's result is used.
            LeaseRequest::Poll { .. } => self.lease.duration / 3,
            LeaseRequest::ConfirmService => SERVICE_TIMEOUT,
            _ => self.lease.duration / 2,
        };
        let (links, request) = (&self.cluster.options.links, PeerRequest::Lease(request));
        Some(links.ask(node, request, limit).await)
    }

    async fn keep_lease(self) {
        let (mut changes, mut leadership) = (
            self.cluster.topology.changes(),
            self.cluster.topology_group.leadership(),
        );
        let mut closings = 0;
        loop {
            changes.mark_unchanged();
            if !self.cluster.topology.needs_lease() {
                self.lease.status_changed.notify_waiters();
                _ = changes.changed().await;
                continue;
            }
            let declared = self.closings();
            if declared != closings && self.cluster.topology_barrier().await.is_ok() {
                closings = declared;
            }
            let (awaited, begin) = (
                self.cluster
                    .topology
                    .last_change()
                    .map_or(0, |(index, _)| index),
                Instant::now(),
            );
            let term = leadership.borrow().term;
            let visible = tokio::select! {
                biased;
                _ = leadership.wait_for(|state| state.term != term) => None,
                visible = timeout(self.lease.duration, self.renew_lease(awaited, closings)) => visible.ok().flatten(),
            };
            match visible {
                Some(visible) if visible >= awaited => {
                    _ = timeout_at(begin + self.renewal_interval(), changes.changed()).await
                }
                _ => sleep_until(begin + RETRY_DELAY).await,
            }
        }
    }

    /// Returns how often the log has declared this node failed.
    fn closings(self) -> u64 {
        *self.cluster.topology.closings().borrow()
    }

    /// Returns the last entry that is visible on all nodes, unless the renewal has failed. This node has committed a command since its
    /// first `closings`.
    async fn renew_lease(self, awaited: u64, closings: u64) -> Option<u64> {
        let (group, lease) = (&self.cluster.topology_group, self.lease);
        group.wait_applied(awaited).await.ok()?;
        // Each change would wait for the lease of a node that cannot apply it in time.
        (!self.cluster.monitor().is_stalled() && !self.cluster.monitor().lags(group))
            .then_some(())?;
        let applied = group.applied_index();
        self.cluster.policies().await_policies_of_local_set().await;
        let (sent, request) = (
            lease.begin.elapsed(),
            LeaseRequest::Renew {
                node: self.cluster.node(),
                applied,
                awaited,
                excluded: self.cluster.excluded_nodes().into_iter().collect(),
            },
        );
        let leader = group.leader()?;
        let Ok(PeerResponse::Lease(grant)) = self.send_lease_request(leader, request).await? else {
            return None;
        };
        self.cluster
            .adopt_exclusions(leader, grant.excluded)
            .await?;
        lease
            .visible
            .send_modify(|visible| *visible = grant.visible.max(*visible));
        group.wait_applied(grant.required).await.ok()?;
        (self.closings() == closings).then_some(())?;
        self.cluster.policies().await_policies_of_local_set().await;
        lease
            .held_until
            .fetch_max((sent + grant.validity).as_millis() as u64, Ordering::AcqRel);
        *lease.polled.lock() = None;
        lease.status_changed.notify_waiters();
        Some(grant.visible)
    }

    async fn poll_without_lease(self) {
        let (lease, mut logged) = (self.lease, LeaseStatus::Held);
        let (mut cut_off_after, mut polled_at) = (None, Instant::now());
        loop {
            // A node that has never held a lease is still starting.
            if lease.status() != LeaseStatus::Held
                && (lease.end() > lease.begin || self.cluster.lifecycle.is_serving())
            {
                let (until, previous) = (
                    Instant::now() + lease.duration,
                    std::mem::replace(&mut polled_at, Instant::now()),
                );
                if previous.max(lease.end()) + lease.duration < polled_at {
                    // This process was suspended, and cannot know what has happened meanwhile.
                    cut_off_after = Some(lease.end());
                }
                let status = self.poll_peers(&mut cut_off_after).await;
                *lease.polled.lock() = (lease.end() <= Instant::now()).then_some((status, until));
                lease.status_changed.notify_waiters();
                if std::mem::replace(&mut logged, lease.status()) != logged {
                    log_status(logged);
                }
            } else if std::mem::replace(&mut logged, LeaseStatus::Held) != logged {
                log_status(logged);
            }
            sleep(POLL_INTERVAL).await;
            sleep_until(lease.end()).await;
        }
    }

    /// `cut_off_after` remembers the end of the last lease after which the topology may have had a quorum elsewhere.
    async fn poll_peers(self, cut_off_after: &mut Option<Instant>) -> LeaseStatus {
        let ((nodes, sets), lease_end) = (self.cluster.records(), self.lease.end());
        let applied = self.cluster.topology_group.applied_index();
        let polls = nodes
            .iter()
            .map(|node| self.send_lease_request(node.id, LeaseRequest::Poll { applied }));
        let (mut unreachable, mut without_lease, mut is_behind) =
            (BTreeSet::new(), BTreeSet::new(), false);
        for (node, response) in nodes.iter().zip(join_all(polls).await) {
            unreachable.extend((!matches!(response, Some(Ok(_)))).then_some(node.id));
            match response {
                Some(Ok(PeerResponse::Acknowledged)) => is_behind = true,
                Some(Ok(_)) => _ = without_lease.insert(node.id),
                Some(Err(error)) if error.is_refusal() => _ = without_lease.insert(node.id),
                _ => {}
            }
        }
        let voters: Vec<NodeId> = self
            .cluster
            .topology_group
            .members()
            .voters
            .into_keys()
            .collect();
        if has_quorum(&voters, &without_lease) {
            *cut_off_after = Some(lease_end);
        }
        if is_behind {
            LeaseStatus::Renewing
        } else if !sets
            .iter()
            .any(|set| has_quorum(&set.members, &unreachable))
        {
            LeaseStatus::Isolated
        } else if *cut_off_after == Some(lease_end) {
            LeaseStatus::CutOff
        } else {
            LeaseStatus::NoQuorum
        }
    }

    /// Returns the time from which the cluster may soon declare this node lost, unless it renews its lease.
    #[must_use]
    pub fn lease_overdue_at(self) -> Instant {
        self.lease.end()
            + self
                .cluster
                .presence
                .validity()
                .saturating_sub(self.lease.duration)
    }

    /// Returns the lease of a node whose tasks have stopped, so that changes need not wait for its end.
    pub async fn return_lease(self) {
        self.lease.held_until.store(0, Ordering::Release);
        if let Some(leader) = self
            .cluster
            .topology_group
            .leader()
            .filter(|_| self.cluster.topology.needs_lease())
        {
            drop(
                timeout(
                    RETURN_TIMEOUT,
                    self.send_lease_request(leader, LeaseRequest::Return(self.cluster.pipe)),
                )
                .await,
            );
        }
    }
}

fn log_status(status: LeaseStatus) {
    match status {
        LeaseStatus::Held => tracing::info!("this node's definitions are up to date again"),
        LeaseStatus::NoQuorum => tracing::info!(
            "this node cannot confirm its definitions; unroutable messages and unknown names wait"
        ),
        LeaseStatus::CutOff => tracing::info!(
            "this node may be cut off from the topology's quorum; messages for MQTT sessions, unroutable messages and unknown names wait"
        ),
        LeaseStatus::Isolated | LeaseStatus::Renewing => {
            tracing::info!("this node cannot confirm its definitions; its clients wait")
        }
    }
}
