//! Amazon SQS: its 23 actions in both of its wire forms, JSON and query, over the broker's queues.
//!
//! Shape: whichever form a request has, its members are read from one JSON object ([`members`] makes it, [`fields`]
//! reads it) and its answer is a [`Said`]; an action is a function between the two. What SQS knows of a queue and AMQP does not is in
//! the queue's settings ([`settings`]).
//! Invariants: a message is answered for when it is confirmed; what changes queues goes on when its client leaves.
//! Not here: signatures, the rules of queues.

mod fault;
mod fields;
mod members;
mod moves;
mod names;
mod policy;
mod query;
mod queues;
mod receive;
mod said;
mod send;
mod settings;
mod settle;
mod tags;

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::http::{HeaderName, HeaderValue, Response, header};
use serde_json::{Map, Value, json};

pub use self::fault::Fault;
use self::fields::Fields;
use self::members::Members;
use self::said::Said;
pub use self::send::{known_by, sequence_number, written};
use super::attributes::Attribute;
use super::error::uuid;
pub use super::messages::SENDER;
use super::wire::Form;
use super::{QueueRequest, Queues};
use leveret_core::Direct;

/// A message's attribute by its name, as SNS has them too.
///
/// # Errors
/// What is wrong with it.
pub fn attribute(name: &str, value: &Value) -> Result<Attribute, Fault> {
    fields::attribute(name, &value.into())
}

/// What an action answers; nothing where there is nothing to say.
type Answer<T = Map<String, Value>> = Result<Option<T>, Fault>;

/// About what an answer takes for a message, beside its body.
const ITEM_BYTES: usize = 192;

const TARGET: &str = "AmazonSQS.";

/// Every action.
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

/// One request whose user is known.
struct Call {
    queues: Arc<Queues>,
    action: &'static str,
    form: Form,
    /// Until it waits for messages: thousands do, and none keeps the buffer that its request came in.
    members: Option<Members>,
    /// What URLs in the answer begin with.
    base: String,
    user: String,
    /// The key's; a request may name another by its account.
    vhost: String,
}

/// Answers a request.
pub async fn answer(queues: Arc<Queues>, asked: QueueRequest) -> Response<Body> {
    let (begun, form) = (Instant::now(), asked.form());
    let named = named(&asked);
    let action = ACTIONS.into_iter().find(|known| named == Some(*known));
    let answer = match Call::read(&queues, asked, action) {
        Ok(call) => queues
            .run_action(call.action, call.perform())
            .await
            .unwrap_or_else(|timeout| Err(Fault::new(fault::UNAVAILABLE, timeout.0))),
        Err(fault) => Err(fault),
    };
    let stats = &queues.node.stats;
    stats.queue_request("sqs", action, answer.is_ok(), begun.elapsed());
    match form {
        Form::SqsJson => in_json(answer, &uuid()),
        _ => in_xml(answer, action.unwrap_or_default(), &uuid()),
    }
}

/// What the request wants, as it says it.
fn named(asked: &QueueRequest) -> Option<&str> {
    match &asked.target {
        Some(target) => target.strip_prefix(TARGET),
        None => asked.parameter("Action"),
    }
}

impl Call {
    /// What is asked, by whom.
    fn read(
        queues: &Arc<Queues>,
        asked: QueueRequest,
        action: Option<&'static str>,
    ) -> Result<Self, Fault> {
        let Some(action) = action else {
            let text = match named(&asked) {
                Some(name) => format!(
                    "The action {} is not valid for this web service.",
                    name.chars().take(80).collect::<String>()
                ),
                None => "The request names no action.".to_owned(),
            };
            return Err(Fault::new(fault::ACTION, text));
        };
        let key = queues.signer(&asked)?;
        Ok(Self {
            queues: Arc::clone(queues),
            action,
            form: asked.form(),
            base: queues.base(&asked),
            members: Some(Members::of(asked)?),
            user: key.user,
            vhost: key.vhost,
        })
    }

    /// Dispatches the action. The handlers are boxed so that a long poll does not reserve memory for the largest of them.
    async fn perform(mut self) -> Answer<Said> {
        match self.action {
            "ReceiveMessage" => self.receive().await,
            "SendMessage" => Box::pin(self.send()).await,
            "SendMessageBatch" => Box::pin(self.send_batch()).await,
            "DeleteMessage" => Box::pin(self.delete_message()).await,
            "DeleteMessageBatch" => Box::pin(self.delete_messages()).await,
            "ChangeMessageVisibility" => Box::pin(self.change_visibility()).await,
            "ChangeMessageVisibilityBatch" => Box::pin(self.change_visibilities()).await,
            _ => {
                let members = Box::pin(self.act()).await?;
                Ok(members.map(|members| self.say(0).with(&members)))
            }
        }
    }

