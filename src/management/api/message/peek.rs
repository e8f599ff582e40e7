//! Peeking at a queue's messages without consuming them, and rewinding a queue.
//!
//! Results are paginated, and `next` is the start of the following page. A partition without a local replica is read by a node that has
//! one; local and remote reads use the same request. `leveret_core::peek` finds the messages.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::messages::{PayloadFormat, row};
use crate::api::client::channels;
use crate::api::link::shovels;
use crate::api::node::node_query::MessagesQuery;
use crate::api::node::peers;
use crate::api::web::error::ApiError;
use crate::api::web::request::number;
use crate::api::web::time_parser;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_amqp::RawProperties;
use leveret_api_types::messages::{BrowsedMessage, MessagePage, RewindCopy, RewindResult};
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

/// A page of one partition, as nodes exchange it.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PartPage {
    items: Vec<BrowsedMessage>,
    /// The number of messages that were skipped or scanned.
    passed: u64,
    ended: bool,
    unreadable: u64,
}

/// A node's response to a [`MessagesQuery`]: the reason for a failure if the node knows it, or the page.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
pub enum PartResponse {
    Failed(Option<String>),
    Page(PartPage),
}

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
    let time = |name| time_parser::parse_if_set(query.get(name), now);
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
        let page = read_part(context, &record, set, &query).await?;
        unreadable += page.unreadable;
        for mut item in page.items {
            item.set = Some(set.0);
            items.push(item);
        }
        if !page.ended {
            next = Some(before + page.passed);
            break;
        }
        (skip, before) = (skip.saturating_sub(page.passed), before + page.passed);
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
) -> Result<PartPage, ApiError> {
    check_available(context, record, set)?;
    let unavailable = |reason: Option<String>| {
        let silent = "the queue's broker set is not responding; it may have lost quorum";
        ApiError::unavailable(reason.as_deref().unwrap_or(silent))
    };
    let cluster = &context.node().cluster;
    let is_local = cluster
        .set(set)
        .is_some_and(|handle| handle.is_on_this_node());
    if is_local {
        let page = local_page(&context.api, set, record.id, query).await;
        return page.map_err(unavailable);
    }
    let unreachable = cluster.monitor().unreachable_nodes();
    let mut members = cluster.topology().read(|topology| {
        let set = topology.members().set(set);
        set.map_or_else(Vec::new, |set| set.members.clone())
    });
    members.retain(|member| !unreachable.contains_key(member));
    let mut reason = None;
    for member in members {
        let request = MessagesQuery {
            set: set.0,
            queue: record.id.0,
            asked: query.clone(),
        };
        match peers::ask_peer(context, member, request).await {
            Some(PartResponse::Page(page)) => return Ok(page),
            Some(PartResponse::Failed(text)) => reason = text.or(reason),
            None => {}
        }
    }
    Err(unavailable(reason))
}

/// Reads a page from a local partition for a peer.
pub async fn read_local_part(api: &Api, query: &MessagesQuery) -> PartResponse {
    let page = local_page(api, SetId(query.set), QueueId(query.queue), &query.asked).await;
    page.map_or_else(PartResponse::Failed, PartResponse::Page)
}

async fn local_page(
    api: &Api,
    set: SetId,
    queue: QueueId,
    query: &PeekParameters,
) -> Result<PartPage, Option<String>> {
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
        return Err(None);
    };
    let page = peek_local(&api.node, set, queue, &selection)
        .await
        .map_err(|error| (error.code == ErrorCode::ResourceError).then_some(error.text))?;
    let render = |found| item(found, selection.state, format);
    Ok(PartPage {
        items: page.messages.iter().map(render).collect(),
        passed: page.next_offset,
        ended: page.ended,
        unreadable: page.unreadable,
    })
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

fn item(found: &PeekedMessage, state: MessageState, format: PayloadFormat) -> BrowsedMessage {
    let (message, seen) = (&found.message, &found.seen);
    let got = FetchedMessage {
        redelivered: seen.acquired > 0,
        exchange: message.exchange.clone(),
        routing_key: message.routing_key.clone(),
        properties: RawProperties(message.properties.clone()),
        body: message.body.clone(),
        remaining: 0,
    };
    let mut item = BrowsedMessage {
        message: row(&got, format),
        position: format!("{}.{}", seen.first.index(), seen.first.slot()),
        published_at: found.published.0,
        acquired_count: seen.acquired,
        delivery_count: seen.failed,
        reason: seen.death.map(death_reason).map(str::to_owned),
        holder: seen.holder.map(|(consumer, _)| consumer.0),
        ..BrowsedMessage::default()
    };
    item.message.message_count = None;
    let until = seen.until.map(|until| until.0);
    match state {
        MessageState::Leased => item.leased_until = until,
        MessageState::Delayed => item.visible_at = until,
        _ => item.expires_at = until,
    }
    item
}

/// Replaces each holder ID with the consumer's details, if the consumer still exists.
async fn resolve_holders(context: &Context, record: &QueueRecord, items: &mut [BrowsedMessage]) {
    if items.iter().all(|item| item.holder.is_none()) {
        return;
    }
    let holders = channels::consumers_by_id(context, record).await;
    let find = |id: u64| serde_json::from_value(holders.get(&id.to_string())?.clone()).ok();
    for item in items {
        item.consumer = item.holder.take().map(find);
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
        let published = page.items.first().map(|item| item.published_at);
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
        total += read_part(context, record, set, &query).await?.passed;
    }
    Ok(total)
}
