//! Message trace queries, which merge the traces of all nodes.
//!
//! Each node searches its own trace one page at a time, and a merged page ends at the earliest point where a node stopped. A search by
//! message properties takes two steps: find the messages, then fetch all of their events ([`super::timeline`]). A search stops after
//! [`SEARCH_TIMEOUT`], and `next` is the time from which to continue. The trace files are read by `leveret_trace`.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use super::messages::properties_json;
use super::timeline;
use crate::api::node::node_query::NodeQuery;
use crate::api::node::peers;
use crate::api::web::error::ApiError;
use crate::api::web::json::{self as values, elements};
use crate::api::web::time_parser;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_api_types::messages::TracePage;
use leveret_base::{Clock, Millis, Timestamp, WallClock};
use leveret_topology::{Permission, Resource};
use leveret_trace::{Event, Field, TraceQuery, Uid, Value as FieldValue};

/// The default number of events per page.
const DEFAULT_COUNT: usize = 100;
const COUNT_MAX: usize = 1_000;
/// The default number of messages whose timelines are returned together.
const DEFAULT_MESSAGES: usize = 10;
const MESSAGES_MAX: usize = 100;
/// The maximum total number of events in those timelines.
const TIMELINE_EVENTS_MAX: usize = 10_000;
/// How far back to search if the request specifies neither a message nor `since`.
const DEFAULT_LOOKBACK: Millis = Millis(3_600_000);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

/// A trace request's query parameters, kept as text so that they can be forwarded to another node.
type TraceParameters = HashMap<String, String>;

/// The query parameters that a client may use.
const QUERY_PARAMETERS: [&str; 11] = [
    "receipt",
    "message_id",
    "correlation_id",
    "header",
    "uid",
    "queue",
    "exchange",
    "routing_key",
    "since",
    "until",
    "count",
];

fn parse_query(vhost: &str, query: &TraceParameters) -> Result<TraceQuery, ApiError> {
    let now = WallClock.now();
    let time = |name| {
        let text = query.get(name);
        text.map(|text| time_parser::parse_time(text, now))
            .transpose()
    };
    let header = query.get("header").map(|header| {
        let pair = header.split_once('=').filter(|(name, _)| !name.is_empty());
        let pair = pair.map(|(name, value)| (name.to_owned(), value.to_owned()));
        pair.ok_or_else(|| ApiError::bad_request("header must have the form NAME=VALUE"))
    });
    let uids = query.get("uid").map(|uids| {
        let uids = uids.split(' ').map(|uid| Uid::parse(uid.as_bytes()));
        let uids: Option<BTreeSet<Uid>> = uids.collect();
        uids.ok_or_else(|| {
            ApiError::bad_request("uid must be the value of a message's x-message-uid header")
        })
    });
    let count = query.get("count").map(|text| {
        let number = text.trim().parse().ok().filter(|count| *count > 0);
        number.ok_or_else(|| {
            ApiError::bad_request(format!("count must be a positive number, not '{text}'"))
        })
    });
    let lease = query.get("lease").map(|lease| {
        let lease = lease.split_once('.');
        let lease = lease.and_then(|(consumer, delivery)| {
            Some((consumer.parse().ok()?, delivery.parse().ok()?))
        });
        lease.ok_or_else(|| ApiError::bad_request("lease must have the form CONSUMER.NUMBER"))
    });
    let queues = query.get("queues").map(String::as_str).unwrap_or_default();
    Ok(TraceQuery {
        vhost: vhost.to_owned(),
        since: time("since")?.unwrap_or_default(),
        until: time("until")?,
        count: count.transpose()?.unwrap_or(0),
        uids: uids.transpose()?,
        queues: queues
            .lines()
            .map(|queue| queue.as_bytes().to_vec())
            .collect(),
        queue: query.get("queue").cloned(),
        lease: lease.transpose()?,
        exchange: query.get("exchange").cloned(),
        routing_key: query.get("routing_key").cloned(),
        message_id: query.get("message_id").cloned(),
        correlation_id: query.get("correlation_id").cloned(),
        header: header.transpose()?,
    })
}

