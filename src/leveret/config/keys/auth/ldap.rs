//! Configuration keys for the LDAP backend.

use super::{backend_tls_keys, ldap_query, request_time_limit, time_limit};
use crate::config::draft::{ConfigDraft, InvalidKey};
use crate::config::keys::{
    ConfigKey, Numbered, Remark, assign, position, set, some, store, switch, text,
};
use crate::config::value::{self, Expected};
use leveret_auth::{AuthSettings, BackendKind, LdapBind, SecretText};

const DN_LOOKUP: usize = 0;
const OTHER: usize = 1;

#[derive(Debug, Default)]
pub(super) struct LdapDraft {
    servers: Numbered<String>,
    /// `dn_lookup_bind` and `other_bind`.
    binds: [LdapBind; 2],
}

impl LdapDraft {
    pub(super) fn finish(self, settings: &mut AuthSettings) -> Result<(), InvalidKey> {
        let is_used = settings.uses(BackendKind::Ldap);
        for (key, bind) in ["auth_ldap.dn_lookup_bind", "auth_ldap.other_bind"]
            .into_iter()
            .zip(&self.binds)
        {
            // A bind without a password would silently be anonymous.
            if is_used
                && matches!(bind, LdapBind::Account(name, password) if name.is_empty() || password.0.is_empty())
            {
                return Err((key, "both `user_dn` and `password`".to_owned()));
            }
        }
        let ldap = &mut settings.ldap;
        if is_used && ldap.use_tls && ldap.use_starttls {
            return Err((
                "auth_ldap.use_starttls",
                "false, because `auth_ldap.use_ssl` is true".to_owned(),
            ));
        }
        ldap.servers = self.servers.into_values().collect();
        [ldap.dn_lookup_bind, ldap.other_bind] = self.binds;
        Ok(())
    }
}

fn server(d: &mut ConfigDraft, name: &str, value: &str) -> Result<Remark, Expected> {
    if value.is_empty()
        || !value
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._:[]".contains(c))
    {
        return Err("a host name or an address, without `ldap://`".to_owned());
    }
    d.auth.ldap.servers.insert(position(name), value.to_owned());
    Ok(None)
}

fn bind_kind(d: &mut ConfigDraft, index: usize, value: &str) -> Result<Remark, Expected> {
    d.auth.ldap.binds[index] = match &*value::one_of(value, &["as_user", "anon"])? {
        "anon" => LdapBind::Anonymous,
        _ => LdapBind::AsUser,
    };
    Ok(None)
}

fn account(
    d: &mut ConfigDraft,
    index: usize,
    is_password: bool,
    value: &str,
) -> Result<Remark, Expected> {
    let bind = &mut d.auth.ldap.binds[index];
    let (mut name, mut password) = match std::mem::take(bind) {
        LdapBind::Account(name, password) => (name, password),
        _ => (String::new(), SecretText::default()),
    };
    match is_password {
        true => text(&mut password.0, value)?,
        false => text(&mut name, value)?,
    };
    assign(bind, LdapBind::Account(name, password))
}

fn access_query(d: &mut ConfigDraft, index: usize, value: &str) -> Result<Remark, Expected> {
    store(
        &mut d.config.auth.ldap.access_queries[index],
        ldap_query::parse_query(value),
    )
}

