//! Configuration keys for the default user and vhost, and for authentication.

use super::super::draft::ConfigDraft;
use super::super::value::{self, Expected};
use super::defaults::regex;
use super::{ConfigKey, Remark, assign, ignored, position, set, text};
use leveret_net::tls::{AlternativeName, NameFrom};
use leveret_topology::Hashing;

pub(super) static KEYS: &[ConfigKey] = &[
    set(
        "default_user",
        "name",
        "guest",
        "default user, created when a new cluster starts",
        |d, _, v| text(&mut d.config.default_user, v),
    ),
    set(
        "default_pass",
        "password",
        "guest",
        "password of the default user",
        |d, _, v| text(&mut d.config.default_pass, v),
    ),
    set(
        "default_vhost",
        "name",
        "/",
        "default vhost, created when a new cluster starts",
        |d, _, v| text(&mut d.config.default_vhost, v),
    ),
    set(
        "default_user_tags.$tag",
        "switch",
        "administrator = true",
        "a tag of the default user; setting any tag replaces the default tags",
        |d, tag, v| {
            let on = value::switch(v)?;
            if !std::mem::replace(&mut d.tags_configured, true) {
                d.config.default_user_tags.clear();
            }
            set_membership(&mut d.config.default_user_tags, tag, on)
        },
    ),
    set(
        "default_permissions.configure",
        "regex",
        ".*",
        "the default user's configure permission",
        |d, _, v| assign(&mut d.config.default_permissions[0], regex(v)?),
    ),
    set(
        "default_permissions.write",
        "regex",
        ".*",
        "the default user's write permission",
        |d, _, v| assign(&mut d.config.default_permissions[1], regex(v)?),
    ),
    set(
        "default_permissions.read",
        "regex",
        ".*",
        "the default user's read permission",
        |d, _, v| assign(&mut d.config.default_permissions[2], regex(v)?),
    ),
    set(
        "loopback_users",
        "none",
        "",
        "allow every user to log in from any host",
        |d, _, v| {
            value::one_of(v, &["none"])?;
            d.config.loopback_users.clear();
            Ok(None)
        },
    )
    .live(),
    set(
        "loopback_users.$user",
        "switch",
        "guest = true",
        "restrict this user to connections from localhost",
        |d, user, v| {
            let on = value::switch(v);
            let remark = on
                .is_err()
                .then_some("only `true` restricts a user to localhost");
            set_membership(&mut d.config.loopback_users, user, on.unwrap_or(false)).map(|_| remark)
        },
    )
    .live(),
    set(
        "auth_mechanisms.$n",
        "PLAIN, AMQPLAIN, ANONYMOUS, EXTERNAL",
        "PLAIN, AMQPLAIN, ANONYMOUS",
        "SASL mechanisms offered, in order; EXTERNAL requires TLS",
        mechanism,
    )
    .live(),
    set(
        "anonymous_login_user",
        "name, or none",
        "guest",
        "user for ANONYMOUS logins; `none` disables the mechanism",
        |d, _, v| anonymous(&mut d.anonymous.0, v),
    )
    .live(),
    set(
        "anonymous_login_pass",
        "password, or none",
        "guest",
        "password of that user, which is verified as usual",
        |d, _, v| anonymous(&mut d.anonymous.1, v),
    )
    .live(),
    set(
        "ssl_cert_login_from",
        "distinguished_name, common_name, subject_alternative_name",
        "distinguished_name",
        "field of the client certificate from which EXTERNAL takes the user name",
        |d, _, v| {
            let words = [
                "distinguished_name",
                "common_name",
                "subject_alternative_name",
                "subject_alt_name",
            ];
            d.name_from.0 = value::one_of(v, &words)?;
            Ok(None)
        },
    )
    .live(),
    set(
        "ssl_cert_login_san_type",
        "dns, ip, email, uri, other_name",
        "dns",
        "type of subject alternative name to use",
        |d, _, v| assign(&mut d.name_from.1, alternative_name(v)?),
    )
    .live(),
    set(
        "ssl_cert_login_san_index",
        "count",
        "0",
        "index of the name to use, if there are several of that type",
        |d, _, v| assign(&mut d.name_from.2, value::number_u16(v)?.into()),
    )
    .live(),
    ignored(
        "http_dispatch.access_log_dir",
        "there is no separate HTTP access log",
    ),
    set(
        "password_hashing_module",
        "rabbit_password_hashing_sha256, rabbit_password_hashing_sha512",
        "rabbit_password_hashing_sha256",
        "hash for passwords set with the API or the CLI; existing SHA-256, SHA-512 and MD5 hashes keep working",
        |d, _, v| match Hashing::from_name(v) {
            Some(hashing) if hashing != Hashing::Md5 => {
                assign(&mut d.config.api.passwords.hashing, hashing)
            }
            _ => Err("rabbit_password_hashing_sha256 or rabbit_password_hashing_sha512".to_owned()),
        },
    ),
    set(
        "credential_validator.validation_backend",
        "rabbit_credential_validator_accept_everything, …_min_password_length, …_password_regexp",
        "rabbit_credential_validator_accept_everything",
        "validator for passwords set with the API or the CLI",
        |d, _, v| {
            let name = v.trim_start_matches("rabbit_credential_validator_");
            let known = [
                "accept_everything",
                "min_password_length",
                "password_regexp",
            ];
            d.validator.0 = value::one_of(name, &known)?;
            Ok(None)
        },
    ),
    set(
        "credential_validator.min_length",
        "bytes",
        "1",
        "minimum password length, for min_password_length",
        |d, _, v| assign(&mut d.validator.1, value::number(v, 1, 65_535)?),
    ),
    set(
        "credential_validator.regexp",
        "regex",
        "",
        "pattern that passwords must match, for password_regexp",
        |d, _, v| {
            fancy_regex::Regex::new(v).map_err(|_| "a regular expression".to_owned())?;
            v.clone_into(&mut d.validator.2);
            Ok(None)
        },
    ),
];

