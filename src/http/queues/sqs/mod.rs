//! Amazon SQS: its 23 actions in both of its wire forms, JSON and query, over the broker's queues.
//!
//! Shape: whichever form a request has, its members are read from one JSON object ([`query`] makes it of parameters, [`fields`]
//! reads it) and its answer is a [`Said`]; an action is a function between the two. What SQS knows of a queue and AMQP does not is in
//! the queue's settings ([`settings`]).
//! Invariants: a message is answered for when it is confirmed; what changes queues goes on when its client leaves.
//! Not here: signatures, the rules of queues.

mod fault;
mod fields;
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
use axum::http::{HeaderValue, Response, header};
use serde_json::{Map, Value, json};

pub use self::fault::Fault;
use self::fields::Fields;
use self::said::Said;
pub use self::send::{known_by, sequence_number, written};
use super::attributes::Attribute;
use super::error::uuid;
pub use super::messages::SENDER;
use super::wire::Form;
use super::{QueueRequest, Queues};
use crate::broker::Direct;

/// A message's attribute by its name, as SNS has them too.
///
/// # Errors
/// What is wrong with it.
pub fn attribute(name: &str, value: &Value) -> Result<Attribute, Fault> {
    fields::attribute(name, value)
}

/// What an action answers; nothing where there is nothing to say.
type Answer = Result<Option<Said>, Fault>;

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
    members: Map<String, Value>,
    /// What URLs in the answer begin with.
    base: String,
    user: String,
    /// The key's; a request may name another by its account.
    vhost: String,
}

/// Answers a request.
pub async fn answer(queues: Arc<Queues>, asked: QueueRequest) -> Response<Body> {
    let (begun, id, form) = (Instant::now(), uuid(), asked.form());
    let named = named(&asked);
    let action = ACTIONS.into_iter().find(|known| named == Some(*known));
    let call = Call::read(&queues, &asked, action);
    // Thousands wait for messages: none keeps the buffer that its request came in.
    drop(asked);
    let answer = match call {
        Ok(call) => call.perform().await,
        Err(fault) => Err(fault),
    };
    let stats = &queues.node.stats;
    stats.queue_request("sqs", action, answer.is_ok(), begun.elapsed());
    match form {
        Form::SqsJson => in_json(&answer, id),
        _ => in_xml(&answer, action.unwrap_or_default(), id),
    }
}

/// What the request wants, as it says it.
fn named(asked: &QueueRequest) -> Option<&str> {
    match asked.header("x-amz-target") {
        Some(target) => target.strip_prefix(TARGET),
        None => asked.parameter("Action"),
    }
}

/// The members of a request, whatever its form.
fn members(asked: &QueueRequest) -> Result<Map<String, Value>, Fault> {
    let malformed = |what: &str| Fault::new(fault::MALFORMED, what);
    let mut members = match asked.form() {
        Form::SqsJson if asked.body.trim_ascii().is_empty() => Map::new(),
        Form::SqsJson => match serde_json::from_slice(&asked.body) {
            Ok(Value::Object(members)) => members,
            Ok(_) => return Err(malformed("The body is not an object of JSON.")),
            Err(_) => return Err(malformed("The body is not JSON.")),
        },
        _ if asked.malformed => return Err(malformed("The parameters are not URL-encoded UTF-8.")),
        _ => {
            let pairs = asked.parameters.iter();
            let pairs: Vec<_> = pairs
                .map(|(name, value)| (name.as_str(), value.as_str()))
                .collect();
            query::members(&pairs)
        }
    };
    // A request may come to a queue's own address, and then not name it again.
    if asked.path.len() > 1 && !members.contains_key("QueueUrl") {
        members.insert("QueueUrl".to_owned(), Value::from(asked.path.as_str()));
    }
    Ok(members)
}

