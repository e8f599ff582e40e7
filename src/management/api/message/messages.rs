//! Publishing a message and getting messages through the management API.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Map, Value, json};

use crate::api::topology::exchanges::{self, name_from_path};
use crate::api::web::error::ApiError;
use crate::api::web::json as values;
use crate::api::web::request::{JsonBody, check_short};
use crate::api::{ApiResponse, Context, HandlerResult};
use leveret_amqp::{Properties, RawProperties};
use leveret_api_types::messages::{MessageRow, PublishedMessage};
use leveret_core::{FetchedMessage, SettleOutcome};

/// The maximum number of messages in one get request.
const COUNT_MAX: i64 = 100_000;
/// A get request stops fetching once the bodies and properties total this many bytes.
const BYTES_MAX: usize = 32 * 1024 * 1024;
/// Above this size of all properties, a response is rendered one message at a time. Decoded headers can take a hundred times their size.
const RENDERED_PROPERTY_BYTES_MAX: usize = 256 * 1024;

fn unsupported_encoding(name: Option<&str>) -> ApiError {
    let name = name.unwrap_or("none");
    ApiError::bad_request(format!("{{unsupported_encoding,{name}}}"))
}

pub async fn publish(context: &Context, vhost: &str, exchange: &str) -> HandlerResult {
    let exchange = name_from_path(exchange);
    if !exchanges::exists(context, vhost, exchange) {
        return Err(ApiError::missing("exchange_not_found"));
    }
    let body = context.request.object()?;
    body.require(&["properties", "routing_key", "payload", "payload_encoding"])?;
    let routing_key = body.routing_key()?;
    let payload = body.text("payload")?.unwrap_or_default();
    let payload = match body.text("payload_encoding")?.as_deref() {
        Some("string") => payload.into_bytes(),
        Some("base64") => STANDARD
            .decode(payload)
            .map_err(|_| ApiError::bad_request("payload is not base64"))?,
        other => return Err(unsupported_encoding(other)),
    };
    let properties = parse_properties(&body)?.encode();
    // The parsed request is another copy of the payload, and the publish may have to wait.
    drop(body);
    let exchange = Bytes::copy_from_slice(exchange.as_bytes());
    let direct = context.direct(vhost);
    let routed = direct
        .publish(&exchange, &routing_key.into(), &properties, payload.into())
        .await?;
    Ok(ApiResponse::Json(json!(PublishedMessage { routed })))
}

fn parse_properties(body: &JsonBody) -> Result<Properties, ApiError> {
    let fields = match body.get("properties") {
        Some(Value::Object(fields)) => JsonBody(fields.clone()),
        Some(Value::Array(items)) if items.is_empty() => JsonBody::default(),
        None => JsonBody::default(),
        Some(_) => return Err(ApiError::bad_request("properties must be an object")),
    };
    let text = |key: &str| -> Result<Option<Bytes>, ApiError> {
        let text = fields.text(key)?;
        check_short(key, text.as_deref().unwrap_or_default())?;
        Ok(text.map(Bytes::from))
    };
    let octet = |key: &str| -> Result<Option<u8>, ApiError> {
        let number = fields.integer(key)?;
        let number = number.map(u8::try_from).transpose();
        number.map_err(|_| ApiError::bad_request(format!("{key} is out of range")))
    };
    let timestamp = fields.integer("timestamp")?;
    let timestamp = timestamp.map(u64::try_from).transpose();
    Ok(Properties {
        content_type: text("content_type")?,
        content_encoding: text("content_encoding")?,
        headers: fields
            .get("headers")
            .map(|_| fields.table("headers"))
            .transpose()?,
        delivery_mode: octet("delivery_mode")?,
        priority: octet("priority")?,
        correlation_id: text("correlation_id")?,
        reply_to: text("reply_to")?,
        expiration: text("expiration")?,
        message_id: text("message_id")?,
        timestamp: timestamp.map_err(|_| ApiError::bad_request("timestamp is negative"))?,
        kind: text("type")?,
        user_id: text("user_id")?,
        app_id: text("app_id")?,
        cluster_id: text("cluster_id")?,
    })
}

