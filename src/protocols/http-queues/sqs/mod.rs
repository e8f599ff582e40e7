//! Amazon SQS: its 23 actions in both the JSON and the query protocol, implemented on the broker's queues.
//!
//! A request in either protocol becomes one JSON object ([`parsed_request`] builds it, and [`fields`] reads it). Each action is a function
//! from that object to a [`ResponseWriter`]. Queue attributes that AMQP lacks are stored in the queue's settings ([`settings`]).
//!
//! A send succeeds only after the message is confirmed. An action that changes queues completes even if its client disconnects. Signatures
//! are verified in `sigv4`, and the queue semantics are in the lower layers.

mod error;
mod fields;
mod move_tasks;
mod names;
mod parsed_request;
mod policy;
mod query;
mod queues;
mod receive;
mod response_writer;
mod send;
mod settings;
mod settle;
mod tags;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, header};
use serde_json::{Map, Value, json};

pub use self::error::SqsError;
use self::fields::Fields;
pub use self::fields::attribute;
use self::parsed_request::ParsedRequest;
pub use self::policy::allow_statement;
use self::response_writer::ResponseWriter;
pub use self::send::{content_deduplication_id, format_sequence_number, sequence_number};
use self::settle::{parse_delete, parse_visibility_change};
use super::error::{fault_side, uuid};
use super::wire::WireProtocol;
use super::{QueueApi, QueueRequest};
use leveret_core::{DirectClient, Principal};

/// An action's result, which is `None` if the response has no fields.
type ActionResult<T = Map<String, Value>> = Result<Option<T>, SqsError>;

/// The approximate size of one message in a response, excluding its body.
const ITEM_BYTES: usize = 192;

const TARGET: &str = "AmazonSQS.";

/// The names of all actions.
const ACTIONS: [&str; 23] = [
    "AddPermission",
    "CancelMessageMoveTask",
    "ChangeMessageVisibility",
    "ChangeMessageVisibilityBatch",
    "CreateQueue",
    "DeleteMessage",
    "DeleteMessageBatch",
    "DeleteQueue",
    "GetQueueAttributes",
    "GetQueueUrl",
    "ListDeadLetterSourceQueues",
    "ListMessageMoveTasks",
    "ListQueueTags",
    "ListQueues",
    "PurgeQueue",
    "ReceiveMessage",
    "RemovePermission",
    "SendMessage",
    "SendMessageBatch",
    "SetQueueAttributes",
    "StartMessageMoveTask",
    "TagQueue",
    "UntagQueue",
];

/// An authenticated request.
struct SqsCall {
    queues: Arc<QueueApi>,
    action: &'static str,
    form: WireProtocol,
    /// Dropped before a long poll starts, so that thousands of waiting polls do not hold their request buffers.
    members: Option<ParsedRequest>,
    /// The base of the URLs in the response.
    base_url: String,
    user: Principal,
    /// The access key's virtual host. A request may name another one by its account ID.
    vhost: String,
    /// The region that the request was signed for.
    region: Arc<str>,
    /// The X-Ray trace that messages get unless they have their own.
    trace: Option<Box<str>>,
}

/// Handles an SQS request.
pub async fn sqs_response(queues: Arc<QueueApi>, request: QueueRequest) -> Response<Body> {
    let (started, form) = (Instant::now(), request.protocol());
    let action_name = action_name(&request);
    let action = ACTIONS
        .into_iter()
        .find(|known| action_name == Some(*known));
    let sqs_response = match SqsCall::from_request(&queues, request, action) {
        Ok(call) => queues
            .run_client_action(call.action, call.perform(), |failure| {
                [error::NO_QUEUE, error::NOT_FOUND].contains(&failure.kind)
            })
            .await
            .unwrap_or_else(|timeout| Err(SqsError::new(error::UNAVAILABLE, timeout.0))),
        Err(error) => Err(error),
    };
    let stats = &queues.node.stats;
    stats.record_queue_request("sqs", action, sqs_response.is_ok(), started.elapsed());
    match form {
        WireProtocol::SqsJson => json_response(sqs_response, &uuid()),
        _ => xml_response(sqs_response, action.unwrap_or_default(), &uuid()),
    }
}

/// Returns the action name in a request.
fn action_name(request: &QueueRequest) -> Option<&str> {
    match &request.target {
        Some(target) => target.strip_prefix(TARGET),
        None => request.parameter("Action"),
    }
}

impl SqsCall {
    /// Validates and authenticates a request.
    fn from_request(
        queues: &Arc<QueueApi>,
        request: QueueRequest,
        action: Option<&'static str>,
    ) -> Result<Self, SqsError> {
        let Some(action) = action else {
            let text = match action_name(&request) {
                Some(name) => format!("The action {name:.80} is not valid for this web service."),
                None => "The request names no action.".to_owned(),
            };
            return Err(SqsError::new(error::ACTION, text));
        };
        let key = queues.signer(&request)?;
        Ok(Self {
            queues: Arc::clone(queues),
            action,
            form: request.protocol(),
            base_url: queues.base_url(&request),
            trace: request.trace_header().map(Box::from),
            region: key.region,
            members: Some(ParsedRequest::from_request(request)?),
            user: key.user,
            vhost: key.vhost,
        })
    }

