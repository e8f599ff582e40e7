//! Control socket operations that are not part of the API: message sizes, membership and maintenance mode.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::api::Api;
use leveret_api_types::control::MessageSizeBucket;
use leveret_control::peer::control::{PeerRequest, PeerResponse};

/// Moving a queue has its own deadlines, which add up to less than this.
const MOVE_TIMEOUT: Duration = Duration::from_secs(28);

/// Returns this node's histogram of published message sizes, smallest bucket first.
pub(crate) fn message_sizes(api: &Api) -> Vec<MessageSizeBucket> {
    let sizes = api.node.stats.message_sizes();
    let rows = sizes.into_iter();
    rows.map(|(up_to, count)| MessageSizeBucket { up_to, count })
        .collect()
}

/// Sends an operator's request to the cluster. A request that reaches the time limit is refused with the cause.
pub(crate) async fn send_cluster_request(
    api: &Api,
    request: PeerRequest,
    disconnected: impl Future<Output = ()> + Send,
) -> PeerResponse {
    let limit = match request {
        PeerRequest::Place { .. } => api.time_limits().request.max(MOVE_TIMEOUT),
        _ => api.time_limits().request,
    };
    let cluster = Arc::clone(&api.node.cluster);
    let handler = async move { cluster.handle_request(request).await };
    let result = api.node.run_request(limit, disconnected, handler).await;
    result.unwrap_or_else(|timeout| PeerResponse::Refused(timeout.0))
}

/// Takes the node out of service or returns it to service. `action` is `drain`, `revive`, `suspend` or `resume`.
pub(crate) async fn run_maintenance(api: &Api, action: &str) -> Result<(), String> {
    match action {
        "drain" => {
            api.drained.store(true, Ordering::Relaxed);
            api.node.suspend(true);
            tracing::info!("entering maintenance mode: closing all client connections");
            for client in api.node.clients.all() {
                client.close("Node was put into maintenance mode");
            }
            api.node.cluster.yield_leaderships().await;
        }
        "suspend" => api.node.suspend(true),
        "resume" if api.drained.load(Ordering::Relaxed) => {
            return Err(
                "the node is in maintenance mode; end it with 'rabbitmq-upgrade revive'".to_owned(),
            );
        }
        "resume" | "revive" => {
            api.drained.store(false, Ordering::Relaxed);
            api.node.suspend(false);
        }
        _ => {
            return Err(format!(
                "unknown maintenance action '{action}'; use drain, revive, suspend or resume"
            ));
        }
    }
    Ok(())
}
