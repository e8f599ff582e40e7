//! RabbitMQ's query language for LDAP, and its variables.
//!
//! A variable's value always stays text. It is escaped for the place where it is used: a DN, a search filter or a regular expression.

use std::borrow::Cow;

use ldap3::{dn_escape, ldap_escape};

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

    pub fn get(&self, name: &str) -> Option<&str> {
        self.0
            .iter()
            .find(|(known, _)| *known == name)
            .map(|(_, value)| value.as_str())
    }

    /// Returns a variable of the pattern that has no value.
    pub fn missing_in<'p>(&self, pattern: &'p str) -> Option<&'p str> {
        let parts = pattern.split("${").skip(1);
        let mut names = parts.filter_map(|part| Some(part.split_once('}')?.0));
        names.find(|name| self.get(name).is_none())
    }

    /// Replaces the variables in one pass, so that a value is never searched for further variables. An unknown one stays as it is.
    pub fn fill_with(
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
}
