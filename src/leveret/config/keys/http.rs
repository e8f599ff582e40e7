//! Configuration keys for the HTTP API, the metrics listener and HTTP time limits.
//!
//! As in RabbitMQ, configuring a TLS listener disables the plain one, unless that is configured too.

use std::net::IpAddr;
use std::time::Duration;

use ::http::{HeaderName, HeaderValue};

use super::super::value::{self, Expected, ip};
use super::network::{MANAGEMENT as M, PROMETHEUS as P};
use super::{ConfigKey, HTTP_SERVER, Remark, assign, ignored, port, set, switch};
use crate::config::ANY;
use crate::config::draft::{ConfigDraft, HttpListenerDraft};

/// Upper bound for the body size limit, because a request body is buffered in memory.
const BODY_CEILING_BYTES: u64 = 1 << 30;

const HTTP_API: &str = "the HTTP API has no such option";
const AGGREGATED_METRICS: &str = "the cost of aggregated metrics does not depend on the number of queues; RabbitMQ ignores it since 4.0";

/// Sets an HTTP listener's port and address.
pub(super) fn set_address(
    field: &mut (Option<u16>, Option<IpAddr>),
    v: &str,
) -> Result<Remark, Expected> {
    let address = value::address(v, ANY)?;
    let is_only_port = v.parse::<u16>().is_ok();
    let ip = (!is_only_port).then_some(address.ip());
    assign(field, (Some(address.port()), ip))
}

/// Sets the address of a listener without TLS, or disables it with `none`.
pub(super) fn set_plain(listener: &mut HttpListenerDraft, v: &str) -> Result<Remark, Expected> {
    match v {
        "none" => assign(&mut listener.no_plain, true),
        _ => set_address(&mut listener.plain, v),
    }
}

/// Parses a URL path and removes trailing slashes, so the root is the empty string.
fn path(v: &str) -> Result<String, Expected> {
    let path = v.trim_end_matches('/');
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "/-._~".contains(c);
    let absolute = path.is_empty() || path.starts_with('/');
    match absolute && path.chars().all(is_allowed) && !path.contains("//") {
        true => Ok(path.to_owned()),
        false => Err("a path that begins with `/`".to_owned()),
    }
}

fn set_response_header(
    d: &mut ConfigDraft,
    name: &'static str,
    v: &str,
) -> Result<Remark, Expected> {
    let value = HeaderValue::from_bytes(v.as_bytes())
        .map_err(|_| "a valid HTTP header value".to_owned())?;
    let headers = &mut d.config.api.front.headers;
    headers.retain(|(other, _)| other != name);
    headers.push((HeaderName::from_static(name), value));
    Ok(None)
}

fn time_limit(field: &mut Duration, v: &str) -> Result<Remark, Expected> {
    assign(field, Duration::from_millis(value::duration_ms(v, 100)?))
}

pub(super) static TIME_LIMITS: &[ConfigKey] = &[
    set(
        "leveret.http.read_timeout",
        "duration",
        "30s",
        "time that a client of any HTTP listener has to send a request's headers, and again for its body; a body gets one more \
         second for each 16 KiB received",
        |d, _, v| time_limit(&mut d.config.api.time_limits.read, v),
    ),
    set(
        "leveret.http.idle_timeout",
        "duration",
        "75s",
        "time after which an HTTP connection is closed if its client sends no further request or does not read the response",
        |d, _, v| time_limit(&mut d.config.api.time_limits.idle, v),
    ),
    set(
        "leveret.http.request_timeout",
        "duration",
        "20s",
        "time without progress after which an HTTP API, SQS, SNS, CMQ or CLI request fails, for example without a quorum; \
         a long poll gets its wait time on top",
        |d, _, v| time_limit(&mut d.config.api.time_limits.request, v),
    ),
];

