//! Evaluates the variable assignments of a shell script without running it.
//!
//! Quotes, backslashes, comments, `export`, `unset`, `$NAME`, `${NAME}` and `${NAME:-default}` mean what they mean in `sh`. Of all command
//! substitutions, only `hostname` and `hostname -s` have a value. Syntax that decides which assignments apply, such as `if`, is an error.

use std::collections::{BTreeMap, BTreeSet};

use super::Env;

/// Maximum length of a value in bytes. A variable that is assigned to itself twice doubles on every line.
const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum nesting of `${NAME:-default}`.
const DEPTH_MAX: usize = 16;
/// Commands that assign variables, or decide which assignments apply.
const CONTROL_WORDS: [&str; 16] = [
    ".", "source", "eval", "read", "if", "case", "for", "while", "until", "function", "{", "exit",
    "return", "declare", "typeset", "local",
];
/// Characters that combine or redirect commands.
const OPERATORS: [char; 6] = ['&', '|', '<', '>', '(', ')'];
const NEEDS_SHELL: &str =
    "this file is not run by a shell, so it may contain only assignments such as `NAME=value`";

/// The line and the description of a syntax error.
pub(super) type ShellError = (usize, &'static str);

/// The value of a variable or of a word.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ShellValue {
    pub text: String,
    /// The line on which the value starts.
    pub line: usize,
    /// Whether a part that only a shell can compute is missing from `text`.
    pub incomplete: bool,
}

/// The result of evaluating a script.
#[derive(Debug, Default)]
pub(super) struct Script {
    pub variables: BTreeMap<String, ShellValue>,
    /// The variables that occur in other values.
    pub expanded: BTreeSet<String>,
    /// The line of each command that was skipped.
    pub skipped_lines: Vec<usize>,
}

/// Evaluates `text`. Variables that it does not assign come from `env`.
pub(super) fn evaluate(text: &str, env: &Env<'_>, host: &str) -> Result<Script, ShellError> {
    let mut parser = Parser {
        rest: text,
        line: 1,
        env,
        host,
        script: Script::default(),
    };
    while !parser.rest.is_empty() {
        parser.statement()?;
    }
    Ok(parser.script)
}

struct Parser<'a> {
    rest: &'a str,
    line: usize,
    env: &'a Env<'a>,
    host: &'a str,
    script: Script,
}

/// Returns the variable name at the start of `text`, which may be empty.
fn leading_name(text: &str) -> &str {
    let is_part = |(at, c): &(usize, char)| {
        *c == '_' || c.is_ascii_alphabetic() || (*at > 0 && c.is_ascii_digit())
    };
    &text[..text.char_indices().take_while(is_part).count()]
}

impl<'a> Parser<'a> {
    fn peek(&self) -> Option<char> {
        self.rest.chars().next()
    }

