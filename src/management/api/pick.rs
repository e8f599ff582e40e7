//! `POST leveret/queues/VHOST/QUEUE/messages`: deletes, moves, copies or dead-letters chosen messages. Not here: how they are
//! shown to who chooses ([`super::look`]), and taken ([`leveret_core`]).

use serde_json::{Value, json};

use super::error::ApiError;
use super::exchanges::named;
use super::look::named as missing;
use super::request::JsonBody;
use super::{ApiResponse, Context, Handled};
use leveret_base::{Position, SetId};
use leveret_core::{PickAction, Picked, Place};
use leveret_topology::QueueRecord;

/// Messages that one request may choose.
const COUNT_MAX: usize = 10_000;

pub async fn answer(context: &Context, vhost: &str, queue: &str) -> Handled {
    let direct = context.direct(vhost);
    let record = direct.readable(queue).map_err(missing)?;
    let body = context.request.object()?;
    body.need(&["action", "messages"])?;
    let deed = deed(context, vhost, &body)?;
    let Some(Value::Array(messages)) = body.get("messages") else {
        return Err(ApiError::bad_request("messages must be a list"));
    };
    if messages.len() > COUNT_MAX {
        let reason = format!("at most {COUNT_MAX} messages can be selected in one request");
        return Err(ApiError::bad_request(reason));
    }
    let places = messages.iter().map(|message| place(&record, message));
    let places = places.collect::<Result<Vec<Place>, ApiError>>()?;
    let picked = direct.pick(queue, &places, &deed).await?;
    let (mut done, mut gone, mut kept) = (0, Vec::new(), Vec::new());
    for (message, picked) in messages.iter().zip(picked) {
        match picked {
            Picked::Done => done += 1,
            Picked::Missing => gone.push(message.clone()),
            Picked::Kept(reason) => kept.push(json!({"message": message, "reason": reason})),
        }
    }
    Ok(ApiResponse::Json(
        json!({"done": done, "missing": gone, "kept": kept}),
    ))
}

fn deed(context: &Context, vhost: &str, body: &JsonBody) -> Result<PickAction, ApiError> {
    let action = body.text("action")?.unwrap_or_default();
    let stays = match action.as_str() {
        "delete" => return Ok(PickAction::Delete),
        "dead-letter" => return Ok(PickAction::DeadLetter),
        "move" => false,
        "copy" => true,
        other => {
            let reason = format!("action must be delete, dead-letter, move or copy, not '{other}'");
            return Err(ApiError::bad_request(reason));
        }
    };
    let exchange = body.text("exchange")?.unwrap_or_default();
    let exchange = named(&exchange);
    let topology = &context.node().cluster.topology;
    if topology.read(|topology| topology.exchange(vhost, exchange).is_none()) {
        return Err(ApiError::missing("exchange_not_found"));
    }
    let routing_key = body.text("routing_key")?.unwrap_or_default();
    if routing_key.len() > 255 {
        let reason = "routing key is longer than 255 bytes";
        return Err(ApiError::bad_request(reason));
    }
    Ok(PickAction::Publish {
        exchange: exchange.to_owned().into(),
        routing_key: routing_key.into(),
        stays,
        counted: body.flag("add_count_header")?,
    })
}

/// A message as it was shown, or its position alone where that is enough.
fn place(record: &QueueRecord, message: &Value) -> Result<Place, ApiError> {
    let (position, set) = match message {
        Value::Object(fields) => (fields.get("position"), fields.get("set")),
        text => (Some(text), None),
    };
    let position = position.and_then(Value::as_str).and_then(|text| {
        let (index, slot) = text.split_once('.')?;
        let (index, slot) = (index.parse::<u64>().ok()?, slot.parse::<u32>().ok()?);
        let valid = index < 1 << 44 && slot < Position::SLOTS_MAX;
        valid.then(|| Position::new(index, slot))
    });
    let position = position.ok_or_else(|| {
        let reason =
            format!("{message} has no valid position; use the position from the message list");
        ApiError::bad_request(reason)
    })?;
    let mut sets = record.sets();
    let set = match (set, sets.next(), sets.next()) {
        (Some(set), ..) => {
            let set = set.as_u64().and_then(|set| u32::try_from(set).ok());
            set.map(SetId)
                .ok_or_else(|| ApiError::bad_request("set must be a number"))?
        }
        (None, Some(only), None) => only,
        _ => {
            let reason = "the queue is spread over several broker sets, so each message needs its 'set' as well as its 'position'";
            return Err(ApiError::bad_request(reason));
        }
    };
    Ok((set, position))
}
