//! Looking at a queue's messages without taking any, and taking the queue back in time.
//!
//! Shape: a page of a list; `next` is where the following one begins. A part of the queue that has no replica on this node is
//! read by one that has; both ways are the same question. Not here: how messages are found (`broker::look`).

use std::collections::HashMap;

use serde_json::{Map, Value, json};

use super::error::ApiError;
use super::messages::{Shown, row};
use super::{Api, ApiResponse, Context, Handled, channels, moment, peers, shovels};
use leveret_amqp::{ProtocolError, RawProperties, ReplyCode};
use leveret_base::limits::TIME_MS_FROM;
use leveret_base::{Clock, Millis, QueueId, SetId, WallClock};
use leveret_core::{Filter, Found, Got, Wanted, death_reason, look_here};
use leveret_queue::set::{Rewind, State};
use leveret_topology::QueueRecord;
use leveret_topology::route::KeyPattern;

const COUNT: u64 = 50;
const COUNT_MAX: u64 = 1_000;
/// Bytes of each body that are shown, unless more are asked for.
const TRUNCATE: u64 = 50_000;
/// Bytes of bodies on a page.
const BYTES_MAX: usize = 8 << 20;

/// What a request asks to see; `next` as text, so that another node can be asked the same.
type LookQuery = HashMap<String, String>;

fn number(asked: &LookQuery, name: &str, usual: u64) -> Result<u64, ApiError> {
    let Some(text) = asked.get(name) else {
        return Ok(usual);
    };
    let number = text.trim().parse();
    number.map_err(|_| ApiError::bad_request(format!("{name} must be a number, not '{text}'")))
}

fn state(asked: &LookQuery, since: Millis) -> Result<State, ApiError> {
    Ok(match asked.get("state").map_or("ready", String::as_str) {
        "ready" => State::Ready,
        "leased" => State::Leased,
        "delayed" => State::Delayed,
        "dead" => State::Dead,
        "consumed" => State::Past(since),
        "kept" => State::Kept(since),
        other => {
            return Err(ApiError::bad_request(format!(
                "state must be ready, leased, delayed, dead, consumed or kept, not '{other}'"
            )));
        }
    })
}

fn wanted(asked: &LookQuery, in_order: bool) -> Result<Wanted, ApiError> {
    let now = WallClock.now();
    let time = |name| {
        let text = asked.get(name);
        text.map(|text| moment::read(text, now)).transpose()
    };
    let since = time("since")?.unwrap_or_default();
    let header = asked.get("header").map(|header| {
        let pair = Filter::pair(header);
        pair.ok_or_else(|| ApiError::bad_request("header must have the form NAME=VALUE"))
    });
    let key = asked.get("routing_key");
    let state = state(asked, since)?;
    Ok(Wanted {
        state,
        skip: number(asked, "skip", 0)?,
        count: number(asked, "count", COUNT)?.min(COUNT_MAX) as usize,
        bytes: BYTES_MAX,
        // What is kept was visible since, however old it is.
        since: if matches!(state, State::Past(_) | State::Kept(_)) {
            Millis(0)
        } else {
            since
        },
        in_order: in_order && state == State::Ready,
        until: time("until")?,
        filter: Filter {
            routing_key: key.map(|key| KeyPattern::new(key.as_bytes())),
            message_id: asked.get("message_id").cloned(),
            correlation_id: asked.get("correlation_id").cloned(),
            header: header.transpose()?,
            text: asked.get("text").cloned(),
        },
    })
}

/// What is not there is named: these resources are ours, and mostly asked for by people.
pub(super) fn named(error: ProtocolError) -> ApiError {
    match error.code {
        ReplyCode::NotFound => ApiError::missing(&error.text),
        _ => error.into(),
    }
}

