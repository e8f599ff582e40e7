//! The topology lease that a request needs before its user is authenticated.
//!
//! A request that began with an outdated copy of the users would take effect when the node reaches the cluster again. A deleted
//! administrator could then create itself again.

use std::sync::Arc;

use leveret_control::LeaseStatus;

use crate::api::{Api, ApiError, ApiRequest};

/// Returns the statuses that suffice for a request that is not a read.
fn requirement(path: &[&str]) -> fn(LeaseStatus) -> bool {
    match path {
        // These need no quorum of the topology.
        ["connections", ..]
        | [
            "leveret",
            "connections" | "receipts" | "log" | "auth-cache" | "test-login",
            ..,
        ]
        | ["exchanges", _, _, "publish"]
        | ["queues", _, _, "get" | "contents"]
        | ["leveret", "queues", _, _, "rewind"] => LeaseStatus::allows_service,
        _ => |status| status == LeaseStatus::Held,
    }
}

/// Waits for the lease that a change needs, within the time limit of a request.
pub(crate) async fn await_for_change(
    api: &Api,
    request: &ApiRequest,
    disconnected: impl Future<Output = ()> + Send,
) -> Result<(), ApiError> {
    let (node, suffices) = (Arc::clone(&api.node), requirement(&request.segments()));
    if !suffices(node.lease_status()) {
        let wait = async move { node.cluster.topology_lease().wait_for(suffices).await };
        let limit = api.time_limits().request;
        api.node.run_request(limit, disconnected, wait).await?;
    }
    Ok(())
}
