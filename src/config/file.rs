//! Lines of a `key = value` file, and what can be wrong with a configuration.
//!
//! One assignment per line, or `include` and files; `#` starts a comment unless inside quotes. A value between `'…'` is taken
//! as it stands, one between `'''` may have several lines. What `$(…)` in a value stands for is found in
//! [`super::references`], when every file is read.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// Where an assignment stands.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// File, or what else said it.
    pub source: Arc<str>,
    /// Line, from 1; 0: there are none.
    pub line: usize,
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}", self.source),
            line => write!(f, "{}:{line}", self.source),
        }
    }
}

/// One thing wrong with the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A file or folder that was named cannot be read.
    #[error("cannot read {path}: {error}", path = path.display())]
    Read {
        /// Which.
        path: PathBuf,
        /// Why.
        error: io::Error,
    },
    /// Not `key = value`.
    #[error("{place}: {why}")]
    Syntax {
        /// Where.
        place: Place,
        /// What is wrong.
        why: String,
    },
    /// A key that does not exist.
    #[error("{place}: unknown key `{key}`{}", suggest(suggestion.as_deref()))]
    UnknownKey {
        /// Where.
        place: Place,
        /// The key as written.
        key: String,
        /// A key it may have meant.
        suggestion: Option<String>,
    },
    /// A value the key does not take. The value itself is not repeated: it may be a secret.
    #[error("{place}: `{key}` expects {expected}")]
    BadValue {
        /// Where.
        place: Place,
        /// Which key.
        key: String,
        /// What it takes.
        expected: String,
    },
    /// A key that asks for something this broker does not do, and that must not be passed over in silence.
    #[error("{place}: `{key}` is not supported: {why}")]
    Refused {
        /// Where.
        place: Place,
        /// Which key.
        key: String,
        /// Why not.
        why: &'static str,
    },
    /// An environment variable with a value it does not take.
    #[error("environment variable {name}: expects {expected}")]
    Environment {
        /// Which.
        name: String,
        /// What it takes.
        expected: String,
    },
}

fn suggest(suggestion: Option<&str>) -> String {
    suggestion
        .map(|s| format!("; did you mean `{s}`?"))
        .unwrap_or_default()
}

/// Everything wrong with the configuration, one per line when shown.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct Problems(pub Vec<ConfigError>);

/// One line that assigns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Key as written.
    pub key: String,
    /// Value without quotes.
    pub value: String,
    /// Where.
    pub place: Place,
}

/// What a line says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// `key = value`
    Set(Assignment),
    /// `include` and a file, or a pattern of files; where it stands.
    Include(String, Place),
}

/// Quotes around a value of several lines.
const FENCE: &str = "'''";

/// Reads a file's text. Wrong lines go to `problems`, the others are answered.
pub fn statements(source: &str, text: &str, problems: &mut Vec<ConfigError>) -> Vec<Statement> {
    let source: Arc<str> = Arc::from(source);
    let (mut rest, mut line, mut found) = (text, 1, Vec::new());
    while !rest.is_empty() {
        let place = Place {
            source: Arc::clone(&source),
            line,
        };
        let read = statement(rest, &place);
        let length = match &read {
            Ok((_, length)) => *length,
            Err(_) => line_end(rest),
        };
        match read {
            Ok((Some(one), _)) => found.push(one),
            Ok((None, _)) => {}
            Err(why) => problems.push(ConfigError::Syntax { place, why }),
        }
        let (read, after) = rest.split_at_checked(length).unwrap_or((rest, ""));
        line += read.matches('\n').count() + 1;
        rest = after.strip_prefix('\n').unwrap_or(after);
    }
    found
}

fn line_end(text: &str) -> usize {
    text.find('\n').unwrap_or(text.len())
}

/// The statement that `text` begins with, and its length without the end of its last line.
fn statement(text: &str, place: &Place) -> Result<(Option<Statement>, usize), String> {
    let end = line_end(text);
    let line = text.get(..end).unwrap_or(text);
    let bare = line.trim();
    if bare.is_empty() || bare.starts_with('#') {
        return Ok((None, end));
    }
    if let Some(what) = bare.strip_prefix("include")
        && what.starts_with([' ', '\t'])
        && !what.trim_start().starts_with('=')
    {
        let what = what.split('#').next().unwrap_or_default().trim();
        let include = Statement::Include(what.to_owned(), place.clone());
        return match what.is_empty() {
            true => Err("`include` without a file".to_owned()),
            false => Ok((Some(include), end)),
        };
    }
    let Some((key, value)) = line.split_once('=') else {
        return Err("expected `key = value`".to_owned());
    };
    let key = key.trim();
    if key.is_empty() || key.contains(|c: char| c.is_whitespace() || "#'()".contains(c)) {
        return Err(format!("`{key}` is not a key; expected `key = value`"));
    }
    let (value, end) = match value.trim_start().strip_prefix(FENCE) {
        Some(opened) => {
            let begin = end - opened.len();
            let (value, length) = fenced(text.get(begin..).unwrap_or_default())?;
            (value, begin + length)
        }
        None => (bare_value(value.trim())?, end),
    };
    let set = Assignment {
        key: key.to_owned(),
        value,
        place: place.clone(),
    };
    Ok((Some(Statement::Set(set)), end))
}

/// The value before the next fence, and how far it and the rest of its last line go.
fn fenced(text: &str) -> Result<(String, usize), String> {
    let missing = || format!("the closing {FENCE} is missing");
    let (value, after) = text.split_once(FENCE).ok_or_else(missing)?;
    let last = line_end(after);
    nothing(after.get(..last).unwrap_or_default())?;
    let value = value.trim_matches(['\n', '\'']);
    Ok((value.to_owned(), text.len() - after.len() + last))
}

