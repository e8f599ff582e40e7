//! Lists the certificates of this node's listeners, and checks which expire soon.
//!
//! The check follows RabbitMQ's `rabbit_mgmt_wm_health_check_certificate_expiration`, but uses the certificates that are being served
//! rather than the current content of the files.

use serde_json::{Value, json};

use crate::api::node::health::verdict;
use crate::api::web::error::ApiError;
use crate::api::{Api, Context, HandlerResult};
use leveret_api_types::control::{CertificateSummary, ListenerCertificates};
use leveret_base::{Clock, WallClock, date_and_time};
use leveret_net::tls::CertificateInfo;

/// Returns the days in a time unit. As in RabbitMQ, a month has 30 days and a year 365.
fn days_per_unit(unit: &str) -> Option<u64> {
    match unit {
        "days" => Some(1),
        "weeks" => Some(7),
        "months" => Some(30),
        "years" => Some(365),
        _ => None,
    }
}

pub async fn check_expiration(context: &Context, within: &str, unit: &str) -> HandlerResult {
    let count: u32 = within
        .parse()
        .map_err(|_| ApiError::bad_request(format!("Invalid expiration value: {within}")))?;
    let days_per_unit = days_per_unit(unit)
        .ok_or_else(|| ApiError::bad_request(format!("Time unit not recognised: {unit}")))?;
    let window_s = u64::from(count) * days_per_unit * 86_400;
    let until_s = (WallClock.now().0 / 1000).saturating_add(window_s);
    let expired: Vec<Value> = expiring(&context.api, i64::try_from(until_s).unwrap_or(i64::MAX));
    let passed = expired.is_empty();
    verdict(passed, "Certificates expiring", json!({"expired": expired}))
}

/// Returns the listeners with a certificate that expires before `until_s`, in seconds since the Unix epoch.
fn expiring(api: &Api, until_s: i64) -> Vec<Value> {
    let expiry_dates = |infos: &[CertificateInfo]| -> Vec<String> {
        let soon = infos.iter().filter(|one| one.expires_s < until_s);
        soon.map(|one| date_and_time(u64::try_from(one.expires_s).unwrap_or_default()))
            .collect()
    };
    let rows = api.listeners().filter_map(|listener| {
        let certificates = listener.tls.as_ref()?.certificates();
        let own = expiry_dates(&certificates.own.1);
        let authorities = certificates.authorities.as_ref();
        let ca_dates = authorities
            .map(|(_, infos)| expiry_dates(infos))
            .unwrap_or_default();
        if own.is_empty() && ca_dates.is_empty() {
            return None;
        }
        Some(json!({
            "node": api.names.node,
            "protocol": listener.protocol,
            "interface": listener.address.ip().to_string(),
            "port": listener.address.port(),
            "certfile": certificates.own.0,
            "cacertfile": authorities.map_or_else(|| "".into(), |(path, _)| path.clone()),
            "certfile_expires_on": own,
            "cacertfile_expires_on": ca_dates,
        }))
    });
    rows.collect()
}

/// Returns every certificate of every listener, for the operator.
pub(crate) fn all(api: &Api) -> Vec<ListenerCertificates> {
    let summaries = |infos: &[CertificateInfo]| {
        let rows = infos.iter().map(|one| CertificateSummary {
            subject: one.subject.clone(),
            issuer: one.issuer.clone(),
            serial: one.serial.clone(),
            validity: one.validity.clone(),
        });
        rows.collect()
    };
    let rows = api.listeners().filter_map(|listener| {
        let certificates = listener.tls.as_ref()?.certificates();
        let authorities = certificates.authorities.as_ref();
        Some(ListenerCertificates {
            node: api.names.node.clone(),
            protocol: listener.protocol.to_owned(),
            interface: listener.address.ip().to_string(),
            port: listener.address.port(),
            certfile: certificates.own.0.display().to_string(),
            certificates: summaries(&certificates.own.1),
            cacertfile: authorities.map(|(path, _)| path.display().to_string()),
            authorities: authorities.map(|(_, infos)| summaries(infos)),
        })
    });
    rows.collect()
}
