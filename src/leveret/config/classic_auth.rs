//! Translates the settings of authentication backends whose Erlang terms have another structure than their `rabbitmq.conf` keys.

use serde_json::{Map, Value};

use super::classic::scalar;
use leveret_base::erlang::ErlangTerm;

/// Pairs of a key's suffix and its value.
type Assignments = Vec<(String, String)>;

fn pair(term: &ErlangTerm) -> Option<(&ErlangTerm, &ErlangTerm)> {
    match term {
        ErlangTerm::Tuple(parts, _) => match &parts[..] {
            [first, second] => Some((first, second)),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the members of a list. Any other term counts as a list of one.
pub(super) fn members(term: &ErlangTerm) -> &[ErlangTerm] {
    match term {
        ErlangTerm::List(members) => members,
        single => std::slice::from_ref(single),
    }
}

/// Translates `Backend` or `{Authn, Authz}`. Anything else keeps its text, so that it is reported as an invalid backend.
fn backend(prefix: &str, term: &ErlangTerm) -> Assignments {
    let name = |term: &ErlangTerm| match members(term) {
        [only] => scalar(only).unwrap_or_else(|| term.to_string()),
        _ => term.to_string(),
    };
    let key = |role: &str| format!("{prefix}.{role}").trim_matches('.').to_owned();
    match pair(term) {
        Some((authn, authz)) => vec![(key("authn"), name(authn)), (key("authz"), name(authz))],
        None => vec![(key(""), name(term))],
    }
}

/// Translates `{pem, Text}`, `{pem_file, Path}`, `{json, Text}` or `{map, Jwk}`.
fn signing_key(term: &ErlangTerm) -> Option<String> {
    let (_, key) = pair(term)?;
    let field = |entry| {
        pair(entry).and_then(|(name, value)| Some((scalar(name)?, Value::String(scalar(value)?))))
    };
    scalar(key).or_else(|| {
        Some(
            Value::Object(members(key).iter().filter_map(field).collect::<Map<_, _>>()).to_string(),
        )
    })
}

/// Translates a map. Its names may contain dots.
fn entries(map: &ErlangTerm, value: fn(&ErlangTerm) -> Option<String>) -> Option<Assignments> {
    let entry = |entry| {
        pair(entry).and_then(|(name, term)| Some((scalar(name)?.replace('.', "\\."), value(term)?)))
    };
    members(map).iter().map(entry).collect()
}

/// Translates the scopes of an alias. Each member of a list is one scope, so its own spaces are escaped.
fn alias_scopes(scopes: &ErlangTerm) -> Option<String> {
    scalar(scopes).or_else(|| {
        let escaped = members(scopes)
            .iter()
            .map(|scope| Some(scalar(scope)?.replace(' ', "%20")));
        Some(escaped.collect::<Option<Vec<_>>>()?.join(" "))
    })
}

/// Returns the assignments for `key`, if it is one of these settings.
pub(super) fn convert(key: &str, value: &ErlangTerm) -> Option<Assignments> {
    match key {
        "auth_backends" | "http_dispatch.auth_backends" => Some(
            members(value)
                .iter()
                .zip(1..)
                .flat_map(|(entry, number): (_, u32)| backend(&number.to_string(), entry))
                .collect(),
        ),
        "auth_cache.cached_backend" => Some(backend("", value)),
        "auth_ldap.dn_lookup_bind" | "auth_ldap.other_bind" => {
            let (name, password) = pair(value)?;
            Some(vec![
                ("user_dn".to_owned(), scalar(name)?),
                ("password".to_owned(), scalar(password)?),
            ])
        }
        // A misspelt query becomes an unknown key. Ignoring it would leave the default, which admits everyone.
        _ if key.starts_with("auth_ldap.queries.")
            || (key.starts_with("auth_ldap.") && key.ends_with("_query")) =>
        {
            Some(vec![(String::new(), value.to_string())])
        }
        _ if !key.starts_with("auth_oauth2.") => None,
        _ if key.ends_with(".signing_keys") => entries(value, signing_key),
        _ if key.ends_with(".scope_aliases") => entries(value, alias_scopes),
        _ => None,
    }
}
