//! What is wrong before a form's own part has a say, in the form's words.

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use serde_json::json;

use super::wire::{Form, QueueRequest};
pub use leveret_base::uuid::{uuid, uuid_of};
use leveret_http::time_limits::BodyError;

fn written(status: StatusCode, kind: &str, body: String) -> Response<Body> {
    let response = Response::builder().status(status);
    let response = response.header(header::CONTENT_TYPE, kind);
    response.body(Body::from(body)).unwrap_or_default()
}

fn refused(asked: &QueueRequest, status: StatusCode, code: &str, text: &str) -> Response<Body> {
    let id = uuid();
    match asked.form() {
        Form::Cmq => {
            let body = json!({"code": 4000, "message": text, "requestId": id});
            written(StatusCode::OK, "application/json", body.to_string())
        }
        Form::SqsJson => {
            let body = json!({"__type": format!("com.amazonaws.sqs#{code}"), "message": text});
            let mut response = written(status, "application/x-amz-json-1.0", body.to_string());
            if let Ok(code) = HeaderValue::from_str(&format!("{code};Sender")) {
                response.headers_mut().insert("x-amzn-query-error", code);
            }
            response
        }
        Form::SqsQuery | Form::Sns => {
            let body = format!(
                "<ErrorResponse><Error><Type>Sender</Type><Code>{code}</Code><Message>{text}</Message></Error>\
                 <RequestId>{id}</RequestId></ErrorResponse>"
            );
            written(status, "text/xml", body)
        }
    }
}

/// Answers a request whose body could not be read.
pub fn unreadable(asked: &QueueRequest, error: BodyError) -> Response<Body> {
    if error == BodyError::Incomplete {
        let (status, text) = (StatusCode::REQUEST_TIMEOUT, BodyError::INCOMPLETE_TEXT);
        return refused(asked, status, "RequestTimeout", text);
    }
    let text = match asked.form() {
        Form::Cmq => "(10420)request exceeds the limit",
        _ => "The request is too long.",
    };
    refused(
        asked,
        StatusCode::PAYLOAD_TOO_LARGE,
        "RequestEntityTooLarge",
        text,
    )
}
