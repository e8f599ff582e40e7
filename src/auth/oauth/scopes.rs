//! Turns a token's claims into scopes, and scopes into tags and permissions.

use std::collections::BTreeSet;

use percent_encoding::percent_decode_str;
use serde_json::Value;

use leveret_topology::{Authorizer, Permission, Resource, TopicKey, Topology};

use crate::backend::{BackendRefusal, BackendResult};
use crate::settings::ResourceServerSettings;

const SCOPES_MAX: usize = 2048;
const REGEX_BYTES_MAX: usize = 1 << 20;
/// Stands for `{vhost}` in a regular expression until a check provides the vhost.
const VHOST_VARIABLE: &str = "{vhost}";

/// Collects the words in a string, in a list, or in the entry of a map that is named after the resource server.
fn collect_words(value: &Value, server_id: &str, words: &mut Vec<String>) {
    match value {
        Value::String(text) => words.extend(text.split_whitespace().map(str::to_owned)),
        Value::Array(values) => values
            .iter()
            .for_each(|value| collect_words(value, server_id, words)),
        Value::Object(by_server) => {
            let start = words.len();
            by_server
                .get(server_id)
                .into_iter()
                .for_each(|value| collect_words(value, server_id, words));
            let prefixed: Vec<_> = words[start..]
                .iter()
                .map(|word| format!("{server_id}.{word}"))
                .collect();
            words.extend(prefixed);
        }
        _ => {}
    }
}

/// Collects the words at a dotted path. The path continues in each element of a list, and a claim's own name may contain dots.
fn collect_at(value: &Value, path: &str, server_id: &str, words: &mut Vec<String>) {
    match (value, value.get(path), path.split_once('.')) {
        (Value::Array(values), ..) => values
            .iter()
            .for_each(|value| collect_at(value, path, server_id, words)),
        (_, Some(found), _) => collect_words(found, server_id, words),
        (_, None, Some((first, rest))) => value
            .get(first)
            .into_iter()
            .for_each(|value| collect_at(value, rest, server_id, words)),
        (_, None, None) => {}
    }
}

/// Translates the `authorization_details` of a Rich Authorization Request (RFC 9396) into scopes without a prefix.
fn rich_authorization_scopes(claims: &Value, kind: &str, server_id: &str) -> Vec<String> {
    let mut scopes = Vec::new();
    for detail in claims["authorization_details"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|detail| detail["type"] == kind)
    {
        let (mut locations, mut actions) = (Vec::new(), Vec::new());
        collect_words(&detail["locations"], "", &mut locations);
        collect_words(&detail["actions"], "", &mut actions);
        for location in &locations {
            let part = |name: &str| {
                location
                    .split('/')
                    .find_map(|part| part.strip_prefix(name)?.strip_prefix(':'))
            };
            let is_this_cluster = |pattern| {
                NamePattern::wildcard(pattern, &Value::Null)
                    .is_some_and(|name| name.matches(server_id, ""))
            };
            if !part("cluster").is_some_and(is_this_cluster) {
                continue;
            }
            let parts = [
                part("vhost"),
                part("queue").or(part("exchange")),
                part("routing-key"),
            ]
            .map(|part| part.unwrap_or("*"))
            .join("/");
            scopes.extend(
                actions
                    .iter()
                    .take(SCOPES_MAX)
                    .map(|action| match action.as_str() {
                        "configure" | "write" | "read" => format!("{action}:{parts}"),
                        tag => format!("tag:{}", tag.trim_start_matches("tag:")),
                    }),
            );
            if scopes.len() > SCOPES_MAX {
                return scopes;
            }
        }
    }
    scopes
}

/// Returns the token's scopes for a resource server, with aliases expanded and without the prefix.
pub(super) fn scopes_of(
    claims: &Value,
    server: &ResourceServerSettings,
) -> BackendResult<BTreeSet<String>> {
    let (id, mut words) = (server.id.as_deref().unwrap_or_default(), Vec::new());
    let additional = server
        .additional_scopes_key
        .iter()
        .flat_map(|paths| paths.split_whitespace());
    for path in ["scope", "authorization.permissions.scopes"]
        .into_iter()
        .chain(additional)
    {
        collect_at(claims, path, id, &mut words);
    }
    let prefix = server
        .scope_prefix
        .clone()
        .unwrap_or_else(|| format!("{id}."));
    let expanded = words.iter().flat_map(|word| {
        server
            .scope_aliases
            .get(word)
            .unwrap_or(word)
            .split_whitespace()
    });
    let mut scopes: BTreeSet<String> = expanded
        .filter_map(|scope| scope.strip_prefix(&prefix))
        .map(str::to_owned)
        .collect();
    scopes.extend(
        server
            .kind
            .iter()
            .flat_map(|kind| rich_authorization_scopes(claims, kind, id)),
    );
    match scopes.len() > SCOPES_MAX {
        true => Err(BackendRefusal::Denied(format!(
            "the token has more than {SCOPES_MAX} scopes"
        ))),
        false => Ok(scopes),
    }
}

