//! Configuration keys for the connections of shovels, federation links and migrations.

use std::path::PathBuf;

use super::super::draft::ConfigDraft;
use super::super::value::{self, Expected};
use super::{ConfigKey, Effect, Remark, assign, ignored, non_empty, set, some, store};
use crate::config::source::decrypt_value;
use leveret_base::erlang::ErlangTerm;
use leveret_shovel::ShovelDefinition;

pub(in crate::config) const FIXED: &str = "connections to other brokers use TLS 1.2 or 1.3 with fixed options, \
                                           and check the host name with wildcards";
const FIXED_NAMES: &str = "bypass_pem_cache cert ciphers.$n client_renegotiation \
                           dh dhfile fail_if_no_peer_cert groups.$n \
                           honor_cipher_order honor_ecc_order hostname_verification key.DSAPrivateKey key.PrivateKeyInfo \
                           key.RSAPrivateKey log_alert log_level psk_identity reuse_session reuse_sessions \
                           secure_renegotiate versions.$n";

fn path(field: &mut Option<PathBuf>, value: &str) -> Result<Remark, Expected> {
    assign(field, Some(non_empty(value)?.into()))
}

/// As in Erlang's TLS, `cacerts` overrides `cacertfile`, whichever comes first.
const CACERTS_OVERRIDES: &str =
    "`cacerts` overrides `cacertfile`, so the certificates in that file are not trusted";

fn authority_file(d: &mut ConfigDraft, _: &str, value: &str) -> Result<Remark, Expected> {
    match d.link_authorities[0].is_empty() {
        true => path(&mut d.config.link_tls.authorities, value),
        false => Ok(Some(CACERTS_OVERRIDES)),
    }
}

/// As in RabbitMQ, a value that is not a certificate does not stop the node. The host's CAs never take its place.
fn authority(d: &mut ConfigDraft, name: &str, value: &str) -> Result<Remark, Expected> {
    let (listed, options) = (&mut d.link_authorities[0], &mut d.config.link_tls);
    let certificates = leveret_net::tls::configured_certificates(value);
    let remark = if certificates.is_empty() {
        Some(
            "it is neither a certificate nor a readable file of certificates; links trust only the other entries of `cacerts`",
        )
    } else {
        (listed.is_empty() && options.authorities.is_some()).then_some(CACERTS_OVERRIDES)
    };
    listed.insert(name.to_owned(), certificates);
    options.set_authorities(listed.values().flatten());
    Ok(remark)
}

fn server_name(d: &mut ConfigDraft, _: &str, value: &str) -> Result<Remark, Expected> {
    d.config.link_tls.set_server_name(non_empty(value)?);
    Ok(None)
}

/// Replaces each `{encrypted, Text}` in a term.
fn decrypt_all(d: &ConfigDraft, term: &mut ErlangTerm) -> Result<(), Expected> {
    if let Some(("encrypted", [ErlangTerm::Text(text)])) = term.tagged() {
        *term = ErlangTerm::Text(decrypt_value(d, format!("encrypted:{text}"))?);
    }
    match term {
        ErlangTerm::List(all) | ErlangTerm::Tuple(all, _) => {
            all.iter_mut().try_for_each(|one| decrypt_all(d, one))
        }
        _ => Ok(()),
    }
}

pub(super) fn static_shovel(
    d: &mut ConfigDraft,
    name: &str,
    value: &str,
) -> Result<Remark, Expected> {
    let mut settings = super::auth::ldap_query::single_term(value)?;
    decrypt_all(d, &mut settings)?;
    ShovelDefinition::parse_static(name, &settings)
        .map_err(|problems| format!("a valid shovel ({})", problems.0.join("; ")))?;
    d.config.static_shovels.insert(name.to_owned(), settings);
    let has_ignored = leveret_shovel::IGNORED_SETTINGS
        .iter()
        .any(|name| value.contains(&format!("{{{name},")));
    Ok(has_ignored.then_some(
        "the shovel runs, but without `mandatory`, `immediate` and `delivery_annotations`",
    ))
}

/// Applies a key of `amqp10_client.ssl_options` as the same key of `amqp_client`, to options of its own.
fn amqp10_option(d: &mut ConfigDraft, option: &str, value: &str) -> Result<Remark, Expected> {
    match crate::config::lookup::find(&format!("amqp_client.ssl_options.{option}"))
        .map(|(row, name)| (row.effect, name))
    {
        Some((Effect::Set(setter), name)) => {
            let swap = |d: &mut ConfigDraft| {
                d.link_authorities.swap(0, 1);
                std::mem::swap(
                    &mut d.config.link_tls,
                    d.config.amqp10_link_tls.get_or_insert_default(),
                )
            };
            swap(d);
            let result = setter.apply(d, &name, value);
            swap(d);
            result
        }
        _ => Ok(Some(FIXED)),
    }
}

const REVOCATION: [ConfigKey; 4] =
    super::certificates::revocation_keys!("amqp_client.ssl_options", |d, _| &mut d
        .config
        .link_tls
        .revocation);

pub(super) static TLS: &[ConfigKey] = &[
    set(
        "amqp_client.ssl_options.verify",
        "verify_peer, verify_none",
        "verify_peer",
        "whether the other broker's certificate and name are verified; a parameter of the URI overrides each of these keys",
        |d, _, v| store(&mut d.config.link_tls.verify, value::verifies_peer(v)),
    ),
    set(
        "amqp_client.ssl_options.depth",
        "count",
        "",
        "maximum number of intermediate certificates in the other broker's chain",
        |d, _, v| store(&mut d.config.link_tls.depth, value::number_u16(v).map(Some)),
    ),
    set(
        "amqp_client.ssl_options.cacertfile",
        "path",
        "",
        "CA certificates; by default, those that the host trusts",
        authority_file,
    ),
    set(
        "amqp_client.ssl_options.cacerts.$name",
        "certificate or path",
        "",
        "a CA certificate as PEM or as DER in base64, or a file that is read at startup; overrides `cacertfile`",
        authority,
    ),
    set(
        "amqp_client.ssl_options.certfile",
        "path",
        "",
        "the node's client certificate",
        |d, _, v| path(&mut d.config.link_tls.certificate, v),
    ),
    set(
        "amqp_client.ssl_options.keyfile",
        "path",
        "",
        "its private key, unless `certfile` contains it",
        |d, _, v| path(&mut d.config.link_tls.key, v),
    ),
    set(
        "amqp_client.ssl_options.password",
        "password",
        "",
        "password of that key",
        |d, _, v| some(&mut d.config.link_tls.password, v),
    ),
    set(
        "amqp_client.ssl_options.server_name_indication",
        "host name, disable",
        "",
        "the name that the certificate must have if the URI's host is an IP address; `disable` accepts any name from a CA in `cacertfile`",
        server_name,
    ),
    set(
        "amqp_client.ssl_options.sni",
        "host name, none",
        "",
        "like `server_name_indication`; `none` leaves it unset",
        |d, name, v| match v {
            "none" => Ok(None),
            _ => server_name(d, name, v),
        },
    ),
    REVOCATION[0],
    REVOCATION[1],
    REVOCATION[2],
    REVOCATION[3],
    ignored("amqp_client.ssl_options", "`none` is the default"),
    ignored("amqp_client.ssl_options.*", FIXED).named(&[FIXED_NAMES]),
    set(
        "amqp10_client.ssl_options.$rest",
        "as above",
        "",
        "if any is set, AMQP 1.0 shovels use these keys in place of those above",
        amqp10_option,
    ),
];
