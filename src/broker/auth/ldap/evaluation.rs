//! Evaluates queries against a directory.
//!
//! A condition is true, false or unknown. A server gives the same response for an entry that is missing as for one that it hides, so an
//! empty result alone does not make a condition false. An unknown condition never grants access: it counts as false, and under `not` as
//! true. Only a condition under `not` needs the further searches that tell false from unknown.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use ldap3::Scope;

use super::pool::LdapSession;
use super::query::{LdapQuery, LdapText, QueryVariables, equality_filter};
use super::spelling::{
    folded, folded_pattern, has_accented_class, has_name, normalized, plain_letters,
};
use crate::backend::{BackendRefusal, BackendResult};

/// The most groups that one `in_group_nested` visits.
const NESTED_GROUPS_MAX: usize = 2000;
const ANY_ENTRY: &str = "(objectClass=*)";
const ANY_GROUP: &str = "(|(member=*)(uniqueMember=*)(memberUid=*)(memberURL=*))";

/// The reason why a condition is neither true nor false.
enum Undecided {
    /// The directory or the login lacks the facts. Other conditions can still decide the query.
    Unknown(String),
    /// An error, which is the result of the whole query.
    Error(BackendRefusal),
}

impl From<BackendRefusal> for Undecided {
    fn from(refusal: BackendRefusal) -> Self {
        Self::Error(refusal)
    }
}

fn unreadable(dn: &str) -> Undecided {
    Undecided::Unknown(format!("the entry {dn:?} is missing or hidden"))
}

fn unreadable_attribute(dn: &str, attribute: &str) -> Undecided {
    Undecided::Unknown(format!(
        "the attribute '{attribute}' of {dn:?} is missing, or cannot be read or compared"
    ))
}

fn no_value(variable: &str) -> Undecided {
    Undecided::Unknown(format!("the variable '{variable}' has no value"))
}

/// The evaluation of a query for one user.
pub(super) struct QueryEvaluation<'a> {
    pub session: &'a mut LdapSession,
    pub variables: &'a QueryVariables,
    pub is_dn_assumed: bool,
    pub group_base: Option<&'a str>,
    /// The attribute by which the user's entry was found, if it was searched for.
    pub login_attribute: Option<&'a str>,
    /// The pattern of the value that was searched for in that attribute.
    pub login_pattern: &'a str,
    /// The reason why a condition under `not` was unknown.
    pub unproven: Option<String>,
}