/// `GET leveret/queues/VHOST/QUEUE/messages`.
pub async fn messages(context: &Context, vhost: &str, queue: &str) -> Handled {
    let record = context.direct(vhost).readable(queue).map_err(named)?;
    let mut asked = context.request.query.clone();
    // What is wrong with the question is said before anybody is asked.
    let (wanted, _) = (wanted(&asked, false)?, shown(&asked)?);
    let (mut skip, mut before, mut next) = (wanted.skip, 0, None);
    let (mut items, mut unreadable) = (Vec::new(), 0);
    for set in record.sets() {
        asked.insert("skip".to_owned(), skip.to_string());
        let count = wanted.count - items.len();
        asked.insert("count".to_owned(), count.to_string());
        let mut page = part(context, &record, set, &asked).await?;
        let passed = page["passed"].as_u64().unwrap_or_default();
        unreadable += page["unreadable"].as_u64().unwrap_or_default();
        if let Value::Array(mut more) = page["items"].take() {
            // With the position it names a message of the queue.
            more.iter_mut().for_each(|item| item["set"] = json!(set.0));
            items.extend(more);
        }
        if page["ended"] != true {
            next = Some(before + passed);
            break;
        }
        (skip, before) = (skip.saturating_sub(passed), before + passed);
    }
    name_holders(context, &record, &mut items).await;
    let mut answer = json!({"items": items, "next": next});
    if unreadable > 0 {
        answer["unreadable"] = json!(unreadable);
    }
    Ok(ApiResponse::Json(answer))
}

async fn part(
    context: &Context,
    record: &QueueRecord,
    set: SetId,
    asked: &LookQuery,
) -> Result<Value, ApiError> {
    if let Some(error) = context.node().quorum_error(set) {
        return Err(error.into());
    }
    let cluster = &context.node().cluster;
    let question = json!({"what": "messages", "set": set.0, "queue": record.id.0, "asked": asked});
    let own = cluster.set(set).is_some_and(|handle| handle.is_here());
    let answer = match own {
        true => told(&context.api, &question).await,
        false => {
            let away = cluster.away();
            let members = cluster.topology.read(|topology| {
                let set = topology.set(set);
                set.map_or_else(Vec::new, |set| set.members.clone())
            });
            let mut answer = Value::Null;
            for member in members.iter().filter(|member| !away.contains_key(*member)) {
                let told = peers::others(context, &question, Some(&[*member])).await;
                if let Some((_, _, told)) = told.into_iter().next()
                    && told.is_object()
                {
                    answer = told;
                    break;
                }
            }
            answer
        }
    };
    match answer {
        Value::Object(page) => Ok(Value::Object(page)),
        _ => Err(ApiError::unavailable(
            "the queue's broker set is not responding; it may have lost quorum",
        )),
    }
}

/// Answers this node or another for a part that is here; null if it cannot.
pub async fn told(api: &Api, question: &Value) -> Value {
    let numbers = [&question["set"], &question["queue"]].map(Value::as_u64);
    let [Some(set), Some(queue)] = numbers else {
        return Value::Null;
    };
    let asked: LookQuery = serde_json::from_value(question["asked"].clone()).unwrap_or_default();
    let cluster = &api.node.cluster;
    let record = cluster
        .topology
        .read(|topology| topology.queue_by_id(QueueId(queue)).cloned());
    let in_order = record.is_some_and(|record| cluster.config_of(&record).max_priority.is_none());
    let (Ok(wanted), Ok(shown)) = (wanted(&asked, in_order), shown(&asked)) else {
        return Value::Null;
    };
    let Ok(set) = u32::try_from(set).map(SetId) else {
        return Value::Null;
    };
    match look_here(&api.node, set, QueueId(queue), &wanted).await {
        Ok(page) => json!({
            "items": page.found.iter().map(|found| item(found, &wanted, shown)).collect::<Vec<_>>(),
            "passed": page.passed,
            "ended": page.ended,
            "unreadable": page.unreadable,
        }),
        Err(_) => Value::Null,
    }
}