/// Renders the properties that are set, as in the response to a get request.
pub fn properties_json(raw: &RawProperties) -> Value {
    let properties = raw.decode();
    let mut properties_json = Map::new();
    let texts = [
        ("content_type", properties.content_type),
        ("content_encoding", properties.content_encoding),
        ("correlation_id", properties.correlation_id),
        ("reply_to", properties.reply_to),
        ("expiration", properties.expiration),
        ("message_id", properties.message_id),
        ("type", properties.kind),
        ("user_id", properties.user_id),
        ("app_id", properties.app_id),
        ("cluster_id", properties.cluster_id),
    ];
    for (key, text) in texts {
        let text = text.map(|text| Value::from(values::text_or_base64(&text)));
        properties_json.extend(text.map(|text| (key.to_owned(), text)));
    }
    let numbers = [
        ("delivery_mode", properties.delivery_mode.map(u64::from)),
        ("priority", properties.priority.map(u64::from)),
        ("timestamp", properties.timestamp),
    ];
    for (key, number) in numbers {
        properties_json.extend(number.map(|number| (key.to_owned(), json!(number))));
    }
    if let Some(headers) = properties.headers {
        properties_json.insert("headers".to_owned(), values::from_table(&headers));
    }
    Value::Object(properties_json)
}

pub async fn get(context: &Context, vhost: &str, queue: &str) -> HandlerResult {
    let body = context.request.object()?;
    body.require(&["ackmode", "count", "encoding"])?;
    let settled = match body.text("ackmode")?.unwrap_or_default().as_str() {
        "ack_requeue_true" | "reject_requeue_true" => SettleOutcome::Requeue,
        "ack_requeue_false" => SettleOutcome::Ack,
        "reject_requeue_false" => SettleOutcome::Reject,
        other => {
            let reason = format!("{{unsupported_ackmode,<<\"{other}\">>}}");
            return Err(ApiError::bad_request(reason));
        }
    };
    let force_base64 = match body.text("encoding")?.as_deref() {
        Some("auto") => false,
        Some("base64") => true,
        other => return Err(unsupported_encoding(other)),
    };
    let count = body.integer("count")?.unwrap_or(1).clamp(0, COUNT_MAX);
    let truncate = body
        .integer("truncate")?
        .map(|limit| usize::try_from(limit).unwrap_or(0));
    let direct = context.direct(vhost);
    if direct.queue(queue).is_none() {
        return Err(ApiError::missing("queue_not_found"));
    }
    let count = usize::try_from(count).unwrap_or(0);
    let messages = direct.get(queue, count, settled, BYTES_MAX).await?;
    let format = PayloadFormat {
        force_base64,
        truncate,
    };
    let property_bytes: usize = messages.iter().map(|got| got.properties.len()).sum();
    let rows = messages
        .into_iter()
        .map(move |got| json!(row(&got, format)));
    if property_bytes <= RENDERED_PROPERTY_BYTES_MAX {
        return Ok(ApiResponse::Json(rows.collect()));
    }
    let chunks = rows
        .enumerate()
        .map(|(at, row)| format!("{}{row}", if at == 0 { '[' } else { ',' }));
    let chunks = chunks.chain(["]".to_owned()]).map(String::into_bytes);
    Ok(ApiResponse::Rows(Box::pin(futures_util::stream::iter(
        chunks,
    ))))
}

/// How to render message bodies.
#[derive(Clone, Copy, Debug, Default)]
pub struct PayloadFormat {
    /// Use base64 even for valid UTF-8.
    pub force_base64: bool,
    /// Truncate bodies to this many bytes.
    pub truncate: Option<usize>,
}

/// Returns the fields `payload` and `payload_encoding` for a body.
pub fn encode_payload(whole: &[u8], format: PayloadFormat) -> (String, &'static str) {
    let end = format.truncate.unwrap_or(usize::MAX).min(whole.len());
    let body = whole.get(..end).unwrap_or_default();
    let text = match std::str::from_utf8(body) {
        Ok(text) => Some(text),
        // Truncation split a UTF-8 character.
        Err(error) if error.error_len().is_none() && end < whole.len() => {
            std::str::from_utf8(&body[..error.valid_up_to()]).ok()
        }
        Err(_) => None,
    };
    let text = text.filter(|_| !format.force_base64);
    match text {
        Some(text) => (text.to_owned(), "string"),
        None => (STANDARD.encode(body), "base64"),
    }
}

/// Renders a message in the format of RabbitMQ's API.
pub fn row(got: &FetchedMessage, format: PayloadFormat) -> MessageRow {
    let (payload, encoding) = encode_payload(&got.body, format);
    MessageRow {
        exchange: values::text_or_base64(&got.exchange),
        routing_key: values::text_or_base64(&got.routing_key),
        redelivered: got.redelivered,
        properties: properties_json(&got.properties),
        payload,
        payload_encoding: encoding.to_owned(),
        payload_bytes: got.body.len() as u64,
        message_count: Some(got.remaining),
    }
}
