//! Answers as HTTP has them.

use std::pin::Pin;

use axum::body::Body;
use axum::http::{HeaderValue, Response, StatusCode, header};
use bytes::Bytes;
use futures_util::{Stream, StreamExt};
use serde_json::Value;

use super::encoding::Encoding;
use super::error::ApiError;
use leveret_http::aside::made_aside;

/// A good answer.
pub enum ApiResponse {
    /// 200.
    Json(Value),
    /// 201, with where it is.
    Created(Option<String>),
    /// 204.
    Done,
    /// 303: look there.
    See(String),
    /// 200 without a body, with `Allow`.
    Allowed(String),
    /// 200, to be saved under this name.
    Download(Value, String),
    /// 200 with a list that is rendered while it is sent.
    Rows(Rows),
    /// 200 with bytes that come as they are read, to be saved under this name; broken off if they end with an error.
    Stream(Coming, &'static str),
    /// 200 with Server-Sent Events, as they happen.
    Events(Coming),
}

/// What a handler comes to.
pub type Handled = Result<ApiResponse, ApiError>;
/// Bytes that come as they are made.
pub type Coming = Pin<Box<dyn Stream<Item = std::io::Result<Bytes>> + Send>>;
/// Parts of a list.
pub type Rows = Pin<Box<dyn Stream<Item = Vec<u8>> + Send>>;

/// A good answer, written.
pub fn accepted(reply: ApiResponse, encoding: Encoding) -> Response<Body> {
    let ok = |body: Vec<u8>, mut headers: Vec<(header::HeaderName, String)>| {
        let (body, name) = encoding.encode(body);
        headers.extend(name.map(|name| (header::CONTENT_ENCODING, name.to_owned())));
        written(StatusCode::OK, body, &headers)
    };
    match reply {
        ApiResponse::Json(value) => ok(value.to_string().into_bytes(), Vec::new()),
        ApiResponse::Download(value, name) => {
            let quoted = name.replace(['"', '\\', '\r', '\n'], "_");
            let saved = format!("attachment; filename=\"{quoted}\"");
            let headers = vec![(header::CONTENT_DISPOSITION, saved)];
            ok(value.to_string().into_bytes(), headers)
        }
        ApiResponse::Rows(rows) => {
            let (rows, name) = encoding.encode_rows(rows);
            let name = name.map(|name| (header::CONTENT_ENCODING, name.to_owned()));
            let mut response = written(StatusCode::OK, Vec::new(), name.as_slice());
            let rows = made_aside(rows).map(Ok::<_, std::convert::Infallible>);
            *response.body_mut() = Body::from_stream(rows);
            response
        }
        ApiResponse::Stream(bytes, name) => {
            let saved = format!("attachment; filename=\"{name}\"");
            let mut response = written(
                StatusCode::OK,
                Vec::new(),
                &[(header::CONTENT_DISPOSITION, saved)],
            );
            let kind = HeaderValue::from_static("application/octet-stream");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            *response.body_mut() = Body::from_stream(bytes);
            response
        }
        ApiResponse::Events(events) => {
            let mut response = written(StatusCode::OK, Vec::new(), &[]);
            let kind = HeaderValue::from_static("text/event-stream");
            response.headers_mut().insert(header::CONTENT_TYPE, kind);
            *response.body_mut() = Body::from_stream(events);
            response
        }
        ApiResponse::Created(Some(location)) => written(
            StatusCode::CREATED,
            Vec::new(),
            &[(header::LOCATION, location)],
        ),
        ApiResponse::Created(None) => written(StatusCode::CREATED, Vec::new(), &[]),
        ApiResponse::Done => written(StatusCode::NO_CONTENT, Vec::new(), &[]),
        ApiResponse::See(place) => written(
            StatusCode::SEE_OTHER,
            Vec::new(),
            &[(header::LOCATION, place)],
        ),
        ApiResponse::Allowed(methods) => {
            written(StatusCode::OK, Vec::new(), &[(header::ALLOW, methods)])
        }
    }
}

/// One that is none.
pub fn refused(error: &ApiError) -> Response<Body> {
    let mut headers = Vec::new();
    if let Some(allow) = &error.allow {
        headers.push((header::ALLOW, allow.clone()));
    }
    if error.challenge {
        let realm = "Basic realm=\"RabbitMQ Management\"".to_owned();
        headers.push((header::WWW_AUTHENTICATE, realm));
    }
    written(error.status, error.body(), &headers)
}

/// With the headers of every answer.
pub fn written(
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
        builder = builder.header(name, value);
    }
    builder.body(Body::from(body)).unwrap_or_else(|_| {
        let mut response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}
