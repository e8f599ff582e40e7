//! RabbitMQ's query language for LDAP, and its evaluation against a directory.
//!
//! A variable's value always stays text. It is escaped for the place where it is used: a DN, a search filter or a regular expression.

use std::borrow::Cow;
use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use ldap3::{Scope, dn_escape, ldap_escape};

use super::pool::LdapSession;
use crate::backend::{BackendRefusal, BackendResult};

/// The most groups that one `in_group_nested` visits.
const NESTED_GROUPS_MAX: usize = 2000;

/// A query with a yes-or-no result. Its DNs are patterns with `${variable}`s.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LdapQuery {
    /// `{constant, Bool}`
    Constant(bool),
    /// `{exists, DN}`
    Exists(String),
    /// `{in_group, DN, Attribute}`
    InGroup(String, String),
    /// `{in_group_nested, DN, Attribute, Scope}`. The flag is set for the scope `single_level`.
    InNestedGroup(String, String, bool),
    /// `{for, [{Variable, Value, Query}]}`
    For(Vec<(String, String, LdapQuery)>),
    /// `{'not', Query}`
    Not(Box<LdapQuery>),
    /// `{'and', Queries}`
    And(Vec<LdapQuery>),
    /// `{'or', Queries}`
    Or(Vec<LdapQuery>),
    /// `{equals, Text, Text}`
    Equals(LdapText, LdapText),
    /// `{match, Text, Regex}`
    Matches(LdapText, LdapText),
}

impl LdapQuery {
    pub(super) fn has_nested_groups(&self) -> bool {
        match self {
            Self::InNestedGroup(..) => true,
            Self::For(cases) => cases.iter().any(|(.., query)| query.has_nested_groups()),
            Self::Not(query) => query.has_nested_groups(),
            Self::And(queries) | Self::Or(queries) => queries.iter().any(Self::has_nested_groups),
            _ => false,
        }
    }
}

/// A query whose result is any number of strings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LdapText {
    /// `{string, Pattern}`
    Pattern(String),
    /// `{attribute, DN, Name}`
    Attribute(String, String),
}

/// The values of the `${variable}`s.
#[derive(Clone, Debug, Default)]
pub(super) struct QueryVariables(pub Vec<(&'static str, String)>);

impl QueryVariables {
    pub fn for_user(name: &str) -> Self {
        let mut variables = vec![("username", name.to_owned())];
        if let Some((domain, user)) = name
            .split_once('\\')
            .filter(|(_, user)| !user.contains('\\'))
        {
            variables.extend([
                ("ad_domain", domain.to_owned()),
                ("ad_user", user.to_owned()),
            ]);
        }
        Self(variables)
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.as_str())
    }

    /// Replaces the variables in one pass, so that a value is never searched for further variables. An unknown one stays as it is.
    fn fill_with(
        &self,
        pattern: &str,
        escape: impl for<'v> Fn(&str, &'v str) -> Cow<'v, str>,
    ) -> String {
        let mut parts = pattern.split("${");
        let mut filled = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            match part
                .split_once('}')
                .and_then(|(name, rest)| Some((escape(name, self.get(name)?), rest)))
            {
                Some((value, rest)) => filled.extend([&value, rest]),
                None => filled.extend(["${", part]),
            }
        }
        filled
    }

    pub fn fill(&self, pattern: &str) -> String {
        self.fill_with(pattern, |_, value| value.into())
    }

    /// Fills a DN. A pattern without `=`, such as `${username}@example.com`, is a login name and has no syntax to protect.
    pub fn fill_dn(&self, pattern: &str) -> String {
        let is_dn = pattern.contains('=');
        self.fill_with(pattern, |name, value| {
            if is_dn && name != "user_dn" {
                dn_escape(value)
            } else {
                value.into()
            }
        })
    }
}

pub(super) fn equality_filter(attribute: &str, value: &str) -> String {
    format!("({attribute}={})", ldap_escape(value))
}

/// Returns a DN in lower case and without spaces around its separators.
fn normalized(dn: &str) -> String {
    let (mut out, mut is_escaped, mut protected) = (String::new(), false, 0);
    for character in dn.to_lowercase().chars() {
        let is_separator = !is_escaped && matches!(character, ',' | '=' | '+');
        if is_separator {
            out.truncate(out.trim_end().len().max(protected));
        } else if character == ' '
            && !is_escaped
            && out.len() == protected
            && (out.is_empty() || out.ends_with([',', '=', '+']))
        {
            continue;
        }
        out.push(character);
        if is_separator || is_escaped {
            protected = out.len();
        }
        is_escaped = !is_escaped && character == '\\';
    }
    out
}

/// The evaluation of queries for one user.
pub(super) struct QueryEvaluation<'a> {
    pub session: &'a mut LdapSession,
    pub variables: &'a QueryVariables,
    pub group_base: Option<&'a str>,
}

