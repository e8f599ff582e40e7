//! The parser for `key = value` files, and the configuration error types.
//!
//! A line is an assignment or an `include`. `#` starts a comment, except inside quotes. A value in `'…'` is literal, and a value in `'''`
//! may span several lines. [`super::references`] expands `$(…)` after all files have been read.

use std::fmt;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

/// The location of an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigLocation {
    /// The file name, or the name of another source.
    pub source: Arc<str>,
    /// The line number, starting at 1, or 0 if the source has no lines.
    pub line: usize,
}

impl ConfigLocation {
    pub(super) fn new(source: impl Into<Arc<str>>, line: usize) -> Self {
        let source = source.into();
        Self { source, line }
    }
}

impl fmt::Display for ConfigLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}", self.source),
            line => write!(f, "{}:{line}", self.source),
        }
    }
}

/// One error in the configuration.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// A specified file or directory cannot be read.
    #[error("cannot read {path}: {error}", path = path.display())]
    Read {
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// A line cannot be parsed.
    #[error("{place}: {why}")]
    Syntax {
        /// The location of the line.
        place: ConfigLocation,
        /// A description of the error.
        why: String,
    },
    /// A key that does not exist.
    #[error("{place}: unknown key `{key}`{}", suggest(suggestion.as_deref()))]
    UnknownKey {
        /// The location of the line.
        place: ConfigLocation,
        /// The key as written.
        key: String,
        /// A similar key that exists.
        suggestion: Option<String>,
    },
    /// An invalid value. The value is not included, because it may be a secret.
    #[error("{place}: `{key}` expects {expected}")]
    BadValue {
        /// The location of the line.
        place: ConfigLocation,
        /// The key.
        key: String,
        /// A description of the valid values.
        expected: String,
    },
    /// A key that enables an unsupported feature and is not safe to ignore.
    #[error("{place}: `{key}` is not supported: {why}")]
    Refused {
        /// The location of the line.
        place: ConfigLocation,
        /// The key.
        key: String,
        /// The reason why it is not supported.
        why: &'static str,
    },
    /// An environment variable with an invalid value.
    #[error("environment variable {name}: expects {expected}")]
    Environment {
        /// The name of the variable.
        name: String,
        /// A description of the valid values.
        expected: String,
    },
}

fn suggest(suggestion: Option<&str>) -> String {
    suggestion
        .map(|s| format!("; did you mean `{s}`?"))
        .unwrap_or_default()
}

/// All errors in the configuration, displayed one per line.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n"))]
pub struct ConfigErrors(pub Vec<ConfigError>);

/// A `key = value` line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Key as written.
    pub key: String,
    /// Value without quotes.
    pub value: String,
    /// The location of the line.
    pub place: ConfigLocation,
}

/// A parsed line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Statement {
    /// `key = value`
    Set(Assignment),
    /// `include` with a file name or pattern, and the location of the line.
    Include(String, ConfigLocation),
}

/// The delimiter of a multi-line value.
const TRIPLE_QUOTE: &str = "'''";

/// Parses the text of a file. Returns the valid statements, and adds invalid lines to `problems`.
pub fn statements(source: &str, text: &str, problems: &mut Vec<ConfigError>) -> Vec<Statement> {
    let source: Arc<str> = Arc::from(source);
    let (mut rest, mut line, mut found) = (text, 1, Vec::new());
    while !rest.is_empty() {
        let place = ConfigLocation::new(Arc::clone(&source), line);
        let read = parse_statement(rest, &place);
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

/// Parses the statement at the start of `text`. Also returns its length, excluding the final newline.
fn parse_statement(
    text: &str,
    place: &ConfigLocation,
) -> Result<(Option<Statement>, usize), String> {
    let end = line_end(text);
    let line = text.get(..end).unwrap_or(text);
    let bare = line.trim();
    if bare.is_empty() || bare.starts_with('#') {
        return Ok((None, end));
    }
    if let Some(pattern) = bare.strip_prefix("include")
        && pattern.starts_with([' ', '\t'])
        && !pattern.trim_start().starts_with('=')
    {
        let pattern = pattern.split('#').next().unwrap_or_default().trim();
        let include = Statement::Include(pattern.to_owned(), place.clone());
        return match pattern.is_empty() {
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
    let (value, end) = match value.trim_start().strip_prefix(TRIPLE_QUOTE) {
        Some(opened) => {
            let begin = end - opened.len();
            let (value, length) = parse_multiline_value(text.get(begin..).unwrap_or_default())?;
            (value, begin + length)
        }
        None => (parse_value(value.trim())?, end),
    };
    let set = Assignment {
        key: key.to_owned(),
        value,
        place: place.clone(),
    };
    Ok((Some(Statement::Set(set)), end))
}

/// Returns the value up to the closing `'''`, and the number of bytes up to the end of that line.
fn parse_multiline_value(text: &str) -> Result<(String, usize), String> {
    let missing = || format!("the closing {TRIPLE_QUOTE} is missing");
    let (value, after) = text.split_once(TRIPLE_QUOTE).ok_or_else(missing)?;
    let last = line_end(after);
    expect_end_of_line(after.get(..last).unwrap_or_default())?;
    let value = value.trim_matches(['\n', '\'']);
    Ok((value.to_owned(), text.len() - after.len() + last))
}

/// Checks that only a comment follows a quoted value.
fn expect_end_of_line(after: &str) -> Result<(), String> {
    let after = after.trim_start();
    match after.is_empty() || after.starts_with('#') {
        true => Ok(()),
        false => Err("text after the closing '".to_owned()),
    }
}

/// Returns the value without its quotes and trailing comment.
fn parse_value(rest: &str) -> Result<String, String> {
    let Some(quoted) = rest.strip_prefix('\'') else {
        let value = rest.split('#').next().unwrap_or_default().trim();
        return match value.is_empty() {
            true => Err("a value is missing; write '' for an empty one".to_owned()),
            false => Ok(value.to_owned()),
        };
    };
    let missing = "the closing ' is missing";
    let (value, after) = quoted.split_once('\'').ok_or(missing)?;
    match expect_end_of_line(after) {
        Ok(()) => Ok(value.to_owned()),
        // RabbitMQ rejects such a line. Leveret treats the backslash as escaping the quote.
        Err(_) if value.ends_with('\\') => parse_escaped_value(quoted),
        Err(why) => Err(why),
    }
}

fn parse_escaped_value(quoted: &str) -> Result<String, String> {
    let (mut value, mut rest) = (String::new(), quoted.chars());
    loop {
        match rest.next() {
            None => return Err("the closing ' is missing".to_owned()),
            Some('\'') => break,
            Some('\\') if rest.as_str().starts_with(['\'', '\\']) => value.extend(rest.next()),
            Some(c) => value.push(c),
        }
    }
    expect_end_of_line(rest.as_str()).map(|()| value)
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
                    Statement::Include(pattern, _) => ("include".to_owned(), pattern),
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
    fn invalid_line_is_reported_with_its_location_and_parsing_continues() {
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
