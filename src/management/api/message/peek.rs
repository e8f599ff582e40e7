//! Peeking at a queue's messages without consuming them, and rewinding a queue.
//!
//! Results are paginated, and `next` is the start of the following page. A partition without a local replica is read by a node that has
//! one; local and remote reads use the same request. `leveret_core::peek` finds the messages.

use std::collections::HashMap;

use serde_json::{Map, Value, json};

use super::messages::{PayloadFormat, row};
use crate::api::client::channels;
use crate::api::link::shovels;
use crate::api::node::node_query::NodeQuery;
use crate::api::node::peers;
use crate::api::web::error::ApiError;
use crate::api::web::request::number;
use crate::api::web::time_parser;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_amqp::RawProperties;
use leveret_api_types::messages::{MessagePage, RewindCopy, RewindResult};
use leveret_base::limits::TIME_MS_FROM;
use leveret_base::{BrokerError, Clock, ErrorCode, QueueId, SetId, Timestamp, WallClock};
use leveret_core::{
    FetchedMessage, MessageFilter, PeekQuery, PeekedMessage, death_reason, peek_local,
};
use leveret_queue::set::{MessageState, Rewind};
use leveret_topology::QueueRecord;
use leveret_topology::route::KeyPattern;

const DEFAULT_COUNT: u64 = 50;
const COUNT_MAX: u64 = 1_000;
/// The default number of bytes shown of each body.
const DEFAULT_TRUNCATE: u64 = 50_000;
/// The maximum total size of the bodies on one page.
const BYTES_MAX: usize = 8 << 20;

/// A peek request's query parameters, kept as text so that they can be forwarded to another node.
type PeekParameters = HashMap<String, String>;

fn parse_state(query: &PeekParameters, since: Timestamp) -> Result<MessageState, ApiError> {
    Ok(match query.get("state").map_or("ready", String::as_str) {
        "ready" => MessageState::Ready,
        "leased" => MessageState::Leased,
        "delayed" => MessageState::Delayed,
        "dead" => MessageState::Dead,
        "consumed" => MessageState::Rewindable(since),
        "retained" => MessageState::Retained(since),
        other => {
            return Err(ApiError::bad_request(format!(
                "state must be ready, leased, delayed, dead, consumed or retained, not '{other}'"
            )));
        }
    })
}

fn parse_query(query: &PeekParameters, in_order: bool) -> Result<PeekQuery, ApiError> {
    let now = WallClock.now();
    let time = |name| {
        let text = query.get(name);
        text.map(|text| time_parser::parse_time(text, now))
            .transpose()
    };
    let since = time("since")?.unwrap_or_default();
    let header = query.get("header").map(|header| {
        let pair = MessageFilter::parse_header(header);
        pair.ok_or_else(|| ApiError::bad_request("header must have the form NAME=VALUE"))
    });
    let key = query.get("routing_key");
    let state = parse_state(query, since)?;
    Ok(PeekQuery {
        state,
        skip: number(query, "skip", 0)?,
        count: number(query, "count", DEFAULT_COUNT)?.min(COUNT_MAX) as usize,
        bytes: BYTES_MAX,
        // For retained messages, `since` refers to when they became visible, not to when they were published.
        since: if matches!(
            state,
            MessageState::Rewindable(_) | MessageState::Retained(_)
        ) {
            Timestamp(0)
        } else {
            since
        },
        in_order: in_order && state == MessageState::Ready,
        until: time("until")?,
        filter: MessageFilter {
            routing_key: key.map(|key| KeyPattern::new(key.as_bytes())),
            message_id: query.get("message_id").cloned(),
            correlation_id: query.get("correlation_id").cloned(),
            header: header.transpose()?,
            text: query.get("text").cloned(),
        },
    })
}

/// Converts an error so that a 404 names the missing object. These endpoints are Leveret's own and are mostly used interactively.
pub(crate) fn detailed_error(error: BrokerError) -> ApiError {
    match error.code {
        ErrorCode::NotFound => ApiError::missing(&error.text),
        _ => error.into(),
    }
}

/// `GET leveret/queues/VHOST/QUEUE/messages`.
pub async fn messages(context: &Context, vhost: &str, queue: &str) -> HandlerResult {
    let record = context
        .direct(vhost)
        .find_readable_queue(queue)
        .map_err(detailed_error)?;
    let mut query = context.request.query.clone();
    // Validate the query before contacting other nodes.
    let (selection, _) = (parse_query(&query, false)?, parse_format(&query)?);
    let (mut skip, mut before, mut next) = (selection.skip, 0, None);
    let (mut items, mut unreadable) = (Vec::new(), 0);
    let (_use, record) = context.node().use_queue(&record).await;
    let usable = context.node().usable_sets(&record);
    let skipped = record.sets().filter(|set| !usable.contains(set));
    let skipped_sets = skipped.map(|set| set.0).collect();
    for set in usable {
        query.insert("skip".to_owned(), skip.to_string());
        let count = selection.count - items.len();
        query.insert("count".to_owned(), count.to_string());
        let mut page = read_part(context, &record, set, &query).await?;
        let passed = page["passed"].as_u64().unwrap_or_default();
        unreadable += page["unreadable"].as_u64().unwrap_or_default();
        if let Value::Array(mut more) = page["items"].take() {
            // The broker set and the position together identify a message in the queue.
            more.iter_mut().for_each(|item| item["set"] = json!(set.0));
            items.extend(more);
        }
        if page["ended"] != true {
            next = Some(before + passed);
            break;
        }
        (skip, before) = (skip.saturating_sub(passed), before + passed);
    }
    resolve_holders(context, &record, &mut items).await;
    let unreadable = (unreadable > 0).then_some(unreadable);
    Ok(ApiResponse::Json(json!(MessagePage {
        items,
        next,
        unreadable,
        skipped_sets
    })))
}

