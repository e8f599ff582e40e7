//! What the control socket offers beside the API: certificates, sizes of messages, members, maintenance.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::{Api, certificates};
use leveret_cluster::peer::control::{Ask, Told};

/// Moving a queue has its own deadlines, which add up to less than this.
const MOVE_LIMIT: Duration = Duration::from_secs(28);

/// Certificates of the node's listeners.
pub(crate) fn certificates_of(api: &Api) -> Value {
    certificates::all(api).into()
}

/// How many messages of which size came in at this node: `{"up_to": bytes or null, "count"}`, the smallest first.
pub(crate) fn message_sizes(api: &Api) -> Value {
    let sizes = api.node.stats.message_sizes();
    let rows = sizes.into_iter();
    rows.map(|(up_to, count)| serde_json::json!({"up_to": up_to, "count": count}))
        .collect()
}

/// Sends an operator's request to the cluster. A request that reaches the time limit is refused with the cause.
pub(crate) async fn ask_cluster(
    api: &Api,
    ask: Ask,
    disconnected: impl Future<Output = ()> + Send,
) -> Told {
    let limit = match ask {
        Ask::Place { .. } => api.time_limits().request.max(MOVE_LIMIT),
        _ => api.time_limits().request,
    };
    let cluster = Arc::clone(&api.node.cluster);
    let handler = async move { cluster.told(ask).await };
    let answer = api.node.run_request(limit, disconnected, handler).await;
    answer.unwrap_or_else(|timeout| Told::Refused(timeout.0))
}

/// Takes the node out of service for its operator, or puts it back: `drain`, `suspend`, `revive`.
pub(crate) async fn maintain(api: &Api, word: &str) -> Result<(), String> {
    match word {
        "drain" => {
            api.node.suspend(true);
            tracing::info!("entering maintenance mode: closing all client connections");
            for client in api.node.clients.all() {
                client.close("Node was put into maintenance mode");
            }
            api.node.cluster.yield_leaderships().await;
        }
        "suspend" => api.node.suspend(true),
        "revive" => api.node.suspend(false),
        _ => {
            return Err(format!(
                "unknown maintenance action '{word}'; use drain, suspend or revive"
            ));
        }
    }
    Ok(())
}
