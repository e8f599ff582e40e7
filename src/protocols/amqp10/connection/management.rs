//! Management over AMQP: requests in the style of HTTP on a pair of links to `/management`.

use bytes::BytesMut;

use leveret_amqp10_codec::fields::PropertiesField;
use leveret_base::{BrokerError, ErrorCause, ErrorCode};
use leveret_client::{BindingRequest, ChannelRequest, ExchangeDeclaration, QueueDeclaration};
use leveret_transport::SessionRequest;

use super::Amqp10Connection;
use super::incoming::IncomingDelivery;
use super::jobs::{JobEnd, JobResults, JobStep, declaration, delete_queue};
use super::session::LinkEnd;
use crate::address::percent_decode;
use crate::frame::{Amqp10Error, error};
use crate::message::{section_value, to_table};
use crate::tasks::{Amqp10Task, BindingEnds, arguments_digest, binding_info};
use crate::types::{Value, descriptor};

/// The kind of a request, which decides its response.
enum ManagementOperation {
    PutQueue,
    GetQueue(String),
    /// Responds with the number of messages that were removed.
    RemoveMessages,
    PutExchange,
    Bind,
    ListBindings(BindingEnds),
    /// Deletes the binding whose arguments have this digest, once it is found.
    FindBinding(BindingEnds, String),
    RefreshToken,
    /// Responds with 204.
    Other,
}

/// A request that has not been answered.
pub(super) struct PendingManagement {
    session: u16,
    /// The link for the response.
    handle: u32,
    message_id: Value,
    operation: ManagementOperation,
}

/// A response's status and body.
type ManagementResponse = (u16, Value);

fn bad_request(text: impl Into<String>) -> ManagementResponse {
    (400, Value::string(text))
}

/// Checks that a body is a map with only these keys.
fn check_keys(body: &Value, known: &[&str]) -> Result<(), ManagementResponse> {
    match body
        .entries()
        .iter()
        .find(|(key, _)| key.text().is_none_or(|key| !known.contains(&key)))
    {
        Some((key, _)) => Err(bad_request(format!(
            "bad property {}",
            key.text().unwrap_or("name")
        ))),
        None if matches!(body, Value::Map(_) | Value::Null) => Ok(()),
        None => Err(bad_request("the body must be a map")),
    }
}

fn flag(body: &Value, name: &str, default: bool) -> Result<bool, ManagementResponse> {
    match body.get(name) {
        Value::Null => Ok(default),
        Value::Boolean(flag) => Ok(*flag),
        _ => Err(bad_request(format!("'{name}' must be a boolean"))),
    }
}

/// Checks the length of a name, and removes line ends as AMQP 0-9-1 does.
fn name(text: &str) -> Result<String, ManagementResponse> {
    (text.len() <= 255)
        .then(|| text.replace(['\r', '\n'], ""))
        .ok_or_else(|| bad_request("a name has at most 255 bytes"))
}

fn segment(text: &str) -> Result<String, ManagementResponse> {
    name(&percent_decode(text).ok_or_else(|| bad_request("a name is not UTF-8"))?)
}

/// Reads the ends of a binding from `name=value` pairs, and the digest of its arguments.
fn binding_ends(pairs: &str, separator: char) -> Result<(BindingEnds, String), ManagementResponse> {
    let find = |name: &str| {
        pairs
            .split(separator)
            .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
    };
    let value = |text: Option<&str>| {
        segment(text.ok_or_else(|| bad_request(format!("bad binding '{pairs}'")))?)
    };
    let ends = (
        value(find("src"))?,
        find("dstq").is_some(),
        value(find("dstq").or_else(|| find("dste")))?,
        value(find("key"))?,
    );
    Ok((ends, find("args").unwrap_or_default().to_owned()))
}

fn binding_request(
    (source, to_queue, destination, routing_key): BindingEnds,
    arguments: leveret_amqp::FieldTable,
    binds: bool,
) -> ChannelRequest {
    let request = BindingRequest {
        source,
        destination,
        routing_key,
        arguments,
    };
    match (to_queue, binds) {
        (true, true) => ChannelRequest::BindQueue(request),
        (true, false) => ChannelRequest::UnbindQueue(request),
        (false, true) => ChannelRequest::BindExchange(request),
        (false, false) => ChannelRequest::UnbindExchange(request),
    }
}