/// Behind a value in quotes stands at most a comment.
fn nothing(after: &str) -> Result<(), String> {
    let after = after.trim_start();
    match after.is_empty() || after.starts_with('#') {
        true => Ok(()),
        false => Err("text after the closing '".to_owned()),
    }
}

/// The value without its quotes and without the comment behind it.
fn bare_value(rest: &str) -> Result<String, String> {
    let Some(quoted) = rest.strip_prefix('\'') else {
        let value = rest.split('#').next().unwrap_or_default().trim();
        return match value.is_empty() {
            true => Err("a value is missing; write '' for an empty one".to_owned()),
            false => Ok(value.to_owned()),
        };
    };
    let missing = "the closing ' is missing";
    let (value, after) = quoted.split_once('\'').ok_or(missing)?;
    match nothing(after) {
        Ok(()) => Ok(value.to_owned()),
        // RabbitMQ refuses such a line; here a backslash has always kept the quote behind it.
        Err(_) if value.ends_with('\\') => escaped(quoted),
        Err(why) => Err(why),
    }
}

fn escaped(quoted: &str) -> Result<String, String> {
    let (mut value, mut rest) = (String::new(), quoted.chars());
    loop {
        match rest.next() {
            None => return Err("the closing ' is missing".to_owned()),
            Some('\'') => break,
            Some('\\') if rest.as_str().starts_with(['\'', '\\']) => value.extend(rest.next()),
            Some(c) => value.push(c),
        }
    }
    nothing(rest.as_str()).map(|()| value)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<(String, String)>, String> {
        let mut problems = Vec::new();
        let found = statements("x.conf", text, &mut problems);
        match problems.first() {
            Some(problem) => Err(problem.to_string()),
            None => Ok(found
                .into_iter()
                .map(|one| match one {
                    Statement::Set(set) => (set.key, set.value),
                    Statement::Include(what, _) => ("include".to_owned(), what),
                })
                .collect()),
        }
    }

    #[test]
    fn a_line_is_an_assignment_a_comment_or_an_error() {
        let cases: &[(&str, Result<&[(&str, &str)], &str>)] = &[
            ("", Ok(&[])),
            ("   ## text = no", Ok(&[])),
            ("a.b = c", Ok(&[("a.b", "c")])),
            ("a=b=c", Ok(&[("a", "b=c")])),
            ("  a  =  two words  # comment", Ok(&[("a", "two words")])),
            ("a = '#no comment ' # yes", Ok(&[("a", "#no comment ")])),
            ("a = ''", Ok(&[("a", "")])),
            (r"a = '\d+'", Ok(&[("a", r"\d+")])),
            (r"a = 'secret\'", Ok(&[("a", r"secret\")])),
            (r"a = 'x\\y'", Ok(&[("a", r"x\\y")])),
            (r"a = 'it\'s'", Ok(&[("a", "it's")])),
            (r"a\.b = 1", Ok(&[(r"a\.b", "1")])),
            ("a = x$(PASS)y$(", Ok(&[("a", "x$(PASS)y$(")])),
            ("a = it's", Ok(&[("a", "it's")])),
            (
                "a = '''\n  b\n  c\n'''\nd = 1",
                Ok(&[("a", "  b\n  c"), ("d", "1")]),
            ),
            (
                "a = '''b = 'c'#''' # d\ne = 1\n",
                Ok(&[("a", "b = 'c'#"), ("e", "1")]),
            ),
            (
                "include more/*.conf # these",
                Ok(&[("include", "more/*.conf")]),
            ),
            (
                "include = 1\nincluded = 2",
                Ok(&[("include", "1"), ("included", "2")]),
            ),
            ("a = 'open", Err("closing ' is missing")),
            ("a = '''open\nb = 1", Err("closing ''' is missing")),
            ("a = '''x''' y", Err("text after")),
            ("a = 'x' y", Err("text after")),
            (r"a = 'x\' y", Err("closing ' is missing")),
            ("a =", Err("missing")),
            ("a = # nothing", Err("missing")),
            ("include ", Err("key = value")),
            ("include # x", Err("without a file")),
            ("just words", Err("key = value")),
            ("two words = 1", Err("not a key")),
            ("$(A) = 1", Err("not a key")),
            ("= 1", Err("not a key")),
        ];
        for (text, want) in cases {
            match (want, read(text)) {
                (Ok(want), Ok(got)) => {
                    let got: Vec<_> = got.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
                    assert_eq!(got, *want, "{text}");
                }
                (Err(want), Err(got)) => assert!(got.contains(want), "{text}: {got}"),
                (want, got) => panic!("{text}: wanted {want:?}, got {got:?}"),
            }
        }
    }

    #[test]
    fn a_wrong_line_is_told_with_its_place_and_the_others_are_read() {
        let mut problems = Vec::new();
        let text = "a = '''\n1\n'''\nwrong\nb = 2\n";
        let read = statements("x.conf", text, &mut problems);
        let lines: Vec<_> = read
            .iter()
            .map(|one| match one {
                Statement::Set(set) => (set.key.as_str(), set.place.line),
                Statement::Include(..) => panic!("{one:?}"),
            })
            .collect();
        assert_eq!(lines, [("a", 1), ("b", 5)]);
        assert_eq!(problems.len(), 1);
        assert_eq!(problems[0].to_string(), "x.conf:4: expected `key = value`");
    }
}
