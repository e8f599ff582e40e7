//! Amazon SNS: topics, subscriptions and publishing, implemented on [`leveret_pubsub::topics`].
//!
//! Parameters are parsed into one JSON object and responses are written from one ([`wire_format`]), so each action is a function between
//! the two. SNS-only attributes of a topic or subscription are stored in its `texts`, as the client sent them.
//!
//! The confirm and unsubscribe links work without a signature, because they contain values that only the subscriber was sent. Delivery to
//! endpoints is in [`leveret_pubsub::push`]. Mobile push and Lambda are refused.

mod confirm;
mod email_links;
mod error;
mod fifo_topics;
mod names;
mod policy;
mod publish;
mod subscription_attributes;
mod subscriptions;
mod topics;
mod wire_format;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{Method, Response};
use serde_json::{Map, Value};

use self::email_links::EmailLink;
use self::error::SnsError;
use super::error::uuid;
use super::sqs::response;
use super::wire::respond_with;
use super::{QueueApi, QueueRequest};
use leveret_core::Principal;
use leveret_pubsub::topics::TopicService;

/// An action's result fields, or its error.
type ActionResult = Result<Map<String, Value>, SnsError>;

/// The names of all actions.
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
struct SnsCall {
    queues: Arc<QueueApi>,
    action: &'static str,
    members: Map<String, Value>,
    /// The base URL of the links in messages.
    base_url: String,
    user: Principal,
    /// The access key's virtual host. An ARN may name another one by its account ID.
    vhost: String,
    /// The region that the request was signed for.
    region: Arc<str>,
    /// The X-Ray trace that published messages get.
    trace: Option<String>,
    /// The request came from a confirm or unsubscribe link, and has no signature.
    via_link: bool,
}

/// Whether a path refers to the signing certificate.
pub fn is_certificate(path: &str) -> bool {
    path.starts_with("/SimpleNotificationService-")
}

/// Handles an SNS request.
pub async fn sns_response(queues: Arc<QueueApi>, request: QueueRequest) -> Response<Body> {
    if request.method == Method::GET && is_certificate(&request.path) {
        return certificate(&queues, &request.path).await;
    }
    let (started, id) = (Instant::now(), uuid());
    let action_name = request.parameter("Action");
    let action = ACTIONS
        .into_iter()
        .find(|known| action_name == Some(*known));
    let call = SnsCall::from_request(&queues, &request, action);
    let email_link = call.as_ref().ok().and_then(EmailLink::of);
    if let Some(link) = email_link
        .as_ref()
        .filter(|_| request.method != Method::POST)
    {
        return link.question_page(&id);
    }
    let sns_response = match call {
        Ok(call) => perform(call).await,
        Err(error) => Err(error),
    };
    let stats = &queues.node.stats;
    stats.record_queue_request("sns", action, sns_response.is_ok(), started.elapsed());
    if let Some(link) = email_link {
        return link.result_page(&sns_response, &id);
    }
    let (status, body) = match &sns_response {
        Ok(members) => (
            200,
            wire_format::response_xml(action.unwrap_or_default(), members, &id),
        ),
        Err(error) => {
            let body =
                wire_format::error_xml(error.is_client_error(), error.code, &error.text, &id);
            (error.status, body)
        }
    };
    response(status, "text/xml", &id, body)
}

/// Serves the certificate with which subscribers verify message signatures.
async fn certificate(queues: &Arc<QueueApi>, path: &str) -> Response<Body> {
    // The first request creates the key, which needs a quorum.
    let pushes = Arc::clone(&queues.pushes);
    let key = queues.run_action("certificate", async move {
        let key = pushes.signer.key().await.map_err(|error| error.to_string());
        key.map(|key| (key.certificate_file_name(), key.certificate.clone()))
    });
    match key.await.unwrap_or_else(|timeout| Err(timeout.0)) {
        Ok((name, pem)) if path[1..] == name => {
            response(200, "application/x-pem-file", &uuid(), pem)
        }
        Ok(_) => response(404, "text/plain", &uuid(), "There is no such certificate."),
        Err(reason) => response(503, "text/plain", &uuid(), reason),
    }
}

async fn perform(call: SnsCall) -> ActionResult {
    let queues = Arc::clone(&call.queues);
    let result = queues.run_client_action(
        call.action,
        async move { call.dispatch().await },
        |failure| failure.status == 404,
    );
    result
        .await
        .unwrap_or_else(|timeout| Err(SnsError::unavailable(timeout.0)))
}

impl SnsCall {
    /// Validates and authenticates a request.
    fn from_request(
        queues: &Arc<QueueApi>,
        request: &QueueRequest,
        action: Option<&'static str>,
    ) -> Result<Self, SnsError> {
        let Some(action) = action else {
            let action_name = request.parameter("Action").unwrap_or_default();
            let text = format!("The action {action_name:.80} is not valid for this web service.");
            return Err(SnsError::new("InvalidAction", 400, text));
        };
        let via_link = request.is_unsigned() && [CONFIRM, UNSUBSCRIBE].contains(&action);
        let (user, vhost, region) = match via_link {
            true => (
                Principal::operator(),
                "/".to_owned(),
                queues.options.region.as_str().into(),
            ),
            false => queues
                .signer(request)
                .map(|key| (key.user, key.vhost, key.region))?,
        };
        if request.malformed {
            let text = format!("The parameters {}.", crate::wire::MALFORMED_PARAMETERS);
            return Err(SnsError::new("MalformedInput", 400, text));
        }
        Ok(Self {
            queues: Arc::clone(queues),
            action,
            members: wire_format::parameter_fields(&request.parameters),
            base_url: queues.base_url(request),
            user,
            vhost,
            region,
            trace: request.trace_header().map(str::to_owned),
            via_link,
        })
    }

    fn topic_service(&self, vhost: &str) -> TopicService {
        self.queues.topics.service(&self.user, vhost)
    }

    async fn dispatch(&self) -> ActionResult {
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