/// Returns a request's steps, or `None` if the path and the method are unknown.
fn plan(
    session: u16,
    method: &str,
    target: &str,
    body: &Value,
) -> Result<Option<(Vec<JobStep>, ManagementOperation)>, ManagementResponse> {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let request = |request| JobStep::channel(session, request);
    let find = |queue: &str| JobStep::task(Amqp10Task::FindQueue(queue.to_owned()));
    let find_bindings =
        |ends: &BindingEnds| vec![JobStep::task(Amqp10Task::FindBindings(ends.clone()))];
    let arguments = || to_table(body.get("arguments"));
    let planned = match (method, &path.split('/').collect::<Vec<_>>()[..]) {
        (_, ["", "queues", ""]) => return Err(bad_request("a queue needs a name")),
        ("PUT", ["", "queues", queue]) => {
            check_keys(body, &["durable", "exclusive", "auto_delete", "arguments"])?;
            let queue = segment(queue)?;
            let declare = ChannelRequest::DeclareQueue(QueueDeclaration {
                queue: queue.clone(),
                passive: false,
                durable: flag(body, "durable", true)?,
                exclusive: flag(body, "exclusive", false)?,
                auto_delete: flag(body, "auto_delete", false)?,
                arguments: arguments(),
            });
            let steps = vec![find(&queue), request(declare), find(&queue)];
            (steps, ManagementOperation::PutQueue)
        }
        ("GET", ["", "queues", queue]) => {
            let queue = segment(queue)?;
            let declare = ChannelRequest::DeclareQueue(declaration(&queue, true, false, false));
            let steps = vec![request(declare), find(&queue)];
            (steps, ManagementOperation::GetQueue(queue))
        }
        ("DELETE", ["", "queues", queue]) => (
            vec![request(delete_queue(segment(queue)?))],
            ManagementOperation::RemoveMessages,
        ),
        ("DELETE", ["", "queues", queue, "messages"]) => (
            vec![request(ChannelRequest::PurgeQueue {
                queue: segment(queue)?,
            })],
            ManagementOperation::RemoveMessages,
        ),
        ("PUT", ["", "exchanges", exchange]) => {
            check_keys(
                body,
                &["type", "durable", "auto_delete", "internal", "arguments"],
            )?;
            let declare = ExchangeDeclaration {
                exchange: segment(exchange)?,
                kind: body.get("type").text().unwrap_or("direct").to_owned(),
                passive: false,
                durable: flag(body, "durable", true)?,
                auto_delete: flag(body, "auto_delete", false)?,
                internal: flag(body, "internal", false)?,
                arguments: arguments(),
            };
            (
                vec![request(ChannelRequest::DeclareExchange(declare))],
                ManagementOperation::PutExchange,
            )
        }
        ("DELETE", ["", "exchanges", exchange]) => (
            vec![request(ChannelRequest::DeleteExchange {
                exchange: segment(exchange)?,
                if_unused: false,
            })],
            ManagementOperation::Other,
        ),
        ("POST", ["", "bindings"]) => {
            check_keys(
                body,
                &[
                    "source",
                    "destination_queue",
                    "destination_exchange",
                    "binding_key",
                    "arguments",
                ],
            )?;
            let text = |key| body.get(key).text();
            let (source, destination) = text("source")
                .zip(text("destination_queue").or(text("destination_exchange")))
                .ok_or_else(|| bad_request("a binding needs a source and a destination"))?;
            let key = text("binding_key").unwrap_or_default();
            let ends = (
                name(source)?,
                text("destination_queue").is_some(),
                name(destination)?,
                name(key).map(|_| key.to_owned())?,
            );
            (
                vec![request(binding_request(ends, arguments(), true))],
                ManagementOperation::Bind,
            )
        }
        ("GET", ["", "bindings"]) => {
            let (ends, _) = binding_ends(&query.replace('+', "%20"), '&')?;
            (
                find_bindings(&ends),
                ManagementOperation::ListBindings(ends),
            )
        }
        ("DELETE", ["", "bindings", pairs]) => {
            let (ends, digest) = binding_ends(pairs, ';')?;
            let steps = find_bindings(&ends);
            (steps, ManagementOperation::FindBinding(ends, digest))
        }
        ("PUT", ["", "auth", "tokens"]) => {
            let token = body
                .binary()
                .cloned()
                .or_else(|| Some(body.text()?.to_owned().into()))
                .ok_or_else(|| bad_request("the token must be binary"))?;
            (
                vec![JobStep(SessionRequest::Renew(token))],
                ManagementOperation::RefreshToken,
            )
        }
        _ => return Ok(None),
    };
    Ok(Some(planned))
}

fn failure_status(cause: &BrokerError, operation: &ManagementOperation) -> u16 {
    match (cause.code, operation) {
        (ErrorCode::NotFound, ManagementOperation::Bind) => 400,
        (ErrorCode::NotFound, _) => 404,
        (ErrorCode::AccessRefused, _) => 403,
        _ if matches!(
            cause.cause,
            ErrorCause::QueueLimit | ErrorCause::ExchangeLimit
        ) =>
        {
            403
        }
        _ if cause.cause == ErrorCause::UnknownExchangeType => 400,
        (
            ErrorCode::PreconditionFailed,
            ManagementOperation::PutQueue | ManagementOperation::PutExchange,
        ) => 409,
        (ErrorCode::InternalError | ErrorCode::ConnectionForced, _) => 503,
        _ => 400,
    }
}

