//! The keys for the shared secret and for TLS between nodes.

use crate::config::keys::{ConfigKey, assign, set, text};
use crate::config::value;

pub(in crate::config) static KEYS: &[ConfigKey] = &[
    set(
        "distribution.listener.interface",
        "IP address",
        "",
        "the address of the inter-node listener, unless `leveret.cluster.listener` names one",
        |d, _, v| assign(&mut d.cluster.interface, Some(value::ip(v)?)),
    ),
    set(
        "leveret.cluster.secret",
        "text",
        "",
        "shared secret of the cluster; alternatively `RABBITMQ_ERLANG_COOKIE` or `~/.erlang.cookie`",
        |d, _, v| text(&mut d.cluster.config.secret, v),
    ),
    set(
        "leveret.cluster.accepted_secret",
        "text",
        "",
        "a second secret that this node accepts but does not use, while the shared secret is being changed",
        |d, _, v| text(&mut d.cluster.config.accepted_secret, v),
    ),
    set(
        "leveret.cluster.former_secret",
        "text",
        "",
        "a secret that only decrypts access keys, such as those in the backup of another cluster",
        |d, _, v| text(&mut d.cluster.config.former_secret, v),
    ),
    set(
        "leveret.cluster.tls.cacertfile",
        "file",
        "",
        "CA certificate of the nodes' own certificates, which replace TLS by the shared secret; set all three files or none",
        |d, _, v| assign(&mut d.cluster.config.tls[0], Some(v.into())),
    ),
    set(
        "leveret.cluster.tls.certfile",
        "file",
        "",
        "this node's certificate",
        |d, _, v| assign(&mut d.cluster.config.tls[1], Some(v.into())),
    ),
    set(
        "leveret.cluster.tls.keyfile",
        "file",
        "",
        "private key of this node's certificate",
        |d, _, v| assign(&mut d.cluster.config.tls[2], Some(v.into())),
    ),
    set(
        "leveret.cluster.tls.mode",
        "accept or require",
        "require",
        "`accept` also admits nodes without a certificate, while certificates are being introduced or removed",
        |d, _, v| {
            d.cluster.config.has_optional_certificates = match v {
                "accept" => true,
                "require" => false,
                _ => return Err("accept or require".into()),
            };
            d.cluster.has_tls_mode = true;
            Ok(None)
        },
    ),
];
