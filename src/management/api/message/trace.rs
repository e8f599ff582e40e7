//! Message trace queries, which merge the traces of all nodes.
//!
//! Each node searches its own trace one page at a time, and a merged page ends at the earliest point where a node stopped. A search by
//! message properties takes two steps: find the messages, then fetch all of their events ([`super::timeline`]). A search stops after
//! [`SEARCH_TIMEOUT`], and `next` is the time from which to continue. The trace files are read by `leveret_trace`.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde_json::json;

use super::messages::properties_json;
use super::timeline;
use crate::api::node::node_query::TraceSearch;
use crate::api::node::peers;
use crate::api::web::error::ApiError;
use crate::api::web::json::text_or_base64;
use crate::api::web::time_parser;
use crate::api::{Api, ApiResponse, Context, HandlerResult};
use leveret_api_types::trace::{TraceEvent, TracePage};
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
    let time = |name| time_parser::parse_if_set(query.get(name), now);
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
            found.items = timeline::timeline(found.items, exhausted.then(|| WallClock.now()));
        }
        hide_headers(context, vhost, &mut found.items);
        return Ok(ApiResponse::Json(json!(found)));
    }
    let count = count(DEFAULT_MESSAGES, MESSAGES_MAX);
    let published = gather(context, vhost, &query, (criteria.since, count, deadline)).await;
    let mut timeline_query = TraceParameters::new();
    let (mut uids, mut queues) = (BTreeSet::new(), BTreeSet::new());
    for event in &published.items {
        uids.extend(event.uid.as_deref());
        queues.extend(event.all_queues());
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
        events = timeline::timeline(found.items, complete.then(|| WallClock.now()));
    }
    hide_headers(context, vhost, &mut events);
    Ok(ApiResponse::Json(json!(TracePage {
        items: events,
        next: published.next,
        incomplete: !complete
    })))
}

/// Returns whether the caller may read one of the queues of an event, or its exchange if it has none.
fn may_read(context: &Context, vhost: &str, event: &TraceEvent) -> bool {
    let mut resources = Vec::from_iter(event.all_queues().map(Resource::Queue));
    if resources.is_empty() {
        let exchange = event.exchange.as_deref().unwrap_or_default();
        resources.push(Resource::Exchange(exchange));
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

fn hide_headers(context: &Context, vhost: &str, events: &mut [TraceEvent]) {
    for event in events {
        if event.properties.is_object()
            && !may_read(context, vhost, event)
            && let Some(properties) = event.properties.as_object_mut()
        {
            properties.remove("headers");
        }
    }
}

/// Collects `count` events from all nodes in time order, plus any others in the last one's millisecond. Returns fewer if the deadline
/// passes.
async fn gather(
    context: &Context,
    vhost: &str,
    query: &TraceParameters,
    (since, count, deadline): (Timestamp, usize, Instant),
) -> TracePage {
    let (mut query, mut since) = (query.clone(), since.0);
    let mut found = TracePage::default();
    loop {
        let remaining = count - found.items.len();
        query.insert("since".to_owned(), since.to_string());
        query.insert("count".to_owned(), remaining.to_string());
        let request = TraceSearch {
            vhost: vhost.to_owned(),
            asked: query.clone(),
        };
        let (mut page, mut horizon) = (Vec::new(), None::<u64>);
        for (_, name, response) in peers::ask_all(context, request).await {
            let response = response.unwrap_or_default();
            horizon = horizon.into_iter().chain(response.next).min();
            for mut event in response.items {
                event.node = Some(name.clone());
                page.push(event);
            }
        }
        // A hit, or a page that ends at one, would reveal the header's value.
        page.retain(|event| !query.contains_key("header") || may_read(context, vhost, event));
        if let Some(horizon) = horizon {
            page.retain(|event| event.time < horizon);
        }
        page.sort_by_key(|event| event.time);
        let last = page.get(remaining - 1).map(|event| event.time);
        let more = last.and_then(|last| page.iter().position(|event| event.time > last));
        if let Some(at) = more {
            found.next = page.get(at).map(|event| event.time);
            found.items.extend(page.into_iter().take(at));
            return found;
        }
        found.items.extend(page);
        match horizon {
            Some(next)
                if next > since && found.items.len() < count && Instant::now() < deadline =>
            {
                since = next;
            }
            next => return TracePage { next, ..found },
        }
    }
}

/// Searches this node's trace.
pub async fn search_local(api: &Api, search: &TraceSearch) -> Option<TracePage> {
    let criteria = parse_query(&search.vhost, &search.asked).ok()?;
    let trace = std::sync::Arc::clone(&api.node.trace);
    let page = tokio::task::spawn_blocking(move || trace.read(&criteria)).await;
    page.ok().map(|page| TracePage {
        items: page.events.iter().filter_map(item).collect(),
        next: page.next.map(|next| next.0),
        incomplete: false,
    })
}

fn item(event: &Event) -> Option<TraceEvent> {
    let text = |bytes: &[u8]| Some(text_or_base64(bytes));
    let kind = event.kind()?;
    let properties = event.properties().map(|raw| properties_json(&raw));
    let mut item = TraceEvent {
        time: event.time.0,
        event: kind.name().to_owned(),
        uid: text(event.uid()).filter(|uid| !uid.is_empty()),
        properties: properties.unwrap_or_default(),
        ..TraceEvent::default()
    };
    let (mut queues, mut consumer, mut delivery) = (Vec::<String>::new(), None, None);
    for (field, value) in event.fields() {
        let (bytes, number) = match value {
            FieldValue::Text(bytes) => (bytes, None),
            FieldValue::Number(number) => (&[][..], Some(number)),
        };
        match field {
            Field::Vhost => item.vhost = text(bytes),
            Field::Exchange => item.exchange = text(bytes),
            Field::RoutingKey => item.routing_key = text(bytes),
            Field::Queue => item.queue = text(bytes),
            Field::User => item.user = text(bytes),
            Field::Connection => item.connection = text(bytes),
            Field::Client => item.client = text(bytes),
            Field::ConsumerTag => item.consumer_tag = text(bytes),
            Field::Reason => item.reason = text(bytes),
            Field::Channel => item.channel = number,
            Field::Size => item.payload_bytes = number,
            Field::Messages => item.messages = number,
            Field::FirstPublished => item.first_published_at = number,
            Field::LeasedUntil => item.leased_until = number,
            Field::LeasedFor => item.leased_until = number.map(|ms| event.time.plus(Millis(ms)).0),
            Field::Redelivered => item.redelivered = number.map(|flag| flag != 0),
            Field::Consumer => consumer = number,
            Field::Number => delivery = number,
            Field::To => queues.push(String::from_utf8_lossy(bytes).into_owned()),
            Field::TimeToLive => {
                if let Some((queue, ms)) = queues.last().zip(number) {
                    let ttls = item.message_ttl.get_or_insert_default();
                    ttls.insert(queue.clone(), ms);
                }
            }
            Field::Properties | Field::Tails | Field::Times => {}
        }
    }
    item.queues = kind.is_publish().then_some(queues);
    if let (Some(consumer), Some(delivery)) = (consumer, delivery) {
        item.lease = Some(format!("{consumer}.{delivery}"));
    }
    Some(item)
}