impl QueryEvaluation<'_> {
    /// `is_negated` says that the query is under an odd number of `not`s, so that the result false would grant access.
    pub fn evaluate<'a>(
        &'a mut self,
        query: &'a LdapQuery,
        is_negated: bool,
    ) -> BoxFuture<'a, BackendResult<bool>> {
        Box::pin(async move {
            match self.decide(query, is_negated).await {
                Ok(result) => Ok(result),
                Err(Undecided::Error(refusal)) => Err(refusal),
                Err(Undecided::Unknown(reason)) => {
                    if is_negated {
                        self.unproven = Some(reason);
                    }
                    Ok(is_negated)
                }
            }
        })
    }

    async fn decide(&mut self, query: &LdapQuery, is_negated: bool) -> Result<bool, Undecided> {
        let variables = self.variables;
        let user_dn = variables.get("user_dn").unwrap_or_default();
        match query {
            LdapQuery::Constant(result) => Ok(*result),
            LdapQuery::Exists(dn) => {
                let dn = self.dn(dn)?;
                let exists = self.has_entry(&dn, ANY_ENTRY).await?;
                exists.then_some(true).ok_or_else(|| unreadable(&dn))
            }
            LdapQuery::InGroup(dn, attribute) => {
                self.has_member(&self.dn(dn)?, attribute, &[user_dn.to_owned()], is_negated)
                    .await
            }
            LdapQuery::InNestedGroup(dn, attribute, single_level) => {
                let scope = if *single_level {
                    Scope::OneLevel
                } else {
                    Scope::Subtree
                };
                self.has_nested_member(&self.dn(dn)?, attribute, user_dn, scope, is_negated)
                    .await
            }
            LdapQuery::For(cases) => {
                for (name, value, query) in cases {
                    if variables.get(name).ok_or_else(|| no_value(name))? == value {
                        return Ok(self.evaluate(query, is_negated).await?);
                    }
                }
                Err(Undecided::Unknown(
                    "no case of a 'for' query applies".to_owned(),
                ))
            }
            LdapQuery::Not(query) => Ok(!self.evaluate(query, !is_negated).await?),
            LdapQuery::And(queries) => Ok(!self.has_result(queries, false, is_negated).await?),
            LdapQuery::Or(queries) => Ok(self.has_result(queries, true, is_negated).await?),
            LdapQuery::Equals(left, right) if is_negated && has_login_name(left) => {
                self.names_user(left, right).await
            }
            LdapQuery::Equals(left, right) if is_negated && has_login_name(right) => {
                self.names_user(right, left).await
            }
            LdapQuery::Equals(left, right) => {
                let left = self.values(left, is_negated).await?;
                let right = self.values(right, is_negated).await?;
                Ok(left.iter().any(|value| right.contains(value)))
            }
            LdapQuery::Matches(text, patterns) => {
                let ignores_spelling =
                    is_negated && (has_login_name(text) || has_login_name(patterns));
                let mut patterns = match patterns {
                    LdapText::Pattern(pattern) => {
                        self.check_variables(pattern)?;
                        vec![variables.fill_with(pattern, |_, value| fancy_regex::escape(value))]
                    }
                    attribute => self.values(attribute, is_negated).await?,
                };
                let mut values = self.values(text, is_negated).await?;
                if ignores_spelling {
                    let needs_entry = patterns.iter().any(|pattern| has_accented_class(pattern));
                    self.check_login_spelling(needs_entry).await?;
                    values.extend(
                        values
                            .clone()
                            .iter()
                            .flat_map(|value| [normalized(value), folded(value)]),
                    );
                    patterns.extend(patterns.clone().iter().flat_map(|pattern| {
                        [
                            format!("(?i){pattern}"),
                            format!("(?i){}", folded_pattern(pattern)),
                        ]
                    }));
                }
                Ok(any_matches(&values, &patterns)?)
            }
        }
    }

    /// Decides `equals` under `not`, where `user` contains the login name.
    async fn names_user(&mut self, user: &LdapText, other: &LdapText) -> Result<bool, Undecided> {
        self.check_login_spelling(false).await?;
        let names = self.values(user, true).await?;
        // The server may withhold single values without saying so, and it compares some attributes by exact case. So both sides compare.
        let others = match other {
            LdapText::Attribute(dn, attribute) => {
                let dn = self.dn(dn)?;
                if self.has_member(&dn, attribute, &names, true).await? {
                    return Ok(true);
                }
                self.attribute_values(&dn, attribute, false).await?
            }
            LdapText::Pattern(_) => self.values(other, true).await?,
        };
        Ok(names
            .iter()
            .any(|name| others.iter().any(|other| folded(name) == folded(other))))
    }

    async fn has_result(
        &mut self,
        queries: &[LdapQuery],
        wanted: bool,
        is_negated: bool,
    ) -> BackendResult<bool> {
        for query in queries {
            if self.evaluate(query, is_negated).await? == wanted {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn check_variables(&self, pattern: &str) -> Result<(), Undecided> {
        let missing = self.variables.missing_in(pattern);
        missing.map_or(Ok(()), |name| Err(no_value(name)))
    }

    /// A directory ignores extra spaces and compatibility forms such as full-width letters in a name, but a comparison of texts does not.
    /// Servers differ in which other characters they equate, so the name must be spelled as in the user's entry if either is outside ASCII.
    /// An ASCII name that the entry does not show passes, unless the condition `needs_entry`.
    async fn check_login_spelling(&mut self, needs_entry: bool) -> Result<(), Undecided> {
        let variables = self.variables;
        let name = variables.get("username").unwrap_or_default();
        let plain = Vec::from_iter(name.split_whitespace()).join(" ");
        if plain != name || !unicode_normalization::is_nfkc(name) {
            return Err(Undecided::Unknown(
                "the login name has extra spaces or is not in Unicode's form NFKC".to_owned(),
            ));
        }
        let dn = variables.get("user_dn").unwrap_or_default();
        // Active Directory also accepts a user by a name that is no DN.
        let found = if dn.contains('=') {
            self.session
                .read_if_permitted(dn, ANY_ENTRY, self.login_attribute)
                .await?
        } else {
            None
        };
        let Some(entry) = found else {
            return (name.is_ascii() && !needs_entry)
                .then_some(())
                .ok_or_else(|| unreadable(dn));
        };
        let values: Vec<_> = entry.attrs.into_values().flatten().collect();
        let searched = variables.fill(self.login_pattern);
        let names = [name, variables.get("ad_user").unwrap_or(name), &searched];
        // The DN may spell the name without the accents of the attribute that the server has matched.
        let dn = if needs_entry && self.login_attribute.is_some() {
            ""
        } else {
            &entry.dn
        };
        let is_in_entry = |form| has_name(dn, &values, &names, form);
        if !is_in_entry(str::to_lowercase)
            && (needs_entry || !name.is_ascii() || is_in_entry(plain_letters))
        {
            return Err(Undecided::Unknown(
                "the user's entry spells the login name differently".to_owned(),
            ));
        }
        Ok(())
    }

    fn check_user_dn(&self) -> Result<(), Undecided> {
        if self.is_dn_assumed {
            return Err(Undecided::Unknown(
                "the search for the user's DN did not find exactly one entry".to_owned(),
            ));
        }
        Ok(())
    }

    fn dn(&self, pattern: &str) -> Result<String, Undecided> {
        self.check_variables(pattern)?;
        Ok(self.variables.fill_dn(pattern))
    }

    async fn has_entry(&mut self, dn: &str, filter: &str) -> BackendResult<bool> {
        let entries = self.session.search(dn, Scope::Base, filter, None).await?;
        Ok(!entries.is_empty())
    }

    /// Returns whether the group lists one of `members`.
    async fn has_member(
        &mut self,
        group: &str,
        attribute: &str,
        members: &[String],
        is_negated: bool,
    ) -> Result<bool, Undecided> {
        let filters = members.iter().map(|dn| equality_filter(attribute, dn));
        let mut filter: String = filters.collect();
        if members.len() > 1 {
            filter = format!("(|{filter})");
        }
        let found = self
            .session
            .search_if_visible(group, Scope::Base, &filter, None)
            .await?;
        let is_member = !found.ok_or_else(|| unreadable(group))?.is_empty();
        if is_member || !is_negated {
            return Ok(is_member);
        }
        self.check_user_dn()?;
        // If the server cannot evaluate a filter, the entry matches neither it nor its negation (RFC 4511, 4.5.1.7).
        // A server may also leave an entry out of a successful result, so only an assertion tells these cases apart.
        // A group without the attribute may list its members in another one.
        let negation = format!("(&({attribute}=*)(!{filter}))");
        if !self.has_entry(group, &negation).await?
            && !self.session.confirms(group, &negation).await?
        {
            return Err(unreadable_attribute(group, attribute));
        }
        Ok(false)
    }

    async fn has_nested_member(
        &mut self,
        group: &str,
        attribute: &str,
        user_dn: &str,
        scope: Scope,
        is_negated: bool,
    ) -> Result<bool, Undecided> {
        let base = self.group_base.ok_or_else(|| {
            BackendRefusal::failed("in_group_nested needs auth_ldap.group_lookup_base")
        })?;
        let (wanted, mut seen) = (normalized(group), BTreeSet::new());
        // The user, followed by the groups that it is in.
        let (mut members, mut next) = (vec![user_dn.to_owned()], 0);
        while let Some(member) = members.get(next) {
            let filter = equality_filter(attribute, member);
            let found = self
                .session
                .search_if_visible(base, scope, &filter, None)
                .await?;
            for entry in found.ok_or_else(|| unreadable(base))? {
                let dn = normalized(&entry.dn);
                if dn == wanted {
                    return Ok(true);
                }
                members.extend(seen.insert(dn).then_some(entry.dn));
            }
            if seen.len() > NESTED_GROUPS_MAX {
                return Err(Undecided::Error(BackendRefusal::Denied(format!(
                    "the user is in more than {NESTED_GROUPS_MAX} nested groups"
                ))));
            }
            next += 1;
        }
        // The searches also miss a group that is hidden or outside the base, or whose DN the server spells differently.
        Ok(is_negated
            && self
                .reaches_member(group, attribute, &members, base)
                .await?)
    }

    /// Follows the members of `group` that are under `base`, and returns whether one of these entries lists one of `members`. The result
    /// is unknown if an entry cannot be read, because it may be a group that contains the user.
    async fn reaches_member(
        &mut self,
        group: &str,
        attribute: &str,
        members: &[String],
        base: &str,
    ) -> Result<bool, Undecided> {
        let base = normalized(base);
        let mut seen = BTreeSet::from([normalized(group)]);
        let mut pending = vec![group.to_owned()];
        while let Some(entry) = pending.pop() {
            let listed = self.attribute_values(&entry, attribute, true).await?;
            let is_group =
                entry == group || !listed.is_empty() || self.has_entry(&entry, ANY_GROUP).await?;
            if is_group && self.has_member(&entry, attribute, members, true).await? {
                return Ok(true);
            }
            pending.extend(listed.into_iter().filter(|member| {
                let dn = normalized(member);
                dn.ends_with(&base) && seen.insert(dn)
            }));
            if seen.len() > NESTED_GROUPS_MAX {
                return Err(Undecided::Unknown(format!(
                    "the group {group:?} has more than {NESTED_GROUPS_MAX} members under auth_ldap.group_lookup_base"
                )));
            }
        }
        Ok(false)
    }

    async fn values(
        &mut self,
        text: &LdapText,
        is_negated: bool,
    ) -> Result<Vec<String>, Undecided> {
        match text {
            LdapText::Attribute(dn, name) => {
                let dn = self.dn(dn)?;
                let own = self.attribute_values(&dn, name, is_negated).await?;
                if !own.is_empty() {
                    return Ok(own);
                }
                let below = self
                    .session
                    .search(&dn, Scope::Subtree, &format!("({name}=*)"), Some(name))
                    .await?;
                if is_negated {
                    // An entry whose attribute is hidden matches neither the filter nor its negation.
                    let without = self.session.count(&dn, &format!("(!({name}=*))")).await?;
                    let all = self.session.count(&dn, ANY_ENTRY).await?;
                    if without
                        .zip(all)
                        .is_none_or(|(without, all)| without + below.len() != all)
                        || below
                            .iter()
                            .any(|entry| entry.attrs.is_empty() || has_partial_values(entry))
                    {
                        return Err(unreadable_attribute(&dn, name));
                    }
                }
                Ok(below
                    .into_iter()
                    .flat_map(|entry| entry.attrs.into_values().flatten())
                    .collect())
            }
            LdapText::Pattern(pattern) => {
                self.check_variables(pattern)?;
                if is_negated && pattern.contains("${user_dn}") {
                    self.check_user_dn()?;
                }
                Ok(vec![self.variables.fill(pattern)])
            }
        }
    }

    async fn attribute_values(
        &mut self,
        dn: &str,
        name: &str,
        is_negated: bool,
    ) -> Result<Vec<String>, Undecided> {
        let mut entries = self
            .session
            .search(dn, Scope::Base, ANY_ENTRY, Some(name))
            .await?;
        let entry = entries.pop().ok_or_else(|| unreadable(dn))?;
        let is_partial = has_partial_values(&entry);
        let values: Vec<_> = entry.attrs.into_values().flatten().collect();
        if is_negated
            && (is_partial
                || (values.is_empty() && !self.has_entry(dn, &format!("(!({name}=*))")).await?))
        {
            return Err(unreadable_attribute(dn, name));
        }
        Ok(values)
    }
}

/// Active Directory returns only the first values of a long list, under a name such as `member;range=0-1499`.
fn has_partial_values(entry: &ldap3::SearchEntry) -> bool {
    entry.attrs.keys().any(|name| name.contains(";range="))
}

/// Returns whether a text contains the name as the user typed it. The directory accepts that name in any case and with extra spaces, so
/// a rule that denies it must do the same.
fn has_login_name(text: &LdapText) -> bool {
    const VARIABLES: [&str; 4] = ["${username}", "${user_dn}", "${ad_user}", "${ad_domain}"];
    matches!(text, LdapText::Pattern(pattern) if VARIABLES.iter().any(|name| pattern.contains(name)))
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
