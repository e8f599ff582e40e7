//! A parser for the Erlang terms in `rabbitmq.config`, `advanced.config`, `enabled_plugins` and JMS selectors.
//!
//! It supports atoms, strings, binaries, numbers, lists, tuples and maps. A term ends with a dot. Nothing is evaluated.
//! A binary must be text or DER, such as a certificate. The latter is read as `{der, [Byte, …]}`.

/// One term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErlangTerm {
    /// `word` or `'a word'`
    Atom(String),
    /// `"text"` or `<<"text">>`
    Text(String),
    /// A number as it was written, without its underscores.
    Number(String),
    /// `[a, b]`, and the pairs of a map.
    List(Vec<ErlangTerm>),
    /// `{a, b}`, and the line it begins on.
    Tuple(Vec<ErlangTerm>, usize),
}

impl ErlangTerm {
    /// Matches a tuple that starts with an atom or a text, and returns that name and the other elements.
    #[must_use]
    pub fn tagged(&self) -> Option<(&str, &[Self])> {
        let Self::Tuple(parts, _) = self else {
            return None;
        };
        match parts.split_first()? {
            (Self::Atom(name) | Self::Text(name), rest) => Some((name, rest)),
            _ => None,
        }
    }
}

/// Writes the term so that [`read`] returns it again.
impl std::fmt::Display for ErlangTerm {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let quoted = |text: &str, quote: char| {
            format!(
                "{quote}{}{quote}",
                text.replace('\\', "\\\\")
                    .replace(quote, &format!("\\{quote}"))
            )
        };
        let joined = |members: &[Self]| {
            members
                .iter()
                .map(Self::to_string)
                .collect::<Vec<_>>()
                .join(", ")
        };
        let is_bare = |word: &str| {
            word.starts_with(char::is_lowercase)
                && word.chars().all(|c| c.is_alphanumeric() || c == '_')
        };
        match self {
            Self::Atom(word) if !is_bare(word) => f.write_str(&quoted(word, '\'')),
            Self::Atom(word) | Self::Number(word) => f.write_str(word),
            Self::Text(text) => f.write_str(&quoted(text, '"')),
            Self::List(members) => write!(f, "[{}]", joined(members)),
            Self::Tuple(members, _) => write!(f, "{{{}}}", joined(members)),
        }
    }
}

/// A syntax error: the line number and a description.
pub type TermError = (usize, String);

/// Maximum nesting depth of lists and tuples.
const DEPTH_MAX: usize = 256;

/// Parses all terms in a text. The last one may omit its dot.
///
/// # Errors
/// Returns the first syntax error.
pub fn read(text: &str) -> Result<Vec<ErlangTerm>, TermError> {
    let mut reader = TermReader::new(text);
    let mut terms = Vec::new();
    reader.skip_whitespace();
    while !reader.rest.is_empty() {
        terms.push(reader.term(0)?);
        reader.skip_whitespace();
        if !reader.take(".") && !reader.rest.is_empty() {
            return Err(reader.error("expected a dot after the term"));
        }
        reader.skip_whitespace();
    }
    Ok(terms)
}

/// Reads terms one after the other.
pub struct TermReader<'t> {
    rest: &'t str,
    line: usize,
}

impl<'t> TermReader<'t> {
    /// Creates a reader at the start of `text`.
    #[must_use]
    pub fn new(text: &'t str) -> Self {
        Self {
            rest: text,
            line: 1,
        }
    }

    fn error(&self, reason: &str) -> TermError {
        (self.line, reason.to_owned())
    }

    fn next(&mut self) -> Option<char> {
        let mut chars = self.rest.chars();
        let ch = chars.next()?;
        self.rest = chars.as_str();
        self.line += usize::from(ch == '\n');
        Some(ch)
    }

    fn take(&mut self, word: &str) -> bool {
        let after = self.rest.strip_prefix(word);
        self.rest = after.unwrap_or(self.rest);
        after.is_some()
    }

    /// Skips whitespace and comments.
    fn skip_whitespace(&mut self) {
        while self
            .rest
            .starts_with(|c: char| c.is_whitespace() || c == '%')
        {
            if self.next() == Some('%') {
                let end = self.rest.find('\n').unwrap_or(self.rest.len());
                self.rest = self.rest.get(end..).unwrap_or_default();
            }
        }
    }

    /// Returns the next whitespace-delimited word, or an empty string at the end.
    pub fn argument(&mut self) -> &'t str {
        self.rest = self.rest.trim_start();
        let end = self.rest.find(char::is_whitespace);
        let (word, rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
        self.rest = rest;
        word
    }

