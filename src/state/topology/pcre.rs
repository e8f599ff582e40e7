//! Translates a pattern from the syntax of PCRE, as RabbitMQ uses it, to that of `fancy_regex`.
//!
//! RabbitMQ matches bytes, and classifies them as Latin-1. A pattern and a name are therefore read with one character for each byte,
//! unless the pattern begins with `(*UTF8)`. What is invalid in PCRE is passed on, so that `fancy_regex` reports it.

use std::borrow::Cow;
use std::fmt::Write;

const UNICODE_PREFIXES: [&str; 3] = ["(*UTF8)", "(*UTF)", "(*UCP)"];

/// Returns the text that the translation of `pattern` searches, for a name.
pub(super) fn subject<'a>(pattern: &str, name: &'a str) -> Cow<'a, str> {
    match name.is_ascii()
        || UNICODE_PREFIXES
            .iter()
            .any(|prefix| pattern.starts_with(prefix))
    {
        true => name.into(),
        false => name.bytes().map(char::from).collect(),
    }
}

pub(super) fn translate(pattern: &str) -> String {
    let source = subject(pattern, pattern);
    let (mut rest, mut out) = (&*source, String::new());
    while UNICODE_PREFIXES
        .iter()
        .any(|prefix| take(&mut rest, prefix))
    {}
    while let Some(next) = take_char(&mut rest) {
        match next {
            '\\' => escape(&mut rest, false)
                .iter()
                .for_each(|item| item.write(&mut out)),
            '[' => class(&mut rest, &mut out),
            '{' if !is_repetition(rest) => out.push_str(r"\{"),
            '(' if take(&mut rest, "?#") => drop(take_until(&mut rest, ")")),
            '(' if take(&mut rest, "?|") => out.push_str("(?:"),
            other => out.push(other),
        }
    }
    out
}

enum Item {
    Literal(char),
    /// A class or an assertion, already translated.
    Other(String),
    /// A hyphen in a class that is not escaped.
    Hyphen,
}

impl Item {
    fn write(&self, out: &mut String) {
        match self {
            Self::Literal(literal) => {
                write!(out, r"\x{{{:x}}}", u32::from(*literal)).unwrap_or_default()
            }
            Self::Other(text) => out.push_str(text),
            Self::Hyphen => out.push_str(r"\x{2d}"),
        }
    }
}

fn take(rest: &mut &str, prefix: &str) -> bool {
    rest.strip_prefix(prefix)
        .map(|after| *rest = after)
        .is_some()
}

fn take_char(rest: &mut &str) -> Option<char> {
    let first = rest.chars().next()?;
    *rest = &rest[first.len_utf8()..];
    Some(first)
}

/// Takes the text up to `end` and that too, or else all of it.
fn take_until<'a>(rest: &mut &'a str, end: &str) -> &'a str {
    let before;
    (before, *rest) = rest.split_once(end).unwrap_or((rest, ""));
    before
}

/// Takes the code of a character: in braces, or else up to `max` digits.
fn take_code(rest: &mut &str, radix: u32, max: usize) -> Option<char> {
    if take(rest, "{") {
        return char::from_u32(u32::from_str_radix(take_until(rest, "}"), radix).ok()?);
    }
    let digits;
    (digits, *rest) = rest.split_at(
        rest.chars()
            .take(max)
            .take_while(|digit| digit.is_digit(radix))
            .count(),
    );
    char::from_u32(u32::from_str_radix(digits, radix).unwrap_or(0))
}

/// Returns whether the text after a brace is `n}`, `n,}` or `n,m}`.
fn is_repetition(rest: &str) -> bool {
    let is_digit = |digit: char| digit.is_ascii_digit();
    let mut after = rest.trim_start_matches(is_digit);
    if after.len() < rest.len() && take(&mut after, ",") {
        after = after.trim_start_matches(is_digit);
    }
    rest.starts_with(is_digit) && after.starts_with('}')
}

