//! Management API responses and their conversion to HTTP.

use std::pin::Pin;

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use serde_json::Value;

use super::encoding::Encoding;
use super::error::ApiError;
use leveret_http::http_runtime::stream_on_http_runtime;

/// A successful response.
pub enum ApiResponse {
    /// 200.
    Json(Value),
    /// 201, with an optional `Location`.
    Created(Option<String>),
    /// 204.
    NoContent,
    /// 303 to this location.
    SeeOther(String),
    /// 200 without a body, with `Allow`.
    Allowed(String),
    /// 200 with JSON, as an attachment with this file name.
    Download(Value, String),
    /// 200 with a list that is rendered while it is sent.
    Rows(Rows),
    /// 200 with streamed bytes, as an attachment with this file name. An error in the stream aborts the response.
    Stream(BodyStream, &'static str),
    /// 200 with a stream of Server-Sent Events.
    Events(BodyStream),
}

/// The result of a request handler.
pub type HandlerResult = Result<ApiResponse, ApiError>;
/// A response body that is sent as it is produced.
pub type BodyStream = Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>>;
/// The chunks of a streamed JSON list.
pub type Rows = Pin<Box<dyn Stream<Item = Vec<u8>> + Send>>;

/// Converts a successful response to HTTP.
pub fn success_response(reply: ApiResponse, encoding: Encoding) -> Response<Body> {
    let ok = |body: Vec<u8>, mut headers: Vec<(header::HeaderName, String)>| {
        let (body, name) = encoding.encode(body);
        headers.extend(name.map(|name| (header::CONTENT_ENCODING, name.to_owned())));
        build_response(StatusCode::OK, body, &headers)
    };
    match reply {
        ApiResponse::Json(value) => ok(value.to_string().into_bytes(), Vec::new()),
        ApiResponse::Download(value, name) => {
            let quoted = name.replace(['"', '\\', '\r', '\n'], "_");
            let disposition = format!("attachment; filename=\"{quoted}\"");
            let headers = vec![(header::CONTENT_DISPOSITION, disposition)];
            ok(value.to_string().into_bytes(), headers)
        }
        ApiResponse::Rows(rows) => {
            let (rows, name) = encoding.encode_rows(rows);
            let name = name.map(|name| (header::CONTENT_ENCODING, name.to_owned()));
            let mut response = build_response(StatusCode::OK, Vec::new(), name.as_slice());
            let rows = stream_on_http_runtime(rows).map(Ok::<_, !>);
            *response.body_mut() = Body::from_stream(rows);
            response
        }
        ApiResponse::Stream(bytes, name) => {
            let disposition = format!("attachment; filename=\"{name}\"");
            let headers = [(header::CONTENT_DISPOSITION, disposition)];
            streamed(bytes, "application/octet-stream", &headers)
        }
        ApiResponse::Events(events) => streamed(events, "text/event-stream", &[]),
        ApiResponse::Created(location) => {
            let location = location.map(|location| (header::LOCATION, location));
            build_response(StatusCode::CREATED, Vec::new(), location.as_slice())
        }
        ApiResponse::NoContent => build_response(StatusCode::NO_CONTENT, Vec::new(), &[]),
        ApiResponse::SeeOther(target) => build_response(
            StatusCode::SEE_OTHER,
            Vec::new(),
            &[(header::LOCATION, target)],
        ),
        ApiResponse::Allowed(methods) => {
            build_response(StatusCode::OK, Vec::new(), &[(header::ALLOW, methods)])
        }
    }
}

fn streamed(
    body: BodyStream,
    content_type: &'static str,
    headers: &[(header::HeaderName, String)],
) -> Response<Body> {
    let mut response = build_response(StatusCode::OK, Vec::new(), headers);
    let content_type = HeaderValue::from_static(content_type);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    *response.body_mut() = Body::from_stream(body);
    response
}

/// Converts an error to an HTTP response.
pub fn error_response(error: &ApiError) -> Response<Body> {
    let mut headers = Vec::new();
    if let Some(allow) = &error.allow {
        headers.push((header::ALLOW, allow.clone()));
    }
    if error.challenge {
        let realm = "Basic realm=\"RabbitMQ Management\"".to_owned();
        headers.push((header::WWW_AUTHENTICATE, realm));
    }
    build_response(error.status, error.body(), &headers)
}

/// Builds a response with the standard headers plus `headers`.
pub fn build_response(
    status: StatusCode,
    body: Vec<u8>,
    headers: &[(header::HeaderName, String)],
) -> Response<Body> {
    let mut builder = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CACHE_CONTROL, "no-cache")
        .header(header::VARY, "accept, accept-encoding, origin")
        .header(
            header::CONTENT_SECURITY_POLICY,
            "script-src 'self'; object-src 'self'",
        );
    for (name, value) in headers {
        builder = builder.header(name, value.as_bytes());
    }
    builder.body(Body::from(body)).unwrap_or_else(|_| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn header_keeps_text_that_is_not_ascii() {
        let disposition = "attachment; filename=\"définitions.json\"";
        let headers = [(header::CONTENT_DISPOSITION, disposition.to_owned())];
        let response = build_response(StatusCode::OK, Vec::new(), &headers);
        assert_eq!(response.status(), StatusCode::OK);
        let sent = &response.headers()[header::CONTENT_DISPOSITION];
        assert_eq!(sent.as_bytes(), disposition.as_bytes());
    }
}
