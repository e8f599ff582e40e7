//! Parses LDAP queries, which are written as Erlang terms.

use crate::config::value::Expected;
use leveret_auth::{LdapQuery, LdapText};
use leveret_base::erlang::ErlangTerm;

const VARIABLES: [&str; 10] = [
    "username",
    "user_dn",
    "vhost",
    "resource",
    "name",
    "permission",
    "routing_key",
    "ad_domain",
    "ad_user",
    "client_id",
];

pub(in crate::config::keys) fn single_term(text: &str) -> Result<ErlangTerm, Expected> {
    let read = leveret_base::erlang::read(text)
        .map_err(|(line, reason)| format!("an Erlang term (line {line} of the value: {reason})"))?;
    <[ErlangTerm; 1]>::try_from(read)
        .map(|[term]| term)
        .map_err(|_| "exactly one Erlang term".to_owned())
}

pub(super) fn parse_query(text: &str) -> Result<LdapQuery, Expected> {
    query(&single_term(text)?)
}

pub(super) fn parse_tag_queries(text: &str) -> Result<Vec<(String, LdapQuery)>, Expected> {
    each(&single_term(text)?, |entry| match entry.tagged() {
        Some((tag, [body])) => Ok((tag.to_owned(), query(body)?)),
        _ => Err(instead_of("`{Tag, Query}`", entry)),
    })
}

fn instead_of(wanted: &str, found: &ErlangTerm) -> Expected {
    format!("{wanted} in place of `{found}`")
}

fn each<T>(
    list: &ErlangTerm,
    parse: impl Fn(&ErlangTerm) -> Result<T, Expected>,
) -> Result<Vec<T>, Expected> {
    match list {
        ErlangTerm::List(members) => members.iter().map(parse).collect(),
        _ => Err(instead_of("a list", list)),
    }
}

/// Returns a string whose variables all exist. A mistyped one would never match, which grants access under `not`.
fn pattern(term: &ErlangTerm) -> Result<String, Expected> {
    let (ErlangTerm::Text(text) | ErlangTerm::Atom(text)) = term else {
        return Err(instead_of("a string", term));
    };
    match text
        .split("${")
        .skip(1)
        .filter_map(|rest| rest.split_once('}'))
        .find(|(name, _)| !VARIABLES.contains(name))
    {
        Some((name, _)) => Err(format!(
            "one of the variables {} in place of `{name}`",
            VARIABLES.join(", ")
        )),
        None => Ok(text.clone()),
    }
}

fn attribute(term: &ErlangTerm) -> Result<String, Expected> {
    let is_name = |name: &String| {
        !name.is_empty()
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-.;:".contains(c))
    };
    pattern(term)
        .ok()
        .filter(is_name)
        .ok_or_else(|| instead_of("an attribute's name", term))
}

fn text(term: &ErlangTerm) -> Result<LdapText, Expected> {
    match term.tagged() {
        Some(("string", [text])) => pattern(text).map(LdapText::Pattern),
        Some(("attribute", [dn, name])) => Ok(LdapText::Attribute(pattern(dn)?, attribute(name)?)),
        _ => pattern(term).map(LdapText::Pattern),
    }
}

fn boolean(term: &ErlangTerm) -> Option<LdapQuery> {
    match term {
        ErlangTerm::Atom(word) => word.parse().ok().map(LdapQuery::Constant),
        _ => None,
    }
}

fn query(term: &ErlangTerm) -> Result<LdapQuery, Expected> {
    let member = |rest: &[ErlangTerm]| {
        rest.first()
            .map_or_else(|| Ok("member".to_owned()), attribute)
    };
    let invalid = || instead_of("a query", term);
    Ok(match term.tagged() {
        None => boolean(term).ok_or_else(invalid)?,
        Some(("constant", [value])) => boolean(value).ok_or_else(invalid)?,
        Some(("exists", [dn])) => LdapQuery::Exists(pattern(dn)?),
        Some(("in_group", [dn, rest @ ..])) if rest.len() <= 1 => {
            LdapQuery::InGroup(pattern(dn)?, member(rest)?)
        }
        Some(("in_group_nested", [dn, rest @ ..])) if rest.len() <= 2 => {
            let single_level = match rest.get(1).map(pattern).transpose()?.as_deref() {
                None | Some("subtree") => false,
                Some("single_level" | "singlelevel" | "one_level" | "onelevel") => true,
                Some(_) => return Err(instead_of("the scope `subtree` or `single_level`", term)),
            };
            LdapQuery::InNestedGroup(pattern(dn)?, member(rest)?, single_level)
        }
        Some(("for", [cases])) => LdapQuery::For(each(cases, |case| match case.tagged() {
            Some((name, [value, body])) if VARIABLES.contains(&name) => {
                Ok((name.to_owned(), pattern(value)?, query(body)?))
            }
            _ => Err(instead_of("`{Variable, Value, Query}`", case)),
        })?),
        Some(("not", [body])) => LdapQuery::Not(Box::new(query(body)?)),
        Some(("and", [list])) => LdapQuery::And(each(list, query)?),
        Some(("or", [list])) => LdapQuery::Or(each(list, query)?),
        Some(("equals", [left, right])) => LdapQuery::Equals(text(left)?, text(right)?),
        Some(("match", [left, right])) => {
            let regex = text(right)?;
            if let LdapText::Pattern(regex) = &regex {
                let filled = VARIABLES.iter().fold(regex.clone(), |regex, name| {
                    regex.replace(&format!("${{{name}}}"), "x")
                });
                fancy_regex::Regex::new(&filled)
                    .map_err(|_| instead_of("a regular expression", right))?;
            }
            LdapQuery::Matches(text(left)?, regex)
        }
        Some(_) => return Err(invalid()),
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn query_keeps_its_meaning_when_it_is_written_out_and_read_again() {
        let written = r#"{for, [{permission, read, {'not', {match, {attribute, "${user_dn}", "ou"}, "^a\\.\"${name}"}}},
            {vhost, <<"/">>, true}]}."#;
        let text = LdapText::Attribute("${user_dn}".into(), "ou".into());
        let not = LdapQuery::Not(Box::new(LdapQuery::Matches(
            text,
            LdapText::Pattern("^a\\.\"${name}".into()),
        )));
        let expected = LdapQuery::For(vec![
            ("permission".into(), "read".into(), not),
            ("vhost".into(), "/".into(), LdapQuery::Constant(true)),
        ]);
        assert_eq!(parse_query(written), Ok(expected.clone()));
        assert_eq!(
            parse_query(&single_term(written).unwrap().to_string()),
            Ok(expected)
        );
    }

    #[test]
    fn mistake_is_named() {
        for (written, error) in [
            (
                "{in_grup, \"cn=a\"}",
                "a query in place of `{in_grup, \"cn=a\"}`",
            ),
            ("{exists, \"cn=${usrname}\"}", "in place of `usrname`"),
            ("{in_group, \"cn=a\", \"m)(x\"}", "an attribute's name"),
            ("{match, \"a\", \"(\"}", "a regular expression"),
            ("{'and', {constant, true}}", "a list"),
            ("{constant, true", "line 1 of the value"),
        ] {
            assert!(
                parse_query(written).is_err_and(|found| found.contains(error)),
                "{written}"
            );
        }
    }
}
