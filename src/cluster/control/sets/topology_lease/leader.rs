//! Grants leases while this node leads the topology.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::LeaseStatus;
use super::grants::LeaseGrants;
use crate::sets::services::LeaseService;
use leveret_base::{NodeId, PipeId};
use leveret_replication::peer::control::{LeaseGrant, LeaseRequest, PeerResponse};

/// The longest delay of a response while other nodes lack the awaited entry. The holder then asks again.
const RESPONSE_DELAY_MAX: Duration = Duration::from_millis(200);

impl LeaseService<'_> {
    pub(crate) async fn handle_lease_request(self, request: LeaseRequest) -> PeerResponse {
        let response = match request {
            LeaseRequest::Renew {
                node,
                applied,
                awaited,
                excluded,
            } => match self.cluster.adopt_exclusions(node, excluded).await {
                Some(()) => self
                    .grant_lease(node, applied, awaited)
                    .await
                    .map(PeerResponse::Lease),
                None => None,
            },
            LeaseRequest::Return(pipe) => self
                .take_lease_back(pipe)
                .map(|_| PeerResponse::Acknowledged),
            LeaseRequest::ConfirmService => self
                .confirm_service()
                .await
                .then_some(PeerResponse::Acknowledged),
            LeaseRequest::Poll { applied } => {
                let changed = self
                    .cluster
                    .topology
                    .last_change()
                    .map_or(0, |(index, _)| index);
                let has_missed_change = applied < changed.min(*self.lease.visible.borrow());
                (has_missed_change || self.lease.status() == LeaseStatus::Held)
                    .then_some(PeerResponse::Acknowledged)
            }
        };
        response
            .unwrap_or_else(|| PeerResponse::Refused("this node cannot grant the lease".to_owned()))
    }

    fn leading_term(self) -> Option<u64> {
        let state = *self.cluster.topology_group.leadership().borrow();
        state.leading.then_some(state.term)
    }

    /// Changes the leases of the term in which this node leads, and returns that term.
    fn change_grants(self, change: impl FnOnce(&mut LeaseGrants, Instant)) -> Option<u64> {
        let mut leading_term = None;
        self.lease.grants.send_if_modified(|grants| {
            leading_term = self.leading_term();
            let Some(term) = leading_term else {
                return false;
            };
            let now = Instant::now();
            let end = now + self.lease.duration_with_drift();
            grants.take_if(|grants| grants.term != term);
            let inherit = || {
                self.cluster.topology.read(|topology| {
                    let ends = topology.members().nodes().map(|node| {
                        let last_grant = self.cluster.topology.closed_at(node.id).unwrap_or(now);
                        (node.id, last_grant + self.lease.duration_with_drift())
                    });
                    LeaseGrants::inherit(term, ends)
                })
            };
            let grants = grants.get_or_insert_with(inherit);
            let before = grants.visible();
            grants.expire(now);
            change(grants, end);
            grants.visible() != before
        });
        leading_term
    }

    async fn grant_lease(self, node: NodeId, applied: u64, awaited: u64) -> Option<LeaseGrant> {
        let (group, mut required) = (&self.cluster.topology_group, 0);
        self.cluster
            .topology
            .read(|topology| topology.members().node(node).map(drop))?;
        let validity = self
            .lease
            .duration
            .checked_sub(group.last_contact().majority?)?;
        let term = self.change_grants(|grants, end| {
            required = group.log().highest_index().unwrap_or(0).max(applied);
            grants.grant(node, applied, required, end);
        })?;
        let visible_in =
            |grants: &Option<LeaseGrants>| grants.as_ref().map_or(0, LeaseGrants::visible);
        let mut grants = self.lease.grants.subscribe();
        let wait = async {
            drop(group.wait_applied(awaited).await);
            drop(
                grants
                    .wait_for(|grants| visible_in(grants) >= awaited)
                    .await,
            );
        };
        _ = timeout(RESPONSE_DELAY_MAX, wait).await;
        // The leases of a later leader require only the entries that this one has committed.
        let visible = group.applied_index().min(visible_in(&grants.borrow()));
        (self.leading_term() == Some(term)).then_some(LeaseGrant {
            required,
            validity,
            visible,
            excluded: self.cluster.excluded_nodes().into_iter().collect(),
        })
    }

    fn take_lease_back(self, pipe: PipeId) -> Option<u64> {
        self.cluster.topology.read(|topology| {
            topology
                .members()
                .node(pipe.node)
                .filter(|node| node.incarnation == pipe.incarnation)
                .map(drop)
        })?;
        self.change_grants(|grants, _| grants.take_back(pipe.node))
    }
}
