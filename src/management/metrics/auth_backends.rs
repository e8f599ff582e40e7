//! Metrics of the authentication backends that depend on a server. Nothing is written if there are none.

use super::MetricsState;
use super::text::{FamilyKind, MetricsWriter, labels};
use leveret_auth::BackendStatus;

pub fn write_metrics(text: &mut MetricsWriter, state: &MetricsState) {
    let backends = state.api.authentication.status();
    let families: [(&str, FamilyKind, &str, fn(&BackendStatus) -> f64); 4] = [
        (
            "leveret_auth_backend_up",
            FamilyKind::Gauge,
            "0 if the last request to an authentication backend failed or timed out",
            |status| u8::from(status.failing.is_none()).into(),
        ),
        (
            "leveret_auth_backend_requests_total",
            FamilyKind::Counter,
            "Requests to an authentication backend",
            |status| status.requests as f64,
        ),
        (
            "leveret_auth_backend_failures_total",
            FamilyKind::Counter,
            "Requests to an authentication backend that failed or timed out",
            |status| status.failures as f64,
        ),
        (
            "leveret_auth_backend_request_seconds_total",
            FamilyKind::Counter,
            "Time spent waiting for an authentication backend",
            |status| status.duration.as_secs_f64(),
        ),
    ];
    for (name, kind, help, value) in families.into_iter().filter(|_| !backends.is_empty()) {
        text.raw_family(name, kind, help);
        for status in &backends {
            text.sample(
                &labels(&[("backend", status.backend), ("provider", &status.provider)]),
                value(status),
            );
        }
    }
}