/// Translates what follows a backslash.
fn escape(rest: &mut &str, is_in_class: bool) -> Vec<Item> {
    let other = |text: &str| Item::Other(text.to_owned());
    let code = |code: Option<char>| code.map_or_else(|| other(r"\x{110000}"), Item::Literal);
    let from_first = *rest;
    let item = match take_char(rest) {
        None => other(r"\"),
        Some('Q') => return take_until(rest, r"\E").chars().map(Item::Literal).collect(),
        Some('E') => return Vec::new(),
        Some('h') => other(r"[\t\x20\xa0]"),
        Some('H') => other(r"[^\t\x20\xa0]"),
        Some('v') => other(r"[\n-\r\x85]"),
        Some('V') => other(r"[^\n-\r\x85]"),
        Some('N') => other(r"[^\n]"),
        Some('x') => code(take_code(rest, 16, 2)),
        Some('0' | 'o') => code(take_code(rest, 8, 2)),
        Some('1'..='7')
            if is_in_class
                || from_first
                    .bytes()
                    .take(3)
                    .filter(|digit| matches!(digit, b'0'..=b'7'))
                    .count()
                    == 3 =>
        {
            *rest = from_first;
            code(take_code(rest, 8, 3))
        }
        Some('c') => code(
            take_char(rest)
                .and_then(|letter| char::from_u32(u32::from(letter.to_ascii_uppercase()) ^ 0x40)),
        ),
        Some('e') => Item::Literal('\x1b'),
        Some('b') if is_in_class => Item::Literal('\x08'),
        Some(letter @ ('a' | 'f' | 'n' | 'r' | 't')) => {
            Item::Literal(['\x07', '\x0c', '\n', '\r', '\t']["afnrt".find(letter).unwrap_or(0)])
        }
        Some(letter @ ('p' | 'P')) if take(rest, "{") => {
            other(&format!(r"\{letter}{{{}}}", take_until(rest, "}")))
        }
        Some(letter @ ('d' | 'D' | 's' | 'S' | 'w' | 'W' | 'p' | 'P' | 'l' | 'L' | 'u' | 'U')) => {
            other(&format!(r"\{letter}"))
        }
        Some('K') if !is_in_class => return Vec::new(),
        Some('G') if !is_in_class => other(r"\A"),
        Some('C') if !is_in_class => other("(?s:.)"),
        Some('R') if !is_in_class => other(r"(?:\r\n|[\n-\r\x85])"),
        Some(letter @ ('A' | 'b' | 'B' | 'z' | 'Z' | 'X' | 'g' | 'k' | '1'..='9'))
            if !is_in_class =>
        {
            other(&format!(r"\{letter}"))
        }
        Some(literal) => Item::Literal(literal),
    };
    vec![item]
}

/// Translates what follows an opening bracket. Only a hyphen between two characters is an operator.
fn class(rest: &mut &str, out: &mut String) {
    out.push_str(if take(rest, "^") { "[^" } else { "[" });
    let mut items = Vec::new();
    loop {
        let posix_name = rest
            .strip_prefix("[:")
            .and_then(|after| Some(after.split_at(after.find(']')?).0))
            .filter(|name| name.ends_with(':'));
        match take_char(rest) {
            None => return,
            Some(']') if !items.is_empty() => break,
            Some('[') if posix_name.is_some() => {
                items.push(Item::Other(format!("[{}]", take_until(rest, "]"))))
            }
            Some('\\') => items.extend(escape(rest, true)),
            Some('-') => items.push(Item::Hyphen),
            Some(literal) => items.push(Item::Literal(literal)),
        }
    }
    let mut items = &items[..];
    while let [first, after @ ..] = items {
        first.write(out);
        items = match (first, after) {
            (
                Item::Literal(_) | Item::Hyphen,
                [
                    Item::Hyphen,
                    last @ (Item::Literal(_) | Item::Hyphen),
                    after @ ..,
                ],
            ) => {
                out.push('-');
                last.write(out);
                after
            }
            _ => after,
        };
    }
    out.push(']');
}

#[cfg(test)]
mod test {
    use crate::Pattern;

    #[test]
    fn patterns_mean_what_they_mean_in_rabbitmq() {
        for (source, matching, other) in [
            (r"^app[\w-.]+$", "app-1.x", "app x"),
            (r"^app[\w-\.]+$", "app-1.x", "app,"),
            (r"^\Qapp.\E\d", "app.1", "appx1"),
            (r"^\<.*\>$", "<tmp>", "tmp"),
            (r"^app\h", "app x", "appa"),
            (r"^[a&&b]$", "&", "c"),
            (r"^[a[b]]$", "[]", "a"),
            (r"^[]a]$", "]", "b"),
            (r"^[^[:digit:]_]+$", "ab", "a_"),
            (r"^[+--]$", ",", "."),
            (r"^a{,2}$", "a{,2}", "aa"),
            (r"^a{1,2}{x}$", "aa{x}", "aaa{x}"),
            (r"^\101\x4\cA\y\_$", "A\x04\x01y_", "A"),
            (r"^(?#note)(?|a|b)\p{Lu}$", "bC", "bc"),
            (r"^(?!amq\.)..$", "é", "éé"),
            (r"^\d$", "1", "١"),
            (r"(*UTF8)^.$", "é", "ab"),
        ] {
            assert_eq!(Pattern::check(source), Ok(()), "{source}");
            let pattern = Pattern::new(source.to_owned());
            assert!(
                pattern.search(matching) && !pattern.search(other),
                "{source}"
            );
        }
        for source in ["[a", "[z-a]", "a\\", "*", r"\x{zz}", r"(a)\1"] {
            assert!(Pattern::check(source).is_err(), "{source}");
        }
    }
}