impl Call {
    /// What is asked, by whom.
    fn read(
        queues: &Arc<Queues>,
        asked: &QueueRequest,
        action: Option<&'static str>,
    ) -> Result<Self, Fault> {
        let Some(action) = action else {
            let text = match named(asked) {
                Some(name) => format!(
                    "The action {} is not valid for this web service.",
                    name.chars().take(80).collect::<String>()
                ),
                None => "The request names no action.".to_owned(),
            };
            return Err(Fault::new(fault::ACTION, text));
        };
        let key = queues.signer(asked)?;
        Ok(Self {
            queues: Arc::clone(queues),
            action,
            members: members(asked)?,
            base: queues.base(asked),
            user: key.user,
            vhost: key.vhost,
        })
    }

    /// What is done to messages needs no task: it is in its pipe before anything is waited for. In boxes, so that who waits for
    /// messages does not keep the room for it.
    async fn perform(mut self) -> Answer {
        match self.action {
            // Nobody is to hold messages for a client that has left.
            "ReceiveMessage" => self.receive().await,
            "SendMessage" => Box::pin(self.send()).await,
            "SendMessageBatch" => Box::pin(self.send_batch()).await,
            "DeleteMessage" => Box::pin(self.delete_message()).await,
            "DeleteMessageBatch" => Box::pin(self.delete_messages()).await,
            "ChangeMessageVisibility" => Box::pin(self.change_visibility()).await,
            "ChangeMessageVisibilityBatch" => Box::pin(self.change_visibilities()).await,
            _ => self.act_to_the_end().await,
        }
    }

    /// Also when the client leaves.
    async fn act_to_the_end(self) -> Answer {
        let supervisor = self.queues.node.supervisor.clone();
        let doing = supervisor.spawn("queue request", async move { self.act().await });
        let stopped = |_| Fault::new(fault::UNAVAILABLE, "The node is stopping.");
        doing.await.map_err(stopped)?
    }

    fn fields(&self) -> Fields<'_> {
        Fields(&self.members)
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
        Value::Object(members) => Ok(Some(members.into())),
        _ => Ok(None),
    }
}

/// The ids of a batch's entries, none of which has a space. The request is not kept for them while the disk is waited for: its memory
/// serves the next one, on the same core.
struct BatchIds(String);

impl BatchIds {
    fn of(entries: &[(&str, Fields<'_>)]) -> Self {
        Self(
            entries
                .iter()
                .map(|(id, _)| *id)
                .collect::<Vec<_>>()
                .join(" "),
        )
    }

    /// What became of the batch: each entry by itself.
    fn answer(&self, results: impl Iterator<Item = Result<Said, Fault>>) -> Answer {
        let (mut successful, mut failed) = (Vec::with_capacity(results.size_hint().0), Vec::new());
        for (id, result) in self.0.split(' ').zip(results) {
            let (list, mut item) = match result {
                Ok(item) => (&mut successful, item),
                Err(fault) => {
                    let mut item = Said::default();
                    item.set("SenderFault", fault.is_senders());
                    item.set("Code", fault.kind.code);
                    item.set("Message", fault.text);
                    (&mut failed, item)
                }
            };
            item.set("Id", id);
            list.push(item);
        }
        // Some SDKs want both, others neither when it is empty; those who do not look do not mind.
        Ok(Some(Said::lists([
            ("Failed", failed),
            ("Successful", successful),
        ])))
    }
}

fn response(status: u16, kind: &'static str, id: String, body: impl Into<Body>) -> Response<Body> {
    let response = Response::builder().status(status);
    let response = response.header(header::CONTENT_TYPE, kind);
    let response = response.header("x-amzn-RequestId", id);
    response.body(body.into()).unwrap_or_default()
}

fn in_json(answer: &Answer, id: String) -> Response<Body> {
    const KIND: &str = "application/x-amz-json-1.0";
    match answer {
        Ok(None) => response(200, KIND, id, "{}".to_owned()),
        Ok(Some(said)) => response(200, KIND, id, said.json()),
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

fn in_xml(answer: &Answer, action: &str, id: String) -> Response<Body> {
    const KIND: &str = "text/xml";
    match answer {
        Ok(members) => {
            let body = query::answer(action, members.as_ref(), &id);
            response(200, KIND, id, body)
        }
        Err(fault) => {
            let body = query::fault(fault.is_senders(), fault.kind.code, &fault.text, &id);
            response(fault.kind.status, KIND, id, body)
        }
    }
}
