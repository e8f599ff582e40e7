//! Errors that occur before a request reaches its protocol's handler, formatted for that protocol.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use serde_json::json;

use super::wire::{QueueRequest, WireProtocol};
pub use leveret_base::uuid::{uuid, uuid_from_bytes};
use leveret_http::time_limits::BodyError;

fn build_response(status: StatusCode, content_type: &str, body: String) -> Response<Body> {
    let response = Response::builder().status(status);
    let response = response.header(header::CONTENT_TYPE, content_type);
    response.body(Body::from(body)).unwrap_or_default()
}

/// Returns the response for a request whose body could not be read.
pub fn body_error_response(request: &QueueRequest, error: BodyError) -> Response<Body> {
    let (status, code) = match error {
        BodyError::Incomplete => (StatusCode::REQUEST_TIMEOUT, "RequestTimeout"),
        BodyError::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "RequestEntityTooLarge"),
    };
    let text = match (error, request.protocol()) {
        (BodyError::Incomplete, _) => BodyError::INCOMPLETE_TEXT,
        (BodyError::TooLarge, WireProtocol::Cmq) => "(10420)request exceeds the limit",
        (BodyError::TooLarge, _) => "The request is too long.",
    };
    let id = uuid();
    match request.protocol() {
        WireProtocol::Cmq => {
            let body = json!({"code": 4000, "message": text, "requestId": id});
            build_response(StatusCode::OK, "application/json", body.to_string())
        }
        WireProtocol::SqsJson => {
            let body = json!({"__type": format!("com.amazonaws.sqs#{code}"), "message": text});
            let mut response =
                build_response(status, "application/x-amz-json-1.0", body.to_string());
            if let Ok(code) = HeaderValue::from_bytes(format!("{code};Sender").as_bytes()) {
                response.headers_mut().insert("x-amzn-query-error", code);
            }
            response
        }
        WireProtocol::SqsQuery | WireProtocol::Sns => {
            let body = format!(
                "<ErrorResponse><Error><Type>Sender</Type><Code>{code}</Code><Message>{text}</Message></Error>\
                 <RequestId>{id}</RequestId></ErrorResponse>"
            );
            build_response(status, "text/xml", body)
        }
    }
}

/// Returns the word with which SQS and SNS say who caused an error.
pub fn fault_side(is_client_error: bool) -> &'static str {
    if is_client_error {
        "Sender"
    } else {
        "Receiver"
    }
}