    /// Dispatches the action. The handlers are boxed so that a long poll does not reserve memory for the largest of them.
    async fn perform(mut self) -> ActionResult<ResponseWriter> {
        match self.action {
            "ReceiveMessage" => self.receive().await,
            "SendMessage" => Box::pin(self.send()).await,
            "SendMessageBatch" => Box::pin(self.send_batch()).await,
            "DeleteMessage" => Box::pin(self.settle_one(parse_delete)).await,
            "DeleteMessageBatch" => Box::pin(self.settle_batch(parse_delete)).await,
            "ChangeMessageVisibility" => Box::pin(self.settle_one(parse_visibility_change)).await,
            "ChangeMessageVisibilityBatch" => {
                Box::pin(self.settle_batch(parse_visibility_change)).await
            }
            _ => {
                let members = Box::pin(self.dispatch()).await?;
                Ok(members.map(|members| self.response_writer(0).with_fields(&members)))
            }
        }
    }

    fn fields(&self) -> Fields<'_> {
        self.members
            .as_ref()
            .map(ParsedRequest::fields)
            .unwrap_or_default()
    }

    fn response_writer(&self, bytes: usize) -> ResponseWriter {
        ResponseWriter::new(self.form, self.action, bytes)
    }

    fn direct(&self, vhost: &str) -> DirectClient {
        DirectClient::new(&self.queues.node, &self.user, vhost)
    }

    async fn dispatch(&self) -> ActionResult {
        match self.action {
            "AddPermission" => self.add_permission().await,
            "CancelMessageMoveTask" => self.cancel_move().await,
            "CreateQueue" => self.create().await,
            "DeleteQueue" => self.delete().await,
            "GetQueueAttributes" => self.get_attributes().await,
            "GetQueueUrl" => self.get_url(),
            "ListDeadLetterSourceQueues" => self.list_sources(),
            "ListMessageMoveTasks" => self.list_moves().await,
            "ListQueueTags" => self.list_tags(),
            "ListQueues" => self.list(),
            "PurgeQueue" => self.purge().await,
            "RemovePermission" => self.remove_permission().await,
            "SetQueueAttributes" => self.set_attributes().await,
            "StartMessageMoveTask" => self.start_move().await,
            "TagQueue" => self.tag().await,
            "UntagQueue" => self.untag().await,
            other => Err(SqsError::new(
                error::INTERNAL,
                format!("{other} is not supported."),
            )),
        }
    }
}

/// Returns a successful result with these fields.
fn respond_with(members: Value) -> ActionResult {
    match members {
        Value::Object(members) => Ok(Some(members)),
        _ => Ok(None),
    }
}

/// The parts of a batch request that its response needs. The request itself is freed before waiting for the disk, so that the next request
/// on the same core can reuse its memory.
struct BatchIds {
    /// The entry IDs, each followed by a space. IDs never contain spaces.
    ids: String,
    form: WireProtocol,
    action: &'static str,
}

impl BatchIds {
    fn from_entries(call: &SqsCall, entries: &[(&str, Fields<'_>)]) -> Self {
        let mut ids = String::with_capacity(entries.iter().map(|(id, _)| id.len() + 1).sum());
        ids.extend(entries.iter().flat_map(|(id, _)| [id, " "]));
        Self {
            ids,
            form: call.form,
            action: call.action,
        }
    }

    /// Writes the batch's response, with a result for each entry.
    fn write_results<T>(
        &self,
        results: &[Result<T, SqsError>],
        write_success: impl Fn(&T, &mut ResponseWriter),
    ) -> ResponseWriter {
        let mut writer = ResponseWriter::new(self.form, self.action, results.len() * ITEM_BYTES);
        let all = || self.ids.split_ascii_whitespace().zip(results);
        // Always write both lists. Some SDKs require both, and the others accept an empty one.
        let failed = all().filter_map(|(id, result)| Some((id, result.as_ref().err()?)));
        writer.list("Failed", failed, |writer, (id, error)| {
            writer.value("SenderFault", &error.is_client_error().into());
            writer.text("Code", error.kind.code);
            writer.text("Message", &error.text);
            writer.text("Id", id);
        });
        let successful = all().filter_map(|(id, result)| Some((id, result.as_ref().ok()?)));
        writer.list("Successful", successful, |writer, (id, success)| {
            write_success(success, writer);
            writer.text("Id", id);
        });
        writer
    }
}

/// Builds a response of SQS or SNS. `kind` is its content type, and `id` the ID of the request.
pub fn response(
    status: u16,
    kind: &'static str,
    id: &str,
    body: impl Into<Body>,
) -> Response<Body> {
    let response = Response::builder().status(status);
    let response = response.header(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    let response = response.header(const { HeaderName::from_static("x-amzn-requestid") }, id);
    response.body(body.into()).unwrap_or_default()
}

fn json_response(result: ActionResult<ResponseWriter>, id: &str) -> Response<Body> {
    const KIND: &str = "application/x-amz-json-1.0";
    match result {
        Ok(None) => response(200, KIND, id, "{}"),
        Ok(Some(writer)) => response(200, KIND, id, writer.into_body(id)),
        Err(error) => {
            let name = format!("com.amazonaws.sqs#{}", error.kind.name);
            let body = json!({"__type": name, "message": error.text});
            let mut response = response(error.kind.status, KIND, id, body.to_string());
            let side = fault_side(error.is_client_error());
            // SDKs that remain compatible with the query protocol identify the error by this header.
            if let Ok(code) =
                HeaderValue::from_bytes(format!("{};{side}", error.kind.code).as_bytes())
            {
                response.headers_mut().insert("x-amzn-query-error", code);
            }
            response
        }
    }
}

fn xml_response(result: ActionResult<ResponseWriter>, action: &str, id: &str) -> Response<Body> {
    const KIND: &str = "text/xml";
    match result {
        Ok(None) => response(200, KIND, id, query::response_xml(action, None, id)),
        Ok(Some(writer)) => response(200, KIND, id, writer.into_body(id)),
        Err(error) => {
            let body = query::error_xml(error.is_client_error(), error.kind.code, &error.text, id);
            response(error.kind.status, KIND, id, body)
        }
    }
}
