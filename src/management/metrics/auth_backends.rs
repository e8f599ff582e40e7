//! Metrics of the authentication backends that depend on a server. Nothing is written if there are none.

use super::MetricsState;
use super::text::{LEVERET_PREFIX, Metric, MetricsWriter, labels};
use leveret_auth::BackendStatus;

const METRICS: &[Metric<BackendStatus, f64>] = &[
    (
        "auth_backend_up",
        "0 if the last request to an authentication backend failed or timed out",
        |status| u8::from(status.failing.is_none()).into(),
    ),
    (
        "auth_backend_requests_total",
        "Requests to an authentication backend",
        |status| status.requests as f64,
    ),
    (
        "auth_backend_failures_total",
        "Requests to an authentication backend that failed or timed out",
        |status| status.failures as f64,
    ),
    (
        "auth_backend_request_seconds_total",
        "Time spent waiting for an authentication backend",
        |status| status.duration.as_secs_f64(),
    ),
];

pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let backends = state.api.authentication.status();
    if backends.is_empty() {
        return;
    }
    let rows = backends.iter().map(|status| {
        let labels = labels(&[("backend", status.backend), ("provider", &status.provider)]);
        (labels, status)
    });
    text.families(LEVERET_PREFIX, METRICS, rows);
}
