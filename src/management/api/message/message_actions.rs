//! `POST leveret/queues/VHOST/QUEUE/messages`: deletes, moves, copies or dead-letters selected messages.
//!
//! [`super::peek`] lists the messages to select from, and `leveret_core` performs the action.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::peek::{check_available, detailed_error};
use crate::api::topology::exchanges::{self, name_from_path};
use crate::api::web::error::ApiError;
use crate::api::web::request::JsonBody;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_api_types::messages::{KeptMessage, MessageActionResult};
use leveret_base::{Position, SetId};
use leveret_core::{MessageLocation, PickAction, PickOutcome};
use leveret_topology::QueueRecord;

/// The maximum number of messages that one request may select.
const COUNT_MAX: usize = 10_000;

pub async fn apply_action(context: &Context, vhost: &str, queue: &str) -> HandlerResult {
    let direct = context.direct(vhost);
    let record = direct.find_readable_queue(queue).map_err(detailed_error)?;
    let body = context.request.object()?;
    body.require(&["action", "messages"])?;
    let action = parse_action(context, vhost, &body)?;
    let Some(Value::Array(messages)) = body.get("messages") else {
        return Err(ApiError::bad_request("messages must be a list"));
    };
    if messages.len() > COUNT_MAX {
        let reason = format!("at most {COUNT_MAX} messages can be selected in one request");
        return Err(ApiError::bad_request(reason));
    }
    let locations = messages
        .iter()
        .map(|message| parse_location(&record, message));
    let locations = locations.collect::<Result<Vec<MessageLocation>, ApiError>>()?;
    let sets: BTreeSet<SetId> = locations.iter().map(|(set, _)| *set).collect();
    for set in sets.into_iter().filter(|set| record.has_part_in(*set)) {
        check_available(context, &record, set)?;
    }
    let picked = direct.pick(queue, &locations, &action).await?;
    let mut result = MessageActionResult::default();
    for (message, picked) in messages.iter().zip(picked) {
        match picked {
            PickOutcome::Done => result.done += 1,
            PickOutcome::Missing => result.missing.push(message.clone()),
            PickOutcome::Requeued(reason) => result.kept.push(KeptMessage {
                message: message.clone(),
                reason: reason.to_owned(),
            }),
        }
    }
    Ok(ApiResponse::Json(json!(result)))
}

fn parse_action(context: &Context, vhost: &str, body: &JsonBody) -> Result<PickAction, ApiError> {
    let action = body.text("action")?.unwrap_or_default();
    let keep_original = match action.as_str() {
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
    let exchange = name_from_path(&exchange);
    if !exchanges::exists(context, vhost, exchange) {
        return Err(ApiError::missing("exchange_not_found"));
    }
    let routing_key = body.routing_key()?;
    Ok(PickAction::Publish {
        exchange: exchange.to_owned().into(),
        routing_key: routing_key.into(),
        keep_original,
        count_moves: body.flag("add_count_header")?,
    })
}

/// Parses a message's location from its row in the message list. For an unpartitioned queue, the position alone is enough.
fn parse_location(record: &QueueRecord, message: &Value) -> Result<MessageLocation, ApiError> {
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
