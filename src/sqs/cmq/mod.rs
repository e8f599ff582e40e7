//! Tencent's CMQ, API 2.0: its 26 actions over the broker's queues and topics.
//!
//! Shape: parameters in, one JSON object out; an action is a function between the two. What CMQ knows of a queue and AMQP does not is
//! in the queue's settings ([`settings`]).
//! Invariants: every answer is 200, errors too, since clients take another status for a broken network. A message is answered for when
//! it is confirmed; what changes queues goes on when its client leaves. Not here: the rules of queues.

mod fault;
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

use self::fault::Fault;
use self::parameters::Parameters;
use super::error::uuid;
use super::{QueueRequest, Queues};
use leveret_core::Direct;

/// What an action answers, beside what every answer has.
type Answer = Result<Map<String, Value>, Fault>;

/// Every action.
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

/// One request whose user is known.
struct Call {
    queues: Arc<Queues>,
    action: &'static str,
    parameters: Parameters,
    user: String,
    vhost: String,
}

/// Answers a request.
pub async fn answer(queues: Arc<Queues>, asked: QueueRequest) -> Response<Body> {
    let begun = Instant::now();
    let named = asked.parameter("Action");
    let action = ACTIONS.into_iter().find(|known| named == Some(*known));
    let call = Call::read(&queues, &asked, action);
    // Thousands wait for messages: none keeps the buffer that its request came in.
    drop(asked);
    let answer = match call {
        Ok(call) => queues
            .run_action(call.action, call.perform())
            .await
            .unwrap_or_else(|timeout| Err(Fault::new(fault::INTERNAL, timeout.0))),
        Err(fault) => Err(fault),
    };
    let stats = &queues.node.stats;
    stats.queue_request("cmq", action, answer.is_ok(), begun.elapsed());
    written(answer)
}

fn written(answer: Answer) -> Response<Body> {
    let (mut members, code, message) = match answer {
        Ok(members) => (members, 0, String::new()),
        Err(fault) => (fault.members(), fault.kind.0, fault.message()),
    };
    members.insert("code".to_owned(), json!(code));
    members.insert("message".to_owned(), json!(message));
    members.insert("requestId".to_owned(), json!(uuid()));
    let body = Value::Object(members).to_string();
    let response = Response::builder().header(header::CONTENT_TYPE, "application/json");
    response.body(Body::from(body)).unwrap_or_default()
}

impl Call {
    /// What is asked, by whom.
    fn read(
        queues: &Arc<Queues>,
        asked: &QueueRequest,
        action: Option<&'static str>,
    ) -> Result<Self, Fault> {
        if asked.method != Method::GET && asked.method != Method::POST {
            let text = "invalid request parameters: the method is GET or POST";
            return Err(Fault::new(fault::INVALID, text));
        }
        let parameters = Parameters::of(asked)?;
        let named = parameters.need("Action")?;
        let Some(action) = action else {
            let named: String = named.chars().take(80).collect();
            let text = format!("action name {named} is not existed");
            return Err(Fault::new(fault::ACTION, text));
        };
        let key = queues.cmq_signer(asked, &parameters)?;
        Ok(Self {
            queues: Arc::clone(queues),
            action,
            parameters,
            user: key.user,
            vhost: key.vhost,
        })
    }

    async fn perform(self) -> Answer {
        if self.action.ends_with("ReceiveMessage") {
            return self.receive().await;
        }
        // Boxed so that a long poll does not reserve memory for the largest handler.
        Box::pin(self.act()).await
    }

    fn direct(&self) -> Direct {
        Direct::new(&self.queues.node, &self.user, &self.vhost)
    }

    async fn act(&self) -> Answer {
        match self.action {
            "BatchDeleteMessage" => self.delete_messages().await,
            "BatchPublishMessage" => self.publish_batch().await,
            "BatchSendMessage" => self.send_batch().await,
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
            "PublishMessage" => self.publish().await,
            "RewindQueue" => self.rewind().await,
            "SendMessage" => self.send().await,
            "SetQueueAttributes" => self.set_attributes().await,
            "SetSubscriptionAttributes" => self.set_subscription().await,
            "SetTopicAttributes" => self.set_topic_attributes().await,
            "Subscribe" => self.subscribe().await,
            "Unsubscribe" => self.unsubscribe().await,
            _ => self.receive().await,
        }
    }
}

/// An answer with these members.
fn said(members: Value) -> Answer {
    match members {
        Value::Object(members) => Ok(members),
        _ => Ok(Map::new()),
    }
}

/// An answer that only says that it is done.
fn done() -> Answer {
    Ok(Map::new())
}