fn shown(asked: &LookQuery) -> Result<Shown, ApiError> {
    let encoded = match asked.get("encoding").map_or("auto", String::as_str) {
        "auto" => false,
        "base64" => true,
        other => {
            let reason = format!("encoding must be auto or base64, not '{other}'");
            return Err(ApiError::bad_request(reason));
        }
    };
    let truncate = number(asked, "truncate", TRUNCATE)?;
    Ok(Shown {
        encoded,
        truncate: usize::try_from(truncate).ok(),
    })
}

fn item(found: &Found, wanted: &Wanted, shown: Shown) -> Value {
    let (message, seen) = (&found.message, &found.seen);
    let got = Got {
        redelivered: seen.acquired > 0,
        exchange: message.exchange.clone(),
        routing_key: message.routing_key.clone(),
        properties: RawProperties(message.properties.clone()),
        body: message.body.clone(),
        left: 0,
    };
    let mut item = row(&got, shown);
    let Some(fields) = item.as_object_mut() else {
        return item;
    };
    fields.remove("message_count");
    let until = match wanted.state {
        State::Leased => "leased_until",
        State::Delayed => "visible_at",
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

/// Puts the consumer in the place of its number, if it is still there.
async fn name_holders(context: &Context, record: &QueueRecord, items: &mut [Value]) {
    let held = items.iter().any(|item| item["holder"].is_u64());
    let holders = match held {
        true => channels::holders(context, record).await,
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
pub async fn rewind(context: &Context, vhost: &str, queue: &str) -> Handled {
    let body = context.request.object()?;
    let (undo, dry) = (body.flag("undo")?, body.flag("dry_run")?);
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
    let copies = shovels::asks_for_copies(&body);
    let to = match (to, undo) {
        (Some(text), false) => Rewind::Time(moment::read(&text, WallClock.now())?),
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
    let rewound = direct.rewind(queue, to, dry || copies).await;
    let rewound = rewound.map_err(named)?;
    let mut answer = json!({
        "messages": rewound.messages,
        "message_bytes": rewound.bytes,
        "first_published_at": rewound.first.map(|first| first.0),
        "last_published_at": rewound.last.map(|last| last.0),
        "dry_run": dry,
    });
    if let (Rewind::Time(since), true) = (to, copies) {
        // Smaller numbers would be read as seconds; nothing is older.
        let since = Millis(since.0.max(TIME_MS_FROM));
        let record = direct.readable(queue).map_err(named)?;
        let kept = kept(context, &record, since).await?;
        answer["messages_kept"] = json!(kept);
        answer["kept_since"] = json!(since.0);
        let name = shovels::copy(context, (vhost, queue), (since, kept), &body, dry).await?;
        answer["shovel"] = json!(name);
    }
    Ok(ApiResponse::Json(answer))
}

/// Since when a queue has the first of its ready messages.
pub(super) async fn oldest(context: &Context, record: &QueueRecord) -> Option<Millis> {
    let asked = [("count", "1"), ("truncate", "0")];
    let asked = asked.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let (asked, mut oldest) = (LookQuery::from(asked), None::<u64>);
    for set in record.sets() {
        let page = part(context, record, set, &asked).await.ok()?;
        let published = page["items"][0]["published_at"].as_u64();
        oldest = [oldest, published].into_iter().flatten().min();
    }
    oldest.map(Millis)
}

/// How many messages a queue keeps that became visible since.
async fn kept(context: &Context, record: &QueueRecord, since: Millis) -> Result<u64, ApiError> {
    // All are passed over, and counted by that.
    let asked = [
        ("state", "kept".to_owned()),
        ("since", since.0.to_string()),
        ("skip", u64::MAX.to_string()),
    ];
    let asked = asked.map(|(name, value)| (name.to_owned(), value)).into();
    let mut all = 0;
    for set in record.sets() {
        let page = part(context, record, set, &asked).await?;
        all += page["passed"].as_u64().unwrap_or_default();
    }
    Ok(all)
}