/// Replaces each `{claim}` by the claim's text, and passes the other text through `literal`. `{vhost}` becomes `vhost`. Returns `None` if a
/// claim is missing, so that the pattern matches nothing.
fn expand<T>(
    pattern: &str,
    claims: &Value,
    literal: impl Fn(&str) -> T,
    claim: impl Fn(&str) -> T,
    vhost: impl Fn() -> T,
) -> Option<Vec<T>> {
    let mut parts = pattern.split('{');
    let mut pieces = vec![literal(parts.next().unwrap_or_default())];
    for part in parts {
        let is_name = |name: &str| {
            name.starts_with(|first: char| first.is_ascii_alphabetic() || first == '_')
        };
        match part.split_once('}').filter(|(name, _)| is_name(name)) {
            Some(("vhost", rest)) => pieces.extend([vhost(), literal(rest)]),
            Some((name, rest)) => pieces.extend([claim(claims[name].as_str()?), literal(rest)]),
            None => pieces.push(literal(&format!("{{{part}"))),
        }
    }
    Some(pieces)
}

/// One part of a scope: a pattern for a vhost, a name or a routing key.
#[derive(Debug)]
enum NamePattern {
    /// The texts between the `*`s. In each, `None` stands for the vhost.
    Wildcard(Vec<Vec<Option<String>>>),
    Regex(regex::Regex),
    /// A regular expression in parts that the vhost joins.
    VhostRegex(Vec<String>),
}

fn compile(pattern: &str) -> Option<regex::Regex> {
    // Checked alone first, so that an unbalanced parenthesis cannot escape the anchors.
    let build = |pattern: &str| {
        regex::RegexBuilder::new(pattern)
            .size_limit(REGEX_BYTES_MAX)
            .build()
            .ok()
    };
    build(pattern).and_then(|_| build(&format!("^(?:{pattern})$")))
}

impl NamePattern {
    fn wildcard(pattern: &str, claims: &Value) -> Option<Self> {
        let decode = |text: &str| Some(percent_decode_str(text).decode_utf8_lossy().into_owned());
        let texts = pattern.split('*').map(|text| {
            expand(
                text,
                claims,
                decode,
                |claim| Some(claim.to_owned()),
                || None,
            )
        });
        texts.collect::<Option<_>>().map(Self::Wildcard)
    }

    fn regex(pattern: &str, claims: &Value) -> Option<Self> {
        let decoded = percent_decode_str(pattern).decode_utf8_lossy();
        let pattern = expand(&decoded, claims, str::to_owned, regex::escape, || {
            VHOST_VARIABLE.to_owned()
        })?
        .concat();
        match pattern.contains(VHOST_VARIABLE) {
            true => Some(Self::VhostRegex(
                pattern.split(VHOST_VARIABLE).map(str::to_owned).collect(),
            )),
            false => compile(&pattern).map(Self::Regex),
        }
    }

    fn matches(&self, name: &str, vhost: &str) -> bool {
        let texts = match self {
            Self::Regex(regex) => return regex.is_match(name),
            Self::VhostRegex(parts) => {
                return compile(&parts.join(&regex::escape(vhost)))
                    .is_some_and(|regex| regex.is_match(name));
            }
            Self::Wildcard(texts) => texts,
        };
        let mut texts = texts.iter().map(|pieces| {
            pieces
                .iter()
                .map(|piece| piece.as_deref().unwrap_or(vhost))
                .collect::<String>()
        });
        let Some(rest) = name.strip_prefix(&texts.next().unwrap_or_default()) else {
            return false;
        };
        let Some(last) = texts.next_back() else {
            return rest.is_empty();
        };
        texts
            .try_fold(rest, |rest, text| Some(rest.split_once(&text)?.1))
            .is_some_and(|rest| rest.ends_with(&last))
    }
}

/// A scope such as `write:vhost/name/routing-key`.
#[derive(Debug)]
struct PermissionScope {
    text: String,
    permission: Permission,
    vhost: NamePattern,
    name: NamePattern,
    routing_key: Option<NamePattern>,
}

/// The permissions in a token.
#[derive(Debug)]
pub(super) struct TokenPermissions(Vec<PermissionScope>);

impl TokenPermissions {
    /// Scopes of another form grant nothing.
    pub fn new(scopes: &BTreeSet<String>, claims: &Value, is_regex: bool) -> Self {
        let pattern = |text| {
            if is_regex {
                NamePattern::regex(text, claims)
            } else {
                NamePattern::wildcard(text, claims)
            }
        };
        let mut granted = Vec::new();
        for text in scopes {
            let (permission, patterns) = text.split_once(':').unwrap_or_default();
            let permission = [Permission::Configure, Permission::Write, Permission::Read]
                .into_iter()
                .find(|one| one.name() == permission);
            let patterns: Option<Vec<_>> = patterns.split('/').map(pattern).collect();
            let mut patterns = patterns
                .filter(|patterns| patterns.len() <= 3)
                .unwrap_or_default()
                .into_iter();
            if let (Some(permission), Some(vhost), Some(name)) =
                (permission, patterns.next(), patterns.next())
            {
                granted.push(PermissionScope {
                    text: text.clone(),
                    permission,
                    vhost,
                    name,
                    routing_key: patterns.next(),
                });
            }
        }
        Self(granted)
    }

