//! Turns a token's scopes into permissions.

use std::collections::BTreeSet;

use percent_encoding::percent_decode_str;
use serde_json::Value;

use leveret_topology::{Authorizer, Permission, Resource, TopicKey, Topology};

const REGEX_BYTES_MAX: usize = 1 << 20;
/// Stands for `{vhost}` in a regular expression until a check provides the vhost.
const VHOST_VARIABLE: &str = "{vhost}";

/// Replaces each `{claim}` by the claim's text, and passes the other text through `literal`. `{vhost}` becomes `vhost`. Returns `None` if a
/// claim is missing or empty, so that the pattern matches nothing.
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
            Some((name, rest)) => {
                let text = claims[name].as_str().filter(|text| !text.is_empty())?;
                pieces.extend([claim(text), literal(rest)]);
            }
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

/// Returns whether a pattern with `*`s matches a name. A pattern with variables matches nothing.
pub(super) fn wildcard_matches(pattern: &str, name: &str) -> bool {
    !pattern.contains(VHOST_VARIABLE)
        && NamePattern::wildcard(pattern, &Value::Null)
            .is_some_and(|pattern| pattern.matches(name, ""))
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
        let claims = json!({"sub": "a*.b", "number": 1, "empty": ""});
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
            (false, "{empty}*", "x", false),
            (true, "{empty}.*", "x", false),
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

    proptest! {
        #[test]
        fn wildcard_agrees_with_the_equivalent_regex(pattern in "[ab*]{0,6}", name in "[ab]{0,6}") {
            let expected = compile(&pattern.replace('*', ".*")).unwrap().is_match(&name);
            prop_assert_eq!(NamePattern::wildcard(&pattern, &Value::Null).unwrap().matches(&name, ""), expected);
        }
    }
}