pub(super) static MANAGEMENT: &[ConfigKey] = &[
    port(
        "management.tcp.port",
        "15672",
        "port of the HTTP API",
        |d| &mut d.web[M].plain.0,
    ),
    set(
        "management.tcp.ip",
        "ip",
        "::",
        "IP address of that listener; `::` is all interfaces, including IPv4",
        |d, _, v| assign(&mut d.web[M].plain.1, Some(ip(v)?)),
    ),
    port(
        "management.listener.port",
        "15672",
        "an older name of `management.tcp.port`",
        |d| &mut d.web[M].plain.0,
    ),
    set(
        "management.listener.ip",
        "ip",
        "::",
        "an older name of `management.tcp.ip`",
        |d, _, v| assign(&mut d.web[M].plain.1, Some(ip(v)?)),
    ),
    switch(
        "management.listener.ssl",
        "false",
        "whether the `management.listener` listener uses TLS",
        |d| &mut d.web[M].plain_is_tls,
    ),
    port(
        "management.ssl.port",
        "15671",
        "port of the HTTP API with TLS, which is enabled if any of its TLS keys is set",
        |d| &mut d.web[M].tls.0,
    ),
    set(
        "management.ssl.ip",
        "ip",
        "::",
        "IP address of that listener",
        |d, _, v| assign(&mut d.web[M].tls.1, Some(ip(v)?)),
    ),
    set(
        "management.http.max_body_size",
        "bytes",
        "10000000",
        "maximum size of a request body",
        |d, _, v| {
            let max = value::size(v, 1, BODY_CEILING_BYTES)?;
            d.config.api.body_bytes_max = usize::try_from(max).unwrap_or(usize::MAX);
            Ok(None)
        },
    ),
    set(
        "management.path_prefix",
        "path",
        "",
        "path prefix before `/api`",
        |d, _, v| assign(&mut d.config.api.front.prefix, path(v)?),
    ),
    set(
        "management.login_session_timeout",
        "minutes",
        "",
        "lifetime of a login session in the web UI; the broker refuses the session's token afterwards",
        |d, _, v| {
            assign(
                &mut d.config.api.front.session_minutes,
                Some(value::number_u32(v, 1)?),
            )
        },
    ),
    set(
        "management.cors.allow_origins",
        "none",
        "none",
        "disallow cross-origin requests",
        |d, _, v| {
            value::one_of(v, &["none"])?;
            d.config.api.front.origins.clear();
            Ok(None)
        },
    ),
    set(
        "management.cors.allow_origins.$n",
        "origin, or *",
        "",
        "an origin that may send cross-origin requests, with credentials",
        |d, _, v| {
            d.config.api.front.origins.push(v.to_owned());
            Ok(None)
        },
    ),
    set(
        "management.cors.max_age",
        "s",
        "",
        "time for which a browser may cache a CORS preflight response",
        |d, _, v| {
            assign(
                &mut d.config.api.front.origins_max_age_s,
                Some(value::number_u32(v, 0)?),
            )
        },
    ),
    set(
        "management.csp.policy",
        "text",
        "",
        "`Content-Security-Policy`, instead of the default",
        |d, _, v| set_response_header(d, "content-security-policy", v),
    ),
    set(
        "management.hsts.policy",
        "text",
        "",
        "`Strict-Transport-Security`",
        |d, _, v| set_response_header(d, "strict-transport-security", v),
    ),
    set(
        "management.headers.$name",
        "text",
        "",
        "`X-Content-Type-Options`, `X-XSS-Protection`, `X-Frame-Options`, `Referrer-Policy`, by `content_type_options`, \
         `xss_protection`, `frame_options`, `referrer_policy`",
        |d, name, v| match name {
            "content_type_options" => set_response_header(d, "x-content-type-options", v),
            "xss_protection" => set_response_header(d, "x-xss-protection", v),
            "frame_options" => set_response_header(d, "x-frame-options", v),
            "referrer_policy" => set_response_header(d, "referrer-policy", v),
            _ => Err(
                "content_type_options, xss_protection, frame_options or referrer_policy".to_owned(),
            ),
        },
    ),
    switch(
        "management.disable_basic_auth",
        "false",
        "disable HTTP Basic authentication; only bearer tokens and unauthenticated checks remain",
        |d| &mut d.config.api.front.without_basic,
    ),
    switch(
        "management.disable_stats",
        "false",
        "treat list requests as if they had `disable_stats=true`",
        |d| &mut d.config.api.front.without_stats,
    ),
    switch(
        "management.enable_queue_totals",
        "false",
        "treat queue list requests as if they had `enable_queue_totals=true`",
        |d| &mut d.config.api.front.queue_totals,
    ),
    switch(
        "management.restrictions.operator_policy_changes.disabled",
        "false",
        "make operator policies read-only (changes get status 405)",
        |d| &mut d.config.api.front.operator_policies_fixed,
    ),
    set(
        "management.load_definitions",
        "file",
        "",
        "an older name of `load_definitions`",
        |d, _, v| assign(&mut d.config.definitions, Some(v.into())),
    ),
];