    fn advance(&mut self, bytes: usize) -> &'a str {
        let (taken, rest) = self.rest.split_at(bytes);
        self.line += taken.matches('\n').count();
        self.rest = rest;
        taken
    }

    fn next_char(&mut self) -> Option<char> {
        let next = self.peek()?;
        self.advance(next.len_utf8());
        Some(next)
    }

    fn accept(&mut self, prefix: &str) -> bool {
        let found = self.rest.starts_with(prefix);
        if found {
            self.advance(prefix.len());
        }
        found
    }

    /// Skips blanks and a comment. Returns whether the statement has another word, and otherwise consumes its end.
    fn has_word(&mut self) -> bool {
        while self.accept(" ") || self.accept("\t") || self.accept("\\\n") {}
        if self.peek() == Some('#') {
            self.advance(self.rest.find('\n').unwrap_or(self.rest.len()));
        }
        !(self.rest.is_empty() || self.accept("\n") || self.accept(";"))
    }

    fn statement(&mut self) -> Result<(), ShellError> {
        let mut has_assignment = false;
        while self.has_word() {
            if self.assignment()? {
                has_assignment = true;
                continue;
            }
            if has_assignment {
                return Err((self.line, "a value that contains spaces must be quoted"));
            }
            let command = self.word()?;
            return self.command(&command);
        }
        Ok(())
    }

    /// Evaluates the next word if it is an assignment, and returns whether it was.
    fn assignment(&mut self) -> Result<bool, ShellError> {
        let name = leading_name(self.rest);
        if name.is_empty() || !self.rest[name.len()..].starts_with('=') {
            return Ok(false);
        }
        self.advance(name.len() + 1);
        let mut value = ShellValue {
            line: self.line,
            ..ShellValue::default()
        };
        // Release 0.3.0 reads an unquoted value such as `p&ss` literally, although a shell would not.
        let line = self.rest.lines().next().unwrap_or_default().trim_end();
        if line.contains(OPERATORS) && !line.contains([' ', '\t', ';', '"', '\'', '$', '`', '\\']) {
            value.text.push_str(self.advance(line.len()));
        } else if self.accept("~/") {
            self.append_variable("HOME", &mut value);
            value.text.push('/');
        }
        self.append_word(&mut value)?;
        self.script.variables.insert(name.to_owned(), value);
        Ok(true)
    }

    fn command(&mut self, command: &ShellValue) -> Result<(), ShellError> {
        let (name, line) = (command.text.as_str(), command.line);
        if CONTROL_WORDS.contains(&name) || name.contains('=') {
            return Err((line, NEEDS_SHELL));
        }
        let declares = matches!(name, "export" | "readonly");
        let mut is_first = true;
        while self.has_word() {
            if declares && self.assignment()? {
                continue;
            }
            let argument = self.word()?.text;
            if is_first && argument.starts_with('=') {
                return Err((line, "an assignment must have no spaces around `=`"));
            }
            if name == "unset" {
                self.script.variables.remove(&argument);
            }
            is_first = false;
        }
        if !declares && !matches!(name, "unset" | ":") {
            self.script.skipped_lines.push(line);
        }
        Ok(())
    }

    fn word(&mut self) -> Result<ShellValue, ShellError> {
        let mut value = ShellValue {
            line: self.line,
            ..ShellValue::default()
        };
        self.append_word(&mut value)?;
        Ok(value)
    }

    fn append_word(&mut self, value: &mut ShellValue) -> Result<(), ShellError> {
        loop {
            match self.peek() {
                None | Some(' ' | '\t' | '\n' | ';') => return Ok(()),
                Some(next) if OPERATORS.contains(&next) => return Err((self.line, NEEDS_SHELL)),
                Some(_) => self.append_part(value, false, 0)?,
            }
        }
    }

    /// Appends one character, quoted string or expansion. `quoted` is true between double quotes.
    fn append_part(
        &mut self,
        value: &mut ShellValue,
        quoted: bool,
        depth: usize,
    ) -> Result<(), ShellError> {
        let line = self.line;
        match self.next_char() {
            None => return Err((value.line, "a quote or brace is not closed")),
            Some('\'') if !quoted => {
                let text = self
                    .until('\'')
                    .ok_or((line, "a single quote is not closed"))?;
                value.text.push_str(text);
            }
            Some('"') => {
                while !self.accept("\"") {
                    self.append_part(value, true, depth)?;
                }
            }
            Some('\\') => match self.next_char() {
                None | Some('\n') => {}
                Some(next) if !quoted || "$`\"\\".contains(next) => value.text.push(next),
                Some(next) => value.text.extend(['\\', next]),
            },
            Some('`') => {
                let command = self.until('`').ok_or((line, "a backquote is not closed"))?;
                self.append_output(command, value);
            }
            Some('$') => self.append_expansion(value, quoted, depth)?,
            Some(other) => value.text.push(other),
        }
        match value.text.len() > VALUE_BYTES_MAX {
            true => Err((value.line, "the value is longer than 1 MiB")),
            false => Ok(()),
        }
    }

    /// Consumes the text up to and including `end`, and returns it without `end`.
    fn until(&mut self, end: char) -> Option<&'a str> {
        let text = self.advance(self.rest.find(end)?);
        self.next_char();
        Some(text)
    }

    /// Appends the expansion that follows a `$`.
    fn append_expansion(
        &mut self,
        value: &mut ShellValue,
        quoted: bool,
        depth: usize,
    ) -> Result<(), ShellError> {
        if self.accept("(") {
            let length = substitution_length(self.rest).ok_or((self.line, "`$(` is not closed"))?;
            let command = self.advance(length);
            self.next_char();
            self.append_output(command, value);
            return Ok(());
        }
        let braces = self.accept("{");
        let name = self.advance(leading_name(self.rest).len());
        if braces {
            return self.append_braced(name, value, quoted, depth + 1);
        }
        match self.peek() {
            _ if !name.is_empty() => self.append_variable(name, value),
            // A special parameter, such as the process ID, or a string in Bash's `$'…'` form.
            Some(next)
                if next.is_ascii_digit()
                    || "$!?#*@-".contains(next)
                    || (next == '\'' && !quoted) =>
            {
                value.incomplete = true;
            }
            _ => value.text.push('$'),
        }
        Ok(())
    }

    /// Appends the rest of `${name…}`.
    fn append_braced(
        &mut self,
        name: &str,
        value: &mut ShellValue,
        quoted: bool,
        depth: usize,
    ) -> Result<(), ShellError> {
        if depth > DEPTH_MAX {
            return Err((self.line, "variables are nested too deeply"));
        }
        let current = self.lookup(name);
        let operator = [":-", "-", ":=", "=", ":+", "+"]
            .into_iter()
            .find(|operator| self.accept(operator));
        let mut operand = ShellValue {
            line: value.line,
            ..ShellValue::default()
        };
        while !self.accept("}") {
            self.append_part(&mut operand, quoted, depth)?;
        }
        let counts_as_set = |current: &ShellValue| {
            current.incomplete
                || !current.text.is_empty()
                || !operator.is_some_and(|operator| operator.starts_with(':'))
        };
        let result = match (
            operator.map(|operator| operator.trim_start_matches(':')),
            current.filter(counts_as_set),
        ) {
            // Other operators, such as `${NAME%suffix}`, need a shell.
            (None, _) if !operand.text.is_empty() => ShellValue {
                incomplete: true,
                ..ShellValue::default()
            },
            (Some("+"), Some(_)) | (Some("-"), None) => operand,
            (Some("="), None) => {
                self.script
                    .variables
                    .insert(name.to_owned(), operand.clone());
                operand
            }
            (_, current) => current.unwrap_or_default(),
        };
        value.text.push_str(&result.text);
        value.incomplete |= result.incomplete;
        Ok(())
    }

    fn lookup(&mut self, name: &str) -> Option<ShellValue> {
        self.script.expanded.insert(name.to_owned());
        let inherited = || {
            // Shells set `HOSTNAME` without exporting it.
            let text =
                (self.env)(name).or_else(|| (name == "HOSTNAME").then(|| self.host.to_owned()))?;
            Some(ShellValue {
                text,
                ..ShellValue::default()
            })
        };
        self.script.variables.get(name).cloned().or_else(inherited)
    }

    fn append_variable(&mut self, name: &str, value: &mut ShellValue) {
        let found = self.lookup(name).unwrap_or_default();
        value.text.push_str(&found.text);
        value.incomplete |= found.incomplete;
    }

    /// Appends the output of a command substitution, if it is known without running the command.
    fn append_output(&self, command: &str, value: &mut ShellValue) {
        match command.split_whitespace().collect::<Vec<_>>()[..] {
            ["hostname"] => value.text.push_str(self.host),
            ["hostname", "-s" | "--short"] => value.text.extend(self.host.split('.').next()),
            _ => value.incomplete = true,
        }
    }
}

