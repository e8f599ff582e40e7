//! Finds the scopes in a token's claims.
//!
//! A claim, location or action of an unknown form yields no scope.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::scopes::wildcard_matches;
use crate::backend::{BackendRefusal, BackendResult};
use crate::settings::ResourceServerSettings;

const SCOPES_MAX: usize = 2048;
/// The place of the scopes in a Requesting Party Token from Keycloak.
const KEYCLOAK_PATH: [&str; 3] = ["authorization", "permissions", "scopes"];
const LOCATION_KEYS: [&str; 5] = ["cluster", "vhost", "queue", "exchange", "routing-key"];
/// The URI schemes with which a location's prefix may begin.
const PREFIX_SCHEMES: [&str; 3] = ["urn", "http", "https"];

/// Returns a string, or the strings in a list.
fn strings_in(value: &Value) -> Vec<&str> {
    match value {
        Value::Array(values) => values.iter().filter_map(Value::as_str).collect(),
        single => single.as_str().into_iter().collect(),
    }
}

/// Returns the space-separated names in a string, or the strings in a list. A string in a list is one name, even if it contains spaces.
pub(super) fn names_in(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => text.split(' ').filter(|name| !name.is_empty()).collect(),
        other => strings_in(other),
    }
}

/// Returns the names at a path. The path continues in each object of a list.
fn names_at(value: &Value, path: &[&str], server_id: &str) -> Vec<String> {
    match (value, path) {
        // A map has an entry for each resource server, with scopes that lack the prefix.
        (Value::Object(_), []) => names_in(&value[server_id])
            .into_iter()
            .map(|name| format!("{server_id}.{name}"))
            .collect(),
        (_, []) => names_in(value).into_iter().map(str::to_owned).collect(),
        (Value::Array(values), [first, rest @ ..]) => values
            .iter()
            .map(|value| &value[first])
            .filter(|found| !(rest.is_empty() && found.is_object()))
            .flat_map(|found| names_at(found, rest, server_id))
            .collect(),
        (_, [first, rest @ ..]) => names_at(&value[first], rest, server_id),
    }
}

/// Translates a location such as `cluster:mq/vhost:shop/queue:orders` into the patterns of a scope, `shop/orders/*`. Returns `None` if it
/// is for another cluster, or ambiguous.
fn location_patterns(location: &str, server_id: &str) -> Option<String> {
    let mut attributes = BTreeMap::new();
    for part in location.split('/').filter(|part| !part.is_empty()) {
        let (key, value) = part.split_once(':').unwrap_or(("", part));
        // A prefix may precede the attributes. Any other unknown key may be a misspelt restriction.
        let is_prefix = !part.contains([':', '=']) || PREFIX_SCHEMES.contains(&key);
        if is_prefix && attributes.is_empty() {
            continue;
        }
        let earlier = attributes.insert(key, value);
        if !LOCATION_KEYS.contains(&key) || earlier.is_some_and(|earlier| earlier != value) {
            return None;
        }
    }
    let [cluster, vhost, queue, exchange, key] =
        LOCATION_KEYS.map(|key| attributes.get(key).copied());
    let has_two_names = queue
        .zip(exchange)
        .is_some_and(|(queue, exchange)| queue != exchange);
    let patterns = [vhost, queue.or(exchange), key].map(|pattern| pattern.unwrap_or("*"));
    (wildcard_matches(cluster?, server_id) && !has_two_names).then(|| patterns.join("/"))
}

/// Translates one of the `authorization_details` of a Rich Authorization Request (RFC 9396) into scopes.
fn rich_authorization_scopes(detail: &Value, server_id: &str) -> Vec<String> {
    let actions = strings_in(&detail["actions"]);
    let granted =
        |known: &'static [&'static str]| known.iter().filter(|action| actions.contains(action));
    let locations: Vec<_> = strings_in(&detail["locations"])
        .into_iter()
        .filter_map(|location| location_patterns(location, server_id))
        .collect();
    let tags = granted(&["administrator", "monitoring", "management", "policymaker"])
        .filter(|_| !locations.is_empty())
        .map(|tag| format!("{server_id}.tag:{tag}"));
    let permissions = granted(&["configure", "write", "read"]).flat_map(|permission| {
        let locations = locations.iter();
        locations.map(move |patterns| format!("{server_id}.{permission}:{patterns}"))
    });
    tags.chain(permissions).collect()
}