pub(super) static PROMETHEUS: &[ConfigKey] = &[
    port("prometheus.tcp.port", "15692", "port of the metrics", |d| {
        &mut d.web[P].plain.0
    }),
    set(
        "prometheus.tcp.ip",
        "ip",
        "::",
        "IP address of that listener",
        |d, _, v| assign(&mut d.web[P].plain.1, Some(ip(v)?)),
    ),
    port(
        "prometheus.ssl.port",
        "15691",
        "port of the metrics with TLS, which is enabled if any of its TLS keys is set",
        |d| &mut d.web[P].tls.0,
    ),
    set(
        "prometheus.ssl.ip",
        "ip",
        "::",
        "IP address of that listener",
        |d, _, v| assign(&mut d.web[P].tls.1, Some(ip(v)?)),
    ),
    switch(
        "prometheus.return_per_object_metrics",
        "false",
        "whether `/metrics` has a line per queue, channel and connection, as `/metrics/per-object`",
        |d| &mut d.config.prometheus_options.per_object,
    ),
    set(
        "prometheus.path",
        "path",
        "/metrics",
        "path of the aggregated metrics; `per-object`, `detailed`, `memory-breakdown` are below it",
        |d, _, v| assign(&mut d.config.prometheus_options.path, path(v)?),
    ),
    switch(
        "prometheus.authentication.enabled",
        "false",
        "only users with the tag `monitoring` may read metrics, by HTTP Basic",
        |d| &mut d.config.prometheus_options.authenticated,
    ),
    set(
        "prometheus.tcp.listener",
        "none, or ip:port",
        "",
        "`prometheus.tcp.ip` and `.port` in one key; `none` disables the listener without TLS",
        |d, _, v| set_plain(&mut d.web[P], v),
    ),
    set(
        "prometheus.listeners.tcp.$n",
        "port, or ip:port",
        "",
        "alias of `prometheus.tcp.listener`; only the last address applies",
        |d, _, v| set_address(&mut d.web[P].plain, v),
    ),
    set(
        "prometheus.listeners.ssl.$n",
        "port, or ip:port",
        "",
        "`prometheus.ssl.ip` and `.port` in one key; only the last address applies",
        |d, _, v| set_address(&mut d.web[P].tls, v),
    ),
    ignored(
        "prometheus.filter_aggregated_queue_metrics_pattern",
        AGGREGATED_METRICS,
    ),
];

/// The remaining `management` and `prometheus` keys. These patterns must come after all exact keys.
pub(super) const REST: [ConfigKey; 5] = [
    ignored("management.*", HTTP_API).named(&[
        "db_cache_multiplier definitions.require_json_extension delegate_count http.hide_allow_header http_log_dir rates_mode",
        "require_auth_for_api_reference restrictions.quorum_queue_replica_operations.disabled",
        "sample_retention_policies.$section.$interval credential_encryption_secret enable_uaa uaa_client_id uaa_location",
    ]),
    ignored("management.tcp.*", HTTP_API).named(&[HTTP_SERVER]),
    ignored("management.listener.*", HTTP_API).named(&[
        "ssl_opts server.compress server.idle_timeout server.inactivity_timeout server.max_keepalive",
        "server.request_timeout server.shutdown_timeout",
    ]),
    ignored("management_agent.*", HTTP_API)
        .named(&["disable_metrics_collector filter_aggregated_queue_metrics_pattern"]),
    ignored("prometheus.tcp.*", "the metrics endpoint has no such option").named(&[HTTP_SERVER]),
];
