//! What became of messages: the trace of every node, put together.
//!
//! Shape: every node looks in its own trace, a page at a time, and a page ends where the first of them stopped. Who asks for
//! messages by what their publishers wrote is answered in two steps: which they are, then all that is known of them
//! ([`super::lives`]). Bounds: [`ANSWER_LIMIT`]; `next` says from when to ask on. Not here: how events are found (`leveret_trace`).

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::json as values;
use super::messages::shown;
use super::{Api, ApiResponse, Context, Handled, lives, moment, peers};
use leveret_base::{Clock, Millis, WallClock};
use leveret_trace::{Event, Field, Uid, Value as Told, Wanted};

/// Events of a page.
const COUNT: usize = 100;
const COUNT_MAX: usize = 1_000;
/// Messages whose lives are told at once.
const MESSAGES: usize = 10;
const MESSAGES_MAX: usize = 100;
/// Events of their lives.
const LIVES_MAX: usize = 10_000;
/// Where no message is named, what was before is not looked at unless it is asked for.
const RECENT: Millis = Millis(3_600_000);
const ANSWER_LIMIT: Duration = Duration::from_secs(15);

/// What a request asks for; as text, so that another node can be asked the same.
type TraceQuery = HashMap<String, String>;

/// What a client may ask by.
const KNOWN: [&str; 11] = [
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

fn wanted(vhost: &str, asked: &TraceQuery) -> Result<Wanted, ApiError> {
    let now = WallClock.now();
    let time = |name| {
        let text = asked.get(name);
        text.map(|text| moment::read(text, now)).transpose()
    };
    let header = asked.get("header").map(|header| {
        let pair = header.split_once('=').filter(|(name, _)| !name.is_empty());
        let pair = pair.map(|(name, value)| (name.to_owned(), value.to_owned()));
        pair.ok_or_else(|| ApiError::bad_request("header must have the form NAME=VALUE"))
    });
    let uids = asked.get("uid").map(|uids| {
        let uids = uids.split(' ').map(|uid| Uid::of(uid.as_bytes()));
        let uids: Option<BTreeSet<Uid>> = uids.collect();
        uids.ok_or_else(|| {
            ApiError::bad_request("uid must be the value of a message's x-message-uid header")
        })
    });
    let count = asked.get("count").map(|text| {
        let number = text.trim().parse().ok().filter(|count| *count > 0);
        number.ok_or_else(|| {
            ApiError::bad_request(format!("count must be a positive number, not '{text}'"))
        })
    });
    let lease = asked.get("lease").map(|lease| {
        let lease = lease.split_once('.');
        let lease = lease.and_then(|(who, which)| Some((who.parse().ok()?, which.parse().ok()?)));
        lease.ok_or_else(|| ApiError::bad_request("lease must have the form CONSUMER.NUMBER"))
    });
    let queues = asked.get("queues").map(String::as_str).unwrap_or_default();
    Ok(Wanted {
        vhost: vhost.to_owned(),
        since: time("since")?.unwrap_or_default(),
        until: time("until")?,
        count: count.transpose()?.unwrap_or(0),
        uids: uids.transpose()?,
        queues: queues
            .lines()
            .map(|queue| queue.as_bytes().to_vec())
            .collect(),
        queue: asked.get("queue").cloned(),
        lease: lease.transpose()?,
        exchange: asked.get("exchange").cloned(),
        routing_key: asked.get("routing_key").cloned(),
        message_id: asked.get("message_id").cloned(),
        correlation_id: asked.get("correlation_id").cloned(),
        header: header.transpose()?,
    })
}

/// `GET leveret/trace/VHOST`.
pub async fn answer(context: &Context, vhost: &str) -> Handled {
    let mut asked = context.request.query.clone();
    asked.retain(|name, _| KNOWN.contains(&name.as_str()));
    if let Some(receipt) = asked.remove("receipt") {
        let (consumer, number) = context.direct(vhost).lease_of(&receipt)?;
        asked.insert("lease".to_owned(), format!("{consumer}.{number}"));
    }
    // What is wrong with the question is said before anybody is asked.
    let wanted = wanted(vhost, &asked)?;
    let until = Instant::now() + ANSWER_LIMIT;
    let count = |usual, most| match wanted.count {
        0 => usual,
        count => count.min(most),
    };
    let by_message = wanted.message_id.is_some()
        || wanted.correlation_id.is_some()
        || wanted.header.is_some()
        || wanted.lease.is_some();
    if !by_message {
        let recent = WallClock.now().since(RECENT);
        let since = match asked.contains_key("since") || wanted.uids.is_some() {
            true => wanted.since,
            false => recent,
        };
        let usual = if wanted.uids.is_some() {
            COUNT_MAX
        } else {
            COUNT
        };
        let count = count(usual, COUNT_MAX);
        let mut found = gather(context, vhost, &asked, (since, count, until)).await;
        if wanted.uids.is_some() && wanted.queue.is_none() && wanted.until.is_none() {
            let over = found.next.is_none() && since == Millis(0);
            found.events = lives::told(found.events, over.then(|| WallClock.now()));
        }
        return Ok(ApiResponse::Json(
            json!({"items": found.events, "next": found.next}),
        ));
    }
    let count = count(MESSAGES, MESSAGES_MAX);
    let mut published = gather(context, vhost, &asked, (wanted.since, count, until)).await;
    if let Some(lease) = asked.get("lease") {
        // A node of an earlier release does not know that it is asked for one.
        published.events.retain(|event| event["lease"] == **lease);
    }
    let mut of_them = TraceQuery::new();
    let (mut uids, mut queues) = (BTreeSet::new(), BTreeSet::new());
    for event in &published.events {
        uids.extend(event["uid"].as_str());
        let to = event["queues"].as_array().into_iter().flatten();
        queues.extend(to.chain([&event["queue"]]).filter_map(Value::as_str));
    }
    let (mut events, mut whole) = (Vec::new(), true);
    if !uids.is_empty() {
        let joined = |all: BTreeSet<&str>, by| all.into_iter().collect::<Vec<_>>().join(by);
        of_them.insert("uid".to_owned(), joined(uids, " "));
        of_them.insert("queues".to_owned(), joined(queues, "\n"));
        let found = gather(context, vhost, &of_them, (Millis(0), LIVES_MAX, until)).await;
        whole = found.next.is_none();
        events = lives::told(found.events, whole.then(|| WallClock.now()));
    }
    let mut answer = json!({"items": events, "next": published.next});
    if !whole {
        answer["incomplete"] = json!(true);
    }
    Ok(ApiResponse::Json(answer))
}

struct Found {
    events: Vec<Value>,
    /// From when on there may be more.
    next: Option<u64>,
}

/// When an event was.
pub fn time(event: &Value) -> u64 {
    event["time"].as_u64().unwrap_or_default()
}

/// Events of all nodes by time: `count`, and the rest of the last one's millisecond; fewer if that takes too long.
async fn gather(
    context: &Context,
    vhost: &str,
    asked: &TraceQuery,
    (since, count, until): (Millis, usize, Instant),
) -> Found {
    let (mut asked, mut since) = (asked.clone(), since.0);
    let mut events: Vec<Value> = Vec::new();
    loop {
        let left = count - events.len();
        asked.insert("since".to_owned(), since.to_string());
        asked.insert("count".to_owned(), left.to_string());
        let question = json!({"what": "trace", "vhost": vhost, "asked": asked});
        let (mut page, mut horizon) = (Vec::new(), None::<u64>);
        for (_, name, mut told) in peers::all(context, &question).await {
            if let Some(next) = told["next"].as_u64() {
                horizon = Some(horizon.map_or(next, |before| before.min(next)));
            }
            if let Value::Array(more) = told["items"].take() {
                page.extend(more.into_iter().map(|mut event| {
                    event["node"] = json!(name);
                    event
                }));
            }
        }
        if let Some(horizon) = horizon {
            page.retain(|event| time(event) < horizon);
        }
        page.sort_by_key(time);
        let last = page.get(left - 1).map(time);
        let more = last.and_then(|last| page.iter().position(|event| time(event) > last));
        if let Some(at) = more {
            let next = page.get(at).map(time);
            events.extend(page.into_iter().take(at));
            return Found { events, next };
        }
        events.extend(page);
        match horizon {
            Some(next) if next > since && events.len() < count && Instant::now() < until => {
                since = next;
            }
            next => return Found { events, next },
        }
    }
}

/// This node's share.
pub async fn told(api: &Api, question: &Value) -> Value {
    let asked: TraceQuery = serde_json::from_value(question["asked"].clone()).unwrap_or_default();
    let vhost = question["vhost"].as_str().unwrap_or_default();
    let Ok(wanted) = wanted(vhost, &asked) else {
        return Value::Null;
    };
    let trace = std::sync::Arc::clone(&api.node.trace);
    let page = tokio::task::spawn_blocking(move || trace.read(&wanted)).await;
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
    let (mut queues, mut kept) = (Vec::new(), Map::new());
    let mut lease = [None; 2];
    for (field, value) in event.fields() {
        let value = match (field, value) {
            (Field::Properties, _) => event
                .properties()
                .map(|raw| shown(&raw))
                .unwrap_or_default(),
            (Field::To, Told::Text(queue)) => {
                queues.push(String::from_utf8_lossy(queue).into_owned());
                continue;
            }
            (Field::TimeToLive, Told::Number(ms)) => {
                kept.extend(queues.last().map(|queue| (queue.clone(), json!(ms))));
                continue;
            }
            (Field::Consumer, Told::Number(consumer)) => {
                lease[0] = Some(consumer);
                continue;
            }
            (Field::Number, Told::Number(number)) => {
                lease[1] = Some(number);
                continue;
            }
            (Field::Redelivered, Told::Number(flag)) => json!(flag != 0),
            (Field::LeasedFor, Told::Number(ms)) => {
                let until = event.time.plus(Millis(ms)).0;
                item.insert(Field::LeasedUntil.name().to_owned(), json!(until));
                continue;
            }
            (_, Told::Text(text)) => values::text_or_base64(text),
            (_, Told::Number(number)) => json!(number),
        };
        item.insert(field.name().to_owned(), value);
    }
    if event.kind().is_some_and(leveret_trace::Kind::is_publish) {
        item.insert(Field::To.name().to_owned(), json!(queues));
    }
    if !kept.is_empty() {
        item.insert(Field::TimeToLive.name().to_owned(), Value::Object(kept));
    }
    if let [Some(consumer), Some(number)] = lease {
        item.insert("lease".to_owned(), json!(format!("{consumer}.{number}")));
    }
    Value::Object(item)
}
