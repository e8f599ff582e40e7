//! Takes requests in, and hands each to who knows its form.
//!
//! Invariant: whatever is sent is answered, in the form it came in as far as that can be seen.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Response;
use axum::serve::Listener;
use futures_util::future::BoxFuture;

use super::wire::{Form, QueueRequest};
use super::{Queues, cmq, connection, sns, sqs};
use crate::http::web::{ClientAddress, WebListener};

impl Queues {
    /// Serves until the node stops; `scheme` is what URLs of this listener begin with.
    pub async fn serve(self: Arc<Self>, mut listener: WebListener, scheme: &'static str) {
        let supervisor = &self.node.supervisor;
        loop {
            let (stream, ClientAddress(peer)) = tokio::select! {
                accepted = listener.accept() => accepted,
                () = supervisor.stopping() => return,
            };
            let client = connection::serve(Arc::clone(&self), stream, scheme, peer);
            supervisor.spawn("queues over HTTP", client);
        }
    }
}

/// Each form's own function; one that is not served yet says so in its own words.
pub(super) fn answer(
    queues: Arc<Queues>,
    asked: QueueRequest,
) -> BoxFuture<'static, Response<Body>> {
    match asked.form() {
        Form::SqsJson | Form::SqsQuery => Box::pin(sqs::answer(queues, asked)),
        Form::Sns => Box::pin(sns::answer(queues, asked)),
        Form::Cmq => Box::pin(cmq::answer(queues, asked)),
    }
}