/// Fails if the queue's partition in `set` is known to be out of reach.
pub(crate) fn check_available(
    context: &Context,
    record: &QueueRecord,
    set: SetId,
) -> Result<(), ApiError> {
    let node = context.node();
    if record.parts.len() > 1 && !node.usable_sets(record).contains(&set) {
        return Err(ApiError::unavailable(&format!(
            "the partition of {} in broker set {set} is unavailable. Retry when that set has a quorum",
            record.title()
        )));
    }
    node.quorum_error(set, "queue")
        .map_or(Ok(()), |error| Err(error.into()))
}

async fn read_part(
    context: &Context,
    record: &QueueRecord,
    set: SetId,
    query: &PeekParameters,
) -> Result<Value, ApiError> {
    check_available(context, record, set)?;
    let cluster = &context.node().cluster;
    let request = NodeQuery::Messages {
        set: set.0,
        queue: record.id.0,
        asked: query.clone(),
    };
    let is_local = cluster
        .set(set)
        .is_some_and(|handle| handle.is_on_this_node());
    let response = match is_local {
        true => read_local_part(&context.api, set, record.id, query).await,
        false => {
            let unreachable = cluster.monitor().unreachable_nodes();
            let members = cluster.topology().read(|topology| {
                let set = topology.members().set(set);
                set.map_or_else(Vec::new, |set| set.members.clone())
            });
            let mut response = Value::Null;
            for member in members
                .iter()
                .filter(|member| !unreachable.contains_key(*member))
            {
                if let Some(reply) = peers::query_peer(context, *member, &request).await
                    && !reply.is_null()
                {
                    response = reply;
                    if response.is_object() {
                        break;
                    }
                }
            }
            response
        }
    };
    match response {
        Value::Object(page) => Ok(Value::Object(page)),
        Value::String(reason) => Err(ApiError::unavailable(&reason)),
        _ => Err(ApiError::unavailable(
            "the queue's broker set is not responding; it may have lost quorum",
        )),
    }
}

/// Reads a page from a local partition, for this node or a peer. On failure, it returns the reason or null.
pub async fn read_local_part(
    api: &Api,
    set: SetId,
    queue: QueueId,
    query: &PeekParameters,
) -> Value {
    let cluster = &api.node.cluster;
    let record = cluster
        .topology()
        .read(|topology| topology.queue_by_id(queue).cloned());
    let in_order = record.is_some_and(|record| {
        let config = cluster.policies().config_of(&record);
        config.max_priority.is_none()
            && config.keys.is_none()
            && !(config.groups || config.fair || config.limits.group.is_set())
    });
    let (Ok(selection), Ok(format)) = (parse_query(query, in_order), parse_format(query)) else {
        return Value::Null;
    };
    match peek_local(&api.node, set, queue, &selection).await {
        Ok(page) => json!({
            "items": page.messages.iter().map(|found| item(found, &selection, format)).collect::<Vec<_>>(),
            "passed": page.next_offset,
            "ended": page.ended,
            "unreadable": page.unreadable,
        }),
        Err(error) if error.code == leveret_base::ErrorCode::ResourceError => json!(error.text),
        Err(_) => Value::Null,
    }
}

fn parse_format(query: &PeekParameters) -> Result<PayloadFormat, ApiError> {
    let encoded = match query.get("encoding").map_or("auto", String::as_str) {
        "auto" => false,
        "base64" => true,
        other => {
            let reason = format!("encoding must be auto or base64, not '{other}'");
            return Err(ApiError::bad_request(reason));
        }
    };
    let truncate = number(query, "truncate", DEFAULT_TRUNCATE)?;
    Ok(PayloadFormat {
        force_base64: encoded,
        truncate: usize::try_from(truncate).ok(),
    })
}