pub(in crate::config::keys) static KEYS: &[ConfigKey] = &[
    set(
        "auth_ldap.servers.$n",
        "host, or host:port",
        "",
        "the servers; the next is tried when one fails",
        server,
    ),
    set(
        "auth_ldap.servers",
        "none",
        "",
        "there is no server",
        |d, _, v| {
            value::one_of(v, &["none", "undefined"])?;
            d.auth.ldap.servers.clear();
            Ok(None)
        },
    ),
    set("auth_ldap.port", "port", "389", "their port", |d, _, v| {
        store(&mut d.config.auth.ldap.port, value::number_u16(v))
    }),
    switch(
        "auth_ldap.use_ssl",
        "false",
        "connect with TLS (LDAPS, usually port 636)",
        |d| &mut d.config.auth.ldap.use_tls,
    ),
    switch(
        "auth_ldap.use_starttls",
        "false",
        "switch to TLS before the first bind",
        |d| &mut d.config.auth.ldap.use_starttls,
    ),
    set(
        "auth_ldap.timeout",
        "ms",
        "",
        "time limit of a request, which the servers share; by default `leveret.auth.timeout`",
        |d, _, v| request_time_limit(&mut d.config.auth.ldap.timeout, v),
    ),
    set(
        "auth_ldap.connection_pool_size",
        "count",
        "64",
        "the most connections of one node",
        |d, _, v| {
            store(
                &mut d.config.auth.ldap.pool_size,
                value::number_u16(v).map(|size| size.max(1).into()),
            )
        },
    ),
    set(
        "auth_ldap.idle_timeout",
        "ms, or infinity",
        "300000",
        "time after which an unused connection is closed",
        |d, _, v| store(&mut d.config.auth.ldap.idle_timeout, time_limit(v)),
    ),
    set(
        "auth_ldap.log",
        "false, true, network, network_unsafe",
        "false",
        "log every bind and search, never with a password",
        |d, _, v| {
            let level = value::one_of(v, &["false", "true", "network", "network_unsafe"])?;
            assign(&mut d.config.auth.ldap.logs_queries, level != "false")
        },
    ),
    set(
        "auth_ldap.user_dn_pattern",
        "pattern",
        "${username}",
        "the user's DN, or the value that the DN lookup searches for",
        |d, _, v| text(&mut d.config.auth.ldap.user_dn_pattern, v),
    ),
    set(
        "auth_ldap.user_bind_pattern",
        "pattern",
        "",
        "the name to bind with, if it is not `user_dn_pattern`",
        |d, _, v| optional(&mut d.config.auth.ldap.user_bind_pattern, v),
    ),
    set(
        "auth_ldap.dn_lookup_attribute",
        "attribute",
        "",
        "find the user's DN by searching for this attribute",
        |d, _, v| optional(&mut d.config.auth.ldap.dn_lookup_attribute, v),
    ),
    set(
        "auth_ldap.dn_lookup_base",
        "DN",
        "",
        "the base of that search",
        |d, _, v| optional(&mut d.config.auth.ldap.dn_lookup_base, v),
    ),
    set(
        "auth_ldap.dn_lookup_bind",
        "as_user, anon",
        "as_user",
        "the identity for that search",
        |d, _, v| bind_kind(d, DN_LOOKUP, v),
    ),
    set(
        "auth_ldap.dn_lookup_bind.user_dn",
        "DN",
        "",
        "an account for that search",
        |d, _, v| account(d, DN_LOOKUP, false, v),
    ),
    set(
        "auth_ldap.dn_lookup_bind.password",
        "password",
        "",
        "its password",
        |d, _, v| account(d, DN_LOOKUP, true, v),
    ),
    set(
        "auth_ldap.other_bind",
        "as_user, anon",
        "as_user",
        "the identity for queries",
        |d, _, v| bind_kind(d, OTHER, v),
    ),
    set(
        "auth_ldap.other_bind.user_dn",
        "DN",
        "",
        "an account for queries",
        |d, _, v| account(d, OTHER, false, v),
    ),
    set(
        "auth_ldap.other_bind.password",
        "password",
        "",
        "its password",
        |d, _, v| account(d, OTHER, true, v),
    ),
    set(
        "auth_ldap.group_lookup_base",
        "DN",
        "",
        "the base for `in_group_nested`; by default `dn_lookup_base`",
        |d, _, v| optional(&mut d.config.auth.ldap.group_lookup_base, v),
    ),
    set(
        "auth_ldap.queries.vhost_access",
        "query",
        "{constant, true}",
        "decides access to a vhost",
        |d, _, v| access_query(d, 0, v),
    ),
    set(
        "auth_ldap.queries.resource_access",
        "query",
        "{constant, true}",
        "decides about a queue or exchange",
        |d, _, v| access_query(d, 1, v),
    ),
    set(
        "auth_ldap.queries.topic_access",
        "query",
        "{constant, true}",
        "decides about a routing key",
        |d, _, v| access_query(d, 2, v),
    ),
    set(
        "auth_ldap.queries.tags",
        "list of {tag, query}",
        "[]",
        "decides the user's tags",
        |d, _, v| {
            store(
                &mut d.config.auth.ldap.tag_queries,
                ldap_query::parse_tag_queries(v),
            )
        },
    ),
];

/// RabbitMQ writes an unset value as `none`.
fn optional(field: &mut Option<String>, value: &str) -> Result<Remark, Expected> {
    if value == "none" {
        assign(field, None)
    } else {
        some(field, value)
    }
}

pub(in crate::config::keys) static TLS_KEYS: &[ConfigKey] =
    backend_tls_keys!("auth_ldap.ssl_options", |d, _| &mut d.config.auth.ldap.tls);
