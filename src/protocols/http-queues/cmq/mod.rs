//! Tencent's CMQ API 2.0: its 26 actions, implemented on the broker's queues and topics.
//!
//! Each action is a function from the request's parameters to one JSON object. Queue attributes that AMQP lacks are stored in the queue's
//! settings ([`settings`]). The queue semantics themselves are in the lower layers.
//!
//! Every response has status 200, including errors, because clients treat any other status as a network failure. A send succeeds only after
//! the message is confirmed. An action that changes queues completes even if its client disconnects.

mod error;
mod messages;
mod parameters;
mod queues;
mod settings;
mod signature;
mod subscriptions;
mod topics;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{Method, Response, header};
use serde_json::{Map, Value, json};

use self::error::CmqError;
use self::parameters::Parameters;
use super::error::uuid;
use super::wire::respond_with;
use super::{QueueApi, QueueRequest};
use leveret_core::{DirectClient, Principal};

/// An action's response fields, apart from those common to all responses.
type ActionResult = Result<Map<String, Value>, CmqError>;

/// The names of all actions.
const ACTIONS: [&str; 26] = [
    "BatchDeleteMessage",
    "BatchPublishMessage",
    "BatchReceiveMessage",
    "BatchSendMessage",
    "ClearQueue",
    "ClearSubscriptionFilterTags",
    "CreateQueue",
    "CreateTopic",
    "DeleteMessage",
    "DeleteQueue",
    "DeleteTopic",
    "GetQueueAttributes",
    "GetSubscriptionAttributes",
    "GetTopicAttributes",
    "ListQueue",
    "ListSubscriptionByTopic",
    "ListTopic",
    "PublishMessage",
    "ReceiveMessage",
    "RewindQueue",
    "SendMessage",
    "SetQueueAttributes",
    "SetSubscriptionAttributes",
    "SetTopicAttributes",
    "Subscribe",
    "Unsubscribe",
];

/// An authenticated request.
struct CmqCall {
    queues: Arc<QueueApi>,
    action: &'static str,
    parameters: Parameters,
    user: Principal,
    vhost: String,
}

/// Handles a CMQ request.
pub async fn cmq_response(queues: Arc<QueueApi>, request: QueueRequest) -> Response<Body> {
    let started = Instant::now();
    let action_name = request.parameter("Action");
    let action = ACTIONS
        .into_iter()
        .find(|known| action_name == Some(*known));
    let call = CmqCall::from_request(&queues, &request, action);
    // Release the request's buffer now, because thousands of long polls may be waiting at once.
    drop(request);
    let cmq_response = match call {
        Ok(call) => queues
            .run_client_action(call.action, call.perform(), |failure| {
                [error::NO_QUEUE.0, error::NO_MATCH.0].contains(&failure.kind.0)
            })
            .await
            .unwrap_or_else(|timeout| Err(CmqError::new(error::INTERNAL, timeout.0))),
        Err(error) => Err(error),
    };
    let stats = &queues.node.stats;
    stats.record_queue_request("cmq", action, cmq_response.is_ok(), started.elapsed());
    to_response(cmq_response)
}

fn to_response(result: ActionResult) -> Response<Body> {
    let (code, message, mut fields) = match result {
        Ok(fields) => (0, String::new(), fields),
        Err(error) => (error.kind.0, error.message(), error.fields),
    };
    fields.insert("code".to_owned(), json!(code));
    fields.insert("message".to_owned(), json!(message));
    fields.insert("requestId".to_owned(), json!(uuid()));
    let body = Value::Object(fields).to_string();
    let response = Response::builder().header(header::CONTENT_TYPE, "application/json");
    response.body(Body::from(body)).unwrap_or_default()
}

impl CmqCall {
    /// Validates and authenticates a request.
    fn from_request(
        queues: &Arc<QueueApi>,
        request: &QueueRequest,
        action: Option<&'static str>,
    ) -> Result<Self, CmqError> {
        if request.method != Method::GET && request.method != Method::POST {
            let text = "invalid request parameters: the method must be GET or POST";
            return Err(CmqError::new(error::INVALID, text));
        }
        let parameters = Parameters::from_request(request)?;
        let action_name = parameters.require("Action")?;
        let Some(action) = action else {
            let text = format!("action name {action_name:.80} is not existed");
            return Err(CmqError::new(error::ACTION, text));
        };
        let key = queues.authenticate_cmq(request, &parameters)?;
        Ok(Self {
            queues: Arc::clone(queues),
            action,
            parameters,
            user: queues.node.access_key_user(&key.user),
            vhost: key.vhost,
        })
    }

    async fn perform(self) -> ActionResult {
        if self.action.ends_with("ReceiveMessage") {
            return self.receive().await;
        }
        // Boxed so that a long poll does not reserve memory for the largest handler.
        Box::pin(self.dispatch()).await
    }

    fn direct(&self) -> DirectClient {
        DirectClient::new(&self.queues.node, &self.user, &self.vhost)
    }

    async fn dispatch(&self) -> ActionResult {
        match self.action {
            "BatchDeleteMessage" => self.delete_messages().await,
            "ClearQueue" => self.clear().await,
            "ClearSubscriptionFilterTags" => self.clear_tags().await,
            "CreateQueue" => self.create().await,
            "CreateTopic" => self.create_topic().await,
            "DeleteMessage" => self.delete_message().await,
            "DeleteQueue" => self.delete().await,
            "DeleteTopic" => self.delete_topic().await,
            "GetQueueAttributes" => self.get_attributes().await,
            "GetSubscriptionAttributes" => self.get_subscription().await,
            "GetTopicAttributes" => self.get_topic_attributes().await,
            "ListQueue" => self.list(),
            "ListSubscriptionByTopic" => self.list_subscriptions(),
            "ListTopic" => self.list_topics(),
            "PublishMessage" | "BatchPublishMessage" => self.publish().await,
            "RewindQueue" => self.rewind().await,
            "SendMessage" | "BatchSendMessage" => self.send().await,
            "SetQueueAttributes" => self.set_attributes().await,
            "SetSubscriptionAttributes" => self.set_subscription().await,
            "SetTopicAttributes" => self.set_topic_attributes().await,
            "Subscribe" => self.subscribe().await,
            "Unsubscribe" => self.unsubscribe().await,
            _ => self.receive().await,
        }
    }
}

/// Returns a successful result with no fields.
fn empty_response() -> ActionResult {
    Ok(Map::new())
}
