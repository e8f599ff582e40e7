//! Configuration keys for revocation lists and the trust store.

use std::time::Duration;

use super::network::AMQP;
use super::{ConfigKey, Remark, assign, refused, set};
use crate::config::lookup::split_entry;
use crate::config::value::{self, Expected};
use leveret_net::tls::{RevocationCheck, RevocationOptions, RevocationSource};

const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) fn check(options: &mut RevocationOptions, value: &str) -> Result<Remark, Expected> {
    options.check = match value::one_of(value, &["false", "true", "peer", "best_effort"])?.as_str()
    {
        "true" => Some(RevocationCheck::Chain),
        "peer" => Some(RevocationCheck::Peer),
        "best_effort" => Some(RevocationCheck::BestEffort),
        _ => None,
    };
    Ok(None)
}

/// Sets the `field` of a source. The empty field is its kind.
pub(super) fn source(
    options: &mut RevocationOptions,
    names: &str,
    field: &str,
    value: &str,
) -> Result<Remark, Expected> {
    let new = match field {
        "path" => RevocationSource::Directory(value.into()),
        "timeout" => RevocationSource::Http(value::millis(value, 1)?),
        _ if value::one_of(value, &["dir", "http"])? == "dir" => {
            RevocationSource::Directory("".into())
        }
        _ => RevocationSource::Http(DOWNLOAD_TIMEOUT),
    };
    let source = options
        .sources
        .entry(split_entry(names).1.to_owned())
        .or_insert(new.clone());
    if std::mem::discriminant(source) != std::mem::discriminant(&new) {
        return Err("either `dir` with a `path`, or `http` with a `timeout`".to_owned());
    }
    if !field.is_empty() {
        *source = new;
    }
    Ok(None)
}

/// Builds the four rows for revocation lists. `$options` finds the settings from the draft and the key's free names.
macro_rules! revocation_keys {
    ($prefix:expr, $options:expr) => {{
        use $crate::config::keys::certificates::{check, source};
        const OPTIONS: for<'a> fn(
            &'a mut $crate::config::draft::ConfigDraft,
            &str,
        ) -> &'a mut leveret_net::tls::RevocationOptions = $options;
        [
            set(
                concat!($prefix, ".crl_check"),
                "false, true, peer, best_effort",
                "false",
                "check revocation lists",
                |d, n, v| check(OPTIONS(d, n), v),
            ),
            set(
                concat!($prefix, ".crl_sources.$entry"),
                "dir, http",
                "",
                "a source of revocation lists",
                |d, n, v| source(OPTIONS(d, n), n, "", v),
            ),
            set(
                concat!($prefix, ".crl_sources.$entry.path"),
                "path",
                "",
                "the directory",
                |d, n, v| source(OPTIONS(d, n), n, "path", v),
            ),
            set(
                concat!($prefix, ".crl_sources.$entry.timeout"),
                "ms",
                "5000",
                "time limit of a download",
                |d, n, v| source(OPTIONS(d, n), n, "timeout", v),
            ),
        ]
    }};
}
pub(super) use revocation_keys;

pub(super) static TRUST_STORE: &[ConfigKey] = &[
    set(
        "trust_store.directory",
        "path",
        "",
        "client certificates that need no trusted CA; clients must then present a certificate",
        |d, _, v| {
            d.tls[AMQP].options.trust_store.directory = Some(v.into());
            d.has_trust_store = true;
            Ok(None)
        },
    )
    .live(),
    set(
        "trust_store.refresh_interval",
        "seconds",
        "30",
        "how often the directory is read; with 0, only on SIGHUP",
        |d, _, v| {
            assign(
                &mut d.tls[AMQP].options.trust_store.refresh_interval,
                match value::number_u32(v, 0)? {
                    0 => Duration::MAX,
                    seconds => Duration::from_secs(seconds.into()),
                },
            )
        },
    )
    .live(),
    set(
        "trust_store.providers.$n",
        "file",
        "file",
        "the only source is the directory",
        |_, _, v| value::one_of(v, &["file", "rabbit_trust_store_file_provider"]).map(|_| None),
    ),
    refused(
        "trust_store.*",
        "the trust store reads only `trust_store.directory`",
    ),
];