    fn fields(&self) -> Fields<'_> {
        self.members
            .as_ref()
            .map(Members::fields)
            .unwrap_or_default()
    }

    fn say(&self, bytes: usize) -> Said {
        Said::new(self.form, self.action, bytes)
    }

    fn direct(&self, vhost: &str) -> Direct {
        Direct::new(&self.queues.node, &self.user, vhost)
    }

    async fn act(&self) -> Answer {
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
            other => Err(Fault::new(
                fault::INTERNAL,
                format!("{other} is not served."),
            )),
        }
    }
}

/// An answer with these members.
fn said(members: Value) -> Answer {
    match members {
        Value::Object(members) => Ok(Some(members)),
        _ => Ok(None),
    }
}

/// What the answer to a batch needs of its request. That is not kept while the disk is waited for: its memory serves the next one, on
/// the same core.
struct BatchIds {
    /// Each before a space; none has one.
    ids: String,
    form: Form,
    action: &'static str,
}

impl BatchIds {
    fn of(call: &Call, entries: &[(&str, Fields<'_>)]) -> Self {
        let mut ids = String::with_capacity(entries.iter().map(|(id, _)| id.len() + 1).sum());
        ids.extend(entries.iter().flat_map(|(id, _)| [id, " "]));
        Self {
            ids,
            form: call.form,
            action: call.action,
        }
    }

    /// What became of the batch: each entry by itself.
    fn answer<T>(&self, results: &[Result<T, Fault>], say: impl Fn(&T, &mut Said)) -> Said {
        let mut said = Said::new(self.form, self.action, results.len() * ITEM_BYTES);
        let all = || self.ids.split_ascii_whitespace().zip(results);
        // Some SDKs want both lists, others neither when it is empty; those who do not look do not mind.
        let failed = all().filter_map(|(id, result)| Some((id, result.as_ref().err()?)));
        said.list("Failed", failed, |said, (id, fault)| {
            said.value("SenderFault", &fault.is_senders().into());
            said.text("Code", fault.kind.code);
            said.text("Message", &fault.text);
            said.text("Id", id);
        });
        let successful = all().filter_map(|(id, result)| Some((id, result.as_ref().ok()?)));
        said.list("Successful", successful, |said, (id, good)| {
            say(good, said);
            said.text("Id", id);
        });
        said
    }
}

fn response(status: u16, kind: &'static str, id: &str, body: impl Into<Body>) -> Response<Body> {
    let response = Response::builder().status(status);
    let response = response.header(header::CONTENT_TYPE, HeaderValue::from_static(kind));
    let response = response.header(const { HeaderName::from_static("x-amzn-requestid") }, id);
    response.body(body.into()).unwrap_or_default()
}

fn in_json(answer: Answer<Said>, id: &str) -> Response<Body> {
    const KIND: &str = "application/x-amz-json-1.0";
    match answer {
        Ok(None) => response(200, KIND, id, "{}"),
        Ok(Some(said)) => response(200, KIND, id, said.body(id)),
        Err(fault) => {
            let name = format!("com.amazonaws.sqs#{}", fault.kind.name);
            let body = json!({"__type": name, "message": fault.text});
            let mut response = response(fault.kind.status, KIND, id, body.to_string());
            let whose = if fault.is_senders() {
                "Sender"
            } else {
                "Receiver"
            };
            // What SDKs name the error by, as long as they are compatible with the query form.
            if let Ok(code) = HeaderValue::from_str(&format!("{};{whose}", fault.kind.code)) {
                response.headers_mut().insert("x-amzn-query-error", code);
            }
            response
        }
    }
}

fn in_xml(answer: Answer<Said>, action: &str, id: &str) -> Response<Body> {
    const KIND: &str = "text/xml";
    match answer {
        Ok(None) => response(200, KIND, id, query::answer(action, None, id)),
        Ok(Some(said)) => response(200, KIND, id, said.body(id)),
        Err(fault) => {
            let body = query::fault(fault.is_senders(), fault.kind.code, &fault.text, id);
            response(fault.kind.status, KIND, id, body)
        }
    }
}