impl Amqp10Connection {
    /// Handles a request on the link with this name. An error ends the session.
    pub(super) fn on_management_request(
        &mut self,
        number: u16,
        link_name: &str,
        delivery: &IncomingDelivery,
        message: &[u8],
    ) -> Result<(), Amqp10Error> {
        let Some((session, _)) = self.open_session(number) else {
            return Ok(());
        };
        if !delivery.is_settled {
            session.add_outcome(delivery.id, Value::Null);
        }
        let is_pair = |link: &LinkEnd| matches!(link, LinkEnd::Outgoing(link) if link.name == link_name && link.consumer.is_none());
        let unpaired = || {
            error(
                "precondition-failed",
                "a link to /management needs a link of the same name for its responses",
            )
        };
        let handle = *session
            .links
            .iter()
            .find(|(_, link)| is_pair(link))
            .ok_or_else(unpaired)?
            .0;
        let decoded =
            |code| section_value(message, code).map_err(|reason| error("decode-error", reason));
        let properties = decoded(descriptor::PROPERTIES)?;
        let body = decoded(descriptor::VALUE)?;
        let [target, method] = [PropertiesField::To, PropertiesField::Subject]
            .map(|field| properties.field(field).text().unwrap_or_default());
        let mut pending = PendingManagement {
            session: number,
            handle,
            message_id: properties.field(PropertiesField::MessageId).clone(),
            operation: ManagementOperation::Other,
        };
        match plan(number, method, target, &body) {
            Ok(None) => {
                let text = format!("unknown request: {method} {target}");
                return Err(error("internal-error", text));
            }
            Ok(Some((steps, operation))) => {
                pending.operation = operation;
                self.start_job(steps, JobEnd::Management(Box::new(pending)));
            }
            Err(response) => self.respond(&pending, response),
        }
        Ok(())
    }

    pub(super) fn on_management_done(
        &mut self,
        mut pending: Box<PendingManagement>,
        results: JobResults,
    ) {
        let (messages, consumers) = results.counts;
        let info = results.queue.map(|queue| queue.info(messages, consumers));
        let response = match (results.error, &pending.operation) {
            (Some(cause), ManagementOperation::RefreshToken) => {
                return self.fail(&error("unauthorized-access", cause.text));
            }
            (Some(cause), _) if Amqp10Error::from(cause.clone()).is_missing_permission() => {
                return self.end_session(pending.session, Some(&cause.into()));
            }
            (Some(cause), operation) => {
                (failure_status(&cause, operation), Value::String(cause.text))
            }
            (None, ManagementOperation::PutQueue) => match info {
                None => (404, Value::string("the queue has been deleted")),
                Some(info) if results.existed == Some(true) => (200, info),
                Some(info) => (201, info),
            },
            (None, ManagementOperation::GetQueue(queue)) => {
                (200, info.unwrap_or_else(|| volatile_queue_info(queue)))
            }
            (None, ManagementOperation::RemoveMessages) => (
                200,
                Value::map(
                    Value::String,
                    [("message_count", Value::ULong(messages.into()))],
                ),
            ),
            (None, ManagementOperation::ListBindings(ends)) => (
                200,
                Value::List(
                    results
                        .bindings
                        .iter()
                        .map(|arguments| binding_info(ends, arguments))
                        .collect(),
                ),
            ),
            (None, ManagementOperation::FindBinding(ends, digest)) => {
                let found = results
                    .bindings
                    .into_iter()
                    .find(|arguments| arguments_digest(arguments) == *digest);
                let unbind = found.map(|arguments| {
                    JobStep::channel(
                        pending.session,
                        binding_request(ends.clone(), arguments, false),
                    )
                });
                pending.operation = ManagementOperation::Other;
                return self.start_job(unbind, JobEnd::Management(pending));
            }
            (None, _) => (204, Value::Null),
        };
        self.respond(&pending, response);
    }

    fn respond(&mut self, pending: &PendingManagement, (status, body): ManagementResponse) {
        let (mut message, frame_bytes_max) = (BytesMut::new(), self.frame_bytes_max);
        let properties = [
            Value::Null,
            Value::Null,
            Value::Null,
            Value::String(status.to_string()),
            Value::Null,
            pending.message_id.clone(),
        ];
        Value::composite(descriptor::PROPERTIES, properties).encode(&mut message);
        Value::described(
            descriptor::APPLICATION_PROPERTIES,
            Value::map(Value::String, [("http:response", Value::string("1.1"))]),
        )
        .encode(&mut message);
        Value::described(descriptor::VALUE, body).encode(&mut message);
        let Some((session, io)) = self.open_session(pending.session) else {
            return;
        };
        if session
            .outgoing(pending.handle)
            .is_some_and(|link| link.credit > 0)
            && session.held.len() < 1024
        {
            return session.transfer(io, (pending.handle, true), [&message, &[]], frame_bytes_max);
        }
        self.end_session(
            pending.session,
            Some(&error(
                "internal-error",
                "the link for management responses has no credit",
            )),
        );
    }
}

/// Describes the queue of a direct reply address.
fn volatile_queue_info(queue: &str) -> Value {
    let flags = [
        ("durable", false),
        ("auto_delete", true),
        ("exclusive", true),
    ]
    .map(|(name, flag)| (name, Value::Boolean(flag)));
    let fields = [
        ("name", Value::string(queue)),
        ("type", Value::string("rabbit_volatile_queue")),
        ("arguments", Value::Map(Vec::new())),
        ("message_count", Value::ULong(0)),
        ("consumer_count", Value::UInt(1)),
    ];
    Value::map(Value::String, fields.into_iter().chain(flags))
}
