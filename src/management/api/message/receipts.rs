//! `POST leveret/receipts`: settles or extends a lease by its receipt. Receipts are defined in `leveret_core`.

use axum::http::StatusCode;
use serde_json::{Value, json};

use crate::api::web::error::ApiError;
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_core::parse_outcome;

pub async fn settle_by_receipt(context: &Context) -> HandlerResult {
    let body = context.request.object()?;
    let receipt = body.text("receipt_handle")?;
    let receipt = receipt.ok_or_else(|| ApiError::keys_missing(&["receipt_handle"]))?;
    let action = body.text("action")?.unwrap_or_else(|| "ack".to_owned());
    let timeout_ms = match body.get("visibility_timeout") {
        Some(Value::Number(timeout_ms)) => timeout_ms.as_i64(),
        Some(_) => {
            return Err(ApiError::bad_request(
                "visibility_timeout must be a number of milliseconds",
            ));
        }
        None => None,
    };
    let outcome = parse_outcome(&action, timeout_ms).map_err(ApiError::bad_request)?;
    // The receipt identifies the virtual host.
    match context
        .direct("")
        .settle_by_receipt(&receipt, outcome)
        .await?
    {
        true => Ok(ApiResponse::Json(json!({"action": action}))),
        false => {
            let reason =
                "the receipt has expired: the message was already settled or is visible again";
            Err(ApiError::new(StatusCode::GONE, "gone", reason))
        }
    }
}
