//! Accepts connections, and dispatches each request to the handler for its protocol.
//!
//! Every request gets a response, in the request's own protocol as far as that can be determined.

use std::future::{pending, ready};
use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use futures_util::future::{BoxFuture, Either};

use super::wire::{QueueRequest, WireProtocol};
use super::{QueueApi, cmq, connection, health, sns, sqs};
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
            let version = api.node.topology().version();
            let result = api.node.run_request(limit, disconnected, handler).await;
            if result.is_ok() && api.node.topology().version() != version {
                api.node.await_topology_on_peers().await;
            }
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

/// Dispatches a request to the SQS, SNS or CMQ handler.
pub(super) fn dispatch_request(
    queues: Arc<QueueApi>,
    request: QueueRequest,
) -> BoxFuture<'static, Response<Body>> {
    if health::is_health_check(&request) {
        return Box::pin(ready(health::health_response(&queues)));
    }
    match request.protocol() {
        WireProtocol::SqsJson | WireProtocol::SqsQuery => {
            Box::pin(sqs::sqs_response(queues, request))
        }
        WireProtocol::Sns => Box::pin(sns::sns_response(queues, request)),
        WireProtocol::Cmq => Box::pin(cmq::cmq_response(queues, request)),
    }
}
