//! Handles control requests on any member: join, status, drain, forget and queue placement.

pub(crate) mod status;

use std::sync::Arc;

use bytes::Bytes;

use crate::rules::UNSUPPORTED;
use leveret_api_types::status::ClusterStatus;
use leveret_base::Feature;
use leveret_replication::peer::control::{PeerRequest, PeerResponse};
use leveret_replication::peer::legacy;
use leveret_topology::NodeState;

use crate::membership::{MemberRegistry, lone};
use crate::moves::Mover;
use crate::reconcile::Reconciler;
use crate::sets::Cluster;

/// Passes each control request to the part that handles it.
pub(crate) struct ControlPlane {
    cluster: Arc<Cluster>,
    members: MemberRegistry,
    mover: Arc<Mover>,
    reconciler: Arc<Reconciler>,
}

impl ControlPlane {
    /// Installs the handler for control requests from peers and operators.
    pub(super) fn install(
        cluster: &Arc<Cluster>,
        mover: &Arc<Mover>,
        reconciler: &Arc<Reconciler>,
    ) {
        let control = Arc::new(Self {
            cluster: Arc::clone(cluster),
            members: MemberRegistry::new(cluster),
            mover: Arc::clone(mover),
            reconciler: Arc::clone(reconciler),
        });
        cluster
            .options()
            .hub
            .set_control_handler(Arc::new(move |bytes: Bytes| {
                let control = Arc::clone(&control);
                Box::pin(async move {
                    let response = match PeerRequest::decode(&bytes) {
                        Ok(request) => control.handle_request(request).await,
                        Err(_) => PeerResponse::Refused(UNSUPPORTED.to_owned()),
                    };
                    response.encode()
                })
            }));
    }

    fn with_status(&self, status: ClusterStatus) -> PeerResponse {
        match self.cluster.topology().has(Feature::TypedRequests) {
            true => PeerResponse::Status(Box::new(status)),
            false => PeerResponse::Text(legacy::status::to_lines(&status)),
        }
    }

    /// Handles a control request from a peer or an operator.
    async fn handle_request(&self, request: PeerRequest) -> PeerResponse {
        let result = match request {
            PeerRequest::Hello => Ok(PeerResponse::Hello {
                name: self.cluster.options().name.clone(),
                token: self.cluster.options().token,
                peers: Vec::new(),
                formed: Some(self.members.formation()),
            }),
            PeerRequest::Join {
                name,
                address,
                token,
            } => self.members.admit_node(name, address, token).await,
            PeerRequest::Status => Ok(self.with_status(status::collect(&self.cluster).await)),
            PeerRequest::Report => Ok(self.with_status(self.cluster.reports().report())),
            PeerRequest::JoinOther { member } => Ok(self.members.join_other(member).await),
            PeerRequest::Recall { .. } => {
                let options = self.cluster.options();
                Ok(lone::note_recall(
                    &options.hub.recalled_by,
                    (&options.name, options.token),
                    request,
                ))
            }
            PeerRequest::Usage => Ok(PeerResponse::Usage(self.cluster.membership().usage())),
            PeerRequest::CheckIn { node } => Ok(self.cluster.check_ins().handle_check_in(node)),
            PeerRequest::Lease(request) => Ok(self
                .cluster
                .lease_service()
                .handle_lease_request(request)
                .await),
            PeerRequest::ReleaseReplica(request) => {
                Ok(self.reconciler.handle_release(request).await)
            }
            PeerRequest::Level => Ok(PeerResponse::Level(
                self.cluster.options().upgrades.supported,
            )),
            PeerRequest::HoldsLevel => Ok(match self.cluster.membership().keeps_level() {
                true => PeerResponse::Acknowledged,
                false => {
                    PeerResponse::Refused("the node does not hold the feature level".to_owned())
                }
            }),
            PeerRequest::LastSeen { node } => Ok(self.members.last_seen(node)),
            PeerRequest::Identify(card) => Ok(self
                .cluster
                .neighbours()
                .handle_identify(&card, self.cluster.monitor().condition())),
            PeerRequest::Drain { node, drain } => {
                let state = match drain {
                    true => NodeState::Draining,
                    false => NodeState::Active,
                };
                self.members.set_node_state(&node, state).await
            }
            PeerRequest::Forget { node } => {
                self.members.set_node_state(&node, NodeState::Leaving).await
            }
            // The hub passes the steps of a recovery to `SetRecovery`.
            PeerRequest::Recover(_) => Ok(PeerResponse::Refused(UNSUPPORTED.to_owned())),
            PeerRequest::Place { .. } => Ok(self.mover.place_queue(request).await),
            PeerRequest::ReadBucket(set) => Ok(self.cluster.tiering().read_bucket(set).await),
            PeerRequest::Transfer(request) => Ok(self.mover.handle_transfer_request(request).await),
            PeerRequest::Release { vhost, queue } => self.mover.unpin_queue(&vhost, &queue).await,
            PeerRequest::Load(report) => Ok(self.cluster.load().handle_load_report(*report)),
            PeerRequest::Flush { set } => self
                .cluster
                .flusher()
                .flush(set)
                .await
                .map(|()| PeerResponse::Acknowledged),
            PeerRequest::Count(set, queue) => {
                Ok(match self.cluster.read_counts(set, queue).await {
                    Some(counts) => PeerResponse::Counts(Box::new(counts)),
                    None => PeerResponse::Refused("the request needs a log entry".to_owned()),
                })
            }
            PeerRequest::AwaitPolicies => Ok(PeerResponse::Sets(
                self.cluster.policies().await_policies_here().await,
            )),
            PeerRequest::Service(service, request) => Ok(self
                .cluster
                .peer_services()
                .answer(service, request, &[])
                .await),
            PeerRequest::BareService(request) => {
                let (service, request) = legacy::services::from_request(request);
                let prefix = legacy::services::response_prefix(service);
                Ok(self
                    .cluster
                    .peer_services()
                    .answer(service, request, prefix)
                    .await)
            }
        };
        result.unwrap_or_else(|error| PeerResponse::Refused(error.to_string()))
    }
}
