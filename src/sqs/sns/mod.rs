//! Amazon SNS: topics, their subscriptions, and publishing, over [`leveret_pubsub::topics`].
//!
//! Shape: parameters are read into one object of JSON and answers written from one ([`form`]); an action is a function between the
//! two. What a topic or subscription has and only SNS knows stands in its texts, as clients said it.
//! Invariant: what a subscriber's link does without a signature is proven by what only that subscriber was told.
//! Not here: what is sent to endpoints ([`leveret_pubsub::push`]); SMS, mobile push, Lambda: refused.

mod confirm;
mod fault;
mod form;
mod names;
mod order;
mod publish;
mod rights;
mod subscriptions;
mod topics;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{Method, Response, header};
use serde_json::{Map, Value};

use self::fault::Fault;
use super::error::uuid;
use super::{QueueRequest, Queues};
use leveret_pubsub::topics::Desk;
use leveret_topology::OPERATOR;

/// What an action answers.
type Answer = Result<Map<String, Value>, Fault>;

/// Every action.
const ACTIONS: [&str; 19] = [
    "AddPermission",
    CONFIRM,
    "CreateTopic",
    "DeleteTopic",
    "GetSubscriptionAttributes",
    "GetTopicAttributes",
    "ListSubscriptions",
    "ListSubscriptionsByTopic",
    "ListTagsForResource",
    "ListTopics",
    "Publish",
    "PublishBatch",
    "RemovePermission",
    "SetSubscriptionAttributes",
    "SetTopicAttributes",
    "Subscribe",
    "TagResource",
    UNSUBSCRIBE,
    "UntagResource",
];
const CONFIRM: &str = "ConfirmSubscription";
const UNSUBSCRIBE: &str = "Unsubscribe";

/// One request.
struct Call {
    queues: Arc<Queues>,
    action: &'static str,
    members: Map<String, Value>,
    /// What links in messages begin with.
    base: String,
    user: String,
    /// The key's; an ARN may name another by its account.
    vhost: String,
    /// It came by a link, and is nobody's.
    linked: bool,
}

/// Whether a path is that of a certificate.
pub fn is_certificate(path: &str) -> bool {
    path.starts_with("/SimpleNotificationService-")
}

/// Answers a request.
pub async fn answer(queues: Arc<Queues>, asked: QueueRequest) -> Response<Body> {
    if asked.method == Method::GET && is_certificate(&asked.path) {
        return certificate(&queues, &asked.path).await;
    }
    let (begun, id) = (Instant::now(), uuid());
    let named = asked.parameter("Action");
    let action = ACTIONS.into_iter().find(|known| named == Some(*known));
    let answer = perform(&queues, &asked, action).await;
    let stats = &queues.node.stats;
    stats.queue_request("sns", action, answer.is_ok(), begun.elapsed());
    let (status, body) = match &answer {
        Ok(members) => (200, form::answer(action.unwrap_or_default(), members, &id)),
        Err(fault) => {
            let body = form::fault(fault.is_senders(), fault.code, &fault.text, &id);
            (fault.status, body)
        }
    };
    written(status, "text/xml", &id, body)
}

fn written(status: u16, kind: &'static str, id: &str, body: String) -> Response<Body> {
    let response = Response::builder().status(status);
    let response = response.header(header::CONTENT_TYPE, kind);
    let response = response.header("x-amzn-RequestId", id);
    response.body(Body::from(body)).unwrap_or_default()
}

/// What subscribers check signatures with.
async fn certificate(queues: &Arc<Queues>, path: &str) -> Response<Body> {
    // The first request creates the key, which needs a quorum.
    let pushes = Arc::clone(&queues.pushes);
    let key = queues.run_action("certificate", async move {
        let key = pushes.signer.key().await;
        key.map(|key| (key.name(), key.certificate.clone()))
    });
    match key.await.unwrap_or_else(|timeout| Err(timeout.0)) {
        Ok((name, pem)) if path[1..] == name => {
            written(200, "application/x-pem-file", &uuid(), pem)
        }
        Ok(_) => written(
            404,
            "text/plain",
            &uuid(),
            "There is no such certificate.".to_owned(),
        ),
        Err(why) => written(503, "text/plain", &uuid(), why),
    }
}

async fn perform(
    queues: &Arc<Queues>,
    asked: &QueueRequest,
    action: Option<&'static str>,
) -> Answer {
    let Some(action) = action else {
        let named = asked.parameter("Action").unwrap_or_default();
        let named: String = named.chars().take(80).collect();
        let text = format!("The action {named} is not valid for this web service.");
        return Err(Fault::new("InvalidAction", 400, text));
    };
    let linked = asked.is_unsigned() && [CONFIRM, UNSUBSCRIBE].contains(&action);
    let (user, vhost) = match linked {
        true => (OPERATOR.to_owned(), "/".to_owned()),
        false => queues.signer(asked).map(|key| (key.user, key.vhost))?,
    };
    if asked.malformed {
        let text = "The parameters are not URL-encoded UTF-8.";
        return Err(Fault::new("MalformedInput", 400, text));
    }
    let call = Call {
        queues: Arc::clone(queues),
        action,
        members: form::members(&asked.parameters),
        base: queues.base(asked),
        user,
        vhost,
        linked,
    };
    let answer = queues.run_action(action, async move { call.act().await });
    answer
        .await
        .unwrap_or_else(|timeout| Err(Fault::unavailable(timeout.0)))
}

/// An answer with these members.
fn said(members: Value) -> Answer {
    match members {
        Value::Object(members) => Ok(members),
        _ => Ok(Map::new()),
    }
}

impl Call {
    fn desk(&self, vhost: &str) -> Desk {
        self.queues.topics.desk(&self.user, vhost)
    }

    async fn act(&self) -> Answer {
        match self.action {
            "AddPermission" => self.add_permission().await,
            CONFIRM => self.confirm().await,
            "CreateTopic" => self.create_topic().await,
            "DeleteTopic" => self.delete_topic().await,
            "GetSubscriptionAttributes" => self.subscription_attributes(),
            "GetTopicAttributes" => self.topic_attributes(),
            "ListSubscriptions" => self.list_subscriptions(),
            "ListSubscriptionsByTopic" => self.list_by_topic(),
            "ListTagsForResource" => self.list_tags(),
            "ListTopics" => self.list_topics(),
            "Publish" => self.publish().await,
            "PublishBatch" => self.publish_batch().await,
            "RemovePermission" => self.remove_permission().await,
            "SetSubscriptionAttributes" => self.set_subscription().await,
            "SetTopicAttributes" => self.set_topic().await,
            "Subscribe" => self.subscribe().await,
            "TagResource" => self.tag().await,
            UNSUBSCRIBE => self.unsubscribe().await,
            _ => self.untag().await,
        }
    }
}