/// `GET leveret/trace/VHOST`.
pub async fn trace_response(context: &Context, vhost: &str) -> HandlerResult {
    let mut query = context.request.query.clone();
    query.retain(|name, _| QUERY_PARAMETERS.contains(&name.as_str()));
    if let Some(receipt) = query.remove("receipt") {
        let (consumer, number) = context.direct(vhost).lease_of(&receipt)?;
        query.insert("lease".to_owned(), format!("{consumer}.{number}"));
    }
    // Validate the query before contacting other nodes.
    let criteria = parse_query(vhost, &query)?;
    let deadline = Instant::now() + SEARCH_TIMEOUT;
    let count = |default_count, max_count| match criteria.count {
        0 => default_count,
        count => count.min(max_count),
    };
    let by_message = criteria.message_id.is_some()
        || criteria.correlation_id.is_some()
        || criteria.header.is_some()
        || criteria.lease.is_some();
    if !by_message {
        let recent = WallClock.now().minus(DEFAULT_LOOKBACK);
        let since = match query.contains_key("since") || criteria.uids.is_some() {
            true => criteria.since,
            false => recent,
        };
        let default_count = if criteria.uids.is_some() {
            COUNT_MAX
        } else {
            DEFAULT_COUNT
        };
        let count = count(default_count, COUNT_MAX);
        let mut found = gather(context, vhost, &query, (since, count, deadline)).await;
        if criteria.uids.is_some() && criteria.queue.is_none() && criteria.until.is_none() {
            let exhausted = found.next.is_none() && since == Timestamp(0);
            found.events = timeline::timeline(found.events, exhausted.then(|| WallClock.now()));
        }
        hide_headers(context, vhost, &mut found.events);
        return Ok(ApiResponse::Json(
            json!({"items": found.events, "next": found.next}),
        ));
    }
    let count = count(DEFAULT_MESSAGES, MESSAGES_MAX);
    let published = gather(context, vhost, &query, (criteria.since, count, deadline)).await;
    let mut timeline_query = TraceParameters::new();
    let (mut uids, mut queues) = (BTreeSet::new(), BTreeSet::new());
    for event in &published.events {
        uids.extend(event["uid"].as_str());
        let to = elements(&event["queues"]);
        queues.extend(to.chain([&event["queue"]]).filter_map(Value::as_str));
    }
    let (mut events, mut complete) = (Vec::new(), true);
    if !uids.is_empty() {
        let joined =
            |all: BTreeSet<&str>, separator| all.into_iter().collect::<Vec<_>>().join(separator);
        timeline_query.insert("uid".to_owned(), joined(uids, " "));
        timeline_query.insert("queues".to_owned(), joined(queues, "\n"));
        let found = gather(
            context,
            vhost,
            &timeline_query,
            (Timestamp(0), TIMELINE_EVENTS_MAX, deadline),
        )
        .await;
        complete = found.next.is_none();
        events = timeline::timeline(found.events, complete.then(|| WallClock.now()));
    }
    hide_headers(context, vhost, &mut events);
    Ok(ApiResponse::Json(json!(TracePage {
        items: events,
        next: published.next,
        incomplete: !complete
    })))
}

/// Returns whether the caller may read one of the queues of an event, or its exchange if it has none.
fn may_read(context: &Context, vhost: &str, event: &Value) -> bool {
    let queues = elements(&event["queues"]).chain([&event["queue"]]);
    let mut resources = Vec::from_iter(queues.filter_map(Value::as_str).map(Resource::Queue));
    if resources.is_empty() {
        resources.push(Resource::Exchange(
            event["exchange"].as_str().unwrap_or_default(),
        ));
    }
    context.read_topology(|topology| {
        let access = topology.access(&context.caller.principal);
        resources.into_iter().any(|resource| {
            access
                .check_permission(vhost, resource, Permission::Read)
                .is_ok()
        })
    })
}

fn hide_headers(context: &Context, vhost: &str, events: &mut [Value]) {
    for event in events
        .iter_mut()
        .filter(|event| event["properties"].is_object())
    {
        if !may_read(context, vhost, event) {
            event["properties"]
                .as_object_mut()
                .map(|properties| properties.remove("headers"));
        }
    }
}

struct EventPage {
    events: Vec<Value>,
    /// The time from which there may be more events.
    next: Option<u64>,
}

/// Returns an event's timestamp.
pub fn time(event: &Value) -> u64 {
    event["time"].as_u64().unwrap_or_default()
}

