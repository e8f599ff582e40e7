//! Cancels or reschedules a queue's waiting messages by their key. Requires the read permission.

use axum::http::StatusCode;
use serde_json::json;

use crate::api::web::error::ApiError;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_api_types::messages::ChangedMessages;
use leveret_base::Millis;
use leveret_base::limits::MESSAGE_DELAY_MS_MAX;
use leveret_core::{KeyChange, KeyOutcome};

/// `POST queues/VHOST/QUEUE/cancel`.
pub async fn cancel(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    change(context, vhost, name, KeyChange::Cancel).await
}

/// `POST queues/VHOST/QUEUE/reschedule`.
pub async fn reschedule(context: &Context, vhost: &str, name: &str) -> HandlerResult {
    let delay = context
        .request
        .object()?
        .get("delay")
        .and_then(|delay| delay.as_u64())
        .filter(|delay| *delay <= MESSAGE_DELAY_MS_MAX);
    let delay = delay.ok_or_else(|| {
        ApiError::bad_request(format!(
            "delay must be a number of milliseconds from 0 to {MESSAGE_DELAY_MS_MAX}"
        ))
    })?;
    change(context, vhost, name, KeyChange::Reschedule(Millis(delay))).await
}

async fn change(context: &Context, vhost: &str, name: &str, change: KeyChange) -> HandlerResult {
    let key = context
        .request
        .object()?
        .text("key")?
        .ok_or_else(|| ApiError::keys_missing(&["key"]))?;
    match context
        .direct(vhost)
        .change_by_key(name, &key, change)
        .await?
    {
        KeyOutcome::Changed(messages) => Ok(ApiResponse::Json(json!(ChangedMessages { messages }))),
        KeyOutcome::Delivered => Err(ApiError::new(
            StatusCode::CONFLICT,
            "too_late",
            "too late: a consumer has the message with this key",
        )),
        KeyOutcome::NotFound => Err(ApiError::new(
            StatusCode::GONE,
            "gone",
            "the queue has no message with this key; it may have been consumed",
        )),
    }
}