fn set_membership(list: &mut Vec<String>, name: &str, on: bool) -> Result<Remark, Expected> {
    list.retain(|other| other != name);
    if on {
        list.push(name.to_owned());
    }
    Ok(None)
}

fn mechanism(d: &mut ConfigDraft, name: &str, v: &str) -> Result<Remark, Expected> {
    let offered = match v {
        "PLAIN" | "AMQPLAIN" | "ANONYMOUS" | "EXTERNAL" => Some(v.to_owned()),
        "RABBIT-CR-DEMO" => None,
        _ => return Err("PLAIN, AMQPLAIN, ANONYMOUS or EXTERNAL".to_owned()),
    };
    let remark = offered
        .is_none()
        .then_some("this is RabbitMQ's demonstration mechanism, which is not supported");
    d.mechanisms.insert(position(name), offered);
    Ok(remark)
}

fn anonymous(field: &mut Option<String>, value: &str) -> Result<Remark, Expected> {
    assign(field, (value != "none").then(|| value.to_owned()))
}

/// Combines the three `ssl_cert_login_*` keys.
pub(in crate::config) fn name_from(from: &str, kind: AlternativeName, index: usize) -> NameFrom {
    match from {
        "common_name" => NameFrom::CommonName,
        "subject_alternative_name" | "subject_alt_name" => NameFrom::AlternativeName(kind, index),
        _ => NameFrom::DistinguishedName,
    }
}

pub(super) fn alternative_name(v: &str) -> Result<AlternativeName, value::Expected> {
    match v {
        "dns" => Ok(AlternativeName::Dns),
        "ip" => Ok(AlternativeName::Ip),
        "email" => Ok(AlternativeName::Email),
        "uri" => Ok(AlternativeName::Uri),
        "other_name" => Ok(AlternativeName::Other),
        _ => Err("dns, ip, email, uri or other_name".to_owned()),
    }
}
