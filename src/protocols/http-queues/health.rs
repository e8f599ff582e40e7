//! The listener's health check, at the paths that ElasticMQ and LocalStack use. It needs no access key.

use axum::body::Body;
use axum::http::{Method, Response, header};
use serde_json::json;

use super::QueueApi;
use super::wire::QueueRequest;

const PATHS: [&str; 2] = ["/health", "/_localstack/health"];

/// Whether a request is a health check. A request with an action addresses a queue that is called `health`.
pub fn is_health_check(request: &QueueRequest) -> bool {
    matches!(request.method, Method::GET | Method::HEAD)
        && PATHS.contains(&request.path.as_str())
        && request.parameter("Action").is_none()
}

/// Responds with 200 if the node can serve requests, and otherwise with 503 and the reason.
pub fn health_response(queues: &QueueApi) -> Response<Body> {
    let (status, body) = match queues.services.unavailable_reason() {
        // Wait scripts for LocalStack look for these entries.
        None => (
            200,
            json!({"status": "ok", "services": {"sqs": "running", "sns": "running"}}),
        ),
        Some(reason) => (503, json!({"status": "failed", "reason": reason})),
    };
    let response = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::CACHE_CONTROL, "no-store");
    // Indented, because those scripts also expect a space after each colon.
    response
        .body(format!("{body:#}\n").into())
        .unwrap_or_default()
}