fn item(found: &PeekedMessage, selection: &PeekQuery, format: PayloadFormat) -> Value {
    let (message, seen) = (&found.message, &found.seen);
    let got = FetchedMessage {
        redelivered: seen.acquired > 0,
        exchange: message.exchange.clone(),
        routing_key: message.routing_key.clone(),
        properties: RawProperties(message.properties.clone()),
        body: message.body.clone(),
        remaining: 0,
    };
    let mut item = row(&got, format);
    let Some(fields) = item.as_object_mut() else {
        return item;
    };
    fields.remove("message_count");
    let until = match selection.state {
        MessageState::Leased => "leased_until",
        MessageState::Delayed => "visible_at",
        _ => "expires_at",
    };
    let more = [
        (
            "position",
            json!(format!("{}.{}", seen.first.index(), seen.first.slot())),
        ),
        ("published_at", json!(found.published.0)),
        ("acquired_count", json!(seen.acquired)),
        ("delivery_count", json!(seen.failed)),
        (until, json!(seen.until.map(|until| until.0))),
        ("holder", json!(seen.holder.map(|(consumer, _)| consumer.0))),
        ("reason", json!(seen.death.map(death_reason))),
    ];
    let more = more.into_iter().filter(|(_, value)| !value.is_null());
    fields.extend(more.map(|(name, value)| (name.to_owned(), value)));
    item
}

/// Replaces each holder ID with the consumer's details, if the consumer still exists.
async fn resolve_holders(context: &Context, record: &QueueRecord, items: &mut [Value]) {
    let held = items.iter().any(|item| item["holder"].is_u64());
    let holders = match held {
        true => channels::consumers_by_id(context, record).await,
        false => Map::new(),
    };
    for item in items {
        let Some(fields) = item.as_object_mut() else {
            continue;
        };
        if let Some(holder) = fields.remove("holder") {
            let consumer = holders.get(&holder.to_string());
            fields.insert("consumer".to_owned(), consumer.cloned().unwrap_or_default());
        }
    }
}

/// `POST leveret/queues/VHOST/QUEUE/rewind`.
pub async fn rewind(context: &Context, vhost: &str, queue: &str) -> HandlerResult {
    let body = context.request.object()?;
    let (undo, dry_run) = (body.flag("undo")?, body.flag("dry_run")?);
    let to = match body.get("to") {
        Some(Value::String(text)) => Some(text.clone()),
        Some(Value::Number(number)) => Some(number.to_string()),
        Some(_) => {
            return Err(ApiError::bad_request(
                "'to' must be a time, as a string or a number",
            ));
        }
        None => None,
    };
    let copies = shovels::requests_copy(&body);
    let to = match (to, undo) {
        (Some(text), false) => Rewind::Time(time_parser::parse_time(&text, WallClock.now())?),
        (None, true) if copies => {
            let reason = "a copy cannot be undone; delete its shovel to stop it";
            return Err(ApiError::bad_request(reason));
        }
        (None, true) => Rewind::Undo,
        _ => {
            let reason = "specify either 'to' (a time) or 'undo'";
            return Err(ApiError::bad_request(reason));
        }
    };
    let direct = context.direct(vhost);
    let rewound = direct.rewind(queue, to, dry_run || copies).await;
    let rewound = rewound.map_err(detailed_error)?;
    let mut response = RewindResult {
        messages: rewound.messages,
        message_bytes: rewound.bytes,
        first_published_at: rewound.first.map(|first| first.0),
        last_published_at: rewound.last.map(|last| last.0),
        dry_run,
        copy: None,
    };
    if let (Rewind::Time(since), true) = (to, copies) {
        // Smaller numbers would be parsed as seconds, and no message is that old.
        let since = Timestamp(since.0.max(TIME_MS_FROM));
        let record = direct.find_readable_queue(queue).map_err(detailed_error)?;
        let retained = count_retained(context, &record, since).await?;
        let shovel =
            shovels::start_copy(context, (vhost, queue), (since, retained), &body, dry_run).await?;
        response.copy = Some(RewindCopy {
            shovel,
            messages_retained: retained,
            kept_since: since.0,
        });
    }
    Ok(ApiResponse::Json(json!(response)))
}

/// Returns the publish time of a queue's oldest ready message.
pub(crate) async fn oldest(context: &Context, record: &QueueRecord) -> Option<Timestamp> {
    let query = [("count", "1"), ("truncate", "0")];
    let query = query.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let (query, mut oldest) = (PeekParameters::from(query), None::<u64>);
    for set in context.node().usable_sets(record) {
        let page = read_part(context, record, set, &query).await.ok()?;
        let published = page["items"][0]["published_at"].as_u64();
        oldest = [oldest, published].into_iter().flatten().min();
    }
    oldest.map(Timestamp)
}

/// Counts a queue's retained messages that became visible at or after `since`.
async fn count_retained(
    context: &Context,
    record: &QueueRecord,
    since: Timestamp,
) -> Result<u64, ApiError> {
    // Skip all messages. The response reports how many were skipped.
    let query = [
        ("state", "retained".to_owned()),
        ("since", since.0.to_string()),
        ("skip", u64::MAX.to_string()),
    ];
    let query = query.map(|(name, value)| (name.to_owned(), value)).into();
    let mut total = 0;
    for set in record.sets() {
        let page = read_part(context, record, set, &query).await?;
        total += page["passed"].as_u64().unwrap_or_default();
    }
    Ok(total)
}