impl QueryEvaluation<'_> {
    /// An error anywhere is the result of the whole query, also under `not`.
    pub fn evaluate<'a>(&'a mut self, query: &'a LdapQuery) -> BoxFuture<'a, BackendResult<bool>> {
        Box::pin(async move {
            let variables = self.variables;
            let user_dn = variables.get("user_dn").unwrap_or_default();
            match query {
                LdapQuery::Constant(result) => Ok(*result),
                LdapQuery::Exists(dn) => self.has_entry(dn, "(objectClass=*)").await,
                LdapQuery::InGroup(dn, attribute) => {
                    self.has_entry(dn, &equality_filter(attribute, user_dn))
                        .await
                }
                LdapQuery::InNestedGroup(dn, attribute, single_level) => {
                    let scope = if *single_level {
                        Scope::OneLevel
                    } else {
                        Scope::Subtree
                    };
                    self.is_nested_member(user_dn, &variables.fill_dn(dn), attribute, scope)
                        .await
                }
                LdapQuery::For(cases) => match cases
                    .iter()
                    .find(|(name, value, _)| variables.get(name) == Some(value))
                {
                    Some((.., query)) => self.evaluate(query).await,
                    None => Ok(false),
                },
                LdapQuery::Not(query) => Ok(!self.evaluate(query).await?),
                LdapQuery::And(queries) => Ok(!self.has_result(queries, false).await?),
                LdapQuery::Or(queries) => self.has_result(queries, true).await,
                LdapQuery::Equals(left, right) => {
                    let (left, right) = (self.values(left).await?, self.values(right).await?);
                    Ok(left.iter().any(|value| right.contains(value)))
                }
                LdapQuery::Matches(text, patterns) => {
                    let patterns = match patterns {
                        LdapText::Pattern(pattern) => vec![
                            variables.fill_with(pattern, |_, value| fancy_regex::escape(value)),
                        ],
                        attribute => self.values(attribute).await?,
                    };
                    any_matches(&self.values(text).await?, &patterns)
                }
            }
        })
    }

    async fn has_result(&mut self, queries: &[LdapQuery], wanted: bool) -> BackendResult<bool> {
        for query in queries {
            if self.evaluate(query).await? == wanted {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn has_entry(&mut self, dn: &str, filter: &str) -> BackendResult<bool> {
        Ok(!self
            .session
            .search(&self.variables.fill_dn(dn), Scope::Base, filter, None)
            .await?
            .is_empty())
    }

    async fn values(&mut self, text: &LdapText) -> BackendResult<Vec<String>> {
        match text {
            LdapText::Pattern(pattern) => Ok(vec![self.variables.fill(pattern)]),
            LdapText::Attribute(dn, name) => {
                let entries = self
                    .session
                    .search(
                        &self.variables.fill_dn(dn),
                        Scope::Base,
                        "(objectClass=*)",
                        Some(name),
                    )
                    .await?;
                Ok(entries
                    .into_iter()
                    .flat_map(|entry| entry.attrs.into_values().flatten())
                    .collect())
            }
        }
    }

    async fn is_nested_member(
        &mut self,
        user_dn: &str,
        group: &str,
        attribute: &str,
        scope: Scope,
    ) -> BackendResult<bool> {
        let base = self.group_base.ok_or_else(|| {
            BackendRefusal::failed("in_group_nested needs auth_ldap.group_lookup_base")
        })?;
        let (wanted, mut seen, mut members) =
            (normalized(group), BTreeSet::new(), vec![user_dn.to_owned()]);
        while let Some(member) = members.pop() {
            for entry in self
                .session
                .search(base, scope, &equality_filter(attribute, &member), None)
                .await?
            {
                let dn = normalized(&entry.dn);
                if dn == wanted {
                    return Ok(true);
                }
                members.extend(seen.insert(dn).then_some(entry.dn));
            }
            if seen.len() > NESTED_GROUPS_MAX {
                return Err(BackendRefusal::Denied(format!(
                    "the user is in more than {NESTED_GROUPS_MAX} nested groups"
                )));
            }
        }
        Ok(false)
    }
}

fn any_matches(values: &[String], patterns: &[String]) -> BackendResult<bool> {
    for pattern in patterns {
        let failed = |error: fancy_regex::Error| {
            BackendRefusal::Denied(format!("the pattern {pattern:?} cannot be used: {error}"))
        };
        let regex = fancy_regex::Regex::new(pattern).map_err(failed)?;
        for value in values {
            if regex.is_match(value).map_err(failed)? {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn values_stay_text() {
        let mut variables = QueryVariables::for_user("a,ou=admins${vhost}");
        variables.0.extend([
            ("vhost", "/".to_owned()),
            ("user_dn", "cn=a,dc=x".to_owned()),
        ]);
        assert_eq!(
            variables.fill_dn("cn=${username},${user_dn}"),
            "cn=a\\2cou\\3dadmins${vhost},cn=a,dc=x"
        );
        assert_eq!(
            variables.fill_dn("${username}@x ${other}"),
            "a,ou=admins${vhost}@x ${other}"
        );
        assert_eq!(
            equality_filter("uid", "*)(uid=*"),
            "(uid=\\2a\\29\\28uid=\\2a)"
        );
        assert_eq!(
            QueryVariables::for_user("CORP\\ann").fill("${ad_user}@${ad_domain}"),
            "ann@CORP"
        );
    }

    #[test]
    fn dns_are_compared_without_case_and_optional_spaces() {
        assert_eq!(
            normalized(" CN = Ops Team , ou=Groups,  dc=x"),
            "cn=ops team,ou=groups,dc=x"
        );
        assert_eq!(normalized("cn=a\\ ,dc=x"), "cn=a\\ ,dc=x");
    }
}