    fn granting(
        &self,
        vhost: &str,
        name: &str,
        permission: Permission,
    ) -> impl Iterator<Item = &PermissionScope> {
        self.0.iter().filter(move |scope| {
            scope.permission == permission
                && scope.vhost.matches(vhost, vhost)
                && scope.name.matches(name, vhost)
        })
    }
}

impl Authorizer for TokenPermissions {
    fn allows_vhost(&self, _: &Topology, _: &str, vhost: &str) -> bool {
        self.0.iter().any(|scope| scope.vhost.matches(vhost, vhost))
    }

    fn allows_resource(
        &self,
        _: &Topology,
        _: &str,
        vhost: &str,
        resource: Resource<'_>,
        permission: Permission,
    ) -> bool {
        let (Resource::Exchange(name) | Resource::Queue(name)) = resource;
        self.granting(vhost, name, permission).next().is_some()
    }

    fn allows_topic(
        &self,
        _: &Topology,
        _: &str,
        vhost: &str,
        topic: TopicKey<'_>,
        permission: Permission,
    ) -> bool {
        let mut keys = self
            .granting(vhost, topic.exchange, permission)
            .filter_map(|scope| scope.routing_key.as_ref());
        keys.any(|key| key.matches(topic.key, vhost))
    }

    fn describe(&self, _: &Topology, _: &str) -> Vec<String> {
        self.0
            .iter()
            .map(|scope| format!("scope {}", scope.text))
            .collect()
    }
}

#[cfg(test)]
mod test {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    #[test]
    fn patterns_match_whole_names_and_claims_stay_text() {
        let claims = json!({"sub": "a*.b", "number": 1});
        for (is_regex, pattern, name, expected) in [
            (false, "*", "", true),
            (false, "a*b*c", "a-b-c", true),
            (false, "ab*bc", "abc", false),
            (false, "a", "ab", false),
            (false, "%2F%2A", "/*", true),
            (false, "%2A", "x", false),
            (false, "u-{sub}-{vhost}*", "u-a*.b-v.1x", true),
            (false, "{sub}", "ax.b", false),
            (false, "{missing}*", "x", false),
            (false, "{number}*", "1", false),
            (true, "a|b[0-9]{2}", "b12", true),
            (true, "a|b", "ab", false),
            (true, "a)|(b", "ax", false),
            (true, "{sub}-{vhost}", "a*.b-v.1", true),
            (true, "{sub}-{vhost}", "a*.b-vx1", false),
        ] {
            let parsed = if is_regex {
                NamePattern::regex(pattern, &claims)
            } else {
                NamePattern::wildcard(pattern, &claims)
            };
            assert_eq!(
                parsed.is_some_and(|parsed| parsed.matches(name, "v.1")),
                expected,
                "{pattern} {name}"
            );
        }
    }

    #[test]
    fn scopes_come_from_every_configured_claim() {
        let server = ResourceServerSettings {
            id: Some("mq".into()),
            kind: Some("broker".into()),
            additional_scopes_key: Some("realm.roles https://x.example/roles by_server".into()),
            scope_aliases: [("admin".into(), "mq.tag:administrator mq.read:*/*".into())].into(),
            ..ResourceServerSettings::default()
        };
        let claims = json!({
            "scope": "openid mq.a other.b",
            "authorization": {"permissions": [{"scopes": ["mq.b"]}, {"scopes": ["mq.c"]}]},
            "realm": {"roles": ["admin"]},
            "https://x.example/roles": "mq.d",
            "by_server": {"mq": ["e"], "other": ["mq.f"]},
            "authorization_details": [
                {"type": "broker", "locations": ["cluster:m*/vhost:v/queue:q", "cluster:other"], "actions": ["write", "monitoring"]},
                {"type": "other", "locations": "cluster:mq", "actions": "read"},
            ],
        });
        let scopes = scopes_of(&claims, &server)
            .unwrap()
            .into_iter()
            .collect::<Vec<_>>()
            .join(" ");
        assert_eq!(
            scopes,
            "a b c d e read:*/* tag:administrator tag:monitoring write:v/q/*"
        );
        let many: Vec<_> = (0..=SCOPES_MAX)
            .map(|number| format!("mq.{number}"))
            .collect();
        assert!(scopes_of(&json!({"scope": many}), &server).is_err());
    }

    proptest! {
        #[test]
        fn wildcard_agrees_with_the_equivalent_regex(pattern in "[ab*]{0,6}", name in "[ab]{0,6}") {
            let expected = compile(&pattern.replace('*', ".*")).unwrap().is_match(&name);
            prop_assert_eq!(NamePattern::wildcard(&pattern, &Value::Null).unwrap().matches(&name, ""), expected);
        }
    }
}