    fn word(&mut self) -> &'t str {
        let more = |c: char| c.is_alphanumeric() || "_@#".contains(c);
        let end = self.rest.find(|c| !more(c)).unwrap_or(self.rest.len());
        let (word, rest) = self.rest.split_at(end);
        self.rest = rest;
        word
    }

    /// Parses the next term, which is nested `depth` levels deep.
    ///
    /// # Errors
    /// The text does not continue with a valid term.
    pub fn term(&mut self, depth: usize) -> Result<ErlangTerm, TermError> {
        self.skip_whitespace();
        if depth > DEPTH_MAX {
            return Err(self.error("terms are nested too deeply"));
        }
        let line = self.line;
        if self.take("<<") {
            return self.binary();
        }
        if self.take("#{") {
            return Ok(ErlangTerm::List(self.members('}', depth)?));
        }
        let ch = self.rest.chars().next();
        match ch {
            Some('[') => {
                self.next();
                Ok(ErlangTerm::List(self.members(']', depth)?))
            }
            Some('{') => {
                self.next();
                Ok(ErlangTerm::Tuple(self.members('}', depth)?, line))
            }
            Some('"') => {
                let mut text = String::new();
                while self.take("\"") {
                    text.push_str(&self.quoted('"')?);
                    self.skip_whitespace();
                }
                Ok(ErlangTerm::Text(text))
            }
            Some('\'') => {
                self.next();
                self.quoted('\'').map(ErlangTerm::Atom)
            }
            Some('$') => {
                self.next();
                let code = self.next().map(|letter| u32::from(letter).to_string());
                code.map(ErlangTerm::Number)
                    .ok_or_else(|| self.error("expected a letter after `$`"))
            }
            Some(c) if c.is_ascii_digit() || c == '-' || c == '+' => self.number(),
            // A reference such as `fun module:name/2` is kept as an atom.
            Some('f') if self.take("fun ") => {
                let end = self
                    .rest
                    .find(|c: char| !c.is_alphanumeric() && !"_:/".contains(c));
                let name;
                (name, self.rest) = self.rest.split_at(end.unwrap_or(self.rest.len()));
                Ok(ErlangTerm::Atom(format!("fun {name}")))
            }
            Some(c) if c.is_lowercase() => Ok(ErlangTerm::Atom(self.word().to_owned())),
            Some(_) => Err(self.error("expected an Erlang term")),
            None => Err(self.error("a term is cut off")),
        }
    }

    fn members(&mut self, end: char, depth: usize) -> Result<Vec<ErlangTerm>, TermError> {
        let mut members = Vec::new();
        loop {
            self.skip_whitespace();
            if self.rest.starts_with(end) {
                self.next();
                return Ok(members);
            }
            let (line, term) = (self.line, self.term(depth + 1)?);
            self.skip_whitespace();
            members.push(match self.take("=>") || self.take(":=") {
                true => ErlangTerm::Tuple(vec![term, self.term(depth + 1)?], line),
                false => term,
            });
            self.skip_whitespace();
            let more = self.take(",");
            self.skip_whitespace();
            match (more, self.rest.starts_with(end)) {
                (true, false) | (false, true) => {}
                (true, true) => return Err(self.error("expected a term after the comma")),
                (false, false) => return Err(self.error(&format!("expected `,` or `{end}`"))),
            }
        }
    }

    fn number(&mut self) -> Result<ErlangTerm, TermError> {
        let minus = self.take("-");
        let mut text = if minus { "-" } else { "" }.to_owned();
        self.take("+");
        let integer_part = self.word().replace('_', "");
        let Some((base, digits)) = integer_part.split_once('#') else {
            text.push_str(&integer_part);
            let mut after = self.rest.chars();
            // A dot that no digit follows ends the term.
            if after.next() == Some('.') && after.next().is_some_and(|c| c.is_ascii_digit()) {
                self.next();
                text.push('.');
                text.push_str(self.word());
                if text.ends_with(['e', 'E']) && self.take("-") {
                    text.push('-');
                    text.push_str(self.word());
                }
            }
            return match text.parse::<f64>() {
                Ok(_) => Ok(ErlangTerm::Number(text)),
                Err(_) => Err(self.error("expected a number")),
            };
        };
        let base = base.parse().ok().filter(|base| (2..=36).contains(base));
        let number = base.and_then(|base| i64::from_str_radix(digits, base).ok());
        let number = number.ok_or_else(|| self.error("expected a number"))?;
        Ok(ErlangTerm::Number(format!("{text}{number}")))
    }

    /// Reads quoted text up to the closing `mark`.
    fn quoted(&mut self, mark: char) -> Result<String, TermError> {
        let opened = self.line;
        let mut text = String::new();
        loop {
            match self.next() {
                None => return Err((opened, format!("the closing {mark} is missing"))),
                Some(c) if c == mark => return Ok(text),
                Some('\\') => text.extend(self.escaped()),
                Some(c) => text.push(c),
            }
        }
    }

    fn escaped(&mut self) -> Option<char> {
        match self.next()? {
            'n' => Some('\n'),
            't' => Some('\t'),
            'r' => Some('\r'),
            's' => Some(' '),
            'e' => Some('\u{1b}'),
            'x' => {
                let braces = self.take("{");
                let all = self.rest.find(|c: char| !c.is_ascii_hexdigit());
                let end = all.unwrap_or(self.rest.len());
                let (code, rest) = self.rest.split_at(if braces { end } else { end.min(2) });
                self.rest = rest;
                self.take("}");
                char::from_u32(u32::from_str_radix(code, 16).ok()?)
            }
            other => Some(other),
        }
    }

    /// Parses the strings and bytes between `<<` and `>>`. Type specifiers such as `/utf8` are ignored.
    fn binary(&mut self) -> Result<ErlangTerm, TermError> {
        let mut bytes = Vec::new();
        loop {
            self.skip_whitespace();
            if self.take(">>") {
                // A DER sequence of 128 bytes or more starts like this, and UTF-8 never does.
                if let [0x30, 0x81..=0x83, ..] = bytes[..] {
                    let number = |byte: &u8| ErlangTerm::Number(byte.to_string());
                    let bytes = ErlangTerm::List(bytes.iter().map(number).collect());
                    let tag = ErlangTerm::Atom("der".to_owned());
                    return Ok(ErlangTerm::Tuple(vec![tag, bytes], self.line));
                }
                let text = String::from_utf8(bytes);
                return text
                    .map(ErlangTerm::Text)
                    .map_err(|_| self.error("a binary is not valid text"));
            }
            if self.rest.starts_with("<<") {
                return Err(self.error("expected a text between << and >>"));
            }
            match self.term(DEPTH_MAX)? {
                ErlangTerm::Text(text) => bytes.extend(text.into_bytes()),
                ErlangTerm::Number(number) => {
                    let byte = number.parse().map_err(|_| self.error("expected a byte"));
                    bytes.push(byte?);
                }
                _ => return Err(self.error("expected a text between << and >>")),
            }
            if self.take("/") {
                self.word();
            }
            self.skip_whitespace();
            if !self.take(",") && !self.rest.starts_with(">>") {
                return Err(self.error("expected `,` or `>>`"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn atom(name: &str) -> ErlangTerm {
        ErlangTerm::Atom(name.to_owned())
    }

    fn text(text: &str) -> ErlangTerm {
        ErlangTerm::Text(text.to_owned())
    }

    fn number(text: &str) -> ErlangTerm {
        ErlangTerm::Number(text.to_owned())
    }

    #[test]
    fn terms_are_read_as_they_are_written() {
        for (written, want) in [
            ("word.", atom("word")),
            ("rabbit@host1", atom("rabbit@host1")),
            (r"'a \'b\''.", atom("a 'b'")),
            (
                r#""a\tb\x{fc}\x41" % and more
                "c\\d"."#,
                text("a\tbüAc\\d"),
            ),
            (r#"<<"ü"/utf8, 33>>."#, text("ü!")),
            ("<<>>.", text("")),
            ("31_622_400.", number("31622400")),
            ("-7.", number("-7")),
            ("0.4.", number("0.4")),
            ("1.5e-3.", number("1.5e-3")),
            ("16#fF.", number("255")),
            ("$a.", number("97")),
            ("[].", ErlangTerm::List(vec![])),
            (
                "%% all\n[{a, [1,b]},\n {'c' ,<<\"d\">>} ] .\n%% end",
                ErlangTerm::List(vec![
                    ErlangTerm::Tuple(
                        vec![atom("a"), ErlangTerm::List(vec![number("1"), atom("b")])],
                        2,
                    ),
                    ErlangTerm::Tuple(vec![atom("c"), text("d")], 3),
                ]),
            ),
            (
                "#{a => 1}.",
                ErlangTerm::List(vec![ErlangTerm::Tuple(vec![atom("a"), number("1")], 1)]),
            ),
        ] {
            assert_eq!(read(written), Ok(vec![want]), "{written}");
        }
        assert_eq!(read("a. b."), Ok(vec![atom("a"), atom("b")]));
        assert_eq!(read(" % nothing"), Ok(vec![]));
    }

    #[test]
    fn syntax_error_is_reported_with_its_line() {
        let deep = "[".repeat(1000);
        for (written, line, reason) in [
            ("[a\n b].", 2, "expected `,`"),
            ("[a,\n", 2, "cut off"),
            ("{a,\n}.", 2, "after the comma"),
            ("{a, B}.", 1, "an Erlang term"),
            ("\n\"open\n\n", 2, "closing \""),
            ("a b", 1, "a dot"),
            ("heartbeat = 5", 1, "a dot"),
            ("1x.", 1, "a number"),
            ("<<a>>.", 1, "a text"),
            (&"<<".repeat(100_000), 1, "a text"),
            (&deep, 1, "nested too deeply"),
        ] {
            let (at, found) = read(written).unwrap_err();
            assert!(
                at == line && found.contains(reason),
                "{written}: {at} {found}"
            );
        }
    }
}