/// Returns the position of the `)` that closes a command substitution.
fn substitution_length(text: &str) -> Option<usize> {
    let (mut depth, mut quote) = (0_usize, None);
    let mut characters = text.char_indices();
    while let Some((at, character)) = characters.next() {
        match (character, quote) {
            ('\\', None | Some('"')) => drop(characters.next()),
            (_, Some(open)) if character == open => quote = None,
            ('\'' | '"', None) => quote = Some(character),
            ('(', None) => depth += 1,
            (')', None) if depth == 0 => return Some(at),
            (')', None) => depth -= 1,
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn evaluated(text: &str) -> Result<Script, ShellError> {
        evaluate(
            text,
            &|name| (name == "HOME").then(|| "/home/r".to_owned()),
            "mq1.example.org",
        )
    }

    #[test]
    fn values_are_those_that_sh_computes() {
        for text in [
            "A=plain",
            "  export A=1 B=2 # comment",
            "A=a#b",
            "A=",
            "B=1; A=$B$B;",
            "A='$HOME \\ \"x\"'",
            "A=\"one\n  two\"",
            "A=\"one \\\n  two\"",
            "A=one\\ two\\\nthree",
            r#"A="\"q\" \$HOME \n it's""#,
            "B=x\nA=\"$B ${B}y $UNSET $HOME\"\nexport A",
            "A=1\nA=\"$A 2\"",
            "E=\nA=${E:-a}${E-b}${UNSET-c}${HOME:+d}${UNSET+e}${UNSET:-${HOME}/f}",
            ": ${A:=\"a b\"}",
            "B=1\nunset B\nA=${B-unset}",
            "A=~/data",
            "A=\"5$ ü$\"",
        ] {
            let mut shell = std::process::Command::new("/bin/sh");
            shell.env_clear().env("HOME", "/home/r").arg("-c");
            let output = shell
                .arg(format!("{text}\nprintf %s \"$A\""))
                .output()
                .unwrap();
            let value = &evaluated(text).unwrap().variables["A"];
            assert_eq!(value.text.as_bytes(), output.stdout, "{text}");
            assert!(!value.incomplete, "{text}");
        }
    }

    #[test]
    fn values_that_need_a_shell_are_incomplete() {
        for (text, want) in [
            ("A=rabbit@$(hostname)", Some("rabbit@mq1.example.org")),
            ("A=\"rabbit@`hostname -s`\"", Some("rabbit@mq1")),
            ("A=$HOSTNAME", Some("mq1.example.org")),
            ("A=p&ss(1)", Some("p&ss(1)")),
            ("A=$(hostname -f)", None),
            ("B=\"$(erl -eval 'f(\")\")' | tail)\"\nA=\"-pa $B\"", None),
            ("A=$((1 + 2))", None),
            ("A=${HOME%/r}", None),
            ("A=pa$$word", None),
        ] {
            let value = &evaluated(text).unwrap().variables["A"];
            assert_eq!((!value.incomplete).then_some(&*value.text), want, "{text}");
        }
    }

    #[test]
    fn errors_name_their_line() {
        let doubling = format!("A=x\n{}", "A=$A$A;".repeat(30));
        let nested = format!("\nA={}", "${B:-".repeat(1000));
        for (text, want) in [
            ("A='1\n'; B=a b", "must be quoted"),
            ("\nA = b", "no spaces around"),
            ("\nA=\"b\nB=c\n", "not closed"),
            ("\nif true; then A=1; fi", "not run by a shell"),
            ("\n[ -f x ] && A=1", "not run by a shell"),
            ("\n. /etc/other", "not run by a shell"),
            ("\na-b=c", "not run by a shell"),
            (&doubling, "longer than"),
            (&nested, "nested too deeply"),
        ] {
            let (line, why) = evaluated(text).unwrap_err();
            assert!(line == 2 && why.contains(want), "{text}: {line}: {why}");
        }
    }
}
