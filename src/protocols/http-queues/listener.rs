//! Accepts connections, and dispatches each request to the handler for its protocol.
//!
//! Every request gets a response, in the request's own protocol as far as that can be determined.

use std::future::{pending, ready};
use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use futures_util::future::{BoxFuture, Either, FutureExt, OptionFuture};

use super::wire::{QueueRequest, WireProtocol};
use super::{QueueApi, cmq, connection, health, sns, sqs};
use leveret_core::LeaseStatus;
use leveret_core::deadline::RequestTimeout;
use leveret_http::web::{ClientAddress, WebListener, client_presence};

impl QueueApi {
    /// Serves until the node stops. `scheme` is the URL scheme of this listener.
    ///
    /// The future is boxed, so that this crate compiles it at its own optimisation level.
    pub fn serve(
        self: Arc<Self>,
        listener: WebListener,
        scheme: &'static str,
    ) -> BoxFuture<'static, ()> {
        let serve = move |stream, ClientAddress(peer)| {
            connection::serve(Arc::clone(&self), stream, scheme, peer)
        };
        Box::pin(listener.run("queues over HTTP", serve))
    }

    /// Runs a client's action if the topology's lease allows that. Without the lease, an error that `denies_existence` is not reported.
    pub(super) fn run_client_action<T: Send + 'static, E: Send + 'static>(
        self: &Arc<Self>,
        action: &str,
        handler: impl Future<Output = Result<T, E>> + Send + 'static,
        denies_existence: fn(&E) -> bool,
    ) -> impl Future<Output = Result<Result<T, E>, RequestTimeout>> + Send {
        let lease = self.node.lease_status();
        let may_start =
            lease == LeaseStatus::Held || (lease.allows_service() && !changes_definitions(action));
        let result = OptionFuture::from(may_start.then(|| self.run_action(action, handler)));
        result.map(move |result| {
            let may_need_no_room = |result: &Result<T, E>| {
                lease != LeaseStatus::Held && result.as_ref().is_err_and(denies_existence)
            };
            result
                .transpose()?
                .filter(|result| !may_need_no_room(result))
                .ok_or_else(|| RequestTimeout(self.node.no_lease_error().text.to_string()))
        })
    }

    /// Runs the handler of an SQS, SNS or CMQ action within the request time limit.
    ///
    /// An action on messages is dropped as soon as its client disconnects, so that no message stays leased to a client that has
    /// left. Any other action may have several steps, and gets a task in which it outlives its client for a short time.
    /// If it changes the topology, its response waits for the other nodes, because the client's next request may go to any of them.
    pub(super) fn run_action<T: Send + 'static>(
        self: &Arc<Self>,
        action: &str,
        handler: impl Future<Output = T> + Send + 'static,
    ) -> impl Future<Output = Result<T, RequestTimeout>> + Send {
        let limit = self.services.time_limits().request;
        if is_message_action(action) {
            return Either::Left(self.node.run_request(limit, pending(), handler));
        }
        let (api, (connected, disconnected)) = (Arc::clone(self), client_presence());
        let task = self.node.supervisor.spawn("queue request", async move {
            let result = api.node.run_request(limit, disconnected, handler).await;
            api.node.await_visible_changes().await;
            result
        });
        Either::Right(async move {
            let _connected = connected;
            let stopped = |_| RequestTimeout("The node is stopping.".to_owned());
            task.await.map_err(stopped)?
        })
    }
}

/// Whether an action sends, receives or settles messages.
fn is_message_action(action: &str) -> bool {
    let action = action.trim_end_matches("Batch");
    action == "Publish" || action.ends_with("Message") || action.ends_with("MessageVisibility")
}

/// Whether an action may change the topology. With an outdated access key, it would take effect when the quorum returns.
///
/// Workers repeat `CreateQueue` at each start, so [`QueueApi::lock_creation`] checks the lease for it.
fn changes_definitions(action: &str) -> bool {
    let is_read =
        action.starts_with("Get") || action.starts_with("List") || action == "CreateQueue";
    !(is_read
        || is_message_action(action)
        || matches!(action, "PurgeQueue" | "ClearQueue" | "RewindQueue"))
}

/// Dispatches a request to the SQS, SNS or CMQ handler.
pub(super) fn dispatch_request(
    queues: Arc<QueueApi>,
    request: QueueRequest,
) -> BoxFuture<'static, Response<Body>> {
    if health::is_health_check(&request) {
        return Box::pin(ready(health::health_response(&queues)));
    }
    if queues.node.lease_status() != LeaseStatus::Renewing {
        return respond(queues, request);
    }
    Box::pin(async move {
        queues.node.cluster.topology_lease().await_renewal().await;
        respond(queues, request).await
    })
}

fn respond(queues: Arc<QueueApi>, request: QueueRequest) -> BoxFuture<'static, Response<Body>> {
    match request.protocol() {
        WireProtocol::SqsJson | WireProtocol::SqsQuery => {
            Box::pin(sqs::sqs_response(queues, request))
        }
        WireProtocol::Sns => Box::pin(sns::sns_response(queues, request)),
        WireProtocol::Cmq => Box::pin(cmq::cmq_response(queues, request)),
    }
}