/// Returns the token's scopes for a resource server, with aliases expanded and without the prefix.
pub(super) fn scopes_of(
    claims: &Value,
    server: &ResourceServerSettings,
) -> BackendResult<BTreeSet<String>> {
    let id = server.id.as_deref().unwrap_or_default();
    let mut names = names_at(claims, &KEYCLOAK_PATH, id);
    names.extend(names_in(&claims["scope"]).into_iter().map(str::to_owned));
    let additional = server.additional_scopes_key.iter();
    for key in additional.flat_map(|keys| keys.split_whitespace()) {
        // A claim's own name may contain dots, as a URL does.
        let path = match claims.get(key) {
            Some(_) => vec![key],
            None => key.split('.').collect(),
        };
        names.extend(names_at(claims, &path, id));
    }
    let details = claims["authorization_details"]
        .as_array()
        .into_iter()
        .flatten();
    let rich: Vec<_> = details
        .filter(|detail| {
            server
                .kind
                .as_ref()
                .is_some_and(|kind| detail["type"] == **kind)
        })
        .flat_map(|detail| rich_authorization_scopes(detail, id))
        .collect();
    let expanded = names
        .iter()
        .flat_map(|name| match server.scope_aliases.get(name) {
            Some(scopes) => scopes
                .split(' ')
                .filter(|scope| !scope.is_empty())
                .collect(),
            None => vec![name.as_str()],
        });
    let prefix = server
        .scope_prefix
        .clone()
        .unwrap_or_else(|| format!("{id}."));
    let scopes: BTreeSet<String> = expanded
        .chain(rich.iter().map(String::as_str))
        .filter_map(|scope| scope.strip_prefix(&prefix))
        .map(str::to_owned)
        .collect();
    if scopes.len() > SCOPES_MAX {
        return Err(BackendRefusal::Denied(format!(
            "the token has more than {SCOPES_MAX} scopes"
        )));
    }
    Ok(scopes)
}

#[cfg(test)]
mod test {
    use serde_json::json;

    use super::*;

    fn server() -> ResourceServerSettings {
        let aliases = [
            ("admin", "mq.tag:administrator mq.read:*/*"),
            ("Broker Operators", "mq.tag:monitoring"),
        ];
        ResourceServerSettings {
            id: Some("mq".into()),
            kind: Some("broker".into()),
            additional_scopes_key: Some("groups realm.roles https://x.example/roles".into()),
            scope_aliases: aliases
                .map(|(alias, scopes)| (alias.into(), scopes.into()))
                .into(),
            ..ResourceServerSettings::default()
        }
    }

    fn scopes(claims: &Value) -> String {
        Vec::from_iter(scopes_of(claims, &server()).unwrap()).join(", ")
    }

    fn details(location: &str, actions: Value) -> Value {
        json!({"authorization_details": [{"type": "broker", "locations": [location], "actions": actions}]})
    }

    #[test]
    fn scopes_come_from_every_configured_claim() {
        let claims = json!({
            "scope": "openid mq.a other.b",
            "authorization": {"permissions": [{"scopes": ["mq.b"]}, {"scopes": ["mq.c"]}]},
            "realm": {"roles": ["admin"]},
            "https://x.example/roles": "mq.d",
            "groups": {"mq": ["e"], "other": ["mq.f"]},
            "authorization_details": [
                {"type": "broker", "locations": ["urn:x/vrn/cluster:m*/vhost:v/queue:q", "cluster:x"], "actions": ["write", "monitoring"]},
                {"type": "other", "locations": "cluster:mq", "actions": "read"},
            ],
        });
        assert_eq!(
            scopes(&claims),
            "a, b, c, d, e, read:*/*, tag:administrator, tag:monitoring, write:v/q/*"
        );
        let many: Vec<_> = (0..=SCOPES_MAX)
            .map(|number| format!("mq.{number}"))
            .collect();
        assert!(scopes_of(&json!({"scope": many}), &server()).is_err());
    }

    #[test]
    fn string_in_a_list_is_one_name() {
        assert_eq!(
            scopes(&json!({"groups": ["Broker Operators"]})),
            "tag:monitoring"
        );
        assert_eq!(
            scopes(&json!({"scope": ["mq.read:my shop/*"]})),
            "read:my shop/*"
        );
        for name in ["Helpdesk admin", "x mq.tag:administrator"] {
            assert_eq!(
                scopes(&json!({"groups": [name], "scope": [name], "realm": [{"roles": [name]}]})),
                ""
            );
        }
    }

    #[test]
    fn map_holds_scopes_without_a_prefix_and_no_aliases() {
        assert_eq!(
            scopes(&json!({"groups": {"mq": ["admin", "mq.tag:administrator"]}})),
            "admin, mq.tag:administrator"
        );
    }

    #[test]
    fn unknown_form_yields_no_scope() {
        for claims in [
            json!({"groups": "Helpdesk\u{a0}admin Helpdesk\tadmin"}),
            json!({"scope": {"mq": "tag:administrator"}}),
            json!({"scope": [["admin"]]}),
            json!({"groups": [{"mq": "tag:administrator"}]}),
            json!({"groups": {"mq": {"mq": "tag:administrator"}}}),
            json!({"realm": [{"roles": {"mq": "tag:administrator"}}]}),
            json!({"authorization.permissions.scopes": "admin"}),
            details(
                "cluster:mq",
                json!(["tag:administrator", "impersonator", "no administrator"]),
            ),
            details("cluster:mq", json!("read administrator")),
            details("cluster:other cluster:mq", json!("read")),
            details("cluster:mq/cluster:other", json!("read")),
            details("cluster:mq/queue:a/exchange:b", json!("management")),
            details("cluster:mq/vhosts:shop", json!("read")),
            details("cluster:mq/vhost=shop", json!("read")),
            details("vhosts:shop/cluster:mq", json!("read")),
            details("vhost=shop/cluster:mq", json!("read")),
            details("cluster:mq/shop", json!("read")),
            details("cluster:mq{vhost}", json!("read")),
            details("vhost:shop", json!("read")),
        ] {
            assert_eq!(scopes(&claims), "", "{claims}");
        }
    }
}