/// Collects `count` events from all nodes in time order, plus any others in the last one's millisecond. Returns fewer if the deadline
/// passes.
async fn gather(
    context: &Context,
    vhost: &str,
    query: &TraceParameters,
    (since, count, deadline): (Timestamp, usize, Instant),
) -> EventPage {
    let (mut query, mut since) = (query.clone(), since.0);
    let mut events: Vec<Value> = Vec::new();
    loop {
        let remaining = count - events.len();
        query.insert("since".to_owned(), since.to_string());
        query.insert("count".to_owned(), remaining.to_string());
        let request = NodeQuery::Trace {
            vhost: vhost.to_owned(),
            asked: query.clone(),
        };
        let (mut page, mut horizon) = (Vec::new(), None::<u64>);
        for (_, name, mut response) in peers::query_all(context, &request).await {
            if let Some(next) = response["next"].as_u64() {
                horizon = Some(horizon.map_or(next, |before| before.min(next)));
            }
            if let Value::Array(more) = response["items"].take() {
                page.extend(more.into_iter().map(|mut event| {
                    event["node"] = json!(name);
                    event
                }));
            }
        }
        // A hit, or a page that ends at one, would reveal the header's value.
        page.retain(|event| !query.contains_key("header") || may_read(context, vhost, event));
        if let Some(horizon) = horizon {
            page.retain(|event| time(event) < horizon);
        }
        page.sort_by_key(time);
        let last = page.get(remaining - 1).map(time);
        let more = last.and_then(|last| page.iter().position(|event| time(event) > last));
        if let Some(at) = more {
            let next = page.get(at).map(time);
            events.extend(page.into_iter().take(at));
            return EventPage { events, next };
        }
        events.extend(page);
        match horizon {
            Some(next) if next > since && events.len() < count && Instant::now() < deadline => {
                since = next;
            }
            next => return EventPage { events, next },
        }
    }
}

/// Searches this node's trace.
pub async fn search_local(api: &Api, vhost: &str, query: &TraceParameters) -> Value {
    let Ok(criteria) = parse_query(vhost, query) else {
        return Value::Null;
    };
    let trace = std::sync::Arc::clone(&api.node.trace);
    let page = tokio::task::spawn_blocking(move || trace.read(&criteria)).await;
    page.map_or(Value::Null, |page| {
        let events: Vec<Value> = page.events.iter().map(item).collect();
        json!({"items": events, "next": page.next.map(|next| next.0)})
    })
}

fn item(event: &Event) -> Value {
    let mut item = Map::new();
    item.insert("time".to_owned(), json!(event.time.0));
    let kind = event.kind().map(leveret_trace::Kind::name);
    item.insert("event".to_owned(), json!(kind));
    if !event.uid().is_empty() {
        item.insert("uid".to_owned(), values::text_or_base64(event.uid()));
    }
    let (mut queues, mut ttls) = (Vec::new(), Map::new());
    let mut lease = [None; 2];
    for (field, value) in event.fields() {
        let value = match (field, value) {
            (Field::Properties, _) => event
                .properties()
                .map(|raw| properties_json(&raw))
                .unwrap_or_default(),
            (Field::To, FieldValue::Text(queue)) => {
                queues.push(String::from_utf8_lossy(queue).into_owned());
                continue;
            }
            (Field::TimeToLive, FieldValue::Number(ms)) => {
                ttls.extend(queues.last().map(|queue| (queue.clone(), json!(ms))));
                continue;
            }
            (Field::Consumer, FieldValue::Number(consumer)) => {
                lease[0] = Some(consumer);
                continue;
            }
            (Field::Number, FieldValue::Number(number)) => {
                lease[1] = Some(number);
                continue;
            }
            (Field::Redelivered, FieldValue::Number(flag)) => json!(flag != 0),
            (Field::LeasedFor, FieldValue::Number(ms)) => {
                let until = event.time.plus(Millis(ms)).0;
                item.insert(Field::LeasedUntil.name().to_owned(), json!(until));
                continue;
            }
            (_, FieldValue::Text(text)) => values::text_or_base64(text),
            (_, FieldValue::Number(number)) => json!(number),
        };
        item.insert(field.name().to_owned(), value);
    }
    if event.kind().is_some_and(leveret_trace::Kind::is_publish) {
        item.insert(Field::To.name().to_owned(), json!(queues));
    }
    if !ttls.is_empty() {
        item.insert(Field::TimeToLive.name().to_owned(), Value::Object(ttls));
    }
    if let [Some(consumer), Some(number)] = lease {
        item.insert("lease".to_owned(), json!(format!("{consumer}.{number}")));
    }
    Value::Object(item)
}
