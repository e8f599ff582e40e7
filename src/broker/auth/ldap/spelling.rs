//! Compares names and DNs as a directory server may, so that another spelling does not evade a rule that denies a name.

use unicode_normalization::UnicodeNormalization;
use unicode_normalization::char::is_combining_mark;

/// Returns a DN in lower case and without spaces around its separators.
pub(super) fn normalized(dn: &str) -> String {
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

fn without_accents(text: &str) -> String {
    text.nfkd()
        .filter(|character| !is_combining_mark(*character))
        .collect()
}

/// Returns the form in which two names are equal if a server may take them for the same.
pub(super) fn folded(name: &str) -> String {
    // Only a DN has escapes. In another name, a backslash follows the domain.
    let name = if name.contains('=') {
        plain_letters(&unescaped(name))
    } else {
        plain_letters(name)
    };
    normalized(&name.split_whitespace().collect::<Vec<_>>().join(" "))
}

/// Returns the characters of a regular expression, each with whether it is inside a character class.
fn with_classes(pattern: &str) -> impl Iterator<Item = (char, bool)> {
    let (mut depth, mut is_escaped) = (0_u32, false);
    pattern.chars().map(move |character| {
        match character {
            '[' if !is_escaped => depth += 1,
            ']' if !is_escaped => depth = depth.saturating_sub(1),
            _ => {}
        }
        is_escaped = !is_escaped && character == '\\';
        (character, depth > 0)
    })
}

/// Removes accents and repeated spaces from a regular expression. Character classes stay, because they would match other names.
pub(super) fn folded_pattern(pattern: &str) -> String {
    let mut out = String::new();
    for (character, is_in_class) in with_classes(pattern) {
        if is_in_class {
            out.push(character);
        } else if character != ' ' || !out.ends_with(' ') {
            out += &without_accents(character.encode_utf8(&mut [0; 4]));
        }
    }
    out
}

/// Returns whether a regular expression has a character class that depends on accents, so that [`folded_pattern`] cannot cover it.
pub(super) fn has_accented_class(pattern: &str) -> bool {
    with_classes(pattern).any(|(character, is_in_class)| is_in_class && !character.is_ascii())
}

/// Resolves the escapes of a DN (RFC 4514, 2.4).
fn unescaped(dn: &str) -> String {
    let (mut out, mut rest) = (Vec::new(), dn.as_bytes());
    while let Some((&byte, after)) = rest.split_first() {
        let hex = after
            .get(..2)
            .and_then(|digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok());
        let (byte, length) = match (byte, hex, after.first()) {
            (b'\\', Some(escaped), _) => (escaped, 3),
            (b'\\', None, Some(&escaped)) => (escaped, 2),
            _ => (byte, 1),
        };
        out.push(byte);
        rest = &rest[length..];
    }
    String::from_utf8_lossy(&out).into_owned()
}

/// Returns whether an entry has one of `names` in its DN or among `values`, after `form` has been applied to both sides.
pub(super) fn has_name(
    dn: &str,
    values: &[String],
    names: &[&str],
    form: fn(&str) -> String,
) -> bool {
    let dn = form(&unescaped(dn));
    names.iter().map(|name| form(name)).any(|name| {
        [',', '+']
            .iter()
            .any(|end| dn.contains(&format!("={name}{end}")))
            || values.iter().any(|value| form(value) == name)
    })
}

/// Returns a name without case and accents.
pub(super) fn plain_letters(name: &str) -> String {
    without_accents(name).to_uppercase().to_lowercase()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn names_that_a_server_may_equate_are_folded_alike() {
        assert_eq!(
            ["İbrahim", "IBRAHIM", "Straße"].map(folded),
            ["ibrahim", "ibrahim", "strasse"]
        );
    }

    #[test]
    fn escapes_and_inner_spaces_do_not_tell_names_apart() {
        for (one, other) in [
            (r"cn=Miller\, Hans,dc=shop", r"cn=Miller\2C Hans,dc=shop"),
            (r"cn=j\C3\BCrgen,dc=shop", "cn=jürgen,dc=shop"),
            ("Ann  Lee", " ann lee"),
        ] {
            assert_eq!(folded(one), folded(other));
        }
    }

    #[test]
    fn folding_a_pattern_leaves_its_classes() {
        assert_eq!(folded_pattern(r"^İ\[é  [İÀ-ÿ]ü"), r"^I\[e [İÀ-ÿ]u");
        assert_eq!(
            [r"\[é][a-z]", "[^a-zä]"].map(has_accented_class),
            [false, true]
        );
    }

    #[test]
    fn backslash_after_a_domain_is_no_escape() {
        assert_eq!(
            [r"CORP\adam", r"CORP\beam"].map(folded),
            [r"corp\adam", r"corp\beam"]
        );
    }

    #[test]
    fn entry_has_a_name_with_other_accents_only_in_plain_letters() {
        let has = |form| has_name("cn=İlker,dc=shop", &[], &["ilker"], form);
        assert_eq!([has(str::to_lowercase), has(plain_letters)], [false, true]);
    }

    #[test]
    fn both_kinds_of_escapes_are_resolved() {
        assert_eq!(
            unescaped(r"cn=M\C3\BCller\2C Hans\, jr.,dc=shop"),
            "cn=Müller, Hans, jr.,dc=shop"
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
